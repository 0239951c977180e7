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
    /// The last snapshot.
    published: Option<Forwarding>,
    owners: Arc<OwnerMap>,
    /// Pending address queries. They are kept when the owners change.
    pending: Arc<PendingQueries>,
    /// The multicast groups of this node's pods.
    own_groups: Groups,
    /// The groups of other nodes. Nodes without an entry receive all groups.
    groups: BTreeMap<PeerId, Vec<Mac>>,
    /// The links that the mesh has chosen, and those to peers' VXLAN devices.
    chosen: BTreeMap<LinkKey, Link>,
    kernel: BTreeMap<LinkKey, Link>,
    /// The links of the last router. One stands in until the mesh has chosen another, and ends with
    /// that.
    inherited: BTreeMap<LinkKey, Link>,
    /// All together. A peer that has several has the first of mesh's, inherited and kernel's here.
    links: BTreeMap<LinkKey, Known>,
    keys: BTreeMap<Slot, LinkKey>,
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

    /// Ends and returns the inherited links at whose address another peer has answered since. That
    /// machine would get every broadcast twice.
    fn end_superseded(&mut self, changed: &BTreeSet<LinkKey>) -> Vec<LinkKey> {
        let addresses = |link: &Link| {
            let direct = link.relay.is_none().then_some(link.endpoint);
            direct.into_iter().chain(direct.and(link.sleeve))
        };
        let new = changed.iter().filter_map(|key| self.chosen.get(key));
        let owners: BTreeMap<_, _> = new
            .flat_map(|link| addresses(link).map(|address| (address, link.key())))
            .collect();
        let superseded = self.inherited.extract_if(.., |key, link| {
            addresses(link).any(|address| owners.get(&address).is_some_and(|owner| owner != key))
        });
        superseded.map(|(key, _)| key).collect()
    }

    /// Adds or changes a link. Returns `None` if no slot is free.
    fn insert(&mut self, link: Link, macs: &MacTable) -> Option<&Known> {
        let key = link.key();
        let known = match self.links.remove(&key) {
            Some(known) => Known { link, ..known },
            None => {
                let mut slots = (self.next..=MAX_SLOT).chain(0..self.next);
                let slot = slots.find(|slot| !self.keys.contains_key(slot))?;
                self.next = if slot == MAX_SLOT { 0 } else { slot + 1 };
                self.keys.insert(slot, key);
                // A worker with an old snapshot may have learned MACs for the slot's previous link.
                macs.forget_link(slot);
                let counters = self.gone.remove(&key).unwrap_or_default();
                Known {
                    slot,
                    link,
                    counters,
                }
            }
        };
        Some(self.links.entry(key).or_insert(known))
    }

    fn remove(&mut self, key: LinkKey) -> Option<Slot> {
        let known = self.links.remove(&key)?;
        self.keys.remove(&known.slot);
        if self.gone.len() > usize::from(MAX_SLOT) {
            self.gone.clear();
        }
        self.gone.insert(key, known.counters);
        Some(known.slot)
    }

    fn resolver(&self) -> Resolver {
        let resolver = Resolver::new(Arc::clone(&self.owners), Arc::clone(&self.pending));
        resolver.with_failed(self.gone.keys().copied().collect())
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
    pub(super) fn replace<'a>(
        &self,
        links: impl IntoIterator<Item = &'a Link>,
        macs: &MacTable,
        publish: impl FnOnce(Forwarding),
    ) {
        let mut state = self.lock();
        let mut changed = replace_links(&mut state.chosen, links);
        changed.extend(state.end_superseded(&changed));
        for key in &changed {
            if !state.chosen.contains_key(key) {
                state.inherited.remove(key);
            }
        }
        self.assign_slots(&mut state, changed, macs, publish);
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
        let mut changed: BTreeSet<_> = state.inherited.keys().copied().collect();
        change(&mut state.inherited);
        changed.extend(state.inherited.keys());
        self.assign_slots(&mut state, changed, macs, publish);
    }

    /// Replaces the links to peers' VXLAN devices.
    pub(super) fn replace_kernel(
        &self,
        links: &[Link],
        macs: &MacTable,
        publish: impl FnOnce(Forwarding),
    ) {
        let mut state = self.lock();
        let changed = replace_links(&mut state.kernel, links);
        self.assign_slots(&mut state, changed, macs, publish);
    }

    /// Publishes the links of these keys again.
    fn assign_slots(
        &self,
        state: &mut State,
        changed: BTreeSet<LinkKey>,
        macs: &MacTable,
        publish: impl FnOnce(Forwarding),
    ) {
        let (mut entries, mut gone) = (Vec::new(), Vec::new());
        let count = state.links.len();
        for key in changed {
            let sources = [&state.chosen, &state.inherited, &state.kernel];
            let link = sources.iter().find_map(|links| links.get(&key)).cloned();
            match link {
                Some(link) => {
                    let in_use = state.in_use(&link);
                    let (own, used) = (link.protection.trusted(), in_use.protection.trusted());
                    let Some(known) = state.insert(link, macs) else {
                        tracing::warn!(endpoint = %in_use.endpoint, "link ignored: no free slot");
                        continue;
                    };
                    let sealer = self
                        .sealers
                        .as_ref()
                        .zip(in_use.peer)
                        .map(|(all, peer)| all.get(peer));
                    let mut entry = LinkEntry::new(in_use, sealer, Arc::clone(&known.counters));
                    entry.also_trusted = own.filter(|_| own != used);
                    entries.push((known.slot, Some(entry)));
                }
                None => {
                    if let Some(slot) = state.remove(key) {
                        entries.push((slot, None));
                        gone.push((key, slot));
                    }
                }
            }
        }
        let has_other_slots = state.links.len() != count || !gone.is_empty();
        let tables = has_other_slots.then(|| (state.resolver(), state.group_table().into()));
        publish(self.next(state, |last| {
            match tables {
                Some((resolver, groups)) => last
                    .with_links(entries)
                    .with_resolver(resolver)
                    .with_groups(groups),
                None => last.with_links(entries),
            }
        }));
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
        publish(self.next(&mut state, |last| last.with_own(own)));
    }

    /// The snapshot without links.
    pub(super) fn initial(&self) -> Forwarding {
        let none: [(Slot, Link); 0] = [];
        Forwarding::new(self.vni, self.me, None, self.sealed, none)
    }

    /// Sets the owners of addresses.
    pub(super) fn set_owners(&self, owners: Arc<OwnerMap>, publish: impl FnOnce(Forwarding)) {
        let mut state = self.lock();
        state.owners = owners;
        let resolver = state.resolver();
        publish(self.next(&mut state, |last| last.with_resolver(resolver)));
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
        let groups = state.group_table().into();
        publish(self.next(&mut state, |last| last.with_groups(groups)));
    }

    /// Makes the next snapshot from the last one.
    fn next(&self, state: &mut State, change: impl FnOnce(Forwarding) -> Forwarding) -> Forwarding {
        let last = state.published.take().unwrap_or_else(|| self.initial());
        state.published.insert(change(last)).clone()
    }

    pub(super) fn in_use(&self) -> Vec<Link> {
        let state = self.lock();
        let links = state.links.values();
        links.map(|known| state.in_use(&known.link)).collect()
    }

    pub(super) fn keys(&self) -> BTreeMap<Slot, LinkKey> {
        self.lock().keys.clone()
    }

    pub(super) fn visit(&self, mut visit: impl FnMut(&Link, LinkTotals)) {
        for known in self.lock().links.values() {
            visit(&known.link, known.counters.totals());
        }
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

/// Replaces links, and returns the keys of those that differ.
fn replace_links<'a>(
    all: &mut BTreeMap<LinkKey, Link>,
    links: impl IntoIterator<Item = &'a Link>,
) -> BTreeSet<LinkKey> {
    let mut new = Vec::from_iter(links);
    new.sort_by_key(|link| link.key());
    let (mut new, mut added, mut changed) =
        (new.into_iter().peekable(), Vec::new(), BTreeSet::new());
    all.retain(|key, old| {
        added.extend(std::iter::from_fn(|| new.next_if(|link| link.key() < *key)));
        let stays = new.next_if(|link| *link == old).is_some();
        changed.extend((!stays).then_some(*key));
        stays
    });
    for link in added.into_iter().chain(new) {
        changed.insert(link.key());
        all.entry(link.key()).or_insert_with(|| link.clone());
    }
    changed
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
        local: link.local,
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

    proptest::proptest! {
        /// The mesh's and the kernel's links to four peers are absent, or have one of two MTUs.
        #[test]
        fn changed_snapshot_equals_a_new_one(steps: Vec<[[Option<bool>; 4]; 2]>) {
            let new = || Links::new(Vni::DEFAULT, PeerId([0xee; 8]), None, false);
            let (lasting, macs) = (new(), MacTable::new(16));
            for step in steps {
                let [chosen, kernel] = step.map(|peers| {
                    let sized = |(n, is_wide): (_, Option<bool>)| {
                        Some(Link { mtu: 1400 + u16::from(is_wide?), ..link(n) })
                    };
                    Vec::from_iter([3, 1, 4, 2].into_iter().zip(peers).filter_map(sized))
                });
                let [changed, whole] = [&lasting, &new()].map(|links| {
                    let mut last = links.initial();
                    links.replace(&chosen, &macs, |_| ());
                    links.replace_kernel(&kernel, &macs, |next| last = next);
                    let slots = |n| [last.peer(PeerId([n; 8])), last.source(link(n).endpoint.ip())];
                    let found = (1..=4).flat_map(slots).map(|at| Some(last.link(at?)?.link.clone()));
                    (Vec::from_iter(found), last.flood().len(), links.keys().len())
                });
                assert_eq!(changed, whole);
            }
        }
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

    proptest::proptest! {
        /// Four machines are reinstalled or swap addresses while the router restarts.
        #[test]
        fn no_machine_is_flooded_twice(answers: [Option<u8>; 4]) {
            let links = Links::new(Vni::DEFAULT, PeerId([0xee; 8]), None, false);
            let macs = MacTable::new(16);
            let old = [1, 2, 3, 4].map(|n| (link(n).key(), link(n)));
            links.inherit(|all| all.extend(old), &macs, drop);
            let mut chosen = Vec::new();
            for (machine, id) in (1..).zip(answers) {
                let peer = id.map(|id| PeerId([id % 8; 8]));
                if peer.is_some() && chosen.iter().all(|link: &Link| link.peer != peer) {
                    chosen.push(Link { peer, ..link(machine) });
                }
                links.replace(&chosen, &macs, drop);
                let in_use = links.in_use();
                let machines = BTreeSet::from_iter(in_use.iter().map(|link| link.endpoint));
                assert_eq!(machines.len(), in_use.len());
            }
        }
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
        let mut too_big = Vec::new();
        links.visit(|_, totals| too_big.push(totals.too_big));
        assert_eq!(too_big, [3, 0]);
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
        links.replace_kernel(&[kernel], &macs, published(Some(at(6786)), None));
        let mac = Mac([2, 0, 0, 0, 0, 1]);
        macs.learn(mac, Port::Link(0), 0);
        let mesh = [sealed];
        links.replace(&mesh, &macs, published(Some(at(6786)), Some(at(6783))));
        links.replace(&[], &macs, published(Some(at(6786)), None));
        links.replace(&mesh, &macs, drop);
        links.replace_kernel(&[], &macs, published(Some(at(6783)), Some(at(6783))));
        assert_eq!(macs.lookup(mac), Some(Port::Link(0)));
        links.replace(&[], &macs, published(None, None));
    }

    /// Otherwise the link could not test its new address before the kernel path has expired.
    #[test]
    fn a_kernel_link_at_the_old_address_leaves_the_new_one_trusted() {
        let links = Links::new(Vni::DEFAULT, PeerId([9; 8]), None, true);
        let (macs, id) = (MacTable::new(16), PeerId([1; 8]));
        let at = |n| link(n).endpoint.ip();
        let [old, new] = [1, 2].map(|n| Link {
            peer: Some(id),
            protection: Protection::Trusted(at(n)),
            ..link(n)
        });
        links.replace_kernel(&[old], &macs, drop);
        links.replace(&[new], &macs, |forwarding| {
            let passes = |n| {
                [
                    forwarding.allows_vxlan(id, at(n)),
                    forwarding.source(at(n)).is_some(),
                ]
            };
            assert_eq!([1, 2, 3].map(passes), [[true; 2], [true; 2], [false; 2]]);
        });
    }
}
