//! Keeps a reused address from the nodes that may still take it for its former pod.
//!
//! A node that has missed an announcement goes on with its last rules. So this node remembers the
//! pods that those rules may have. A pod that has the address of one of them, but not its namespace
//! and labels, exchanges no packet with that node until the node has caught up.
//!
//! A router may hang or be cut off long before it is missed. So this node announces a sequence
//! number, which the others acknowledge once their kernels enforce the announcement.

mod owner;
mod separated;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use wire::{OwnedRange, PeerId};

use crate::inventory::{Acks, Peer, Snapshot};
use owner::Owner;
pub use separated::Separated;

/// A router that hangs may count as present for this long.
const MAX_DETECTION_TIME: Duration = Duration::from_secs(45);
/// A router that runs has applied an announcement after this time.
const MAX_SPREAD_TIME: Duration = Duration::from_secs(1);
/// The oldest absences beyond this number are merged, which only closes more.
const MAX_ABSENCES: usize = 16;

/// Nodes that have missed the same announcements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Absence {
    peers: BTreeSet<[u8; 8]>,
    /// The owners that their rules may have.
    known: BTreeSet<Owner>,
    /// Whether this node has missed other nodes' announcements too. Then their rules may have any
    /// owner for a fixed address.
    has_gap: bool,
    /// The lowest number whose acknowledgement ends it.
    #[serde(skip)]
    sequence: u64,
}

/// What the next run continues with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Saved {
    absences: Vec<Absence>,
    ended: Vec<Owner>,
}

/// The state of a peer that may have policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PeerState {
    /// Whether its router is away, or cannot change its rules.
    is_away: bool,
    /// The number that it has acknowledged, or 0. `None` if it sends none, like weft 0.4.
    acked: Option<u64>,
}

/// A former owner that present nodes may still have.
#[derive(Debug, Clone, Copy)]
struct Ended {
    until: Instant,
    /// Whether its address has a new pod. Then an absence has the peers that acknowledge.
    is_reused: bool,
}

/// A peer of an absence that is not away.
#[derive(Debug, Clone, Copy)]
struct Present {
    /// When it should have caught up.
    due: Instant,
    /// The first number since it is present.
    sequence: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Reuse {
    /// The addresses that move between nodes.
    fixed: Option<IpNet>,
    last: Option<Arc<Snapshot>>,
    /// This node's pods.
    owners: BTreeSet<Owner>,
    ended: BTreeMap<Owner, Ended>,
    /// The oldest first.
    absences: Vec<Absence>,
    present: BTreeMap<PeerId, Present>,
    /// The next time at which one of them is due.
    due: Option<Instant>,
    sequence: u64,
    /// Whether nothing is separated, and nothing waits.
    is_idle: bool,
    /// A separated address, with a node that is late to learn of it.
    pub(super) late: Option<(IpAddr, PeerId)>,
}

impl Reuse {
    /// Peers may repeat an acknowledgement for the last run, so the numbers begin at random.
    pub(super) fn new(saved: Saved, fixed: Option<IpNet>, random: u64, now: Instant) -> Self {
        let mut reuse = Self {
            fixed,
            absences: saved.absences,
            sequence: random / 2,
            ..Self::default()
        };
        reuse.remember_ended(saved.ended, now);
        reuse
    }

    pub(super) fn saved(&self) -> Saved {
        let ended = self.ended.iter().filter(|(_, ended)| !ended.is_reused);
        Saved {
            absences: self.absences.clone(),
            ended: ended.map(|(owner, _)| *owner).collect(),
        }
    }

    /// Whether [`Self::follow`] may have another result now.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// The number to announce, while a separation waits for its acknowledgement.
    pub(super) fn sequence(&self) -> Option<u64> {
        self.unacknowledged().next().map(|_| self.sequence)
    }

    /// The reused addresses that wait for the acknowledgement of a node that is present.
    pub(super) fn unacknowledged(&self) -> impl Iterator<Item = IpAddr> {
        let is_present = |id: &[u8; 8]| self.present.contains_key(&PeerId(*id));
        let waits = move |one: &&Absence| one.peers.iter().any(is_present);
        let waiting = self.absences.iter().filter(waits);
        waiting.flat_map(|one| self.reused(one))
    }

    /// Takes in the inventory. Returns what has to be separated.
    pub(super) fn follow(
        &mut self,
        inventory: &Arc<Snapshot>,
        (acks, ranges): (&Acks, &[OwnedRange]),
        now: Instant,
    ) -> Vec<Separated> {
        if self.is_idle && !self.is_concerned(inventory) {
            self.last = Some(Arc::clone(inventory));
            return Vec::new();
        }
        let state = |peer: &Peer, id| PeerState {
            is_away: peer.is_away || peer.policies.is_stuck,
            acked: (peer.policies.exist).then(|| acks.get(&id).copied().unwrap_or(0)),
        };
        // weft 0.4 does not say whether it has policies.
        let peers = inventory.peers();
        let peers = peers.filter(|(_, peer)| peer.policies.exist || inventory.policies().exist);
        let peers: BTreeMap<_, _> = peers.map(|(id, peer)| (id, state(peer, id))).collect();
        if peers.is_empty() && !inventory.policies().exist {
            let (fixed, sequence) = (self.fixed, self.sequence);
            *self = Self {
                fixed,
                sequence,
                ..Self::default()
            };
            return Vec::new();
        }
        let own = Vec::from_iter(inventory.own_containers());
        let own = own.iter().flat_map(|(pod, id)| Owner::all(pod, id));
        let own = own.collect();
        let moved = self.moved(inventory, &own);
        self.end_owners(moved, now);
        let fixed = self.fixed;
        let elsewhere = || {
            let peers = inventory.peers();
            Vec::from_iter(peers.flat_map(|(_, peer)| Owner::fixed(peer, fixed)))
        };
        self.update(own, &peers, elsewhere, now);
        let separated = self.separate(inventory, ranges, now);
        self.is_idle = separated.is_empty() && self.present.is_empty();
        self.is_idle &= self.absences.iter().all(|one| self.reused(one).is_empty());
        separated
    }

    /// Whether more has changed than the ordinary pods of other nodes.
    fn is_concerned(&self, inventory: &Snapshot) -> bool {
        let relevant = |peer: &Peer| {
            let fixed = Vec::from_iter(Owner::fixed(peer, self.fixed));
            (
                peer.is_away,
                peer.policies.exist,
                peer.policies.is_stuck,
                fixed,
            )
        };
        self.last.as_ref().is_none_or(|last| {
            let mut peers = inventory.changed_peers(last);
            inventory.has_other_pods(last)
                || inventory.policies() != last.policies()
                || peers.any(|(_, [old, new])| old.map(relevant) != new.map(relevant))
        })
    }

    /// The pods of other nodes that have lost a fixed address since the last call.
    fn moved(&mut self, inventory: &Arc<Snapshot>, own: &BTreeSet<Owner>) -> Vec<Owner> {
        let mut moved = Vec::new();
        if let Some(last) = self.last.replace(Arc::clone(inventory)) {
            for (_, both) in inventory.changed_peers(&last) {
                let [old, new] = both.map(|peer| {
                    let peer = peer.into_iter();
                    BTreeSet::from_iter(peer.flat_map(|it| Owner::fixed(it, self.fixed)))
                });
                moved.extend(old.difference(&new));
            }
        }
        // Its node may announce the end a moment later.
        let new = own.difference(&self.owners);
        let holders = new.filter_map(|one| inventory.holder(one.address));
        moved.extend(holders.flat_map(|pod| Owner::all(pod, &pod.node)));
        moved
    }

    /// These pods have ended. A node that this one misses may still have heard of them.
    fn end_owners(&mut self, owners: Vec<Owner>, now: Instant) {
        for absence in self.absences.iter_mut().filter(|_| !owners.is_empty()) {
            absence.known.extend(&owners);
            absence.known = Owner::merge(&absence.known);
        }
        self.remember_ended(owners, now);
    }

    fn remember_ended(&mut self, owners: Vec<Owner>, now: Instant) {
        let (until, is_reused) = (now + MAX_DETECTION_TIME, false);
        let ended = owners
            .into_iter()
            .map(|one| (one, Ended { until, is_reused }));
        self.ended.extend(ended);
    }

    /// `elsewhere` lists the other nodes' pods with fixed addresses.
    fn update(
        &mut self,
        owners: BTreeSet<Owner>,
        peers: &BTreeMap<PeerId, PeerState>,
        elsewhere: impl Fn() -> Vec<Owner>,
        now: Instant,
    ) {
        self.end_owners(self.owners.difference(&owners).copied().collect(), now);
        self.ended.retain(|_, ended| now < ended.until);
        self.owners = owners;
        let is_new = |(former, ended): (&Owner, &Ended)| {
            !ended.is_reused && former.is_replaced(&self.owners)
        };
        let has_new_reuse = self.ended.iter().any(is_new);
        let noted = self.noted();
        for acknowledges in [false, true] {
            let is_behind = |(id, peer): &(&PeerId, &PeerState)| match peer.is_away {
                _ if peer.acked.is_some() != acknowledges => false,
                true => !noted.contains(id) || self.present.contains_key(id),
                false => acknowledges && has_new_reuse,
            };
            let behind: BTreeSet<_> = peers.iter().filter(is_behind).map(|(id, _)| id.0).collect();
            if !behind.is_empty() {
                let ended = self.ended.iter();
                let ended = ended.filter(|(_, ended)| !(acknowledges && ended.is_reused));
                let known = self.owners.iter().chain(ended.map(|(owner, _)| owner));
                self.add_absence(behind, known.copied().chain(elsewhere()).collect());
            }
        }
        if peers.values().filter(|peer| peer.is_away).count() > 1 {
            self.absences.iter_mut().for_each(|one| one.has_gap = true);
        }
        for (former, ended) in &mut self.ended {
            ended.is_reused |= former.is_replaced(&self.owners);
        }
        self.note_present(peers, now);
        self.end_absences(peers, now);
    }

    /// The peers of all absences.
    fn noted(&self) -> BTreeSet<PeerId> {
        let peers = self.absences.iter().flat_map(|absence| &absence.peers);
        peers.copied().map(PeerId).collect()
    }

    fn add_absence(&mut self, mut peers: BTreeSet<[u8; 8]>, known: BTreeSet<Owner>) {
        self.sequence += 1;
        let last = self.absences.pop_if(|last| last.known == known);
        let has_gap = last.as_ref().is_some_and(|last| last.has_gap);
        peers.extend(last.into_iter().flat_map(|last| last.peers));
        let sequence = self.sequence;
        self.absences.push(Absence {
            peers,
            known,
            has_gap,
            sequence,
        });
        if self.absences.len() > MAX_ABSENCES {
            let (oldest, next) = (self.absences.remove(0), &mut self.absences[0]);
            next.peers.extend(oldest.peers);
            next.has_gap |= oldest.has_gap;
            next.known = Owner::merge(&(&next.known | &oldest.known));
        }
    }

    fn note_present(&mut self, peers: &BTreeMap<PeerId, PeerState>, now: Instant) {
        let (before, mut present) = (std::mem::take(&mut self.present), self.noted());
        present.retain(|id| peers.get(id).is_some_and(|peer| !peer.is_away));
        self.sequence += u64::from(present.iter().any(|id| !before.contains_key(id)));
        let new = Present {
            due: now + MAX_SPREAD_TIME,
            sequence: self.sequence,
        };
        let with_time = |id| (id, before.get(&id).copied().unwrap_or(new));
        self.present = present.into_iter().map(with_time).collect();
    }

    /// Drops the peers that have caught up. Only those that could mistake a pod have to say so.
    fn end_absences(&mut self, peers: &BTreeMap<PeerId, PeerState>, now: Instant) {
        for mut absence in std::mem::take(&mut self.absences) {
            let (is_mistaken, mut is_presumed) = (!self.reused(&absence).is_empty(), false);
            absence.peers.retain(|id| {
                let id = PeerId(*id);
                let Some(present) = self.present.get(&id) else {
                    return peers.contains_key(&id);
                };
                let valid = absence.sequence.max(present.sequence)..=self.sequence;
                match peers[&id].acked.filter(|_| is_mistaken) {
                    Some(acked) => !valid.contains(&acked),
                    None => {
                        is_presumed |= present.due <= now;
                        now < present.due
                    }
                }
            });
            if is_presumed {
                let ended = absence.known.difference(&self.owners);
                let ended = ended.filter(|former| !former.is_replaced(&self.owners));
                self.remember_ended(ended.copied().collect(), now);
            }
            self.absences
                .extend((!absence.peers.is_empty()).then_some(absence));
        }
        let noted = self.noted();
        self.present.retain(|id, _| noted.contains(id));
        let due = self.present.values().map(|present| present.due);
        self.due = due.filter(|due| now < *due).min();
    }

    fn separate(
        &mut self,
        inventory: &Snapshot,
        ranges: &[OwnedRange],
        now: Instant,
    ) -> Vec<Separated> {
        let (mut separated, mut late) = (Vec::new(), None);
        for absence in &self.absences {
            let reused = self.reused(absence);
            if reused.is_empty() {
                continue;
            }
            let unaware = BTreeSet::from_iter(absence.peers.iter().copied().map(PeerId));
            // A host that is switched off is no fault, so a mere gap raises no condition.
            let mut known = absence.known.iter();
            let mistaken = known.find(|former| former.is_replaced(&self.owners));
            let is_late = |id: &PeerId| {
                let has_pods = inventory.peer(*id).is_some_and(|it| !it.pods.is_empty());
                has_pods && self.present.get(id).is_none_or(|one| one.due <= now)
            };
            let first_late = unaware.iter().copied().find(is_late);
            late = late.or(mistaken.map(|former| former.address).zip(first_late));
            separated.push(Separated::new(reused, &unaware, inventory, ranges));
        }
        self.late = late;
        separated
    }

    /// The addresses that these nodes may take for another pod.
    fn reused(&self, absence: &Absence) -> BTreeSet<IpAddr> {
        let known = absence.known.iter();
        let former = known.filter(|former| former.is_replaced(&self.owners));
        let mut reused: BTreeSet<_> = former.map(|former| former.address).collect();
        if let Some(fixed) = self.fixed.filter(|_| absence.has_gap) {
            let new = Vec::from_iter(self.owners.difference(&absence.known));
            let is_fixed = |one: &&&Owner| fixed.contains(&one.address);
            let pods = BTreeSet::from_iter(new.iter().filter(is_fixed).map(|one| one.container));
            // With the IPv6 addresses of these pods.
            let new = new.iter().filter(|one| pods.contains(&one.container));
            reused.extend(new.map(|one| one.address));
        }
        reused
    }
}

#[cfg(test)]
mod tests;
