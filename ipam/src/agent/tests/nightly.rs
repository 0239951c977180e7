//! A cluster that an autoscaler grows every morning and shrinks every night.

use std::time::Duration;

use super::world::World;
use crate::ring::tests::name;

const NIGHTS: usize = 6;
const NODES: usize = 10;
const PODS: usize = 20;
/// Time in which the orchestrator and the nodes notice and confirm a removal.
const SOON: Duration = Duration::from_secs(5);

/// Each day starts new nodes, and each gets a block. A node's block is freed a day after its
/// removal.
#[test]
#[ignore = "slow: .ci/run"]
fn i2_a_cluster_that_grows_and_shrinks_every_night_never_runs_out() {
    let mut world = World::of("10.0.0.0/20", &["base"], &["base"]);
    for night in 0..NIGHTS {
        let nodes: Vec<_> = (0..NODES).map(|node| format!("n{night}-{node}")).collect();
        for node in &nodes {
            world.start(node);
            world.pass(Duration::from_secs(1));
        }
        for node in &nodes {
            for pod in 0..PODS {
                let pod = format!("{node}-pod{pod}");
                world
                    .allocate_within(node, &pod, SOON)
                    .unwrap_or_else(|error| panic!("night {night}, {pod}: {error}"));
            }
        }
        for node in &nodes {
            world.crash(node);
        }
        for node in &nodes {
            world.remove("base", node);
            world.end_entry(node);
        }
        world.pass(SOON);
        for node in &nodes {
            world.ask("base", |agent, now| {
                agent.forget(&name(node), now).unwrap();
            });
        }
        world.pass(SOON);
        let owned = world.agent("base").ring().owned_by(&name("base")).size();
        assert_eq!(owned, 4096, "night {night}");
        assert!(world.agent("base").view().waiting.is_empty());
    }
}
