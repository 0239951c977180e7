//! Reloads without a mesh.

use super::*;

#[test]
fn every_kind_of_link_outlasts_a_reload() {
    for seed in 0..24 {
        let mut net = Net::with(3, seed, |_, config| protect(config, seed));
        for node in (1..3).filter(|node| seed >> node & 1 == 1) {
            net.behind_nat(node.into(), [203, 0, 113, node]);
        }
        let is_relayed = seed & 1 == 1;
        net.cut(1, 2, is_relayed);
        net.join();
        net.flow(1, 2);
        net.run(S(30));
        net.run_node(0, is_relayed);
        net.run(S(10));
        let (before, start) = (net.path(1, 2), net.now);
        net.hand_over(1);
        net.run(S(60));
        assert_eq!(net.path(1, 2), before, "seed {seed}");
        let changes = [net.changes(1, 2, start), net.changes(2, 1, start)].concat();
        assert!(
            !changes.concat().contains("down"),
            "seed {seed}: {changes:?}"
        );
    }
}

/// The first probes to all peers take 10 s here, as with 2,000 peers at the default rate.
#[test]
fn traffic_and_agreements_do_not_wait_for_first_contacts() {
    const NODES: usize = 220;
    for seed in seeds(6) {
        let mut net = Net::with(NODES, seed, |_, config| {
            protect(config, seed);
            config.timing.urgent_rate = 20;
            config.timing.idle = S(600);
        });
        net.hubs = 1;
        net.join();
        net.run(S(60));
        let before = Vec::from_iter((0..NODES).map(|peer| net.path(0, peer)));
        let busy = NODES - 1 - usize::try_from(seed % 100).unwrap();
        net.flow(busy, 0);
        net.run(S(5));
        net.hand_over(0);
        let took = net.until(S(30), |net| net.path(0, busy) == before[busy]);
        assert!(
            took.is_some_and(|took| took < S(3)),
            "seed {seed}: {took:?}"
        );
        for _ in 0..7 {
            let is_up = |peer: &usize| net.nodes[0].table.contains_key(&net.nodes[*peer].id);
            let up = Vec::from_iter((1..NODES).filter(is_up));
            net.run(S(2));
            for peer in up {
                assert_eq!(net.path(0, peer), before[peer], "seed {seed}");
            }
        }
        assert_eq!(net.nodes[0].table.len(), NODES - 1, "seed {seed}");
    }
}
