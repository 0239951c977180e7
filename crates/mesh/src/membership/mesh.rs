//! The mesh state machine.
//!
//! [`Mesh`] joins its parts. Each owns its state and reads what all of them share, [`Core`]:
//!
//! | part | |
//! | --- | --- |
//! | [`Dialler`] | what to dial, and when |
//! | [`Exchange`] | spreads the entries of all nodes |
//! | [`Transport`] | carries gossip |
//! | [`OwnEntry`] | writes this node's entry |
//!
//! The submodules have the rules that need several parts: `connections` (messages and disconnects),
//! `handshake`, `admission` (who is a member), `signing` (the operator's changes of that), `policies`
//! (those of the admin), `entries` (accepting entries), `presence` (peers that come and go) and
//! `leaving`.

mod admission;
mod connections;
mod entries;
mod handshake;
mod leaving;
mod policies;
mod presence;
mod signing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use wire::link::canonical;
use wire::membership::Groups;
use wire::{PeerId, PeerName, Trouble};

use super::condition::Condition;
use super::config::{Config, KnownNode, Timing};
use super::connection::ConnId;
use super::core::{Core, Timer};
use super::counters::Counters;
use super::dial::{DialError, TargetView};
use super::dialler::Dialler;
use super::entry::{EncodedEntry, Entry};
use super::exchange::Exchange;
use super::members::Members;
use super::own_entry::OwnEntry;
use super::peer::PeerView;
use super::statement::Statement;
use super::target::Target;
use super::transport::Transport;
use super::{names, refusals};
use crate::links::{LinkChange, PeerUpdate, Reach};
use crate::noise::ChannelError;
use crate::slowdown::Slowdown;
use admission::AdmissionState;
pub use policies::MAX_POLICIES;
pub use signing::{MemberChange, MemberError};

/// An event for [`Mesh::handle`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// A connection was accepted. The driver numbers these.
    Accepted {
        /// A [`ConnId::Accepted`] that was never used before.
        conn: ConnId,
        /// Address of the other end.
        remote: SocketAddr,
    },
    /// A dial succeeded.
    Dialled {
        /// The connection of [`Output::Dial`].
        conn: ConnId,
        /// Address of the other end.
        remote: SocketAddr,
    },
    /// A dial failed. Unless it is closed first, every [`Output::Dial`] is answered by this or
    /// [`Input::Dialled`] in bounded time.
    DialFailed {
        /// The connection of [`Output::Dial`].
        conn: ConnId,
        /// The cause.
        error: DialError,
    },
    /// The encryption handshake authenticated the other side's key. Comes before the connection's
    /// first bytes.
    Proven {
        /// The connection.
        conn: ConnId,
        /// The static public key.
        public: [u8; 32],
    },
    /// The encryption handshake failed.
    Unproven {
        /// Address of the other end.
        remote: SocketAddr,
        /// The cause.
        error: ChannelError,
    },
    /// Bytes arrived, in chunks of any size.
    Received {
        /// The connection.
        conn: ConnId,
        /// The bytes.
        bytes: Vec<u8>,
    },
    /// A connection was closed by the other side or by a limit of the driver.
    Closed {
        /// The connection.
        conn: ConnId,
        /// The cause, for the log.
        reason: String,
    },
    /// The password or allow list changed: dial all peers again that refused this node.
    RetryDials,
    /// Only these identities may be in the network; with None, all. A member list applies too.
    Admit(Option<BTreeSet<PeerId>>),
    /// The policies for all members, of at most [`MAX_POLICIES`] bytes. Only the admin signs them.
    Publish(Vec<u8>),
    /// The operator added a target.
    Connect(Target),
    /// The operator removed a target. A connection that it led to stays open.
    Forget(Target),
    /// The multicast groups that this node's pods have joined.
    Groups(Groups),
    /// The address blocks that this node owns, to be published in its entry.
    Blocks(Vec<u8>),
    /// Addresses of this node's interfaces, best first.
    Addresses(Vec<IpAddr>),
    /// Those of them that peers should use, whichever they have reached first.
    PreferredAddresses(Vec<IpAddr>),
    /// A data link changed.
    Link(LinkChange),
    /// The peers that this node reaches over sleeve, to be published in its entry.
    Reach(Reach),
    /// This node's sleeve address as peers observe it, to be published in its entry.
    SleeveSeen(Option<SocketAddr>),
    /// Sends gossip to one peer, or to all reachable ones.
    SendGossip {
        /// The receiver; None for all.
        to: Option<PeerId>,
        /// The component that the payload belongs to.
        channel: u8,
        /// The payload, at most [`MAX_GOSSIP`](crate::MAX_GOSSIP) bytes.
        payload: Vec<u8>,
    },
    /// Leaves the network: announces it to all peers, closes all connections, accepts none and
    /// forgets the targets. [`Input::Connect`] rejoins.
    Leave,
    /// The router stops: like [`Input::Leave`], but peers get no [`Output::Left`].
    Stop,
    /// Asks a neighbour for the entries of these nodes. Digests omit nodes that have left, so this
    /// finds the [`Output::Left`] that this node has missed.
    Inquire(Vec<PeerId>),
    /// The time of [`Mesh::poll_timeout`] has come.
    Timeout,
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Open a connection. Resolve a host name now, not earlier.
    Dial {
        /// The number of the new connection.
        conn: ConnId,
        /// The address or host name.
        target: Target,
        /// This node's own addresses. Skip them when the host name resolves to them.
        avoid: Vec<SocketAddr>,
    },
    /// Send bytes.
    Send {
        /// The connection.
        conn: ConnId,
        /// Whole messages.
        bytes: Vec<u8>,
        /// Whether this is forwarded gossip. It may be dropped when the connection's send queue is
        /// long, because its senders repair losses.
        cargo: bool,
    },
    /// Close a connection after sending what is queued. The mesh does not refer to it again.
    Close {
        /// The connection.
        conn: ConnId,
        /// The cause, for the log.
        reason: String,
    },
    /// What is known of a peer changed, for its data link and encryption session.
    Peer(PeerUpdate),
    /// A peer's multicast group membership changed. Peers whose membership is unknown, or that
    /// became unreachable, receive all multicast.
    Groups {
        /// The peer.
        id: PeerId,
        /// The groups that it has joined.
        groups: Groups,
    },
    /// The address blocks that a node owns, whether it is reachable or not. For several nodes
    /// with the same name, the blocks of all are reported together. They may be reported again.
    Blocks {
        /// Name of the node.
        name: PeerName,
        /// The blocks as the node encoded them.
        blocks: Vec<u8>,
    },
    /// Gossip reaches this peer from now on, directly or through other nodes. Earlier gossip may be
    /// lost. Of several nodes with the same name, only the first is reported.
    Reachable {
        /// Identity.
        id: PeerId,
        /// Name.
        name: PeerName,
    },
    /// Gossip to this peer is lost from now on.
    Unreachable {
        /// Identity.
        id: PeerId,
        /// The name that [`Output::Reachable`] reported.
        name: PeerName,
    },
    /// A node has left the network by [`Input::Leave`]. This node may never have met it.
    Left(PeerId),
    /// A node was lost while another one runs under its name, as after a reinstallation. This comes
    /// before the new one is [reachable](Output::Reachable), and may be repeated.
    NameTakenOver {
        /// The name.
        name: PeerName,
        /// The nodes with this name that still run.
        running: Vec<PeerId>,
    },
    /// A control connection with this peer was established. Follows [`Output::Reachable`].
    Connected {
        /// Identity.
        id: PeerId,
        /// Name.
        name: PeerName,
    },
    /// Gossip from a peer for another component.
    Gossip {
        /// Identity of the sender.
        from: PeerId,
        /// Name of the sender.
        name: PeerName,
        /// The component that the payload belongs to.
        channel: u8,
        /// The payload.
        payload: Vec<u8>,
    },
    /// Who may be in the network has changed. Store it for [`Config::members`].
    Members(Box<Members>),
    /// The admin has signed other policies. Store them for [`Config::policies`].
    Policies(Arc<Statement>),
    /// A node is no member any more. End all that carries its frames, at once.
    Excluded {
        /// Identity.
        id: PeerId,
        /// Name.
        name: PeerName,
        /// The targets that lead to it.
        targets: Vec<Target>,
    },
    /// A condition for the operator.
    Condition(ConditionChange),
}

/// A change in the list of active conditions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConditionChange {
    /// The condition is new, or its message changed.
    Raised(Condition),
    /// The condition was not observed for a while.
    Over(Condition),
}

/// Capacity that the empty output queue may keep.
const MANY_OUTPUTS: usize = 64;
/// Interval between removals of expired state.
const SWEEP: Duration = Duration::from_secs(60);

/// The mesh as one node sees it.
///
/// Call [`Mesh::poll_output`] after each [`Mesh::handle`] until it returns None.
#[derive(Debug)]
pub struct Mesh {
    core: Core,
    own: OwnEntry,
    dialler: Dialler,
    exchange: Exchange,
    transport: Transport,
    /// The timing without a slowdown.
    usual_timing: Timing,
    admission: AdmissionState,
}

impl Mesh {
    /// Creates a mesh that starts dialling its targets at `now`.
    pub fn new(mut config: Config, now: Duration) -> Self {
        let targets = std::mem::take(&mut config.targets);
        let remembered = std::mem::take(&mut config.remembered);
        let own = OwnEntry::new(&config, now);
        let mut mesh = Self {
            dialler: Dialler::new(config.me.id),
            exchange: Exchange::new(&config),
            transport: Transport::new(&config),
            usual_timing: config.timing.clone(),
            core: Core::new(config, own.draft().clone()),
            own,
            admission: AdmissionState::default(),
        };
        for target in targets {
            mesh.dialler.connect(&mut mesh.core, target, now);
        }
        for address in remembered {
            mesh.dialler.remember(&mut mesh.core, address, now);
        }
        mesh.begin_admission(now);
        Exchange::schedule_digest(&mut mesh.core, now);
        mesh.core.timers.set(Timer::Sweep, now + SWEEP);
        if !mesh.core.config.known.is_empty() {
            let at = now + mesh.core.config.timing.recall;
            mesh.core.timers.set(Timer::Recall, at);
        }
        if mesh.core.config.away {
            mesh.leave(true, now);
        }
        mesh
    }

    /// Follows this node's own delay.
    pub fn set_slowdown(&mut self, slowdown: Slowdown) {
        let timing = self.usual_timing.slowed(slowdown);
        self.exchange.requests.patience = timing.ask;
        self.transport.offers.fetches.patience = timing.ask;
        self.core.config.timing = timing;
    }

    /// Handles an input and all timers that are due.
    pub fn handle(&mut self, input: Input, now: Duration) {
        match input {
            Input::Accepted { conn, remote } => self.accepted(conn, canonical(remote), now),
            Input::Dialled { conn, remote } => {
                self.dialler
                    .dial_succeeded(&mut self.core, conn, canonical(remote), now)
            }
            Input::DialFailed { conn, error } => self.dial_failed(conn, &error, now),
            Input::Proven { conn, public } => {
                if let Some(connection) = self.core.neighbours.get_mut(conn) {
                    connection.proven = Some(public);
                }
            }
            Input::Unproven { remote, error } => {
                self.core.counters.refused += 1;
                refusals::raise(
                    &mut self.core,
                    remote,
                    error.code(),
                    &error.to_string(),
                    now,
                );
                self.dialler
                    .dial_back(&mut self.core, remote, error.code(), now);
            }
            Input::Received { conn, bytes } => self.received(conn, &bytes, now),
            Input::Closed { conn, reason } => self.connection_closed(conn, &reason, false, now),
            Input::RetryDials => self.dialler.dial_again(&mut self.core, now),
            Input::Admit(allowed) => self.allow(allowed, now),
            Input::Publish(content) => self.sign_policies(content, now),
            Input::Connect(target) => {
                self.come_back(now);
                self.dialler.connect(&mut self.core, target, now);
            }
            Input::Forget(target) => self.dialler.forget(&mut self.core, &target),
            Input::Groups(groups) => {
                self.own.draft_mut().groups = groups;
                self.own.changed_much(&mut self.core, now);
            }
            Input::Blocks(blocks) => {
                self.own.draft_mut().blocks = Some(blocks);
                self.own.changed_much(&mut self.core, now);
                let name = self.core.config.me.name.clone();
                names::resolve(&mut self.core, &self.own, &name, now);
            }
            Input::Addresses(own) => {
                if self.core.observed.set_own(own) {
                    self.own.changed(&mut self.core, now);
                    self.addresses_changed(now);
                }
            }
            Input::PreferredAddresses(preferred) => {
                self.core.observed.preferred = preferred;
                self.own.changed(&mut self.core, now);
            }
            Input::Link(change) => self.link_changed(&change, now),
            Input::Reach(reach) => {
                self.own.draft_mut().reach = reach;
                self.own.changed(&mut self.core, now);
            }
            Input::SleeveSeen(seen) => {
                self.own.draft_mut().sleeve_seen = seen;
                self.own.changed(&mut self.core, now);
            }
            Input::SendGossip {
                to,
                channel,
                payload,
            } => self
                .transport
                .send(&mut self.core, to, channel, payload, now),
            Input::Leave => self.leave(true, now),
            Input::Stop => self.leave(false, now),
            Input::Inquire(ids) => Exchange::inquire(&mut self.core, &ids),
            Input::Timeout => {}
        }
        self.inherit_admin(now);
        self.handle_reachability(now);
        while let Some(timer) = self.core.timers.pop_due(now) {
            match timer {
                Timer::Connection(conn) => self.connection_timer(conn, now),
                Timer::Peer(id) => self.peer_timer(id, now),
                Timer::Dial(candidate) => self.dialler.dial_due(&mut self.core, candidate, now),
                Timer::Choose => self.dialler.choose(&mut self.core, now),
                Timer::Flush => self.exchange.flush(&mut self.core, now),
                Timer::Answer => Exchange::send_queued(&mut self.core, now),
                Timer::Request => self.exchange.ask_others(&mut self.core, now),
                Timer::Fetch => self.transport.offers.fetch_from_others(&mut self.core, now),
                Timer::Publish => self.publish(now),
                Timer::Digest => Exchange::compare_digests(&mut self.core, now),
                Timer::Revive => self.dialler.revive(&mut self.core, now),
                Timer::Recall => self.recall(now),
                Timer::Hold => self.release(now),
                Timer::Sweep => self.sweep(now),
            }
            self.handle_reachability(now);
        }
        self.store_newcomers();
        while let Some(over) = self.core.conditions.take_over(now) {
            self.core
                .outputs
                .push_back(Output::Condition(ConditionChange::Over(over)));
        }
    }

    /// The next action for the driver.
    pub fn poll_output(&mut self) -> Option<Output> {
        let output = self.core.outputs.pop_front();
        if output.is_none() && self.core.outputs.capacity() > MANY_OUTPUTS {
            // A new node learns of all others at once. It never needs that much room again.
            self.core.outputs = VecDeque::new();
        }
        output
    }

    /// When [`Input::Timeout`] is due.
    pub fn poll_timeout(&self) -> Option<Duration> {
        [self.core.timers.next(), self.core.conditions.next()]
            .into_iter()
            .flatten()
            .min()
    }

    /// All peers, ordered by identity.
    pub fn peers(&self, now: Duration) -> Vec<PeerView> {
        let living = self
            .core
            .roster
            .iter()
            .filter(|(_, peer)| peer.gone.is_none());
        living.map(|(id, peer)| self.view(id, peer, now)).collect()
    }

    /// A peer, unless it was removed.
    pub fn peer(&self, id: PeerId, now: Duration) -> Option<PeerView> {
        let peer = self
            .core
            .roster
            .get(id)
            .filter(|peer| peer.gone.is_none())?;
        Some(self.view(id, peer, now))
    }

    /// Number of reachable nodes, including this one.
    pub const fn size(&self) -> usize {
        self.core.roster.size()
    }

    /// Whether gossip reaches a node with this name.
    pub fn reaches(&self, name: &PeerName) -> bool {
        let roster = &self.core.roster;
        roster
            .namesakes(name)
            .into_iter()
            .filter_map(|id| roster.get(id))
            .any(|peer| peer.is_reachable())
    }

    /// All targets that the operator added.
    pub fn targets(&self, now: Duration) -> Vec<TargetView> {
        self.dialler.targets(&self.core, now)
    }

    /// The node at each target, to save for the next start. A node that is off then cannot say
    /// which host names are its own. In Kubernetes, the Nodes say that.
    pub fn target_peers(&self) -> BTreeMap<Target, PeerId> {
        let targets = self.dialler.named();
        let targets = targets.filter(|_| self.core.config.stays_member);
        let with_peer =
            |target: &Target| Some((target.clone(), self.dialler.peer_at(&self.core, target)?));
        targets.filter_map(with_peer).collect()
    }

    /// Addresses of some peers, to save for the next start.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        let reachable = self
            .core
            .roster
            .after(self.core.me())
            .filter(|(_, peer)| peer.is_reachable());
        let first = reachable.filter_map(|(_, peer)| peer.entry.all_addresses().next());
        first.take(self.core.config.limits.remembered).collect()
    }

    /// The entries of all reachable nodes, this node's own first.
    pub fn entries(&self) -> impl Iterator<Item = &Arc<EncodedEntry>> {
        let reachable = self
            .core
            .roster
            .iter()
            .filter(|(_, peer)| peer.is_reachable());
        std::iter::once(self.core.roster.own()).chain(reachable.map(|(_, peer)| &peer.entry))
    }

    /// Why this node must not give out addresses: another running node has its identity, and is not
    /// known to have started later. One machine is a copy of the other.
    pub fn barred(&self) -> Option<&str> {
        let id = self.core.me().to_string();
        let message = self.core.conditions.message(Trouble::DuplicateIdentity, id);
        let other = self.own.other();
        message.filter(|_| other.is_none_or(|(run, _)| *run < self.core.config.me.run))
    }

    /// The running node that takes precedence for this node's name.
    pub fn name_holder(&self) -> Option<&Entry> {
        let namesakes = self
            .core
            .roster
            .namesakes(&self.core.config.me.name)
            .into_iter();
        let mut first = namesakes.filter(|id| {
            let peer = self.core.roster.get(*id);
            peer.is_some_and(|peer| !peer.shadowed && (peer.is_reachable() || peer.is_up()))
        });
        let first = first.next().filter(|_| self.core.muted)?;
        self.core.roster.entry(first).map(|entry| &***entry)
    }

    /// All nodes of the network that this one has met, for [`Config::known`].
    pub fn known(&self, now: Duration) -> Vec<KnownNode> {
        let living = self
            .core
            .roster
            .iter()
            .filter(|(_, peer)| peer.gone.is_none());
        let living = living.map(|(_, peer)| KnownNode {
            entry: Arc::clone(&peer.entry),
            idle: peer.idle(now),
        });
        // Until they are in the roster.
        let waiting = self.core.config.known.iter();
        let waiting = waiting.filter(|known| self.core.roster.get(known.entry.id).is_none());
        living.chain(waiting.cloned()).collect()
    }

    /// Peers with an established control connection.
    pub fn neighbours(&self) -> impl Iterator<Item = PeerId> {
        self.core.neighbours.iter().map(|(id, _)| id)
    }

    /// The active conditions.
    pub fn conditions(&self, now: Duration) -> Vec<Condition> {
        self.core.conditions.list(now)
    }

    /// Counters since the start.
    pub const fn counters(&self) -> Counters {
        self.core.counters
    }

    /// Whether a known node or a target has this address. Changes of the last second may be
    /// missing.
    pub fn is_known_address(&mut self, address: IpAddr, now: Duration) -> bool {
        let peers = self.core.roster.iter().flat_map(|(_, peer)| {
            let entry = &peer.entry;
            let own = entry.addresses.iter().chain(&entry.interfaces);
            own.chain(&entry.sleeve_seen).copied()
        });
        let known = peers.chain(self.dialler.addresses());
        let known = known.map(|known| known.ip());
        self.core.neighbours.is_known_address(address, known, now)
    }

    /// Whether this node has left the network.
    pub fn has_left(&self) -> bool {
        self.core.has_left()
    }

    /// Whether another node answers on its mesh port, even if it refuses this node.
    pub fn is_answered(&self) -> bool {
        self.dialler.is_answered(&self.core)
    }

    /// The reason why a dialled node refused this node's password, if no control connection is
    /// open. Accepted connections do not count, since anyone can open one.
    pub fn password_refusal(&self) -> Option<&str> {
        self.dialler.password_refusal(&self.core)
    }

    /// Drops expired state.
    fn sweep(&mut self, now: Duration) {
        self.core.timers.set(Timer::Sweep, now + SWEEP);
        self.sweep_roster(now);
        self.report_exclusion(now);
        self.dialler.sweep(&self.core);
    }
}

#[cfg(test)]
mod tests;
