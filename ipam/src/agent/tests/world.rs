//! A simulated cluster of agents with disks, links that can break, and a clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ipnet::IpNet;
use wire::PeerName;

use crate::ring::tests::{divided, name, universe};
use crate::{
    Agent, AgentSettings, AllocateError, Allocation, AllocationKey, Allocator, Input, NodeBlock,
    RangeId, Ring,
};

pub(super) const HOLD_DOWN: Duration = Duration::from_secs(60);

/// The state that survives a crash.
#[derive(Debug, Clone)]
struct Disk {
    ring: Ring,
    state: Vec<u8>,
    allocations: Vec<Allocation>,
}

/// The mesh entries that a node knows, with their versions and blocks.
type Entries = BTreeMap<PeerName, (u64, Vec<NodeBlock>)>;

/// A message between nodes.
#[derive(Debug, Clone)]
enum Letter {
    Gossip(Vec<u8>),
    Entries(Entries),
}

#[derive(Debug)]
pub(super) struct World {
    pub(super) net: &'static str,
    settings: BTreeMap<PeerName, AgentSettings>,
    agents: BTreeMap<PeerName, Agent>,
    disks: BTreeMap<PeerName, Disk>,
    cut: BTreeSet<(PeerName, PeerName)>,
    queue: VecDeque<(PeerName, PeerName, Letter)>,
    /// The mesh entries that each node knows. They are lost in a crash.
    entries: BTreeMap<PeerName, Entries>,
    /// The version of the latest entry.
    version: u64,
    pub(super) now: Duration,
    /// The disabled part of the protocol.
    without: Option<super::Without>,
    /// Nodes that all can reach and that never answer. Messages to them count.
    pub(super) phantoms: BTreeSet<PeerName>,
    /// Total bytes sent, counted once per recipient.
    pub(super) bytes: usize,
}

pub(super) fn key(text: &str) -> AllocationKey {
    AllocationKey::new(text, "eth0").unwrap()
}

impl World {
    pub(super) fn new(net: &'static str) -> Self {
        Self {
            net,
            settings: BTreeMap::new(),
            agents: BTreeMap::new(),
            disks: BTreeMap::new(),
            cut: BTreeSet::new(),
            queue: VecDeque::new(),
            entries: BTreeMap::new(),
            version: 0,
            now: Duration::ZERO,
            without: None,
            phantoms: BTreeSet::new(),
            bytes: 0,
        }
    }

    /// A settled cluster. `owners` own the pool, in a ring without node blocks. The
    /// others join.
    pub(super) fn of(net: &'static str, names: &[&str], owners: &[&str]) -> Self {
        let mut world = Self::new(net);
        world.start_divided(names, owners);
        world
    }

    /// Three nodes. The first has started the range at this time, in milliseconds since 1970.
    pub(super) fn with_range(net: &'static str, unix_ms: u64) -> Self {
        let mut world = Self::new(net);
        world.start_range("a", unix_ms);
        for node in ["b", "c"] {
            world.start(node);
        }
        world.pass(Duration::from_secs(3));
        world.assert_agreed();
        world
    }

    pub(super) fn start_divided(&mut self, names: &[&str], owners: &[&str]) {
        let disk = Disk {
            ring: divided(universe(self.net), owners),
            state: Vec::new(),
            allocations: Vec::new(),
        };
        for owner in owners {
            self.disks.insert(name(owner), disk.clone());
        }
        for node in names {
            self.start(node);
        }
        self.pass(Duration::from_secs(2));
    }

    /// Starts a node with default settings.
    pub(super) fn start(&mut self, node: &str) {
        self.start_with(node, AgentSettings::default());
    }

    pub(super) fn start_with(&mut self, node: &str, settings: AgentSettings) {
        for agent in self.agents.values_mut().filter(|_| settings.roaming) {
            agent.roaming.insert(name(node));
        }
        self.settings.insert(name(node), settings);
        self.restart(node);
    }

    /// Starts a node that starts the range at this time.
    pub(super) fn start_range(&mut self, node: &str, unix_ms: u64) {
        self.start(node);
        self.ask(node, |agent, now| {
            agent.start_range(RangeId::new(unix_ms, 7), now);
        });
    }

    /// Like [`World::start_range`], but without a connection to the other nodes.
    pub(super) fn start_apart(&mut self, node: &str, unix_ms: u64) {
        for other in self.names() {
            self.cut(node, other.as_str());
        }
        self.start_range(node, unix_ms);
    }

    /// Starts a node from its disk.
    pub(super) fn restart(&mut self, node: &str) {
        let me = name(node);
        let disk = self.disks.get(&me).cloned().unwrap_or_else(|| Disk {
            ring: Ring::undecided(universe(self.net)),
            state: Vec::new(),
            allocations: Vec::new(),
        });
        let allocator =
            Allocator::restore(me.clone(), disk.ring, HOLD_DOWN, disk.allocations, []).unwrap();
        let settings = self.settings[&me].clone();
        let mut agent = Agent::start(allocator, &disk.state, settings, self.now).unwrap();
        agent.without = self.without;
        let roaming = self.settings.iter().filter(|(_, of)| of.roaming);
        agent.set_roaming(roaming.map(|(name, _)| name.clone()).collect());
        self.agents.insert(me.clone(), agent);
        self.save(&me);
        for other in self.names() {
            if other != me && self.linked(&me, &other) {
                self.connect(&me, &other);
            }
        }
        for phantom in self.phantoms.clone() {
            self.handle(&me, Input::Reachable(phantom));
        }
    }

    fn names(&self) -> Vec<PeerName> {
        self.agents.keys().cloned().collect()
    }

    fn linked(&self, a: &PeerName, b: &PeerName) -> bool {
        let pair = (a.min(b).clone(), a.max(b).clone());
        self.agents.contains_key(a) && self.agents.contains_key(b) && !self.cut.contains(&pair)
    }

    fn connect(&mut self, a: &PeerName, b: &PeerName) {
        for (me, other) in [(a, b), (b, a)] {
            let known = self.entries.get(me).cloned().unwrap_or_default();
            self.post(me, other, Letter::Entries(known));
        }
        for (me, other) in [(a, b), (b, a)] {
            self.handle(me, Input::Neighbour(other.clone()));
        }
    }

    fn post(&mut self, from: &PeerName, to: &PeerName, letter: Letter) {
        self.queue.push_back((from.clone(), to.clone(), letter));
    }

    /// Sends a message in the name of a node that need not exist.
    pub(super) fn say(&mut self, from: &str, to: &str, payload: Vec<u8>) {
        self.post(&name(from), &name(to), Letter::Gossip(payload));
    }

    /// Sends the node's mesh entry to its neighbours if its block has changed.
    fn publish(&mut self, me: &PeerName) {
        let blocks = self.agents.get(me).and_then(Agent::own_blocks);
        let known = self.entries.entry(me.clone()).or_default();
        let Some(blocks) = blocks else {
            return;
        };
        if known.get(me).is_none_or(|(_, before)| *before != blocks) {
            self.version += 1;
            let entry = BTreeMap::from([(me.clone(), (self.version, blocks))]);
            self.learn(me, entry);
        }
    }

    /// Adds entries to a node's mesh, and forwards the new ones.
    fn learn(&mut self, me: &PeerName, entries: Entries) {
        let known = self.entries.entry(me.clone()).or_default();
        let version = |of: &PeerName| known.get(of).map_or(0, |(version, _)| *version);
        let mut news = entries;
        news.retain(|of, (new, _)| version(of) < *new);
        if news.is_empty() {
            return;
        }
        known.extend(news.clone());
        for other in self.names() {
            if other != *me && self.linked(me, &other) {
                self.post(me, &other, Letter::Entries(news.clone()));
            }
        }
        let now = self.now;
        if let Some(agent) = self.agents.get_mut(me) {
            let blocks = news.into_iter().map(|(of, (_, blocks))| (of, blocks));
            agent.note_blocks(blocks, now);
            self.flush(me);
        }
    }

    fn disconnect(&mut self, a: &PeerName, b: &PeerName) {
        self.queue
            .retain(|(from, to, _)| !((from == a && to == b) || (from == b && to == a)));
        for (me, other) in [(a, b), (b, a)] {
            if self.agents.contains_key(me) {
                self.handle(me, Input::Unreachable(other.clone()));
            }
        }
    }

    pub(super) fn cut(&mut self, a: &str, b: &str) {
        let (a, b) = (name(a.min(b)), name(a.max(b)));
        self.cut.insert((a.clone(), b.clone()));
        self.disconnect(&a, &b);
    }

    /// Makes two nodes reachable again after a cut, through others and no longer as neighbours.
    pub(super) fn reach_again(&mut self, a: &str, b: &str) {
        let (a, b) = (name(a.min(b)), name(a.max(b)));
        self.cut.remove(&(a.clone(), b.clone()));
        for (me, other) in [(&a, &b), (&b, &a)] {
            self.handle(me, Input::Reachable(other.clone()));
        }
    }

    pub(super) fn heal(&mut self, a: &str, b: &str) {
        let (a, b) = (name(a.min(b)), name(a.max(b)));
        self.cut.remove(&(a.clone(), b.clone()));
        if self.linked(&a, &b) {
            self.connect(&a, &b);
        }
    }

    pub(super) fn crash(&mut self, node: &str) {
        let me = name(node);
        self.agents.remove(&me);
        self.entries.remove(&me);
        for other in self.names() {
            self.disconnect(&other, &me);
        }
    }

    /// The mesh drops the entry of a removed node.
    pub(super) fn end_entry(&mut self, node: &str) {
        for known in self.entries.values_mut() {
            known.remove(&name(node));
        }
    }

    pub(super) fn lose_disk(&mut self, node: &str) {
        self.disks.remove(&name(node));
    }

    /// Changes the state of an agent on its disk.
    pub(super) fn change_state(&mut self, node: &str, change: impl Fn(&[u8]) -> Vec<u8>) {
        let disk = self.disks.get_mut(&name(node)).unwrap();
        disk.state = change(&disk.state);
    }

    pub(super) fn stored_ring(&self, node: &str) -> &Ring {
        &self.disks[&name(node)].ring
    }

    pub(super) fn agent(&self, node: &str) -> &Agent {
        &self.agents[&name(node)]
    }

    pub(super) fn ask(&mut self, node: &str, f: impl FnOnce(&mut Agent, Duration)) {
        let me = name(node);
        f(self.agents.get_mut(&me).unwrap(), self.now);
        self.flush(&me);
    }

    pub(super) fn handle(&mut self, me: &PeerName, input: Input) {
        let now = self.now;
        if let Some(agent) = self.agents.get_mut(me) {
            agent.handle(input, now);
            self.flush(me);
        }
    }

    /// Persists the state, then sends the messages.
    fn flush(&mut self, me: &PeerName) {
        self.save(me);
        let mut sent = Vec::new();
        if let Some(agent) = self.agents.get_mut(me) {
            while let Some(message) = agent.poll_output() {
                sent.push(message);
            }
        }
        for message in sent {
            let phantoms = match &message.to {
                Some(to) => usize::from(self.phantoms.contains(to)),
                None => self.phantoms.len(),
            };
            self.bytes += phantoms * message.payload.len();
            let to = match message.to {
                Some(to) => vec![to],
                None => self.names().into_iter().filter(|to| to != me).collect(),
            };
            for to in to {
                if self.linked(me, &to) {
                    self.bytes += message.payload.len();
                    self.post(me, &to, Letter::Gossip(message.payload.clone()));
                }
            }
        }
        self.publish(me);
    }

    fn save(&mut self, me: &PeerName) {
        let Some(agent) = self.agents.get_mut(me) else {
            return;
        };
        agent.drain_changes();
        agent.take_unsaved();
        let disk = Disk {
            ring: Ring::decode(&agent.ring().encode()).unwrap(),
            state: agent.state(),
            allocations: agent.allocations(),
        };
        self.disks.insert(me.clone(), disk);
    }

    /// Delivers the oldest message. Returns false if there is none.
    pub(super) fn deliver(&mut self) -> bool {
        let Some((from, to, letter)) = self.queue.pop_front() else {
            return false;
        };
        self.open(from, &to, letter);
        true
    }

    fn open(&mut self, from: PeerName, to: &PeerName, letter: Letter) {
        match letter {
            Letter::Gossip(payload) => self.handle(to, Input::Gossip { from, payload }),
            Letter::Entries(entries) if self.agents.contains_key(to) => self.learn(to, entries),
            Letter::Entries(_) => {}
        }
    }

    /// Disables a part of the protocol on all nodes, also after restarts.
    pub(super) fn without(&mut self, without: Option<super::Without>) {
        self.without = without;
        for agent in self.agents.values_mut() {
            agent.without = without;
        }
    }

    pub(super) fn is_up(&self, node: &str) -> bool {
        self.agents.contains_key(&name(node))
    }

    /// Delivers the oldest message of a connection. `choice` selects the connection.
    pub(super) fn deliver_any(&mut self, choice: usize) {
        if self.queue.is_empty() {
            return;
        }
        let (from, to, _) = &self.queue[choice % self.queue.len()];
        let same = |other: &(PeerName, PeerName, Letter)| other.0 == *from && other.1 == *to;
        let oldest = self.queue.iter().position(same).unwrap();
        let (from, to, letter) = self.queue.remove(oldest).unwrap();
        self.open(from, &to, letter);
    }

    /// Like [`World::pass`], without checking that all addresses have one user.
    pub(super) fn pass_unchecked(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.settle_unchecked();
            self.advance(Duration::from_secs(1));
        }
        self.settle_unchecked();
    }

    /// Like [`World::settle`], without checking that all addresses have one user.
    pub(super) fn settle_unchecked(&mut self) {
        while self.deliver() {}
    }

    /// Like [`World::allocate`], without checking that all addresses have one user.
    pub(super) fn allocate_unchecked(
        &mut self,
        node: &str,
        text: &str,
    ) -> Result<IpNet, AllocateError> {
        let mut result = None;
        self.ask(node, |agent, now| {
            result = Some(agent.allocate(&key(text), None, now));
        });
        result.unwrap()
    }

    /// Advances the clock without delivering messages.
    pub(super) fn advance(&mut self, time: Duration) {
        self.now += time;
        for me in self.names() {
            self.handle(&me, Input::Timeout);
        }
    }

    /// Delivers all messages.
    pub(super) fn settle(&mut self) {
        for step in 0.. {
            assert!(step < 100_000, "the agents never stop sending");
            if !self.deliver() {
                break;
            }
        }
        self.check();
    }

    /// Advances the clock, delivering all messages and timeouts on the way.
    pub(super) fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.settle();
            let due = self.agents.values().map(Agent::poll_timeout).min();
            match due.filter(|due| *due <= end) {
                Some(due) => self.now = self.now.max(due),
                None => break,
            }
            for me in self.names() {
                self.handle(&me, Input::Timeout);
            }
        }
        self.now = end;
    }

    pub(super) fn allocate(&mut self, node: &str, text: &str) -> Result<IpNet, AllocateError> {
        let mut result = None;
        self.ask(node, |agent, now| {
            result = Some(agent.allocate(&key(text), None, now));
        });
        self.check();
        result.unwrap()
    }

    /// Claims an address outside the node's block, like a pod that requests a fixed address.
    pub(super) fn allocate_in_pool(&mut self, node: &str, text: &str) -> IpNet {
        let mut result = None;
        self.ask(node, |agent, now| {
            let at = agent.allocator.free_pool().iter().next().unwrap().first();
            let address = agent.allocator.universe().address(at);
            result = Some(agent.claim(&key(text), None, address, now));
        });
        result.unwrap().unwrap()
    }

    /// Allocates an address like CNI ADD, with retries until `time` has passed.
    pub(super) fn allocate_within(
        &mut self,
        node: &str,
        text: &str,
        time: Duration,
    ) -> Result<IpNet, AllocateError> {
        let end = self.now + time;
        loop {
            let result = self.allocate(node, text);
            if result.is_ok() || self.now >= end {
                return result;
            }
            self.pass(Duration::from_millis(100));
        }
    }

    /// Whether a node may hand out this address.
    pub(super) fn can_allocate(&self, node: &str, address: IpNet) -> bool {
        let at = universe(self.net).number(address.addr()).unwrap();
        self.agent(node).usable().contains(at)
    }

    pub(super) fn remove(&mut self, node: &str, gone: &str) {
        self.ask(node, |agent, now| {
            agent.remove(&name(gone), now).unwrap();
        });
    }

    /// Checks that no two nodes can hand out the same address (I1).
    pub(super) fn check(&self) {
        let agents: Vec<&Agent> = self.agents.values().collect();
        for (i, a) in agents.iter().enumerate() {
            for b in &agents[i + 1..] {
                let theirs = b.usable();
                for range in a.usable().iter() {
                    assert_eq!(
                        theirs.size_within(range),
                        0,
                        "{} and {} may both use {range:?}\n{:?}{:?}",
                        a.me(),
                        b.me(),
                        a.ring(),
                        b.ring()
                    );
                }
            }
        }
    }

    /// Checks that all running nodes have the same ring.
    pub(super) fn assert_agreed(&self) {
        let mut rings = self.agents.values().map(Agent::ring);
        let first = rings.next().unwrap();
        for ring in rings {
            assert_eq!(first, ring);
        }
    }
}

impl Agent {
    /// The node's first block.
    pub(super) fn block(&self) -> Option<NodeBlock> {
        self.blocks().first().copied()
    }

    pub(super) fn lookup_text(&self, text: &str) -> Option<IpNet> {
        self.allocator.lookup(&key(text)).first().copied()
    }
}
