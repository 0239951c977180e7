//! The address pool of several nodes: each has its own block, and shares the rest.

use control::{Client, RemoveRequest};
use nix::sys::signal::Signal;

use crate::cluster::{PATIENCE, assert_all_reach, cluster, eventually};

fn removal(name: &str, forget: bool) -> RemoveRequest {
    RemoveRequest {
        name: name.parse().unwrap(),
        forget,
        reset_pool: false,
    }
}

/// A removed node comes back. Another node owns its part of the pool, but its block and its pods'
/// addresses are still its own.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn returning_node_keeps_its_block() {
    let mut world = cluster(3, 1, &[]);
    assert_all_reach(&world);
    let client = |i: usize| Client::new(&world.nodes[i].layout.socket, PATIENCE);
    let (first, second, third) = (client(0), client(1), client(2));
    let before = first.status().unwrap();
    let refused = second.remove(&removal("node1", false)).unwrap_err();
    assert!(refused.to_string().contains("is connected"), "{refused}");

    world.end_router(0, Signal::SIGKILL).unwrap();
    let mut reserved = None;
    eventually("the removal is taken", || {
        let removed = second.remove(&removal("node1", false));
        reserved = removed.as_ref().ok().and_then(|r| r.reserved.clone());
        removed.is_ok()
    });
    assert_eq!(reserved, before.ipam.block);
    eventually("it is confirmed, and known to all", || {
        [&second, &third].iter().all(|client| {
            let ipam = client.status().unwrap().ipam;
            let gone = ipam.peers.iter().find(|peer| peer.name.as_str() == "node1");
            let taken = |peer: &control::IpamPeer| peer.gone && peer.owned == peer.reserved;
            gone.is_some_and(taken) && ipam.waiting.is_empty()
        })
    });
    eventually("it is no fault any more", || {
        [&second, &third].iter().all(|client| {
            let peers = client.status().unwrap().peers;
            peers.iter().all(|peer| peer.name != "node1")
        })
    });
    let whole: u64 = [&second, &third]
        .iter()
        .flat_map(|client| client.status().unwrap().ipam.owned)
        .map(|owned| owned.size)
        .sum();
    assert_eq!(whole, (1 << 20) - 256, "all but the block");

    world.start_router_again(0, &[]).unwrap();
    eventually("it is back", || {
        let status = first.status();
        status.is_ok_and(|status| status.ipam.ready && !status.overlay.bridge_addresses.is_empty())
    });
    let after = first.status().unwrap();
    assert_eq!(after.ipam.block, before.ipam.block);
    assert_eq!(
        after.overlay.bridge_addresses,
        before.overlay.bridge_addresses
    );
    assert_eq!(after.ipam.owned_elsewhere, []);
    assert_all_reach(&world);
}

/// One node is gone but not removed. The other restarts, and can attach pods at once.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn pods_start_while_a_node_is_absent() {
    let mut world = cluster(2, 1, &[]);
    for absent in [0, 1] {
        let other = 1 - absent;
        for node in [absent, other] {
            world.end_router(node, Signal::SIGKILL).unwrap();
        }
        world.start_router_again(other, &[]).unwrap();
        let client = Client::new(&world.nodes[other].layout.socket, PATIENCE);
        eventually("addresses can be allocated", || {
            client.status().is_ok_and(|status| status.ipam.ready)
        });
        let request = control::AttachRequest {
            container_id: format!("new{absent}"),
            ifname: "eth0".to_owned(),
            ..control::AttachRequest::default()
        };
        client.attach(&request).unwrap();
        world.start_router_again(absent, &[]).unwrap();
        eventually("both are up", || {
            let status = world.nodes[absent].status();
            status.is_ok_and(|status| status.ipam.ready)
        });
    }
}
