//! The simulated cluster: machines, the network between them, and faults.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use mesh::links::LinkChange;
use mesh::{ConnId, EntryCache, SplitMix64, Target};
use node::{Config, Input, Node, Output};
use wire::{NextHop, PeerId, PeerName};

use crate::agenda::Agenda;
use crate::data::Datagrams;
use crate::frames::Frames;
use crate::kernel::Packet;
use crate::machine::{Machine, hello};
use crate::network::{Arrival, Network, Pipe, Side, latency};
use crate::path_log::PathLog;
use crate::star::{Delivery, Star};
use crate::tasks::ENDPOINT_CHANNEL;
use crate::trace::Trace;
use crate::traffic::Peak;
use crate::underlay::{Rule, Underlay};

/// Data that waited for a partition to heal is retransmitted within this time.
const RETRANSMIT: Duration = Duration::from_secs(2);
/// Limit for the outputs after one input, to detect endless loops.
const MAX_OUTPUTS: usize = 100_000;

/// Limits for a scenario, to detect endless ones.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    /// Virtual time.
    pub time: Duration,
    /// Number of events.
    pub steps: u64,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            // Nodes are forgotten after a day.
            time: Duration::from_secs(4 * 24 * 3600),
            // Ten times what the longest test needs.
            steps: 20_000_000,
        }
    }
}

/// A simulated cluster.
#[derive(Debug)]
pub struct Cluster {
    pub(crate) now: Duration,
    /// Limits for the simulation. It panics beyond them.
    pub budget: Budget,
    steps: u64,
    /// Random numbers for scenarios.
    pub rng: SplitMix64,
    agenda: Agenda<Event>,
    pub(crate) network: Network,
    pub(crate) underlay: Underlay,
    pub(crate) datagrams: Datagrams,
    pub(crate) nodes: Vec<Machine>,
    /// The machine that currently has an identity.
    pub(crate) identities: BTreeMap<PeerId, usize>,
    /// Frames of pods.
    pub frames: Frames,
    /// Maximum traffic in a second.
    pub peak: Peak,
    /// Number of identities and run IDs assigned so far.
    pub(crate) given: u64,
    pub(crate) trace: Trace,
    /// Entries shared by all nodes to save memory. With None, each node has its own.
    pub entry_cache: Option<Arc<EntryCache>>,
    /// Whether a machine probes its links. Others only answer probes.
    pub probes_links: fn(usize) -> bool,
    /// Whether to record all link changes, and to split TCP data at random. Large clusters disable
    /// it.
    pub thorough: bool,
    /// The password of routers started from now on. None disables encryption.
    pub password: Option<u8>,
    /// Whether those with a password have `--encryption off`.
    pub is_encryption_off: bool,
    /// Their best kernel path. None is `--datapath userspace`.
    pub datapath: Option<NextHop>,
    /// What has happened to kernel paths.
    pub path_log: PathLog,
    pub(crate) star: Option<Star>,
    /// Changes the configuration of routers started from now on.
    pub configure: fn(&mut Config),
    /// The range of addresses, which machine 0 starts unless [`Cluster::configure`] lets the nodes
    /// decide. Without one, nodes have no address pool: in large clusters, a ring for each would
    /// take too much memory.
    pub range: Option<IpNet>,
    pub(crate) range_started: bool,
}

#[derive(Debug)]
pub(crate) enum Event {
    /// The timer of a node's mesh.
    Wake { node: usize },
    /// A dial arrives at the other machine.
    Knock {
        node: usize,
        run: u64,
        conn: ConnId,
        to: usize,
        /// Earlier SYNs of this dial.
        lost: usize,
    },
    /// The result of a dial arrives at the dialling machine.
    Dialled {
        node: usize,
        run: u64,
        conn: ConnId,
        outcome: Result<u64, String>,
    },
    /// The next data on a connection arrives at one end.
    Arrive { pipe: u64, acceptor: bool },
    /// A datagram arrives at a machine.
    Datagram { to: usize, slot: usize },
    /// A disk has read or written.
    Disk { node: usize, run: u64 },
    /// A disk has written the targets.
    TargetsWritten { node: usize, run: u64 },
    /// A data path reports traffic.
    Report { node: usize },
    /// A packet arrives at a machine's kernel.
    Packet { to: usize, packet: Box<Packet> },
    /// The task of a kernel path runs.
    Task { node: usize, hop: NextHop },
    /// Agreements, links or keys of the last router end.
    InheritanceEnds { node: usize },
    /// The mesh of a star delivers something.
    Star {
        node: usize,
        run: u64,
        delivery: Delivery,
    },
}

impl Cluster {
    /// Creates an empty cluster.
    pub fn new(seed: u64) -> Self {
        Self {
            now: Duration::ZERO,
            budget: Budget::default(),
            steps: 0,
            rng: SplitMix64::new(seed),
            agenda: Agenda::new(),
            network: Network::default(),
            underlay: Underlay::new(),
            datagrams: Datagrams::default(),
            nodes: Vec::new(),
            identities: BTreeMap::new(),
            frames: Frames::default(),
            peak: Peak::default(),
            given: 0,
            trace: Trace::default(),
            entry_cache: Some(Arc::default()),
            probes_links: |_| true,
            thorough: true,
            password: None,
            is_encryption_off: false,
            datapath: None,
            path_log: PathLog::default(),
            star: None,
            configure: |_| (),
            range: None,
            range_started: false,
        }
    }

    /// Virtual time since the start.
    pub const fn now(&self) -> Duration {
        self.now
    }

    /// Adds a line to the trace of a failed scenario.
    pub fn note(&mut self, text: impl FnOnce() -> String) {
        self.trace.note(self.now, text);
    }

    /// All machines.
    pub fn nodes(&self) -> &[Machine] {
        &self.nodes
    }

    /// Returns one machine.
    pub fn node(&mut self, number: usize) -> &mut Machine {
        &mut self.nodes[number]
    }

    /// Numbers of the machines with a router in the network.
    pub fn inside(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|number| self.nodes[*number].is_in())
            .collect()
    }

    /// Pairs of machines whose routers have a connection with each other.
    pub fn held(&self) -> Vec<(usize, usize)> {
        let pipes = self.network.pipes.values();
        let pipes = pipes.filter(|pipe: &&Pipe| self.is_held(pipe));
        pipes
            .map(|pipe| (pipe.dialler.node, pipe.acceptor.node))
            .collect()
    }

    /// Largest number of unread bytes on a connection.
    pub fn most_waiting(&self) -> usize {
        let pipes = self.network.pipes.values();
        let ends = pipes.flat_map(|pipe| [&pipe.dialler, &pipe.acceptor]);
        ends.map(|end| end.coming().1).max().unwrap_or(0)
    }

    pub(crate) fn write_trace(&mut self) {
        self.trace.begin();
    }

    pub(crate) fn trace_end(&self) -> String {
        self.trace.end()
    }

    /// Adds machines without a running router.
    pub fn add(&mut self, count: usize) -> Range<usize> {
        let first = self.nodes.len();
        for number in first..first + count {
            let key = self.fresh();
            let hello = hello(number, key);
            self.identities.insert(hello.id, number);
            self.nodes.push(Machine {
                key,
                ..Machine::new(number, hello)
            });
        }
        first..self.nodes.len()
    }

    /// Adds a copy of a machine, with its identity, name, disk and targets.
    pub fn copy(&mut self, original: usize) -> usize {
        let number = self.nodes.len();
        let machine = &self.nodes[original];
        let copy = Machine {
            key: machine.key,
            targets: machine.targets.clone(),
            disk: machine.disk.clone(),
            ..Machine::new(number, machine.hello.clone())
        };
        self.nodes.push(copy);
        number
    }

    /// Adds a machine as target of another.
    pub fn target(&mut self, number: usize, at: usize) {
        let target = Target::from(self.nodes[at].control());
        self.nodes[number].targets.push(target);
    }

    /// Changes the rule for packets from one machine to another.
    pub fn one_way(&mut self, from: usize, to: usize, change: impl FnOnce(&mut Rule)) {
        self.underlay.change(from, to, change);
        self.trace.note(self.now, || {
            format!("{from} to {to}: {:?}", self.underlay.rule(from, to))
        });
    }

    /// Changes the rule for both directions.
    pub fn rule(&mut self, a: usize, b: usize, change: impl Fn(&mut Rule)) {
        self.one_way(a, b, &change);
        self.one_way(b, a, &change);
    }

    /// Changes the default rule for all pairs without their own.
    pub fn everywhere(&mut self, change: impl FnOnce(&mut Rule)) {
        change(&mut self.underlay.default);
    }

    /// The rule for packets from one machine to another.
    pub fn rule_of(&self, from: usize, to: usize) -> Rule {
        self.underlay.rule(from, to)
    }

    /// Lets a queue build up or drain, until it delays all packets of a machine by this time.
    pub fn congest(&mut self, number: usize, delay: Duration) {
        self.underlay.congest(number, delay, self.now);
    }

    /// Draws the time that a packet takes.
    pub(crate) fn latency(&mut self, from: usize, to: usize) -> Duration {
        latency(&mut self.rng) + self.underlay.delay(from, to, self.now)
    }

    /// Cuts the network between two machines.
    pub fn cut(&mut self, a: usize, b: usize) {
        self.rule(a, b, cut);
    }

    /// Puts machines behind one NAT. A symmetric NAT uses another port for each destination.
    pub fn translate(&mut self, nodes: &[usize], symmetric: bool) {
        self.trace
            .note(self.now, || format!("{nodes:?} are behind a NAT"));
        self.underlay.translate(nodes, symmetric);
    }

    /// Restarts all NATs, which drops their mappings. They forward untranslated for `boot_time`.
    pub fn restart_nats(&mut self, boot_time: Duration) {
        self.trace.note(self.now, || "NATs restart".to_owned());
        self.underlay.forget_mappings(self.now + boot_time);
    }

    /// Whether a machine is behind a NAT.
    pub fn is_translated(&self, number: usize) -> bool {
        self.underlay.is_translated(number)
    }

    /// Whether any machine is behind a NAT.
    pub fn has_nat(&self) -> bool {
        self.underlay.has_nat()
    }

    /// Cuts the network between these machines and all others.
    pub fn partition(&mut self, apart: &[usize]) {
        self.trace
            .note(self.now, || format!("{apart:?} are cut off"));
        for a in apart {
            for b in 0..self.nodes.len() {
                if !apart.contains(&b) {
                    self.underlay.change(*a, b, cut);
                    self.underlay.change(b, *a, cut);
                }
            }
        }
    }

    /// Splits the network into two halves.
    pub fn halve(&mut self, half: BTreeSet<usize>) {
        self.trace
            .note(self.now, || format!("{half:?} are cut off"));
        self.underlay.halve(half);
    }

    /// Removes all network faults.
    pub fn heal(&mut self) {
        self.trace.note(self.now, || "the network heals".to_owned());
        self.underlay.clear(self.now);
        self.underlay.default = Rule::OPEN;
        self.retransmit();
    }

    /// Delivers what has waited for the network.
    pub fn retransmit(&mut self) {
        let pipes: Vec<u64> = self.network.pipes.keys().copied().collect();
        for number in pipes {
            let at = self.now + self.rng.up_to(RETRANSMIT);
            for side in [Side::Dialler, Side::Acceptor] {
                self.read_on(number, side, at);
            }
        }
    }

    /// Resets a random connection. Both ends notice, or only one of them.
    pub fn reset_any(&mut self) {
        let open: Vec<u64> = self.network.pipes.keys().copied().collect();
        let Some(number) = self.pick(&open) else {
            return;
        };
        let who = self.rng.below(3);
        self.trace.note(self.now, || {
            format!("connection {number} is reset, way {who}")
        });
        for (way, side) in [(1, Side::Dialler), (2, Side::Acceptor)] {
            if who != way {
                if let Some(pipe) = self.network.pipes.get_mut(&number) {
                    pipe.end_mut(side).clear();
                }
                self.post(number, side, Arrival::Lost);
            }
        }
    }

    /// Sets a machine's clock, which affects the entry versions after the router's next start.
    pub fn set_clock(&mut self, number: usize, clock: u64) {
        self.nodes[number].clock = clock;
    }

    /// Inserts bytes into a random connection, like a faulty peer.
    pub fn corrupt_any(&mut self, bytes: &[u8]) {
        let open: Vec<u64> = self.network.pipes.keys().copied().collect();
        let Some(number) = self.pick(&open) else {
            return;
        };
        self.trace
            .note(self.now, || format!("connection {number} is corrupted"));
        let side = if self.rng.below(2) == 0 {
            Side::Dialler
        } else {
            Side::Acceptor
        };
        self.post(number, side, Arrival::Bytes(bytes.to_vec()));
    }

    /// Passes an input to the mesh of a router.
    pub fn input(&mut self, number: usize, input: mesh::Input) {
        self.node_input(number, Input::Mesh(input));
    }

    pub(crate) fn node_input(&mut self, number: usize, input: Input) {
        let node = &mut self.nodes[number];
        if node.stopped {
            node.inbox.push_back(input);
            return;
        }
        if let Some(router) = &mut node.router {
            router.handle(input, self.now);
            self.act(number);
        }
    }

    /// A random number below `bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.rng.below(bound as u64)).expect("below a usize")
    }

    /// A random element.
    pub fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        let index = self.below(from.len());
        from.get(index).copied()
    }

    /// Lets time pass.
    ///
    /// # Panics
    /// If the budget is exceeded.
    pub fn run_for(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some((at, event)) = self.agenda.take(end) {
            self.now = at;
            self.steps += 1;
            assert!(
                self.steps <= self.budget.steps,
                "does not end: {} steps until {:?}",
                self.steps,
                self.now
            );
            self.happen(event);
        }
        self.now = end;
        assert!(
            self.now <= self.budget.time,
            "does not end: {:?} have passed",
            self.now
        );
    }

    /// Number of events so far.
    pub const fn steps(&self) -> u64 {
        self.steps
    }

    /// Lets time pass until a condition holds, at most for `span`. Returns whether it holds.
    pub fn run_until(&mut self, span: Duration, mut holds: impl FnMut(&Self) -> bool) -> bool {
        let end = self.now + span;
        while !holds(self) {
            if self.now >= end {
                return false;
            }
            self.run_for(Duration::from_millis(100));
        }
        true
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Wake { node } => self.wake(node),
            Event::Knock {
                node,
                run,
                conn,
                to,
                lost,
            } => self.knock(node, run, conn, to, lost),
            Event::Dialled {
                node,
                run,
                conn,
                outcome,
            } => {
                if self.nodes[node].hello.run == run && self.nodes[node].router.is_some() {
                    self.dialled(node, conn, outcome);
                }
            }
            Event::Datagram { to, slot } => self.datagram(to, slot),
            Event::Packet { to, packet } => self.packet_arrived(to, *packet),
            Event::Task { node, hop } => self.run_task(node, hop),
            Event::InheritanceEnds { node } => self.expire_inheritance(node),
            Event::Star {
                node,
                run,
                delivery,
            } => self.star_delivers(node, run, delivery),
            Event::Report { node } => self.report(node),
            Event::Disk { node, run } => self.disk_ready(node, run),
            Event::TargetsWritten { node, run } => self.targets_written(node, run),
            Event::Arrive { pipe, acceptor } => {
                self.arrive(
                    pipe,
                    if acceptor {
                        Side::Acceptor
                    } else {
                        Side::Dialler
                    },
                );
            }
        }
    }

    fn wake(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        // Ignore an event that was replaced by an earlier one. Otherwise each would schedule
        // another forever.
        if node.wake != Some(self.now) {
            return;
        }
        node.wake = None;
        if !node.stopped {
            self.node_input(number, Input::Timeout);
        }
    }

    /// Handles a router's outputs and schedules its next timer.
    pub(crate) fn act(&mut self, number: usize) {
        for _ in 0..MAX_OUTPUTS {
            let router = self.nodes[number].router.as_mut();
            let Some(output) = router.and_then(Node::poll_output) else {
                return self.schedule_wake(number);
            };
            self.output(number, output);
        }
        panic!("node {number} has endless outputs");
    }

    fn output(&mut self, number: usize, output: Output) {
        match output {
            Output::Mesh(output) => self.mesh_output(number, output),
            Output::Probe(probe) => self.send_probe(number, probe),
            // Multicast is not simulated.
            Output::PodGroups(_) | Output::ToPods(_) => {}
            // Nobody reads these here.
            Output::Links | Output::Owners(_) | Output::Blocks(_) | Output::Started(_) => {}
            Output::Handshake { to, ends, message } => {
                self.send_handshake(number, to, ends, message)
            }
            Output::ConfirmKey { to, ends } => self.confirm_key(number, to, ends),
            Output::Keys { id, keys } => self.set_keys(number, id, keys),
            Output::Load => self.access_disk(number, None),
            Output::Store(batch) => self.access_disk(number, Some(batch)),
            Output::StoreTargets(changes) => self.write_targets(number, changes),
            Output::Answer(ticket, answer) => {
                self.nodes[number].answers.insert(ticket, answer);
            }
            Output::Link(change) => {
                self.trace
                    .note(self.now, || format!("{number}: {}", describe(&change)));
                let now = self.now;
                let node = &mut self.nodes[number];
                if let LinkChange::Up { id, .. } = &change {
                    node.inherited.remove(id);
                }
                if self.thorough {
                    node.changes.push((now, change));
                }
            }
            Output::Announced { id, name, records } => self.announced(number, id, name, records),
            Output::Away(id) => self.away(number, id),
            // Policies are not simulated.
            Output::Reinstalled(id) => self.node_input(number, Input::MayLink(id)),
        }
    }

    fn mesh_output(&mut self, number: usize, output: mesh::Output) {
        match output {
            mesh::Output::Dial {
                conn,
                target,
                avoid,
            } => self.dial(number, conn, &target, &avoid),
            mesh::Output::Send { bytes, .. } if self.star.is_some() => {
                self.star_receives(number, &bytes)
            }
            mesh::Output::Send { conn, bytes, cargo } => self.send(number, conn, &bytes, cargo),
            mesh::Output::Close { conn, reason } => self.close(number, conn, &reason),
            mesh::Output::Reachable { id, name } => {
                let node = &mut self.nodes[number];
                let before = node.reachable.insert(id, hash(&name));
                assert!(before.is_none(), "{number} got {id} reported twice");
            }
            mesh::Output::Unreachable { id, name } => {
                let node = &mut self.nodes[number];
                let before = node.reachable.remove(&id);
                assert_eq!(
                    before,
                    Some(hash(&name)),
                    "{id} was not reported to {number}"
                );
            }
            mesh::Output::Gossip {
                from,
                channel: ENDPOINT_CHANNEL,
                payload,
                ..
            } => self.endpoint_gossip(number, from, &payload),
            mesh::Output::Gossip {
                name,
                channel,
                payload,
                ..
            } => {
                self.nodes[number].gossip.push((name, channel, payload));
            }
            mesh::Output::Condition(change) => {
                self.trace
                    .note(self.now, || format!("{number}: {change:?}"));
                self.nodes[number].conditions.push(change);
            }
            mesh::Output::Members(members) => {
                let stored = mesh::Members::decode(&members.encode());
                self.nodes[number].members = stored.expect("the router reads what it has stored");
            }
            mesh::Output::Policies(policies) => self.nodes[number].policies = Some(policies),
            mesh::Output::Excluded { id, .. } => {
                let node = &mut self.nodes[number];
                node.inherited.remove(&id);
                node.keys.iter_mut().for_each(|keys| drop(keys.remove(&id)));
            }
            // Multicast is not simulated, and the node keeps the others.
            mesh::Output::Groups { .. }
            | mesh::Output::Peer(_)
            | mesh::Output::Left(_)
            | mesh::Output::NameTakenOver { .. }
            | mesh::Output::Blocks { .. }
            | mesh::Output::Connected { .. } => {}
        }
    }

    fn schedule_wake(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        let Some(at) = node.router.as_ref().and_then(Node::poll_timeout) else {
            return;
        };
        let at = at.max(self.now);
        if !node.stopped && node.wake.is_none_or(|wake| wake > at) {
            node.wake = Some(at);
            self.schedule(at, Event::Wake { node: number });
        }
    }

    pub(crate) fn schedule(&mut self, at: Duration, event: Event) {
        self.agenda.put(at, event);
    }

    /// Returns a new unique number.
    pub(crate) fn fresh(&mut self) -> u64 {
        self.given += 1;
        // The high bits are random, so that the order of identities is random too.
        (self.rng.next_u64() & !0xffff_ffff) | self.given
    }
}

/// Saves memory: thousands of nodes store thousands of names.
fn hash(name: &PeerName) -> u64 {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    hasher.finish()
}

/// Drops everything.
const fn cut(rule: &mut Rule) {
    (rule.tcp, rule.vxlan, rule.sleeve) = (false, false, false);
    (rule.kernel_vxlan, rule.routed) = (false, false);
}

fn describe(change: &LinkChange) -> String {
    match change {
        LinkChange::Up {
            name, link, hops, ..
        } => format!(
            "link to {name} is up: {} at {}, {hops} hops, {} bytes",
            link.encapsulation, link.endpoint, link.mtu
        ),
        LinkChange::Down { name, reason, .. } => format!("link to {name} is down: {reason}"),
        LinkChange::Left { name, .. } => format!("{name} left"),
    }
}
