//! Nodes that crash, lose their state, are renamed, or have the same name.

use std::process::Stdio;

use control::{Client, PeerState, PeerStatus, RemoveRequest, Status};
use hostnet::netlink::Netlink;
use lab::world::{Node, World};
use nix::sys::signal::Signal;

use crate::cluster::{PATIENCE, assert_all_reach, cluster, eventually, pings, sh, v4};
use crate::handover::log;
use crate::relay::{DIRECT, peer, way};
use crate::verbs::{command, try_weft};

/// Whether the first two nodes have a link with a third of this name, and no other third.
fn all_see(world: &World, name: &str) -> bool {
    world.nodes[..2].iter().all(|node| {
        let peers = node.status().unwrap().peers;
        let open = peers.iter().filter(|peer| peer.state.is_open());
        open.count() == 2 && peers.len() == 2 && peers.iter().any(|peer| peer.name == name)
    })
}

/// The link is reported as down with a reason, and other links are not affected.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn crashed_node_is_down_until_it_returns() {
    let mut world = cluster(3, 1, &[]);
    let id = world.nodes[2].status().unwrap().node.id;
    world.end_router(2, Signal::SIGKILL).unwrap();
    eventually("the link is down", || {
        peer(&world.nodes[0], "node3").is_some_and(|peer| {
            peer.state == PeerState::Down
                && peer
                    .reason
                    .is_some_and(|why| why.contains("no reply on UDP"))
        })
    });
    assert!(pings(&world.pods[0].netns, v4(&world.pods[1]), 56));
    // A router that restarts meanwhile still misses it.
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        world.end_router(0, signal).unwrap();
        world.start_router_again(0, &[]).unwrap();
        eventually("the node is missed", || {
            let status = world.nodes[0].status();
            let peers = status.map(|status| status.peers).unwrap_or_default();
            let mut peers = peers.iter();
            peers.any(|peer| peer.id == Some(id) && !peer.state.is_open() && peer.reason.is_some())
        });
    }
    world.start_router_again(2, &[]).unwrap();
    eventually("it is back", || all_see(&world, "node3"));
    assert_eq!(peer(&world.nodes[0], "node3").unwrap().id, Some(id));
    assert_all_reach(&world);
}

/// Also after a restart of the router that misses it.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn stopped_node_is_a_member_until_it_is_removed() {
    let mut world = cluster(2, 0, &[]);
    world.end_router(0, Signal::SIGTERM).unwrap();
    let assert_missed = |world: &World| {
        eventually("the node is missed, once and by name", || {
            let peers = world.nodes[1].status().map(|status| status.peers);
            matches!(peers.as_deref(), Ok([one]) if one.name == "node1" && !one.state.is_open())
        });
        assert!(!try_weft(&world.nodes[1], &["test"]).status.success());
    };
    assert_missed(&world);
    world.end_router(1, Signal::SIGTERM).unwrap();
    world.start_router_again(1, &[]).unwrap();
    eventually("the router answers", || world.nodes[1].status().is_ok());
    assert!(peer(&world.nodes[1], "node1").is_some());
    assert_missed(&world);
    for command in [&["status", "--wait"][..], &["rmpeer", "node1"], &["test"]] {
        let output = try_weft(&world.nodes[1], command);
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(peer(&world.nodes[1], "node1"), None);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn removal_covers_a_restart_that_only_an_absent_node_knows_of() {
    let mut world = cluster(3, 1, &[]);
    let is_ready = |node: &Node| node.status().is_ok_and(|status| status.ipam.ready);
    world.end_router(0, Signal::SIGTERM).unwrap();
    world.end_router(2, Signal::SIGTERM).unwrap();
    world.start_router_again(2, &[]).unwrap();
    eventually("the third is admitted", || is_ready(&world.nodes[2]));
    for node in [2, 1] {
        world.end_router(node, Signal::SIGKILL).unwrap();
    }
    world.start_router_again(0, &[]).unwrap();
    eventually("the router answers", || world.nodes[0].status().is_ok());
    let mut rmpeer = command(&world.nodes[0], &["rmpeer", "--forget", "node3"]);
    let rmpeer = rmpeer.stdout(Stdio::piped()).spawn().unwrap();
    eventually("the removal has begun", || {
        log(&world, 0).contains("addresses of a removed node")
    });
    world.start_router_again(1, &[]).unwrap();
    let output = rmpeer.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    for node in &world.nodes[..2] {
        eventually("the third is gone", || {
            let is_gone = |status: Status| {
                let mut owners = status.ipam.peers.into_iter();
                owners.any(|peer| peer.name.as_str() == "node3" && peer.gone)
            };
            is_ready(node) && peer(node, "node3").is_none() && node.status().is_ok_and(is_gone)
        });
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_route_of_the_last_run_ends_when_another_node_removes_its_peer() {
    for forget in [false, true] {
        let mut world = cluster(3, 1, &["--datapath", "direct"]);
        let block = world.nodes[2].status().unwrap().ipam.block.unwrap();
        let has_route =
            |world: &World| sh(&world.nodes[0].netns, "ip route show proto 67").contains(&block);
        eventually("the block has a route", || has_route(&world));
        for node in [0, 2] {
            world.end_router(node, Signal::SIGKILL).unwrap();
        }
        eventually("the third is removed", || {
            let request = RemoveRequest {
                name: "node3".parse().unwrap(),
                forget,
                reset_pool: false,
            };
            let client = Client::new(&world.nodes[1].layout.socket, PATIENCE);
            client.remove(&request).is_ok()
        });
        world.start_router_again(0, &[]).unwrap();
        eventually("the route is gone", || !has_route(&world));
    }
}

/// A node with a new disk has a new identity under its old name. The others accept it at once and
/// remove the old identity.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn node_without_its_state_replaces_itself() {
    let mut world = cluster(3, 0, &[]);
    let id = world.nodes[2].status().unwrap().node.id;
    world.end_router(2, Signal::SIGKILL).unwrap();
    std::fs::remove_dir_all(&world.nodes[2].layout.state_dir).unwrap();
    world.start_router_again(2, &[]).unwrap();
    eventually("the new one is seen", || {
        all_see(&world, "node3")
            && world.nodes[..2].iter().all(|node| {
                let now = peer(node, "node3").unwrap().id;
                now.is_some() && now != Some(id)
            })
    });
    eventually("it has addresses again", || {
        world.nodes[2]
            .status()
            .is_ok_and(|status| status.ipam.ready)
    });
}

/// All nodes see only the new name. The node's pods keep their network.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn renamed_node_appears_once() {
    let mut world = cluster(3, 1, &[]);
    let id = world.nodes[2].status().unwrap().node.id;
    world.end_router(2, Signal::SIGTERM).unwrap();
    world.nodes[2].layout.name = "other".to_owned();
    world.start_router_again(2, &[]).unwrap();
    eventually("it is seen under its new name", || all_see(&world, "other"));
    assert_eq!(peer(&world.nodes[0], "other").unwrap().id, Some(id));
    let far = v4(&world.pods[2]);
    eventually("its pod is reached", || {
        pings(&world.pods[0].netns, far, 56)
    });
}

/// Both are reported. The first keeps its links, addresses and pods.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn duplicate_names_are_reported() {
    let mut world = cluster(3, 1, &[]);
    let ids = [1, 2].map(|node: usize| world.nodes[node].status().unwrap().node.id.to_string());
    let before = world.nodes[1].status().unwrap().ipam.owned;
    world.end_router(2, Signal::SIGTERM).unwrap();
    // Another machine would not have this bridge, which contains the identity.
    let mut netlink = Netlink::open_in(&world.nodes[2].netns).unwrap();
    let bridge = netlink.link("weft").unwrap().unwrap();
    netlink.delete_link(bridge.index).unwrap();
    world.nodes[2].layout.name = "node2".to_owned();
    world.start_router_again(2, &[]).unwrap();
    let named = |node: usize, condition: &str, ids: &[String]| {
        let Ok(status) = world.nodes[node].status() else {
            return false;
        };
        let mut all = status.conditions.iter();
        all.any(|found| found.name == condition && ids.iter().all(|id| found.message.contains(id)))
    };
    eventually("a third node names both", || {
        named(0, "duplicate_name", &ids)
    });
    // One of the two nodes learns that the other has its name.
    eventually("they know of each other", || {
        named(1, "name_in_use", &ids[1..]) || named(2, "name_in_use", &ids[..1])
    });
    eventually("the first two have their link", || {
        (way(&world, 0, 1), way(&world, 1, 0)) == (DIRECT, DIRECT)
    });
    assert!(pings(&world.pods[0].netns, v4(&world.pods[1]), 56));
    let status = world.nodes[1].status().unwrap();
    assert_eq!(status.ipam.owned, before);
    assert!(status.ipam.ready);
    let links = world.nodes[0].status().unwrap().peers;
    let of_first = |peer: &PeerStatus| peer.id.is_some_and(|id| id.to_string() == ids[0]);
    let first = links.iter().find(|peer| of_first(peer)).unwrap();
    assert!(first.name == "node2" && first.state.is_open());
}
