//! The owners of addresses. ARP requests go to the node that owns the address.

use std::collections::BTreeMap;

use ipam::Ring;
use ipnet::IpNet;
use wire::{OwnedRange, Owner, PeerId, PeerName};

use super::Addresses;

impl Addresses {
    /// The owners, as far as their IDs are known.
    pub(super) fn owners(&self) -> Vec<OwnedRange> {
        match self.foreign {
            None => owners(self.agent.plan(), self.agent.me(), &self.peers),
            // The state on disk has the owners of another range.
            Some(_) => Vec::new(),
        }
    }

    /// The blocks that the plan still has for removed nodes.
    pub fn removed_blocks(&self) -> Vec<IpNet> {
        let plan = self.agent.plan();
        let blocks = plan.ranges().filter(|(_, claim)| {
            claim.is_some_and(|claim| claim.is_node_block() && self.is_removed(&claim.owner))
        });
        let family = plan.universe().family();
        blocks.map(|(range, _)| range.net(family)).collect()
    }
}

fn owners(ring: &Ring, me: &PeerName, peers: &BTreeMap<PeerName, PeerId>) -> Vec<OwnedRange> {
    let family = ring.universe().family();
    // Hashing all names is cheaper than searching the tree for each range.
    let peers = foldhash::HashMap::from_iter(peers);
    let ranges = ring.ranges().filter_map(|(range, claim)| {
        let claim = claim?;
        let name = &claim.owner;
        let owner = match name == me {
            true => Owner::Me,
            false => Owner::Peer(**peers.get(name)?),
        };
        Some(OwnedRange {
            first: family.address(range.first()),
            last: family.address(range.last()),
            owner,
            is_block: claim.is_node_block(),
        })
    });
    ranges.collect()
}

#[cfg(test)]
mod tests {
    use ipam::{Range, Universe};

    use super::*;

    fn name(text: &str) -> PeerName {
        text.parse().unwrap()
    }

    #[test]
    fn owners_are_mapped_to_peer_ids() {
        for range in ["10.32.0.0/16", "fd00:1::/64"] {
            let universe = Universe::new(range.parse().unwrap()).unwrap();
            let nodes = ["a", "b", "c", "d"].map(name);
            let mut ring = Ring::owned(universe, name("a"));
            for (i, node) in (1..).zip(&nodes[1..]) {
                let first = universe.range().first() + i * 256;
                let part = Range::new(first, first + 255).unwrap();
                ring.give(part, &name("a"), node).unwrap();
            }
            // The ID of c is unknown.
            let peers = BTreeMap::from([
                (name("b"), PeerId([2; 8])),
                (name("d"), PeerId([4; 8])),
                (name("e"), PeerId([5; 8])),
            ]);
            let found = owners(&ring, &name("a"), &peers);
            let ids: Vec<_> = found.iter().map(|range| range.owner).collect();
            let [b, d] = [2, 4].map(|n| Owner::Peer(PeerId([n; 8])));
            assert_eq!(ids, [Owner::Me, b, d, Owner::Me]);
            let first = universe.address(universe.range().first() + 256);
            assert_eq!(found[1].first, first);
            assert!(owners(&Ring::undecided(universe), &name("a"), &peers).is_empty());
        }
    }
}
