//! A NAT, an uplink or a VPN fails under a link.

use std::time::Duration;

use lab::layout::IFNAME;
use lab::world::World;
use nix::sys::signal::Signal;

use crate::cluster::{
    assert_all_reach, cluster, counter, eventually, nft, packets, pings, receive, sh, udp, v4,
};
use crate::encrypted::{Password, holding};
use crate::flow::Flow;
use crate::handover::log;
use crate::kernel_path::{VXLAN, settle};
use crate::relay::{move_behind_nat, peer, way};

/// Waits until both nodes have a link, and checks that it carries traffic.
fn assert_heals(world: &World) {
    eventually("the link is up", || {
        way(world, 0, 1).is_some() && way(world, 1, 0).is_some()
    });
    assert!(
        pings(&world.pods[1].netns, v4(&world.pods[0]), 3000),
        "{}",
        world.log_tails()
    );
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_link_leaves_a_port_that_its_nat_loses() {
    let password = Password::new("a long password for tests");
    for args in [&[][..], &password.args()] {
        let mut world = cluster(2, 1, args);
        world.end_router(1, Signal::SIGKILL).unwrap();
        let gateway = move_behind_nat(&world, 1, 77);
        world.start_router_again(1, &[]).unwrap();
        assert_heals(&world);
        let flow = Flow::start(&world.pods[1], &world.pods[0]);
        let address = || peer(&world.nodes[0], "node2")?.address;
        let before = address();
        nft(
            &gateway.netns,
            "add rule ip wall in udp sport 6783 udp dport 6783 drop",
        );
        eventually("the peer sees another port", || {
            address().is_some_and(|now| Some(now) != before)
        });
        flow.assert_continues("from a spare port");
        flow.end();
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_node_sends_from_the_address_at_which_it_is_reached() {
    let mut world = cluster(2, 1, &[]);
    world.end_router(1, Signal::SIGKILL).unwrap();
    let gateway = move_behind_nat(&world, 1, 77);
    // Nobody has a route to the source address that the first node selects.
    let script = format!(
        "ip address add 172.30.0.1/32 dev eth0; ip route add {} dev eth0 src 172.30.0.1",
        gateway.address
    );
    sh(&world.nodes[0].netns, &script);
    world.start_router_again(1, &[]).unwrap();
    assert_heals(&world);
}

/// Two nodes whose addresses are on a tunnel, and whose packets to the default gateway are flooded.
fn cluster_in_a_vpn(datapath: &str) -> World {
    let mut world = cluster(2, 1, &["--datapath", datapath, "--mtu", "1400"]);
    for (node, own, other) in [(0, 1, 2), (1, 2, 1)] {
        world.end_router(node, Signal::SIGTERM).unwrap();
        let script = format!(
            "set -e; ip address flush dev eth0; ip address add 198.51.100.{own}/24 dev eth0
             ip route add default via 198.51.100.9
             ip neighbour replace 198.51.100.9 dev eth0 lladdr 2:0:0:0:0:9
             ip link add vpn up type vxlan id 9 remote 198.51.100.{other} dstport 4789 dev eth0
             ip address add {}/16 dev vpn",
            world.nodes[node].layout.address
        );
        sh(&world.nodes[node].netns, &script);
    }
    for node in 0..2 {
        world.start_router_again(node, &[]).unwrap();
    }
    world
}

/// Routes the VPN's addresses over the network beneath it, and then back.
fn bypass_the_vpn_once(world: &World) {
    for verb in ["add", "delete"] {
        for (node, other) in [(0, 1), (1, 0)] {
            let [own, peer] = [node, other].map(|node| world.nodes[node].layout.address);
            let gateway = format!("198.51.100.{}", other + 1);
            let script = format!("ip route {verb} {peer} via {gateway} src {own}");
            sh(&world.nodes[node].netns, &script);
        }
        assert_heals(world);
    }
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn a_link_on_a_spare_port_follows_its_route_out_of_a_vpn() {
    let world = cluster_in_a_vpn("userspace");
    assert_heals(&world);
    nft(
        &world.nodes[0].netns,
        "add table ip wall; add chain ip wall in { type filter hook input priority -10; }
         add rule ip wall in udp dport { 6783, 6784 } drop",
    );
    eventually("the peer sees a spare port", || {
        let address = peer(&world.nodes[1], "node1").and_then(|peer| peer.address);
        address.is_some_and(|address| address.port() != 6783)
    });
    bypass_the_vpn_once(&world);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn frames_do_not_leave_a_deleted_vpn() {
    const SECRET: &[u8] = b"only for the VPN";
    for (datapath, hop) in [("userspace", None), ("vxlan", VXLAN)] {
        let world = cluster_in_a_vpn(datapath);
        assert_heals(&world);
        bypass_the_vpn_once(&world);
        eventually("the kernel path's copy of the route has followed", || {
            let bypass = format!("{} via", world.nodes[1].layout.address);
            !sh(&world.nodes[0].netns, "ip route show table all").contains(&bypass)
        });
        settle(&world, hop);
        assert_all_reach(&world);
        let client = udp(&world.pods[0].netns, (v4(&world.pods[0]), 0));
        let mut beneath = packets(&world.nodes[1].netns, IFNAME);
        sh(&world.nodes[0].netns, "ip link delete vpn");
        eventually("the link is down", || {
            client.send_to(SECRET, (v4(&world.pods[1]), 9)).unwrap();
            let is_secret = |frame: &[u8]| holding(&[frame.to_vec()], SECRET) > 0;
            assert_eq!(
                receive(&mut beneath, Duration::from_millis(20), is_secret),
                None,
                "{datapath}"
            );
            way(&world, 0, 1).is_none()
        });
        eventually("the frames are counted", || {
            counter(&world.nodes[0].status().unwrap(), "drop_stale_route") > 0
        });
    }
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn a_former_mac_of_a_test_endpoint_raises_no_alarm() {
    const FORMER: &str = "02:00:00:00:00:09";
    for (range, family) in [("10.32.0.0/12", "ipv4"), ("fd32::/108", "ipv6")] {
        let world = cluster(2, 0, &["--range", range]);
        let netns = &world.nodes[0].netns;
        let entry = |address| sh(netns, &format!("ip neighbour show {address} dev weft"));
        let mut endpoint = None;
        eventually("the node has checked the other one's endpoint", || {
            let mut held = world.nodes[1]
                .status()
                .unwrap()
                .ipam
                .allocations
                .into_iter();
            let held = held.find(|held| held.container_id.starts_with("weft:test:"));
            endpoint = held.map(|held| held.address.addr());
            endpoint.is_some_and(|address| entry(address).contains("lladdr"))
        });
        let endpoint = endpoint.unwrap();
        let script = format!(
            "set -e; echo 3600000 > /proc/sys/net/{family}/neigh/weft/base_reachable_time_ms
             ip neighbour replace {endpoint} dev weft lladdr {FORMER} nud reachable"
        );
        sh(netns, &script);
        eventually("the entry is replaced", || {
            !entry(endpoint).contains(FORMER)
        });
        assert!(
            !log(&world, 0).contains("node_cut_off"),
            "{}",
            world.log_tails()
        );
    }
}
