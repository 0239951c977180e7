//! The peers of a snapshot, in parts that snapshots share. So a change copies one part.

use std::collections::BTreeMap;
use std::sync::Arc;

use wire::PeerId;

use super::Peer;

type Part = BTreeMap<PeerId, Arc<Peer>>;

/// The parts by the first byte of an identity, which is a hash.
#[derive(Debug, Clone, Default)]
pub(super) struct PeerMap(pub(super) BTreeMap<u8, Arc<Part>>);

impl PeerMap {
    pub(super) fn get(&self, id: PeerId) -> Option<&Arc<Peer>> {
        self.0.get(&id.0[0])?.get(&id)
    }

    /// The part that a peer belongs to.
    pub(super) fn part_mut(&mut self, id: PeerId) -> &mut Part {
        Arc::make_mut(self.0.entry(id.0[0]).or_default())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&PeerId, &Arc<Peer>)> + Clone {
        self.0.values().flat_map(|part| part.iter())
    }
}
