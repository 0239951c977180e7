//! This node's addresses: the [`ipam::Agent`], the requests that wait for it, and its state on
//! disk.
//!
//! Nothing is answered or sent to other nodes before the state behind it is on disk. One batch is
//! written at a time. Meanwhile, inputs wait in the inbox and form the next batch. So a hundred
//! pods that start together cost one sync.

mod adoption;
mod disk;
mod inbox;
mod owners;
mod range_start;
mod requests;
#[cfg(test)]
mod tests;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ipam::{Agent, AgentSettings, AllocationKey, Allocator, NodeBlock, RangeId, Ring, Universe};
use ipnet::IpNet;
use mesh::{Slowdown, SplitMix64, TargetView};
use wire::{OwnedRange, PeerId, PeerName};

use self::disk::Disk;
pub use self::disk::{Batch, Stored, Write};
use self::inbox::Inbox;
pub use self::range_start::RangeStart;
use self::range_start::other_nodes;
use self::requests::Waiting;
pub use self::requests::{Answer, Removed, Request, Ticket};
pub use self::view::{AddressView, GossipCounters};
use crate::clock::Clock;
use crate::error::RequestError;

/// Interval between checks while a request waits, or while there is no range yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum pause between changes of the owners. The ring changes in bursts while nodes join.
const OWNERS_PAUSE: Duration = Duration::from_millis(50);

/// Settings of the address pool.
#[derive(Debug, Clone)]
pub struct AddressConfig {
    /// This node's name.
    pub me: PeerName,
    /// The overlay's range.
    pub range: IpNet,
    /// When this node starts the range.
    pub start: RangeStart,
    /// The nodes in `--ipam-init`.
    pub seeds: Vec<PeerName>,
    /// How long a released address is not reused.
    pub hold_down: Duration,
    /// Addresses of existing interfaces, in case the state on disk has lost them.
    pub live: Vec<(AllocationKey, IpNet)>,
    /// This node's blocks according to the kernel, in case the state on disk is lost.
    pub blocks: Vec<NodeBlock>,
    /// Whether the cluster's record has to confirm first that the blocks were not freed
    /// ([`Request::FreedUpTo`]).
    pub awaits_record: bool,
    /// See [`AgentSettings::roaming`].
    pub roaming: bool,
    /// See [`AgentSettings::resumes_fixed`].
    pub resumes_fixed: bool,
    /// Subnet for requests without one; `None` for the whole range.
    pub default_subnet: Option<IpNet>,
    /// Seed for random numbers. Different at each start.
    pub seed: u64,
}

impl AddressConfig {
    /// Settings for a node that joins a range; all others have their defaults.
    pub fn new(me: PeerName, range: IpNet) -> Self {
        Self {
            me,
            range,
            start: RangeStart::Never,
            seeds: Vec::new(),
            hold_down: Duration::from_secs(60),
            live: Vec::new(),
            blocks: Vec::new(),
            awaits_record: false,
            roaming: false,
            resumes_fixed: false,
            default_subnet: None,
            seed: 0,
        }
    }
}

/// An action for the node.
#[derive(Debug)]
pub(crate) enum Output {
    /// Send a message to another node, or to all.
    Gossip {
        to: Option<PeerId>,
        payload: Vec<u8>,
    },
    /// Read the state. [`Addresses::loaded`] takes it.
    Load,
    /// Write a batch. [`Addresses::stored`] takes the result.
    Store(Batch),
    /// The first write succeeded or failed. Until then, there are no answers.
    Started(Result<(), RequestError>),
    Answer(Ticket, Result<Answer, RequestError>),
    /// This node's blocks, which are on disk.
    Blocks(Vec<NodeBlock>),
    /// Who owns which addresses.
    Owners(Vec<OwnedRange>),
}

/// The addresses of one node.
#[derive(Debug)]
pub struct Addresses {
    config: AddressConfig,
    universe: Universe,
    clock: Clock,
    rng: SplitMix64,
    /// Time of the start.
    started: Duration,
    /// Number of other nodes that the operator has listed, while there is no range.
    listed: usize,
    /// The range that this node has started and that is not used yet, because too few of the listed
    /// nodes have joined it. The others may have started another one.
    proposed: Option<RangeId>,
    agent: Agent,
    /// Reachable nodes.
    peers: BTreeMap<PeerName, PeerId>,
    /// Other nodes that are often off.
    roaming: BTreeSet<PeerName>,
    slowdown: Slowdown,
    inbox: Inbox,
    /// Requests that wait for an address, in order.
    waiting: Vec<Waiting>,
    disk: Disk,
    /// The last failure of the disk; `None` if the last write succeeded.
    failure: Option<RequestError>,
    /// Why no new addresses are allocated: the state on disk belongs to another node or range.
    foreign: Option<RequestError>,
    /// Whether [`Output::Started`] was sent.
    start_reported: bool,
    /// The state on disk belongs to another node or range that no container uses.
    reset: bool,
    /// The cluster's record has confirmed the blocks, which is not on disk yet.
    blocks_confirmed: bool,
    owners_changed: bool,
    /// When to try again to serve waiting requests, or to start a range.
    retry_due: Duration,
    /// When the last batch was handled.
    processed: Duration,
    /// When the owners may be published again.
    owners_due: Duration,
    /// This node's blocks as last published.
    blocks: Option<Vec<NodeBlock>>,
    counters: GossipCounters,
    outputs: VecDeque<Output>,
}

impl Addresses {
    /// Starts by reading the state on disk.
    ///
    /// # Errors
    /// The range is invalid.
    pub(crate) fn new(
        config: AddressConfig,
        clock: Clock,
        now: Duration,
    ) -> Result<Self, RequestError> {
        let universe = Universe::new(config.range)?;
        let ring = Ring::undecided(universe);
        let empty = Allocator::new(config.me.clone(), ring, config.hold_down);
        let agent = Agent::start(empty, &[], AgentSettings::default(), now);
        Ok(Self {
            rng: SplitMix64::new(config.seed),
            config,
            universe,
            clock,
            started: now,
            listed: 0,
            proposed: None,
            agent: agent.map_err(RequestError::damaged)?,
            peers: BTreeMap::new(),
            roaming: BTreeSet::new(),
            slowdown: Slowdown::NONE,
            inbox: Inbox::default(),
            waiting: Vec::new(),
            disk: Disk::Loading,
            failure: None,
            foreign: None,
            start_reported: false,
            reset: false,
            blocks_confirmed: false,
            owners_changed: true,
            retry_due: now,
            processed: now,
            owners_due: now,
            blocks: None,
            counters: GossipCounters::default(),
            outputs: VecDeque::from([Output::Load]),
        })
    }

    /// The agent. Its state may be ahead of the disk.
    pub fn agent(&self) -> &Agent {
        &self.agent
    }

    /// Whether a node was removed, and has not returned since.
    pub(crate) fn is_removed(&self, name: &PeerName) -> bool {
        let member = self.agent.ring().roster().get(name);
        member.gone > 0 && !member.is_alive()
    }

    /// Whether a node has never joined the pool, or its name has expired.
    pub(crate) fn is_unlisted(&self, name: &PeerName) -> bool {
        self.agent.is_admitted() && !self.agent.ring().roster().contains(name)
    }

    /// Adds the prefix length of the whole range, so that all pods are on-link, whatever subnet was
    /// requested.
    fn on_link(&self, address: IpNet) -> IpNet {
        let prefix = self.agent.ring().universe().net().prefix_len();
        IpNet::new(address.addr(), prefix).unwrap_or(address)
    }

    pub(crate) fn set_clock(&mut self, clock: Clock) {
        self.clock = clock;
    }

    /// Sets the other nodes that are often off.
    pub(crate) fn set_roaming(&mut self, names: BTreeSet<PeerName>) {
        self.roaming = names;
    }

    /// Follows this node's own delay.
    pub(crate) const fn set_slowdown(&mut self, slowdown: Slowdown) {
        self.slowdown = slowdown;
    }

    /// A node can be reached.
    pub(crate) fn reachable(&mut self, name: PeerName, id: PeerId) {
        self.inbox.peer(name, Some(id));
    }

    /// Messages to a node are lost from now on.
    pub(crate) fn unreachable(&mut self, name: PeerName) {
        self.inbox.peer(name, None);
    }

    /// A control connection with a node was established.
    pub(crate) fn neighbour(&mut self, name: PeerName) {
        self.inbox.neighbour(name);
    }

    /// The blocks that a node claims in its mesh entry.
    pub(crate) fn blocks_of(&mut self, name: PeerName, blocks: Vec<NodeBlock>) {
        self.inbox.blocks(name, blocks);
    }

    /// A message of another node.
    pub(crate) fn gossip(&mut self, from: PeerName, id: PeerId, payload: Vec<u8>) {
        self.inbox.gossip(from, id, payload);
    }

    pub(crate) fn request(&mut self, ticket: Ticket, request: Request) {
        self.inbox.request(ticket, request);
    }

    /// The caller has given up. An address that it got now would never be released.
    pub(crate) fn cancel(&mut self, ticket: Ticket) {
        self.inbox.cancel(ticket);
        self.waiting.retain(|waiting| waiting.ticket != ticket);
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to call [`Addresses::advance`] without an input.
    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        let owners = self.owners_changed.then_some(self.owners_due);
        self.next_turn().into_iter().chain(owners).min()
    }

    fn next_turn(&self) -> Option<Duration> {
        match &self.disk {
            Disk::Loading | Disk::Storing(_) => None,
            Disk::Failed { retry_at } => Some(*retry_at),
            Disk::Idle if self.foreign_ended() => Some(Duration::ZERO),
            Disk::Idle => {
                let retry = self.is_waiting().then_some(self.retry_due);
                [retry, self.agent_due(), self.news_due()]
                    .into_iter()
                    .flatten()
                    .min()
            }
        }
    }

    /// When the agent has something to do. With the state of another node or range, it does
    /// nothing.
    fn agent_due(&self) -> Option<Duration> {
        let due = self.agent.poll_timeout();
        self.foreign.is_none().then_some(due)
    }

    /// When to handle the inbox. A batch may cost a pass over the ring and a write of it. So what the
    /// mesh says of peers waits for a message, a request, or the end of a pause.
    fn news_due(&self) -> Option<Duration> {
        match self.inbox.is_urgent() {
            true => Some(Duration::ZERO),
            false => {
                (!self.inbox.is_empty()).then(|| self.processed + crate::pace(self.peers.len()))
            }
        }
    }

    /// Whether a request waits, or there is no range yet.
    fn is_waiting(&self) -> bool {
        self.lacks_range() || !self.waiting.is_empty()
    }

    /// Whether there is no range yet that this node may use.
    fn lacks_range(&self) -> bool {
        let without = self.agent.ring().is_undecided() || self.proposed.is_some();
        self.foreign.is_none() && without
    }

    /// Handles what has arrived, if the disk is idle. `targets` are where the mesh looks for
    /// others.
    pub(crate) fn advance(&mut self, now: Duration, targets: impl FnOnce() -> Vec<TargetView>) {
        if self.lacks_range() {
            self.listed = other_nodes(&targets());
        }
        self.process_if_idle(now);
        if self.owners_changed && self.owners_due <= now {
            self.owners_changed = false;
            let pause = OWNERS_PAUSE.max(crate::pace(self.peers.len()));
            self.owners_due = now + self.slowdown.scale(pause);
            self.outputs.push_back(Output::Owners(self.owners()));
        }
    }

    fn process_if_idle(&mut self, now: Duration) {
        match &self.disk {
            Disk::Loading | Disk::Storing(_) => {}
            Disk::Failed { retry_at } => {
                if *retry_at <= now || self.inbox.has_writes() {
                    self.disk = Disk::Loading;
                    self.outputs.push_back(Output::Load);
                } else {
                    self.answer_reads();
                }
            }
            Disk::Idle if self.foreign_ended() => {
                // What the kernel had at the start is out of date.
                self.config.live.clear();
                self.disk = Disk::Loading;
                self.outputs.push_back(Output::Load);
            }
            Disk::Idle => {
                let due = self.agent_due().is_some_and(|due| due <= now);
                let retries = self.is_waiting() && self.retry_due <= now;
                let has_news = self.news_due().is_some_and(|due| due <= now);
                if due || retries || has_news {
                    self.process(now);
                }
            }
        }
    }

    /// Handles a batch of inputs, and writes what has changed.
    fn process(&mut self, now: Duration) {
        (self.processed, self.retry_due) = (now, now + RETRY_INTERVAL);
        self.agent.set_clock(self.clock.unix_ms(now));
        self.agent.set_roaming(self.roaming.clone());
        self.agent.set_slowdown(self.slowdown.factor());
        let inbox = self.inbox.take();
        let peers = inbox.peers.into_iter();
        let (gone, here): (Vec<_>, Vec<_>) = peers.partition(|(_, id)| id.is_none());
        self.update_peers(here, now);
        if self.foreign.is_none() {
            self.agent.note_blocks(inbox.blocks, now);
            for name in inbox.neighbours {
                self.agent.handle(ipam::Input::Neighbour(name), now);
            }
            for (from, id, payload) in inbox.gossip {
                // A message may arrive before its sender counts as reachable.
                self.owners_changed |= self.peers.insert(from.clone(), id) != Some(id);
                let gossip = ipam::Input::Gossip { from, payload };
                self.agent.handle(gossip, now);
            }
        }
        // Afterwards, because a node that leaves gives its addresses away first.
        self.update_peers(gone, now);
        if self.foreign.is_none() {
            if self.agent_due().is_some_and(|due| due <= now) {
                self.agent.handle(ipam::Input::Timeout, now);
            }
            self.start_range_if_due(now);
        }
        let mut answers = Vec::new();
        for (ticket, request) in inbox.requests {
            self.carry_out(ticket, request, &mut answers, now);
        }
        self.serve_waiting(&mut answers, now);
        self.count_foreign();
        self.settle(answers, now);
    }

    /// Handles changes of who is reachable.
    fn update_peers(&mut self, changes: Vec<(PeerName, Option<PeerId>)>, now: Duration) {
        for (name, id) in changes {
            self.owners_changed |= match id {
                Some(id) => self.peers.insert(name.clone(), id) != Some(id),
                None => self.peers.remove(&name).is_some(),
            };
            if self.foreign.is_none() {
                let input = match id {
                    Some(_) => ipam::Input::Reachable(name),
                    None => ipam::Input::Unreachable(name),
                };
                self.agent.handle(input, now);
            }
        }
    }
}
