//! The health checks and `weft test` with a broken network card, and with loss.

use std::sync::Arc;

use hostnet::ethtool::{self, Feature};

use super::*;
use crate::cluster::packets;
use crate::datagrams::Datagrams;
use crate::kernel_path::{VXLAN, path, settle};

/// Lets the packets of a node's VXLAN device leave as the driver gets them, with the inner checksum
/// undone. The other node drops the originals. The copies end when the result is dropped.
fn break_card(node: &Node, other: &Node) -> Arc<()> {
    let (mut card, handle) = (packets(&node.netns, "eth0"), Arc::new(()));
    let owner = Arc::downgrade(&handle);
    std::thread::spawn(move || {
        while owner.strong_count() > 0
            && let Ok(packet) = card.recv(Duration::from_millis(100))
        {
            let sent = packet.filter(|packet| packet.outgoing);
            let mut frame = sent.map(|packet| packet.bytes.to_vec()).unwrap_or_default();
            // UDP to port 6786, without an outer checksum.
            if let Some([17, .., high, low, 0x1a, 0x82, _, _, 0, 0]) = frame.get_mut(23..42) {
                (*high, *low) = (0, 1);
                card.send(&frame).unwrap();
            }
        }
    });
    nft(
        &other.netns,
        "add table ip card
         add chain ip card in { type filter hook prerouting priority -400; }
         add rule ip card in udp dport 6786 udp checksum 0 udp sport != 1 drop",
    );
    handle
}

fn conditions(world: &World) -> Vec<Condition> {
    world
        .nodes
        .iter()
        .flat_map(|node| node.status().unwrap().conditions)
        .collect()
}

/// The router carries the frames without loss for this time, and the kernel after the repair.
fn assert_falls_back(args: &[&str], broken: usize, span: Duration) {
    let mut world = cluster(2, 1, args);
    settle(&world, VXLAN);
    let node = &world.nodes[broken];
    let _card = break_card(node, &world.nodes[1 - broken]);
    settle(&world, None);
    let datagrams = Datagrams::start(&world.pods[broken], &world.pods[1 - broken], 0).unwrap();
    std::thread::sleep(span);
    datagrams.end(0).unwrap();
    let told = conditions(&world);
    assert!(
        told.len() == 1 && told[0].message.ends_with("ethtool -K weft-vx tx off"),
        "{told:?}"
    );
    assert_eq!(node.status().unwrap().conditions[0].name, "tunnel_offload");

    world.end_router(broken, Signal::SIGTERM).unwrap();
    world.start_router_again(broken, &[]).unwrap();
    let node = &world.nodes[broken];
    eventually("the router answers", || node.status().is_ok());
    assert!(
        conditions(&world)
            .iter()
            .any(|told| told.name == "tunnel_offload")
    );

    let repair = || ethtool::set("weft-vx", Feature::TxChecksum, false);
    node.netns.run(repair).unwrap().unwrap();
    settle(&world, VXLAN);
    assert_eq!(conditions(&world), []);
    assert_eq!(failures(&report(&run(node, &["--json"]))), []);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i8_broken_tunnel_offload_ends_the_kernel_path_until_it_is_repaired() {
    assert_falls_back(&[], 1, Duration::from_secs(4));
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i8_broken_tunnel_offload_causes_no_further_outage() {
    for range in ["fd00:77::/64", "10.32.0.0/12,fd00:77::/64"] {
        assert_falls_back(&["--range", range], 0, Duration::from_secs(40));
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i8_lost_tcp_fails_the_test() {
    let world = cluster(2, 0, &["--datapath", "userspace"]);
    nft(
        &world.nodes[1].netns,
        "add table bridge wall
         add chain bridge wall in { type filter hook forward priority 0; }
         add rule bridge wall in iifname weft-tap meta l4proto tcp drop",
    );
    let failed = failures(&report(&run(&world.nodes[0], &["--json"])));
    let checks: Vec<_> = failed.iter().map(|(_, check, _)| *check).collect();
    assert_eq!(checks, [TestCheck::Tcp; 2]);
    let is_told = |told: &Condition| told.message.starts_with("TCP between pods on node1");
    eventually("the status says so", || {
        conditions(&world).iter().any(is_told)
    });
    assert!(
        conditions(&world)
            .iter()
            .all(|told| !told.message.contains("IPsec"))
    );
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i8_random_loss_of_pods_packets_is_no_cut_off() {
    let world = cluster(2, 0, &[]);
    settle(&world, VXLAN);
    for node in &world.nodes {
        nft(
            &node.netns,
            "add table bridge loss
             add chain bridge loss in { type filter hook prerouting priority 0; }
             add rule bridge loss in iifname weft-vx numgen random mod 100 < 30 drop",
        );
    }
    for _ in 0..120 {
        assert_eq!(conditions(&world), []);
        assert_eq!(path(&world, 0, 1).unwrap().next_hop, VXLAN);
        std::thread::sleep(Duration::from_millis(500));
    }
}
