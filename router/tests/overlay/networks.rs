//! Nodes with a second network. Traffic uses it when the first one fails, and returns later.

use std::time::{Duration, Instant};

use hostnet::link::{BridgeOptions, VethRequest};
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use lab::layout::IFNAME;
use lab::probe::ping::{PAYLOAD, Pinger};
use lab::world::World;

use crate::cluster::{
    PATIENCE, assert_all_reach, cluster, eventually, packets, pings, receive, v4,
};
use crate::encrypted::{Password, holding};
use crate::flow::Flow;
use crate::network_policy::{Policies, knows_address};
use crate::relay::{part, peer, reunite, way};

const FIRST: &str = "10.99.";
const SECOND: &str = "10.98.0.";
const PUBLIC: &str = "198.51.100.";
/// Under traffic, a preferred network is retried every 15 s.
const RETURN: Duration = Duration::from_secs(60);

fn index(netlink: &mut Netlink, interface: &str) -> u32 {
    netlink.link(interface).unwrap().unwrap().index
}

fn give(netns: &NetNs, interface: &str, address: &str) {
    let mut netlink = Netlink::open_in(netns).unwrap();
    let link = index(&mut netlink, interface);
    netlink.add_address(link, address.parse().unwrap()).unwrap();
    netlink.set_up(link).unwrap();
}

/// Connects the first two nodes with a second network, and waits until both know the other's
/// address on it. Only nodes with `--policies` tell that.
fn second_network(world: &World, network: &str) {
    let [near, far] = [0, 1].map(|node: usize| &world.nodes[node].netns);
    let request = VethRequest {
        peer_ns: Some(far),
        ..VethRequest::new("second", "second", 1500)
    };
    let mut netlink = Netlink::open_in(near).unwrap();
    netlink.add_veth(&request).unwrap();
    give(near, "second", &format!("{network}1/24"));
    give(far, "second", &format!("{network}2/24"));
    for (pod, host) in world.pods.iter().zip([2, 1]) {
        eventually("the peer's second address is known", || {
            knows_address(world, pod, &format!("{network}{host}"))
        });
    }
}

/// Whether frames between the first two nodes use this network in both directions.
fn over(world: &World, network: &str) -> bool {
    [(0, "node2"), (1, "node1")].iter().all(|&(at, of)| {
        let address = peer(&world.nodes[at], of).and_then(|peer| peer.address);
        address.is_some_and(|address| address.to_string().starts_with(network))
    })
}

/// Repeatedly takes down the first interface of the first node under a TCP flow, and restores it.
fn first_network_fails(args: &[&str], rounds: usize) {
    let policies = Policies::new();
    let world = cluster(2, 1, &[args, &policies.args()].concat());
    second_network(&world, SECOND);
    let flow = Flow::start(&world.pods[0], &world.pods[1]);
    flow.assert_continues("at first");
    let mut netlink = Netlink::open_in(&world.nodes[0].netns).unwrap();
    let eth0 = index(&mut netlink, IFNAME);
    let mut pinger = Pinger::open(&world.pods[0].netns, 78).unwrap();
    let mut ping = || pinger.ping(v4(&world.pods[1]), PAYLOAD, PATIENCE).unwrap();
    for _ in 0..rounds {
        eventually("both take the first network", || over(&world, FIRST));
        netlink.set_down(eth0).unwrap();
        flow.assert_continues("over the second network");
        eventually("both take the second network", || over(&world, SECOND));
        eventually("the control connection takes the second network", || {
            let control = peer(&world.nodes[0], "node2").and_then(|peer| peer.control);
            control.is_some_and(|control| control.to_string().starts_with(SECOND))
                && peer(&world.nodes[0], "node2").unwrap().control_hops == Some(1)
        });

        netlink.set_up(eth0).unwrap();
        let end = Instant::now() + RETURN;
        while !over(&world, FIRST) {
            assert!(Instant::now() < end, "{}", world.log_tails());
            for _ in 0..20 {
                assert!(ping().is_some(), "lost on the return");
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        flow.assert_continues("over the first network again");
    }
    flow.end();
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn traffic_moves_to_the_second_network_and_back() {
    first_network_fails(&[], 2);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn encrypted_traffic_moves_to_the_second_network_and_back() {
    let password = Password::new("a long password for tests\n");
    first_network_fails(&password.args(), 2);
}

/// The kernel path still works at the old address, while the link has to test the new one.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn kernel_path_with_a_password_follows_its_link_back() {
    let (password, policies) = (
        Password::new("a long password for tests\n"),
        Policies::new(),
    );
    let args = [
        &password.args()[..],
        &policies.args(),
        &["--encryption", "off"],
    ];
    let world = cluster(2, 1, &args.concat());
    second_network(&world, SECOND);
    let node = &world.nodes[0];
    let kernel_path_takes = |network| {
        eventually(&format!("the kernel path takes {network}"), || {
            let address = peer(node, "node2").and_then(|peer| peer.kernel?.address);
            pings(&world.pods[0].netns, v4(&world.pods[1]), PAYLOAD)
                && address.is_some_and(|address| address.to_string().starts_with(network))
        });
    };
    let blamed = || {
        let log = std::fs::read_to_string(&node.layout.log).unwrap();
        log.matches("VXLAN does not reach the router").count()
    };
    let mut netlink = Netlink::open_in(&node.netns).unwrap();
    let eth0 = index(&mut netlink, IFNAME);
    netlink.set_down(eth0).unwrap();
    kernel_path_takes(SECOND);
    let before = blamed();
    netlink.set_up(eth0).unwrap();
    kernel_path_takes(FIRST);
    assert_eq!(blamed(), before, "{}", world.log_tails());
}

/// The first network stalls beside a public one.
fn stalled(public_failover: &str) -> (World, Policies) {
    let policies = Policies::new();
    let args = [
        &["--public-failover", public_failover][..],
        &policies.args(),
    ]
    .concat();
    let world = cluster(2, 1, &args);
    second_network(&world, PUBLIC);
    part(&world, 0, 1, "");
    (world, policies)
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn unencrypted_traffic_stays_off_a_public_network() {
    let (world, _policies) = stalled("off");
    let mut public = packets(&world.nodes[1].netns, "second");
    let mut pinger = Pinger::open(&world.pods[0].netns, 78).unwrap();
    eventually("status names the setting", || {
        let answer = pinger.ping(v4(&world.pods[1]), PAYLOAD, Duration::from_millis(200));
        assert!(!matches!(answer, Ok(Some(_))), "the frame has moved");
        let reason = peer(&world.nodes[0], "node2").and_then(|peer| peer.reason);
        way(&world, 0, 1).is_none() && reason.is_some_and(|why| why.contains("--public-failover"))
    });
    // The end of the Ethernet header of the pod's IPv4 and ARP frames.
    let headers = [[8, 0], [8, 6]].map(|kind| [&world.pods[0].mac.0[..], &kind].concat());
    let of_pod = |frame: &[u8]| {
        headers
            .iter()
            .any(|header| holding(&[frame.to_vec()], header) > 0)
    };
    assert_eq!(receive(&mut public, Duration::ZERO, of_pod), None);
    reunite(&world, [0, 1]);
    eventually("the pods reach each other", || {
        pings(&world.pods[0].netns, v4(&world.pods[1]), PAYLOAD)
    });
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn a_setting_lets_unencrypted_traffic_move_to_a_public_network() {
    let (world, _policies) = stalled("on");
    eventually("both take the public network", || {
        pings(&world.pods[0].netns, v4(&world.pods[1]), PAYLOAD) && over(&world, PUBLIC)
    });
}

/// Two nodes have `docker0` and another interface with the same address. The third has neither.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn ambiguous_addresses_are_not_used() {
    let policies = Policies::new();
    let world = cluster(3, 1, &policies.args());
    for node in &world.nodes[..2] {
        let mut netlink = Netlink::open_in(&node.netns).unwrap();
        let options = BridgeOptions::default();
        netlink.add_bridge("docker0", &options).unwrap();
        netlink
            .add_veth(&VethRequest::new("alike", "alike1", 1500))
            .unwrap();
        give(&node.netns, "docker0", "172.17.0.1/16");
        give(&node.netns, "alike", "172.18.0.1/16");
    }
    second_network(&world, SECOND);
    for node in &world.nodes[..2] {
        let underlay = node.status().unwrap().node.underlay;
        let has = |start: &str| underlay.iter().any(|at| at.to_string().starts_with(start));
        assert!(has("172.18.0.1:") && !has("172.17."), "{underlay:?}");
    }
    let shared = |world: &World| {
        let peers = world
            .nodes
            .iter()
            .flat_map(|node| node.status().unwrap().peers);
        let mut addresses = peers
            .flat_map(|peer| [peer.address, peer.control])
            .flatten();
        addresses.any(|address| address.to_string().starts_with("172."))
    };
    assert_all_reach(&world);
    assert!(!shared(&world));
    // The first node is cut off from the third, which then tries all known addresses.
    let mut netlink = Netlink::open_in(&world.nodes[0].netns).unwrap();
    let eth0 = index(&mut netlink, IFNAME);
    netlink.set_down(eth0).unwrap();
    let end = Instant::now() + Duration::from_secs(15);
    while Instant::now() < end {
        assert!(!shared(&world));
        std::thread::sleep(Duration::from_millis(100));
    }
    // The first node uses the second network, and the third one relays through the second node.
    assert_all_reach(&world);
    netlink.set_up(eth0).unwrap();
    eventually("all are direct again", || {
        let third = peer(&world.nodes[2], "node1").and_then(|peer| peer.address);
        third.is_some_and(|address| address.to_string().starts_with("10.99.0.1:"))
    });
    assert!(!shared(&world));
}

/// A LAN comes up inside the range while the router runs.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn new_network_inside_the_range_is_reported_soon() {
    let world = cluster(1, 1, &[]);
    let node = &world.nodes[0];
    let told = || {
        let conditions = node.status().unwrap().conditions;
        conditions.iter().any(|told| told.name == "range_in_use")
    };
    assert!(!told());
    let mut netlink = Netlink::open_in(&node.netns).unwrap();
    let options = BridgeOptions::default();
    let lan = netlink.add_bridge("lan", &options).unwrap();
    give(&node.netns, "lan", "10.40.1.2/24");
    eventually("the operator is told", told);
    netlink.delete_link(lan).unwrap();
    eventually("it is over", || !told());
}

/// Two nodes get each other's address on the underlay while they run.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pods_stay_connected_when_nodes_exchange_addresses() {
    let world = cluster(3, 1, &[]);
    let nodes = [1, 2].map(|node: usize| &world.nodes[node].netns);
    let mut netlinks = nodes.map(|netns| Netlink::open_in(netns).unwrap());
    let before = netlinks.each_mut().map(|netlink| {
        let eth0 = index(netlink, IFNAME);
        let mut all = netlink.addresses(eth0).unwrap().into_iter();
        let address = all.find(|at| at.to_string().starts_with(FIRST));
        netlink.del_address(eth0, address.unwrap()).unwrap();
        address.unwrap()
    });
    for (netns, address) in nodes.iter().zip(before.iter().rev()) {
        give(netns, IFNAME, &address.to_string());
    }
    eventually("links follow the nodes", || {
        let at = |from: usize, of: &str| {
            let peer = peer(&world.nodes[from], of).filter(|peer| peer.state.is_open());
            peer.and_then(|peer| peer.address).map(|at| at.ip())
        };
        let [second, third] = before.map(|address| Some(address.addr()));
        at(0, "node2") == third
            && at(0, "node3") == second
            && at(1, "node3") == second
            && at(2, "node2") == third
    });
    assert_all_reach(&world);
}
