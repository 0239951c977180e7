//! One node's part in address management: the ring, the allocator and the messages to other nodes.
//!
//! The agent is a state machine without clock, socket or disk. Messages and time go into
//! [`Agent::handle`], and messages to send come out of [`Agent::poll_output`]. Before the caller
//! sends them, it must persist the state ([`Agent::take_unsaved`], [`Agent::drain_changes`]).
//! Messages may be lost, repeated or reordered.
//!
//! # Who may allocate
//!
//! Each node has *blocks* of addresses that no other node uses (`block`). It can allocate from them
//! at any time. The rest of the range is the *pool*, and each node owns parts of it. A node
//! allocates from its parts once it is *admitted*, that is, once another node has answered since
//! the start (`admission`).
//!
//! | module | topic |
//! | --- | --- |
//! | `donation` | nodes give parts of the pool to each other |
//! | `spread` | several nodes get a part of each subnet |
//! | `removal` | a successor takes over the parts of a removed node, after all live nodes confirmed |
//! | `expiry` | names that own nothing leave the roster |
//! | `quarantine` | addresses that another node's containers still use are not handed out |
//! | `meeting` | when two ranges meet, the older one wins |
//! | `named` | mesh entries name the blocks, so a hostile member cannot take one through the ring |
//! | `reset` | the pool is started again after a hostile member wrote into the ring |
//! | `contact` | which nodes are asked for missing state |
//! | `roaming` | nodes that are often off block nobody |
//! | `fixed` | a node hands out its former fixed addresses before it is admitted |
//! | `leave` | a node gives away its space before it leaves |

mod admission;
mod block;
mod contact;
mod donation;
mod exchange;
mod expiry;
mod fixed;
mod leave;
mod meeting;
mod message;
mod named;
mod quarantine;
mod removal;
mod reset;
mod roaming;
mod spread;
pub(crate) mod stand_in;
mod state;
#[cfg(test)]
mod tests;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use wire::PeerName;

use self::admission::Admission;
use self::block::Search;
use self::contact::{Inquiry, Peer};
use self::donation::Wants;
use self::fixed::Fixed;
pub use self::leave::HandedOver;
use self::message::Message;
use self::removal::Round;
pub use self::removal::{RemoveError, Removed};
pub use self::view::{AgentView, Notice, PeerSpace};
use crate::allocator::{AllocateError, Allocation, AllocationKey, Allocator, Change};
use crate::node_block::{NodeBlock, fixed_subnet};
use crate::range::Range;
use crate::range_id::RangeId;
use crate::range_set::RangeSet;
use crate::ring::{Claim, Delta, Ring};

/// Interval between retries of unanswered requests.
const REPEAT: Duration = Duration::from_secs(1);

/// Interval between digests, sent to one neighbour after the other. They repair what lost messages
/// left different. A digest and its answer take 1.5 KB, whatever the size of the cluster.
const REPAIR: Duration = Duration::from_secs(30);

/// After a start, peers have this long to tell a node of its removal, before it acts without them.
/// A container that waits for its address gives up after 8 s.
const START_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Most bytes of a delta in one message. The mesh carries 1 MiB.
const PART: usize = 1_000_000;

/// Settings of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct AgentSettings {
    /// Subnet for allocations that name none. `None` means the whole range. It must be a subnet
    /// that [`Agent::allocate`] accepts.
    pub default_subnet: Option<IpNet>,
    /// This node's blocks as recorded in the kernel, in case the state is lost.
    pub blocks: Vec<NodeBlock>,
    /// The blocks may have been freed while this node was away. They are not used until
    /// [`Agent::freed_up_to`] has been called.
    pub awaits_record: bool,
    /// This node is often off, and its mesh entry says so.
    pub roaming: bool,
    /// Whether this node hands out its former fixed addresses before it is admitted. That needs
    /// removals to be rare, so not where a program removes nodes.
    pub resumes_fixed: bool,
}

/// An event for the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// This node can now be reached, directly or through relays. Earlier messages may be lost.
    Reachable(PeerName),
    /// Messages to this node are lost from now on.
    Unreachable(PeerName),
    /// A new control connection to this node was established.
    Neighbour(PeerName),
    /// A message arrived.
    Gossip {
        /// Its sender.
        from: PeerName,
        /// The encoded message.
        payload: Vec<u8>,
    },
    /// The time returned by [`Agent::poll_timeout`] has come.
    Timeout,
}

/// A message to be sent.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Outgoing {
    /// The recipient. `None` means all reachable nodes.
    pub to: Option<PeerName>,
    /// The encoded message.
    pub payload: Vec<u8>,
}

/// Address management of one node. See the module documentation.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Agent {
    me: PeerName,
    settings: AgentSettings,
    /// The ring as it is gossiped. The allocator's ring also has the named blocks.
    ring: Ring,
    /// The addresses of the default subnet that the plan has in blocks.
    in_blocks: u128,
    allocator: Allocator,
    admission: Admission,
    /// Identity of the range that the ring divides.
    range: RangeId,
    /// Addresses that only this node uses, oldest first. Persisted before use. Messages of other
    /// nodes only add to them.
    blocks: Vec<NodeBlock>,
    /// The blocks are from a range that this node has left, and the new one does not record all of
    /// them yet.
    block_from_other_range: bool,
    /// Number of this node's latest block that was freed.
    freed: u32,
    awaits_record: bool,
    /// Blocks of other nodes, from their mesh entries.
    named: BTreeMap<PeerName, Vec<NodeBlock>>,
    peers: BTreeMap<PeerName, Peer>,
    /// Other nodes that are often off.
    roaming: BTreeSet<PeerName>,
    fixed: Fixed,
    /// Nodes that this node was asked to remove. It takes over their parts of the pool.
    removing: BTreeSet<PeerName>,
    /// Removed nodes whose machines are wiped. This node also takes over their blocks.
    forgetting: BTreeSet<PeerName>,
    /// Taken-over space that is not confirmed yet.
    round: Round,
    /// Addresses of this node that containers of other nodes use, by node.
    blocked: BTreeMap<PeerName, RangeSet>,
    /// Addresses of other nodes that containers here use, as last announced. `None`: unknown.
    announced_held: Option<RangeSet>,
    /// This node may have given away parts of its pool that it does not remember. It must claim the
    /// pool again.
    contested: bool,
    /// The latest incarnation of this node that was removed and after which it has claimed its
    /// space again.
    answered_gone: u32,
    wants: Wants,
    search: Search,
    /// All space was given away, and this node is about to leave.
    leaving: bool,
    /// The pool is not used before this time, after a reset.
    settling_until: Option<Duration>,
    /// Wall-clock time, if the clock is set.
    unix_ms: Option<u64>,
    outputs: VecDeque<Outgoing>,
    unsaved: bool,
    /// The safeguard that a test has disabled.
    #[cfg(test)]
    without: Option<tests::Without>,
    /// Number of blocks that this node gets in a small range, for tests.
    #[cfg(test)]
    block_limit: Option<usize>,
    /// The factor for the waits for answers.
    slowdown: u32,
    repeat_at: Option<Duration>,
    repair_at: Duration,
    started: Duration,
    /// The time of the last input.
    now: Duration,
    inquiry: Inquiry,
    /// The node that was last asked whether it still uses addresses of this node.
    recalled: Option<PeerName>,
    /// The last rejected message: its sender and the reason.
    refusal: Option<(PeerName, String)>,
    /// Number of rejected messages.
    refused: u64,
}

impl Agent {
    /// Starts from persisted data: the allocator with its ring, and [`Agent::state`]. On the first
    /// start, pass an undecided ring and no bytes.
    ///
    /// # Errors
    /// If the bytes are damaged.
    pub fn start(
        allocator: Allocator,
        state: &[u8],
        settings: AgentSettings,
        now: Duration,
    ) -> Result<Self, crate::DecodeError> {
        // A roaming node may not run for long.
        let first_repair = match settings.roaming {
            true => START_GRACE_PERIOD,
            false => REPAIR,
        };
        let mut agent = Self {
            me: allocator.me().clone(),
            awaits_record: settings.awaits_record,
            settings,
            ring: allocator.ring().clone(),
            in_blocks: 0,
            allocator,
            admission: Admission::Listening,
            range: RangeId::NONE,
            blocks: Vec::new(),
            block_from_other_range: false,
            freed: 0,
            named: BTreeMap::new(),
            peers: BTreeMap::new(),
            roaming: BTreeSet::new(),
            fixed: Fixed::default(),
            removing: BTreeSet::new(),
            forgetting: BTreeSet::new(),
            round: Round::default(),
            blocked: BTreeMap::new(),
            announced_held: Some(RangeSet::new()),
            contested: false,
            answered_gone: 0,
            wants: Wants::default(),
            search: Search::default(),
            leaving: false,
            settling_until: None,
            unix_ms: None,
            outputs: VecDeque::new(),
            unsaved: false,
            #[cfg(test)]
            without: None,
            #[cfg(test)]
            block_limit: None,
            slowdown: 1,
            repeat_at: Some(now + REPEAT),
            repair_at: now + first_repair,
            started: now,
            now,
            inquiry: Inquiry::default(),
            recalled: None,
            refusal: None,
            refused: 0,
        };
        agent.restore(state)?;
        agent.restore_blocks();
        agent.remember_used();
        agent.begin_incarnation();
        agent.ring_changed(now);
        Ok(agent)
    }

    /// Handles an event. Then poll the outputs.
    pub fn handle(&mut self, input: Input, now: Duration) {
        self.now = now;
        self.settle(now);
        match input {
            Input::Reachable(peer) => self.reachable(&peer, now),
            Input::Unreachable(peer) => self.unreachable(peer, now),
            Input::Neighbour(peer) => self.neighbour(&peer, now),
            Input::Gossip { from, payload } => match Message::decode(&payload) {
                // An unknown message type from a newer release.
                Ok((_, None)) => {}
                Ok((None, Some(_))) => self.refuse(&from, "no range identity".to_owned()),
                Ok((Some(range), Some(message))) => {
                    self.note_clock(&from, &payload);
                    self.receive(&from, range, message, now);
                }
                Err(error) => self.refuse(&from, error.to_string()),
            },
            Input::Timeout => self.tick(now),
        }
    }

    /// Multiplies the waits for answers, because this node is late itself. Each node that it asks
    /// meanwhile would tell all others.
    pub const fn set_slowdown(&mut self, factor: u32) {
        self.slowdown = factor;
    }

    /// When to call [`Agent::handle`] with [`Input::Timeout`].
    pub fn poll_timeout(&self) -> Duration {
        self.repeat_at
            .map_or(self.repair_at, |at| at.min(self.repair_at))
    }

    /// The next message to send. Persist all changes first.
    pub fn poll_output(&mut self) -> Option<Outgoing> {
        self.outputs.pop_front()
    }

    /// Whether [`Agent::ring`] or [`Agent::state`] changed since the last call. Persist both before
    /// sending outputs or answering requests.
    pub fn take_unsaved(&mut self) -> bool {
        std::mem::take(&mut self.unsaved)
    }

    /// Allocates an address, see [`Allocator::allocate`]. The default subnet applies if none is
    /// given. If there is no free space, the agent requests some: try again when messages have
    /// arrived.
    ///
    /// # Errors
    /// Those of the allocator, or the reason why this node has to wait.
    pub fn allocate(
        &mut self,
        key: &AllocationKey,
        subnet: Option<IpNet>,
        now: Duration,
    ) -> Result<IpNet, AllocateError> {
        if let Some(held) = self.lookup_in(key, subnet) {
            return Ok(held);
        }
        self.now = now;
        // The router keeps its addresses, and direct routes need them inside a block.
        if self.awaits_record && self.is_admitted() && key.is_of_router() {
            return Err(AllocateError::AwaitsRecord);
        }
        let subnet = subnet.unwrap_or(self.default_net());
        let last = fixed_subnet(self.default_net());
        let allocated = self.allocator.allocate_sparing(key, subnet, last, now);
        match &allocated {
            Ok(_) => {
                if self.needs_block() {
                    self.ask(now);
                    self.schedule(now);
                }
                self.request_reserve(now);
                if !subnet.contains(&self.default_net()) {
                    self.spread(subnet, now);
                }
            }
            Err(
                AllocateError::Full { .. }
                | AllocateError::NothingOwned { .. }
                | AllocateError::SubnetOfPeers { .. },
            ) if self.is_admitted() => {
                self.want(Range::of(subnet), now);
            }
            Err(_) => {}
        }
        allocated.map_err(|error| self.explained(error, subnet))
    }

    /// The address of `key` in a subnet, or in the default subnet or the whole range if none is
    /// given.
    pub fn lookup_in(&self, key: &AllocationKey, subnet: Option<IpNet>) -> Option<IpNet> {
        let default_net = subnet.unwrap_or(self.default_net());
        let held = self.allocator.lookup_in(key, Some(default_net));
        // An address from before the default subnet was set.
        held.or_else(|| self.allocator.lookup_in(key, subnet))
    }

    /// Allocates a given address, see [`Allocator::claim`]. If another node owns it, the agent
    /// requests it: try again when messages have arrived.
    ///
    /// # Errors
    /// Those of the allocator, or the reason why this node has to wait.
    pub fn claim(
        &mut self,
        key: &AllocationKey,
        subnet: Option<IpNet>,
        address: IpAddr,
        now: Duration,
    ) -> Result<IpNet, AllocateError> {
        let at = self.allocator.universe().number(address);
        let own = at.is_some_and(|at| self.own_ranges().any(|own| own.contains(at)));
        self.now = now;
        let resumed = at.filter(|at| !own && self.may_resume(*at));
        let has_one = self.lookup_in(key, subnet).is_some();
        if !has_one && !own && resumed.is_none() {
            self.admitted()?;
        }
        let doubted = at.filter(|at| has_one && self.fixed.resumed.contains(*at));
        if let Some(owner) = doubted.and_then(|at| self.plan().owner_of(at))
            && *owner != self.me
        {
            let owner = owner.clone();
            return Err(AllocateError::AddressOfPeer { address, owner });
        }
        let mut claimed = self.allocator.claim(key, subnet, address, now);
        if let (Err(AllocateError::AddressWithheld { .. }), Some(at)) = (&claimed, resumed) {
            let subnet = subnet.unwrap_or(self.allocator.universe().net());
            claimed = Ok(self.allocator.take(key, at, subnet));
            self.fixed.resumed.insert(Range::single(at));
            self.unsaved = true;
        }
        if let Some(at) = at.filter(|_| claimed.is_ok() && !has_one && !own) {
            self.remember_fixed(at);
        }
        if let (Err(AllocateError::AddressOfPeer { owner, .. }), Some(at)) = (&claimed, at) {
            if self.plan().claim(at).is_some_and(Claim::is_node_block) {
                return Err(AllocateError::AddressInBlock {
                    address,
                    owner: owner.clone(),
                    fixed: fixed_subnet(self.default_net()),
                });
            }
            self.want(Range::single(at), now);
        }
        let is_unconfirmed = at.is_some_and(|at| self.round.ranges.contains(at));
        claimed.map_err(|error| match error {
            AllocateError::AddressWithheld { .. } if is_unconfirmed => AllocateError::Unconfirmed {
                waiting: self.unacknowledged(),
            },
            error => self.explained(error, self.default_net()),
        })
    }

    /// See [`Allocator::release`].
    pub fn release(&mut self, key: &AllocationKey, now: Duration) -> Vec<IpNet> {
        let told = self.allocator.owned_elsewhere().next().is_some() || !self.blocked.is_empty();
        let released = self.allocator.release(key, now);
        if told {
            self.held_changed();
        }
        released
    }

    /// See [`Allocator::drain_changes`].
    pub fn drain_changes(&mut self) -> Vec<Change> {
        self.allocator.drain_changes()
    }

    /// See [`Allocator::undo`].
    pub fn undo(&mut self, changes: &[Change]) {
        self.allocator.undo(changes);
    }

    /// This node's name.
    pub fn me(&self) -> &PeerName {
        &self.me
    }

    /// The ring as it is gossiped. [`Agent::plan`] also has the named blocks.
    pub fn ring(&self) -> &Ring {
        &self.ring
    }

    /// Read access to the allocator.
    pub fn allocator(&self) -> &Allocator {
        &self.allocator
    }

    /// Addresses that can be handed out now.
    pub fn usable(&self) -> &RangeSet {
        self.allocator.free()
    }

    /// All addresses in use on this node.
    pub fn allocations(&self) -> Vec<Allocation> {
        let all = self.allocator.allocations();
        all.map(|(key, address)| Allocation {
            key: key.clone(),
            address,
        })
        .collect()
    }

    /// Number of messages that could not be decoded or merged.
    pub fn refused(&self) -> u64 {
        self.refused
    }

    /// Whether an allocation in the default subnet would succeed now.
    ///
    /// # Errors
    /// The error that the allocation would return.
    pub fn available(&self) -> Result<(), AllocateError> {
        let available = self.allocator.available(self.default_net());
        available.map_err(|error| self.explained(error, self.default_net()))
    }

    /// Records an address that a pod already has, whoever owns it. Returns false if it is in use
    /// here or outside the range.
    pub fn adopt(&mut self, key: &AllocationKey, address: IpAddr) -> bool {
        let adopted = self.allocator.adopt(key, address);
        if adopted {
            self.held_changed();
        }
        adopted
    }

    /// The container interface that uses an address on this node.
    pub fn user_of(&self, address: IpAddr) -> Option<AllocationKey> {
        let at = self.allocator.universe().number(address)?;
        self.allocator.user_of(at).cloned()
    }

    /// The subnet for allocations that name none.
    fn default_net(&self) -> IpNet {
        let universe = self.allocator.universe();
        self.settings.default_subnet.unwrap_or(universe.net())
    }

    fn take(&mut self, from: &PeerName, message: Message, now: Duration) {
        match message {
            Message::Sync {
                digest,
                incarnation,
                free,
            } => {
                self.note_free(from, free);
                self.answer(from, &digest, incarnation, now);
            }
            Message::Answer {
                delta,
                digest,
                incarnation,
                fresh,
                admitted,
                free,
            } => {
                self.note_free(from, free);
                self.inquiry.answered(from);
                if self.merge(from, &self.without_expired(delta), now) {
                    self.heard(from, incarnation, admitted, now);
                    // A fresh node syncs by itself. Pushing the ring here would send it from every
                    // peer at once.
                    if !fresh {
                        self.repair(from, &digest);
                    }
                }
                self.seek_admission(now);
            }
            Message::Update { delta, free } => {
                self.note_free(from, free);
                self.merge(from, &self.without_expired(delta), now);
            }
            Message::Request(request) => self.donate(from, &request, now),
            Message::Denied { free, .. } => self.denied(from, free, now),
            Message::Confirm {
                round,
                delta,
                roster,
            } => self.acknowledge(from, round, &delta, &roster, now),
            Message::Ack {
                round,
                delta,
                held,
                roster,
            } => {
                self.note_held(from, held);
                self.acknowledged(from, round, &delta, &roster, now);
            }
            Message::Held { held, incarnation } => {
                self.note_incarnation(from, incarnation, now);
                self.note_held(from, held);
            }
            Message::Recall => self.send_held(from),
        }
        self.ask(now);
    }

    fn tick(&mut self, now: Duration) {
        if self.repeat_at.is_some_and(|at| at <= now) {
            self.repeat_at = None;
            self.allocator.expire(now);
            // A roaming node may have gone off since it was asked.
            self.check_alone(now);
            self.finish_round(now);
            self.take_over_removed(now);
            self.seek_admission(now);
            for peer in self.unacknowledged() {
                self.ask_to_confirm(&peer);
            }
            self.tidy(now);
            self.request_reserve(now);
            if self.is_settling() {
                // Nodes that join the range later have missed the announcement.
                self.announce_held();
            }
        }
        if self.repair_at <= now {
            self.repair_at = now + REPAIR;
            self.expire_names(now);
            self.sync_next();
            self.forget_freed();
            self.hand_over_fixed(now);
            self.tidy(now);
            self.recall_next();
            if !self.held().is_empty() {
                self.announce_held();
            }
        }
        self.ask(now);
        self.schedule(now);
    }

    /// Schedules retries only while a request is pending, so that an idle cluster sends nothing.
    fn schedule(&mut self, now: Duration) {
        if self.repeat_at.is_none() && self.is_busy(now) {
            self.repeat_at = Some(now + REPEAT);
        }
    }

    fn is_busy(&self, now: Duration) -> bool {
        !self.is_admitted()
            || !self.round.ranges.is_empty()
            || !self.removed_owners().is_empty()
            || !self.wants.is_empty()
            || self.is_settling()
            || self.seeks_block(now)
    }

    fn send(&mut self, to: Option<&PeerName>, message: &Message) {
        let mut payload = message.encode(self.range);
        if let Some(unix_ms) = self.unix_ms {
            message::append_clock(&mut payload, unix_ms);
        }
        let to = to.cloned();
        self.outputs.push_back(Outgoing { to, payload });
    }

    fn send_update(&mut self, to: Option<&PeerName>, delta: &Delta) {
        let free = self.free();
        for part in exchange::parts(delta) {
            self.send(to, &Message::Update { delta: part, free });
        }
    }

    fn refuse(&mut self, from: &PeerName, why: String) {
        self.refused += 1;
        self.refusal = Some((from.clone(), why));
    }

    fn note_free(&mut self, from: &PeerName, free: u64) {
        self.peers.entry(from.clone()).or_default().free = Some(free);
    }

    /// Number of free addresses that other nodes may request. `u64::MAX` stands for more.
    fn free(&self) -> u64 {
        let free = if self.is_admitted() {
            self.allocator.free_pool().size()
        } else {
            0
        };
        u64::try_from(free).unwrap_or(u64::MAX)
    }
}
