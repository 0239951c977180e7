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
