//! Shortest routes to a peer through relays.

use std::collections::{BTreeMap, BTreeSet};

use wire::PeerId;

use super::Reach;

/// Limit for the relays on a route, below the hop limit of sleeve.
const MAX_RELAYS: u8 = 8;

/// A route through relays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Route {
    /// The first relay.
    pub(crate) via: PeerId,
    /// Number of links, at least 2.
    pub(crate) hops: u8,
}

impl Route {
    /// The route through one of these relays, each of which is a neighbour of both ends. Selects
    /// the same relay as [`Graph::route`], but without searching the graph.
    pub(crate) fn through_one(
        me: PeerId,
        to: PeerId,
        relays: impl IntoIterator<Item = PeerId>,
    ) -> Option<Self> {
        let via = relays
            .into_iter()
            .min_by_key(|relay| (rank(me, to, *relay), *relay))?;
        Some(Self { via, hops: 2 })
    }
}

/// Which nodes reach each other directly.
#[derive(Debug, Clone)]
pub(crate) struct Graph<'a> {
    /// This node.
    pub(crate) me: PeerId,
    /// Peers that this node reaches over sleeve, according to its probes.
    pub(crate) direct: &'a BTreeSet<PeerId>,
    /// The published reach of each peer.
    pub(crate) reach: &'a BTreeMap<PeerId, &'a Reach>,
}

impl Graph<'_> {
    /// The shortest route to a peer whose first relay is not in `avoided`.
    ///
    /// A hash of both ends and the relay decides between equally short routes. So both ends select
    /// the same relay if one is enough, and the load is spread over all relays.
    pub(crate) fn route(&self, to: PeerId, avoided: &[PeerId]) -> Option<Route> {
        let mut unvisited: BTreeSet<PeerId> = self.reach.keys().copied().collect();
        unvisited.remove(&to);
        unvisited.remove(&self.me);
        let mut frontier = vec![to];
        for relays in 1..=MAX_RELAYS {
            let mut next = Vec::new();
            for node in frontier {
                let found = self.neighbours(node, &unvisited);
                for peer in &found {
                    unvisited.remove(peer);
                }
                next.extend(found);
            }
            let first = next
                .iter()
                .filter(|peer| self.direct.contains(peer) && !avoided.contains(peer))
                .min_by_key(|peer| (rank(self.me, to, **peer), **peer));
            if let Some(via) = first {
                return Some(Route {
                    via: *via,
                    hops: relays + 1,
                });
            }
            frontier = next;
        }
        None
    }

    /// The neighbours of a node that are in `among`.
    fn neighbours(&self, node: PeerId, among: &BTreeSet<PeerId>) -> Vec<PeerId> {
        let back = |peer: &PeerId| {
            let reach = self.reach.get(peer);
            reach.is_some_and(|reach| reach.contains(node))
        };
        match self.reach.get(&node) {
            None => Vec::new(),
            Some(Reach::Only(list)) => {
                let known = list.iter().filter(|peer| among.contains(peer));
                known.filter(|peer| back(peer)).copied().collect()
            }
            Some(reach) => {
                let reached = among.iter().filter(|peer| reach.contains(**peer));
                reached.filter(|peer| back(peer)).copied().collect()
            }
        }
    }
}

/// The rank of a relay, which is the same from both ends.
fn rank(a: PeerId, b: PeerId, via: PeerId) -> u64 {
    let number = |peer: PeerId| u64::from_be_bytes(peer.0);
    let (low, high) = (number(a.min(b)), number(a.max(b)));
    [low, high, number(via)]
        .into_iter()
        .fold(0, |hash, part| mix(hash ^ part))
}

/// The output function of SplitMix64.
const fn mix(mut z: u64) -> u64 {
    z = z.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests;
