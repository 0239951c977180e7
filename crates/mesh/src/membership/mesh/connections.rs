//! Messages on connections, and disconnects.

use std::time::Duration;

use wire::{PeerId, Trouble};

use super::Mesh;
use crate::membership::connection::{ConnId, Phase};
use crate::membership::core::Timer;
use crate::membership::dial::DialError;
use crate::membership::exchange::Exchange;
use crate::membership::frame::{FrameError, MAX_MESSAGE};
use crate::membership::message::Message;
use crate::membership::transport::Transport;
use crate::membership::{needs, reports};
use crate::stream::{PreambleError, Refusal, RefusalCode};

/// How many times longer a handshake may take if the other side has proven the password.
const PROVEN_HANDSHAKE_FACTOR: u32 = 4;

impl Mesh {
    pub(super) fn received(&mut self, conn: ConnId, bytes: &[u8], now: Duration) {
        let Some(connection) = self.core.neighbours.get_mut(conn) else {
            return;
        };
        connection.hear(now, &self.core.config.timing);
        connection.deframer.push(bytes);
        // A message may close its own connection, so each one looks it up again.
        while let Some(connection) = self.core.neighbours.get_mut(conn) {
            if connection.held.is_some() {
                if connection.deframer.held() > MAX_MESSAGE {
                    let refusal = Refusal::new(RefusalCode::Malformed, "data before Welcome");
                    self.end(conn, &refusal, now);
                }
                break;
            }
            let established = connection.phase == Phase::Established;
            match connection.deframer.next_message(connection.stage()) {
                Ok(Some(message)) => self.message(conn, message, now),
                Ok(None) => break,
                // An established connection survives an invalid message (I5).
                Err(FrameError::Message { .. }) if established => self.core.counters.malformed += 1,
                Err(error) => self.unreadable(conn, &error, now),
            }
        }
    }

    /// Handles a message according to the phase of its connection.
    fn message(&mut self, conn: ConnId, message: Message, now: Duration) {
        let Some(connection) = self.core.neighbours.get_mut(conn) else {
            return;
        };
        match (connection.phase, message) {
            (Phase::Hello, Message::Hello(hello)) => self.hello(conn, hello, now),
            (Phase::Ready, Message::Ready) => self.ready(conn, now),
            (Phase::Welcome, Message::Welcome) => self.establish(conn, now),
            (_, Message::Refuse(refusal)) => self.refused(conn, &refusal, now),
            (_, Message::Credentials(theirs)) => self.credentials(conn, *theirs, now),
            (_, Message::Unknown(_)) => self.core.counters.unknown_messages += 1,
            (Phase::Established, message) => self.established_message(conn, message, now),
            (
                phase,
                message @ (Message::Hello(_)
                | Message::Ready
                | Message::Welcome
                | Message::Ping(_)
                | Message::Pong(_)
                | Message::Entries(_)
                | Message::Digest(_)
                | Message::Buckets(_)
                | Message::Versions { .. }
                | Message::Ask(_)
                | Message::Need(_)
                | Message::Parcel(_)
                | Message::Broadcast(_)
                | Message::Offer(_)
                | Message::Fetch(_)
                | Message::Policies(_)
                | Message::Doubt(_)),
            ) => {
                self.core.counters.malformed += 1;
                let text = format!("unexpected {} in phase {phase:?}", message.name());
                self.end(conn, &Refusal::new(RefusalCode::Malformed, &text), now);
            }
        }
    }

    /// Handles a message of an established connection. No content closes the connection (I5).
    fn established_message(&mut self, conn: ConnId, message: Message, now: Duration) {
        match message {
            Message::Ping(nonce) => self.core.send(conn, &Message::Pong(nonce)),
            Message::Pong(nonce) => {
                // The nonce is the time of the ping. A peer that forges it only falsifies its own
                // round-trip time.
                if let Some(connection) = self.core.neighbours.get_mut(conn) {
                    connection.rtt = now.checked_sub(Duration::from_micros(nonce));
                }
            }
            Message::Entries(updates) => self.entries_received(conn, updates, now),
            Message::Digest(total) => Exchange::digest(&mut self.core, conn, total),
            Message::Buckets(sums) => Exchange::buckets(&mut self.core, conn, &sums),
            Message::Versions { buckets, known } => {
                self.exchange
                    .versions(&mut self.core, conn, buckets, known, now)
            }
            Message::Ask(ids) => Exchange::entries_requested(&mut self.core, conn, ids, now),
            Message::Need(need) => needs::told(&mut self.core, conn, need, now),
            Message::Parcel(parcel) => self.transport.parcel(&mut self.core, conn, parcel, now),
            Message::Broadcast(broadcast) => {
                self.transport
                    .broadcast(&mut self.core, conn, broadcast, now)
            }
            Message::Offer(ids) => self.transport.offered(&mut self.core, conn, ids, now),
            Message::Fetch(ids) => {
                for id in ids {
                    self.transport.offers.serve(&mut self.core, conn, id);
                }
            }
            Message::Policies(bytes) => self.take_policies(conn, &bytes),
            Message::Doubt(doubt) => Transport::doubt(&mut self.core, conn, doubt, now),
            Message::Hello(_)
            | Message::Ready
            | Message::Welcome
            | Message::Refuse(_)
            | Message::Credentials(_)
            | Message::Unknown(_) => self.core.counters.malformed += 1,
        }
    }

    /// The stream is corrupt: closes this connection and nothing else (I5).
    fn unreadable(&mut self, conn: ConnId, error: &FrameError, now: Duration) {
        let code = match error {
            FrameError::Preamble(PreambleError::Version { .. }) => {
                self.core.counters.refused += 1;
                if let Some(remote) = self.core.neighbours.get(conn).and_then(|c| c.remote) {
                    let (who, reason) = (remote.to_string(), error.to_string());
                    self.core
                        .raise_refusal(Trouble::OtherVersion, remote.ip(), &who, &reason, now);
                }
                RefusalCode::Version
            }
            FrameError::Preamble(PreambleError::NotWeft(_))
            | FrameError::TooLarge { .. }
            | FrameError::Empty
            | FrameError::Message { .. } => {
                self.core.counters.malformed += 1;
                RefusalCode::Malformed
            }
        };
        self.end(conn, &Refusal::new(code, &error.to_string()), now);
    }

    /// Handles a connection's timer: handshake timeout, silence, ping, or a connection that neither
    /// side needs.
    pub(super) fn connection_timer(&mut self, conn: ConnId, now: Duration) {
        let timing = &self.core.config.timing;
        let Some(connection) = self.core.neighbours.get_mut(conn) else {
            return;
        };
        // A member that many nodes dial at once answers late, and another dial would only add work.
        let limit = connection.since + timing.handshake * PROVEN_HANDSHAKE_FACTOR;
        if connection.phase != Phase::Established && connection.proven.is_some() && now < limit {
            return self.core.timers.set(Timer::Connection(conn), limit);
        }
        if connection.phase != Phase::Established {
            self.core.counters.silent += 1;
            let waited = connection
                .proven
                .map_or(timing.handshake, |_| limit - connection.since);
            let text = format!("no handshake within {} s", waited.as_secs());
            return self.end(conn, &Refusal::new(RefusalCode::Silent, &text), now);
        }
        if now >= connection.heard + connection.patience {
            self.core.counters.silent += 1;
            let silence = now.saturating_sub(connection.heard).as_secs();
            let text = format!("control connection silent for {silence} s");
            return self.end(conn, &Refusal::new(RefusalCode::Silent, &text), now);
        }
        if now >= connection.next_ping {
            connection.next_ping = now + timing.ping;
            let nonce = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
            self.core.send(conn, &Message::Ping(nonce));
        }
        self.close_if_spare(conn, now);
        self.core.schedule_attention(conn);
    }

    /// Closes a connection that neither side has needed for a while, unless it is the only path to
    /// some node.
    fn close_if_spare(&mut self, conn: ConnId, now: Duration) {
        let Some(connection) = self.core.neighbours.get_mut(conn) else {
            return;
        };
        if connection.spare_at.is_none_or(|spare| now < spare) {
            return;
        }
        connection.spare_at = None;
        let peer = connection.hello.as_ref().map(|hello| hello.id);
        if peer.is_some_and(|id| self.core.roster.is_spare(id)) {
            self.core.counters.spared += 1;
            let text = "connection no longer needed";
            self.end(conn, &Refusal::new(RefusalCode::Spare, text), now);
        } else {
            needs::schedule(&mut self.core, conn, now);
        }
    }

    /// Makes room for one more connection by closing one that neither side needs.
    pub(super) fn make_connection_room(&mut self, now: Duration) -> bool {
        if self.core.neighbours.len() < self.core.config.limits.connections {
            return true;
        }
        let Some(conn) = self.core.neighbours.spare(&self.core.roster) else {
            return false;
        };
        self.core.counters.spared += 1;
        let text = "closed to make room for another connection";
        self.end(conn, &Refusal::new(RefusalCode::Spare, text), now);
        true
    }

    /// Sends a refusal and closes the connection.
    pub(super) fn end(&mut self, conn: ConnId, refusal: &Refusal, now: Duration) {
        self.core.send(conn, &Message::Refuse(refusal.clone()));
        self.core.close(conn, &refusal.text);
        self.connection_closed(conn, &refusal.text, refusal.code.is_lasting(), now);
    }

    /// Removes a closed connection. `lasting` means that the same refusal is expected for a long
    /// time.
    pub(super) fn connection_closed(
        &mut self,
        conn: ConnId,
        reason: &str,
        lasting: bool,
        now: Duration,
    ) {
        let Some(connection) = self.core.neighbours.remove(conn) else {
            return;
        };
        self.core.timers.cancel(&Timer::Connection(conn));
        self.exchange.closed(&mut self.core, conn, now);
        self.transport.offers.closed(&mut self.core, conn, now);
        if connection.phase == Phase::Dialling {
            self.dialler.dial_ended();
        }
        let spare = !connection.is_needed();
        let peer = connection.hello.map(|hello| hello.id);
        if let Some(candidate) = connection.candidate {
            self.dialler
                .attempt_failed(&mut self.core, &candidate, reason, lasting, now);
        }
        if let Some(id) = peer {
            if self.core.neighbours.of(id) == Some(conn) {
                let lived = now.saturating_sub(connection.since);
                self.control_lost(id, reason, lived, spare, now);
                self.dialler
                    .dial_elsewhere(&mut self.core, id, connection.remote, now);
            } else {
                self.dialler.schedule_peer(&mut self.core, id, now);
                self.dialler.retry_targets(&mut self.core, id, now);
            }
        }
        self.dialler.dial_waiting(&mut self.core, now);
    }

    /// Handles the loss of the established connection with a peer.
    fn control_lost(
        &mut self,
        id: PeerId,
        reason: &str,
        lived: Duration,
        spare: bool,
        now: Duration,
    ) {
        self.core.neighbours.disconnect(id);
        self.dialler.disconnected(&self.core, id, lived);
        self.core.roster.disconnect(id, now);
        if let Some(peer) = self
            .core
            .roster
            .get_mut(id)
            .filter(|peer| !peer.is_reachable())
        {
            peer.reason = Some(reason.into());
        }
        if spare && self.core.is_reachable(id) {
            self.own.changed(&mut self.core, now);
        } else if let Some(until) = self.dialler.await_return(&self.core, id, now) {
            // The peer's own entry has ended the routes through it.
            self.core.timers.bring_forward(Timer::Publish, until);
        } else {
            self.own.changed_much(&mut self.core, now);
        }
        self.core.schedule_choice(now);
        self.handle_reachability(now);
        let (entry, me) = (self.core.roster.entry(id), self.core.me());
        if entry.is_some_and(|entry| !entry.lists(me)) {
            // It is no longer behind, though it will never list this node.
            reports::facts(&mut self.core, id);
        }
        self.dialler.schedule_peer(&mut self.core, id, now);
        self.dialler.retry_targets(&mut self.core, id, now);
    }

    pub(super) fn dial_failed(&mut self, conn: ConnId, error: &DialError, now: Duration) {
        let candidate = self.dialler.dial_failed(&mut self.core, conn, error);
        if let (Some(candidate), DialError::Joining(_)) = (&candidate, error) {
            self.dialler.reset_backoff(candidate);
        }
        self.connection_closed(conn, &error.to_string(), false, now);
        if let (Some(candidate), DialError::OtherPassword(_)) = (candidate, error) {
            self.dialler.note_other_password(&candidate);
        }
    }
}
