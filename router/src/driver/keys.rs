//! Gives the keys of the encryption sessions to the data path, and reports which are in use.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use fastpath::{Cipher, KeyEvent, OPEN_KEYS, OpenKey, SealKey};
use mesh::noise::{CipherChoice, DirectionKey, SessionKeys};
use node::timing::{INHERITED_KEY_TIMEOUT, session_report_interval};
use node::{ActiveSession, SessionEvent};
use wire::PeerId;

use crate::handover::vault::{Record, Use};
use crate::handover::{Signs, Vault};
use datapath::{SealEvent, SealHandle};

/// A key as the workers have it. Its counter or replay window lasts as long as the key.
#[derive(Debug)]
struct Held<K> {
    /// `None` if the key is of the last router's sessions. It stands in until there are new ones.
    of_session: Option<Arc<DirectionKey>>,
    key: Arc<K>,
    /// `None` if it does not outlive this router.
    record: Option<Arc<Record>>,
}

impl<K> Held<K> {
    fn is(&self, key: &Arc<DirectionKey>) -> bool {
        let own = self.of_session.as_ref();
        own.is_some_and(|own| Arc::ptr_eq(own, key))
    }

    const fn is_inherited(&self) -> bool {
        self.of_session.is_none()
    }

    fn retire(self) {
        self.record.inspect(|record| record.retire());
    }
}

impl Held<SealKey> {
    fn sealing(key: &DirectionKey, record: Option<Arc<Record>>) -> Self {
        let (cipher, epoch) = (cipher(key.cipher), key.epoch);
        let made = match &record {
            Some(record) => SealKey::with_state(cipher, &key.key, epoch, record.state()),
            None => SealKey::new(cipher, &key.key, epoch),
        };
        Self {
            of_session: None,
            key: Arc::new(made.aggregating(key.aggregates).with_lanes(key.lanes)),
            record,
        }
    }
}

impl Held<OpenKey> {
    fn opening(key: &DirectionKey, record: Option<Arc<Record>>) -> Self {
        let (cipher, epoch) = (cipher(key.cipher), key.epoch);
        let made = match &record {
            Some(record) => OpenKey::with_state(cipher, &key.key, epoch, record.state()),
            None => OpenKey::new(cipher, &key.key, epoch),
        };
        Self {
            of_session: None,
            key: Arc::new(made),
            record,
        }
    }
}

/// The keys of all peers.
#[derive(Debug)]
pub struct Keys {
    handle: SealHandle,
    peers: HashMap<PeerId, PeerKeys>,
    vault: Option<Vault>,
    /// Since when some keys are inherited.
    inherited: Option<Instant>,
    /// When the use of all keys was last read.
    read: Instant,
}

#[derive(Debug, Default)]
struct PeerKeys {
    sealing: Option<Held<SealKey>>,
    opening: Vec<Held<OpenKey>>,
    /// Datagrams sealed at the last check.
    sealed: u64,
}

impl PeerKeys {
    /// Adds a key of the last router, if there is no newer one in its place.
    fn inherit(&mut self, usage: Use, key: &DirectionKey, record: Arc<Record>) {
        match usage {
            Use::Seals if self.sealing.is_none() => {
                self.sealing = Some(Held::sealing(key, Some(record)));
            }
            Use::Opens if self.opening.len() < OPEN_KEYS => {
                self.opening.push(Held::opening(key, Some(record)));
            }
            Use::Seals | Use::Opens => record.retire(),
        }
    }

    /// Takes the sessions' keys. Those that stay keep their counters. `store` makes records.
    fn replace(
        &mut self,
        keys: &SessionKeys,
        store: impl Fn(Use, &DirectionKey) -> Option<Arc<Record>>,
    ) {
        let stays = match (&self.sealing, &keys.sealing) {
            (Some(held), Some(key)) => held.is(key),
            (Some(held), None) => held.is_inherited(),
            (None, _) => false,
        };
        if !stays {
            let new = keys.sealing.as_ref().map(|key| Held {
                of_session: Some(Arc::clone(key)),
                ..Held::sealing(key, store(Use::Seals, key))
            });
            let old = std::mem::replace(&mut self.sealing, new);
            old.into_iter().for_each(Held::retire);
        }
        let mut old = std::mem::take(&mut self.opening);
        for key in keys.opening.iter().take(OPEN_KEYS) {
            let same = old.extract_if(.., |held| held.is(key)).next();
            self.opening.push(same.unwrap_or_else(|| Held {
                of_session: Some(Arc::clone(key)),
                ..Held::opening(key, store(Use::Opens, key))
            }));
        }
        for held in old {
            match held.is_inherited() && self.opening.len() < OPEN_KEYS {
                true => self.opening.push(held),
                false => held.retire(),
            }
        }
    }

    fn end_inherited(&mut self) {
        let sealing = self.sealing.take_if(|held| held.is_inherited());
        sealing.into_iter().for_each(Held::retire);
        let opening = self.opening.extract_if(.., |held| held.is_inherited());
        opening.for_each(Held::retire);
    }

    /// Gives the keys to the workers. Returns whether there are any.
    fn publish(&self, id: PeerId, handle: &SealHandle) -> bool {
        let mut opening = self.opening.iter().map(|held| Arc::clone(&held.key));
        let sealing = self.sealing.as_ref().map(|held| Arc::clone(&held.key));
        let slots = std::array::from_fn(|_| opening.next());
        let sealer = handle.sealer(id);
        let last = sealer.sealing();
        let is_new = sealing
            .as_ref()
            .is_some_and(|key| last.is_none_or(|last| !Arc::ptr_eq(key, &last)));
        sealer.set(sealing, slots);
        if is_new {
            handle.resume(id);
        }
        self.sealing.is_some() || !self.opening.is_empty()
    }
}

impl Keys {
    /// Begins with the keys that the last router has left in the vault.
    pub(super) fn new(handle: SealHandle, vault: Option<Vault>) -> Self {
        let mut peers: HashMap<_, PeerKeys> = HashMap::new();
        for found in vault.iter().flat_map(Vault::take_all) {
            let keys = peers.entry(found.peer).or_default();
            keys.inherit(found.usage, &found.key, found.record);
        }
        peers.retain(|id, keys| keys.publish(*id, &handle));
        Self {
            inherited: (!peers.is_empty()).then(Instant::now),
            read: Instant::now(),
            handle,
            peers,
            vault,
        }
    }

    /// Ends the last router's keys.
    pub(super) fn end_inherited(&mut self) {
        if self.inherited.take().is_some() {
            self.peers.retain(|id, keys| {
                keys.end_inherited();
                keys.publish(*id, &self.handle)
            });
        }
    }

    /// Ends the last router's keys of one peer.
    pub(super) fn end_inherited_of(&mut self, id: PeerId) {
        if let Some(keys) = self.peers.get_mut(&id) {
            keys.end_inherited();
            if !keys.publish(id, &self.handle) {
                self.peers.remove(&id);
            }
        }
    }

    /// Call it when all sessions from before a snapshot have ended.
    pub(super) fn restored(&mut self, signs: Signs) {
        self.end_inherited();
        self.vault.as_ref().inspect(|vault| vault.set_signs(signs));
    }

    /// The data path's side.
    pub(super) const fn handle(&self) -> &SealHandle {
        &self.handle
    }

    /// Whether the last router's keys still have to end.
    pub(super) const fn has_inherited(&self) -> bool {
        self.inherited.is_some()
    }

    /// The peers that have keys.
    pub(super) fn peers(&self) -> impl Iterator<Item = PeerId> {
        self.peers.keys().copied()
    }

    /// The sessions that were used since the last reading. With many peers, not every call reads.
    pub(super) fn active(&mut self) -> Vec<ActiveSession> {
        if self
            .inherited
            .is_some_and(|since| since.elapsed() >= INHERITED_KEY_TIMEOUT)
        {
            self.end_inherited();
        }
        let mut active = Vec::new();
        if self.read.elapsed() < session_report_interval(self.peers.len()) {
            return active;
        }
        self.read = Instant::now();
        self.handle.tidy();
        for (id, keys) in &mut self.peers {
            let sealed = keys.sealing.as_ref().map_or(0, |held| {
                held.key.sealed_if_changed().unwrap_or(keys.sealed)
            });
            let used = keys.opening.iter().filter(|held| held.key.take_used());
            let opened = used.count() > 0;
            if std::mem::replace(&mut keys.sealed, sealed) != sealed || opened {
                let id = *id;
                active.push(ActiveSession { id, sealed, opened });
            }
        }
        active
    }

    /// Replaces the keys of a peer. Those that stay keep their counters.
    pub(super) fn set(&mut self, id: PeerId, keys: &SessionKeys) {
        let (mut known, vault) = (self.peers.remove(&id).unwrap_or_default(), &self.vault);
        known.replace(keys, |usage, key| vault.as_ref()?.store(id, usage, key));
        if known.publish(id, &self.handle) {
            self.peers.insert(id, known);
        }
    }
}

/// Converts an event of the data path for the sessions.
pub(super) fn session_event(event: SealEvent) -> SessionEvent {
    match event {
        SealEvent::Want(id) => SessionEvent::Wanted(id),
        SealEvent::News(id, KeyEvent::Lost) => SessionEvent::Lost(id),
        SealEvent::News(id, KeyEvent::Used(epoch)) => SessionEvent::Used { id, epoch },
        SealEvent::Handshake {
            from,
            origin,
            message,
        } => SessionEvent::Handshake {
            from,
            origin,
            message,
        },
    }
}

fn cipher(choice: CipherChoice) -> Cipher {
    match choice {
        CipherChoice::Aes256Gcm => Cipher::Aes256Gcm,
        CipherChoice::ChaCha20Poly1305 => Cipher::ChaCha20Poly1305,
    }
}

#[cfg(test)]
mod tests;
