//! Chooses the peers that a node keeps control connections with.
//!
//! In a small network these are all peers. In a larger one they are the two neighbours on each side
//! in the ring of identities, which keeps the network connected, and some others chosen by a hash
//! of both identities. The result resembles a random graph: diameter and connections per node grow
//! with the logarithm of the number of nodes.
//!
//! Identities are hashes of keys, so their order is random. A node that joins or leaves affects
//! only the few nodes that choose it.

use std::collections::BTreeSet;

use wire::PeerId;

use super::roster::Roster;
use crate::rng::mix;

/// Largest network in which all nodes are connected with each other.
pub const FULL_MESH: usize = 8;
/// Neighbours on each side of the ring.
const SIDE: usize = 2;
/// Nearest peers remembered: several times the number of connections, so that there are
/// replacements for peers that cannot be dialled.
const KEPT: usize = 48;
/// With fewer than this left, they are computed again.
const FEW: usize = 24;

/// The reachable peers with the smallest hashes for this node.
#[derive(Debug, Default)]
pub(crate) struct Nearest {
    kept: BTreeSet<(u64, PeerId)>,
    /// Whether `kept` contains all reachable peers.
    complete: bool,
}

impl Nearest {
    /// Adds a peer that became reachable.
    pub(crate) fn insert(&mut self, me: PeerId, id: PeerId) {
        let rank = rank(me, id);
        // A peer after the last kept one belongs to the set only if no peer was ever dropped.
        if self.complete || self.kept.last().is_some_and(|last| (rank, id) < *last) {
            self.kept.insert((rank, id));
        }
        while self.kept.len() > KEPT {
            self.kept.pop_last();
            self.complete = false;
        }
    }

    /// Removes a peer that became unreachable.
    pub(crate) fn remove(&mut self, me: PeerId, id: PeerId) {
        self.kept.remove(&(rank(me, id), id));
    }

    fn refresh(&mut self, roster: &Roster) {
        let me = roster.own().id;
        if self.complete || self.kept.len() >= FEW {
            return;
        }
        *self = Self::new();
        for (id, _) in roster.iter().filter(|(_, peer)| peer.is_reachable()) {
            self.insert(me, id);
        }
    }

    /// The empty set of a network of one node.
    pub(crate) const fn new() -> Self {
        Self {
            kept: BTreeSet::new(),
            complete: true,
        }
    }

    /// The peers to connect to. Peers for which `avoid` is true are replaced by others.
    pub(crate) fn choose(
        &mut self,
        roster: &Roster,
        avoid: impl Fn(PeerId) -> bool,
    ) -> BTreeSet<PeerId> {
        let me = roster.own().id;
        let reachable =
            |(id, peer): (PeerId, &super::peer::Peer)| peer.is_reachable().then_some(id);
        if roster.size() <= FULL_MESH {
            return roster.iter().filter_map(reachable).collect();
        }
        self.refresh(roster);
        let good = |id: &PeerId| !avoid(*id);
        let after = roster.after(me).filter_map(reachable).filter(good);
        let before = roster.before(me).filter_map(reachable).filter(good);
        let mut chosen: BTreeSet<PeerId> = after.take(SIDE).chain(before.take(SIDE)).collect();
        let wanted = chosen.len() + random(roster.size());
        for (_, id) in &self.kept {
            if chosen.len() >= wanted {
                break;
            }
            if good(id) {
                chosen.insert(*id);
            }
        }
        chosen
    }
}

/// Number of random peers that a node chooses. Half the logarithm of the network's size, because as
/// many others choose this node, and one less for the ring.
fn random(size: usize) -> usize {
    let log2 = size.saturating_sub(1).bit_width();
    (log2.div_ceil(2) as usize).saturating_sub(1).max(1)
}

fn rank(me: PeerId, id: PeerId) -> u64 {
    let [me, id] = [me, id].map(|id| u64::from_be_bytes(id.0));
    mix(me ^ mix(id))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::*;
    use crate::membership::entry::tests::{encode, entry};

    fn id(number: u64) -> PeerId {
        PeerId(mix(number).to_be_bytes())
    }

    /// A network in which all nodes are reachable through the first one.
    fn network(me: u64, count: u64) -> (Roster, Nearest) {
        let encoded = |number: u64, neighbours: Vec<PeerId>| {
            let mut entry = entry(1);
            entry.id = id(number);
            entry.name = format!("n{number}").parse().unwrap();
            entry.neighbours = neighbours;
            entry.neighbours.sort_unstable();
            encode(entry)
        };
        let mut roster = Roster::new(encoded(me, Vec::new()));
        let mut nearest = Nearest::new();
        let others: Vec<u64> = (0..count).filter(|number| *number != me).collect();
        for number in &others {
            // A path through all of them.
            let beside = [
                number.wrapping_sub(1),
                number + 1,
                number.wrapping_sub(2),
                number + 2,
            ];
            let list = beside.into_iter().filter(|n| *n < count).map(id);
            roster.apply(
                encoded(*number, list.collect()),
                Duration::ZERO,
                Duration::ZERO,
            );
        }
        roster.connect(id(others[0]), Duration::ZERO);
        for (id, reachable) in roster.take_changes() {
            assert!(reachable);
            nearest.insert(roster.own().id, id);
        }
        assert_eq!(roster.size() as u64, count);
        (roster, nearest)
    }

    #[test]
    fn a_small_network_is_a_full_mesh() {
        for count in 2..=FULL_MESH as u64 {
            let (roster, mut nearest) = network(0, count);
            assert_eq!(nearest.choose(&roster, |_| true).len() as u64, count - 1);
        }
    }

    /// Average and maximum number of connections grow with the logarithm, and the network is
    /// connected.
    #[test]
    #[ignore = "slow: .ci/full"]
    fn a_large_network_is_connected_with_few_connections_per_node() {
        for (count, most) in [(20_u64, 13), (100, 19), (500, 24)] {
            let mut edges: BTreeMap<PeerId, BTreeSet<PeerId>> = BTreeMap::new();
            for me in 0..count {
                let (roster, mut nearest) = network(me, count);
                for other in nearest.choose(&roster, |_| false) {
                    edges.entry(id(me)).or_default().insert(other);
                    edges.entry(other).or_default().insert(id(me));
                }
            }
            let degrees = edges.values().map(BTreeSet::len);
            let log2 = (count as f64).log2();
            let mean = degrees.clone().sum::<usize>() as f64 / count as f64;
            assert!(mean <= log2 + 4.0, "{count} nodes: {mean} connections");
            assert!(degrees.max().unwrap() <= most, "{count} nodes");
            let mut found = BTreeSet::from([id(0)]);
            let mut queue = vec![id(0)];
            while let Some(at) = queue.pop() {
                queue.extend(edges[&at].iter().filter(|other| found.insert(**other)));
            }
            assert_eq!(found.len() as u64, count);
        }
    }

    #[test]
    fn failed_peers_are_replaced() {
        let (roster, mut nearest) = network(0, 200);
        let first = nearest.choose(&roster, |_| false);
        let second = nearest.choose(&roster, |id| first.contains(&id));
        assert_eq!(first.len(), second.len());
        assert!(first.is_disjoint(&second));
    }

    /// A node that joins or leaves affects few choices.
    #[test]
    fn a_lost_peer_is_replaced_by_one_other() {
        let (mut roster, mut nearest) = network(0, 300);
        let before = nearest.choose(&roster, |_| false);
        let lost = *before.first().unwrap();
        roster.mark_removed(lost, crate::membership::peer::Why::Left, Duration::ZERO);
        for (id, reachable) in roster.take_changes() {
            assert!(!reachable);
            nearest.remove(roster.own().id, id);
        }
        let after = nearest.choose(&roster, |_| false);
        assert!(before.difference(&after).eq([&lost]));
        assert_eq!(after.difference(&before).count(), 1);
    }
}
