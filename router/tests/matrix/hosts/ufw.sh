#!/bin/sh
# ufw, which denies incoming and routed packets by default. The user has allowed weft's ports, and
# incoming packets on weft's bridge.
sysctl -q net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1
rules() {
  cat <<END
*filter
:INPUT DROP
:FORWARD DROP
:$1-before-input -
:$1-before-forward -
:$1-user-input -
:$1-user-forward -
-A INPUT -j $1-before-input
-A FORWARD -j $1-before-forward
-A $1-before-input -i lo -j ACCEPT
-A $1-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-6 -A $1-before-input -p ipv6-icmp -j ACCEPT
-A $1-before-input -m conntrack --ctstate INVALID -j DROP
-4 -A $1-before-input -p icmp -j ACCEPT
-A $1-before-input -j $1-user-input
-A $1-before-forward -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-4 -A $1-before-forward -p icmp --icmp-type echo-request -j ACCEPT
-6 -A $1-before-forward -p ipv6-icmp --icmpv6-type echo-request -j ACCEPT
-A $1-before-forward -j $1-user-forward
-A $1-user-input -p tcp --dport 6783 -j ACCEPT
-A $1-user-input -p udp -m multiport --dports 6783,6784,6786 -j ACCEPT
-A $1-user-input -i weft -j ACCEPT
COMMIT
END
}
rules ufw | iptables-restore
rules ufw6 | ip6tables-restore
