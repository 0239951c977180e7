//! Answers other tasks' questions about the node's peers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh::PeerView;
use wire::{Link, PeerId, PeerName};

use crate::Node;

/// The peers to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// All of them.
    All,
    /// Only these.
    Only(BTreeSet<PeerId>),
}

/// The peers and their links.
#[derive(Debug, Clone, Default)]
pub struct LinkedPeers {
    /// The peers, ordered by ID.
    pub peers: Vec<PeerView>,
    /// The links that frames take.
    pub links: BTreeMap<PeerId, (PeerName, Link)>,
    /// The peers whose links wait for their first probe.
    pub unprobed: BTreeSet<PeerId>,
    /// Whether this node has left the network.
    pub has_left: bool,
    /// The nodes that are no members any more. Their paths end at once.
    pub excluded: BTreeSet<PeerId>,
}

/// Whether the address pool lists a peer.
#[derive(Debug, Clone)]
pub struct Membership {
    pub(crate) id: PeerId,
    pub(crate) name: PeerName,
    pub(crate) has_departed: bool,
}

impl Node {
    /// Copies the state of these peers.
    pub fn linked_peers(&self, scope: &Scope, now: Duration) -> LinkedPeers {
        let (mesh, links) = (self.mesh(), self.links().peers());
        let (peers, links) = match scope {
            Scope::All => (mesh.peers(now), links.clone()),
            Scope::Only(ids) => (
                ids.iter().filter_map(|id| mesh.peer(*id, now)).collect(),
                ids.iter()
                    .filter_map(|id| Some((*id, links.get(id)?.clone())))
                    .collect(),
            ),
        };
        let probed = self.probed_links();
        let is_unprobed = |id: &PeerId| probed.is_some_and(|all| all.is_best_path_unprobed(*id));
        let ids = peers.iter().map(|peer| peer.id);
        LinkedPeers {
            unprobed: ids.filter(is_unprobed).collect(),
            peers,
            links,
            has_left: mesh.has_left(),
            excluded: match scope {
                Scope::All => mesh.excluded().clone(),
                Scope::Only(ids) => ids & mesh.excluded(),
            },
        }
    }

    /// Looks these peers up in the address pool.
    pub fn memberships(&self, peers: Vec<(PeerId, PeerName)>) -> Vec<Membership> {
        let Some(addresses) = self.addresses().filter(|_| !peers.is_empty()) else {
            return Vec::new();
        };
        let pool = addresses.view();
        let listed = pool.agent.peers.iter().map(|peer| (&peer.name, peer.gone));
        let is_gone: BTreeMap<_, _> = listed.collect();
        // A pool that is not ready may not know all nodes yet.
        let is_ready = pool.refusal.is_none();
        let look_up = |(id, name)| Membership {
            has_departed: is_gone.get(&name).copied().unwrap_or(is_ready),
            id,
            name,
        };
        peers.into_iter().map(look_up).collect()
    }
}
