//! Late is not lost, and lost is not too large: a bad network that carries frames changes no link.

use super::*;
use crate::links::{LinkChange, LinkState};

/// Three nodes in two networks, so that frames have many ways to move.
fn busy(seed: u64) -> Net {
    let mut net = Net::with(3, seed, |_, config| protect(config, seed));
    net.further_networks(1);
    net.join();
    net.flow(0, 1);
    net.run(S(20));
    net
}

fn assert_steady(seed: u64, disturb: impl FnOnce(&mut Net)) {
    let mut net = busy(seed);
    let id = net.nodes[1].id;
    let (before, ..) = net.nodes[0].table[&id].clone();
    net.nodes[0].changes.clear();
    disturb(&mut net);
    for (at, change) in net.nodes[0]
        .changes
        .iter()
        .filter(|(_, change)| change.id() == id)
    {
        let stays = matches!(change, LinkChange::Up { link, .. } if (link.endpoint, link.mtu) == (before.endpoint, before.mtu));
        assert!(stays, "seed {seed}, at {at:?}: {change:?}");
    }
}

#[test]
fn random_loss_changes_neither_path_nor_mtu() {
    for seed in seeds(15) {
        assert_steady(seed, |net| {
            for lost in [100, 200] {
                net.all(|rule| (rule.lost, rule.delay) = (lost, MS(1 + seed % 4 * 100)));
                net.run(S(100));
            }
        });
    }
}

#[test]
fn a_queue_that_fills_and_drains_changes_neither_path_nor_mtu() {
    for seed in seeds(15) {
        assert_steady(seed, |net| {
            let (longest, step) = (1000 + seed % 4 * 1000, 10 << (seed % 5));
            let filling = (0..longest).step_by(step);
            let draining = (0..longest / 50).rev().map(|delay| delay * 50);
            for delay in filling.chain(draining).cycle().take(1000) {
                for to in [1, 2] {
                    net.one_way(0, to, |rule| (rule.lost, rule.delay) = (20, MS(delay)));
                }
                net.run(MS(100));
            }
        });
    }
}

#[test]
fn a_link_is_not_down_while_frames_arrive() {
    for seed in 0..6 {
        let mut net = busy(seed);
        let view = |net: &Net| net.nodes[0].links.view(net.nodes[1].id, net.now).unwrap();
        let start = net.now;
        net.all(|rule| rule.probes = false);
        net.run(S(60));
        let changes = net.changes(0, 1, start);
        assert!(
            !changes.concat().contains("down"),
            "seed {seed}: {changes:?}"
        );
        assert_eq!(
            view(&net).reason.unwrap(),
            "frames arrive, but probes get no reply"
        );
        net.end_flow(0, 1);
        net.until(S(5), |net| view(net).state == LinkState::Down)
            .unwrap();
    }
}

/// Each node runs for a moment, and then waits for a CPU.
fn starve(net: &mut Net, seed: u64, span: Duration) {
    let mut rng = crate::SplitMix64::new(seed);
    for _ in 0..span.as_secs() / 4 {
        for node in 0..net.nodes.len() {
            net.run_node(node, false);
            net.run(S(3) + rng.up_to(S(4)));
            net.run_node(node, true);
        }
    }
}

#[test]
fn a_late_node_keeps_its_links_to_late_peers_and_still_finds_a_cut() {
    let mut dropped_otherwise = 0;
    for seed in seeds(15) {
        let drops_a_link = |slowdown| {
            let mut net = Net::with(2, seed, |_, config| protect(config, seed));
            net.join();
            net.flow(0, 1);
            net.run(S(20));
            for node in &mut net.nodes {
                node.links.set_slowdown(slowdown);
            }
            let began = net.now;
            starve(&mut net, seed, S(20));
            let changes = net.changes(0, 1, began);
            net.run(S(20));
            net.cut(0, 1, true);
            net.run(S(90));
            assert!(net.path(0, 1).starts_with("down"), "seed {seed}");
            changes.iter().any(|change| change.starts_with("down"))
        };
        dropped_otherwise += u32::from(drops_a_link(crate::Slowdown::NONE));
        assert!(
            !drops_a_link(crate::Slowdown::for_delay(S(3))),
            "seed {seed}"
        );
    }
    assert!(dropped_otherwise > 0);
}

#[test]
fn a_new_link_waits_for_a_neighbour_that_is_behind() {
    for seed in seeds(15) {
        let mut net = Net::with(2, seed, |_, config| protect(config, seed));
        let is_down = |net: &Net| net.path(0, 1).starts_with("down");
        net.cut(0, 1, true);
        net.nodes[1].facts.is_behind = true;
        net.join();
        net.run(S(10 + seed % 40));
        assert!(!is_down(&net), "seed {seed}");
        // Its time begins when it has caught up, and it cannot stay behind for ever.
        let (is_behind, limit) = [(false, S(6)), (true, S(60))][usize::from(seed % 2 == 0)];
        net.nodes[1].facts.is_behind = is_behind;
        net.join();
        net.run(S(2));
        assert!(!is_down(&net), "seed {seed}");
        assert!(net.until(limit, is_down).is_some(), "seed {seed}");
    }
}

/// No address is translated, so only the failure tells that the path needs keepalives.
#[test]
fn an_idle_link_through_a_stateful_firewall_fails_only_once() {
    for seed in seeds(20) {
        let mut net = Net::with(3, seed, |_, config| config.timing.idle = S(45 + 10 * seed));
        net.behind_firewall(1);
        net.behind_firewall(2);
        net.join();
        net.run(S(20));
        let since = net.now;
        net.run(S(3600));
        for (a, b) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
            let changes = net.changes(a, b, since);
            assert!(changes.len() <= 2, "seed {seed}: {a}, {b}: {changes:?}");
            assert!(!net.path(a, b).contains("via"), "seed {seed}: {a}, {b}");
        }
    }
}
