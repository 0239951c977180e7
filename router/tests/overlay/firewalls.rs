//! Hosts with other firewalls, and hosts that route for others.

use std::io::Write as _;
use std::process::{Command, Stdio};

use control::Encapsulation;
use nix::sys::signal::Signal;

use crate::cluster::{
    Stranger, assert_all_reach, cluster, eventually, nft, pings, pings_soon, sh, v4,
};
use crate::relay::{move_behind, way};

const SLEEVE: Option<(Encapsulation, Option<String>)> = Some((Encapsulation::Sleeve, None));

/// What `iptables-save` shows after Docker 27 found `ip_forward=0`.
const DOCKER: &str = "*filter
:INPUT ACCEPT [0:0]
:FORWARD DROP [0:0]
:OUTPUT ACCEPT [0:0]
:DOCKER - [0:0]
:DOCKER-ISOLATION-STAGE-1 - [0:0]
:DOCKER-ISOLATION-STAGE-2 - [0:0]
:DOCKER-USER - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -j DOCKER-ISOLATION-STAGE-1
-A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -o docker0 -j DOCKER
-A FORWARD -i docker0 ! -o docker0 -j ACCEPT
-A FORWARD -i docker0 -o docker0 -j ACCEPT
-A DOCKER-ISOLATION-STAGE-1 -i docker0 ! -o docker0 -j DOCKER-ISOLATION-STAGE-2
-A DOCKER-ISOLATION-STAGE-1 -j RETURN
-A DOCKER-ISOLATION-STAGE-2 -o docker0 -j DROP
-A DOCKER-ISOLATION-STAGE-2 -j RETURN
-A DOCKER-USER -j RETURN
COMMIT
";

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pods_pass_the_forward_chain_of_docker() {
    let mut world = cluster(1, 2, &[]);
    let stranger = Stranger::join(&world, 100);
    world.end_router(0, Signal::SIGKILL).unwrap();
    sh(
        &world.nodes[0].netns,
        &format!("iptables-restore <<'END'\n{DOCKER}\nEND"),
    );
    let (one, two) = (&world.pods[0].netns, v4(&world.pods[1]));
    assert!(!pings_soon(one, two, 56), "the chain does not drop here");

    world.start_router_again(0, &[]).unwrap();
    let pass = "-A FORWARD -i weft -j ACCEPT\n-A FORWARD -o weft -j ACCEPT\n";
    // Docker writes its rules again when it starts.
    for _ in 0..2 {
        let forward = || sh(&world.nodes[0].netns, "iptables -S FORWARD");
        eventually("the exception is there", || forward().ends_with(pass));
        let one = &world.pods[0].netns;
        assert!(pings(one, two, 56));
        assert!(pings(one, stranger.address, 56));
        sh(
            &world.nodes[0].netns,
            &format!("iptables-restore <<'END'\n{DOCKER}\nEND"),
        );
    }
    let status = world.nodes[0].status().unwrap();
    assert!(status.conditions.is_empty(), "{:?}", status.conditions);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn other_firewalls_are_reported_with_a_command() {
    let world = cluster(1, 2, &[]);
    let node = &world.nodes[0];
    let (one, two) = (&world.pods[0].netns, v4(&world.pods[1]));
    // The last rule of older Red Hat releases.
    sh(&node.netns, "iptables-legacy -A FORWARD -j REJECT");
    let mine =
        "table inet mine { chain forward { type filter hook forward priority 0; policy drop; }; }";
    nft(&node.netns, mine);
    let frames = "table bridge mine { chain forward { type filter hook forward priority 0; policy drop; }; }
        table netdev mine { chain in {
            type filter hook ingress device weft-tap priority 0; iifname \"eth0\" accept; counter drop; }; }";
    nft(&node.netns, frames);
    let told = || {
        let conditions = node.status().unwrap().conditions.into_iter();
        let mut messages = conditions
            .filter(|told| told.name == "forwarding_blocked")
            .map(|told| told.message);
        messages.next()
    };
    let all = "iptables-legacy FORWARD, inet mine forward, bridge mine forward, netdev mine in";
    eventually("the operator is told of all", || {
        told().is_some_and(|message| message.contains(all))
    });
    assert!(!pings_soon(one, two, 56));
    let message = told().unwrap();
    let (_, command) = message.split_once("run: ").unwrap();
    sh(&node.netns, command);
    assert!(pings(one, two, 56));
    eventually("the condition is over", || told().is_none());
}

/// Rules at any hook that drop some packets of pods: the status names the rule, and its command
/// helps.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i8_rules_that_cut_pods_off_are_named_with_a_remedy() {
    let world = cluster(1, 2, &[]);
    let node = &world.nodes[0];
    let (one, two) = (&world.pods[0].netns, v4(&world.pods[1]));
    let told = || {
        let conditions = node.status().unwrap().conditions.into_iter();
        let mut told = conditions.filter(|told| told.name == "pods_cut_off");
        told.next().map(|told| told.message)
    };
    for (rule, name) in [
        (
            "iptables -I FORWARD -s 10.32.0.0/11 -j DROP",
            "(ip filter FORWARD, rule 1)",
        ),
        (
            "nft 'table bridge mine { chain pods { type filter hook forward priority 0; \
                ip daddr 10.32.0.0/11 counter drop; }; }'",
            "(bridge mine pods, rule 1)",
        ),
        (
            "nft 'table inet mine { chain forged { tcp dport 1 accept; \
                ip saddr { 10.32.0.0/11, 172.16.0.0/12 } drop; }; \
                chain in { type filter hook prerouting priority -10; iif != lo jump forged; }; }'",
            "(inet mine forged, rule 2)",
        ),
    ] {
        sh(&node.netns, rule);
        assert!(!pings_soon(one, two, 56), "{rule} drops nothing");
        eventually("the operator is told", || told().is_some());
        let message = told().unwrap();
        assert!(message.contains(name), "{message}");
        let (_, command) = message.split_once("run: ").unwrap();
        sh(&node.netns, command);
        assert!(pings(one, two, 56), "{command} does not help");
        eventually("the condition is over", || told().is_none());
    }
}

/// Pings still pass, or no other node lies on the way.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i8_lost_connections_of_pods_are_noticed_without_other_nodes() {
    let world = cluster(1, 1, &[]);
    let node = &world.nodes[0];
    sh(&node.netns, "ip route add default dev eth0");
    let told = || {
        let conditions = node.status().unwrap().conditions.into_iter();
        let mut told = conditions.map(|told| format!("{}: {}", told.name, told.message));
        told.next().unwrap_or_default()
    };
    for (damage, undo, name, cause) in [
        (
            "iptables -I FORWARD -s 10.0.0.0/8 -o eth0 -j DROP",
            "iptables -F FORWARD",
            "outside_cut_off",
            "(ip filter FORWARD, rule 1)",
        ),
        (
            "ip rule add iif weft unreachable priority 50",
            "ip rule del priority 50",
            "outside_cut_off",
            "ip route get 203.0.113.1 from 10.",
        ),
        (
            "ip xfrm policy add src 10.32.0.0/12 dst 0.0.0.0/0 dir fwd action block",
            "ip xfrm policy flush",
            "outside_cut_off",
            "look for IPsec policies",
        ),
        (
            "iptables -A OUTPUT -d 10.0.0.0/8 -p tcp -j DROP",
            "iptables -F OUTPUT",
            "pods_cut_off",
            "(ip filter OUTPUT, rule 1)",
        ),
        (
            "nft 'table inet mine { chain some { type filter hook forward priority 0; \
                meta l4proto tcp drop; }; }'",
            "nft delete table inet mine",
            "pods_cut_off",
            "(inet mine some, rule 1)",
        ),
    ] {
        sh(&node.netns, damage);
        eventually("the operator is told", || !told().is_empty());
        let message = told();
        assert!(
            message.starts_with(name) && message.contains(cause),
            "{message}"
        );
        sh(&node.netns, undo);
        eventually("the condition is over", || told().is_empty());
    }
}

/// Docker may replace its rules at any time. Here another program prevents changes.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn refused_exception_is_reported() {
    let world = cluster(1, 1, &[]);
    let node = &world.nodes[0];
    let owner = || {
        let mut nft = Command::new("nft");
        nft.arg("-i").stdin(Stdio::piped()).stdout(Stdio::null());
        nft.spawn().unwrap()
    };
    let mut owner = node.netns.run(owner).unwrap();
    let rules = "add table ip filter { flags owner; }
        add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }\n";
    let mut stdin = owner.stdin.take().unwrap();
    stdin.write_all(rules.as_bytes()).unwrap();
    let conditions = || node.status().unwrap().conditions;
    eventually("the operator is told", || !conditions().is_empty());
    let conditions = conditions();
    let names: Vec<_> = conditions.iter().map(|told| &told.name[..]).collect();
    assert_eq!(names, ["forwarding_unclear"], "{conditions:?}");
    drop(stdin);
    owner.wait().unwrap();
}

/// Such a firewall treats VXLAN's answers as new flows, but recognises sleeve's.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn links_work_with_a_stateful_firewall() {
    let mut world = cluster(2, 1, &[]);
    nft(
        &world.nodes[1].netns,
        "table inet host { chain input {
            type filter hook input priority 0; policy drop;
            iifname { \"lo\", \"weft\" } accept
            ct state established,related accept
        }; }",
    );
    world.end_router(1, Signal::SIGTERM).unwrap();
    world.start_router_again(1, &[]).unwrap();
    eventually("both use sleeve", || {
        way(&world, 0, 1) == SLEEVE && way(&world, 1, 0) == SLEEVE
    });
    assert_all_reach(&world);
}

/// The second and third node reach each other through the first.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn node_can_masquerade_for_another() {
    let mut world = cluster(3, 1, &[]);
    world.end_router(2, Signal::SIGTERM).unwrap();
    move_behind(&world, 2, &world.nodes[0].netns);
    world.start_router_again(2, &[]).unwrap();
    eventually("the two have a link without a relay", || {
        way(&world, 1, 2) == SLEEVE && way(&world, 2, 1) == SLEEVE
    });
    let (outside, behind) = (&world.pods[1], &world.pods[2]);
    assert!(pings(&outside.netns, v4(behind), 56));
    assert!(pings(&behind.netns, v4(outside), 56));
}
