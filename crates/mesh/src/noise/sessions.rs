//! Encryption sessions with all peers, as a state machine without I/O.
//!
//! A session is established when a frame needs one or when the other side starts a handshake, and
//! it is renewed while in use. Handshake messages may be lost, reordered or duplicated. An
//! initiation is repeated with new contents until it is answered. Its sequence number grows across
//! restarts, and a receiver drops initiations that are not newer than the last. If both sides start
//! at once, the one with the larger identity yields. A failed handshake only increments a counter.

mod attempts;
mod config;
mod counters;
mod exchange;
mod handshake;

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use snow::HandshakeState;
use wire::PeerId;

use super::cookie::{Addressee, Cookie, Gate};
use super::keys::{CipherChoice, FEATURES, SessionKeys};
use super::random::Entropy;
use super::secret::{Fingerprint, Psk, identity};
use super::slots::Slots;
use crate::bucket::Bucket;
use crate::slowdown::Slowdown;
use crate::timers::Timers;
use attempts::Attempts;
pub use config::{SessionConfig, SessionTiming};
pub use counters::SessionCounters;
pub use exchange::{Route, SessionInput, SessionOutput, SessionView};

/// The session state machine.
#[derive(Debug)]
pub struct Sessions {
    config: SessionConfig,
    slowdown: Slowdown,
    me: Addressee,
    offered: u8,
    peers: HashMap<PeerId, Peer>,
    gate: Gate,
    /// Limits repeated initiations. Without it, a node that is late with thousands of answers would
    /// spend all its time on replacing them.
    repeats: Bucket,
    entropy: Entropy,
    /// Sequence number of the last initiation.
    number: u64,
    timers: Timers<PeerId>,
    outputs: VecDeque<SessionOutput>,
    counters: SessionCounters,
}

#[derive(Debug)]
struct Peer {
    public: [u8; 32],
    addressee: Addressee,
    slots: Slots,
    /// The last epoch assigned to a decryption key.
    epoch: u16,
    /// Incarnation and sequence number of the newest initiation received.
    newest: Option<(u64, u64)>,
    pending: Option<Box<Pending>>,
    attempts: Attempts,
    cookie: Option<(Cookie, Duration)>,
    active: Option<Duration>,
    /// When a datagram was last decrypted, according to the reports.
    heard: Option<Duration>,
    mended: Option<Duration>,
}

/// An initiation without an answer yet.
#[derive(Debug)]
struct Pending {
    index: u32,
    epoch: u16,
    state: HandshakeState,
    mac1: [u8; 16],
    attempt: u32,
    again: Duration,
    until: Duration,
}

/// Repeated initiations per second that lead to no session.
const REPEATS: u32 = 100;

impl Sessions {
    /// Creates a state machine without sessions.
    pub fn new(config: SessionConfig, now: Duration) -> Self {
        let mut entropy = Entropy::new(config.seed);
        let ciphers = config.ciphers.iter().copied();
        let offered = ciphers
            .chain([CipherChoice::ChaCha20Poly1305])
            .fold(0, |set, cipher| set | cipher.bit());
        let offered = if config.features {
            offered | FEATURES
        } else {
            offered
        };
        Self {
            slowdown: Slowdown::NONE,
            me: Addressee::new(&config.secrets.public),
            offered,
            peers: HashMap::new(),
            gate: Gate::new(config.timing.initiations, &mut entropy, now),
            entropy,
            repeats: Bucket::new(REPEATS, REPEATS),
            number: 0,
            timers: Timers::default(),
            outputs: VecDeque::new(),
            counters: SessionCounters::default(),
            config,
        }
    }

    /// Handles an input.
    pub fn handle(&mut self, input: SessionInput<'_>, now: Duration) {
        match input {
            SessionInput::Peer { id, public } => self.peer(id, public),
            SessionInput::Gone(id) => self.gone(id),
            SessionInput::Want(id) => self.want(id, now),
            SessionInput::Lost(id) => self.lost(id, now),
            SessionInput::Used { id, epoch } => self.used(id, epoch, now),
            SessionInput::Active { id, sealed, opened } => self.active(id, sealed, opened, now),
            SessionInput::Received {
                from,
                origin,
                message,
            } => {
                self.received(from, origin, message, now);
            }
            SessionInput::Passwords(passwords) => self.passwords(passwords, now),
            SessionInput::Restored { start, seed } => self.restored(start, seed, now),
            SessionInput::Timeout => {
                while let Some(id) = self.timers.pop_due(now) {
                    self.due(id, now);
                }
            }
        }
    }

    /// Follows this node's own delay.
    pub const fn set_slowdown(&mut self, slowdown: Slowdown) {
        self.slowdown = slowdown;
    }

    /// The next action.
    pub fn poll_output(&mut self) -> Option<SessionOutput> {
        self.outputs.pop_front()
    }

    /// When [`SessionInput::Timeout`] is due.
    pub fn poll_timeout(&self) -> Option<Duration> {
        self.timers.next()
    }

    /// Counts since the start.
    pub fn counters(&self) -> SessionCounters {
        self.counters
    }

    /// The session that encrypts datagrams to a peer.
    pub fn view(&self, id: PeerId, now: Duration) -> Option<SessionView> {
        let session = self.peers.get(&id)?.slots.sealing(now)?;
        Some(SessionView {
            cipher: session.sealing.cipher,
            age: now.saturating_sub(session.began),
        })
    }

    fn peer(&mut self, id: PeerId, public: [u8; 32]) {
        // Reject a key that does not match the identity.
        if identity(&public) != id || id == self.config.id || !self.allows(&public) {
            return;
        }
        if !self.peers.contains_key(&id) && self.peers.len() < self.config.peers {
            let peer = self.new_peer(public);
            self.peers.insert(id, peer);
        }
    }

    fn new_peer(&mut self, public: [u8; 32]) -> Peer {
        Peer {
            public,
            addressee: Addressee::new(&public),
            slots: Slots::default(),
            epoch: u16::from_be_bytes(self.entropy.bytes()),
            newest: None,
            pending: None,
            attempts: Attempts::default(),
            cookie: None,
            active: None,
            heard: None,
            mended: None,
        }
    }

    fn gone(&mut self, id: PeerId) {
        self.timers.cancel(&id);
        if self.peers.remove(&id).is_some() {
            let keys = SessionKeys::default();
            self.outputs.push_back(SessionOutput::Keys { id, keys });
        }
    }

    fn want(&mut self, id: PeerId, now: Duration) {
        let until = now + self.config.timing.patience;
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        peer.active = Some(now);
        // An initiation would make the peer give up the handshake that this node has answered.
        let answered = peer.slots.answered_at();
        let is_confirming = answered.is_some_and(|at| now < at + peer.attempts.timeout());
        if let Some(pending) = &mut peer.pending {
            pending.until = until;
        } else if peer.slots.sealing(now).is_none() && !is_confirming {
            self.initiate(id, 0, until, now);
        }
    }

    fn lost(&mut self, id: PeerId, now: Duration) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let mend = self.config.timing.mend;
        let within = |at: Option<Duration>, span| at.is_some_and(|at| at + span > now);
        // Forged datagrams cause the same report, but a peer that is still heard has not lost its
        // session.
        if peer.pending.is_some()
            || within(peer.mended, mend)
            || within(peer.heard, SessionTiming::RX_HOLD_TIME)
        {
            return;
        }
        peer.mended = Some(now);
        self.initiate(id, 0, now + self.config.timing.patience, now);
    }

    fn used(&mut self, id: PeerId, epoch: u16, now: Duration) {
        if self
            .peers
            .get_mut(&id)
            .is_some_and(|peer| peer.slots.used(epoch))
        {
            self.tell(id, now);
        }
    }

    fn active(&mut self, id: PeerId, sealed: u64, opened: bool, now: Duration) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        peer.active = Some(now);
        if opened {
            peer.heard = Some(now);
            // The peer is heard again, so repeat the initiation now. Otherwise the current session
            // might expire first.
            let retry = self.slowdown.scale(self.config.timing.retry);
            let slow = peer
                .pending
                .as_ref()
                .filter(|_| now >= peer.attempts.awaited_until());
            if let Some(slow) = slow.filter(|p| p.attempt > 0 && p.again > now + retry) {
                let until = slow.until;
                return self.initiate(id, 0, until, now);
            }
        }
        let renew = peer
            .slots
            .sealing(now)
            .is_some_and(|session| session.renew <= now || sealed >= self.config.timing.datagrams);
        if renew && peer.pending.is_none() {
            self.initiate(id, 0, now + self.config.timing.patience, now);
        }
    }

    fn passwords(&mut self, passwords: Vec<Psk>, now: Duration) {
        self.config.secrets.passwords = passwords;
        let passwords = &self.config.secrets.passwords;
        let mut ended: Vec<PeerId> = self
            .peers
            .iter_mut()
            .filter_map(|(id, peer)| {
                // The pending handshake may use a password that was removed.
                peer.pending = None;
                peer.slots.keep(passwords).then(|| {
                    // Datagrams encrypted with a removed key are not forgeries.
                    peer.heard = None;
                    *id
                })
            })
            .collect();
        ended.sort_unstable();
        for id in ended {
            self.tell(id, now);
        }
    }

    fn restored(&mut self, start: u64, seed: [u8; 32], now: Duration) {
        self.config.start = start.max(self.config.start.saturating_add(1));
        self.entropy = Entropy::new(seed);
        self.counters.restored += 1;
        let mut ids: Vec<PeerId> = self.peers.keys().copied().collect();
        ids.sort_unstable();
        for id in ids {
            if let Some(Peer { public, newest, .. }) = self.peers.remove(&id) {
                let peer = self.new_peer(public);
                self.peers.insert(id, Peer { newest, ..peer });
            }
            self.tell(id, now);
        }
    }

    fn due(&mut self, id: PeerId, now: Duration) {
        let idle = self.config.timing.idle;
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        if let Some((attempt, until)) = peer
            .pending
            .as_ref()
            .filter(|pending| pending.again <= now)
            .map(|pending| (pending.attempt + 1, pending.until))
        {
            if until > now {
                if self.repeats.take(now) {
                    return self.initiate(id, attempt, until, now);
                }
                // Those that have failed less often ask sooner, so dead peers do not crowd them out.
                let again = now + self.config.timing.backoff(attempt - 1);
                peer.pending
                    .iter_mut()
                    .for_each(|pending| pending.again = again);
                return self.tell(id, now);
            }
            peer.pending = None;
            self.counters.given_up += 1;
        }
        let in_use = peer.active.is_some_and(|at| at + idle > now);
        let renew = peer.slots.sealing(now).is_some_and(|s| s.renew <= now);
        if renew && in_use && peer.pending.is_none() {
            self.initiate(id, 0, now + self.config.timing.patience, now);
        }
        self.tell(id, now);
    }

    /// Outputs a peer's current keys and schedules the next update.
    fn tell(&mut self, id: PeerId, now: Duration) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.slots.expire(now);
            let keys = peer.slots.keys(now);
            self.outputs.push_back(SessionOutput::Keys { id, keys });
        }
        self.schedule(id, now);
    }

    fn schedule(&mut self, id: PeerId, now: Duration) {
        let Some(peer) = self.peers.get(&id) else {
            return;
        };
        let again = peer.pending.iter().map(|pending| pending.again);
        match again.chain(peer.slots.deadline(now)).min() {
            Some(at) => self.timers.set(id, at),
            None => self.timers.cancel(&id),
        }
    }

    fn allows(&self, public: &[u8; 32]) -> bool {
        let allowed = self.config.allowed.as_ref();
        allowed.is_none_or(|allowed| allowed.contains(&Fingerprint::of(public)))
    }
}

#[cfg(test)]
mod tests;
