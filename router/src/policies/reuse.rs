//! Keeps a reused address from the nodes that may still take it for its former pod.
//!
//! A node that has missed an announcement goes on with its last rules. So this node remembers the
//! pods that those rules may have. A pod that has the address of one of them, but not its namespace
//! and labels, exchanges no packet with that node's pods until the node has caught up.
//!
//! A router may hang or be cut off long before it is missed. So this node announces a *question*, a
//! number that the others return once their kernels enforce the announcement.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use policy::Pod;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use wire::PeerId;

use crate::inventory::{Peer, Snapshot, UNHEALTHY};

/// A router that hangs may count as present for this long.
const UNNOTICED: Duration = Duration::from_secs(45);
/// A router that runs has applied an announcement after this time.
const SPREAD: Duration = Duration::from_secs(1);
/// Most absences that are told apart. The oldest are joined, which only closes more.
const MOST_ABSENCES: usize = 16;

/// A pod that has or had an address that a pod of this node can get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Owner {
    address: IpAddr,
    /// Digests of its interface's or its node's name, and of what policies select it by.
    interface: u64,
    identity: u64,
}

/// Nodes that have missed the same announcements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Absence {
    peers: BTreeSet<[u8; 8]>,
    /// The owners that their rules may have.
    known: BTreeSet<Owner>,
}

/// Addresses between which no packet may pass.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Separated {
    /// Those of this node's pods.
    pub reused: BTreeSet<IpAddr>,
    /// Those of the pods on the nodes that have not caught up.
    pub unaware: BTreeSet<IpAddr>,
}

/// What is known of a node that may have policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Judge {
    Away,
    /// It answers no question, like weft 0.4.
    Silent,
    /// It answers questions, but has not answered the current one.
    Unconfirmed,
    Confirmed,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Reuse {
    /// The addresses that move between nodes.
    fixed: Option<IpNet>,
    last: Option<Arc<Snapshot>>,
    /// This node's pods.
    owners: BTreeSet<Owner>,
    /// Former owners, each with the time until which a present node may have it.
    ended: BTreeMap<Owner, Instant>,
    /// The oldest first.
    absences: Vec<Absence>,
    /// Those of their nodes that are not away, each with the time when it should have caught up.
    present: BTreeMap<PeerId, Instant>,
    /// The next of these times.
    due: Option<Instant>,
    /// It changes whenever earlier answers stop counting.
    question: u64,
    /// One of the separated addresses, with a node that it is kept from for longer than usual.
    pub(super) example: Option<(IpAddr, PeerId)>,
}

impl Reuse {
    /// Continues with the [`absences`](Self::absences) of the last run, whose questions `random` avoids.
    pub(super) fn new(absences: Vec<Absence>, fixed: Option<IpNet>, random: u64) -> Self {
        Self {
            fixed,
            absences,
            question: random,
            ..Self::default()
        }
    }

    pub(super) fn absences(&self) -> &[Absence] {
        &self.absences
    }

    /// Whether [`Self::follow`] may have another result now.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// The question to announce, while a separation depends on an answer.
    pub(super) fn question(&self) -> Option<u64> {
        let is_present = |id: &[u8; 8]| self.present.contains_key(&PeerId(*id));
        let mut open = self.absences.iter();
        let is_open = open.any(|one| one.peers.iter().any(is_present) && self.is_mistaken(one));
        is_open.then_some(self.question)
    }

    /// Takes in the inventory. Returns what has to be separated.
    pub(super) fn follow(&mut self, inventory: &Arc<Snapshot>, now: Instant) -> Vec<Separated> {
        let judges = self.judges(inventory);
        if judges.is_empty() {
            *self = Self::new(Vec::new(), self.fixed, self.question);
            return Vec::new();
        }
        let own = inventory.own_pods();
        let own = own.iter().flat_map(|(pod, port)| Owner::all(pod, port));
        let own = own.collect();
        let moved = self.moved(inventory, &own);
        let fixed = self.fixed;
        let elsewhere = inventory.peers().flat_map(|(_, peer)| movable(peer, fixed));
        let is_new = self.set_owners(own, moved, now);
        self.set_judges(&judges, is_new, elsewhere, now);
        self.separate(inventory, now)
    }

    fn judges(&self, inventory: &Snapshot) -> BTreeMap<PeerId, Judge> {
        let judge = |(id, peer): (PeerId, &Peer)| {
            let judge = match peer.has_policies {
                // weft 0.4 does not say whether it has policies.
                false if !inventory.has_policies() => return None,
                _ if peer.is_away => Judge::Away,
                false => Judge::Silent,
                true if inventory.has_answered(id, self.question) => Judge::Confirmed,
                true => Judge::Unconfirmed,
            };
            Some((id, judge))
        };
        inventory.peers().filter_map(judge).collect()
    }

    /// The pods of other nodes that have lost a fixed address since the last call.
    fn moved(&mut self, inventory: &Arc<Snapshot>, own: &BTreeSet<Owner>) -> Vec<Owner> {
        let mut moved = Vec::new();
        if let Some(last) = self.last.replace(Arc::clone(inventory)) {
            for (_, both) in inventory.changed_peers(&last) {
                let [old, new] = both.map(|peer| {
                    BTreeSet::from_iter(peer.into_iter().flat_map(|it| movable(it, self.fixed)))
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

    /// Returns whether a pod has newly got an address that present nodes may mistake.
    fn set_owners(&mut self, owners: BTreeSet<Owner>, moved: Vec<Owner>, now: Instant) -> bool {
        let ended = self.owners.difference(&owners).copied().chain(moved);
        self.ended.extend(ended.map(|one| (one, now + UNNOTICED)));
        self.owners = owners;
        let mut is_new = false;
        self.ended.retain(|former, until| {
            if now + SPREAD < *until && former.is_replaced(&self.owners) {
                (*until, is_new) = (now + SPREAD, true);
            }
            now < *until
        });
        is_new
    }

    /// `elsewhere` has the other nodes' pods with fixed addresses.
    fn set_judges(
        &mut self,
        judges: &BTreeMap<PeerId, Judge>,
        has_new_reuse: bool,
        elsewhere: impl Iterator<Item = Owner>,
        now: Instant,
    ) {
        let noted: BTreeSet<_> = self.noted().collect();
        let is_behind = |(id, judge): &(&PeerId, &Judge)| match judge {
            Judge::Away => !noted.contains(id) || self.present.contains_key(id),
            Judge::Silent => false,
            Judge::Unconfirmed | Judge::Confirmed => has_new_reuse,
        };
        let behind = judges.iter().filter(is_behind).map(|(id, _)| id.0);
        self.add_absence(behind.collect(), elsewhere);

        let (before, mut is_asked_anew) = (std::mem::take(&mut self.present), has_new_reuse);
        for id in self.noted().collect::<BTreeSet<_>>() {
            if judges.get(&id).is_some_and(|judge| *judge != Judge::Away) {
                let due = before.get(&id).copied();
                is_asked_anew |= due.is_none();
                self.present.insert(id, due.unwrap_or(now + SPREAD));
            }
        }
        self.question = self.question.wrapping_add(is_asked_anew.into());
        self.end_absences(judges, !is_asked_anew, now);
    }

    fn noted(&self) -> impl Iterator<Item = PeerId> {
        let peers = self.absences.iter().flat_map(|absence| &absence.peers);
        peers.copied().map(PeerId)
    }

    fn add_absence(&mut self, peers: BTreeSet<[u8; 8]>, elsewhere: impl Iterator<Item = Owner>) {
        if peers.is_empty() {
            return;
        }
        let known = self.owners.iter().chain(self.ended.keys()).copied();
        let known = known.chain(elsewhere).collect();
        match self.absences.last_mut().filter(|last| last.known == known) {
            Some(last) => last.peers.extend(peers),
            None => self.absences.push(Absence { peers, known }),
        }
        if self.absences.len() > MOST_ABSENCES {
            let oldest = self.absences.remove(0);
            self.absences[0].peers.extend(oldest.peers);
            self.absences[0].known.extend(oldest.known);
        }
    }

    /// Drops the nodes that have caught up. Only those that could mistake a pod have to say so.
    fn end_absences(
        &mut self,
        judges: &BTreeMap<PeerId, Judge>,
        answers_count: bool,
        now: Instant,
    ) {
        for mut absence in std::mem::take(&mut self.absences) {
            let (is_mistaken, mut is_presumed) = (self.is_mistaken(&absence), false);
            absence.peers.retain(|id| match judges.get(&PeerId(*id)) {
                None => false,
                Some(Judge::Away) => true,
                Some(Judge::Confirmed) if answers_count => false,
                Some(Judge::Confirmed | Judge::Unconfirmed) if is_mistaken => true,
                Some(_) => {
                    let is_early = now < self.present[&PeerId(*id)];
                    is_presumed |= !is_early;
                    is_early
                }
            });
            if is_presumed {
                let ended = absence.known.difference(&self.owners);
                let ended = ended.filter(|former| !former.is_replaced(&self.owners));
                self.ended.extend(ended.map(|one| (*one, now + UNNOTICED)));
            }
            self.absences
                .extend((!absence.peers.is_empty()).then_some(absence));
        }
        let noted: BTreeSet<_> = self.noted().collect();
        self.present.retain(|id, _| noted.contains(id));
        self.due = self
            .present
            .values()
            .copied()
            .filter(|due| now < *due)
            .min();
    }

    fn separate(&mut self, inventory: &Snapshot, now: Instant) -> Vec<Separated> {
        let (mut separated, mut example) = (Vec::new(), None);
        for absence in &self.absences {
            let (reused, mut unaware) = (self.reused(absence), BTreeSet::new());
            let Some(first) = reused.first() else {
                continue;
            };
            for id in absence.peers.iter().copied().map(PeerId) {
                let is_late = self.present.get(&id).is_none_or(|due| *due <= now);
                for pod in inventory.peer(id).into_iter().flat_map(|peer| &peer.pods) {
                    unaware.extend(&pod.addresses);
                    example = example.or(is_late.then_some((*first, id)));
                }
            }
            separated.extend((!unaware.is_empty()).then_some(Separated { reused, unaware }));
        }
        self.example = example;
        separated
    }

    /// The addresses that these nodes may take for another pod.
    fn reused(&self, absence: &Absence) -> BTreeSet<IpAddr> {
        let known = absence.known.iter();
        let former = known.filter(|former| former.is_replaced(&self.owners));
        former.map(|former| former.address).collect()
    }

    fn is_mistaken(&self, absence: &Absence) -> bool {
        !self.reused(absence).is_empty()
    }
}

impl Owner {
    /// One for each address of a pod. `place` tells it from earlier pods with that address.
    fn all(pod: &Pod, place: &str) -> impl Iterator<Item = Self> {
        let short = |bytes: &[u8]| {
            let long = digest(&SHA256, bytes);
            u64::from_be_bytes(long.as_ref().first_chunk().copied().unwrap_or_default())
        };
        let labels = pod.labels.iter().filter(|(key, _)| *key != UNHEALTHY);
        // Strings can always be written as JSON.
        let identity = serde_json::to_vec(&(&pod.namespace, Vec::from_iter(labels)));
        let identity = short(&identity.unwrap_or_default());
        let interface = short(place.as_bytes());
        pod.addresses.iter().map(move |&address| Self {
            address,
            interface,
            identity,
        })
    }

    /// Whether one of these has its address, and is neither the same pod nor the same to policies.
    fn is_replaced(&self, by: &BTreeSet<Self>) -> bool {
        let [first, last] = [0, u64::MAX].map(|bound| Self {
            interface: bound,
            identity: bound,
            ..*self
        });
        let mut successors = by.range(first..=last);
        successors.any(|one| one.interface != self.interface && one.identity != self.identity)
    }
}

/// A peer's pods that have one of the fixed addresses.
fn movable(peer: &Peer, fixed: Option<IpNet>) -> impl Iterator<Item = Owner> {
    let is_fixed = move |address| fixed.is_some_and(|fixed| fixed.contains(address));
    let pods = peer.pods.iter();
    let pods = pods.filter(move |pod| pod.addresses.iter().any(is_fixed));
    pods.flat_map(|pod| Owner::all(pod, &pod.node))
}

#[cfg(test)]
mod tests;
