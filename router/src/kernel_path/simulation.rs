//! Kernel paths on top of real links, on a bad network, in virtual time.
//!
//! Node 0 has a path to each other node. Those know only node 0, so the cost grows linearly.

mod node;

use std::collections::BTreeMap;
use std::time::Duration;

use mesh::SplitMix64;
use node::{Message, Node};

const S: fn(u64) -> Duration = Duration::from_secs;
const MS: fn(u64) -> Duration = Duration::from_millis;
const TICK: Duration = Duration::from_millis(50);

/// The state of the whole network.
#[derive(Debug, Clone, Copy, Default)]
struct Weather {
    /// Lost packets in each direction, in percent.
    loss: u64,
    /// The delay in each direction.
    delay: Duration,
    /// The length to which a queue behind node 0 builds up.
    queue: Duration,
    /// Whether a firewall drops what kernels send, and passes what routers send.
    is_filtered: bool,
    /// Whether node 0 sends to all nodes, and not only to a few.
    is_flooded: bool,
}

/// A lasting property of the network between node 0 and another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defect {
    /// Full-size packets are dropped.
    Narrow,
    /// The devices' port is closed.
    ClosedPort,
    /// Packets with pods' addresses are dropped.
    NoRouting,
}

struct World {
    now: Duration,
    rng: SplitMix64,
    weather: Weather,
    queued: Duration,
    nodes: Vec<Node>,
    defects: BTreeMap<usize, Defect>,
    /// Senders, receivers and messages, by their time of arrival.
    in_flight: BTreeMap<Duration, Vec<(usize, usize, Message)>>,
}

impl World {
    fn new(peers: usize, seed: u64) -> Self {
        let mut rng = SplitMix64::new(seed);
        let known = |n| if n == 0 { 1..peers + 1 } else { 0..1 };
        let nodes = (0..=peers).map(|n| Node::new(n, known(n), &mut rng));
        Self {
            now: Duration::ZERO,
            nodes: nodes.collect(),
            rng,
            weather: Weather::default(),
            queued: Duration::ZERO,
            defects: BTreeMap::new(),
            in_flight: BTreeMap::new(),
        }
    }

    fn send(&mut self, from: usize) {
        for (to, message) in std::mem::take(&mut self.nodes[from].outbox) {
            let is_request = matches!(message, Message::Request);
            let is_dropped = match self.defects.get(&from.max(to)) {
                _ if self.weather.is_filtered && (is_request || message.is_routed()) => true,
                Some(Defect::Narrow) => message.is_large(),
                Some(Defect::ClosedPort) => is_request,
                Some(Defect::NoRouting) => message.is_routed(),
                None => false,
            };
            if !is_dropped && self.rng.below(100) >= self.weather.loss {
                let at = self.now + self.weather.delay + self.queued * u32::from(from == 0);
                self.in_flight
                    .entry(at)
                    .or_default()
                    .push((from, to, message));
            }
        }
    }

    fn run(&mut self, weather: Weather, time: Duration) {
        self.weather = weather;
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            self.queued = weather
                .queue
                .clamp(self.queued.saturating_sub(TICK), self.queued + TICK);
            for n in 0..self.nodes.len() {
                let is_busy = |peer: usize| weather.is_flooded || n.max(peer) % 20 == 1;
                self.nodes[n].tick(is_busy, self.now);
                self.send(n);
            }
            while let Some(first) = self.in_flight.first_entry()
                && *first.key() <= self.now
            {
                for (from, to, message) in first.remove() {
                    self.nodes[to].receive(from, message, self.now);
                    self.send(to);
                }
            }
        }
    }

    fn random_weather(&mut self) -> Weather {
        let mut one_of = |values: [u64; 4]| values[usize::try_from(self.rng.below(4)).unwrap()];
        Weather {
            loss: one_of([0, 10, 30, 100]),
            delay: MS(one_of([0, 0, 50, 300])),
            queue: MS(one_of([0, 0, 500, 2000])),
            is_filtered: one_of([0, 0, 0, 1]) == 1,
            is_flooded: one_of([0, 0, 1, 1]) == 1,
        }
    }

    /// Asserts that both ends use each path that fits, and no other.
    #[track_caller]
    fn assert_paths(&self, context: &str) {
        let mut wrong = Vec::new();
        for (n, node) in self.nodes.iter().enumerate() {
            let kinds = [Defect::ClosedPort, Defect::NoRouting];
            for (views, against) in node.views(self.now).iter().zip(kinds) {
                for peer in node.peers.clone() {
                    let defect = self.defects.get(&n.max(peer));
                    let fits = defect.is_none_or(|it| ![Defect::Narrow, against].contains(it));
                    let view = views.get(&node::id(peer));
                    if view.is_some_and(|view| view.hop.is_some()) != fits {
                        wrong.push(format!("{n} to {peer}, unless {against:?}: {view:?}"));
                    }
                }
            }
        }
        let first = &wrong[..wrong.len().min(4)];
        assert_eq!(wrong.len(), 0, "{context} at {:?}: {first:#?}", self.now);
    }
}

fn recovers(peers: usize, seed: u64) {
    let mut world = World::new(peers, seed);
    let defects = [Defect::Narrow, Defect::ClosedPort, Defect::NoRouting];
    world.defects = (3..=peers)
        .step_by(5)
        .zip(defects.into_iter().cycle())
        .collect();
    let mut history = format!("{peers} peers, seed {seed}");
    world.run(Weather::default(), S(20));
    world.assert_paths(&history);
    for _ in 0..2 {
        for _ in 0..=world.rng.below(3) {
            let (weather, time) = (world.random_weather(), world.rng.up_to(S(35)));
            history += &format!("\n{time:?} of {weather:?}");
            world.run(weather, time);
        }
        world.run(Weather::default(), S(10));
        world.assert_paths(&history);
    }
}

#[test]
#[ignore = "slow: .ci/full"]
fn paths_are_back_within_10_s_of_a_repair() {
    (0..12).for_each(|seed| recovers(2, seed));
    (12..15).for_each(|seed| recovers(16, seed));
}

#[test]
#[ignore = "slow: .ci/full"]
fn paths_are_back_within_10_s_for_many_seeds() {
    (100..400).for_each(|seed| recovers(4, seed));
}

#[test]
#[ignore = "slow: .ci/full"]
fn paths_are_back_within_10_s_in_large_clusters() {
    (0..4).for_each(|seed| recovers(100, seed));
    recovers(1000, 4);
}

#[test]
#[ignore = "slow: .ci/full"]
fn a_thousand_paths_that_fail_at_once_are_back_within_10_s() {
    let (mut world, good) = (World::new(1000, 0), Weather::default());
    world.run(good, S(20));
    for (loss, is_filtered) in [(0, true), (100, false)] {
        world.run(
            Weather {
                loss,
                is_filtered,
                is_flooded: true,
                ..good
            },
            S(30),
        );
        let views = world.nodes[0].views(world.now);
        assert!(views.iter().flatten().all(|(_, view)| view.hop.is_none()));
        world.run(good, S(10));
        world.assert_paths(&format!("{loss} % loss"));
    }
}

/// The outage loses the offer with which one end begins its trial.
#[test]
fn trial_that_begins_during_an_outage_passes_after_it() {
    for seed in 0..6 {
        let (mut world, good) = (World::new(12, seed), Weather::default());
        world.run(good, S(5));
        let slow = Weather {
            delay: MS(300),
            loss: 10,
            is_flooded: true,
            ..good
        };
        world.run(slow, S(3));
        world.run(
            Weather {
                is_filtered: true,
                ..slow
            },
            S(6 + seed),
        );
        world.run(Weather { loss: 100, ..slow }, MS(1500));
        world.run(good, S(6));
        world.assert_paths(&format!("seed {seed}"));
    }
}

/// The links are held up, so that only the paths' own probes decide.
#[test]
#[ignore = "slow: .ci/run"]
fn loss_and_delay_end_no_path() {
    let cases = [
        (10, 0, 0),
        (30, 0, 0),
        (0, 300, 0),
        (30, 300, 0),
        (0, 0, 2000),
        (0, 0, 2500),
        (10, 0, 1500),
    ];
    for (seed, (loss, delay, queue)) in (0..).zip(cases) {
        let (mut world, good) = (World::new(4, seed), Weather::default());
        world.run(good, S(10));
        world
            .nodes
            .iter_mut()
            .for_each(|node| node.follows_links = false);
        let (delay, queue) = (MS(delay), MS(queue));
        let weather = Weather {
            loss,
            delay,
            queue,
            is_flooded: true,
            ..good
        };
        world.run(weather, S(60));
        world.run(
            Weather {
                is_flooded: false,
                ..weather
            },
            S(60),
        );
        let views = world.nodes.iter().flat_map(|node| node.views(world.now));
        for (_, view) in views.flatten() {
            assert!(
                view.hop.is_some() && view.since >= S(120),
                "{weather:?}: {view:?}"
            );
            assert!(
                loss > 0 || view.rtt == Some(delay * 2 + queue),
                "{weather:?}: {view:?}"
            );
        }
    }
}

#[test]
fn a_restart_behind_a_queue_ends_no_path() {
    for seed in 0..24 {
        let (mut world, good) = (World::new(1, seed), Weather::default());
        world.run(good, S(10));
        for node in &mut world.nodes {
            node.follows_links = false;
        }
        let queue = MS(seed / 4 * 500);
        let (weather, time) = (Weather { queue, ..good }, S(10) + world.rng.up_to(S(5)));
        world.run(weather, time);
        let n = usize::from(seed % 2 == 1);
        world.nodes[n].restart(world.now);
        // With a password, a link takes several round trips to become unencrypted.
        for (is_encrypted, time) in [(false, S(3)), (true, S(8) + queue * 4), (false, S(5))] {
            world.nodes[n].is_encrypted = is_encrypted;
            let end = world.now + time;
            while world.now < end {
                world.run(weather, TICK);
                world.assert_paths(&format!("seed {seed}, {queue:?}"));
            }
        }
        world.nodes[n].is_encrypted = true;
        world.run(weather, S(36));
        let views = world.nodes[n].views(world.now);
        assert!(views.iter().flatten().all(|(_, view)| view.hop.is_none()));
    }
}

#[test]
fn paths_come_up_on_a_bad_network() {
    for (seed, (loss, delay)) in (0..).zip([(10, 0), (0, 300), (10, 300), (0, 1000)]) {
        let (mut world, delay) = (World::new(4, seed), MS(delay));
        let weather = Weather {
            loss,
            delay,
            ..Weather::default()
        };
        world.run(weather, S(40));
        world.assert_paths(&format!("{weather:?}"));
    }
}
