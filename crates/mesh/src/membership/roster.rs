//! The roster: the newest entry of each known node, and which nodes are reachable.
//!
//! Rosters with the same entries are equal, whatever order the entries arrived in. Comparing
//! digests ([`Roster::total`], [`Roster::buckets`]) finds lost entries without listing all of them.

mod names;
mod table;
mod tree;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use wire::{PeerId, PeerName};

use super::entry::{EncodedEntry, Stamp, fingerprint};
use super::peer::{Gone, Peer, Why};
use names::Names;
use table::Table;

/// Number of buckets with their own digest.
pub(crate) const BUCKETS: usize = 64;

/// Result of comparing an entry with the known one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Applied {
    /// The entry is newer.
    New,
    /// The entry is known.
    Same,
    /// The known entry is newer.
    Stale,
}

/// All known nodes.
#[derive(Debug)]
pub(crate) struct Roster {
    own: Arc<EncodedEntry>,
    peers: Table,
    names: Names,
    sums: Box<[u64; BUCKETS]>,
    /// Peers with an established control connection.
    direct: BTreeSet<PeerId>,
    reachable: usize,
    /// Whether the tree was repaired since its paths were last the shortest.
    has_detours: bool,
    /// Peers that became reachable (true) or unreachable (false).
    changes: Vec<(PeerId, bool)>,
}

impl Roster {
    pub(crate) fn new(own: Arc<EncodedEntry>) -> Self {
        let mut roster = Self {
            peers: Table::default(),
            names: Names::default(),
            sums: Box::new([0; BUCKETS]),
            direct: BTreeSet::new(),
            reachable: 0,
            has_detours: false,
            changes: Vec::new(),
            own,
        };
        roster.count(roster.own.stamp(), u64::wrapping_add);
        roster
    }

    /// This node's own entry.
    pub(crate) const fn own(&self) -> &Arc<EncodedEntry> {
        &self.own
    }

    pub(crate) fn set_own(&mut self, own: Arc<EncodedEntry>) {
        self.count(self.own.stamp(), u64::wrapping_sub);
        self.count(own.stamp(), u64::wrapping_add);
        self.own = own;
    }

    /// Number of known peers, including removed ones.
    pub(crate) fn len(&self) -> usize {
        self.peers.len()
    }

    /// Number of reachable nodes, including this one.
    pub(crate) const fn size(&self) -> usize {
        self.reachable + 1
    }

    pub(crate) fn get(&self, id: PeerId) -> Option<&Peer> {
        self.peers.get(id)
    }

    pub(crate) fn get_mut(&mut self, id: PeerId) -> Option<&mut Peer> {
        self.peers.get_mut(id)
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (PeerId, &Peer)> {
        self.peers.range(..)
    }

    /// Peers in ring order after `id`, nearest first. `id` itself, if it is a peer, comes last.
    pub(crate) fn after(&self, id: PeerId) -> impl Iterator<Item = (PeerId, &Peer)> {
        use std::ops::Bound::{Excluded, Unbounded};
        let behind = self.peers.range((Excluded(id), Unbounded));
        let around = self.peers.range(..=id);
        behind.chain(around)
    }

    /// Peers in ring order before `id`, nearest first.
    pub(crate) fn before(&self, id: PeerId) -> impl Iterator<Item = (PeerId, &Peer)> {
        use std::ops::Bound::{Excluded, Unbounded};
        let behind = self.peers.range(..id).rev();
        let around = self.peers.range((Excluded(id), Unbounded)).rev();
        behind.chain(around)
    }

    /// The entry of a node, which may be this one.
    pub(crate) fn entry(&self, id: PeerId) -> Option<&Arc<EncodedEntry>> {
        if id == self.own.id {
            return Some(&self.own);
        }
        self.peers.get(id).map(|peer| &peer.entry)
    }

    /// Peers with this name that were not removed.
    pub(crate) fn namesakes(&self, name: &PeerName) -> Vec<PeerId> {
        let living = |id: &PeerId| {
            self.peers
                .get(*id)
                .is_some_and(|peer| peer.gone.is_none() && peer.entry.name == *name)
        };
        self.names.get(name).filter(living).collect()
    }

    /// Compares an entry with the known one.
    pub(crate) fn judge(&self, stamp: Stamp) -> Applied {
        match self.entry(stamp.id).map(|known| known.stamp()) {
            Some(known) if stamp == known => Applied::Same,
            Some(known) if !stamp.replaces(&known) => Applied::Stale,
            Some(_) | None => Applied::New,
        }
    }

    /// Stores an entry if it is newer. `idle` is how long the owner has been unreachable according
    /// to others.
    pub(crate) fn apply(
        &mut self,
        entry: Arc<EncodedEntry>,
        idle: Duration,
        now: Duration,
    ) -> Applied {
        let stamp = entry.stamp();
        let judged = self.judge(stamp);
        if judged != Applied::New {
            return judged;
        }
        let (why, at) = (Why::Left, now);
        let gone = entry.left.then(|| Box::new(Gone { why, at }));
        let known = self.peers.get(stamp.id);
        let before = known.filter(|peer| peer.gone.is_none());
        let before = before.map(|peer| Arc::clone(&peer.entry));
        let name = known.map(|peer| peer.entry.name.clone());
        if let Some(before) = &before {
            self.count(before.stamp(), u64::wrapping_sub);
        }
        if gone.is_none() {
            self.count(stamp, u64::wrapping_add);
        }
        if name.as_ref() != Some(&entry.name) {
            if let Some(name) = name {
                self.names.remove(&name, stamp.id);
            }
            self.names.insert(&entry.name, stamp.id);
        }
        match self.peers.get_mut(stamp.id) {
            Some(peer) => (peer.entry, peer.gone) = (entry, gone),
            None => {
                let peer = Peer::new(entry, idle, now);
                self.peers.insert(stamp.id, Peer { gone, ..peer });
            }
        }
        let before = before.as_ref().map_or(&[][..], |before| &before.neighbours);
        self.edges_changed(stamp.id, before, now);
        Applied::New
    }

    /// Marks a peer as removed. A newer entry brings it back.
    pub(crate) fn mark_removed(&mut self, id: PeerId, why: Why, now: Duration) {
        let Some(peer) = self.peers.get_mut(id).filter(|peer| peer.gone.is_none()) else {
            return;
        };
        peer.gone = Some(Box::new(Gone { why, at: now }));
        let (stamp, before) = (peer.entry.stamp(), peer.entry.neighbours.clone());
        self.count(stamp, u64::wrapping_sub);
        self.edges_changed(id, &before, now);
    }

    /// Drops a removed peer completely.
    pub(crate) fn remove(&mut self, id: PeerId) {
        if let Some(peer) = self.peers.remove(id) {
            self.names.remove(&peer.entry.name, id);
        }
    }

    /// Takes the changes since the last call: peers that became reachable (true) or unreachable
    /// (false).
    pub(crate) fn take_changes(&mut self) -> Vec<(PeerId, bool)> {
        std::mem::take(&mut self.changes)
    }

    /// The digest of the whole roster.
    pub(crate) fn total(&self) -> u64 {
        self.sums
            .iter()
            .fold(0, |sum, part| sum.wrapping_add(*part))
    }

    /// The digests of all buckets.
    pub(crate) const fn buckets(&self) -> &[u64; BUCKETS] {
        &self.sums
    }

    /// Identities and versions in some buckets, given as a bit set. Includes removed peers, so that
    /// other nodes learn of the removal.
    pub(crate) fn versions(&self, buckets: u64) -> Vec<(PeerId, u64)> {
        let peers = self.peers.range(..).map(|(_, peer)| &peer.entry);
        let all = std::iter::once(&self.own).chain(peers);
        all.filter(|entry| buckets & (1 << bucket(entry.id)) != 0)
            .map(|entry| (entry.id, entry.version))
            .collect()
    }

    fn count(&mut self, stamp: Stamp, operation: fn(u64, u64) -> u64) {
        let sum = &mut self.sums[bucket(stamp.id)];
        *sum = operation(*sum, fingerprint(stamp));
    }
}

/// The bucket of an identity: its first six bits.
pub(crate) fn bucket(id: PeerId) -> usize {
    usize::from(id.0[0] >> 2)
}

#[cfg(test)]
mod tests;
