//! Accepts the entries of all nodes, and forgets nodes.
//!
//! An entry is accepted only with its owner's signature.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use wire::{PeerId, PeerName, Trouble};

use super::{Mesh, Output};
use crate::links::{Gone, PeerFacts, PeerUpdate};
use crate::membership::condition::COPY_REMEDY;
use crate::membership::config::KnownNode;
use crate::membership::connection::ConnId;
use crate::membership::core::Timer;
use crate::membership::entry::{EncodedEntry, Entry, EntryError, Stamp};
use crate::membership::exchange::Exchange;
use crate::membership::message::EntryUpdate;
use crate::membership::peer::{Peer, Why};
use crate::membership::roster::Applied;
use crate::membership::{names, reports};
use crate::noise::Fingerprint;
use crate::{PeerState, PeerView};

/// Limit for the distance between the version of an entry and the one that it replaces.
const MAX_DISTANCE: u64 = 1000;

impl Mesh {
    /// Handles entries from a neighbour.
    pub(super) fn entries_received(
        &mut self,
        conn: ConnId,
        updates: Vec<EntryUpdate>,
        now: Duration,
    ) {
        for EntryUpdate { idle, bytes } in updates {
            let Some(stamp) = Stamp::peek(&bytes) else {
                self.core.counters.malformed_entries += 1;
                continue;
            };
            if stamp.id == self.core.me() {
                self.exchange.arrived(stamp.id, stamp.version);
                self.own_entry_received(conn, stamp, &bytes, now);
                continue;
            }
            match self.core.roster.judge(stamp) {
                Applied::Same => {
                    self.exchange.note_known_to(conn, stamp.id);
                    self.core.counters.entries_known += 1;
                    self.introduced(conn, stamp.id, now);
                }
                Applied::Stale => {
                    self.core.counters.entries_known += 1;
                    self.exchange.note_known_to(conn, stamp.id);
                    Exchange::send_entry(&mut self.core, conn, stamp.id, now);
                }
                Applied::New => {
                    let Some(entry) = self.checked_entry(stamp, &bytes) else {
                        continue;
                    };
                    if self.check_entry(&entry, now) {
                        let idle = Duration::from_secs(idle.into());
                        self.store_entry(conn, entry, idle, now);
                        self.introduced(conn, stamp.id, now);
                    }
                }
            }
            self.exchange.arrived(stamp.id, stamp.version);
        }
    }

    /// Decodes an entry and checks its signature.
    fn checked_entry(&mut self, stamp: Stamp, bytes: &[u8]) -> Option<Arc<EncodedEntry>> {
        let read = match &self.core.config.entry_cache {
            Some(entry_cache) => entry_cache.read(stamp, bytes),
            None => EncodedEntry::verify(bytes),
        };
        let counter = match &read {
            Ok(_) => return read.ok(),
            Err(EntryError::Length(_) | EntryError::Body(_) | EntryError::Value(_)) => {
                &mut self.core.counters.malformed_entries
            }
            Err(EntryError::Identity(_) | EntryError::Signature(_) | EntryError::Version(_)) => {
                &mut self.core.counters.entries_refused
            }
        };
        *counter += 1;
        None
    }

    /// Stores a new or changed entry.
    fn store_entry(
        &mut self,
        conn: ConnId,
        entry: Arc<EncodedEntry>,
        idle: Duration,
        now: Duration,
    ) {
        let id = entry.id;
        let known = self.core.roster.get(id);
        let before = known.map(|peer| Arc::clone(&peer.entry));
        if entry.permanent {
            self.core.outputs.push_back(Output::Left(id));
        }
        match &before {
            Some(before) if before.public_key != entry.public_key => {
                // Two keys with one identity: the first one stays.
                self.core.counters.entries_refused += 1;
                return;
            }
            Some(_) => {}
            // Ignore removed nodes that this one never knew.
            None if entry.left || self.has_expired(&entry, idle) => return,
            None => {
                if !self.make_room(now) {
                    self.core.counters.peers_full += 1;
                    return;
                }
            }
        }
        self.core.counters.entries_taken += 1;
        // The connection is about to close, so a later entry must not make the node reachable.
        if entry.left && self.core.neighbours.of(id) == Some(conn) {
            self.core.roster.disconnect(id, now);
        }
        self.core.roster.apply(entry, idle, now);
        self.exchange.announce(&mut self.core, id, Some(conn), now);
        self.own.publish_sole_link(&mut self.core, id, now);
        let before = before.as_deref().map(|before| &**before);
        self.entry_changed(id, before, now);
        if let Some(before) = before {
            self.check_run(id, before, now);
        }
    }

    /// Notices two nodes with one identity: they replace each other's entry again and again. A node
    /// that restarts never returns to an earlier run.
    fn check_run(&mut self, id: PeerId, before: &Entry, now: Duration) {
        let Some(peer) = self.core.roster.get_mut(id) else {
            return;
        };
        if peer.entry.run == before.run {
            return;
        }
        let earlier = peer.replaced_run.replace(before.run);
        peer.replaced_name = Some(before.name.clone());
        if earlier == Some(peer.entry.run) {
            let mut places = [place(before), place(&peer.entry)];
            places.sort();
            let text = format!(
                "{} have the same identity {id}, so they push each other out of the network: one \
                 is a copy of the other. {COPY_REMEDY}",
                places.join(" and ")
            );
            self.core
                .raise(Trouble::DuplicateIdentity, id.to_string(), text, now);
        }
    }

    /// Adds the nodes of before the restart that have not appeared. They are unreachable until
    /// somebody removes them.
    pub(super) fn recall(&mut self, now: Duration) {
        for KnownNode { entry, idle } in std::mem::take(&mut self.core.config.known) {
            let id = entry.id;
            let idle = idle + self.core.config.timing.recall;
            // The file may be damaged.
            if self.is_missing(&entry, idle)
                && EncodedEntry::verify(entry.bytes()).is_ok()
                && self.make_room(now)
            {
                self.core.roster.apply(entry, idle, now);
                if let Some(peer) = self.core.roster.get_mut(id) {
                    peer.doubted = true;
                    peer.reason = Some("no answer since this router started".into());
                }
                self.entry_changed(id, None, now);
            }
            // Its link may be inherited.
            let update = match self.core.roster.get(id) {
                Some(peer) if peer.is_reachable() => continue,
                Some(_) => PeerUpdate::Doubted(id),
                None => PeerUpdate::Gone {
                    id,
                    why: Gone::Removed("its stored entry is outdated".to_owned()),
                },
            };
            reports::update(&mut self.core, update);
        }
    }

    /// The members of before the restart that have neither appeared nor been recalled yet. In
    /// Kubernetes, the targets stand for them.
    pub fn awaited(&self) -> impl Iterator<Item = PeerView> {
        let config = &self.core.config;
        let known = config.known.iter().filter(|KnownNode { entry, idle }| {
            config.stays_member && self.is_missing(entry, *idle)
        });
        known.map(|KnownNode { entry, idle }| PeerView {
            name: entry.name.clone(),
            id: entry.id,
            endpoint: None,
            control: entry.all_addresses().next(),
            connected: false,
            hops: None,
            via: None,
            state: PeerState::Connecting,
            reason: None,
            since: *idle,
            mtu: Some(entry.mtu),
            kernel_port: entry.kernel_port,
            rtt: None,
            version: Some(entry.software.clone()),
            roaming: entry.roaming,
        })
    }

    /// The names of the other members that are often off.
    pub fn roaming(&self) -> BTreeSet<PeerName> {
        let peers = self.core.roster.iter();
        let roaming = peers.filter(|(_, peer)| peer.entry.roaming && peer.gone.is_none());
        let awaited = self.awaited().filter(|peer| peer.roaming);
        let names = roaming.map(|(_, peer)| peer.entry.name.clone());
        names.chain(awaited.map(|peer| peer.name)).collect()
    }

    /// Whether a node is forgotten after it has been unreachable for this long.
    fn has_expired(&self, entry: &Entry, idle: Duration) -> bool {
        !entry.roaming && idle >= self.core.config.timing.forget
    }

    /// Whether a stored entry is of a member that the roster lacks.
    fn is_missing(&self, entry: &Entry, idle: Duration) -> bool {
        let is_known = entry.id == self.core.me() || self.core.roster.get(entry.id).is_some();
        let is_current = !entry.left && !self.has_expired(entry, idle);
        // A machine that lost its state has another identity and the same name.
        !is_known && is_current && names::holder(&self.core, &entry.name, entry.id).is_none()
    }

    /// The nodes of before the restart that have not been recalled yet.
    pub fn stored_facts(&self) -> impl Iterator<Item = (PeerId, PeerFacts)> {
        let entries = self.core.config.known.iter().map(|known| &known.entry);
        // The file may be damaged. Probes check all but the key.
        let entries = entries.filter(|entry| Fingerprint::of(&entry.public_key).id() == entry.id);
        entries.map(|entry| (entry.id, reports::facts_of(&self.core, entry)))
    }

    /// Handles an entry that carries this node's identity, usually from before a restart. Publishes
    /// a newer version, so that it is replaced.
    fn own_entry_received(&mut self, conn: ConnId, stamp: Stamp, bytes: &[u8], now: Duration) {
        let own = self.core.roster.own().stamp();
        if stamp == own {
            return;
        }
        if stamp.version < own.version {
            return Exchange::send_entry(&mut self.core, conn, stamp.id, now);
        }
        let Some(other) = self.checked_entry(stamp, bytes) else {
            return;
        };
        self.own.note_other(stamp.run, place(&other));
        let wait = self.own.refute(&self.core.config.timing);
        self.exceed(stamp.version);
        if wait.is_some() {
            self.own.raise_copy(&mut self.core, now);
        }
        let wait = wait.unwrap_or_default();
        self.core.timers.set(Timer::Publish, now + wait);
    }

    /// Gives this node's entry a higher version than this one.
    ///
    /// Two copies of a node raise their versions at the same pace. Without a random distance, each
    /// could always have the newer entry and never see that of the other.
    pub(super) fn exceed(&mut self, version: u64) {
        let mut entry = Entry::clone(self.core.roster.own());
        entry.version = version.saturating_add(1 + self.core.rng.below(MAX_DISTANCE));
        self.transport.continue_from(entry.version);
        self.core.set_own(entry);
    }

    /// Publishes this node's entry if it changed.
    pub(super) fn publish(&mut self, now: Duration) {
        if self.own.publish(&mut self.core, now) {
            let me = self.core.me();
            self.exchange.announce(&mut self.core, me, None, now);
        }
    }

    /// Makes room for one more peer. Evicts one that never answered a probe, or the one that has
    /// been unreachable longest.
    pub(super) fn make_room(&mut self, now: Duration) -> bool {
        if self.core.roster.len() < self.core.config.limits.peers {
            return true;
        }
        // Any node can claim that nonexistent nodes are reachable.
        let grace = self.core.config.timing.grace;
        let silent = |peer: &Peer| peer.endpoint.is_none() && peer.since + grace <= now;
        let idle = self.core.roster.iter().filter(|(id, peer)| {
            let needed = peer.is_up() || self.core.neighbours.contains(*id);
            !needed && (!peer.is_reachable() || silent(peer))
        });
        let Some(id) = idle
            .max_by_key(|(_, peer)| (peer.gone.is_some(), silent(peer), peer.idle(now)))
            .map(|(id, _)| id)
        else {
            return false;
        };
        self.core.counters.peers_evicted += 1;
        self.core.roster.mark_removed(id, Why::Forgotten, now);
        self.peer_removed(id, now);
        self.core.roster.remove(id);
        true
    }

    /// Ends the entries and links of unreachable nodes that were removed from the network.
    /// `is_removed` gets a node's name, and for how long it has been unreachable.
    pub fn end_removed(&mut self, is_removed: impl Fn(&PeerName, Duration) -> bool, now: Duration) {
        let (mut ended, mut returned) = (Vec::new(), Vec::new());
        for (id, peer) in self.core.roster.iter() {
            let is_removed = || is_removed(&peer.entry.name, peer.idle(now));
            match peer.gone.as_ref().map(|gone| gone.why) {
                None if peer.is_reachable() || self.core.neighbours.contains(id) => {}
                None if is_removed() => ended.push(id),
                Some(Why::Expelled) if !is_removed() => returned.push(id),
                _ => {}
            }
        }
        for id in ended {
            self.core.roster.mark_removed(id, Why::Expelled, now);
            self.peer_removed(id, now);
        }
        // The entry of its return may be the one that was ended.
        for id in returned {
            reports::gone(&mut self.core, id);
            self.core.roster.remove(id);
            Exchange::inquire(&mut self.core, &[id]);
        }
    }

    /// Removes peers that have been unreachable for too long, and drops removed ones after a while.
    pub(super) fn sweep_roster(&mut self, now: Duration) {
        let timing = &self.core.config.timing;
        let (departed, settle) = (timing.departed, timing.settle);
        let (mut expired, mut removed, mut shadowed) = (Vec::new(), Vec::new(), Vec::new());
        for (id, peer) in self.core.roster.iter() {
            match &peer.gone {
                Some(gone) if now >= gone.at + departed && !peer.is_up() => removed.push(id),
                Some(_) => {}
                None if peer.is_reachable() && peer.shadowed => {
                    shadowed.push(peer.entry.name.clone());
                }
                None if peer.is_reachable() => {}
                None if peer.is_up() => {}
                None if self.has_expired(&peer.entry, peer.idle(now)) => {
                    expired.push((id, Why::Forgotten));
                }
                None if peer.idle(now) >= settle
                    && names::holder(&self.core, &peer.entry.name, id).is_some() =>
                {
                    expired.push((id, Why::Superseded));
                }
                None => {}
            }
        }
        for (id, why) in expired {
            self.core.roster.mark_removed(id, why, now);
            self.peer_removed(id, now);
        }
        for id in removed {
            self.core.roster.remove(id);
        }
        self.transport.sweep(&self.core, now);
        // Renew the duplicate-name condition while it persists.
        if self.core.muted {
            shadowed.push(self.core.config.me.name.clone());
        }
        for name in shadowed {
            names::resolve(&mut self.core, &self.own, &name, now);
        }
    }
}

/// Name and address of a node, for messages.
fn place(entry: &Entry) -> String {
    match entry.all_addresses().next() {
        Some(address) => format!("node {} at {}", entry.name, address.ip()),
        None => format!("node {}", entry.name),
    }
}
