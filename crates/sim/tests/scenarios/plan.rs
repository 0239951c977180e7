//! The address pools of whole nodes, with crashes, lost and failing disks, partitions and removed
//! nodes. I1 and I2 always hold, and after each recovery all nodes agree on one ring.
//!
//! The schedules respect the assumptions of the design. A removed node and its containers are down.
//! A disk is lost only from a node whose state all others know, and only from one node at a time.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipam::{Agent, AllocationKey};
use node::{Answer, JoinRequest, Request, Ticket};
use sim::check::all_know_all;
use sim::{Cluster, run};

const NODES: usize = 5;
const RANGE: &str = "10.32.0.0/24";
const STEPS: usize = 25;

/// Addresses of running containers, by node.
type Live = BTreeMap<usize, BTreeMap<AllocationKey, u128>>;

struct Schedule<'a> {
    cluster: &'a mut Cluster,
    live: Live,
    /// Requests for addresses that are not answered yet, by ticket.
    asked: BTreeMap<Ticket, (usize, AllocationKey)>,
    /// A node that lost its disk and has not returned yet.
    forgetful: Option<usize>,
    made: usize,
}

impl<'a> Schedule<'a> {
    fn new(cluster: &'a mut Cluster) -> Result<Self, String> {
        let nodes = cluster.add(NODES);
        for number in nodes.clone().skip(1) {
            cluster.target(number, 0);
            cluster.target(0, number);
        }
        cluster.range = Some(RANGE.parse().map_err(|error| format!("{error}"))?);
        for number in nodes {
            cluster.start(number);
        }
        let mut schedule = Self {
            cluster,
            live: Live::new(),
            asked: BTreeMap::new(),
            forgetful: None,
            made: 0,
        };
        schedule.pass(Duration::from_secs(8))?;
        for number in 0..NODES {
            if !schedule.agent(number).is_some_and(Agent::is_admitted) {
                return Err(format!("{number} is not admitted after 8 s"));
            }
        }
        Ok(schedule)
    }

    fn agent(&self, number: usize) -> Option<&Agent> {
        self.cluster.nodes()[number].agent()
    }

    fn agents(&self) -> impl Iterator<Item = (usize, &Agent)> {
        (0..NODES).filter_map(|node| Some((node, self.agent(node)?)))
    }

    fn is_up(&self, number: usize) -> bool {
        self.cluster.nodes()[number].is_in()
    }

    /// Lets time pass and checks the invariants regularly.
    fn pass(&mut self, span: Duration) -> Result<(), String> {
        let end = self.cluster.now() + span;
        while self.cluster.now() < end {
            self.cluster.run_for(Duration::from_millis(100));
            self.take_answers()?;
            self.check()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        let node = self.cluster.below(NODES);
        let up = self.is_up(node);
        match self.cluster.below(17) {
            0 if up => self.crash(node),
            1 | 2 if !up => self.cluster.start(node),
            3 if up => {
                // Only the router restarts. Its containers keep running.
                self.asked.retain(|_, (at, _)| *at != node);
                self.cluster.crash(node);
                self.cluster.start(node);
            }
            4 if up && self.may_forget(node) => {
                self.crash(node);
                self.cluster.lose_disk(node);
                self.forgetful = Some(node);
            }
            5 => {
                let other = self.cluster.below(NODES);
                self.cluster.partition(&[node, other]);
            }
            6 | 7 => self.cluster.heal(),
            8 => self.remove(node),
            9 => self.cluster.reset_any(),
            10 | 11 if up => self.release(node),
            12 if up => self.cluster.fail_disk(node),
            _ if up => {
                for _ in 0..=self.cluster.below(12) {
                    self.allocate(node)?;
                }
            }
            _ => {}
        }
        let span = self.cluster.rng.up_to(Duration::from_secs(2));
        self.pass(span)
    }

    fn crash(&mut self, node: usize) {
        self.live.remove(&node);
        self.asked.retain(|_, (at, _)| *at != node);
        self.cluster.crash(node);
    }

    fn may_forget(&mut self, node: usize) -> bool {
        if let Some(forgetful) = self.forgetful {
            let back = self.agent(forgetful);
            if !back.is_some_and(Agent::is_admitted) {
                return false;
            }
            self.forgetful = None;
        }
        let name = &self.cluster.nodes()[node].hello.name;
        let known: Vec<_> = self
            .agents()
            .map(|(_, agent)| agent.ring().roster().get(name))
            .collect();
        let admitted = self.agent(node).is_some_and(Agent::is_admitted);
        admitted && known.len() == NODES && known.windows(2).all(|two| two[0] == two[1])
    }

    /// The operator removes a node that is down, using another node.
    fn remove(&mut self, at: usize) {
        let down: Vec<usize> = (0..NODES).filter(|node| !self.is_up(*node)).collect();
        let Some(gone) = self.cluster.pick(&down) else {
            return;
        };
        let name = self.cluster.nodes()[gone].hello.name.clone();
        // The removal is refused while the node seems to be connected.
        let forget = false;
        self.cluster.request(at, Request::Remove { name, forget });
    }

    fn allocate(&mut self, node: usize) -> Result<(), String> {
        self.ask(node, None, Duration::ZERO)
    }

    fn ask(
        &mut self,
        node: usize,
        address: Option<IpAddr>,
        patience: Duration,
    ) -> Result<(), String> {
        self.made += 1;
        let key = AllocationKey::new(format!("pod-{}", self.made), "eth0")
            .map_err(|error| error.to_string())?;
        let request = Request::Allocate {
            key: key.clone(),
            subnet: None,
            address,
            until: self.cluster.now() + patience,
        };
        let ticket = self.cluster.request(node, request);
        self.asked.insert(ticket, (node, key));
        Ok(())
    }

    /// Starts the containers whose addresses have arrived.
    fn take_answers(&mut self) -> Result<(), String> {
        for (ticket, (node, key)) in std::mem::take(&mut self.asked) {
            match self.cluster.take_answer(node, ticket) {
                Some(Ok(Answer::Address(net))) => {
                    let universe = self.cluster.universe().ok_or("there is a range")?;
                    let at = universe.number(net.addr()).ok_or("not in the range")?;
                    self.live.entry(node).or_default().insert(key, at);
                }
                Some(_) => {}
                None => drop(self.asked.insert(ticket, (node, key))),
            }
        }
        Ok(())
    }

    fn release(&mut self, node: usize) {
        let live = self.live.entry(node).or_default();
        if let Some(key) = live.keys().next().cloned() {
            live.remove(&key);
            self.cluster.request(node, Request::Release(key));
        }
    }

    fn check(&self) -> Result<(), String> {
        let now = self.cluster.now();
        let mut taken = BTreeMap::new();
        for (node, agent) in self.agents() {
            let usable = agent.usable();
            let mut mine: Vec<u128> = usable.iter().flat_map(|r| r.first()..=r.last()).collect();
            mine.extend(self.live.get(&node).into_iter().flat_map(BTreeMap::values));
            for at in mine {
                if let Some(first) = taken.insert(at, node) {
                    return Err(format!(
                        "I1: at {now:?} {at:#x} is of {first} and of {node}\n{:?}{:?}",
                        self.agent(first).map(Agent::ring),
                        agent.ring()
                    ));
                }
            }
            if agent.is_admitted() && agent.ring().ranges().any(|(_, claim)| claim.is_none()) {
                return Err(format!(
                    "I2: at {now:?} {node} has a range without an owner"
                ));
            }
            for (key, at) in self.live.get(&node).into_iter().flatten() {
                let held = agent.allocator().lookup(key);
                let number = |net: &ipnet::IpNet| agent.allocator().universe().number(net.addr());
                if !held.iter().any(|net| number(net) == Some(*at)) {
                    return Err(format!("I7: at {now:?} {node} forgot the address of {key}"));
                }
            }
        }
        Ok(())
    }

    /// Removes all faults and checks that all nodes agree.
    fn end(&mut self) -> Result<(), String> {
        self.cluster.heal();
        for node in 0..NODES {
            if !self.is_up(node) {
                self.cluster.start(node);
            }
        }
        self.pass(Duration::from_secs(150))?;
        let first = self.agent(0).ok_or("node 0 does not run")?;
        for (node, agent) in self.agents() {
            if agent.ring() != first.ring() {
                let rings = format!("{:?}{:?}", agent.ring(), first.ring());
                return Err(format!("{node} and 0 differ:\n{rings}"));
            }
            let view = agent.view();
            if !agent.is_admitted() || !view.waiting.is_empty() {
                return Err(format!("{node} still waits: {view:?}"));
            }
        }
        Ok(())
    }
}

#[test]
#[ignore = "slow: .ci/full"]
fn i1_i2_i7_hold_and_all_nodes_agree_after_recovery() {
    run(3000..4000, |cluster| {
        let mut schedule = Schedule::new(cluster)?;
        for _ in 0..STEPS {
            schedule.step()?;
        }
        schedule.end()
    });
}

#[test]
fn i2_node_that_is_removed_while_cut_off_agrees_after_its_return() {
    run(0..60, |cluster| {
        let mut schedule = Schedule::new(cluster)?;
        let cluster = &mut *schedule.cluster;
        let (at, away) = (cluster.below(NODES), cluster.below(NODES));
        cluster.partition(&[away]);
        let span = cluster.rng.up_to(Duration::from_secs(30));
        cluster.run_for(span);
        let name = cluster.nodes()[away].hello.name.clone();
        let forget = false;
        cluster.request(at, Request::Remove { name, forget });
        cluster.run_for(Duration::from_secs(1));
        cluster.heal();
        cluster.run_for(Duration::from_secs(90));
        for (node, agent) in schedule.agents() {
            let view = agent.view();
            if !view.peers.iter().all(|peer| peer.connected) {
                return Err(format!("{node} misses a peer: {view:?}"));
            }
        }
        schedule.end()
    });
}

#[test]
fn i1_one_of_the_nodes_that_ask_at_once_gets_a_fixed_address() {
    let ask_all = |schedule: &mut Schedule<'_>| {
        for node in 0..NODES {
            if schedule.is_up(node) {
                schedule.ask(node, Some([10, 32, 0, 5].into()), Duration::from_secs(3))?;
            }
        }
        schedule.pass(Duration::from_secs(4))
    };
    run(0..40, |cluster| {
        let mut schedule = Schedule::new(cluster)?;
        for _ in 0..3 {
            ask_all(&mut schedule)?;
            if schedule.live.values().flatten().count() != 1 {
                return Err(format!("not one pod has it: {:?}", schedule.live));
            }
            (0..NODES).for_each(|node| schedule.release(node));
        }
        for _ in 0..8 {
            schedule.step()?;
            ask_all(&mut schedule)?;
        }
        Ok(())
    });
}

/// The disk of a node hangs. Its requests wait, and its links go on.
#[test]
fn i5_hanging_disk_does_not_stop_link_changes() {
    run(0..20, |cluster| {
        cluster.range = Some(RANGE.parse().map_err(|error| format!("{error}"))?);
        cluster.add(2);
        cluster.target(1, 0);
        cluster.start(0);
        cluster.run_for(Duration::from_secs(1));
        cluster.hang_disk(0);
        let request = Request::Allocate {
            key: AllocationKey::new("pod", "eth0").map_err(|error| error.to_string())?,
            subnet: None,
            address: None,
            until: Duration::MAX,
        };
        let ticket = cluster.request(0, request);
        cluster.start(1);
        // More messages than the node keeps.
        cluster.run_for(Duration::from_secs(3600));
        all_know_all(cluster)?;
        let router = cluster.nodes()[0].router.as_ref();
        let pool = router
            .and_then(|router| router.addresses())
            .ok_or("it runs")?;
        if pool.counters().dropped == 0 {
            return Err("its inbox was never full".to_owned());
        }
        match cluster.take_answer(0, ticket) {
            None => Ok(()),
            Some(answer) => Err(format!("answered without a disk: {answer:?}")),
        }
    });
}

/// A node that leaves gives its addresses away, and stays out of the network after a crash.
#[test]
fn i2_leaving_node_gives_its_addresses_away_or_stays() {
    run(0..200, |cluster| {
        cluster.range = Some(RANGE.parse().map_err(|error| format!("{error}"))?);
        cluster.add(3);
        for number in 0..3 {
            cluster.target(number, 0);
            cluster.start(number);
        }
        cluster.run_for(Duration::from_secs(8));
        cluster.join(1, JoinRequest::Leave);
        if cluster.below(2) == 0 {
            let span = cluster.rng.up_to(Duration::from_millis(30));
            cluster.run_for(span);
        } else {
            cluster.run_for(Duration::from_secs(5));
            let name = &cluster.nodes()[1].hello.name;
            let agent = cluster.nodes()[0].agent().ok_or("it runs")?;
            let claims = agent.ring().ranges().filter_map(|(_, claim)| claim);
            let mut pool = claims.filter(|claim| !claim.is_node_block());
            if pool.any(|claim| claim.owner == *name) {
                return Err("it kept a part of the pool".to_owned());
            }
        }
        cluster.crash(1);
        cluster.start(1);
        cluster.run_for(Duration::from_secs(60));
        let out = |cluster: &Cluster| !cluster.nodes()[1].is_in();
        if !out(cluster) {
            return Err("it came back".to_owned());
        }
        let targets = cluster.nodes()[1].targets.iter().cloned().collect();
        let replace = false;
        cluster.join(1, JoinRequest::Connect { targets, replace });
        cluster.run_for(Duration::from_secs(60));
        all_know_all(cluster)?;
        let rings: Vec<_> = cluster
            .nodes()
            .iter()
            .filter_map(|node| node.agent())
            .collect();
        match rings.windows(2).all(|two| two[0].ring() == two[1].ring()) {
            true => Ok(()),
            false => Err("their rings differ".to_owned()),
        }
    });
}

/// A node with 1,000 pods restarts while all others are down. The next pod starts at once.
#[test]
fn i2_node_with_many_pods_restarts_without_others() {
    run(0..20, |cluster| {
        cluster.range = Some("10.32.0.0/12".parse().map_err(|error| format!("{error}"))?);
        cluster.add(3);
        for number in 0..3 {
            cluster.target(number, 0);
            cluster.start(number);
        }
        cluster.run_for(Duration::from_secs(8));
        for group in 0..21 {
            if group == 20 {
                (0..3).for_each(|number| cluster.crash(number));
                cluster.start(1);
                cluster.run_for(Duration::from_secs(1));
            }
            let mut tickets = Vec::new();
            for pod in 0..50 {
                let key = AllocationKey::new(format!("pod-{group}-{pod}"), "eth0");
                let request = Request::Allocate {
                    key: key.map_err(|error| error.to_string())?,
                    subnet: None,
                    address: None,
                    until: cluster.now(),
                };
                tickets.push(cluster.request(1, request));
            }
            cluster.run_for(Duration::from_secs(1));
            for ticket in tickets {
                match cluster.take_answer(1, ticket) {
                    Some(Ok(Answer::Address(_))) => {}
                    answer => return Err(format!("group {group}: {answer:?}")),
                }
            }
        }
        let agent = cluster.nodes()[1].agent().ok_or("it runs")?;
        let universe = agent.ring().universe();
        let is_outside = |pod: &ipam::Allocation| {
            let at = universe.number(pod.address.addr());
            let mut blocks = agent.blocks().iter();
            !blocks.any(|block| at.is_some_and(|at| block.range.contains(at)))
        };
        match agent.allocations().iter().find(|pod| is_outside(pod)) {
            None => Ok(()),
            Some(pod) => Err(format!("{pod:?} is in no block: {:?}", agent.blocks())),
        }
    });
}
