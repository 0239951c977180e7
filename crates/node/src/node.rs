//! A node: its inputs, outputs and parts.

mod exchange;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipam::{AllocationKey, NodeBlock};
use mesh::links::{LinkChange, LinkConfig, LinkInput, LinkView, Links, PeerUpdate, ProbeToSend};
use mesh::noise::{SessionConfig, SessionKeys};
use mesh::{Entry, MemberChange, MemberError, Mesh, Slowdown};
use wire::membership::Groups;
use wire::{Link, Mac, OwnedRange, PathEnds, PeerId, PeerName};

use crate::addresses::{AddressConfig, Addresses, Answer, Batch, Request, Stored, Ticket};
use crate::announcements::{Announcements, Record};
use crate::clock::Clock;
use crate::error::RequestError;
use crate::groups::PodGroups;
use crate::joining::{JoinRequest, Joining};
use crate::links::LinkTable;
use crate::revisions::Revisions;
use crate::sessions::{PeerSessions, SessionEvent};
use crate::targets::{TargetChanges, Targets};

/// The gossip channel of the address pool.
pub const ADDRESS_CHANNEL: u8 = 1;
/// The gossip channel of records that nodes announce. Channel 2 and all others belong to the
/// caller.
pub const ANNOUNCEMENT_CHANNEL: u8 = 3;

/// The node's own requests. Callers choose other tickets.
const LEAVING: Ticket = Ticket(u64::MAX);
const FORGETTING: Ticket = Ticket(u64::MAX - 1);

/// Interval between checks for entries of removed nodes. Other nodes may still pass them on.
const REMOVALS: Duration = Duration::from_secs(10);

/// A node that is away for this long counts as removed if the address pool does not list it.
const UNLISTED: Duration = Duration::from_secs(24 * 3600);

/// Longest wait for a member list before stored peers are probed. Shorter than
/// [`mesh::Timing::recall`], after which the mesh has them.
const NAT_PEERS_DELAY: Duration = Duration::from_secs(5);

/// Settings of a node.
#[derive(Debug)]
pub struct Config {
    /// Settings of the mesh.
    pub mesh: mesh::Config,
    /// Settings of the address pool. Simulations of thousands of nodes have none.
    pub addresses: Option<AddressConfig>,
    /// Settings of the encryption sessions, if this node has a password.
    pub sessions: Option<SessionConfig>,
    /// Where to look for other nodes.
    pub targets: Targets,
    /// Settings of the links to peers. Without them, links are not probed.
    pub peer_links: Option<LinkConfig>,
    /// The links to VTEPs, and none to peers yet.
    pub links: LinkTable,
    /// The bridge's address. It stands behind the queries for the pods' multicast groups. Without
    /// it, the node wants all groups.
    pub bridge: Option<Mac>,
    /// Whether the node announces records. Simulations of thousands of nodes do not.
    pub announces: bool,
    /// The wall clock, in milliseconds since 1970.
    pub unix_ms: u64,
}

impl From<mesh::Config> for Config {
    /// A node that takes part in the mesh only.
    fn from(mesh: mesh::Config) -> Self {
        let port = mesh.me.vxlan_port;
        Self {
            mesh,
            addresses: None,
            sessions: None,
            targets: Targets::default(),
            peer_links: None,
            links: LinkTable::new(1500, port, [], [], Duration::ZERO),
            bridge: None,
            announces: false,
            unix_ms: 0,
        }
    }
}

/// An event for [`Node::handle`].
#[derive(Debug)]
pub enum Input {
    /// An event for the mesh: connections, targets, and gossip on other channels.
    Mesh(mesh::Input),
    /// An event for the links: probes, traffic, and changes of the underlay.
    Link(LinkInput),
    /// An event for the encryption sessions.
    Session(SessionEvent),
    /// All addresses of this machine. [`LinkInput::Addresses`] has those that others may reach.
    OwnAddresses(Vec<IpAddr>),
    /// The result of resolving a VTEP's name.
    Vtep {
        /// The name in the settings.
        name: String,
        /// Its address, or why that is unknown.
        resolved: Result<SocketAddr, String>,
    },
    /// IGMP and MLD messages of pods, as Ethernet frames.
    GroupMessages(Vec<Vec<u8>>),
    /// The pods were cut off from the router, so it may have missed such messages.
    PodsReopened,
    /// The answer to [`Output::Reinstalled`].
    MayLink(PeerId),
    /// All records that this node announces. Until the first, peers keep those of the last run.
    Announce(BTreeSet<Vec<u8>>),
    /// A peer's records that the caller has kept from its last run. They are fetched again unless
    /// they are exact. The peer is [away](Output::Away) until [`Output::Announced`].
    Recall(PeerId, PeerName, Vec<Record>),
    /// The links that the last router has handed over. They go on without the mesh.
    Inherit(Vec<Link>),
    /// A request to the address pool. [`Output::Answer`] answers it.
    Request(Ticket, Request),
    /// A request to join or leave the network. [`Output::Answer`] answers it.
    Join(Ticket, JoinRequest),
    /// The caller of a request has given up.
    Cancelled(Ticket),
    /// The result of [`Output::StoreTargets`].
    TargetsStored(Result<(), RequestError>),
    /// The result of [`Output::Load`].
    Loaded(Result<Stored, RequestError>),
    /// The result of [`Output::Store`]. After an error, the batch may be on disk or not.
    Stored(Result<(), RequestError>),
    /// The wall clock, in milliseconds since 1970. It may have been set.
    Clock(u64),
    /// How late the caller handles this node's timers.
    Slowdown(Slowdown),
    /// The time of [`Node::poll_timeout`] has come.
    Timeout,
}

/// An action for the caller.
#[derive(Debug)]
pub enum Output {
    /// An action or a report of the mesh. The node keeps [`Peer`](mesh::Output::Peer),
    /// [`Blocks`](mesh::Output::Blocks), [`Left`](mesh::Output::Left),
    /// [`NameTakenOver`](mesh::Output::NameTakenOver), [`Connected`](mesh::Output::Connected) and
    /// the gossip on its own channels.
    Mesh(mesh::Output),
    /// Send a probe in the encapsulation that frames use.
    Probe(ProbeToSend),
    /// Send a handshake message of the encryption sessions.
    Handshake {
        /// The receiver.
        to: PeerId,
        /// Its path, to the peer or a relay.
        ends: PathEnds,
        /// The message without the sleeve header.
        message: Vec<u8>,
    },
    /// Send an empty encrypted frame, which tells the peer that this node has the key.
    ConfirmKey {
        /// The receiver.
        to: PeerId,
        /// Its path, to the peer or a relay.
        ends: PathEnds,
    },
    /// The keys for frames of a peer have changed.
    Keys {
        /// The peer.
        id: PeerId,
        /// All current keys.
        keys: SessionKeys,
    },
    /// Frames take other links now: those of [`Node::links`].
    Links,
    /// What has changed, for the log.
    Link(LinkChange),
    /// Send these frames to this node's pods.
    ToPods([Vec<u8>; 2]),
    /// The multicast groups that this node's pods have joined have changed.
    PodGroups(Groups),
    /// The owners of all addresses have changed.
    Owners(Vec<OwnedRange>),
    /// This node has these blocks of addresses. Record them where they survive a lost disk.
    Blocks(Vec<NodeBlock>),
    /// The records that a peer announces have changed, or the peer is back.
    Announced {
        /// Identity.
        id: PeerId,
        /// Name.
        name: PeerName,
        /// All its records; none if the peer has left or was removed.
        records: Vec<Record>,
    },
    /// A peer's router has stopped or is unreachable. Its records stay valid.
    Away(PeerId),
    /// The records that have just ended were those of this peer's former identity. It gets no link
    /// until [`Input::MayLink`] says that no rule has them any more.
    Reinstalled(PeerId),
    /// Read the state of the address pool.
    Load,
    /// Write a batch of changes to the state of the address pool, and sync.
    Store(Batch),
    /// Write the operator's changes of the targets, and sync.
    StoreTargets(TargetChanges),
    /// The address pool has written its first batch and answers requests, or could not.
    Started(Result<(), RequestError>),
    /// The answer to a request. Everything that it rests on is on disk.
    Answer(Ticket, Result<Answer, RequestError>),
}

/// A node. See the crate's documentation.
#[derive(Debug)]
pub struct Node {
    mesh: Mesh,
    joining: Joining,
    addresses: Option<Addresses>,
    sessions: Option<PeerSessions>,
    peer_links: Option<Links>,
    links: LinkTable,
    links_changed: bool,
    /// Peers whose link was last passed on with a test pending. Its result is passed on too. Other
    /// changes of a reason are not, because they never end on a lossy path.
    untested: BTreeSet<PeerId>,
    groups: Option<PodGroups>,
    announcements: Option<Announcements>,
    removals_checked: Duration,
    /// When to probe the stored peers behind a NAT, at the latest.
    nat_peers_due: Option<Duration>,
    /// The reinstalled peers whose links wait for [`Input::MayLink`].
    deferred_links: BTreeMap<PeerId, PeerUpdate>,
    revisions: Revisions,
    outputs: VecDeque<Output>,
}

impl Node {
    /// Starts a node. Poll its outputs afterwards.
    ///
    /// # Errors
    /// The range of addresses is invalid.
    pub fn start(mut config: Config, now: Duration) -> Result<Self, RequestError> {
        config.mesh.away |= config.targets.has_left();
        config.mesh.targets.extend(config.targets.all());
        let clock = Clock::new(config.unix_ms, now);
        let seed = config.mesh.seed;
        let addresses = config.addresses;
        let addresses = addresses.map(|addresses| Addresses::new(addresses, clock, now));
        let mut mesh = Mesh::new(config.mesh, now);
        if let Some(links) = &config.peer_links {
            mesh.handle(mesh::Input::Addresses(links.addresses.clone()), now);
        }
        let mut node = Self {
            mesh,
            joining: Joining::new(config.targets),
            addresses: addresses.transpose()?,
            sessions: config
                .sessions
                .map(|sessions| PeerSessions::new(sessions, now)),
            peer_links: config.peer_links.map(Links::new),
            links: config.links,
            // VTEPs have links from the start.
            links_changed: true,
            untested: BTreeSet::new(),
            groups: config.bridge.map(|bridge| PodGroups::new(bridge, now)),
            announcements: config.announces.then(|| Announcements::new(seed, now)),
            removals_checked: now,
            nat_peers_due: None,
            deferred_links: BTreeMap::new(),
            revisions: Revisions::default(),
            outputs: VecDeque::new(),
        };
        node.exchange(now);
        Ok(node)
    }

    /// Handles an input. Then poll the outputs.
    pub fn handle(&mut self, input: Input, now: Duration) {
        match input {
            Input::Mesh(mesh::Input::Leave) => self.leave(now),
            Input::Mesh(input) => self.mesh.handle(input, now),
            Input::Link(input) => self.handle_link_input(input, now),
            Input::OwnAddresses(own) => {
                self.with_announcements(Announcements::moved);
                self.links.set_own(own);
                self.revisions.note_all();
                self.links_changed = true;
            }
            Input::Vtep { name, resolved } => {
                self.links_changed |= self.links.vtep_resolved(&name, resolved, now);
            }
            Input::PodsReopened => self.groups.iter_mut().for_each(|all| all.relearn(now)),
            Input::MayLink(id) => {
                if let Some(update) = self.deferred_links.remove(&id)
                    && let Some(links) = &mut self.peer_links
                {
                    links.update_peer(update, now);
                }
            }
            Input::GroupMessages(frames) => {
                if let Some(groups) = &mut self.groups {
                    groups.handle(&frames, now);
                }
            }
            Input::Session(event) => {
                if let Some(sessions) = &mut self.sessions {
                    sessions.handle(event, now);
                }
            }
            Input::Join(ticket, request) => self.joining.request(ticket, request),
            Input::TargetsStored(result) => {
                let dialled = self.mesh.targets(now).into_iter();
                let dialled = dialled.map(|view| view.target).collect();
                self.joining.stored(result, &dialled);
            }
            Input::Slowdown(slowdown) => {
                self.mesh.set_slowdown(slowdown);
                self.with_addresses(|addresses| addresses.set_slowdown(slowdown));
                self.with_announcements(|all| all.set_slowdown(slowdown));
                self.peer_links
                    .iter_mut()
                    .for_each(|links| links.set_slowdown(slowdown));
                self.sessions
                    .iter_mut()
                    .for_each(|all| all.set_slowdown(slowdown));
            }
            Input::Timeout => {}
            Input::Announce(records) => self.with_announcements(|all| all.set_own(records)),
            Input::Recall(id, name, records) => self.recall(id, name, records, now),
            Input::Inherit(links) => self.inherit(&links, now),
            Input::Request(ticket, request) => self.request(ticket, request),
            Input::Cancelled(ticket) => {
                self.joining.cancel(ticket);
                self.with_addresses(|addresses| addresses.cancel(ticket));
            }
            Input::Loaded(result) => self.with_addresses(|pool| pool.loaded(result, now)),
            Input::Stored(result) => self.with_addresses(|pool| pool.stored(result, now)),
            Input::Clock(unix_ms) => {
                self.with_addresses(|pool| pool.set_clock(Clock::new(unix_ms, now)));
                if now >= self.removals_checked + REMOVALS {
                    self.end_removed(now);
                }
            }
        }
        // After every input, because a flood of inputs leaves the caller no time for a timeout.
        if self.mesh.poll_timeout().is_some_and(|due| due <= now) {
            self.mesh.handle(mesh::Input::Timeout, now);
        }
        let is_due = |due: &mut Duration| *due <= now || !self.mesh.is_holding();
        if self.nat_peers_due.take_if(is_due).is_some() {
            self.probe_stored_peers(&[], now);
        }
        if let Some(links) = &mut self.peer_links
            && links.poll_timeout().is_some_and(|due| due <= now)
        {
            links.handle(LinkInput::Timeout, now);
        }
        if let Some(sessions) = &mut self.sessions {
            sessions.timeout(now);
        }
        self.with_announcements(|all| all.timeout(now));
        self.exchange(now);
    }

    /// Changes who is a member. Then poll the outputs.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub fn change_members(
        &mut self,
        change: MemberChange,
        now: Duration,
    ) -> Result<(), MemberError> {
        self.mesh.change_members(change, now)?;
        self.exchange(now);
        Ok(())
    }

    fn recall(&mut self, id: PeerId, name: PeerName, records: Vec<Record>, now: Duration) {
        self.with_announcements(|all| all.recall(id, name, records, now));
        if self.mesh.has_left() {
            self.with_announcements(Announcements::end_all);
        }
    }

    fn inherit(&mut self, inherited: &[Link], now: Duration) {
        // After a boot, one of them may have been removed meanwhile.
        if inherited.is_empty() && self.mesh.is_holding() {
            self.nat_peers_due = Some(now + NAT_PEERS_DELAY);
        } else {
            self.probe_stored_peers(inherited, now);
        }
    }

    fn probe_stored_peers(&mut self, inherited: &[Link], now: Duration) {
        let inherited: BTreeMap<_, _> = inherited.iter().map(|link| (link.peer, link)).collect();
        for (id, facts) in self.mesh.stored_facts() {
            let link = inherited.get(&Some(id)).copied();
            // The mesh cannot dial a peer behind a NAT, so its link counts even if it was down.
            let is_wanted = link.is_some() || facts.sleeve_seen.is_some();
            if !is_wanted || self.mesh.peer(id, now).is_some() {
                continue;
            }
            if let Some(sessions) = &mut self.sessions {
                sessions.set_peer(id, Some(facts.public_key), now);
            }
            if let Some(links) = &mut self.peer_links {
                links.inherit(id, facts, link, now);
            }
        }
    }

    fn leave(&mut self, now: Duration) {
        self.mesh.handle(mesh::Input::Leave, now);
        self.with_announcements(Announcements::end_all);
    }

    fn handle_link_input(&mut self, input: LinkInput, now: Duration) {
        if let LinkInput::UnderlayMtu(mtu) = &input {
            self.links.set_underlay_mtu(*mtu);
            self.revisions.note_all();
            self.links_changed = true;
        }
        if let LinkInput::Addresses(own) = &input {
            self.mesh.handle(mesh::Input::Addresses(own.clone()), now);
        }
        if let Some(links) = &mut self.peer_links {
            links.handle(input, now);
        }
    }

    fn request(&mut self, ticket: Ticket, request: Request) {
        if let Request::Allocate { key, .. } = &request
            && let Some(why) = self.cannot_allocate(key)
        {
            let answer = Err(RequestError::NameInUse(why));
            return self.outputs.push_back(Output::Answer(ticket, answer));
        }
        let removed = match &request {
            Request::Remove { name, .. } | Request::ResetPool(name) => std::slice::from_ref(name),
            Request::RemoveAll { names, .. } => names,
            _ => &[],
        };
        for name in removed {
            if !self.mesh.reaches(name) {
                // Other nodes may not know yet that it is gone. The operator says so.
                self.with_addresses(|pool| pool.unreachable(name.clone()));
            }
        }
        self.with_addresses(|pool| pool.request(ticket, request));
    }

    /// Why this node must not allocate a new address: another one has its identity, or its name and
    /// the same block, and takes precedence. One of them was cloned from the other, or both started
    /// alone, since the block follows from the name.
    fn cannot_allocate(&self, key: &AllocationKey) -> Option<String> {
        let agent = self.addresses.as_ref()?.agent();
        if !agent.allocator().lookup(key).is_empty() {
            return None;
        }
        if let Some(why) = self.mesh.barred() {
            return Some(why.to_owned());
        }
        let other = self.mesh.name_holder()?;
        let blocks = |entry: &Entry| {
            let blocks = entry.blocks.as_deref().map(NodeBlock::decode_all);
            blocks.and_then(Result::ok).unwrap_or_default()
        };
        let (own, theirs) = (blocks(self.mesh.entries().next()?), blocks(other));
        let shared = |own: &NodeBlock| {
            let mut theirs = theirs.iter();
            theirs.any(|other| {
                own.range.first() <= other.range.last() && other.range.first() <= own.range.last()
            })
        };
        own.iter().any(shared).then(|| {
            let name = &other.name;
            let place = other.all_addresses().next();
            let place = place.map_or_else(String::new, |at| format!(" at {}", at.ip()));
            format!(
                "the node{place} has the name {name} too, and allocates the same addresses: give \
                 this node another --name"
            )
        })
    }

    /// Calls the address pool, if there is one.
    fn with_addresses(&mut self, call: impl FnOnce(&mut Addresses)) {
        if let Some(addresses) = &mut self.addresses {
            call(addresses);
        }
    }

    /// Ends the records, entries and links of nodes that were removed.
    fn end_removed(&mut self, now: Duration) {
        self.removals_checked = now;
        let Some(pool) = &self.addresses else {
            return;
        };
        if let Some(all) = &mut self.announcements {
            all.end_removed(|name| pool.is_removed(name));
        }
        let is_removed =
            |name: &_, away| pool.is_removed(name) || (away >= UNLISTED && pool.is_unlisted(name));
        self.mesh.end_removed(is_removed, now);
    }

    /// Calls the announcements, if this node takes part in them.
    fn with_announcements(&mut self, call: impl FnOnce(&mut Announcements)) {
        if let Some(announcements) = &mut self.announcements {
            call(announcements);
        }
    }

    /// The next action for the caller.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When [`Input::Timeout`] is due.
    pub fn poll_timeout(&self) -> Option<Duration> {
        let addresses = self.addresses.as_ref();
        let sessions = self.sessions.as_ref();
        let announcements = self.announcements.as_ref();
        [
            self.mesh.poll_timeout(),
            self.nat_peers_due,
            self.peer_links.as_ref().and_then(Links::poll_timeout),
            addresses.and_then(Addresses::poll_timeout),
            sessions.and_then(PeerSessions::poll_timeout),
            self.groups.as_ref().map(PodGroups::poll_timeout),
            announcements.and_then(Announcements::poll_timeout),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Where this node looks for others.
    pub fn targets(&self) -> &Targets {
        self.joining.targets()
    }

    /// The links that frames take.
    pub fn links(&self) -> &LinkTable {
        &self.links
    }

    /// The links to peers as probes see them, by identity. None if links are not probed.
    pub fn peer_links(&self, now: Duration) -> Vec<LinkView> {
        let links = self.peer_links.as_ref();
        links.map_or_else(Vec::new, |links| links.views(now))
    }

    /// The state machine of those links.
    pub const fn probed_links(&self) -> Option<&Links> {
        self.peer_links.as_ref()
    }

    /// Which peers have changed.
    pub const fn revisions(&self) -> &Revisions {
        &self.revisions
    }

    /// The mesh.
    pub fn mesh(&self) -> &Mesh {
        &self.mesh
    }

    /// Whether a known node or a target has this address, see [`Mesh::is_known_address`].
    pub fn is_known_address(&mut self, address: IpAddr, now: Duration) -> bool {
        self.mesh.is_known_address(address, now)
    }

    /// The address pool.
    pub fn addresses(&self) -> Option<&Addresses> {
        self.addresses.as_ref()
    }

    /// The number of peers whose announcements were dropped because too many peers were away.
    pub fn announcements_evicted(&self) -> u64 {
        let announcements = self.announcements.as_ref();
        announcements.map_or(0, Announcements::evicted)
    }

    /// The encryption sessions.
    pub fn sessions(&self) -> Option<&PeerSessions> {
        self.sessions.as_ref()
    }
}
