//! Nodes with restricted connectivity: relays, blocked ports and NAT.

use std::net::IpAddr;
use std::time::Duration;

use control::{Encapsulation, PeerState, PeerStatus};
use hostnet::link::VethRequest;
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use hostnet::route::Route;
use lab::layout::IFNAME;
use lab::world::{Node, World};
use nix::sys::signal::Signal;
use wire::Mac;
use wire::ethernet::header;

use crate::cluster::{
    PATIENCE, Stranger, assert_all_reach, counter, eventually, nft, packets, pings, receive,
    switched, v4,
};
use crate::flow::Flow;

/// The peer with this name according to a node.
pub(crate) fn peer(node: &Node, name: &str) -> Option<PeerStatus> {
    let peers = node.status().ok()?.peers;
    peers.into_iter().find(|peer| peer.name == name)
}

/// The encapsulation and the relay of a working link.
pub(crate) fn way(
    world: &World,
    from: usize,
    to: usize,
) -> Option<(Encapsulation, Option<String>)> {
    let peer = peer(&world.nodes[from], &world.nodes[to].layout.name)?;
    let open = matches!(peer.state, PeerState::Up | PeerState::Degraded);
    open.then_some((peer.encapsulation, peer.via))
}

pub(crate) fn relayed_by(world: &World, relay: usize) -> Option<(Encapsulation, Option<String>)> {
    let relay = world.nodes[relay].layout.name.clone();
    Some((Encapsulation::Sleeve, Some(relay)))
}

pub(crate) const DIRECT: Option<(Encapsulation, Option<String>)> =
    Some((Encapsulation::Vxlan, None));

/// Two nodes drop each other's packets of this kind.
pub(crate) fn part(world: &World, a: usize, b: usize, what: &str) {
    for (at, other) in [(a, b), (b, a)] {
        let other = world.nodes[other].layout.address;
        nft(
            &world.nodes[at].netns,
            &format!(
                "add table inet parted
                 add chain inet parted in {{ type filter hook prerouting priority -300; }}
                 add rule inet parted in ip saddr {other} {what} drop"
            ),
        );
    }
}

pub(crate) fn reunite(world: &World, nodes: [usize; 2]) {
    for node in nodes {
        nft(&world.nodes[node].netns, "delete table inet parted");
    }
}

/// All traffic between A and C is blocked, including TCP, and later restored.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn blocked_nodes_use_a_relay_until_they_are_reconnected() {
    let world = switched(3, 1, &[]);
    let flow = Flow::start(&world.pods[0], &world.pods[2]);
    flow.assert_continues("at first");

    part(&world, 0, 2, "");
    eventually("both relay through the second", || {
        let through = relayed_by(&world, 1);
        way(&world, 0, 2) == through && way(&world, 2, 0) == through
    });
    flow.assert_continues("through the relay");
    assert_all_reach(&world);
    let relay = world.nodes[1].status().unwrap();
    assert!(counter(&relay, "relayed_datagrams") > 0);
    eventually("the link to the relay is direct", || {
        way(&world, 0, 1) == DIRECT
    });

    // Full-size packets of pods do not fit. The router splits them.
    let (a, c) = (&world.pods[0], &world.pods[2]);
    assert!(pings(&a.netns, v4(c), 1450 - 28));

    reunite(&world, [0, 2]);
    eventually("both are direct again", || {
        way(&world, 0, 2) == DIRECT && way(&world, 2, 0) == DIRECT
    });
    flow.assert_continues("directly again");
    flow.end();
}

/// A broadcast arrives exactly once at each pod, also through a relay (I3).
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i3_broadcasts_arrive_once_through_a_relay() {
    let world = switched(4, 1, &[]);
    part(&world, 0, 2, "");
    part(&world, 0, 3, "");
    eventually("the first relays to two others", || {
        [2, 3].iter().all(|&to| {
            let there = way(&world, 0, to);
            there == relayed_by(&world, 1) && way(&world, to, 0) == there
        })
    });
    let mut sockets: Vec<_> = world
        .pods
        .iter()
        .map(|pod| packets(&pod.netns, IFNAME))
        .collect();
    for from in [0, 3] {
        for number in 0..20_u8 {
            let mut frame = header(Mac::BROADCAST, world.pods[from].mac, 0x88b6).to_vec();
            frame.extend([7; 45]);
            frame.push(number);
            sockets[from].send(&frame).unwrap();
        }
        for (to, socket) in sockets.iter_mut().enumerate().filter(|(to, _)| *to != from) {
            // In hairpin mode, the bridge returns the pod's own frame.
            let source = world.pods[from].mac.0;
            let ours = |frame: &[u8]| frame[12..14] == [0x88, 0xb6] && frame[6..12] == source;
            // The last wait is for a duplicate.
            let waits = [PATIENCE; 20].into_iter().chain([Duration::from_secs(1)]);
            let mut numbers: Vec<u8> = waits
                .map_while(|wait| receive(socket, wait, ours)?.pop())
                .collect();
            numbers.sort_unstable();
            assert_eq!(numbers, (0..20).collect::<Vec<_>>(), "from {from} at {to}");
        }
    }
}

/// Only probes determine the state of a link. With VXLAN blocked, control connections stay open and
/// frames use sleeve.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn sleeve_replaces_blocked_vxlan() {
    let world = switched(2, 1, &[]);
    let flow = Flow::start(&world.pods[0], &world.pods[1]);
    part(&world, 0, 1, "udp dport 6784");
    eventually("both use sleeve", || {
        [(0, 1), (1, 0)]
            .iter()
            .all(|&(a, b)| way(&world, a, b) == Some((Encapsulation::Sleeve, None)))
    });
    flow.assert_continues("in sleeve");
    // A link leaves a path before that counts as down.
    eventually("VXLAN is down for a reason", || {
        let status = peer(&world.nodes[0], "node2").unwrap();
        status.mtu == 1438
            && status.ways.iter().any(|way| {
                way.encapsulation == Encapsulation::Vxlan
                    && way.state == PeerState::Down
                    && way.reason.as_deref() == Some("no reply on UDP 6784")
            })
    });
    reunite(&world, [0, 1]);
    eventually("both use VXLAN again", || {
        way(&world, 0, 1) == DIRECT && way(&world, 1, 0) == DIRECT
    });
    flow.assert_continues("in VXLAN again");
    flow.end();
}

/// With UDP blocked between two nodes, the third relays.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn third_node_relays_with_udp_blocked() {
    let world = switched(3, 1, &[]);
    part(&world, 0, 1, "meta l4proto udp");
    eventually("the third relays", || {
        let through = relayed_by(&world, 2);
        way(&world, 0, 1) == through && way(&world, 1, 0) == through
    });
    assert_all_reach(&world);
    // Control connections are independent of links (I5).
    assert!(peer(&world.nodes[0], "node2").unwrap().control.is_some());
}

/// Without a relay, the link is down and has a reason.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn link_is_down_with_udp_blocked_and_no_relay() {
    let world = switched(2, 1, &[]);
    part(&world, 0, 1, "meta l4proto udp");
    eventually("the link is down for a reason", || {
        peer(&world.nodes[0], "node2").is_some_and(|peer| {
            peer.state == PeerState::Down
                && peer
                    .reason
                    .is_some_and(|why| why.contains("no reply on UDP"))
        })
    });
    reunite(&world, [0, 1]);
    eventually("it is up again", || way(&world, 0, 1) == DIRECT);
    assert_all_reach(&world);
}

/// The node can only dial, its ports are translated, and incoming packets must belong to its own
/// flows. Others still reach it directly, at the port chosen by the NAT.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn node_behind_nat_is_reachable() {
    let mut world = switched(3, 1, &[]);
    world.end_router(2, Signal::SIGKILL).unwrap();
    let gateway = move_behind_nat(&world, 2, 77);
    world.start_router_again(2, &[]).unwrap();
    eventually("all reach the third by sleeve and it reaches them", || {
        [(0, 2), (1, 2), (2, 0), (2, 1)]
            .iter()
            .all(|&(a, b)| way(&world, a, b) == Some((Encapsulation::Sleeve, None)))
    });
    for node in &world.nodes[..2] {
        let address = peer(node, "node3").unwrap().address.unwrap();
        assert_eq!(address.ip(), IpAddr::from(gateway.address));
        assert_ne!(address.port(), 6783, "the NAT translates no port");
    }
    assert_all_reach(&world);
    let flow = Flow::start(&world.pods[0], &world.pods[2]);
    flow.assert_continues("towards the one behind NAT");
    flow.end();
    let flow = Flow::start(&world.pods[2], &world.pods[1]);
    flow.assert_continues("from behind NAT");
    flow.end();
}

/// Moves a node's `eth0` from the underlay behind a NAT at 10.99.0.`host`, which drops new incoming
/// flows.
pub(crate) fn move_behind_nat(world: &World, node: usize, host: u8) -> Stranger {
    let gateway = Stranger::join(world, host);
    move_behind(world, node, &gateway.netns);
    nft(
        &gateway.netns,
        "add table ip wall
         add chain ip wall in { type filter hook forward priority 0; }
         add rule ip wall in iifname eth0 ct state new drop",
    );
    gateway
}

/// Moves a node's `eth0` from the underlay to a machine that masquerades for it.
pub(crate) fn move_behind(world: &World, node: usize, gateway: &NetNs) {
    let netns = &world.nodes[node].netns;
    let mut inside = Netlink::open_in(netns).unwrap();
    let old = inside.link(IFNAME).unwrap().unwrap();
    inside.delete_link(old.index).unwrap();
    let mut outside = Netlink::open_in(gateway).unwrap();
    outside
        .add_veth(&VethRequest {
            host_up: true,
            peer_ns: Some(netns),
            ..VethRequest::new("inner", IFNAME, world.layout().underlay_mtu)
        })
        .unwrap();
    for (netlink, name, address) in [
        (&mut outside, "inner", "192.168.50.1/24"),
        (&mut inside, IFNAME, "192.168.50.3/24"),
    ] {
        let link = netlink.link(name).unwrap().unwrap().index;
        netlink.add_address(link, address.parse().unwrap()).unwrap();
        netlink.set_up(link).unwrap();
    }
    let eth0 = inside.link(IFNAME).unwrap().unwrap().index;
    let default = Route::default_via("192.168.50.1".parse().unwrap(), eth0);
    inside.add_route(&default).unwrap();
    let forwards = gateway.run(|| hostnet::sysctl::write("net/ipv4/ip_forward", "1"));
    forwards.unwrap().unwrap();
    nft(
        gateway,
        "add table ip nat
         add chain ip nat out { type nat hook postrouting priority 100; }
         add rule ip nat out oifname eth0 masquerade fully-random",
    );
}

/// Twenty routers that know one address start at the same moment.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn twenty_routers_join_at_once_through_one_address() {
    let world = switched(20, 1, &["--queues", "1"]);
    // Twenty routers on one machine lose some probes, so working links may count as degraded.
    let open = |peer: &&PeerStatus| matches!(peer.state, PeerState::Up | PeerState::Degraded);
    eventually("all have links to all", || {
        world.nodes.iter().all(|node| {
            let status = node.status().unwrap();
            status.peers.iter().filter(open).count() == 19
        })
    });
    let (first, last) = (&world.pods[0], &world.pods[19]);
    for pod in &world.pods[1..] {
        assert!(pings(&first.netns, v4(pod), 56), "{}", pod.layout.name);
    }
    assert!(pings(&last.netns, v4(&world.pods[9]), 56));
}
