#!/bin/sh
# firewalld 2 with eth0 in the zone "public". The user has opened weft's ports there, and has put
# weft's bridge into a zone that accepts everything, as weft advises.
sysctl -q net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1
nft -f - <<'END'
table inet firewalld {
  chain filter_PREROUTING {
    type filter hook prerouting priority filter + 10
    icmpv6 type { nd-router-advert, nd-neighbor-solicit } accept
    meta nfproto ipv6 fib saddr . mark . iif oif missing drop
  }
  chain filter_IN_public {
    tcp dport { 22, 6783 } accept
    udp dport { 6783, 6784, 6786 } accept
    meta l4proto { icmp, ipv6-icmp } accept
  }
  chain filter_INPUT_POLICIES {
    iifname "weft" accept
    jump filter_IN_public
    reject with icmpx admin-prohibited
  }
  chain filter_INPUT {
    type filter hook input priority filter + 10
    ct state { established, related } accept
    ct status dnat accept
    iifname "lo" accept
    ct state invalid drop
    jump filter_INPUT_POLICIES
    reject with icmpx admin-prohibited
  }
  chain filter_FORWARD_POLICIES {
    iifname "weft" accept
    iifname "eth0" oifname "eth0" accept
    reject with icmpx admin-prohibited
  }
  chain filter_FORWARD {
    type filter hook forward priority filter + 10
    ct state { established, related } accept
    ct status dnat accept
    iifname "lo" accept
    ct state invalid drop
    jump filter_FORWARD_POLICIES
    reject with icmpx admin-prohibited
  }
}
END
