//! `--pods-to-nodes`.

use std::net::IpAddr;

use lab::layout::Families;
use lab::world::{World, WorldOptions};
use nix::sys::signal::Signal;
use wire::NextHop;

use super::{Connection, address, await_next_hop, weft};
use crate::cluster::{Stranger, WEFT, build, cluster, eventually, nft, options, seen_as, sh};
use crate::forbidden::Forbidden;

/// The second node's address behind the NAT.
const HIDDEN: [u8; 4] = [192, 168, 7, 2];

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pod_reaches_a_node_behind_nat() {
    let mut world = cluster(2, 1, &[]);
    let (nat, hidden) = (Stranger::join(&world, 200), IpAddr::from(HIDDEN));
    let forward =
        "ip address add 192.168.7.1/24 dev eth0; cd /proc/sys/net/ipv4; echo 1 >ip_forward
        echo 0 | tee conf/all/send_redirects conf/eth0/send_redirects";
    sh(&nat.netns, forward);
    let masquerade = "table ip nat { chain post { type nat hook postrouting priority 100
        ip saddr 192.168.7.0/24 masquerade; }; }";
    nft(&nat.netns, masquerade);
    world.end_router(1, Signal::SIGTERM).unwrap();
    let moved = format!(
        "ip -4 address flush dev eth0; ip address add {hidden}/24 dev eth0
        ip route replace default via 192.168.7.1"
    );
    sh(&world.nodes[1].netns, &moved);
    world.start_router_again(1, &[]).unwrap();
    let (pod, node) = (&world.pods[0], &world.nodes[1].netns);
    eventually("the node sees the pod", || {
        seen_as(&pod.netns, node, hidden) == Some(pod.address.addr())
    });
    Connection::open(&pod.netns, node, hidden).assert_carries();
    let shown = weft(&world.nodes[0], &["status", "egress"]);
    assert!(shown.contains("overlay to 192.168.7.2"), "{shown}");
    eventually("the test passes", || {
        weft(&world.nodes[0], &["test"]).contains("from pods to nodes")
    });

    // The address may be that of another machine in this node's own network.
    for (verb, is_routed) in [("add", false), ("del", true)] {
        sh(
            &world.nodes[0].netns,
            &format!("ip route {verb} 192.168.7.0/24 dev eth0"),
        );
        eventually("the overlay yields to the route", || {
            weft(&world.nodes[0], &["status", "egress"]).contains("overlay to") == is_routed
        });
    }

    world.end_router(0, Signal::SIGTERM).unwrap();
    let args = vec!["--pods-to-nodes=underlay".into()];
    world.start_router_as(0, WEFT.as_ref(), args).unwrap();
    eventually("the test names the address", || {
        let said = weft(&world.nodes[0], &["test"]);
        said.contains("192.168.7.2 of node2 answers no ping of pods on node1")
            && !said.contains("from pods to nodes")
    });
}

fn over_overlay(encrypted: bool, datapath: &str) -> World {
    let args = ["--range=dual", "--pods-to-nodes=overlay", datapath];
    build(&WorldOptions {
        encrypted,
        ..options(Families::Dual, (2, 1), 1500, &args)
    })
}

fn nodes_see_the_pod(world: &World) {
    let (pod, node) = (&world.pods[0], &world.nodes[1].netns);
    for (family, own) in pod.addresses().enumerate() {
        eventually("the node sees the pod", || {
            seen_as(&pod.netns, node, address(world, 2, family)) == Some(own)
        });
        Connection::open(&pod.netns, node, address(world, 2, family)).assert_carries();
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i4_no_segment_from_a_pod_to_a_node_is_readable() {
    let world = over_overlay(true, "--datapath=auto");
    nodes_see_the_pod(&world);
    // nft 1.0 would merge the comparisons of both ports with single numbers into one.
    let clear = ["iifname eth0 tcp sport != 6783-6784 tcp dport != 6783-6784"];
    let forbidden = Forbidden::matching(&world.nodes[1].netns, clear);
    nodes_see_the_pod(&world);
    // Like segments that conntrack calls invalid, these have no entry.
    let untracked = "table inet raw { chain pre { type filter hook prerouting priority -300
        iifname weft tcp dport != 6783 notrack; }; }";
    nft(&world.nodes[0].netns, untracked);
    nodes_see_the_pod(&world);
    forbidden.assert_none();
}

#[test]
#[ignore = "needs root: .ci/full"]
fn pods_reach_nodes_over_the_overlay_beside_direct_routes() {
    let world = over_overlay(false, "--datapath=direct");
    for node in &world.nodes {
        sh(&node.netns, "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter");
    }
    await_next_hop(&world, NextHop::Direct);
    nodes_see_the_pod(&world);
}
