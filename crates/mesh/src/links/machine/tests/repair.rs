//! Random loss, delay, floods and outages: 10 s after the network is good again, every link is up
//! on its best path, with its true MTU.

use super::*;
use crate::links::{LinkState, PeerUpdate};
use crate::rng::SplitMix64;

/// Every tenth node is behind a tunnel.
fn underlay_mtu(a: usize, b: usize) -> u16 {
    if a % 10 == 1 || b % 10 == 1 {
        1280
    } else {
        1500
    }
}

fn pairs(net: &Net) -> Vec<(usize, usize)> {
    let of = |a| net.peers_of(a).map(move |b| (a, b));
    (0..net.nodes.len()).flat_map(of).collect()
}

/// The network is bad in one way for a while.
fn disturb(net: &mut Net, rng: &mut SplitMix64, longest: u64) -> String {
    let (lost, delay) = match rng.below(4) {
        0 => (rng.below(600), MS(1)),
        1 => (rng.below(100), MS(rng.below(2000))),
        _ => (1000, MS(1)),
    };
    let (seconds, floods) = (1 + rng.below(longest), rng.below(2) == 0);
    // The mesh fails too, and does not return in time to help.
    let cuts_mesh = lost == 1000 && rng.below(2) == 0;
    // All paths, or those between the first nodes and the rest.
    let border = usize::try_from(rng.below(3)).unwrap();
    for (a, b) in pairs(net) {
        if border == 0 || (a < border) != (b < border) {
            net.one_way(a, b, |rule| (rule.lost, rule.delay) = (lost, delay));
            if cuts_mesh {
                net.update_peer(a, PeerUpdate::Doubted(net.nodes[b].id));
            }
        }
    }
    for second in 0..seconds {
        if floods && second % 5 == 0 {
            net.peers_of(0).for_each(|to| net.send_frame(0, to, true));
        }
        net.run(S(1));
    }
    format!(
        "{seconds} s: {lost} ‰, {delay:?}, border {border}, floods {floods}, no mesh {cuts_mesh}"
    )
}

fn assert_repair(peers: usize, seed: u64, longest: u64) {
    let mut rng = SplitMix64::new(seed);
    let mut net = Net::with(peers + 1, seed, |_, config| protect(config, seed));
    if peers > 16 {
        net.hubs = 2;
    }
    let delay = MS(1 + rng.below(40));
    for (a, b) in pairs(&net) {
        net.one_way(a, b, |rule| {
            (rule.mtu, rule.delay) = (underlay_mtu(a, b), delay)
        });
    }
    net.join();
    net.flow(0, peers);
    net.run(S(40));
    let story: Vec<_> = (0..=rng.below(3))
        .map(|_| disturb(&mut net, &mut rng, longest))
        .collect();
    net.all(|rule| (rule.lost, rule.delay) = (0, delay));
    net.run(S(10));

    let overhead = if seed % 3 == 1 { 86 } else { 50 };
    for (a, b) in pairs(&net) {
        let view = net.nodes[a].links.view(net.nodes[b].id, net.now).unwrap();
        assert_eq!(
            (view.state, view.hops, net.mtu(a, b)),
            (LinkState::Up, Some(1), Some(underlay_mtu(a, b) - overhead)),
            "{peers} peers, seed {seed}, {a} to {b} after {story:#?}\n{view:?}"
        );
    }
}

#[test]
fn few_links_are_back_10_s_after_a_repair() {
    for seed in seeds(24) {
        assert_repair(1 + usize::try_from(seed % 4).unwrap(), seed, 200);
    }
}

#[test]
#[ignore = "slow: .ci/full"]
fn a_hundred_links_are_back_10_s_after_a_repair() {
    for seed in seeds(6) {
        assert_repair(15, seed, 100);
        assert_repair(100, seed, 100);
    }
}

#[test]
#[ignore = "slow: .ci/full"]
fn a_thousand_links_are_back_10_s_after_a_repair() {
    for seed in seeds(6) {
        assert_repair(1000, seed, 100);
    }
}

#[test]
#[ignore = "slow: .ci/full"]
fn peers_that_stay_absent_cost_few_probes() {
    let mut net = Net::new(100, 1);
    net.hubs = 2;
    net.join();
    net.run(S(10));
    for off in 50..100 {
        net.run_node(off, false);
        net.update_peer(0, PeerUpdate::Doubted(net.nodes[off].id));
    }
    net.run(S(300));
    let before = net.nodes[0].links.counters().requests_sent;
    net.run(S(100));
    let rate = (net.nodes[0].links.counters().requests_sent - before) / 100;
    assert!(rate < 20, "{rate} a second");
}

/// Only the sender knows of the traffic, because none of it arrives.
#[test]
fn both_ends_of_an_idle_link_fail_over_together() {
    for seed in seeds(30) {
        let mut net = Net::with(3, seed, |_, config| protect(config, seed));
        net.join();
        net.run(S(100));
        // An earlier interruption must not count as loss for as long as the link is idle.
        net.flow(0, 1);
        net.cut(0, 1, true);
        net.run(S(2));
        net.cut(0, 1, false);
        net.run(S(2));
        net.end_flow(0, 1);
        net.run(S(40) + MS(seed * 370));
        net.cut(0, 1, true);
        net.flow(0, 1);
        let (began, mut relayed) = (net.now, [None; 2]);
        while relayed.contains(&None) && net.now < began + S(20) {
            net.run(MS(10));
            for (end, at) in relayed.iter_mut().enumerate() {
                if net.path(end, 1 - end).contains("via") {
                    at.get_or_insert(net.now - began);
                }
            }
        }
        let [sender, receiver] = relayed.map(Option::unwrap);
        assert!(
            sender < MS(2500) && receiver < sender + S(2),
            "seed {seed}: {relayed:?}"
        );
    }
}
