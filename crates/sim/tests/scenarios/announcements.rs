//! What a node has announced stays valid until it says otherwise, leaves or is removed.
//!
//! Routers stop, crash and restart in random order. Each announces one record, a number that grows.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh::{Input, Target};
use node::{JoinRequest, Request};
use sim::{Cluster, run};
use wire::PeerId;

const S: fn(u64) -> Duration = Duration::from_secs;
/// Machine 0 always runs, as a witness of leaves and removals.
const NODES: usize = 5;
const STEPS: usize = 30;
/// Enough to dial a node again, and to ask several neighbours about the nodes that have left.
const SETTLE: Duration = Duration::from_secs(600);

struct Schedule<'a> {
    cluster: &'a mut Cluster,
    /// The last number that each identity has announced.
    latest: BTreeMap<PeerId, u8>,
    /// The identities that have left, were removed or were replaced, and have not returned since.
    ended: Vec<PeerId>,
    /// What each machine knows of each identity, and has to keep.
    known: BTreeMap<(usize, PeerId), u8>,
    count: u8,
}

impl<'a> Schedule<'a> {
    fn new(cluster: &'a mut Cluster) -> Result<Self, String> {
        cluster.configure = |config| config.announces = true;
        cluster.probes_links = |_| false;
        cluster.range = "10.32.0.0/16".parse().ok();
        for number in cluster.add(NODES).skip(1) {
            cluster.target(number, 0);
        }
        let mut schedule = Self {
            cluster,
            latest: BTreeMap::new(),
            ended: Vec::new(),
            known: BTreeMap::new(),
            count: 0,
        };
        for number in 0..NODES {
            schedule.cluster.start(number);
            schedule.announce(number);
        }
        schedule.pass(S(10))?;
        schedule.agrees()?;
        Ok(schedule)
    }

    fn id(&self, number: usize) -> PeerId {
        self.cluster.nodes()[number].hello.id
    }

    fn announce(&mut self, number: usize) {
        self.count += 1;
        self.latest.insert(self.id(number), self.count);
        self.cluster.announce(number, vec![self.count]);
    }

    /// Lets time pass. No machine may lose a valid record, or go back to an older one.
    fn pass(&mut self, span: Duration) -> Result<(), String> {
        for _ in 0..20 {
            self.cluster.run_for(span / 20);
            let mut known = BTreeMap::new();
            for (number, node) in self.cluster.nodes().iter().enumerate() {
                let all = node.announced.iter();
                known.extend(all.map(|(id, one)| ((number, *id), one.records[0][0])));
            }
            for (key @ (number, id), before) in &self.known {
                let now = known.get(key);
                if now < Some(before) && !self.ended.contains(id) {
                    return Err(format!("{number} had {before} of {id}, and has {now:?}"));
                }
            }
            self.known = known;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        let number = 1 + self.cluster.below(NODES - 1);
        let id = self.id(number);
        let is_running = self.cluster.nodes()[number].router.is_some();
        let has_ended = self.ended.contains(&id);
        match self.cluster.below(12) {
            _ if has_ended => return self.come_back(number),
            0..=2 if is_running => self.stop(number),
            3 if is_running => self.cluster.crash(number),
            4 if is_running => self.cluster.power_off(number),
            5 if is_running => {
                self.ended.push(id);
                self.known.retain(|(at, _), _| *at != number);
                return self.leave(number);
            }
            6 => self.cluster.partition(&[number]),
            7 => self.cluster.heal(),
            _ if is_running => self.announce(number),
            0 => return self.remove(number),
            1 => {
                // The machine has lost its key. It stays until all have met its new identity.
                self.ended.push(id);
                self.cluster.lose_state(number);
                self.cluster.start(number);
                self.announce(number);
                return self.settle();
            }
            _ => {
                self.cluster.start(number);
                // It takes a while to find its pods.
                let span = self.cluster.rng.up_to(S(3));
                self.pass(span)?;
                self.announce(number);
            }
        }
        let longest = self.cluster.pick(&[0, 1, 10, 60]).unwrap_or(0);
        let span = self.cluster.rng.up_to(S(longest));
        self.pass(span)
    }

    fn stop(&mut self, number: usize) {
        self.cluster.input(number, Input::Stop);
        self.cluster.crash(number);
    }

    /// The witness hears it.
    fn leave(&mut self, number: usize) -> Result<(), String> {
        self.cluster.heal();
        self.pass(S(90))?;
        self.known.retain(|(at, _), _| *at != number);
        self.cluster.join(number, JoinRequest::Leave);
        self.cluster.run_for(S(1));
        let has_ended = !self.cluster.nodes()[0]
            .announced
            .contains_key(&self.id(number));
        match has_ended && self.cluster.nodes()[number].announced.is_empty() {
            true => self.pass(S(1)),
            false => Err(format!("records are left after {number} has left")),
        }
    }

    fn remove(&mut self, number: usize) -> Result<(), String> {
        // A node that seems to be connected is not removed.
        self.pass(S(60))?;
        self.ended.push(self.id(number));
        let name = self.cluster.nodes()[number].hello.name.clone();
        let forget = self.cluster.below(2) == 0;
        self.cluster.request(0, Request::Remove { name, forget });
        self.pass(S(1))
    }

    /// A node returns after all others have learned of its end.
    fn come_back(&mut self, number: usize) -> Result<(), String> {
        self.settle()?;
        if self.cluster.nodes()[number].router.is_none() {
            self.cluster.start(number);
        }
        let targets = [Target::from(self.cluster.nodes()[0].control())].into();
        let replace = false;
        self.cluster
            .join(number, JoinRequest::Connect { targets, replace });
        self.announce(number);
        let id = self.id(number);
        self.ended.retain(|ended| *ended != id);
        // It takes a moment to learn which nodes have returned before it.
        self.cluster.run_for(S(10));
        self.known.retain(|(at, _), _| *at != number);
        self.settle()
    }

    /// Starts all routers of the network's nodes.
    fn settle(&mut self) -> Result<(), String> {
        self.cluster.heal();
        for number in 0..NODES {
            let is_running = self.cluster.nodes()[number].router.is_some();
            if !is_running && !self.ended.contains(&self.id(number)) {
                self.cluster.start(number);
                self.announce(number);
            }
        }
        self.pass(SETTLE)?;
        self.agrees()
    }

    /// Each node of the network has the latest records of all others, and no more.
    fn agrees(&self) -> Result<(), String> {
        for number in self.cluster.inside() {
            let is_valid = |id: &PeerId| *id != self.id(number) && !self.ended.contains(id);
            let valid = self.latest.iter().filter(|(id, _)| is_valid(id));
            let wanted: Vec<_> = valid.map(|(id, last)| (*id, *last, false)).collect();
            let all = self.cluster.nodes()[number].announced.iter();
            let all = all.map(|(id, one)| (*id, one.records[0][0], one.is_away));
            let all: Vec<_> = all.collect();
            if all != wanted {
                return Err(format!("{number} has {all:?} instead of {wanted:?}"));
            }
        }
        Ok(())
    }
}

#[test]
#[ignore = "slow: .ci/run"]
fn records_last_until_their_node_leaves_or_is_removed() {
    run(0..16, |cluster| {
        let mut schedule = Schedule::new(cluster)?;
        for _ in 0..STEPS {
            schedule.step()?;
        }
        schedule.settle()
    });
}

/// The mesh drops a stopped node after an hour, and does not know it after a restart.
#[test]
#[ignore = "slow: .ci/full"]
fn records_of_a_stopped_router_outlast_the_mesh() {
    run(0..1, |cluster| {
        let mut schedule = Schedule::new(cluster)?;
        schedule.stop(1);
        schedule.pass(S(2 * 3600))?;
        schedule.stop(2);
        schedule.cluster.start(2);
        schedule.pass(S(2 * 3600))?;
        let id = schedule.id(1);
        let mut others = [0, 2]
            .map(|at| schedule.cluster.nodes()[at].announced.get(&id))
            .into_iter();
        match others.all(|one| one.is_some_and(|one| one.is_away)) {
            true => Ok(()),
            false => Err("the node does not count as away".to_owned()),
        }
    });
}

/// A router that was killed is back before its peers count it as unreachable.
#[test]
fn records_after_a_quick_restart_are_known_within_seconds() {
    run(0..20, |cluster| {
        let mut schedule = Schedule::new(cluster)?;
        schedule.cluster.crash(1);
        schedule.cluster.start(1);
        schedule.announce(1);
        schedule.pass(S(4))?;
        schedule.agrees()
    });
}
