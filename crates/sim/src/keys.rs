//! Encrypted links: the keys of the sessions, as a data path uses them.
//!
//! The handshakes are real, but frames are not encrypted: the datagram carries its key, and only a
//! receiver with the same key may read it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mesh::links::ProbeToSend;
use mesh::noise::{
    DirectionKey, Psk, Secrets, SessionConfig, SessionCounters, SessionKeys, SessionTiming,
};
use mesh::{Signer, SplitMix64};
use node::timing::DEFERRED_PROBE_TIMEOUT;
use node::{ActiveSession, Input, SessionEvent};
use wire::{Encapsulation, LocalEnd, PathEnds, PeerId, sleeve};

use crate::Cluster;
use crate::data::{Body, Datagram};

/// Limit for frames that wait for a session with one peer.
const WAITING: usize = 64;

/// The keys for each peer.
pub(crate) type Keys = BTreeMap<PeerId, PeerKeys>;

/// The keys for one peer, and what the data path does with them.
#[derive(Debug, Default)]
pub(crate) struct PeerKeys {
    keys: SessionKeys,
    /// The last router's keys.
    inherited: SessionKeys,
    /// Datagrams encrypted with the current key.
    sealed: u64,
    /// Whether there was traffic since the last report, and whether any datagram was decrypted.
    crossed: bool,
    opened: bool,
    /// Keys that were used before.
    used: BTreeSet<[u8; 32]>,
    waiting: VecDeque<(PathEnds, Datagram)>,
    /// Probes that wait for a session, and since when.
    probes: Vec<(Duration, ProbeToSend)>,
}

impl PeerKeys {
    fn sealing(&self) -> Option<Arc<DirectionKey>> {
        self.keys
            .sealing
            .as_ref()
            .or(self.inherited.sealing.as_ref())
            .cloned()
    }

    fn opening(&self) -> impl Iterator<Item = &Arc<DirectionKey>> {
        self.keys.opening.iter().chain(&self.inherited.opening)
    }

    /// Keeps only what the next router gets.
    pub(crate) fn hand_over(&mut self) {
        *self = Self {
            inherited: SessionKeys {
                sealing: self.sealing(),
                opening: self.opening().cloned().collect(),
            },
            ..Self::default()
        };
    }

    pub(crate) fn end_inherited(&mut self) {
        self.inherited = SessionKeys::default();
    }

    pub(crate) fn defer(&mut self, probe: ProbeToSend, now: Duration) {
        self.probes
            .retain(|(since, _)| now < *since + DEFERRED_PROBE_TIMEOUT);
        self.probes.push((now, probe));
    }
}

/// The signer for the key pair `number`. `seed` changes with each start.
pub fn signer(number: u64, seed: u64) -> Signer {
    Signer::new(private_key(number), bytes(seed))
}

/// The private key of a key pair.
fn private_key(number: u64) -> [u8; 32] {
    bytes(number)
}

/// Pseudorandom bytes derived from a number.
fn bytes(seed: u64) -> [u8; 32] {
    let mut rng = SplitMix64::new(seed);
    let mut bytes = [0; 32];
    for part in bytes.chunks_mut(8) {
        part.copy_from_slice(&rng.next_u64().to_be_bytes());
    }
    bytes
}

/// The configuration of the sessions of a router. `start` has to be larger than at earlier starts.
pub(crate) fn session_config(id: PeerId, number: u64, password: u8, start: u64) -> SessionConfig {
    SessionConfig {
        id,
        secrets: Secrets {
            private: private_key(number),
            public: signer(number, 0).public_key(),
            passwords: vec![Psk::new([password; 32])],
        },
        start,
        ciphers: Vec::new(),
        features: true,
        allowed: None,
        seed: bytes(start),
        timing: SessionTiming::default(),
        peers: mesh::MAX_PEERS,
    }
}

impl Cluster {
    /// Whether a node encrypts.
    pub(crate) fn seals(&self, number: usize) -> bool {
        self.nodes()[number].keys.is_some()
    }

    /// Passes an event to a node's sessions.
    fn session(&mut self, number: usize, event: SessionEvent) {
        self.node_input(number, Input::Session(event));
    }

    pub(crate) fn send_handshake(
        &mut self,
        number: usize,
        to: PeerId,
        ends: PathEnds,
        message: Vec<u8>,
    ) {
        let datagram = self.datagram_for(number, to, Body::Handshake(message));
        self.transmit(number, ends, datagram);
    }

    pub(crate) fn confirm_key(&mut self, number: usize, to: PeerId, ends: PathEnds) {
        let mut empty = self.datagram_for(number, to, Body::Empty);
        empty.sealed = self.key_for(number, to);
        self.transmit(number, ends, empty);
    }

    pub(crate) fn set_keys(&mut self, number: usize, id: PeerId, new: SessionKeys) {
        let Some(keys) = &mut self.node(number).keys else {
            return;
        };
        let peer = keys.entry(id).or_default();
        if new.sealing != peer.keys.sealing {
            peer.sealed = 0;
        }
        let in_use = |key: &[u8; 32]| new.opening.iter().any(|open| open.key == *key);
        peer.used.retain(in_use);
        peer.keys = new;
        if peer.keys.sealing.is_some() {
            peer.inherited.sealing = None;
            let probes = std::mem::take(&mut peer.probes);
            for (at, datagram) in std::mem::take(&mut peer.waiting) {
                self.transmit_sealed(number, at, datagram);
            }
            for (since, probe) in probes {
                if self.now < since + DEFERRED_PROBE_TIMEOUT {
                    self.send_probe(number, probe);
                }
            }
        }
    }

    pub(crate) fn datagram_for(&self, number: usize, to: PeerId, body: Body) -> Datagram {
        Datagram {
            encapsulation: Encapsulation::Sleeve,
            from: self.nodes()[number].control(),
            local: LocalEnd::default(),
            source: self.nodes()[number].hello.id,
            destination: to,
            hop_limit: sleeve::HOP_LIMIT,
            double: false,
            sealed: None,
            body,
        }
    }

    /// The key that a node uses for a peer.
    pub(crate) fn key_for(&self, number: usize, to: PeerId) -> Option<Arc<DirectionKey>> {
        let keys = self.nodes()[number].keys.as_ref()?;
        keys.get(&to)?.sealing()
    }

    /// Sends a datagram. One that needs encryption waits until there is a session.
    pub(crate) fn transmit_sealed(&mut self, from: usize, to: PathEnds, mut datagram: Datagram) {
        let id = datagram.destination;
        if datagram.encapsulation == Encapsulation::Vxlan
            && self.nodes[from].allows_vxlan(id, to.remote.ip())
        {
            return self.transmit(from, to, datagram);
        }
        let Some(keys) = &mut self.node(from).keys else {
            return self.transmit(from, to, datagram);
        };
        let peer = keys.entry(id).or_default();
        if let Some(key) = peer.sealing() {
            datagram.sealed = Some(key);
            peer.sealed += 1;
            peer.crossed = true;
            self.report_soon(from);
            return self.transmit(from, to, datagram);
        }
        if peer.waiting.len() < WAITING {
            peer.waiting.push_back((to, datagram));
        }
        self.session(from, SessionEvent::Wanted(id));
    }

    /// Handles a datagram at a node that encrypts. Returns it if it is decrypted or trusted.
    pub(crate) fn open(&mut self, at: usize, datagram: Datagram) -> Option<Datagram> {
        let source = datagram.source;
        if let Body::Handshake(message) = datagram.body {
            let handshake = SessionEvent::Handshake {
                from: source,
                origin: PathEnds {
                    local: datagram.local,
                    remote: datagram.from,
                },
                message,
            };
            self.session(at, handshake);
            return None;
        }
        if self.is_encryption_off && datagram.encapsulation == Encapsulation::Vxlan {
            let is_trusted = self.nodes[at].allows_vxlan(source, datagram.from.ip());
            return is_trusted.then_some(datagram);
        }
        let Some(key) = &datagram.sealed else {
            let now = self.now();
            self.frames.record_unencrypted(now, at);
            return None;
        };
        let peer = self.node(at).keys.as_mut()?.entry(source).or_default();
        if !peer.opening().any(|open| **open == **key) {
            self.session(at, SessionEvent::Lost(source));
            return None;
        }
        if datagram.double {
            // The replay window rejects it.
            return None;
        }
        (peer.crossed, peer.opened) = (true, true);
        if peer.used.insert(key.key) {
            let (id, epoch) = (source, key.epoch);
            self.session(at, SessionEvent::Used { id, epoch });
        }
        self.report_soon(at);
        Some(datagram)
    }

    /// Reports the active sessions of a node.
    pub(crate) fn report_sessions(&mut self, at: usize) {
        let Some(keys) = &mut self.node(at).keys else {
            return;
        };
        let mut active = Vec::new();
        for (id, peer) in keys {
            if std::mem::take(&mut peer.crossed) {
                active.push(ActiveSession {
                    id: *id,
                    sealed: peer.sealed,
                    opened: std::mem::take(&mut peer.opened),
                });
            }
        }
        self.session(at, SessionEvent::Active(active));
    }

    /// The session counters of a node; None if it does not encrypt.
    pub fn session_counters(&self, number: usize) -> Option<SessionCounters> {
        let sessions = self.nodes()[number].router.as_ref()?.sessions()?;
        Some(sessions.counters())
    }
}
