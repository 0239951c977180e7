//! The differences between two snapshots. They share all that has not changed, so finding the
//! differences reads no other pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use policy::{Claimant, Compiler, Node};
use wire::PeerId;

use super::{NodeFacts, Peer, Snapshot};

/// The keys whose values differ, each with its old and its new value.
fn differences<K: Ord, V>(
    maps: [&BTreeMap<K, V>; 2],
    is_same: impl Fn(&V, &V) -> bool,
) -> impl Iterator<Item = (&K, [Option<&V>; 2])> {
    let mut both = maps.map(|map| map.iter().peekable());
    let all = std::iter::from_fn(move || {
        let key = both
            .iter_mut()
            .filter_map(|one| Some(one.peek()?.0))
            .min()?;
        Some((
            key,
            both.each_mut()
                .map(|one| Some(one.next_if(|(next, _)| *next == key)?.1)),
        ))
    });
    all.filter(move |(_, values)| !matches!(values, [Some(old), Some(new)] if is_same(old, new)))
}

impl Snapshot {
    /// The peers that have changed since an earlier snapshot, as they were and as they are.
    pub fn changed_peers<'a>(
        &'a self,
        earlier: &'a Self,
    ) -> impl Iterator<Item = (PeerId, [Option<&'a Peer>; 2])> {
        static NONE: BTreeMap<PeerId, Arc<Peer>> = BTreeMap::new();
        let parts = differences([&earlier.peers.0, &self.peers.0], Arc::ptr_eq);
        let changed = parts.flat_map(|(_, both)| {
            differences(
                both.map(|part| part.map_or(&NONE, Arc::as_ref)),
                Arc::ptr_eq,
            )
        });
        changed.map(|(id, both)| (*id, both.map(|peer| peer.map(Arc::as_ref))))
    }

    /// The Nodes that have changed, as they are now.
    pub(super) fn changed_nodes<'a>(
        &'a self,
        earlier: &'a Self,
    ) -> impl Iterator<Item = (&'a String, Option<&'a Arc<NodeFacts>>)> {
        let both =
            (!Arc::ptr_eq(&earlier.nodes, &self.nodes)).then_some([&*earlier.nodes, &*self.nodes]);
        let changed = both
            .into_iter()
            .flat_map(|both| differences(both, PartialEq::eq));
        changed.map(|(name, [_, new])| (name, new))
    }

    /// Whether this node's pods may have changed.
    pub fn has_other_pods(&self, earlier: &Self) -> bool {
        (&earlier.pods, &earlier.descriptions) != (&self.pods, &self.descriptions)
    }

    /// Whether [`Self::announcements`] may have changed.
    pub fn has_other_announcements(&self, earlier: &Self) -> bool {
        self.has_other_pods(earlier)
            || self.services != earlier.services
            || self.addresses != earlier.addresses
            || self.egress != earlier.egress
            || self.policies != earlier.policies
            || !Arc::ptr_eq(&self.nodes, &earlier.nodes)
    }

    /// Whether DNS may have other answers.
    pub fn has_other_names(&self, earlier: &Self) -> bool {
        let mut peers = self
            .changed_peers(earlier)
            .flat_map(|(_, both)| both)
            .flatten();
        self.has_other_pods(earlier)
            || peers.any(|peer| !peer.names.is_empty() || !peer.services.is_empty())
    }

    /// The [nodes](Self::nodes) that may have changed, as they were and as they are.
    pub fn node_changes(&self, earlier: &Self) -> [Vec<Node>; 2] {
        let names = self.changed_names(earlier, &Vec::from_iter(self.changed_peers(earlier)));
        [earlier, self].map(|snapshot| snapshot.nodes_named(names.iter().copied()))
    }

    fn changed_names<'a>(
        &'a self,
        earlier: &'a Self,
        peers: &[(PeerId, [Option<&'a Peer>; 2])],
    ) -> BTreeSet<&'a str> {
        let node = |peer: Option<&'a Peer>| peer.map(|peer| (&peer.name, &peer.addresses));
        let moved = peers
            .iter()
            .map(|(_, both)| *both)
            .filter(|[old, new]| node(*old) != node(*new));
        let moved = moved.flatten().flatten().map(|peer| peer.name.as_str());
        let listed = self.changed_nodes(earlier).map(|(name, _)| name.as_str());
        let own = (earlier.addresses != self.addresses).then_some(self.node.as_str());
        moved.chain(listed).chain(own).collect()
    }

    /// Brings a compiler from the pods and nodes of an earlier snapshot to these. Returns whether
    /// [`Self::local`] may have changed.
    pub fn update_claims(&self, earlier: &Self, compiler: &mut Compiler) -> bool {
        let peers: Vec<_> = match earlier.addresses == self.addresses {
            true => self.changed_peers(earlier).collect(),
            // They decide which pods are credible.
            false => {
                let old = earlier.peers().map(|(id, peer)| (id, [Some(peer), None]));
                old.chain(self.peers().map(|(id, peer)| (id, [None, Some(peer)])))
                    .collect()
            }
        };
        let names = self.changed_names(earlier, &peers);
        let has_other_pods = self.has_other_pods(earlier);
        let steps = [
            (earlier, Compiler::remove as fn(&mut _, &_)),
            (self, Compiler::add),
        ];
        for (side, (snapshot, change)) in steps.into_iter().enumerate() {
            let own = has_other_pods.then(|| (0..).zip(snapshot.local_pods()));
            let own = own
                .into_iter()
                .flatten()
                .map(|(rank, pod)| Claimant::Pod(rank, pod));
            let others = peers
                .iter()
                .filter_map(|(_, both)| both[side])
                .flat_map(|peer| snapshot.claims(peer));
            let nodes = snapshot.nodes_named(names.iter().copied()).into_iter();
            let nodes = nodes.map(|node| Claimant::Node(Arc::new(node)));
            for claimant in own.chain(others).chain(nodes) {
                change(compiler, &claimant);
            }
        }
        has_other_pods || names.contains(self.node.as_str())
    }

    /// A peer's pods, ranked as in [`Self::cluster`].
    fn claims(&self, peer: &Peer) -> impl Iterator<Item = Claimant> {
        let ranked = (u64::MAX - (peer.number << u16::BITS)..).zip(&peer.pods);
        ranked
            .filter(|(_, pod)| self.is_credible(pod))
            .map(|(rank, pod)| Claimant::Pod(rank, Arc::clone(pod)))
    }
}
