//! Nodes that are often off, and fixed addresses after a power cut.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::schedules::Random;
use super::world::{World, key};
use crate::ring::tests::name;
use crate::{AgentSettings, AllocateError, RangeId};

const NAMES: [&str; 4] = ["a", "b", "c", "laptop"];
/// Longer than the grace period of a start.
const WAIT: Duration = Duration::from_secs(7);

fn address(last: usize) -> IpAddr {
    format!("10.0.0.{last}").parse().unwrap()
}

/// A settled network. The first node has started the range.
fn network(names: &[&str]) -> World {
    let mut world = World::new("10.0.0.0/24");
    for node in names {
        let settings = AgentSettings {
            roaming: *node == "laptop",
            resumes_fixed: true,
            ..AgentSettings::default()
        };
        world.start_with(node, settings);
    }
    world.ask(names[0], |agent, now| {
        agent.start_range(RangeId::new(1, 7), now);
    });
    world.pass(WAIT);
    world
}

fn try_claim(world: &mut World, node: &str, last: usize) -> Result<(), AllocateError> {
    let mut result = Ok(());
    world.ask(node, |agent, now| {
        let pod = key(&format!("pod{last}"));
        result = agent.claim(&pod, None, address(last), now).map(drop);
    });
    result
}

/// Asks again once the owner has answered.
fn claim(world: &mut World, node: &str, last: usize) -> Result<(), AllocateError> {
    try_claim(world, node, last).or_else(|_| {
        world.settle();
        try_claim(world, node, last)
    })
}

fn release(world: &mut World, node: &str, last: usize) {
    world.ask(node, |agent, now| {
        agent.release(&key(&format!("pod{last}")), now);
    });
}

#[test]
fn a_node_alone_hands_out_only_the_fixed_addresses_that_it_has_kept() {
    for (node, other) in [("a", "b"), ("b", "a")] {
        let mut world = network(&["a", "b"]);
        for last in [5, 6] {
            claim(&mut world, node, last).unwrap();
            release(&mut world, node, last);
        }
        claim(&mut world, other, 6).unwrap();
        world.crash(other);
        for _ in 0..2 {
            world.crash(node);
            world.restart(node);
            assert!(claim(&mut world, node, 5).is_err(), "peers may answer");
            world.pass(WAIT);
            let got = [5, 6, 7].map(|last| claim(&mut world, node, last).is_ok());
            assert_eq!(got, [true, false, false]);
            release(&mut world, node, 5);
        }
    }
}

#[test]
fn i1_a_removed_node_yields_its_former_address_to_the_first_peer() {
    for is_cut_off in [false, true] {
        let mut world = network(&["a", "b"]);
        claim(&mut world, "b", 5).unwrap();
        release(&mut world, "b", 5);
        world.crash("b");
        world.remove("a", "b");
        claim(&mut world, "a", 5).unwrap();
        if is_cut_off {
            world.cut("a", "b");
        }
        world.restart("b");
        world.pass(WAIT);
        assert_eq!(claim(&mut world, "b", 5).is_ok(), is_cut_off);
        world.heal("a", "b");
        world.settle();
        let refusal = claim(&mut world, "b", 5);
        assert_matches!(refusal, Err(AllocateError::AddressOfPeer { .. }));
        claim(&mut world, "a", 5).unwrap();
    }
}

/// The laptop has started the range, and so has owned all fixed addresses.
#[test]
fn nothing_waits_for_a_roaming_node() {
    let mut world = network(&["laptop", "a", "b"]);
    for node in ["laptop", "a", "b"] {
        world.crash(node);
    }
    for node in ["a", "b"] {
        world.restart(node);
    }
    world.pass(WAIT);
    claim(&mut world, "b", 5).unwrap();
    world.start("c");
    world.pass(WAIT);
    world.allocate("c", "new").unwrap();
    world.crash("b");
    world.remove("a", "b");
    world.pass(Duration::from_secs(2));
    assert_eq!(world.agent("a").notices(), []);
    claim(&mut world, "c", 5).unwrap();
}

#[test]
fn i1_a_roaming_node_admits_only_new_nodes() {
    let mut world = network(&["a", "b", "laptop"]);
    world.crash("b");
    for other in ["laptop", "b", "c"] {
        world.cut("a", other);
    }
    world.remove("a", "b");
    world.pass(WAIT);
    world.restart("b");
    world.start("c");
    world.cut("b", "c");
    world.pass(WAIT);
    assert!(!world.agent("b").is_admitted());
    assert!(world.agent("c").is_admitted());
}

/// Power cuts, partitions, moving addresses and removals, within the assumptions of
/// docs/internals/ipam.md.
struct Schedule {
    world: World,
    random: Random,
    /// The running containers: their node, and the last byte of their address.
    live: BTreeSet<(&'static str, usize)>,
    /// Removed nodes that have not been admitted since, and who has removed them.
    removed: BTreeMap<&'static str, &'static str>,
    /// Number of addresses handed out before admission.
    resumed: usize,
}

impl Schedule {
    fn step(&mut self) -> String {
        let [node, other] = [(); 2].map(|()| NAMES[self.random.below(NAMES.len())]);
        let knows_all = self.knows_all(node);
        let (last, world) = (1 + self.random.below(2), &mut self.world);
        let is_up = world.is_up(node);
        match self.random.below(24) {
            0 | 1 if is_up => {
                for last in [1, 2] {
                    release(world, node, last);
                    self.live.remove(&(node, last));
                }
                world.crash(node);
                format!("{node} loses power")
            }
            2..=5 if !is_up => {
                let remover = self.removed.get(node).copied();
                if remover.is_some_and(|remover| !world.is_up(remover)) {
                    return String::new();
                }
                world.restart(node);
                if let Some(remover) = remover {
                    world.heal(node, remover);
                    world.settle_unchecked();
                }
                format!("{node} returns")
            }
            6 | 7 if node != other => {
                world.cut(node, other);
                format!("{node} and {other} are cut")
            }
            8 if node != other => {
                world.heal(node, other);
                format!("{node} and {other} are linked")
            }
            9 if is_up && !world.is_up(other) && knows_all => {
                world.remove(node, other);
                self.removed.insert(other, node);
                format!("{node} removes {other}")
            }
            10..=14 if is_up && !self.live.contains(&(node, last)) => {
                if try_claim(world, node, last).is_err() {
                    return format!("{node} asks for {last}");
                }
                self.resumed += usize::from(!world.agent(node).is_admitted());
                self.live.insert((node, last));
                format!("{node} gets {last}")
            }
            15 if self.live.remove(&(node, last)) => {
                release(world, node, last);
                format!("{node} releases {last}")
            }
            16 | 17 => {
                world.advance(Duration::from_secs(3));
                "time passes".to_owned()
            }
            _ => {
                for _ in 0..self.random.below(12) {
                    world.deliver_any(self.random.below(1 << 16));
                }
                "messages arrive".to_owned()
            }
        }
    }

    /// Whether a node knows all incarnations, and all that the laptop has received.
    fn knows_all(&self, node: &str) -> bool {
        let (world, laptop) = (&self.world, name("laptop"));
        let ring = world.stored_ring(node);
        let knows = |of: &&str| {
            let (own, of) = (world.stored_ring(of), name(of));
            let mut unknown = own.owned_by(&laptop);
            unknown.remove_all(&ring.owned_by(&laptop));
            unknown.is_empty()
                && ring.roster().get(&of).incarnation >= own.roster().get(&of).incarnation
        };
        NAMES.iter().all(knows)
    }

    fn check(&mut self) -> Result<(), String> {
        let world = &self.world;
        let is_back = |node: &str| world.is_up(node) && world.agent(node).is_admitted();
        self.removed.retain(|node, _| !is_back(node));
        for last in [1, 2] {
            let has_it = |node: &&&str| {
                let at = world.stored_ring(node).universe().number(address(last));
                self.live.contains(&(**node, last))
                    || world.is_up(node) && world.agent(node).usable().contains(at.unwrap())
            };
            let users: Vec<_> = NAMES.iter().filter(has_it).collect();
            if users.len() > 1 {
                return Err(format!("I1: {users:?} use {last}"));
            }
        }
        Ok(())
    }
}

#[test]
#[ignore = "slow: .ci/full"]
fn i1_holds_for_fixed_addresses_in_random_schedules() {
    let mut resumed = 0;
    for seed in 0..super::sample(1500) {
        let mut schedule = Schedule {
            world: network(&NAMES),
            random: Random(seed.into()),
            live: BTreeSet::new(),
            removed: BTreeMap::new(),
            resumed: 0,
        };
        let mut trace = Vec::new();
        for _ in 0..250 {
            trace.push(schedule.step());
            if let Err(error) = schedule.check() {
                panic!("seed {seed}: {error}\n{}", trace.join("\n"));
            }
        }
        resumed += schedule.resumed;
    }
    assert!(resumed >= 10, "only {resumed} addresses were resumed");
}
