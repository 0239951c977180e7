//! The links that the workers use, and their slots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fastpath::{
    Forwarding, GroupTable, LinkCounters, LinkEntry, LinkTotals, MacTable, OwnAddress, OwnerMap,
    PendingQueries, Resolver, Slot,
};
use wire::membership::Groups;
use wire::{Encapsulation, Link, LinkKey, Mac, PeerId, Protection, Vni};

use super::keys::Sealers;

/// The highest slot. It exceeds the maximum number of peers and keeps snapshots small.
const MAX_SLOT: Slot = 16_383;

/// The table of links. Links that exceed the number of slots are ignored and logged.
#[derive(Debug)]
pub(super) struct Links {
    vni: Vni,
    me: PeerId,
    /// The peers' keys. `None` without encryption.
    sealers: Option<Arc<Sealers>>,
    /// Whether encryption is required.
    sealed: bool,
    known: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    own: Option<OwnAddress>,
    owners: Arc<OwnerMap>,
    /// Pending address queries. They are kept when the owners change.
    pending: Arc<PendingQueries>,
    /// The multicast groups of this node's pods.
    own_groups: Groups,
    /// The groups of other nodes. Nodes without an entry receive all groups.
    groups: BTreeMap<PeerId, Vec<Mac>>,
    /// The links that the mesh has chosen, and those to peers' VXLAN devices.
    chosen: Vec<Link>,
    kernel: BTreeMap<LinkKey, Link>,
    /// The links of the last router. One stands in until the mesh has chosen another, and ends with
    /// that.
    inherited: BTreeMap<LinkKey, Link>,
    /// All together. A peer that has several has the first of mesh's, inherited and kernel's here.
    links: BTreeMap<LinkKey, Known>,
    /// The counters of links that are gone. They count on if the link returns.
    gone: BTreeMap<LinkKey, Arc<LinkCounters>>,
    /// Start of the search for a free slot, after the last one assigned. This delays the reuse of a
    /// slot.
    next: Slot,
}

impl State {
    /// A link as the workers use it.
    fn in_use(&self, link: &Link) -> Link {
        let mut link = match self.kernel.get(&link.key()) {
            Some(kernel) => redirected(link, kernel),
            None => link.clone(),
        };
        if let Some(last) = self.inherited.get(&link.key()) {
            // A new link is up before sleeve has answered, and others need that for relaying.
            if link.relay.is_none() {
                link.sleeve = link.sleeve.or(last.sleeve);
            }
            // The peer may send from an address that has not answered this router yet.
            link.sources.extend(&last.sources);
            link.sources.sort_unstable();
            link.sources.dedup();
        }
        link
    }

    fn group_table(&self) -> GroupTable {
        let own = match &self.own_groups {
            Groups::All => &[][..],
            Groups::Only(groups) => groups,
        };
        let links = self.links.values().map(|known| {
            let groups = known.link.peer.and_then(|id| self.groups.get(&id));
            (known.slot, groups.map(Vec::as_slice))
        });
        GroupTable::new(own.iter().copied(), links)
    }
}

#[derive(Debug)]
struct Known {
    slot: Slot,
    link: Link,
    counters: Arc<LinkCounters>,
}

impl Links {
    pub(super) fn new(vni: Vni, me: PeerId, sealers: Option<Arc<Sealers>>, sealed: bool) -> Self {
        Self {
            vni,
            me,
            sealers,
            sealed,
            known: Mutex::default(),
        }
    }

    /// Replaces the links. Links that stay keep their slot and counters.
    pub(super) fn replace(
        &self,
        links: &[Link],
        macs: &MacTable,
        publish: impl FnOnce(Forwarding),
    ) {
        let mut state = self.lock();
        let before = std::mem::replace(&mut state.chosen, links.to_vec());
        if !state.inherited.is_empty() {
            let chosen: BTreeSet<_> = links.iter().map(Link::key).collect();
            for key in before.iter().map(Link::key) {
                if !chosen.contains(&key) {
                    state.inherited.remove(&key);
                }
            }
        }
        self.assign_slots(&mut state, macs, publish);
    }

    /// The links of the last router.
    pub(super) fn inherited(&self) -> Vec<Link> {
        self.lock().inherited.values().cloned().collect()
    }

    /// Changes the links of the last router.
    pub(super) fn inherit(
        &self,
        change: impl FnOnce(&mut BTreeMap<LinkKey, Link>),
        macs: &MacTable,
        publish: impl FnOnce(Forwarding),
    ) {
        let mut state = self.lock();
        change(&mut state.inherited);
        self.assign_slots(&mut state, macs, publish);
    }

    /// Replaces the links to peers' VXLAN devices.
    pub(super) fn replace_kernel(
        &self,
        links: Vec<Link>,
        macs: &MacTable,
        publish: impl FnOnce(Forwarding),
    ) {
        let mut state = self.lock();
        state.kernel = links.into_iter().map(|link| (link.key(), link)).collect();
        self.assign_slots(&mut state, macs, publish);
    }

    fn assign_slots(&self, state: &mut State, macs: &MacTable, publish: impl FnOnce(Forwarding)) {
        let known = &mut state.links;
        let mut gone = Vec::new();
        let mut keys = BTreeSet::new();
        let others = state.inherited.values().chain(state.kernel.values());
        let links = state.chosen.iter().chain(others);
        let links: Vec<_> = links.filter(|link| keys.insert(link.key())).collect();
        known.retain(|key, known| {
            let stays = keys.contains(key);
            if !stays {
                gone.push((*key, known.slot));
                if state.gone.len() > usize::from(MAX_SLOT) {
                    state.gone.clear();
                }
                state.gone.insert(*key, Arc::clone(&known.counters));
            }
            stays
        });
        let mut taken: BTreeSet<_> = known.values().map(|known| known.slot).collect();
        for link in links {
            if let Some(known) = known.get_mut(&link.key()) {
                known.link = link.clone();
                continue;
            }
            let free = |slot: &Slot| !taken.contains(slot);
            let Some(slot) = (state.next..=MAX_SLOT).chain(0..state.next).find(free) else {
                tracing::warn!(endpoint = %link.endpoint, "link ignored: no free slot");
                continue;
            };
            state.next = if slot == MAX_SLOT { 0 } else { slot + 1 };
            taken.insert(slot);
            // A worker with an old snapshot may have learned MACs for the slot's previous link.
            macs.forget_link(slot);
            let counters = state.gone.remove(&link.key()).unwrap_or_default();
            known.insert(
                link.key(),
                Known {
                    slot,
                    link: link.clone(),
                    counters,
                },
            );
        }
        publish(self.snapshot(state));
        for (key, slot) in gone {
            macs.forget_link(slot);
            if let (Some(sealers), LinkKey::Peer(peer)) = (&self.sealers, key) {
                sealers.drop_waiting(peer);
            }
        }
    }

    /// Sets the bridge's addresses.
    pub(super) fn set_own(&self, own: OwnAddress, publish: impl FnOnce(Forwarding)) {
        let mut state = self.lock();
        state.own = Some(own);
        publish(self.snapshot(&state));
    }

    /// The snapshot without links.
    pub(super) fn initial(&self) -> Forwarding {
        self.snapshot(&State::default())
    }

    /// Sets the owners of addresses.
    pub(super) fn set_owners(&self, owners: Arc<OwnerMap>, publish: impl FnOnce(Forwarding)) {
        let mut state = self.lock();
        state.owners = owners;
        publish(self.snapshot(&state));
    }

    /// Sets the multicast groups of peers, and publishes them together. `None` stands for this
    /// node's pods.
    pub(super) fn set_groups(
        &self,
        wanted: impl IntoIterator<Item = (Option<PeerId>, Groups)>,
        publish: impl FnOnce(Forwarding),
    ) {
        let mut state = self.lock();
        for wants in wanted {
            match wants {
                (None, groups) => state.own_groups = groups,
                (Some(id), Groups::All) => {
                    state.groups.remove(&id);
                }
                (Some(id), Groups::Only(groups)) => {
                    state.groups.insert(id, groups);
                }
            }
        }
        publish(self.snapshot(&state));
    }

    fn snapshot(&self, state: &State) -> Forwarding {
        let links = state.links.values().map(|known| {
            let sealers = self.sealers.as_ref();
            let sealer = sealers.and_then(|sealers| Some(sealers.get(known.link.peer?)));
            let counters = Arc::clone(&known.counters);
            let entry = LinkEntry::new(state.in_use(&known.link), sealer, counters);
            (known.slot, entry)
        });
        let resolver = Resolver::new(Arc::clone(&state.owners), Arc::clone(&state.pending));
        Forwarding::new(self.vni, self.me, state.own, self.sealed, links)
            .with_resolver(resolver.with_failed(state.gone.keys().copied().collect()))
            .with_groups(Arc::new(state.group_table()))
    }

    pub(super) fn in_use(&self) -> Vec<Link> {
        let state = self.lock();
        let links = state.links.values();
        links.map(|known| state.in_use(&known.link)).collect()
    }

    pub(super) fn keys(&self) -> BTreeMap<Slot, LinkKey> {
        let state = self.lock();
        let links = state.links.iter();
        links.map(|(key, known)| (known.slot, *key)).collect()
    }

    pub(super) fn totals(&self) -> Vec<(Link, LinkTotals)> {
        self.lock()
            .links
            .values()
            .map(|known| (known.link.clone(), known.counters.totals()))
            .collect()
    }

    pub(super) fn gone(&self) -> BTreeMap<LinkKey, LinkTotals> {
        let state = self.lock();
        let gone = state.gone.iter();
        gone.map(|(key, counters)| (*key, counters.totals()))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Every change leaves the state consistent, even if a thread panicked.
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A peer's link whose frames go to its VXLAN device. It receives and relays as before.
fn redirected(link: &Link, kernel: &Link) -> Link {
    let is_sleeve = link.encapsulation == Encapsulation::Sleeve;
    let direct = link.relay.is_none().then(|| link.endpoint.ip());
    Link {
        protection: match link.protection {
            Protection::Clear => Protection::Clear,
            Protection::Sealed | Protection::Trusted(_) => kernel.protection,
        },
        sleeve: link.sleeve.or(is_sleeve.then_some(link.endpoint)),
        sources: link.sources.iter().copied().chain(direct).collect(),
        ..kernel.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use fastpath::Port;
    use wire::Encapsulation;

    use super::*;

    fn link(n: u8) -> Link {
        let endpoint = SocketAddr::from(([192, 0, 2, n], 6784));
        Link::vxlan(Some(PeerId([n; 8])), endpoint, 1450)
    }

    #[test]
    fn slots_are_stable_and_macs_are_removed_with_links() {
        let (links, macs) = (
            Links::new(Vni::DEFAULT, PeerId([0xee; 8]), None, false),
            MacTable::new(16),
        );
        let mut published = Vec::new();
        links.replace(&[link(1), link(2)], &macs, |f| published.push(f));
        let two = published[0].source(link(2).endpoint.ip()).unwrap();
        macs.learn(Mac([2; 6]), Port::Link(two), 0);
        macs.learn(Mac([4; 6]), Port::Link(1 - two), 0);

        links.replace(&[link(2), link(3)], &macs, |f| published.push(f));
        assert_eq!(published[1].source(link(2).endpoint.ip()), Some(two));
        assert_eq!(published[1].source(link(1).endpoint.ip()), None);
        assert_eq!(macs.lookup(Mac([2; 6])), Some(Port::Link(two)));
        assert_eq!(macs.lookup(Mac([4; 6])), None);
        // A freed slot is not reused at once.
        assert_eq!(
            (links.keys().remove(&(1 - two)), links.keys().remove(&2)),
            (None, Some(link(3).key()))
        );
        assert_eq!(published[1].flood().len(), 2);
    }

    #[test]
    fn inherited_link_stands_in_until_the_mesh_has_had_its_own() {
        let (links, macs) = (
            Links::new(Vni::DEFAULT, PeerId([0xee; 8]), None, false),
            MacTable::new(16),
        );
        let sleeve = Some(SocketAddr::from(([192, 0, 2, 1], 6783)));
        let with_old = |link| Link {
            sleeve,
            sources: vec![[192, 0, 2, 9].into()],
            ..link
        };
        let old = [with_old(link(1)), link(2)].map(|link| (link.key(), link));
        links.inherit(|all| all.extend(old), &macs, |_| ());
        let (slots, new) = (
            links.keys(),
            Link {
                mtu: 1400,
                ..link(1)
            },
        );
        links.replace(std::slice::from_ref(&new), &macs, |_| ());
        assert_eq!(links.in_use(), [with_old(new), link(2)]);
        assert_eq!(links.keys(), slots);
        links.replace(&[], &macs, |_| ());
        assert_eq!(links.in_use(), [link(2)]);
        links.inherit(BTreeMap::clear, &macs, |_| ());
        assert_eq!(links.in_use(), []);
    }

    #[test]
    fn i8_a_link_that_returns_counts_on() {
        let (links, macs) = (
            Links::new(Vni::DEFAULT, PeerId([0xee; 8]), None, false),
            MacTable::new(16),
        );
        links.replace(&[link(1)], &macs, |_| ());
        let key = link(1).key();
        links.lock().links[&key].counters.too_big(3);
        links.replace(&[], &macs, |_| ());
        assert_eq!(links.gone()[&key].too_big, 3);
        links.replace(&[link(1), link(2)], &macs, |_| ());
        let totals = links.totals();
        let totals = totals.iter().map(|(_, totals)| totals.too_big);
        assert_eq!(totals.collect::<Vec<_>>(), [3, 0]);
        assert!(links.gone().is_empty());
    }

    /// Frames that wait for a key are dropped and counted when their link is removed.
    #[test]
    fn i6_frames_waiting_on_a_removed_link_are_counted() {
        struct Nowhere;
        impl fastpath::TrainSink for Nowhere {
            fn send(&mut self, _: fastpath::Train<'_>) {}
        }
        let sealers = Arc::<Sealers>::default();
        let keys = Some(Arc::clone(&sealers));
        let links = Links::new(Vni::DEFAULT, PeerId([0xee; 8]), keys, true);
        let macs = MacTable::new(16);
        let sealed = Link {
            encapsulation: Encapsulation::Sleeve,
            ..link(1)
        };
        let mut forwarding = links.initial();
        links.replace(&[sealed], &macs, |snapshot| forwarding = snapshot);
        let mut egress = fastpath::Egress::new(
            1,
            wire::sleeve::Lane::BULK,
            fastpath::TrainLimits::default(),
        );
        let counters = fastpath::Counters::default();
        let context = fastpath::BatchContext {
            forwarding: &forwarding,
            macs: &macs,
            counters: &counters,
            now: 1,
        };
        let mut underlay = Nowhere;
        let mut batch = egress.batch(context, &mut underlay);
        for _ in 0..3 {
            let frame = wire::arp::announcement(Mac([2; 6]), [10, 32, 0, 7].into());
            batch.frame(&mut [&fastpath::VnetHdr::PLAIN.bytes()[..], &frame].concat());
        }
        batch.finish();
        assert_eq!(sealers.dropped_waiting(), 0);
        links.replace(&[], &macs, |_| ());
        assert_eq!(sealers.dropped_waiting(), 3);
        links.replace(&[], &macs, |_| ());
        sealers.tidy();
        assert_eq!(sealers.dropped_waiting(), 3);
    }

    /// The groups of a peer are stored by its ID, even before it has a link.
    #[test]
    fn groups_stay_with_their_nodes() {
        let links = Links::new(Vni::DEFAULT, PeerId([0xee; 8]), None, false);
        let macs = MacTable::new(16);
        let group = Mac([1, 0, 0x5e, 1, 2, 3]);
        let tables = || links.lock().group_table();
        let wants = |n: u8, groups| (Some(PeerId([n; 8])), groups);
        links.set_groups(
            [wants(2, Groups::new([group])), wants(3, Groups::new([]))],
            |_| (),
        );
        links.replace(&[link(1), link(2), link(3)], &macs, |_| ());
        let slots = |table: &GroupTable| {
            (
                table.listeners(group).map(<[Slot]>::to_vec),
                table.all().to_vec(),
            )
        };
        assert_eq!(slots(&tables()), (Some(vec![1]), vec![0]));
        links.set_groups([wants(2, Groups::All)], |_| ());
        assert_eq!(slots(&tables()), (None, vec![0, 1]));
        links.set_groups([(None, Groups::new([group]))], |_| ());
        assert_eq!(slots(&tables()), (Some(vec![]), vec![0, 1]));
    }

    /// Frames take the kernel link whatever the mesh says, and keep their slot meanwhile.
    #[test]
    fn a_kernel_link_outlasts_the_link_of_the_mesh() {
        let links = Links::new(Vni::DEFAULT, PeerId([9; 8]), None, true);
        let (macs, id) = (MacTable::new(16), PeerId([1; 8]));
        let at = |port| SocketAddr::from(([192, 0, 2, 1], port));
        let kernel = Link {
            protection: Protection::Trusted(at(0).ip()),
            ..Link::vxlan(Some(id), at(6786), 1450)
        };
        let sealed = Link {
            encapsulation: Encapsulation::Sleeve,
            protection: Protection::Sealed,
            ..Link::vxlan(Some(id), at(6783), 1414)
        };
        let published = |endpoint: Option<SocketAddr>, relay: Option<SocketAddr>| {
            move |forwarding: Forwarding| {
                let link = forwarding.peer(id).and_then(|slot| forwarding.link(slot));
                assert_eq!(link.map(|entry| entry.link.endpoint), endpoint);
                assert_eq!(forwarding.relay(id).map(|(_, to)| to), relay);
                assert_eq!(
                    forwarding.allows_vxlan(id, at(0).ip()),
                    endpoint == Some(at(6786))
                );
            }
        };
        links.replace_kernel(vec![kernel], &macs, published(Some(at(6786)), None));
        let mac = Mac([2, 0, 0, 0, 0, 1]);
        macs.learn(mac, Port::Link(0), 0);
        let mesh = [sealed];
        links.replace(&mesh, &macs, published(Some(at(6786)), Some(at(6783))));
        links.replace(&[], &macs, published(Some(at(6786)), None));
        links.replace(&mesh, &macs, drop);
        links.replace_kernel(Vec::new(), &macs, published(Some(at(6783)), Some(at(6783))));
        assert_eq!(macs.lookup(mac), Some(Port::Link(0)));
        links.replace(&[], &macs, published(None, None));
    }
}
