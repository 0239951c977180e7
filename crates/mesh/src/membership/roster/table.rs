//! Storage for the peers of a roster.

use std::collections::{BTreeSet, HashMap};
use std::ops::RangeBounds;

use foldhash::fast::RandomState;
use wire::PeerId;

use crate::membership::peer::Peer;

/// Peers by identity. The routing tree does many lookups, hence the hash map. The ordered set
/// serves iteration and the ring.
#[derive(Debug, Default)]
pub(super) struct Table {
    peers: HashMap<PeerId, Peer, RandomState>,
    order: BTreeSet<PeerId>,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.peers.len()
    }

    pub(super) fn get(&self, id: PeerId) -> Option<&Peer> {
        self.peers.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: PeerId) -> Option<&mut Peer> {
        self.peers.get_mut(&id)
    }

    pub(super) fn insert(&mut self, id: PeerId, peer: Peer) {
        self.order.insert(id);
        self.peers.insert(id, peer);
    }

    pub(super) fn remove(&mut self, id: PeerId) -> Option<Peer> {
        self.order.remove(&id);
        self.peers.remove(&id)
    }

    /// Peers in a range of identities, in ascending order.
    pub(super) fn range(
        &self,
        range: impl RangeBounds<PeerId>,
    ) -> impl DoubleEndedIterator<Item = (PeerId, &Peer)> {
        let row = |id: &PeerId| Some((*id, self.peers.get(id)?));
        self.order.range(range).filter_map(row)
    }
}
