//! The handshake of a control connection.
//!
//! ```text
//! smaller identity                       larger identity
//!        | -------------- Hello ------------->  |   sent by both at once
//!        | <------------- Hello --------------  |
//!        | <------------- Ready --------------  |   accepted
//!        | ------------- Welcome ------------>  |   connection established
//! ```
//!
//! Either side may refuse instead and give the reason. Only the smaller identity sends Welcome, so
//! two simultaneous dials end in one connection, the same on both sides.

use std::net::SocketAddr;
use std::time::Duration;

use wire::{PeerId, Trouble};

use super::{Mesh, Output};
use crate::membership::condition::COPY_REMEDY;
use crate::membership::connection::{ConnId, Phase};
use crate::membership::core::Timer;
use crate::membership::exchange::Exchange;
use crate::membership::hello::Hello;
use crate::membership::message::Message;
use crate::membership::{names, refusals, reports};
use crate::noise::Fingerprint;
use crate::stream::{MAX_INSTEAD, Refusal, RefusalCode};

/// Why a Hello is refused, and the condition to raise for the operator.
struct Objection {
    refusal: Refusal,
    condition: Option<(Trouble, String)>,
}

impl Objection {
    fn new(code: RefusalCode, text: &str) -> Self {
        Self {
            refusal: Refusal::new(code, text),
            condition: None,
        }
    }

    fn about(mut self, kind: Trouble, subject: &impl ToString) -> Self {
        self.condition = Some((kind, subject.to_string()));
        self
    }
}

impl Mesh {
    pub(super) fn accepted(&mut self, conn: ConnId, remote: SocketAddr, now: Duration) {
        self.core.counters.accepted += 1;
        self.core.send_hello(conn, remote, false);
        if self.core.has_left() {
            // The connection was never stored, so closing it needs nothing else.
            let refusal = Refusal::new(RefusalCode::Leaving, "this node has left the network");
            return self.end(conn, &refusal, now);
        }
        let known = self.is_known_address(remote.ip(), now);
        if let Some(oldest) = self.core.neighbours.accept(conn, remote, known, now) {
            self.core.counters.refused_busy += 1;
            let refusal = Refusal::new(RefusalCode::Busy, "too many connections, try again later");
            self.end(oldest, &refusal, now);
        }
        self.core.timers.set(
            Timer::Connection(conn),
            now + self.core.config.timing.handshake,
        );
    }

    /// Handles the other side's Hello.
    pub(super) fn hello(&mut self, conn: ConnId, hello: Box<Hello>, now: Duration) {
        let Some(remote) = self.core.neighbours.get(conn).and_then(|c| c.remote) else {
            return;
        };
        if let Err(objection) = self.check_hello(conn, &hello, remote) {
            if objection.refusal.code == RefusalCode::Myself {
                self.dialler.dialled_self(&mut self.core, conn, now);
            } else if hello.id == self.core.me() {
                let place = format!("node {} at {}", hello.name, remote.ip());
                self.own.note_other(hello.run, place);
                self.own.raise_copy(&mut self.core, now);
                self.core.counters.refused += 1;
                return self.end(conn, &objection.refusal, now);
            }
            return self.refuse_hello(conn, objection, now);
        }
        if let Err(refusal) = self.check_member(conn, &hello) {
            return self.end(conn, &refusal, now);
        }
        if self.must_hold(&hello, now) {
            if let Some(connection) = self.core.neighbours.get_mut(conn) {
                connection.held = Some(hello);
            }
            return;
        }
        let id = hello.id;
        if matches!(conn, ConnId::Dialled(_)) && self.is_connected(id, hello.run) {
            // A second address of a connected node. Accepted connections are not refused for this,
            // because the other side may have lost the old one.
            self.dialler
                .attempt_succeeded(&mut self.core, conn, id, now);
            let text = format!("already connected to {}", hello.name);
            return self.end(conn, &Refusal::new(RefusalCode::Replaced, &text), now);
        }
        self.note_observed_address(conn, &hello, now);
        if let Err(refusal) = self.admit(conn, id, now) {
            return self.end(conn, &refusal, now);
        }
        let i_choose = self.core.config.me.id < id;
        if let Some(connection) = self.core.neighbours.get_mut(conn) {
            connection.hello = Some(hello);
            connection.phase = if i_choose {
                Phase::Ready
            } else {
                Phase::Welcome
            };
        }
        if !i_choose {
            self.core.send(conn, &Message::Ready);
        }
    }

    /// Applies the connection limit, unless this node has dialled or the peer is a neighbour.
    fn admit(&mut self, conn: ConnId, id: PeerId, now: Duration) -> Result<(), Refusal> {
        let mine = matches!(conn, ConnId::Dialled(_)) || self.core.neighbours.contains(id);
        if mine || self.make_connection_room(now) {
            return Ok(());
        }
        self.core.counters.refused_full += 1;
        let text = format!(
            "node {} has reached its limit of {} control connections (--conn-limit)",
            self.core.config.me.name, self.core.config.limits.connections
        );
        Err(Refusal {
            instead: self.instead(),
            ..Refusal::new(RefusalCode::Busy, &text)
        })
    }

    /// The other side accepts this node. With the smaller identity, this node decides.
    pub(super) fn ready(&mut self, conn: ConnId, now: Duration) {
        let Some(connection) = self.core.neighbours.get(conn) else {
            return;
        };
        let (Some(hello), Some(remote)) = (connection.hello.clone(), connection.remote) else {
            return;
        };
        // An entry with a conflicting identity may have arrived since the Hello.
        if let Err(objection) = self.check_hello(conn, &hello, remote) {
            return self.refuse_hello(conn, objection, now);
        }
        self.core.send(conn, &Message::Welcome);
        self.establish(conn, now);
    }

    /// Puts a connection into use.
    pub(super) fn establish(&mut self, conn: ConnId, now: Duration) {
        let connection = self.core.neighbours.get(conn);
        let Some(hello) = connection.and_then(|connection| connection.hello.clone()) else {
            return;
        };
        let id = hello.id;
        // Another handshake may have taken the last place since the Hello.
        if let Err(refusal) = self.admit(conn, id, now) {
            return self.end(conn, &refusal, now);
        }
        if self.core.roster.get(id).is_none() && !self.make_room(now) {
            self.core.counters.refused_busy += 1;
            let refusal = Refusal::new(RefusalCode::Busy, "peer table full");
            return self.end(conn, &refusal, now);
        }
        let Some(connection) = self.core.neighbours.get_mut(conn) else {
            return;
        };
        connection.phase = Phase::Established;
        connection.since = now;
        connection.hear(now, &self.core.config.timing);
        // A random start spreads the pings of many connections.
        connection.next_ping = now + self.core.rng.up_to(self.core.config.timing.ping);
        self.core.counters.established += 1;
        refusals::end(&mut self.core, conn, id, now);
        self.core.schedule_attention(conn);
        self.dialler
            .attempt_succeeded(&mut self.core, conn, id, now);
        self.adopt(conn, &hello, now);
    }

    /// Makes this the peer's connection and closes the previous one.
    fn adopt(&mut self, conn: ConnId, hello: &Hello, now: Duration) {
        let id = hello.id;
        if let Some(old) = self.core.neighbours.establish(id, conn) {
            self.core.counters.replaced += 1;
            let origin = |conn| {
                let connection = self.core.neighbours.get(conn)?;
                Some((connection.hello.as_ref()?.run, connection.remote?.ip()))
            };
            // The peer takes `Replaced` as a sign of a copy. A slow one may have given up the new
            // connection already, so it cannot know that this was its own.
            let code = match origin(old) == origin(conn) {
                true => RefusalCode::Spare,
                false => RefusalCode::Replaced,
            };
            let refusal = Refusal::new(code, "replaced by a newer connection");
            self.end(old, &refusal, now);
        }
        self.dialler.connected(&mut self.core, id);
        self.own.changed(&mut self.core, now);
        self.core.schedule_choice(now);
        // The peer's address may have changed.
        reports::facts(&mut self.core, id);
        self.dialler.dial_remembered_once_more(&mut self.core, now);
        let holder = names::holder(&self.core, &hello.name, id);
        if let Some(holder) = holder.filter(|holder| *holder != self.core.me()) {
            // The holder may be the same machine with its previous key.
            self.transport.spread_doubt(&mut self.core, holder, now);
        }
        if self.core.config.stays_member || self.members().list().is_some() {
            self.send_credentials(conn, now);
        }
        let i_choose = self.core.me() < id;
        // 0.4.0 offers broadcasts only to a neighbour that has sent an offer.
        self.core.send(conn, &Message::Offer(Vec::new()));
        Exchange::begin(&mut self.core, conn, i_choose, now);
    }

    /// Handles the first entry that a new neighbour sends of itself.
    pub(super) fn introduced(&mut self, conn: ConnId, id: PeerId, now: Duration) {
        let Some(connection) = self.core.neighbours.get_mut(conn) else {
            return;
        };
        let hello = connection.hello.as_ref();
        let itself = hello.is_some_and(|hello| hello.id == id);
        if !itself || std::mem::replace(&mut connection.introduced, true) {
            return;
        }
        // Otherwise the connection is reported together with the peer.
        let was_reported = reports::is_reported(&self.core, id);
        self.core.roster.connect(id, now);
        self.own.changed(&mut self.core, now);
        self.own.publish_sole_link(&mut self.core, id, now);
        self.handle_reachability(now);
        if let Some(name) = self
            .core
            .name_of(id)
            .filter(|_| was_reported && reports::is_reported(&self.core, id))
        {
            self.core.outputs.push_back(Output::Connected { id, name });
        }
    }

    /// Notes the address under which the other side sees this node.
    fn note_observed_address(&mut self, conn: ConnId, hello: &Hello, now: Duration) {
        let Some(seen) = hello.seen else { return };
        let (address, reached) = match conn {
            ConnId::Accepted(_) => (seen, true),
            ConnId::Dialled(_) if self.core.config.me.control_port == 0 => return,
            ConnId::Dialled(_) => {
                let port = self.core.config.me.control_port;
                (SocketAddr::new(seen.ip(), port), false)
            }
        };
        let is_target = hello.is_target || self.dialler.has_dialled_target(&self.core, conn);
        let has_new_family = is_target && self.core.observed.note_target(address.ip());
        if self.core.observed.note(address, reached, now) || has_new_family {
            if self.core.roster.own().addresses.is_empty() {
                // Only neighbours know this node's address so far.
                self.own.changed_much(&mut self.core, now);
            } else {
                self.own.changed(&mut self.core, now);
            }
        }
    }

    /// The other side refuses this node, or closes the connection with a reason.
    pub(super) fn refused(&mut self, conn: ConnId, refusal: &Refusal, now: Duration) {
        let Some(connection) = self.core.neighbours.get(conn) else {
            return;
        };
        if refusal.code == RefusalCode::Leaving {
            return self.peer_leaving(conn, now);
        }
        let remote = connection
            .remote
            .map_or_else(String::new, |remote| remote.to_string());
        let dialled = matches!(conn, ConnId::Dialled(_));
        if connection.phase != Phase::Established {
            self.core.counters.refused_by_peer += 1;
        }
        // This node has no newer connection with the peer, so another one has its identity.
        let peer = connection.hello.as_ref().map(|hello| hello.id);
        let current = peer.filter(|id| self.core.neighbours.of(*id) == Some(conn));
        let pushed_out_by = current.filter(|id| {
            refusal.code == RefusalCode::Replaced && !self.core.neighbours.is_pending(*id)
        });
        let candidate = connection.candidate.clone();
        let from = connection.remote;
        let is_copied = pushed_out_by.is_some_and(|by| self.own.pushed_out(by, now));
        if is_copied || refusal.code == RefusalCode::Identity {
            self.own.raise_copy(&mut self.core, now);
            // The other node gets this one's entry only while it is newer. So a node that knows the
            // other raises its version faster.
            if self.own.other().is_some() || self.core.rng.below(2) == 0 {
                self.exceed(self.core.roster.own().version);
            }
        }
        if let Some(remote) = from {
            let reason = format!("refuses this node: {refusal}");
            refusals::raise(&mut self.core, remote, refusal.code, &reason, now);
            if !dialled {
                self.dialler
                    .dial_back(&mut self.core, remote, refusal.code, now);
            }
        }
        let me = &self.core.config.me;
        let about = match refusal.code {
            RefusalCode::Name => Some((Trouble::DuplicateName, me.name.to_string())),
            RefusalCode::Network => Some((Trouble::OtherNetwork, remote.clone())),
            // Raised above.
            RefusalCode::Identity
            | RefusalCode::Version
            | RefusalCode::Plain
            | RefusalCode::Password
            | RefusalCode::NotAllowed
            | RefusalCode::Outsider
            | RefusalCode::Voucher
            | RefusalCode::Joining
            | RefusalCode::Myself
            | RefusalCode::Busy
            | RefusalCode::Malformed
            | RefusalCode::Replaced
            | RefusalCode::Silent
            | RefusalCode::Leaving
            | RefusalCode::Spare
            | RefusalCode::Other(_) => None,
        };
        if let Some((kind, subject)) = about {
            let message = format!("{remote} refuses this node: {refusal}");
            self.core.raise(kind, subject, message, now);
        }
        let reason = format!("refused by {remote}: {refusal}");
        self.core.close(conn, &reason);
        self.connection_closed(conn, &reason, refusal.code.is_lasting(), now);
        let other_password = refusal.code.condition() == Some(Trouble::OtherPassword);
        if let Some(candidate) = candidate.filter(|_| other_password) {
            self.dialler.note_other_password(&candidate);
        }
        if dialled && self.core.config.discovery {
            for address in &refusal.instead {
                self.dialler.remember(&mut self.core, *address, now);
            }
        }
    }

    fn peer_leaving(&mut self, conn: ConnId, now: Duration) {
        let connection = self.core.neighbours.get(conn);
        let connection = connection.filter(|connection| connection.phase == Phase::Established);
        let entry = connection.and_then(|one| self.core.roster.entry(one.hello.as_ref()?.id));
        let member = entry.filter(|entry| !entry.left).map(|entry| entry.id);
        let reason = match member.is_some() {
            true => "its router was stopped, or its host shut down",
            false => "peer left the network",
        };
        self.core.close(conn, "peer is leaving");
        self.connection_closed(conn, reason, false, now);
        if let Some(id) = member {
            self.member_stopped(id, now);
        }
    }

    /// Checks a Hello for conflicts with this node's settings and the known peers.
    fn check_hello(
        &self,
        conn: ConnId,
        hello: &Hello,
        remote: SocketAddr,
    ) -> Result<(), Objection> {
        let me = &self.core.config.me;
        let (name, id) = (&hello.name, hello.id);
        if id == me.id && hello.run == me.run {
            return Err(Objection::new(RefusalCode::Myself, "connected to itself"));
        }
        let known_key = self.core.roster.get(id).map(|peer| peer.entry.public_key);
        if id == me.id || known_key.is_some_and(|key| key != hello.public_key) {
            let text = format!(
                "node {name} at {remote} has the identity {id} of another node: one is a copy of \
                 the other. {COPY_REMEDY}"
            );
            return Err(
                Objection::new(RefusalCode::Identity, &text).about(Trouble::DuplicateIdentity, &id)
            );
        }
        let proven = self.core.neighbours.get(conn).and_then(|c| c.proven);
        if proven.is_some_and(|key| key != hello.public_key || Fingerprint::of(&key).id() != id) {
            let text = format!(
                "node {name} at {remote} claims the identity {id}, which does not match its key"
            );
            return Err(Objection::new(RefusalCode::Identity, &text));
        }
        if hello.vni != me.vni {
            let text = format!(
                "node {name} at {remote} is on VNI {}, node {} on VNI {}: give them the same --vni",
                hello.vni, me.name, me.vni
            );
            return Err(
                Objection::new(RefusalCode::Network, &text).about(Trouble::OtherNetwork, name)
            );
        }
        Ok(())
    }

    /// Refuses a node. Raises a condition if the operator has to fix the cause.
    fn refuse_hello(&mut self, conn: ConnId, objection: Objection, now: Duration) {
        let Objection { refusal, condition } = objection;
        if let Some((kind, subject)) = condition {
            self.core.counters.refused += 1;
            self.core.raise(kind, subject, refusal.text.clone(), now);
        }
        self.end(conn, &refusal, now);
    }

    fn is_connected(&self, id: PeerId, run: u64) -> bool {
        let connection = self.core.neighbours.connection_of(id);
        let hello = connection.and_then(|connection| connection.hello.as_ref());
        hello.is_some_and(|hello| hello.run == run)
    }

    /// Addresses of some other nodes, for a peer that is refused because this node is full.
    fn instead(&mut self) -> Vec<SocketAddr> {
        let all: Vec<_> = self
            .core
            .roster
            .iter()
            .filter(|(_, peer)| peer.is_reachable())
            .filter_map(|(_, peer)| peer.entry.all_addresses().next())
            .collect();
        let most = MAX_INSTEAD.min(all.len());
        let from = self.core.rng.below(all.len() as u64);
        let from = usize::try_from(from).unwrap_or(0);
        all.iter().cycle().skip(from).take(most).copied().collect()
    }
}
