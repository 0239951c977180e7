//! Nodes with addresses on several networks.

use std::net::IpAddr;

use super::*;
use crate::links::input::LinkInput;

fn pair(networks: u8, seed: u64) -> Net {
    let mut net = Net::new(2, seed);
    net.further_networks(networks - 1);
    net.join();
    net
}

/// Whether frames between two nodes use this network in both directions.
fn both_over(net: &Net, network: &str) -> bool {
    let over = |a, b| {
        net.path(a, b)
            .starts_with(&format!("vxlan direct {network}"))
    };
    over(0, 1) && over(1, 0)
}

/// The first interface of a node fails under traffic and recovers.
#[test]
fn traffic_moves_to_another_network_within_seconds_and_returns_without_loss() {
    let (mut gaps, mut returns) = (Vec::new(), Vec::new());
    for seed in 0..21 {
        let mut net = pair(2 + u8::try_from(seed % 3).unwrap(), seed);
        net.flow(0, 1);
        net.run(S(30) + MS(seed * 77));
        assert!(
            both_over(&net, "10.0."),
            "{}, {}",
            net.path(0, 1),
            net.path(1, 0)
        );
        assert_eq!(net.lost_since(S(1001)), 0);

        let first: IpAddr = [10, 0, 0, 2].into();
        net.broken.insert(first);
        let start = net.now;
        net.run(S(10));
        let settled = net.now - MS(200);
        let lost = net.pending.values();
        let last = lost.filter(|at| **at >= start && **at < settled).max();
        gaps.push(*last.unwrap() - start);
        assert!(!both_over(&net, "10.0."), "{}", net.path(0, 1));

        net.broken.clear();
        let mended = net.now;
        let back = net.until(S(60), |net| both_over(net, "10.0."));
        returns.push(back.unwrap_or_else(|| panic!("{}, {}", net.path(0, 1), net.path(1, 0))));
        net.run(S(10));
        assert_eq!(net.lost_since(mended), 0);
        assert_eq!(net.changes(0, 1, start), ["vxlan"], "it was never down");
    }
    gaps.sort_unstable();
    returns.sort_unstable();
    println!("lost frames for {:?}, at most {:?}", gaps[10], gaps[20]);
    println!(
        "returned after {:?}, at most {:?}",
        returns[10], returns[20]
    );
    assert!(gaps[10] < MS(1500) && gaps[20] < S(3), "{gaps:?}");
    assert!(returns[20] < S(25), "{returns:?}");
}

/// The first interface of node 2 fails. Others still reach it over another network, and relay for
/// node 3, which has no other network.
#[test]
fn a_node_without_the_other_network_uses_a_relay_within_seconds() {
    let mut gaps = Vec::new();
    for seed in 0..60 {
        // With traffic, or with the first frame 5 s after the failure. Then the links are idle, and
        // probed as rarely as in a network of a hundred nodes.
        let busy = seed % 2 == 0;
        let mut net = Net::with(3 + usize::try_from(seed % 3).unwrap(), seed, |_, config| {
            if !busy {
                config.timing.idle = S(60);
            }
        });
        net.further_networks(1);
        net.only_first_network(2);
        net.join();
        if busy {
            net.flow(2, 1);
        }
        net.run(S(30) + MS(seed * 977));
        let address = IpAddr::from([10, 0, 0, 2]);
        net.broken.insert(address);
        let start = if busy {
            net.now
        } else {
            // The kernel reports that the interface is down.
            net.input(1, LinkInput::Addresses(vec![[10, 1, 0, 2].into()]));
            net.run(S(5));
            net.flow(2, 1);
            net.now
        };
        net.run(S(90));
        let settled = net.now - MS(200);
        let lost = net.pending.values();
        let last = lost.filter(|at| **at >= start && **at < settled).max();
        gaps.push(last.map_or(Duration::ZERO, |last| *last - start));
    }
    gaps.sort_unstable();
    println!("lost frames for {:?}, at most {:?}", gaps[30], gaps[59]);
    assert!(gaps[59] < S(5), "{gaps:?}");
}

/// A flapping interface is not used again each time.
#[test]
fn a_flapping_network_has_to_work_longer_before_it_is_used_again() {
    let mut net = pair(2, 3);
    net.flow(0, 1);
    net.run(S(30));
    for _ in 0..20 {
        net.broken.insert([10, 0, 0, 2].into());
        net.run(S(2));
        net.broken.clear();
        net.run(S(3));
    }
    assert!(net.nodes[0].links.counters().moved < 20);
    assert!(net.until(S(60), |net| both_over(net, "10.0.")).is_some());
}

/// `docker0` has the same address on many machines. Here it leads to the third node, which answers
/// and relays, but must not be mistaken for another node.
#[test]
fn an_address_shared_by_all_nodes_is_not_used() {
    for seed in 0..10 {
        let mut net = Net::new(3, seed);
        net.further_networks(1);
        let docker: IpAddr = [172, 17, 0, 1].into();
        for node in &mut net.nodes {
            // Listed first, as if peers had observed it.
            node.facts.addresses.insert(0, docker);
            node.facts.interfaces.insert(0, docker);
        }
        net.shared = Some((docker, 2));
        net.join();
        net.flow(0, 1);
        let never = |net: &Net| {
            for (a, b) in [(0, 1), (1, 0)] {
                assert!(!net.path(a, b).contains("172.17."), "{}", net.path(a, b));
                let sources = &net.nodes[a].sources[&net.nodes[b].id];
                assert!(!sources.contains(&docker), "{sources:?}");
            }
        };
        net.run(S(20));
        never(&net);
        net.broken.insert([10, 0, 0, 2].into());
        net.run(S(20));
        never(&net);
        assert!(both_over(&net, "10.1."), "{}", net.path(0, 1));
        net.broken.insert([10, 1, 0, 2].into());
        net.run(S(20));
        never(&net);
        net.broken.clear();
        net.run(S(60));
        never(&net);
        assert!(both_over(&net, "10.0."), "{}", net.path(0, 1));
        net.assert_i3();
    }
}

/// Two nodes that prefer different networks accept each other's frames.
#[test]
fn each_side_may_use_another_network() {
    let mut net = Net::new(2, 5);
    net.further_networks(1);
    net.nodes[1].facts.interfaces.reverse();
    net.join();
    net.flow(0, 1);
    net.run(S(10));
    let start = net.now;
    net.run(S(60));
    assert!(net.path(0, 1).contains("10.1.0.2"), "{}", net.path(0, 1));
    assert!(net.path(1, 0).contains("10.0.0.1"), "{}", net.path(1, 0));
    assert_eq!(net.lost_since(start), 0);
}

/// The idle probe rate does not depend on the number of addresses.
#[test]
fn the_idle_probe_rate_does_not_depend_on_the_number_of_addresses() {
    let sent = |networks: u8, busy: bool| {
        let mut net = Net::new(10, 1);
        if networks > 1 {
            net.further_networks(networks - 1);
        }
        net.join();
        if busy {
            net.flow(0, 1);
        }
        net.run(S(60));
        let before = net.nodes[0].links.counters();
        net.run(S(600));
        let after = net.nodes[0].links.counters();
        after.requests_sent - before.requests_sent
    };
    for busy in [false, true] {
        let counts = [1, 2, 8].map(|networks| sent(networks, busy));
        println!("requests in 10 minutes, busy {busy}, with 1, 2 and 8 addresses: {counts:?}");
        assert!(counts[1] * 10 <= counts[0] * 11, "{counts:?}");
        assert!(counts[2] * 10 <= counts[0] * 11, "{counts:?}");
    }
}

/// A peer that stops is silent at all addresses, whichever of them answered a moment ago.
#[test]
fn link_to_a_stopped_peer_tries_each_address_once_and_goes_down() {
    for seed in 0..60 {
        let networks = 2 + u8::try_from(seed % 3).unwrap();
        let mut net = pair(networks, seed);
        net.flow(0, 1);
        net.run(S(1) + MS(seed * 177));
        let moved = |net: &Net| net.nodes[0].links.counters.moved;
        let (start, before) = (net.now, moved(&net));
        net.run_node(1, false);
        net.run(S(5) + S(networks.into()));
        let changes = net.changes(0, 1, start);
        let is_down = changes.last().is_some_and(|last| last.starts_with("down"));
        assert!(is_down, "{seed}: {changes:?}");
        // VXLAN and sleeve move by themselves.
        let moves = moved(&net) - before;
        assert!(moves <= 2 * u64::from(networks - 1), "{seed}: {moves}");
    }
}
