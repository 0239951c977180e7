//! A hostile member sends arbitrary claims, incarnations, confirmations, used addresses and older
//! ranges. The nodes keep using their blocks. After the member is removed, one command restores the
//! pool.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::schedules::Random;
use super::world::World;
use crate::agent::message::{Message, Request};
use crate::range_set::RangeSet;
use crate::ring::tests::{name, universe};
use crate::roster::{Member, Roster};
use crate::{Claim, Delta, Range, RangeId, RemoveError, Segment};

/// Its blocks have 64 addresses.
const NET: &str = "10.32.0.0/20";
const NODES: [&str; 3] = ["a", "b", "c"];
const SEEDS: u32 = 60;
const STEPS: usize = 100;
/// Within a node's block.
const PODS: usize = 40;
const SOON: Duration = Duration::from_secs(10);
/// 15 December 2026.
const TODAY: u64 = 1_797_292_800_000;

fn cluster() -> World {
    World::with_range(NET, TODAY)
}

/// Addresses of running pods, by node.
type Live = BTreeMap<&'static str, BTreeSet<u128>>;

struct Hostile(Random);

impl Hostile {
    fn one_of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.0.below(all.len())]
    }

    fn ranges(&mut self) -> Vec<Range> {
        let whole = universe(NET).range();
        if self.0.below(4) == 0 {
            return vec![whole];
        }
        let mut ends: BTreeSet<u128> = BTreeSet::new();
        for _ in 0..6 {
            ends.insert(whole.first() + self.0.below(4096) as u128);
        }
        let ends: Vec<u128> = ends.into_iter().collect();
        let pairs = ends.as_chunks().0.iter();
        pairs
            .filter_map(|&[start, end]| Range::new(start, end))
            .collect()
    }

    fn held(&mut self) -> RangeSet {
        self.ranges().into_iter().collect()
    }

    fn number(&mut self) -> u32 {
        self.one_of(&[0, 1, 2, 3, 4, 7, 100, u32::MAX - 2, u32::MAX - 1, u32::MAX])
    }

    fn delta(&mut self) -> Delta {
        let owners = ["a", "b", "c", "evil"];
        let claims = self.ranges().into_iter().map(|range| Segment {
            range,
            claim: Claim {
                epoch: self.number(),
                version: self.one_of(&[1, 2, 3, u64::MAX - 1, u64::MAX]),
                block: self.number(),
                owner: name(self.one_of(&owners)),
            },
        });
        let segments = claims.collect();
        let mut roster = Roster::new();
        for _ in 0..self.0.below(3) {
            let (incarnation, gone) = (self.number(), self.number());
            roster.note(&name(self.one_of(&owners)), Member { incarnation, gone });
        }
        Delta {
            universe: universe(NET),
            segments,
            roster,
        }
    }

    fn hashes(&mut self, digest: &crate::Digest) -> Vec<u64> {
        match self.0.below(3) {
            0 => Vec::new(),
            1 => digest.roster.clone(),
            _ => vec![7; self.0.below(100)],
        }
    }

    fn message(&mut self, digest: crate::Digest) -> Message {
        let (free, incarnation) = (self.0.below(5000) as u64, self.number());
        let round = self.0.below(1 << 16) as u64 | u64::from(incarnation) << 32;
        let delta = self.delta();
        match self.0.below(8) {
            0 | 1 => Message::Update { delta, free },
            2 => Message::Confirm {
                round,
                delta,
                roster: self.hashes(&digest),
            },
            3 => Message::Ack {
                round,
                delta,
                held: self.held(),
                roster: self.hashes(&digest),
            },
            4 | 5 => Message::Held {
                held: self.held(),
                incarnation,
            },
            6 => Message::Answer {
                delta,
                digest,
                incarnation,
                fresh: false,
                admitted: true,
                free,
            },
            _ => Message::Request(Request {
                window: self.ranges()[0],
                size: free,
                urgent: true,
                incarnation,
                block_above: self.one_of(&[None, Some(incarnation)]),
            }),
        }
    }

    fn say(&mut self, world: &mut World) {
        let to = self.one_of(&NODES);
        if !world.is_up(to) {
            return;
        }
        let agent = world.agent(to);
        let digest = agent.ring().digest();
        let range = match self.0.below(8) {
            // An invented older range.
            0 => RangeId::new(TODAY - 1 - self.0.below(1000) as u64, 0),
            _ => agent.range().unwrap(),
        };
        let message = self.message(digest);
        world.say("evil", to, message.encode(range));
    }
}

/// Delivers all messages. Fails if the nodes never stop sending.
fn settle(world: &mut World) {
    for step in 0.. {
        assert!(step < 100_000, "the agents never stop sending");
        if !world.deliver() {
            return;
        }
    }
}

fn attach(world: &mut World, live: &mut Live, node: &'static str, pod: &str) -> u128 {
    let address = world.allocate_unchecked(node, pod);
    let address = address.unwrap_or_else(|error| panic!("{node} refuses {pod}: {error}"));
    let at = universe(NET).number(address.addr()).unwrap();
    live.entry(node).or_default().insert(at);
    at
}

fn play(seed: u64) {
    let mut world = cluster();
    let blocks = NODES.map(|node| world.agent(node).block().unwrap().range);
    let mut hostile = Hostile(Random(seed));
    let mut live = Live::new();
    let mut given = BTreeSet::new();
    let mut off = None;
    for step in 0..STEPS {
        hostile.say(&mut world);
        for _ in 0..hostile.0.below(30) {
            world.deliver();
        }
        if hostile.0.below(10) == 0 {
            settle(&mut world);
            world.advance(Duration::from_secs(1));
        }
        let node = hostile.one_of(&NODES);
        if off.is_none() && step == STEPS / 2 {
            // This node brings the old ring back after the reset.
            world.crash(node);
            off = Some(node);
        }
        let running = live.get(node).map_or(0, BTreeSet::len);
        if off == Some(node) || running >= PODS {
            continue;
        }
        let at = attach(&mut world, &mut live, node, &format!("{node}{step}"));
        let owner = blocks.iter().position(|block| block.contains(at));
        // The member can free the block of an unreachable node.
        if let Some(owner) = owner.filter(|owner| off != Some(NODES[*owner])) {
            assert_eq!(
                NODES[owner], node,
                "seed {seed}: {at:#x} is in another node's block"
            );
            assert!(given.insert(at), "seed {seed}: {at:#x} is given twice");
        }
    }
    settle(&mut world);

    let off = off.unwrap();
    let at = NODES.into_iter().find(|node| *node != off).unwrap();
    let mut reset = None;
    world.ask(at, |agent, now| {
        reset = Some(agent.reset_pool(&name("evil"), TODAY, 7, now).unwrap());
    });
    world.pass_unchecked(SOON);
    world.restart(off);
    world.pass_unchecked(SOON);
    world.assert_agreed();
    // Pods with an address of the node that was down must be replaced, because it uses its block.
    let lost = blocks[NODES.iter().position(|node| *node == off).unwrap()];
    for (_, pods) in live.iter_mut().filter(|(node, _)| **node != off) {
        pods.retain(|at| !lost.contains(*at));
    }
    let mut taken: BTreeSet<u128> = live.values().flatten().copied().collect();
    for (node, block) in NODES.into_iter().zip(blocks) {
        let agent = world.agent(node);
        assert_eq!((agent.range(), agent.is_admitted()), (reset, true));
        assert_eq!(agent.block().unwrap().range, block);
        let recorded = agent.ring().owner_of(block.first());
        assert_eq!(
            recorded,
            Some(&name(node)),
            "seed {seed}: {:?}",
            agent.ring()
        );
        assert!(agent.view().waiting.is_empty(), "{:?}", agent.view());
    }
    // More pods than the block has addresses.
    for i in 0..100 {
        for node in NODES {
            let pod = format!("{node}-after{i}");
            let address = world.allocate_within(node, &pod, SOON).unwrap();
            let at = universe(NET).number(address.addr()).unwrap();
            assert!(taken.insert(at), "seed {seed}: {node} gives {at:#x} again");
        }
    }
}

#[test]
fn i1_a_hostile_member_takes_no_block_and_one_command_heals_the_pool() {
    for seed in 0..u64::from(super::sample(SEEDS)) {
        play(seed);
    }
}

/// Otherwise it would believe that it is the only node, and use the pool before hearing from
/// another.
#[test]
fn a_node_that_was_down_during_a_reset_learns_the_roster() {
    let mut world = cluster();
    world.crash("c");
    world.ask("a", |agent, now| {
        agent.reset_pool(&name("evil"), TODAY, 7, now).unwrap();
    });
    world.pass_unchecked(SOON);
    world.restart("c");
    while !world.agent("c").is_admitted() {
        assert!(world.deliver());
    }
    let roster = world.agent("c").ring().roster();
    assert!(roster.is_alive(&name("a")) && roster.is_alive(&name("b")));
}

/// Otherwise it would win against all resets of the coming years.
#[test]
fn a_reset_from_the_future_is_ignored_until_its_time_has_come() {
    let mut world = cluster();
    let before = world.agent("a").range().unwrap();
    let planted = RangeId {
        reset: TODAY + 120_000,
        ..before
    };
    let mut hostile = Hostile(Random(1));
    let delta = hostile.delta();
    let message = Message::Update { delta, free: 0 }.encode(planted);
    for (clock, believed) in [(TODAY, false), (TODAY + 61_000, true)] {
        world.ask("a", |agent, _| agent.set_clock(clock));
        world.say("evil", "a", message.clone());
        assert!(world.deliver());
        assert_eq!(world.agent("a").range() == Some(planted), believed);
    }
    // Without a clock the node cannot send_update.
    world.ask("b", |agent, _| agent.set_clock(1000));
    world.say("evil", "b", message);
    settle(&mut world);
    assert_eq!(world.agent("b").range(), Some(planted));
}

/// The others would ignore a reset from the future. It succeeds once the clock is set.
#[test]
fn a_reset_from_a_clock_that_is_ahead_is_refused() {
    for ahead in [70_000, 3 * 3_600_000, 400 * 86_400_000] {
        for wrong in ["a", "b", "c"] {
            let mut world = cluster();
            let mut now = TODAY;
            // Until all have exchanged digests.
            while now < TODAY + 100_000 {
                for node in ["a", "b", "c"] {
                    let clock = if node == wrong { now + ahead } else { now };
                    world.ask(node, |agent, _| agent.set_clock(clock));
                }
                world.pass_unchecked(Duration::from_secs(5));
                now += 5000;
            }
            world.ask(wrong, |agent, time| {
                let evil = name("evil");
                match agent.reset_pool(&evil, now + ahead, 7, time) {
                    Err(RemoveError::ClockAhead { name, by }) => {
                        assert_ne!(name.as_str(), wrong);
                        assert!(by.as_millis().abs_diff(ahead.into()) <= 5000, "{by:?}");
                    }
                    other => panic!("{other:?}"),
                }
                agent.set_clock(now);
                agent.reset_pool(&evil, now, 7, time).unwrap();
            });
        }
    }
}

/// That node would bring the old ring back.
#[test]
fn the_pool_is_not_reset_while_a_node_announces_no_block() {
    let mut world = World::new(NET);
    world.start_divided(&["a", "b"], &["a", "b"]);
    world.ask("a", |agent, now| {
        let reset = |agent: &mut crate::Agent, gone| agent.reset_pool(&name(gone), TODAY, 7, now);
        agent.named.remove(&name("b"));
        let starting = reset(agent, "evil").unwrap_err();
        assert_eq!(starting, RemoveError::Starting { name: name("b") });
        let connected = reset(agent, "b").unwrap_err();
        assert_matches!(connected, RemoveError::Connected { .. });
        let myself = reset(agent, "a").unwrap_err();
        assert_matches!(myself, RemoveError::Myself { .. });
    });
}
