//! Keeps a reused address from the nodes that may still take it for its former pod.
//!
//! A node whose router is away goes on with its last rules. So this node remembers what it had
//! announced by then. A pod that has the address of another one from that time, but not its namespace
//! and labels, exchanges no packet with that node's pods until the router is back.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use wire::PeerId;

use crate::inventory::{Snapshot, UNHEALTHY};

/// A router that hangs may count as present for this long.
const UNNOTICED: Duration = Duration::from_secs(45);
/// A router that runs has applied an announcement after this time.
const SPREAD: Duration = Duration::from_secs(1);
/// Most absences that are told apart. The oldest are joined, which only closes more.
const MOST_ABSENCES: usize = 16;

/// A pod that has or had an address of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Owner {
    address: IpAddr,
    /// Digests of its interface's name, and of what policies select it by.
    interface: u64,
    identity: u64,
}

/// Nodes whose routers have gone away together.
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
    /// Those of the pods on the nodes that are away.
    pub unaware: BTreeSet<IpAddr>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Reuse {
    owners: BTreeSet<Owner>,
    /// Former owners, each with the time until which a present node may have it.
    ended: BTreeMap<Owner, Instant>,
    /// The oldest first.
    absences: Vec<Absence>,
    /// The nodes that are back, each with the time when it has caught up.
    returned: BTreeMap<PeerId, Instant>,
    /// One of the separated addresses, with a node that it is kept from.
    pub(super) example: Option<(IpAddr, PeerId)>,
}

impl Reuse {
    /// Continues with the [`absences`](Self::absences) of the last run.
    pub(super) fn new(absences: Vec<Absence>) -> Self {
        Self {
            absences,
            ..Self::default()
        }
    }

    pub(super) fn absences(&self) -> &[Absence] {
        &self.absences
    }

    /// Whether [`Self::follow`] would end a separation now.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.returned.values().any(|due| *due <= now)
    }

    /// Takes in the inventory. Returns what has to be separated.
    pub(super) fn follow(&mut self, inventory: &Snapshot, now: Instant) -> Vec<Separated> {
        // weft 0.4 does not say whether it has policies.
        let judges = inventory.peers();
        let judges = judges.filter(|(_, peer)| peer.has_policies || inventory.has_policies());
        let judges: BTreeMap<_, _> = judges.map(|(id, peer)| (id, peer.is_away)).collect();
        if judges.is_empty() {
            *self = Self::default();
            return Vec::new();
        }
        self.set_owners(owners(inventory), now);
        self.set_judges(&judges, now);
        let (mut separated, mut example) = (Vec::new(), None);
        for absence in &self.absences {
            let (reused, mut unaware) = (self.reused(absence), BTreeSet::new());
            let Some(first) = reused.first() else {
                continue;
            };
            for id in absence.peers.iter().copied().map(PeerId) {
                for pod in inventory.peer(id).into_iter().flat_map(|peer| &peer.pods) {
                    unaware.extend(&pod.addresses);
                    example = Some((*first, id));
                }
            }
            separated.extend((!unaware.is_empty()).then_some(Separated { reused, unaware }));
        }
        self.example = example;
        separated
    }

    fn set_owners(&mut self, owners: BTreeSet<Owner>, now: Instant) {
        let ended = self.owners.difference(&owners);
        self.ended.extend(ended.map(|one| (*one, now + UNNOTICED)));
        let taken: BTreeSet<_> = owners.iter().map(|one| one.address).collect();
        self.ended.retain(|former, until| {
            if taken.contains(&former.address) {
                *until = (*until).min(now + SPREAD);
            }
            now < *until
        });
        self.owners = owners;
    }

    /// `judges` says of each node with policies whether it is away.
    fn set_judges(&mut self, judges: &BTreeMap<PeerId, bool>, now: Instant) {
        let (before, mut noted) = (std::mem::take(&mut self.returned), BTreeSet::<_>::new());
        for absence in &mut self.absences {
            absence.peers.retain(|id| match judges.get(&PeerId(*id)) {
                None => false,
                Some(true) => true,
                Some(false) => {
                    let due = before.get(&PeerId(*id)).copied().unwrap_or(now + SPREAD);
                    self.returned
                        .extend((now < due).then_some((PeerId(*id), due)));
                    now < due
                }
            });
            noted.extend(absence.peers.iter().copied());
        }
        let away = judges.iter().filter(|(_, is_away)| **is_away);
        let peers: BTreeSet<_> = away.map(|(id, _)| id.0).collect();
        let peers = &peers - &noted;
        if !peers.is_empty() {
            let known = self.owners.iter().chain(self.ended.keys());
            let known = known.copied().collect();
            match self.absences.last_mut().filter(|last| last.known == known) {
                Some(last) => last.peers.extend(peers),
                None => self.absences.push(Absence { peers, known }),
            }
        }
        self.absences.retain(|absence| !absence.peers.is_empty());
        if self.absences.len() > MOST_ABSENCES {
            let oldest = self.absences.remove(0);
            self.absences[0].peers.extend(oldest.peers);
            self.absences[0].known.extend(oldest.known);
        }
    }

    /// The addresses that these nodes may take for another pod.
    fn reused(&self, absence: &Absence) -> BTreeSet<IpAddr> {
        let owners: BTreeMap<_, _> = self.owners.iter().map(|one| (one.address, one)).collect();
        let former = absence.known.iter().filter(|former| {
            owners.get(&former.address).is_some_and(|owner| {
                owner.interface != former.interface && owner.identity != former.identity
            })
        });
        former.map(|former| former.address).collect()
    }
}

fn owners(inventory: &Snapshot) -> BTreeSet<Owner> {
    let short = |bytes: &[u8]| {
        let long = digest(&SHA256, bytes);
        u64::from_be_bytes(long.as_ref().first_chunk().copied().unwrap_or_default())
    };
    let mut owners = BTreeSet::new();
    for (pod, interface) in inventory.own_pods() {
        let labels = pod.labels.iter().filter(|(key, _)| *key != UNHEALTHY);
        // Strings can always be written as JSON.
        let identity = serde_json::to_vec(&(&pod.namespace, Vec::from_iter(labels)));
        let identity = short(&identity.unwrap_or_default());
        let interface = short(interface.as_bytes());
        owners.extend(pod.addresses.iter().map(|&address| Owner {
            address,
            interface,
            identity,
        }));
    }
    owners
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    enum Event {
        /// A pod with this identity starts at an address, or its pod ends.
        Pod(u8, Option<u64>),
        /// A router stops or returns.
        Router(u8),
        /// This router starts again from its file.
        Restart,
    }

    fn events() -> impl Strategy<Value = Vec<Event>> {
        let event = prop_oneof![
            4 => (0..3_u8, proptest::option::of(0..3_u64)).prop_map(|(at, is)| Event::Pod(at, is)),
            2 => (0..4_u8).prop_map(Event::Router),
            1 => Just(Event::Restart),
        ];
        vec(event, 0..60)
    }

    proptest! {
        /// With enough time between events, a pod is kept from just those nodes whose rules have
        /// another identity at its address. An address that had ended shortly before may count too.
        #[test]
        fn pod_is_kept_from_each_node_that_mistakes_it(events in events()) {
            let (mut reuse, mut now) = (Reuse::default(), Instant::now());
            let mut pods = BTreeMap::new();
            let mut frozen: BTreeMap<u8, BTreeMap<IpAddr, Owner>> = BTreeMap::new();
            for (interface, event) in (0..).zip(events) {
                match event {
                    Event::Pod(at, identity) => {
                        let address = IpAddr::from([10, 32, 0, at]);
                        pods.remove(&address);
                        pods.extend(identity.map(|identity| {
                            (address, Owner { address, interface, identity })
                        }));
                    }
                    Event::Router(id) => {
                        if frozen.remove(&id).is_none() {
                            frozen.insert(id, pods.clone());
                        }
                    }
                    Event::Restart => {
                        let file = serde_json::to_vec(reuse.absences()).unwrap();
                        reuse = Reuse::new(serde_json::from_slice(&file).unwrap());
                    }
                }
                let judges = (0..4).map(|id| (PeerId([id; 8]), frozen.contains_key(&id)));
                let judges = judges.collect();
                for _ in 0..2 {
                    reuse.set_owners(pods.values().copied().collect(), now);
                    reuse.set_judges(&judges, now);
                    now += UNNOTICED;
                }
                for id in 0..4 {
                    let rules = frozen.get(&id).into_iter().flat_map(BTreeMap::values);
                    let mistaken = rules.filter(|known| {
                        pods.get(&known.address).is_some_and(|is| is.identity != known.identity)
                    });
                    let own = reuse.absences.iter().filter(|one| one.peers.contains(&[id; 8]));
                    let kept: BTreeSet<_> = own.flat_map(|one| reuse.reused(one)).collect();
                    prop_assert_eq!(kept, mistaken.map(|known| known.address).collect());
                }
            }
        }
    }

    #[test]
    fn router_that_is_missed_late_may_have_a_pod_that_has_ended() {
        let address = IpAddr::from([10, 32, 0, 2]);
        let owner = |identity| Owner {
            address,
            interface: identity,
            identity,
        };
        let away = BTreeMap::from([(PeerId([1; 8]), true)]);
        for (missed_after, is_kept) in [(UNNOTICED / 2, true), (UNNOTICED, false)] {
            let (mut reuse, start) = (Reuse::default(), Instant::now());
            reuse.set_owners([owner(1)].into(), start);
            reuse.set_owners([].into(), start);
            reuse.set_owners([].into(), start + missed_after);
            reuse.set_judges(&away, start + missed_after);
            reuse.set_owners([owner(2)].into(), start + UNNOTICED * 2);
            assert_eq!(reuse.reused(&reuse.absences[0]).contains(&address), is_kept);
        }
    }
}
