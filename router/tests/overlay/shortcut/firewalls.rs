//! With `--shortcut auto`, other programs' rules and qdiscs keep their meaning.

use std::io::Read as _;

use control::ShortcutStatus;
use lab::probe::port::tracked_packets;
use lab::world::{Node, World};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use socket2::Type;

use super::{SOON, Talk, auto_cluster, settled_cluster};
use crate::cluster::{eventually, nft, sh};
use crate::verbs::weft;

/// Matches for nftables and for iptables. Each gives the same result in every run.
#[rustfmt::skip]
const STEADY: &[[&str; 2]] = &[
    ["", ""],
    ["ct state established", "-m conntrack --ctstate ESTABLISHED"],
    ["ct state new", "-m conntrack --ctstate NEW"],
    ["iifname weft", "-i weft"],
    ["iifname != \"we*\"", "! -i we+"],
    ["ip saddr 10.32.0.0/12", "-s 10.32.0.0/12"],
    ["meta mark 1", "-m mark --mark 1"],
    ["ip dscp 0", "-m dscp --dscp 0"],
];
#[rustfmt::skip]
const VARYING: &[[&str; 2]] = &[
    ["limit rate 1/hour burst 30 packets", "-m limit --limit 1/hour --limit-burst 30"],
    ["quota over 900 bytes", "-m quota ! --quota 900"],
    ["meta length 30-31", "-m length --length 30:31"],
    ["@th,64,8 & 1 == 1", "-m u32 --u32 '25&1=1'"],
    ["numgen inc mod 3 0", "-m statistic --mode nth --every 3 --packet 0"],
];
/// `NEXT` is the next chain.
#[rustfmt::skip]
const TARGETS: &[[&str; 2]] = &[
    ["accept", "-j ACCEPT"],
    ["drop", "-j DROP"],
    ["return", "-j RETURN"],
    ["meta mark set 1", "-j MARK --set-mark 1"],
    ["jump NEXT", "-j NEXT"],
    ["goto NEXT", "-g NEXT"],
];
const CHAINS: usize = 3;
/// A rule that stops the shortcut, and matches no packet.
const SENTINEL: &str =
    "table inet sentinel { chain c { type filter hook forward priority 0; udp dport 1 log; }; }";

#[derive(Debug, Clone)]
struct Firewall {
    program: &'static str,
    hook: &'static str,
    node: usize,
    /// The chain and the parts of each rule.
    rules: Vec<(usize, [[&'static str; 2]; 3])>,
}

fn firewall() -> impl Strategy<Value = Firewall> {
    let varying = prop_oneof![2 => Just([""; 2]), 1 => select(VARYING)];
    let parts = (select(STEADY), varying, select(TARGETS)).prop_map(<[_; 3]>::from);
    let chain = prop_oneof![Just(0), 0..CHAINS];
    (
        select(&["nft", "iptables-nft", "iptables-legacy"][..]),
        select(&["prerouting", "forward", "postrouting"][..]),
        0..2_usize,
        proptest::collection::vec((chain, parts), 1..7),
    )
        .prop_map(|(program, hook, node, rules)| Firewall {
            program,
            hook,
            node,
            rules,
        })
}

impl Firewall {
    /// Applies it to the datagrams for this port.
    fn apply(&self, node: &Node, port: u16) {
        let (program, hook, is_nft) = (self.program, self.hook, self.program == "nft");
        let rules = self.rules.iter().map(|(chain, parts)| {
            let rule = parts.map(|part| part[usize::from(!is_nft)]).join(" ");
            let rule = rule.replace("NEXT", &format!("c{}", chain + 1));
            match is_nft {
                true => format!("add rule inet t c{chain} {rule}\n"),
                false => format!("-A c{chain} {}\n", rule.replace('\'', "")),
            }
        });
        let rules: String = rules.collect();
        let chains = (0..=CHAINS).map(|number| match is_nft {
            true => format!("add chain inet t c{number}\n"),
            false => format!(":c{number} -\n"),
        });
        let chains: String = chains.collect();
        let script = match is_nft {
            true => format!(
                "nft -f - <<'END'\nadd table inet t\n{chains}{rules}\
                add chain inet t base {{ type filter hook {hook} priority -150; }}\n\
                add rule inet t base udp dport {port} jump c0\nEND"
            ),
            false => format!(
                "{program}-restore <<'END'\n*mangle\n{chains}{rules}\
                -A {} -p udp --dport {port} -j c0\nCOMMIT\nEND",
                hook.to_uppercase()
            ),
        };
        sh(&node.netns, &script);
    }

    fn remove(&self, node: &Node) {
        match self.program {
            "nft" => nft(&node.netns, "delete table inet t"),
            program => drop(sh(&node.netns, &format!("{program} -t mangle -F"))),
        }
    }
}

fn shortcut(node: &Node) -> ShortcutStatus {
    node.status().unwrap().overlay.shortcut.unwrap()
}

fn await_reason(node: &Node, is_wanted: impl Fn(&str) -> bool) {
    eventually("the router has read the rules", || {
        is_wanted(&shortcut(node).reason.unwrap_or_default())
    });
}

/// Sends numbered datagrams of several lengths, and returns the numbers that arrive.
fn arriving(talk: &Talk, other: &Talk) -> Vec<u8> {
    for number in 0..100 {
        let datagram = [number; 5];
        // A rule may refuse it.
        let _ = talk.client.send(&datagram[usize::from(number % 5)..]);
    }
    other.round_trip(b"last");
    talk.server.set_read_timeout(Some(SOON / 10)).unwrap();
    let mut datagram = [0; 5];
    let next = || (&talk.server).read(&mut datagram).ok().map(|_| datagram[0]);
    let mut numbers: Vec<_> = std::iter::from_fn(next).collect();
    numbers.sort_unstable();
    numbers
}

fn same_packets_arrive(cases: usize) {
    let off = settled_cluster(2, "vxlan", &["--shortcut", "off"]);
    let auto = auto_cluster(2, "vxlan");
    let talk = |world: &World| Talk::between(Type::DGRAM, &world.pods[0], &world.pods[2]);
    let others = [&off, &auto].map(talk);
    let (mut runner, mut kinds) = (TestRunner::deterministic(), [[0; 2]; 2]);
    for _ in 0..cases {
        let firewall = firewall().new_tree(&mut runner).unwrap().current();
        let talks = [&off, &auto].map(talk);
        let nodes = [&off, &auto].map(|world| &world.nodes[firewall.node]);
        talks[0].round_trip(b"answered");
        talks[1].speed_up(&auto.nodes);
        // Its end shows that the router has also read the firewall.
        nft(&nodes[1].netns, SENTINEL);
        await_reason(nodes[1], |reason| reason.contains("sentinel"));
        for (node, talk) in nodes.iter().zip(&talks) {
            firewall.apply(node, talk.port);
        }
        nft(&nodes[1].netns, "delete table inet sentinel");
        await_reason(nodes[1], |reason| !reason.contains("sentinel"));
        let seen = || tracked_packets(&nodes[1].netns, talks[1].port).unwrap();
        let before = seen();
        let [expected, arrived] = [0, 1].map(|at| arriving(&talks[at], &others[at]));
        let reason = shortcut(nodes[1]).reason;
        assert_eq!(arrived, expected, "{firewall:?}: {reason:?}");
        kinds[usize::from(seen() - before < 50)][usize::from(arrived.len() < 100)] += 1;
        nodes.iter().for_each(|node| firewall.remove(node));
    }
    // Rules have dropped packets and have not, and others have left them to the shortcut.
    assert!(!kinds.as_flattened()[..3].contains(&0), "{kinds:?}");
}

#[test]
#[ignore = "needs root: .ci/run"]
fn generated_rules_pass_the_same_packets_as_without_it() {
    same_packets_arrive(30);
}

#[test]
#[ignore = "needs root: .ci/full"]
fn many_generated_rules_pass_the_same_packets_as_without_it() {
    same_packets_arrive(300);
}

/// A limit on new connections counts each of its packets.
#[test]
#[ignore = "needs root: .ci/run"]
fn flow_without_an_answer_is_not_admitted() {
    let world = auto_cluster(1, "vxlan");
    let [answered, unanswered] =
        [(); 2].map(|()| Talk::between(Type::DGRAM, &world.pods[0], &world.pods[1]));
    (0..1000).for_each(|_| assert!(unanswered.arrives()));
    // Requests are answered in their order.
    answered.speed_up(&world.nodes);
    let seen = || tracked_packets(&world.nodes[0].netns, unanswered.port);
    let before = seen().unwrap();
    (0..100).for_each(|_| assert!(unanswered.arrives()));
    assert_eq!(seen().unwrap() - before, 100);
}

#[test]
#[ignore = "needs root: .ci/run"]
fn status_names_what_is_in_the_way_until_it_is_gone() {
    let world = auto_cluster(2, "vxlan");
    let node = &world.nodes[0];
    let talk = Talk::between(Type::DGRAM, &world.pods[0], &world.pods[2]);
    let tbf = "root tbf rate 1gbit burst 1mb limit 1mb";
    #[rustfmt::skip]
    let obstacles = [
        ("iptables-legacy -$A FORWARD -p udp", "unavailable: rule 1 of iptables-legacy filter FORWARD (counter)"),
        (&format!("tc qdisc $add dev weft {tbf}"), "unavailable: weft has the qdisc tbf"),
        ("iptables-nft -$A INPUT -p udp", "not for tunnel headers: rule 1 of ip filter INPUT"),
        (&format!("tc qdisc $add dev weft-vx {tbf}"), "not for tunnel headers: weft-vx has the qdisc tbf"),
        ("ethtool -K weft-vx tx $([ $add = add ] && echo off || echo on)", "not for tunnel headers: weft-vx has its checksum offload off"),
        ("ip xfrm policy $add dst 192.0.2.1 dir out", "not for tunnel headers: the node has an IPsec policy"),
        ("tc qdisc $add dev eth0 ingress", "not used: eth0 has the qdisc ingress"),
    ];
    // Before Linux 6.6, the card has a `clsact` in that place.
    let obstacles = &obstacles[..obstacles.len() - usize::from(!hostnet::tcx::is_available())];
    let status = || String::from_utf8(weft(node, &["status", "-v"]).stdout).unwrap();
    for (command, line) in obstacles {
        talk.speed_up(&world.nodes);
        talk.await_tunnel(&world.nodes);
        sh(&node.netns, &format!("A=A add=add; {command}"));
        eventually(line, || status().contains(line));
        eventually("the device has all frames", || {
            talk.tunnelled(node) == [false; 2]
        });
        assert_eq!(
            talk.is_fast(node),
            !line.starts_with("unavailable"),
            "{line}"
        );
        assert!(node.status().unwrap().conditions.is_empty(), "{}", status());
        sh(&node.netns, &format!("A=D add=del; {command}"));
    }
    talk.await_tunnel(&world.nodes);
}
