//! With a password, frames between two nodes are only in the clear if both trust the network
//! between them.

use std::net::Ipv4Addr;

use control::Encapsulation;
use lab::world::World;
use nix::sys::signal::Signal;

use crate::cluster::{assert_all_reach, cluster, counter, eventually};
use crate::encrypted::{
    MARK, Password, capture, holding, is_up, send_many_marks, send_marks, status,
};
use crate::flow::Flow;
use crate::relay::{part, peer, relayed_by, reunite, way};
use crate::verbs::weft;

const PASSWORD: &str = "a long password for tests\n";
const VXLAN: Option<(Encapsulation, Option<String>)> = Some((Encapsulation::Vxlan, None));
const SLEEVE: Option<(Encapsulation, Option<String>)> = Some((Encapsulation::Sleeve, None));

/// The nodes' addresses as a list for `--trusted-subnets`.
fn networks(world: &World, nodes: &[usize]) -> String {
    let nodes = nodes.iter().map(|node| &world.nodes[*node].layout);
    let networks = nodes.map(|node| format!("{}/32", node.address));
    networks.collect::<Vec<_>>().join(",")
}

fn start_again(world: &mut World, node: usize, trusted: &str) {
    world.end_router(node, Signal::SIGTERM).unwrap();
    let args = ["--trusted-subnets", trusted];
    let args = if trusted.is_empty() { &[][..] } else { &args };
    world.start_router_again(node, args).unwrap();
}

/// Captured frames between these two addresses.
fn between(frames: &[Vec<u8>], a: Ipv4Addr, b: Ipv4Addr) -> Vec<Vec<u8>> {
    let of = |frame: &&Vec<u8>| {
        let ends = frame.get(26..30).zip(frame.get(30..34));
        ends == Some((&a.octets(), &b.octets())) || ends == Some((&b.octets(), &a.octets()))
    };
    frames.iter().filter(of).cloned().collect()
}

/// The link comes up before VXLAN is probed. After that, only its reason changes.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn log_names_a_blocked_vxlan_port() {
    let password = Password::new(PASSWORD);
    let mut world = cluster(2, 1, &password.args());
    part(&world, 0, 1, "udp dport 6784");
    let trusted = networks(&world, &[0, 1]);
    for node in 0..2 {
        start_again(&mut world, node, &trusted);
    }
    eventually("each log names the port", || {
        world.nodes.iter().all(|node| {
            let log = std::fs::read_to_string(node.layout.dir.join("router.log")).unwrap();
            let last = log.lines().rfind(|line| line.contains("link up"));
            last.is_some_and(|line| line.contains("no reply on UDP 6784"))
        })
    });
}

/// The first two nodes trust each other. Links with the third are encrypted.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn frames_in_trusted_subnets_are_not_encrypted() {
    let password = Password::new(PASSWORD);
    let mut world = cluster(3, 1, &password.args());
    let trusted = networks(&world, &[0, 1]);
    for node in 0..3 {
        start_again(&mut world, node, &trusted);
    }
    let as_agreed = |world: &World| {
        let sealed = [(0, 2), (2, 0), (1, 2), (2, 1)];
        way(world, 0, 1) == VXLAN
            && way(world, 1, 0) == VXLAN
            && sealed.iter().all(|&(a, b)| way(world, a, b) == SLEEVE)
    };
    eventually("the links are as agreed", || as_agreed(&world));
    assert_all_reach(&world);
    let flow = Flow::start(&world.pods[0], &world.pods[1]);
    let addresses = [0, 1, 2].map(|node: usize| world.nodes[node].layout.address);
    let [first, second, third] = addresses;
    // From the first pod to the last, and as broadcast.
    let frames = capture(&mut world, 0, |world| send_many_marks(world, 40));
    assert!(holding(&between(&frames, first, second), MARK) > 0);
    let sealed = between(&frames, first, third);
    assert!(sealed.len() > 20, "{} datagrams", sealed.len());
    assert_eq!(holding(&sealed, MARK), 0);
    // Control messages are still encrypted.
    let frames = capture(&mut world, 1, |world| {
        start_again(world, 0, &trusted);
        eventually("it is as before", || as_agreed(world));
    });
    let name = world.nodes[1].layout.name.clone();
    assert_eq!(holding(&frames, name.as_bytes()), 0);
    flow.assert_continues("in the clear");

    // Both ends show it to the operator.
    for (at, of) in [(0, 1), (1, 0)] {
        let subnet = format!("{}/32", addresses[of]);
        let name = &world.nodes[of].layout.name;
        let peer = peer(&world.nodes[at], name).unwrap();
        assert_eq!(peer.plain, Some(subnet.parse().unwrap()));
        let plain = format!("plain (trusted subnet {subnet})");
        for verb in [&["status", "-v"], &["status", "links"]] {
            let page = weft(&world.nodes[at], verb).stdout;
            let page = String::from_utf8(page).unwrap();
            assert!(page.contains(&plain), "{page}");
        }
        let status = status(&world, at);
        assert!(status.overlay.encrypted);
        assert_eq!(status.overlay.trusted_subnets.len(), 2);
    }

    // Relayed frames are encrypted, because the relay could read them.
    part(&world, 0, 1, "");
    eventually("both relay through the third", || {
        let through = relayed_by(&world, 2);
        way(&world, 0, 1) == through && way(&world, 1, 0) == through
    });
    let frames = capture(&mut world, 2, |world| send_many_marks(world, 40));
    assert_eq!(holding(&frames, MARK), 0);
    flow.assert_continues("through the relay");
    reunite(&world, [0, 1]);
    eventually("they are direct again", || as_agreed(&world));
    flow.assert_continues("in the clear again");
    flow.end();
}

/// If only one side trusts the network, nothing is ever in the clear, and that side gets the
/// reason.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i4_both_sides_have_to_trust_a_subnet() {
    let password = Password::new(PASSWORD);
    let mut world = cluster(2, 1, &password.args());
    let all = networks(&world, &[0, 1]);
    for lone in [0, 1] {
        for node in [0, 1] {
            world.end_router(node, Signal::SIGKILL).unwrap();
        }
        let frames = capture(&mut world, 0, |world| {
            send_marks(world);
            for node in [0, 1] {
                let args = ["--trusted-subnets", all.as_str()];
                let args = if node == lone { &args[..] } else { &[] };
                world.start_router_again(node, args).unwrap();
            }
            eventually("the routers find each other", || {
                send_marks(world);
                is_up(world, 0, 1) && is_up(world, 1, 0)
            });
            assert_all_reach(world);
            // After several probes.
            send_many_marks(world, 200);
        });
        assert!(frames.len() > 100, "{} frames crossed", frames.len());
        assert_eq!(holding(&frames, MARK), 0);
        assert_eq!(way(&world, 0, 1), SLEEVE);
        let why = |at: usize, of: usize| {
            let name = &world.nodes[of].layout.name;
            peer(&world.nodes[at], name).unwrap().reason.unwrap()
        };
        let told = why(lone, 1 - lone);
        assert!(
            told.ends_with("does not trust this node's address"),
            "{told}"
        );
        assert_eq!(why(1 - lone, lone), "frames are encrypted");
        for node in [0, 1] {
            assert_eq!(counter(&status(&world, node), "drop_plain_refused"), 0);
        }
    }
}
