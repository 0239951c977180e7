//! The state of all dials: targets, and peers that are wanted as neighbours or unreachable.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use wire::PeerId;

use super::myself::Myself;
use crate::membership::backoff::Backoff;
use crate::membership::config::Timing;
use crate::membership::connection::ConnId;
use crate::membership::dial::{Candidate, Dialling, TargetEntry};
use crate::membership::target::Target;
use crate::rng::SplitMix64;
use crate::stream::printable;

/// Limit for the stored reason of a failed dial, in bytes.
const MAX_REASON: usize = 300;

/// See the module.
#[derive(Debug)]
pub(crate) struct DialTable {
    targets: BTreeMap<Target, TargetEntry>,
    /// Peers being dialled, or dialled recently.
    peers: BTreeMap<PeerId, Dialling>,
    /// Unreachable peers being dialled.
    reviving: BTreeSet<PeerId>,
    revival: Backoff,
    /// The unreachable peer that was dialled last.
    revived: PeerId,
    /// Candidates that are due but wait for [`Limits::dials`](crate::Limits::dials).
    waiting: VecDeque<Candidate>,
    myself: Myself,
    next_conn: u64,
    /// Number of connections being dialled.
    dials: usize,
}

impl DialTable {
    pub(crate) fn new(me: PeerId) -> Self {
        Self {
            targets: BTreeMap::new(),
            peers: BTreeMap::new(),
            reviving: BTreeSet::new(),
            revival: Backoff::default(),
            revived: me,
            waiting: VecDeque::new(),
            myself: Myself::default(),
            next_conn: 0,
            dials: 0,
        }
    }

    /// Forgets all targets, peers and dials in progress.
    pub(crate) fn clear(&mut self) {
        self.targets.clear();
        self.peers.clear();
        self.reviving.clear();
        self.waiting.clear();
        self.dials = 0;
    }

    pub(crate) fn get(&self, candidate: &Candidate) -> Option<&Dialling> {
        match candidate {
            Candidate::Target(target) => Some(&self.targets.get(target)?.dialling),
            Candidate::Peer(id) => self.peers.get(id),
        }
    }

    pub(crate) fn get_mut(&mut self, candidate: &Candidate) -> Option<&mut Dialling> {
        match candidate {
            Candidate::Target(target) => Some(&mut self.targets.get_mut(target)?.dialling),
            Candidate::Peer(id) => self.peers.get_mut(id),
        }
    }

    /// All targets, including remembered addresses.
    pub(crate) fn targets(&self) -> impl Iterator<Item = (&Target, &TargetEntry)> {
        self.targets.iter()
    }

    pub(crate) fn target(&self, target: &Target) -> Option<&TargetEntry> {
        self.targets.get(target)
    }

    pub(crate) fn target_mut(&mut self, target: &Target) -> Option<&mut TargetEntry> {
        self.targets.get_mut(target)
    }

    /// Adds a target of the operator, or resets its back-off. Returns false if there are too many.
    pub(crate) fn add_target(&mut self, target: &Target, limit: usize) -> bool {
        if !self.targets.contains_key(target) && self.targets.len() >= limit {
            return false;
        }
        let entry = self.targets.entry(target.clone()).or_default();
        entry.dialling.backoff.reset();
        entry.myself = false;
        entry.remembered = false;
        entry.once_more = false;
        true
    }

    /// Adds an address where another node was seen earlier. Returns the number of such addresses
    /// before it, or None if it is known or there are too many.
    pub(crate) fn remember(&mut self, target: &Target, limit: usize) -> Option<usize> {
        let before = self.targets.values().filter(|entry| entry.remembered);
        let before = before.count();
        if before >= limit || self.targets.contains_key(target) {
            return None;
        }
        let entry = TargetEntry {
            remembered: true,
            ..TargetEntry::default()
        };
        self.targets.insert(target.clone(), entry);
        Some(before)
    }

    /// Marks the remembered addresses for their last dial, and returns those that were not marked
    /// yet.
    pub(crate) fn mark_remembered(&mut self) -> Vec<Target> {
        let remembered = self.targets.iter_mut();
        let remembered = remembered.filter(|(_, entry)| entry.remembered && !entry.once_more);
        let remembered = remembered.map(|(target, entry)| {
            entry.once_more = true;
            target.clone()
        });
        remembered.collect()
    }

    /// Removes a target. Returns its dial in progress.
    pub(crate) fn remove_target(&mut self, target: &Target) -> Option<ConnId> {
        let entry = self.targets.remove(target)?;
        let is_target =
            |waiting: &Candidate| matches!(waiting, Candidate::Target(t) if t == target);
        self.waiting.retain(|waiting| !is_target(waiting));
        entry.dialling.conn
    }

    /// The targets at which this peer answered last.
    pub(crate) fn targets_of(&self, id: PeerId) -> Vec<Target> {
        let of_peer = self.targets.iter().filter(|(_, e)| e.peer == Some(id));
        of_peer.map(|(target, _)| target.clone()).collect()
    }

    /// Whether the operator added a target that leads to this peer.
    pub(crate) fn is_named(&self, id: PeerId) -> bool {
        let named = |entry: &TargetEntry| entry.peer == Some(id) && !entry.remembered;
        self.targets.values().any(named)
    }

    /// Peers that have been dialled.
    pub(crate) fn peers(&self) -> Vec<PeerId> {
        self.peers.keys().copied().collect()
    }

    /// The state of a peer, which is created if it does not exist.
    pub(crate) fn peer(&mut self, id: PeerId) -> &mut Dialling {
        self.peers.entry(id).or_default()
    }

    /// Drops the state of peers that are not being dialled, unless `keep` returns true.
    pub(crate) fn retain_peers(&mut self, keep: impl Fn(PeerId) -> bool) {
        self.peers
            .retain(|id, dialling| dialling.is_busy() || keep(*id));
    }

    /// The next address to dial a peer at: one of these, or of its targets, in turn.
    pub(crate) fn next_address(
        &mut self,
        id: PeerId,
        addresses: impl Iterator<Item = SocketAddr>,
    ) -> Option<Target> {
        let named = self.targets.iter();
        let named = named.filter(|(_, entry)| entry.peer == Some(id) && !entry.remembered);
        let named = named.map(|(target, _)| target.clone());
        let mut all: Vec<Target> = addresses.map(Target::from).chain(named).collect();
        let dialling = self.peers.get_mut(&id)?;
        dialling.attempted = true;
        let turn = dialling.turn;
        dialling.turn = turn.wrapping_add(1);
        let index = turn.checked_rem(all.len())?;
        Some(all.swap_remove(index))
    }

    /// Number of connections being dialled.
    pub(crate) const fn dials(&self) -> usize {
        self.dials
    }

    /// Queues a candidate until another dial ends.
    pub(crate) fn queue(&mut self, candidate: Candidate) {
        if let Some(dialling) = self.get_mut(&candidate) {
            dialling.queued = true;
            self.waiting.push_back(candidate);
        }
    }

    /// Removes the first candidate from the queue.
    pub(crate) fn next_queued(&mut self) -> Option<Candidate> {
        let candidate = self.waiting.pop_front()?;
        if let Some(dialling) = self.get_mut(&candidate) {
            dialling.queued = false;
        }
        Some(candidate)
    }

    /// Begins a dial. Returns the number of the new connection.
    pub(crate) fn begin(&mut self, candidate: &Candidate) -> ConnId {
        let conn = ConnId::Dialled(self.next_conn);
        self.next_conn += 1;
        self.dials += 1;
        if let Some(dialling) = self.get_mut(candidate) {
            dialling.conn = Some(conn);
        }
        conn
    }

    /// A dial ended: the connection is open, or was closed.
    pub(crate) const fn end(&mut self) {
        self.dials -= 1;
    }

    /// A dial or the handshake after it failed.
    pub(crate) fn failed(&mut self, candidate: &Candidate, reason: &str) {
        if let Some(dialling) = self.get_mut(candidate) {
            dialling.conn = None;
            dialling.failure = Some(printable(reason, MAX_REASON));
            dialling.other_password = false;
        }
        if let Candidate::Peer(id) = candidate {
            self.reviving.remove(id);
        }
    }

    /// A dial led to the intended peer, or to any peer at a target.
    pub(crate) fn succeeded(&mut self, candidate: &Candidate) {
        if let Some(dialling) = self.get_mut(candidate) {
            dialling.conn = None;
            dialling.failure = None;
            dialling.other_password = false;
            dialling.turn = 0;
        }
        if let Candidate::Peer(id) = candidate {
            self.reviving.remove(id);
        }
    }

    /// A connection with this peer was established, by either side.
    pub(crate) fn connected(&mut self, id: PeerId) {
        self.reviving.remove(&id);
        if let Some(dialling) = self.peers.get_mut(&id) {
            dialling.failure = None;
        }
    }

    /// Whether a target turned out to be this node.
    pub(crate) fn is_myself(&self, candidate: &Candidate) -> bool {
        match candidate {
            Candidate::Target(target) => self.targets.get(target).is_some_and(|entry| entry.myself),
            Candidate::Peer(_) => false,
        }
    }

    /// Addresses that lead to this node itself.
    pub(crate) const fn myself(&self) -> &Myself {
        &self.myself
    }

    /// A dial to this address reached this node itself.
    pub(crate) fn reached_myself(&mut self, address: SocketAddr, now: Duration) {
        self.myself.note(address, now);
    }

    /// Forgets which addresses led to this node itself. Returns whether there were any.
    pub(crate) fn forget_myself(&mut self) -> bool {
        for entry in self.targets.values_mut() {
            entry.myself = false;
        }
        !std::mem::take(&mut self.myself).is_empty()
    }

    /// Records whether a node answered the last attempt.
    pub(crate) fn note_answer(&mut self, candidate: Option<&Candidate>, answered: bool) {
        if let Some(dialling) = candidate.and_then(|candidate| self.get_mut(candidate)) {
            dialling.answered = answered;
        }
    }

    /// The last connection was lost: earlier answers no longer count.
    pub(crate) fn forget_answers(&mut self) {
        let targets = self.targets.values_mut().map(|entry| &mut entry.dialling);
        for dialling in targets.chain(self.peers.values_mut()) {
            dialling.answered = false;
        }
    }

    /// Whether a node answered an attempt, even if it refused the connection.
    pub(crate) fn is_answered(&self) -> bool {
        self.all().any(|dialling| dialling.answered)
    }

    /// The reason why a node refused this node's password.
    pub(crate) fn password_refusal(&self) -> Option<&str> {
        let refused = self.all().find(|dialling| dialling.other_password);
        refused?.failure.as_deref()
    }

    /// The state of all peers and targets, except targets that are this node.
    fn all(&self) -> impl Iterator<Item = &Dialling> {
        let targets = self.targets.values().filter(|entry| !entry.myself);
        let targets = targets.map(|entry| &entry.dialling);
        targets.chain(self.peers.values())
    }

    /// The next delay of a candidate's back-off.
    pub(crate) fn next_wait(
        &mut self,
        candidate: &Candidate,
        timing: &Timing,
        rng: &mut SplitMix64,
    ) -> Duration {
        match self.get_mut(candidate) {
            Some(dialling) => dialling.backoff.next(timing, timing.retry_max, rng),
            None => timing.retry_max,
        }
    }

    /// Whether an unreachable peer is being dialled.
    pub(crate) fn is_reviving(&self, id: PeerId) -> bool {
        self.reviving.contains(&id)
    }

    /// The unreachable peer that was dialled last.
    pub(crate) const fn revived(&self) -> PeerId {
        self.revived
    }

    /// Marks an unreachable peer as being dialled.
    pub(crate) fn revive(&mut self, id: PeerId) {
        self.revived = id;
        self.reviving.insert(id);
        self.peers.entry(id).or_default();
    }

    /// The back-off between dials to unreachable peers.
    pub(crate) const fn revival(&mut self) -> &mut Backoff {
        &mut self.revival
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: PeerId = PeerId([1; 8]);

    fn target(text: &str) -> Target {
        text.parse().unwrap()
    }

    #[test]
    fn a_removed_target_leaves_the_queue() {
        let mut table = DialTable::new(A);
        for name in ["a", "b"] {
            assert!(table.add_target(&target(name), 2));
            table.queue(Candidate::Target(target(name)));
        }
        assert!(!table.add_target(&target("c"), 2));
        assert_eq!(table.remove_target(&target("a")), None);
        let next = table.next_queued();
        assert_eq!(next, Some(Candidate::Target(target("b"))));
        assert_eq!(table.next_queued(), None);
        let conn = table.begin(&next.unwrap());
        assert_eq!(table.remove_target(&target("b")), Some(conn));
    }

    #[test]
    fn the_addresses_and_targets_of_a_peer_are_dialled_in_turn() {
        let mut table = DialTable::new(PeerId([0; 8]));
        table.add_target(&target("a"), 9);
        table.target_mut(&target("a")).unwrap().peer = Some(A);
        table.add_target(&target("b"), 9);
        let address = SocketAddr::from(([10, 0, 0, 1], 6783));
        let mut next = || table.next_address(A, [address].into_iter());
        assert_eq!(next(), None, "it is not to be dialled");
        table.peer(A);
        let mut next = || table.next_address(A, [address].into_iter());
        let dialled = [next(), next(), next()];
        assert_eq!(
            dialled,
            [address.into(), target("a"), address.into()].map(Some)
        );
    }
}
