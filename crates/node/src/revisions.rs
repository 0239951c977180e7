//! Remembers which peers have changed lately, so that a reader need not compare all.

use std::collections::{BTreeSet, VecDeque};

use wire::PeerId;

/// Changes that are remembered. A reader that has missed more reads all peers.
const REMEMBERED: usize = 256;

/// The changes of links, and of what the mesh knows of peers.
#[derive(Debug, Default)]
pub struct Revisions {
    latest: u64,
    /// The peer of each change, the latest first.
    peers: VecDeque<PeerId>,
}

impl Revisions {
    pub(crate) fn note(&mut self, peer: PeerId) {
        self.latest += 1;
        self.peers.truncate(REMEMBERED - 1);
        self.peers.push_front(peer);
    }

    /// Notes a change that may affect every peer.
    pub(crate) fn note_all(&mut self) {
        self.latest += 1;
        self.peers.clear();
    }

    /// The number of the last change.
    pub const fn latest(&self) -> u64 {
        self.latest
    }

    /// The peers that have changed after a revision. `None`: any may have.
    pub fn since(&self, revision: u64) -> Option<BTreeSet<PeerId>> {
        let count = usize::try_from(self.latest.checked_sub(revision)?).ok()?;
        (count <= self.peers.len()).then(|| self.peers.range(..count).copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_gets_all_changes_or_none() {
        let id = |number: u64| PeerId(number.to_be_bytes());
        let mut revisions = Revisions::default();
        (0..300).for_each(|number| revisions.note(id(number)));
        for seen in 0..=300 {
            let missed: BTreeSet<_> = (seen..300).map(id).collect();
            assert_eq!(
                revisions.since(seen),
                (missed.len() <= REMEMBERED).then_some(missed)
            );
        }
        revisions.note_all();
        assert_eq!(revisions.since(300), None);
        assert_eq!(revisions.since(revisions.latest()), Some(BTreeSet::new()));
    }
}
