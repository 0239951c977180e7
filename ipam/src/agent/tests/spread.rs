//! Pods of a subnet start while nodes are down.

use std::time::Duration;

use ipnet::IpNet;

use super::schedules::Random;
use super::world::{World, key};
use crate::{Agent, AllocateError};

const NAMES: [&str; 7] = ["a", "b", "c", "d", "e", "f", "g"];

fn start(world: &mut World, node: &str, pod: &str, subnet: IpNet) -> Result<IpNet, AllocateError> {
    let mut got = None;
    for _ in 0..3 {
        world.ask(node, |agent, now| {
            got = Some(agent.allocate(&key(pod), Some(subnet), now));
        });
        world.settle();
    }
    got.unwrap()
}

#[test]
fn pods_of_a_subnet_start_whichever_nodes_are_down() {
    for seed in 0..super::sample(600) {
        let mut random = Random(seed.into());
        let mut names = NAMES[..2 + random.below(6)].to_vec();
        let mut world = World::of("10.32.0.0/12", &names, &["a"]);
        let subnet = format!("10.32.{}.0/{}", 4 * random.below(64), 22 + random.below(8));
        let subnet = subnet.parse().unwrap();
        if random.below(2) == 0 {
            start(&mut world, names[random.below(names.len())], "old", subnet).unwrap();
        }
        let mut rings = Vec::new();
        for _ in 0..3 {
            for node in &names {
                world.ask(node, |agent, now| agent.spread(subnet, now));
            }
            world.settle();
            rings.push(world.agent("a").ring().clone());
        }
        assert_eq!(rings[1], rings[2], "seed {seed}: addresses keep moving");

        for _ in 0..2.min(names.len() - 1) {
            world.crash(names.remove(random.below(names.len())));
        }
        world.pass(Duration::from_secs(2));
        let started = start(&mut world, names[random.below(names.len())], "new", subnet);
        assert!(started.is_ok(), "seed {seed}, {subnet}: {started:?}");
    }
}

#[test]
fn error_names_the_absent_owner_of_a_subnet() {
    let mut world = World::of("10.32.0.0/12", &NAMES[..3], &["a"]);
    let [used, unused] = ["10.32.2.0/28", "10.32.3.0/28"].map(|net| net.parse().unwrap());
    start(&mut world, "a", "first", used).unwrap();
    world.crash("a");
    for (subnet, least) in [(used, 8), (unused, 0)] {
        let mut start = |pod| start(&mut world, "b", &format!("pod{pod}"), subnet).err();
        let (pods, error) = (0..).find_map(|pod| Some((pod, start(pod)?))).unwrap();
        let names_it = error.to_string().contains("Node a, unreachable");
        assert!(pods >= least && names_it, "{pods} pods: {error}");
    }
}

#[test]
fn rebooted_node_needs_no_peer_if_its_membership_is_confirmed() {
    let mut world = World::of("10.32.0.0/12", &NAMES[..2], &["a"]);
    let subnet = "10.32.2.0/24".parse().unwrap();
    start(&mut world, "a", "first", subnet).unwrap();
    world.crash("a");
    world.crash("b");
    world.restart("b");
    let error = start(&mut world, "b", "second", subnet).unwrap_err();
    assert!(error.to_string().ends_with("waiting for a"), "{error}");
    world.ask("b", Agent::confirm_membership);
    start(&mut world, "b", "second", subnet).unwrap();
}
