//! Which rules of other programs must see each packet, as their tools write them.

use std::process::Command;

use hostnet::nft::Nft;
use hostnet::steady::{Interface, Traffic};
use hostnet::{ipsec, iptables};

use crate::world::World;

/// Rules of iptables for the table `filter`, with the part that varies for pods, if one does.
#[rustfmt::skip]
const FOR_PODS: &[(&str, Option<&str>)] = &[
    ("-A FORWARD -p udp --dport 53 -j DROP", None),
    ("-A FORWARD -m mark --mark 1 -m comment --comment x -j MARK --set-mark 2", None),
    ("-A FORWARD -m limit --limit 5/s -j DROP", Some("limit")),
    ("-A FORWARD -m limit --limit 5/s -j ACCEPT; -P FORWARD DROP", Some("limit")),
    ("-A FORWARD -m quota --quota 5 -j ACCEPT", Some("quota")),
    ("-A FORWARD -m length --length 5 -j DROP", Some("")),
    ("-A FORWARD -m string --algo bm --string x -j DROP", Some("string")),
    ("-A FORWARD -m connbytes --connbytes 5 --connbytes-dir both --connbytes-mode bytes -j DROP", Some("connbytes")),
    ("-A FORWARD -m set --match-set s src,src -j DROP", None),
    ("-A FORWARD -m set --match-set s src --bytes-gt 1048576 -j DROP", Some("set")),
    ("-A FORWARD -m set --match-set s src --packets-gt 256 -j DROP", Some("set")),
    ("-A FORWARD -p tcp", Some("counter")),
    ("-A FORWARD -j LOG", Some("LOG")),
    ("-A FORWARD -j NFQUEUE; -A FORWARD -j DROP", Some("NFQUEUE")),
    // Packets that are logged are also dropped.
    ("-A FORWARD -p udp -j ACCEPT; -A FORWARD -m limit --limit 5/s -j LOG; -P FORWARD DROP", None),
    ("-A FORWARD -p udp -j a; -A a -j LOG; -A a -j REJECT", None),
    ("-A FORWARD -p udp -j a; -A a -j LOG; -A a -p udp --dport 5 -j REJECT", Some("LOG")),
    ("-A FORWARD -g a; -A FORWARD -j LOG", None),
    ("-A FORWARD -j a; -A FORWARD -j LOG", Some("LOG")),
    ("-A FORWARD -j a; -A a -j RETURN; -A a -j LOG", None),
    // These never match.
    ("-A FORWARD -m conntrack --ctstate NEW,INVALID -j LOG", None),
    ("-A FORWARD -m conntrack ! --ctstate ESTABLISHED -j LOG", None),
    ("-A FORWARD -m state --state NEW -j LOG", None),
    ("-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT; -A FORWARD -j LOG", None),
    ("-A FORWARD -i docker0 -j LOG; -A FORWARD ! -o we+ -j LOG", None),
    ("-A FORWARD -p tcp --syn -j LOG; -A FORWARD -p tcp --tcp-flags ALL NONE -j LOG", None),
    ("-A FORWARD -p sctp -j LOG", None),
    ("-A INPUT -j LOG; -A OUTPUT -j LOG", None),
    // These may.
    ("-A FORWARD -m conntrack --ctstate DNAT -j LOG", Some("LOG")),
    ("-A FORWARD -m conntrack --ctstate ESTABLISHED --ctdir REPLY -j ACCEPT; -A FORWARD -j LOG", Some("LOG")),
    ("-A FORWARD -i we+ -j LOG", Some("LOG")),
    ("-A FORWARD -p tcp --tcp-flags PSH PSH -j DROP", Some("")),
    ("-A FORWARD -p udp -m multiport --dports 1,5:9 -j LOG", Some("LOG")),
    // Conntrack has not seen the packet yet.
    ("-t raw -A PREROUTING -m conntrack --ctstate ESTABLISHED -j ACCEPT; -t raw -A PREROUTING -j LOG", Some("LOG")),
    ("-t mangle -A POSTROUTING -j LOG", Some("LOG")),
    ("-t nat -A POSTROUTING -j LOG", None),
];

#[rustfmt::skip]
const FOR_TUNNEL: &[(&str, Option<&str>)] = &[
    ("-A FORWARD -j LOG", None),
    ("-A INPUT -j LOG", Some("LOG")),
    ("-A OUTPUT -o eth0 -j LOG", Some("LOG")),
    ("-A INPUT -i eth1 -j LOG; -A INPUT -p tcp -j LOG", None),
    ("-A INPUT -p udp --sport 67 --dport 68 -j ACCEPT", None),
    ("-A INPUT -p udp --sport 40000:50000 -j DROP", Some("")),
    ("-A INPUT -p udp -m multiport --dports 53,6000:6785 -j LOG", None),
    ("-A INPUT -p udp -m multiport --dports 53,6000:6786 -j LOG", Some("LOG")),
    ("-A INPUT -m set --match-set s src -j DROP", None),
    ("-A INPUT -m set --match-set s src,src -j DROP", Some("set")),
    ("-A INPUT -p udp ! --dport 6786 -j LOG", None),
    ("-A INPUT -p udp --dport 6786 -j ACCEPT; -A INPUT -j LOG", None),
    ("-A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT; -A INPUT -j LOG", Some("LOG")),
    ("-A INPUT -m conntrack --ctstate NEW -j LOG", None),
];

/// The contents of a table of nftables, or the rules of its chain at the forward hook.
#[rustfmt::skip]
const OF_NFTABLES: &[(&str, &str, Option<&str>)] = &[
    ("inet", "ct state vmap { established : accept, invalid : drop }; log", None),
    ("inet", "ct state { new, related } log; iifname { lo, eth0 } log", None),
    ("inet", "iifname { lo, weft } log", Some("log")),
    ("inet", "iif lo log; icmp type echo-request limit rate 5/second accept", None),
    ("inet", "tcp flags syn tcp option maxseg size set rt mtu", None),
    ("inet", "ip dscp set cs1; ip6 dscp set cs1; meta mark set ct mark; tcp dport 1-9 drop", None),
    ("inet", "fib saddr . iif oif missing drop; exthdr frag exists log", None),
    ("inet", "ip ecn set ce", Some("varies")),
    ("inet", "ip frag-off set 0", Some("varies")),
    ("inet", "ip ecn ce drop", Some("varies")),
    ("inet", "meta mark set meta length", Some("varies")),
    ("inet", "@th,64,8 1 drop", Some("varies")),
    ("inet", "ct bytes > 5 drop", Some("varies")),
    ("inet", "numgen inc mod 2 0 drop", Some("numgen")),
    ("inet", "meta nftrace set 1", Some("nftrace")),
    ("inet", "ip saddr { 10.32.0.1 counter, 10.32.0.2 } drop", Some("set")),
    ("inet", "counter", Some("counter")),
    ("inet", "counter accept", None),
    ("ip6", "limit rate over 5/second drop", Some("limit")),
    ("bridge", "ether type arp log", None),
    ("bridge", "limit rate over 5/second drop", Some("limit")),
    ("inet", "chain a { log; }; chain b { type filter hook forward priority 0; tcp dport vmap { 1 : jump a }; }", Some("log")),
    ("inet", "set s { type ipv4_addr; counter; flags interval; }; chain b { type filter hook forward priority 0; ip saddr @s drop; }", Some("set")),
    ("inet", "set s { type ipv4_addr; flags dynamic; }; chain b { type filter hook forward priority 0; ct state new add @s { ip saddr quota over 1 mbytes }; ip saddr @s drop; }", Some("set")),
    ("inet", "set s { type ipv4_addr; flags timeout; }; chain b { type filter hook forward priority 0; ip saddr @s drop; }", None),
    ("netdev", "chain b { type filter hook ingress device lo priority 0; log; }", Some("log")),
    ("inet", "chain b { type filter hook ingress device lo priority 0; log; }", Some("log")),
];

fn interface(name: &str) -> Interface {
    let name = name.to_owned();
    Interface { name, index: 7 }
}

fn pods() -> Traffic {
    Traffic::Pods {
        bridge: interface("weft"),
        ports: vec!["lo".to_owned()],
        cards: Vec::new(),
    }
}

fn shell(script: &str) {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

fn varying(traffic: &Traffic) -> Option<String> {
    let is_own = |table: &str| table == "own";
    let of_nftables = Nft::open().unwrap().varying_rule(traffic, &is_own).unwrap();
    of_nftables.or(iptables::varying_rule(traffic).unwrap())
}

fn assert_finds(traffic: &Traffic, script: &str, part: Option<&str>) {
    let found = varying(traffic);
    let is_right = match (&found, part) {
        (Some(found), Some(part)) => found.rsplit('(').next().unwrap().contains(part),
        (found, part) => found.is_none() && part.is_none(),
    };
    assert!(is_right, "{script}: {found:?} instead of {part:?}");
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn all_backends_of_iptables_are_judged_alike() {
    let tunnel = Traffic::Tunnel {
        port: 6786,
        cards: vec![interface("eth0")],
    };
    for program in ["iptables-nft", "iptables-legacy", "ip6tables-legacy"] {
        World::new().run(|| {
            let family = if program.contains('6') {
                "inet6"
            } else {
                "inet"
            };
            shell(&format!(
                "ipset create s hash:ip,port family {family} counters"
            ));
            for (traffic, cases) in [(&pods(), FOR_PODS), (&tunnel, FOR_TUNNEL)] {
                for (rules, part) in cases {
                    let (table, rules) = match rules.strip_prefix("-t ") {
                        Some(rest) => rest.split_once(' ').unwrap(),
                        None => ("filter", *rules),
                    };
                    let rules = rules
                        .replace(&format!("-t {table} "), "")
                        .replace("; ", "\n");
                    let restore = format!("{program}-restore <<END\n*{table}\n:a -\n");
                    shell(&format!("{restore}{rules}\nCOMMIT\nEND"));
                    assert_finds(traffic, &format!("{program} {rules}"), *part);
                    let reset = if table == "filter" {
                        ":FORWARD ACCEPT\n"
                    } else {
                        ""
                    };
                    shell(&format!("{restore}{reset}COMMIT\nEND"));
                }
            }
        });
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn expressions_of_nftables_are_judged() {
    World::new().run(|| {
        for (family, rules, part) in OF_NFTABLES {
            let table = match rules.contains("hook") {
                true => (*rules).to_owned(),
                false => format!("chain b {{ type filter hook forward priority 0; {rules}; }}"),
            };
            shell(&format!(
                "nft 'flush ruleset; table {family} t {{ {table}; }}'"
            ));
            assert_finds(&pods(), rules, *part);
        }
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn both_hooks_of_a_card_count_for_the_tunnel() {
    let cards = vec![interface("lo")];
    let tunnel = Traffic::Tunnel { port: 6786, cards };
    World::new().run(|| {
        for hook in ["ingress", "egress"] {
            let chain = format!("chain b {{ type filter hook {hook} device lo priority 0; log; }}");
            shell(&format!(
                "nft 'flush ruleset; table netdev t {{ {chain}; }}'"
            ));
            assert_finds(&tunnel, hook, Some("log"));
        }
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn rule_is_named_unless_its_table_is_of_weft() {
    World::new().run(|| {
        shell("nft 'table inet own { chain b { type filter hook forward priority 0; log; }; }'");
        shell("iptables-legacy -N a; iptables-legacy -A FORWARD -j a; iptables-legacy -A a -p 9");
        assert_eq!(varying(&pods()), None);
        shell("iptables-legacy -A a -j LOG");
        let legacy = "rule 2 of iptables-legacy filter a (LOG)";
        assert_eq!(varying(&pods()).unwrap(), legacy);
        shell("nft 'table ip t { chain b { type filter hook forward priority 0; log; }; }'");
        assert_eq!(
            varying(&pods()).unwrap(),
            "rule 1 of ip t b, handle 2 (log)"
        );
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn ipsec_policy_is_found() {
    World::new().run(|| {
        assert!(!ipsec::has_policies().unwrap());
        shell("ip xfrm policy add dst 192.0.2.1 dir out action block");
        assert!(ipsec::has_policies().unwrap());
    });
}
