//! The records that nodes announce, kept as the router keeps them.

use std::collections::BTreeSet;

use node::{Input, Record};
use wire::{PeerId, PeerName};

use crate::Cluster;

/// What a peer has announced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Announced {
    /// The peer's name.
    pub name: PeerName,
    /// Its records.
    pub records: Vec<Record>,
    /// Whether its router is away.
    pub is_away: bool,
}

impl Cluster {
    /// Announces a record instead of the last one.
    pub fn announce(&mut self, number: usize, record: Vec<u8>) {
        self.announce_all(number, [record].into());
    }

    /// Announces these records instead of the last ones.
    pub fn announce_all(&mut self, number: usize, records: BTreeSet<Vec<u8>>) {
        self.node_input(number, Input::Announce(records));
    }

    /// Tells a router that has started whose records the machine has kept.
    pub(crate) fn recall(&mut self, number: usize) {
        let mut peers = Vec::new();
        for (id, announced) in &mut self.node(number).announced {
            announced.is_away = true;
            let Announced { name, records, .. } = announced.clone();
            peers.push(Input::Recall(*id, name, records));
        }
        for peer in peers {
            self.node_input(number, peer);
        }
    }

    pub(crate) fn announced(
        &mut self,
        at: usize,
        id: PeerId,
        name: PeerName,
        records: Vec<Record>,
    ) {
        let now = self.now();
        self.trace
            .note(now, || format!("{at}: {name} announces {records:?}"));
        let all = &mut self.node(at).announced;
        if records.is_empty() {
            all.remove(&id);
            return;
        }
        let is_away = false;
        all.insert(
            id,
            Announced {
                name,
                records,
                is_away,
            },
        );
    }

    pub(crate) fn away(&mut self, at: usize, id: PeerId) {
        if let Some(announced) = self.node(at).announced.get_mut(&id) {
            announced.is_away = true;
        }
    }
}
