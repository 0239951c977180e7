//! What all parts of the mesh share: the settings, the roster, the connections, timers and outputs.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

use wire::{PeerId, PeerName, Trouble};

use super::condition::Conditions;
use super::config::Config;
use super::connection::ConnId;
use super::counters::Counters;
use super::dial::Candidate;
use super::entry::{EncodedEntry, Entry};
use super::frame::emit;
use super::mesh::{ConditionChange, Output};
use super::message::Message;
use super::neighbours::Neighbours;
use super::observed::ObservedAddresses;
use super::peer::Peer;
use super::roster::Roster;
use crate::rng::SplitMix64;
use crate::stream::preamble;
use crate::timers::Timers;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// Handshake timeout, keep-alive or silence on a connection.
    Connection(ConnId),
    /// A peer has been unreachable for [`Timing::settle`](crate::Timing::settle) or longer.
    Peer(PeerId),
    Dial(Candidate),
    /// Choose neighbours again.
    Choose,
    /// Announce changed entries.
    Flush,
    /// Send the entries that peers requested.
    Answer,
    /// A requested entry has not arrived: request it from another peer.
    Request,
    /// An offered broadcast has not arrived: fetch it from another peer.
    Fetch,
    /// Publish this node's entry.
    Publish,
    /// Compare the roster with a neighbour's.
    Digest,
    /// Dial an unreachable peer.
    Revive,
    /// Nodes of before the restart that have not appeared are unreachable.
    Recall,
    /// Stop holding handshakes.
    Hold,
    /// Drop expired state.
    Sweep,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) config: Config,
    pub(crate) rng: SplitMix64,
    pub(crate) timers: Timers<Timer>,
    pub(crate) roster: Roster,
    pub(crate) observed: ObservedAddresses,
    pub(crate) neighbours: Neighbours,
    /// Whether another node with the same name takes precedence: this one neither sends nor
    /// delivers gossip, so that peers do not confuse the two.
    pub(crate) muted: bool,
    pub(crate) conditions: Conditions,
    pub(crate) counters: Counters,
    pub(crate) outputs: VecDeque<Output>,
}

impl Core {
    /// `own` is the first version of this node's entry.
    pub(crate) fn new(mut config: Config, own: Entry) -> Self {
        let own = EncodedEntry::sign(own, &mut config.signer);
        Self {
            rng: SplitMix64::new(config.seed),
            timers: Timers::default(),
            roster: Roster::new(own),
            observed: ObservedAddresses::default(),
            neighbours: Neighbours::new(&config.limits),
            muted: false,
            conditions: Conditions::new(config.limits.conditions, config.timing.condition),
            counters: Counters::default(),
            outputs: VecDeque::new(),
            config,
        }
    }

    pub(crate) fn me(&self) -> PeerId {
        self.config.me.id
    }

    /// Whether this node has left the network.
    pub(crate) fn has_left(&self) -> bool {
        self.roster.own().left
    }

    /// Whether a peer is known and has not been removed.
    pub(crate) fn is_known(&self, id: PeerId) -> bool {
        self.roster.get(id).is_some_and(|peer| peer.gone.is_none())
    }

    pub(crate) fn is_reachable(&self, id: PeerId) -> bool {
        self.roster.get(id).is_some_and(Peer::is_reachable)
    }

    /// Whether a peer answers probes. Reports of other nodes do not end such a link (I5).
    pub(crate) fn answers(&self, id: PeerId) -> bool {
        self.roster.get(id).is_some_and(Peer::is_up)
    }

    /// Whether a node is reachable or answers probes. True for this node.
    pub(crate) fn is_heard_of(&self, id: PeerId) -> bool {
        id == self.me() || self.is_reachable(id) || self.answers(id)
    }

    /// The name of a node, including this one.
    pub(crate) fn name_of(&self, id: PeerId) -> Option<PeerName> {
        self.roster.entry(id).map(|entry| entry.name.clone())
    }

    /// The connection that leads to a node.
    pub(crate) fn next_conn(&self, to: PeerId) -> Option<ConnId> {
        let direct = self.neighbours.of(to);
        direct.or_else(|| self.neighbours.of(self.roster.next_hop(to)?))
    }

    /// Scales a delay down in networks of fewer than a hundred nodes. They are in no danger of a
    /// message storm and should converge at once.
    pub(crate) fn scaled(&self, span: Duration) -> Duration {
        let percent = u32::try_from(self.roster.len().clamp(1, 100)).unwrap_or(100);
        span * percent / 100
    }

    /// Scales a delay with the number of nodes, where `span` is for a hundred. For actions that
    /// each node performs and all nodes hear of, so that their total rate stays constant.
    pub(crate) fn shared(&self, span: Duration) -> Duration {
        let nodes = u32::try_from(self.roster.len().max(1)).unwrap_or(u32::MAX);
        span * nodes / 100
    }

    /// Signs and stores this node's entry.
    pub(crate) fn set_own(&mut self, entry: Entry) {
        let entry = EncodedEntry::sign(entry, &mut self.config.signer);
        self.roster.set_own(entry);
    }

    pub(crate) fn send(&mut self, conn: ConnId, message: &Message) {
        let mut bytes = Vec::new();
        emit(message, &mut bytes);
        let cargo = message.is_cargo();
        self.outputs.push_back(Output::Send { conn, bytes, cargo });
    }

    /// Sends the preamble, any credentials, and the Hello, which includes the observed address of
    /// the other side.
    pub(crate) fn send_hello(
        &mut self,
        conn: ConnId,
        remote: std::net::SocketAddr,
        is_target: bool,
    ) {
        let mut hello = self.config.me.clone();
        (hello.seen, hello.is_target) = (Some(remote), is_target);
        let mut bytes = preamble().to_vec();
        if let Some(credentials) = self.config.members.credentials(self.me()) {
            emit(&Message::Credentials(Box::new(credentials)), &mut bytes);
        }
        emit(&Message::Hello(Box::new(hello)), &mut bytes);
        let cargo = false;
        self.outputs.push_back(Output::Send { conn, bytes, cargo });
    }

    /// Lets a neighbour compare its roster with this node's.
    pub(crate) fn send_digest(&mut self, conn: ConnId) {
        self.send(conn, &Message::Digest(self.roster.total()));
    }

    pub(crate) fn close(&mut self, conn: ConnId, reason: &str) {
        let reason = reason.to_owned();
        self.outputs.push_back(Output::Close { conn, reason });
    }

    pub(crate) fn raise(&mut self, kind: Trouble, subject: String, message: String, now: Duration) {
        self.record(kind, subject, (message, String::new()), now);
    }

    /// Raises a condition about the node `who`, which refuses this one or is refused.
    pub(crate) fn raise_refusal(
        &mut self,
        kind: Trouble,
        address: IpAddr,
        who: &str,
        reason: &str,
        now: Duration,
    ) {
        let texts = (format!("{who}: {reason}"), reason.to_owned());
        self.record(kind, address.to_string(), texts, now);
    }

    fn record(&mut self, kind: Trouble, subject: String, texts: (String, String), now: Duration) {
        let (raised, evicted) = self.conditions.raise(kind, subject, texts, now);
        let evicted = evicted.map(ConditionChange::Over);
        let changes = evicted
            .into_iter()
            .chain(raised.map(ConditionChange::Raised));
        self.outputs.extend(changes.map(Output::Condition));
    }

    pub(crate) fn end_condition(&mut self, kind: Trouble, subject: &str, now: Duration) {
        let over = self.conditions.end(kind, subject, now);
        let over = over.map(|over| Output::Condition(ConditionChange::Over(over)));
        self.outputs.extend(over);
    }

    /// Schedules a new choice of neighbours.
    pub(crate) fn schedule_choice(&mut self, now: Duration) {
        let wait = self.scaled(self.config.timing.flush);
        self.timers.bring_forward(Timer::Choose, now + wait);
    }

    pub(crate) fn schedule_attention(&mut self, conn: ConnId) {
        if let Some(connection) = self.neighbours.get(conn) {
            self.timers
                .set(Timer::Connection(conn), connection.deadline());
        }
    }

    /// Finds out quickly whether the other side of a connection is still running.
    pub(crate) fn probe(&mut self, conn: ConnId, now: Duration) {
        let Some(connection) = self.neighbours.get_mut(conn) else {
            return;
        };
        // A slow line needs time for the ping, and for TCP to repeat it twice.
        let wait = self
            .config
            .timing
            .probe
            .max(connection.rtt.unwrap_or_default() * 8);
        let patience = now.saturating_sub(connection.heard) + wait;
        if connection.patience > patience {
            connection.patience = patience;
            connection.next_ping = now;
            self.schedule_attention(conn);
        }
    }
}
