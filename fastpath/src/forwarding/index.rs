//! Finds the link of an address or a peer.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use foldhash::fast::FixedState;
use wire::{Encapsulation, Link, PeerId};

use super::{LinkEntry, Slot};

/// Of two links with the same key, the lower slot has it. But an endpoint comes before a source.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Index {
    /// All slots in use, in order.
    pub(super) flood: Vec<Slot>,
    /// Links by the addresses from which VXLAN is accepted.
    pub(super) by_source: HashMap<IpAddr, Slot, FixedState>,
    pub(super) by_peer: HashMap<PeerId, Slot, FixedState>,
    /// Addresses of peers and relays, from which sleeve datagrams are accepted.
    pub(super) neighbours: HashSet<IpAddr, FixedState>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Key {
    /// Takes precedence over another link's source.
    Endpoint(IpAddr),
    Source(IpAddr),
    Peer(PeerId),
    Neighbour(IpAddr),
}

impl Index {
    /// The links must be ordered by slot.
    pub(super) fn new<'a>(links: impl Iterator<Item = (Slot, &'a LinkEntry)> + Clone) -> Self {
        let mut index = Self::default();
        for (slot, entry) in links.clone() {
            index.flood.push(slot);
            if let Some(key) = endpoint(&entry.link) {
                index.insert(key, slot);
            }
        }
        for (slot, entry) in links {
            keys(entry).for_each(|key| _ = index.insert(key, slot));
        }
        index
    }

    /// Adds or changes a link. Returns false if it loses a key or shares one with another link. Then
    /// the index has to be built anew.
    pub(super) fn try_extend(
        &mut self,
        slot: Slot,
        old: Option<&LinkEntry>,
        new: &LinkEntry,
    ) -> bool {
        if let Err(place) = self.flood.binary_search(&slot) {
            self.flood.insert(place, slot);
        }
        old.into_iter()
            .flat_map(keys)
            .all(|old| keys(new).any(|new| new == old))
            && keys(new).all(|key| self.insert(key, slot))
    }

    /// Returns false if another link has the key.
    fn insert(&mut self, key: Key, slot: Slot) -> bool {
        match key {
            Key::Endpoint(address) | Key::Source(address) => {
                *self.by_source.entry(address).or_insert(slot) == slot
            }
            Key::Peer(id) => *self.by_peer.entry(id).or_insert(slot) == slot,
            Key::Neighbour(address) => {
                self.neighbours.insert(address);
                true
            }
        }
    }
}

/// The endpoint of a sleeve link may be a relay, and so does not count.
fn endpoint(link: &Link) -> Option<Key> {
    let address = link.endpoint.ip().to_canonical();
    (link.encapsulation == Encapsulation::Vxlan && link.protection.allows_clear(address))
        .then_some(Key::Endpoint(address))
}

fn keys(entry: &LinkEntry) -> impl Iterator<Item = Key> {
    let link = &entry.link;
    let sources = link.sources.iter().map(IpAddr::to_canonical);
    let clear = sources
        .clone()
        .filter(|source| link.protection.allows_clear(*source));
    let sockets = link
        .peer
        .and(link.sleeve)
        .into_iter()
        .chain([link.endpoint]);
    let neighbours = sockets.map(|at| at.ip().to_canonical()).chain(sources);
    clear
        .chain(link.protection.trusted())
        .chain(entry.also_trusted)
        .map(Key::Source)
        .chain(endpoint(link))
        .chain(link.peer.map(Key::Peer))
        .chain(neighbours.map(Key::Neighbour))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;
    use wire::{Protection, Vni};

    use super::*;
    use crate::Forwarding;

    /// Few addresses and peers, so that links share them.
    fn entry() -> impl Strategy<Value = LinkEntry> {
        let address = || (0..5u8).prop_map(|last| IpAddr::from([192, 0, 2, last]));
        let protection = prop_oneof![
            Just(Protection::Clear),
            Just(Protection::Sealed),
            address().prop_map(Protection::Trusted)
        ];
        let encapsulation = prop_oneof![Just(Encapsulation::Vxlan), Just(Encapsulation::Sleeve)];
        let parts = (
            option::of(0..3u8),
            address(),
            vec(address(), 0..3),
            protection,
            encapsulation,
        );
        let link = parts.prop_map(|(peer, at, sources, protection, encapsulation)| Link {
            sources,
            protection,
            encapsulation,
            ..Link::vxlan(peer.map(|id| PeerId([id; 8])), (at, 6784).into(), 1450)
        });
        (link, option::of(address())).prop_map(|(link, also_trusted)| LinkEntry {
            also_trusted,
            ..link.into()
        })
    }

    proptest! {
        #[test]
        fn changes_give_the_same_index_as_a_rebuild(
            changes in vec((0..3u16, option::weighted(0.9, entry())), 0..100),
        ) {
            let none: [(Slot, Link); 0] = [];
            let mut state = Forwarding::new(Vni::DEFAULT, PeerId([9; 8]), None, false, none);
            for (slot, entry) in changes {
                state = state.with_links([(slot, entry)]);
                let links = (0..3).filter_map(|slot| Some((slot, state.link(slot)?)));
                prop_assert_eq!(&state.index, &Index::new(links));
            }
        }
    }
}
