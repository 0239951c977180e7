//! What other nodes have announced.
//!
//! It stays valid while a node's router is away. But that node cannot say that a pod has ended. So
//! it loses each address that has got a newer owner.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use node::Record;
use policy::Pod;
use wire::{PeerId, PeerName};

use super::announcement::Announcement;
use super::{NodeNames, Snapshot};

/// An event about another node.
#[derive(Debug)]
pub enum News {
    /// Its name and all its records. Without records, it has left or was removed.
    Announced(PeerName, Vec<Record>),
    /// Its router is away until it announces again.
    Away,
}

/// What another node has announced.
#[derive(Debug, Clone)]
pub struct Peer {
    /// Its name.
    pub name: PeerName,
    /// Grows with each announcement of any node.
    number: u64,
    /// Whether its router is away.
    pub is_away: bool,
    /// Its addresses outside the overlay, and on its bridge.
    pub addresses: [BTreeSet<IpAddr>; 2],
    pub(super) pods: Vec<Arc<Pod>>,
    /// The names of its containers.
    pub names: NodeNames,
}

impl Peer {
    fn all_addresses(&self) -> impl Iterator<Item = &IpAddr> {
        let of_pods = self.pods.iter().flat_map(|pod| &pod.addresses);
        self.addresses.iter().flatten().chain(of_pods)
    }

    /// Removes these addresses, and the pods that have one of them.
    fn give_up(&mut self, taken: &HashSet<IpAddr>) {
        for addresses in &mut self.addresses {
            addresses.retain(|address| !taken.contains(address));
        }
        let is_valid = |pod: &Pod| !pod.addresses.iter().any(|address| taken.contains(address));
        let before = self.pods.len();
        self.pods.retain(|pod| is_valid(pod));
        if self.pods.len() < before {
            self.names = self.names.only(is_valid);
        }
    }
}

impl Snapshot {
    /// Applies events about other nodes, the oldest first.
    pub fn update_peers(&mut self, news: impl IntoIterator<Item = (PeerId, News)>) {
        let mut since = self.announced;
        for (id, news) in news {
            match news {
                News::Announced(_, records) if records.is_empty() => drop(self.peers.remove(&id)),
                News::Announced(name, records) => {
                    let records = records.iter();
                    let records = records.filter_map(|record| Announcement::decode(record));
                    self.set_announced(id, name, records, false);
                }
                News::Away => {
                    if let Some(peer) = self.peers.get_mut(&id) {
                        Arc::make_mut(peer).is_away = true;
                        since = 0;
                    }
                }
            }
        }
        self.drop_stale(since);
    }

    /// The other nodes whose announcements are known.
    pub fn peers(&self) -> impl Iterator<Item = (PeerId, &Peer)> + Clone {
        self.peers.iter().map(|(id, peer)| (*id, &**peer))
    }

    /// What another node has announced.
    pub fn peer(&self, id: PeerId) -> Option<&Peer> {
        self.peers.get(&id).map(Arc::as_ref)
    }

    /// Whether the router of another node is away. After a start, all are until they announce.
    pub fn has_away_peers(&self) -> bool {
        self.peers.values().any(|peer| peer.is_away)
    }

    /// The other nodes in the order of their last announcements.
    pub(super) fn peers_by_age(&self) -> Vec<(PeerId, &Peer)> {
        let mut peers: Vec<_> = self.peers().collect();
        peers.sort_unstable_by_key(|(_, peer)| peer.number);
        peers
    }

    /// Nodes that are away lose the addresses that this node or a later announcement has. So their
    /// labels do not apply again when the newer pod ends. They have lost those of the announcements
    /// up to the number `since` already.
    pub(super) fn drop_stale(&mut self, since: u64) {
        if !self.has_away_peers() {
            return;
        }
        let own = self.interfaces().flat_map(|pod| &pod.addresses);
        let own = self.addresses.iter().flatten().chain(own);
        let mut taken: HashSet<_> = own.copied().collect();
        let mut peers: Vec<_> = self.peers.values_mut().collect();
        peers.sort_unstable_by_key(|peer| Reverse(peer.number));
        for peer in peers {
            if peer.is_away && peer.all_addresses().any(|address| taken.contains(address)) {
                Arc::make_mut(peer).give_up(&taken);
            }
            if peer.number > since {
                taken.extend(peer.all_addresses());
            }
        }
    }

    pub(super) fn set_announced(
        &mut self,
        id: PeerId,
        name: PeerName,
        records: impl IntoIterator<Item = Announcement>,
        is_away: bool,
    ) {
        self.announced += 1;
        let mut peer = Peer {
            number: self.announced,
            is_away,
            addresses: <[_; 2]>::default(),
            pods: Vec::new(),
            names: NodeNames::default(),
            name,
        };
        let mut names = Vec::new();
        for record in records {
            match record {
                Announcement::Node(node) => {
                    peer.addresses = [node.addresses, node.overlay_addresses]
                }
                Announcement::Pod(mut pod) => {
                    names.push(std::mem::take(&mut pod.names));
                    peer.pods.push(Arc::new(pod.on(&peer.name)));
                }
            }
        }
        let inside: Vec<_> = peer.pods.iter().map(|pod| self.inside(pod)).collect();
        let named = inside.iter().zip(names.iter().map(Vec::as_slice));
        peer.names = NodeNames::new(named.filter(|(pod, _)| !pod.addresses.is_empty()));
        self.peers.insert(id, Arc::new(peer));
    }

    /// A pod without its addresses outside of the ranges. A member must not lead containers there
    /// by a name.
    fn inside(&self, pod: &Arc<Pod>) -> Arc<Pod> {
        let mut pod = Arc::clone(pod);
        let is_inside = |address: &IpAddr| self.ranges.contains(*address);
        if !pod.addresses.iter().all(is_inside) {
            Arc::make_mut(&mut pod).addresses.retain(is_inside);
        }
        pod
    }
}
