//! A node whose blocks are almost full gets further ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::Index;

use super::world::{World, key};
use crate::agent::state::without_further_blocks;
use crate::node_block::MAX_BLOCKS;
use crate::ring::tests::{name, universe};
use crate::{Agent, AgentSettings, NodeBlock, RangeSet};

const SOON: Duration = Duration::from_secs(3);

/// A node in a cluster of three, and its pods.
fn with_pods(net: &'static str, pods: usize) -> World {
    let mut world = World::with_range(net, 1000);
    for pod in 0..pods {
        // This never fails: more space arrives before the last address is used.
        world.allocate("b", &format!("pod{pod}")).unwrap();
        world.settle();
    }
    world
}

/// Number of pods with addresses outside of their node's blocks.
fn in_pool(agent: &Agent) -> usize {
    let blocks: RangeSet = agent.own_ranges().collect();
    let used = agent.allocator.used.keys();
    used.filter(|at| !blocks.contains(**at)).count()
}

#[test]
fn a_thousand_pods_have_addresses_of_blocks() {
    let world = with_pods("10.32.0.0/12", 1000);
    let (before, b) = (World::with_range("10.32.0.0/12", 1000), world.agent("b"));
    assert_eq!((b.blocks().len(), in_pool(b)), (5, 0));
    assert_eq!(b.block(), before.agent("b").block(), "the first one stays");
    world.assert_agreed();
}

/// A node that owns the whole pool takes a block out of it. If it is removed before the other has
/// confirmed that, it must not use the block: its successor owns these addresses.
#[test]
fn i1_a_block_of_the_own_pool_is_used_once_others_have_confirmed() {
    for confirmed in [false, true] {
        let mut world = World::new("10.32.0.0/12");
        world.start_range("a", 1000);
        world.start("b");
        world.pass(SOON);
        world.ask("b", |agent, now| assert!(agent.hand_over(now).given > 0));
        world.settle();
        world.ask("a", |agent, now| {
            for pod in 0..200 {
                agent.allocate(&key(&pod.to_string()), None, now).unwrap();
            }
        });
        assert_eq!(world.agent("a").view().waiting, [name("b")]);
        if confirmed {
            world.settle();
        }
        world.crash("a");
        world.remove("b", "a");
        world.pass(SOON);
        world.cut("a", "b");
        world.restart("a");
        world.check();
        assert_eq!(world.agent("a").blocks().len(), 1 + usize::from(confirmed));
    }
}

/// The other nodes are away, and the kernel may have to tell which blocks the node has.
#[test]
fn a_restarted_node_uses_all_of_its_blocks_without_others() {
    for lost in [false, true] {
        let mut world = with_pods("10.32.0.0/12", 1000);
        let blocks = world.agent("b").blocks().to_vec();
        for other in ["a", "c"] {
            world.crash(other);
        }
        world.crash("b");
        let mut settings = AgentSettings::default();
        if lost {
            world.lose_disk("b");
            settings.blocks = blocks.iter().rev().copied().collect();
        }
        world.start_with("b", settings);
        assert!(!world.agent("b").is_admitted());
        world.allocate("b", "next").unwrap();
        let b = world.agent("b");
        assert_eq!((b.blocks(), in_pool(b)), (&*blocks, 0), "lost: {lost}");
    }
}

#[test]
fn pods_get_addresses_of_the_pool_if_a_node_has_eight_blocks() {
    let world = with_pods("10.32.0.0/12", 2100);
    let b = world.agent("b");
    assert_eq!(b.blocks().len(), MAX_BLOCKS);
    assert!(in_pool(b) >= 2100 - 8 * 256);
}

/// The rest moves to the nodes that need it.
#[test]
#[ignore = "slow: .ci/full"]
fn blocks_leave_half_of_the_range_to_the_pool() {
    let mut world = World::with_range("10.0.0.0/16", 1000);
    for node in 0..30 {
        let node = format!("n{node}");
        world.start(&node);
        world.pass(SOON);
        for group in 0..20 {
            world.ask(&node, |agent, now| {
                for pod in 0..50 {
                    let pod = key(&format!("{group}-{pod}"));
                    agent.allocate(&pod, None, now).unwrap();
                }
            });
            world.settle_unchecked();
        }
    }
    let plan = world.agent("a").plan();
    let blocks = plan
        .ranges()
        .filter_map(|(range, claim)| Some((range, claim?)));
    let blocks = blocks.filter(|(_, claim)| claim.is_node_block());
    let blocks: u128 = blocks.map(|(range, _)| range.size()).sum();
    let half = 1 << 15;
    assert!((half..half + 10 * 256).contains(&blocks), "{blocks}");
}

/// It frees them all.
#[test]
fn a_forgotten_nodes_blocks_return_to_the_pool() {
    let mut world = with_pods("10.32.0.0/12", 1000);
    world.crash("b");
    world.ask("a", |agent, now| {
        assert!(agent.forget(&name("b"), now).unwrap().taken >= 5 * 256);
    });
    world.pass(SOON);
    let freed = world.agent("a").block_numbers().get(&name("b")).copied();
    assert_eq!(freed, None);
    assert!(world.agent("c").ring().owned_by(&name("b")).is_empty());
}

/// The cluster's record has one number for all blocks.
#[test]
fn freed_blocks_are_not_used_again() {
    let mut world = with_pods("10.32.0.0/12", 1000);
    let last = world.agent("a").block_numbers()[&name("b")];
    world.ask("b", |agent, now| agent.freed_up_to(Some(last), now));
    world.pass(SOON);
    let numbers = world.agent("b").blocks().iter().map(|block| block.number);
    assert!(numbers.min().unwrap() > last);
}

/// A stored state may have only the first block.
#[test]
fn blocks_return_if_only_the_first_is_stored() {
    let mut world = with_pods("10.32.0.0/12", 1000);
    let blocks = world.agent("b").blocks().to_vec();
    world.crash("b");
    world.change_state("b", without_further_blocks);
    world.restart("b");
    assert_eq!(world.agent("b").blocks(), &blocks[..1]);
    world.pass(SOON);
    assert_eq!(world.agent("b").blocks(), blocks);
}

/// All nodes. The first two start the range.
const NAMES: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Debug, Clone)]
enum Step {
    /// Pods start together.
    Pods(usize, usize),
    /// Every other pod ends.
    End(usize),
    Crash(usize),
    Return(usize),
    /// The router restarts, and the pods go on.
    Restart(usize),
    Cut(usize, usize),
    Heal(usize, usize),
    Remove(usize, usize),
    /// Some messages arrive, in any order between connections.
    Deliver(Vec<Index>),
    Pass(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let node = || 0..NAMES.len();
    prop_oneof![
        6 => (node(), 1..200usize).prop_map(|(node, pods)| Step::Pods(node, pods)),
        1 => node().prop_map(Step::End),
        1 => node().prop_map(Step::Crash),
        2 => node().prop_map(Step::Return),
        2 => node().prop_map(Step::Restart),
        1 => (node(), node()).prop_map(|(a, b)| Step::Cut(a, b)),
        2 => (node(), node()).prop_map(|(a, b)| Step::Heal(a, b)),
        1 => (node(), node()).prop_map(|(a, b)| Step::Remove(a, b)),
        4 => prop::collection::vec(any::<Index>(), 1..30).prop_map(Step::Deliver),
        3 => (1..10u64).prop_map(Step::Pass),
    ]
}

/// A machine as an observer sees it, also while it is down.
#[derive(Debug, Default)]
struct Machine {
    /// Addresses of its running pods.
    pods: BTreeMap<String, u128>,
    blocks: Vec<NodeBlock>,
    incarnation: u32,
}

struct Schedule {
    world: World,
    machines: [Machine; 4],
    started: usize,
}

impl Schedule {
    fn play(&mut self, step: Step) {
        if let Step::Remove(at, gone) = step
            && !(self.world.is_up(NAMES[at]) && self.may_remove(at, gone))
        {
            return;
        }
        let world = &mut self.world;
        match step {
            Step::Pods(node, pods) if world.is_up(NAMES[node]) => {
                for _ in 0..pods {
                    self.started += 1;
                    let pod = format!("pod{}", self.started);
                    if let Ok(net) = world.allocate_unchecked(NAMES[node], &pod) {
                        let at = universe(world.net).number(net.addr()).unwrap();
                        self.machines[node].pods.insert(pod, at);
                    }
                }
            }
            Step::End(node) if world.is_up(NAMES[node]) => {
                let pods = self.machines[node].pods.keys().step_by(2);
                for pod in pods.cloned().collect::<Vec<_>>() {
                    self.machines[node].pods.remove(&pod);
                    world.ask(NAMES[node], |agent, now| {
                        drop(agent.release(&key(&pod), now))
                    });
                }
            }
            Step::Crash(node) if world.is_up(NAMES[node]) => {
                self.machines[node].pods.clear();
                world.crash(NAMES[node]);
            }
            Step::Return(node) if !world.is_up(NAMES[node]) => world.restart(NAMES[node]),
            Step::Restart(node) if world.is_up(NAMES[node]) => {
                world.crash(NAMES[node]);
                world.restart(NAMES[node]);
            }
            Step::Cut(a, b) if a != b => world.cut(NAMES[a], NAMES[b]),
            Step::Heal(a, b) if a != b => world.heal(NAMES[a], NAMES[b]),
            Step::Remove(at, gone) if !world.is_up(NAMES[gone]) => {
                world.ask(NAMES[at], |agent, now| {
                    let _ = agent.remove(&name(NAMES[gone]), now);
                });
            }
            Step::Deliver(choices) => {
                for choice in choices {
                    world.deliver_any(choice.index(1 << 16));
                }
            }
            Step::Pass(seconds) => world.pass_unchecked(Duration::from_secs(seconds)),
            _ => {}
        }
    }

    /// Whether nobody else is known to the removed node alone: the condition of R6 in docs/internals/ipam.md.
    fn may_remove(&self, at: usize, gone: usize) -> bool {
        let ring = self.world.agent(NAMES[at]).ring();
        let mut machines = self.machines.iter().zip(NAMES.map(name)).enumerate();
        machines.all(|(node, (machine, of))| {
            let mut blocks = machine.blocks.iter();
            ring.roster().get(&of).incarnation >= machine.incarnation
                && (node == gone
                    || blocks.all(|block| ring.owner_of(block.range.first()) == Some(&of)))
        })
    }

    fn check(&mut self) -> Result<(), TestCaseError> {
        let mut users = BTreeSet::new();
        for machine in &self.machines {
            for at in machine.pods.values() {
                prop_assert!(users.insert(*at), "I1: {at:#x} has two pods");
            }
        }
        let mut usable = RangeSet::new();
        for (node, machine) in NAMES.into_iter().zip(&mut self.machines) {
            if !self.world.is_up(node) {
                continue;
            }
            let agent = self.world.agent(node);
            for run in agent.usable().iter() {
                prop_assert_eq!(usable.size_within(run), 0, "I1: {} shares {:?}", node, run);
                let used = users.range(run.first()..=run.last()).next();
                prop_assert_eq!(used, None, "I1: {} may give out a used address", node);
                usable.insert(run);
            }
            let (before, blocks) = (&machine.blocks, agent.blocks());
            prop_assert!(blocks.starts_with(before), "{before:?} became {blocks:?}");
            prop_assert!(blocks.len() <= MAX_BLOCKS);
            // Without an answer of another node, it starts pods in all blocks.
            let mut unused: RangeSet = agent.own_ranges().collect();
            unused.remove_all(
                &agent
                    .allocator
                    .used
                    .keys()
                    .copied()
                    .map(crate::Range::single)
                    .collect(),
            );
            prop_assert!(unused.is_empty() || agent.available().is_ok());
            (machine.blocks, machine.incarnation) = (blocks.to_vec(), agent.incarnation());
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(super::sample(100)))]

    #[test]
    fn i1_holds_for_nodes_with_several_blocks(steps in prop::collection::vec(step(), 1..60)) {
        let world = World::of("10.0.0.0/16", &NAMES, &NAMES[..2]);
        let mut schedule = Schedule { world, machines: Default::default(), started: 0 };
        schedule.check()?;
        for step in steps {
            schedule.play(step);
            schedule.check()?;
        }
    }
}
