//! What other nodes have announced.
//!
//! It stays valid while a node's router is away. But that node cannot say that a pod has ended. So
//! it loses each address that has got a newer owner.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, LazyLock};

use foldhash::HashMap;
use node::Record;
use policy::Pod;
use wire::{PeerId, PeerName};

use super::announcement::Announcement;
use super::{NodeNames, PolicyState, Snapshot};

/// The key is random, because users choose the labels.
static RECORD_HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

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
    pub(super) number: u64,
    /// Whether its router is away.
    pub is_away: bool,
    /// Its addresses outside the overlay, and on its bridge.
    pub addresses: [BTreeSet<IpAddr>; 2],
    /// Its egress addresses. `None` if its release ignores `weft/egress`.
    pub egress: Option<super::EgressOffer>,
    /// The state of its network policies.
    pub policies: PolicyState,
    /// Its pods.
    pub pods: Vec<Arc<Pod>>,
    /// A hash of each pod's record, so that an unchanged one is not parsed or stored again. Empty if
    /// the pods have names, or no longer match the records.
    pub(super) hashes: Vec<u64>,
    /// The names of its containers.
    pub names: NodeNames,
    /// Its Compose services. They are not saved.
    pub services: Vec<super::ComposeService>,
}

impl Peer {
    /// Its own addresses, and those of its pods.
    pub fn all_addresses(&self) -> impl Iterator<Item = &IpAddr> {
        let of_pods = self.pods.iter().flat_map(|pod| &pod.addresses);
        self.addresses.iter().flatten().chain(of_pods)
    }

    /// Its keys in the index of addresses.
    fn places(&self) -> BTreeSet<IpAddr> {
        let of_pods = self
            .pods
            .iter()
            .flat_map(|pod| &pod.addresses)
            .copied()
            .map(subnet);
        self.addresses
            .iter()
            .flatten()
            .copied()
            .chain(of_pods)
            .collect()
    }

    /// Removes this address, and the pods that have it.
    fn give_up(&mut self, taken: IpAddr) {
        for addresses in &mut self.addresses {
            addresses.remove(&taken);
        }
        let is_valid = |pod: &Pod| !pod.addresses.contains(&taken);
        let before = self.pods.len();
        self.pods.retain(|pod| is_valid(pod));
        if self.pods.len() < before {
            self.names = self.names.only(is_valid);
            self.hashes.clear();
        }
    }
}

/// The first of the 256 addresses around this one. They are usually the block of one node.
fn subnet(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(address) => Ipv4Addr::from_bits(address.to_bits() & !0xff).into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !0xff).into(),
    }
}

fn ids_at<K: Ord + Clone>(index: &BTreeSet<(K, PeerId)>, key: K) -> impl Iterator<Item = PeerId> {
    let all = (key.clone(), PeerId([0; 8]))..=(key, PeerId([u8::MAX; 8]));
    index.range(all).map(|(_, id)| *id)
}

impl Snapshot {
    /// Applies events about other nodes, the oldest first.
    pub fn update_peers(&mut self, news: impl IntoIterator<Item = (PeerId, News)>) {
        for (id, news) in news {
            match news {
                News::Announced(_, records) if records.is_empty() => self.set_peer(id, None),
                News::Announced(name, records) => {
                    let records = records.iter().map(|record| &record[..]);
                    self.set_announced(id, name, records, false);
                }
                News::Away => {
                    if let Some(peer) = self.peers.part_mut(id).get_mut(&id) {
                        Arc::make_mut(peer).is_away = true;
                        let addresses = peer.all_addresses().copied().collect();
                        self.drop_stale(addresses);
                    }
                }
            }
        }
    }

    /// The other nodes whose announcements are known.
    pub fn peers(&self) -> impl Iterator<Item = (PeerId, &Peer)> + Clone {
        self.peers.iter().map(|(id, peer)| (*id, &**peer))
    }

    /// What another node has announced.
    pub fn peer(&self, id: PeerId) -> Option<&Peer> {
        self.peers.get(id).map(Arc::as_ref)
    }

    /// The other nodes in the order of their last announcements.
    pub(super) fn peers_by_age(&self) -> Vec<(PeerId, &Peer)> {
        let mut peers: Vec<_> = self.peers().collect();
        peers.sort_unstable_by_key(|(_, peer)| peer.number);
        peers
    }

    /// The peers that may have this address.
    pub(super) fn peers_near(&self, address: IpAddr) -> impl Iterator<Item = (PeerId, &Peer)> {
        let found = ids_at(&self.places, address).chain(ids_at(&self.places, subnet(address)));
        found.filter_map(|id| Some((id, self.peer(id)?)))
    }

    /// The peers with this name. A machine that has lost its key has two identities for a while.
    pub(super) fn peers_named(&self, name: &str) -> impl Iterator<Item = &Peer> {
        let found = name
            .parse()
            .into_iter()
            .flat_map(|name| ids_at(&self.named, name));
        found.filter_map(|id| self.peer(id))
    }

    /// Nodes that are away lose those of these addresses that this node or a later announcement has.
    /// So their labels do not apply again when the newer pod ends.
    pub(super) fn drop_stale(&mut self, addresses: Vec<IpAddr>) {
        for address in addresses {
            if !self.peers_near(address).any(|(_, peer)| peer.is_away) {
                continue;
            }
            let is_own = self.own_addresses().any(|own| *own == address);
            let holders = || {
                self.peers_near(address)
                    .filter(|(_, peer)| peer.all_addresses().any(|has| *has == address))
            };
            let latest = holders()
                .map(|(_, peer)| peer.number)
                .max()
                .filter(|_| !is_own);
            let stale = holders().filter(|(_, peer)| peer.is_away && Some(peer.number) != latest);
            for (id, mut peer) in stale
                .map(|(id, peer)| (id, peer.clone()))
                .collect::<Vec<_>>()
            {
                peer.give_up(address);
                self.set_peer(id, Some(peer));
            }
        }
    }

    fn set_peer(&mut self, id: PeerId, peer: Option<Peer>) {
        let [old, new] =
            [self.peer(id), peer.as_ref()].map(|peer| peer.map(Peer::places).unwrap_or_default());
        for place in old.difference(&new) {
            Arc::make_mut(&mut self.places).remove(&(*place, id));
        }
        for place in new.difference(&old) {
            Arc::make_mut(&mut self.places).insert((*place, id));
        }
        let [old, new] = [self.peer(id), peer.as_ref()].map(|peer| Some((peer?.name.clone(), id)));
        if old != new {
            let named = Arc::make_mut(&mut self.named);
            if let Some(old) = old {
                named.remove(&old);
            }
            named.extend(new);
        }
        match peer {
            Some(peer) => self.peers.part_mut(id).insert(id, Arc::new(peer)),
            None => self.peers.part_mut(id).remove(&id),
        };
    }

    pub(super) fn set_announced<'a>(
        &mut self,
        id: PeerId,
        name: PeerName,
        records: impl IntoIterator<Item = &'a [u8]>,
        is_away: bool,
    ) {
        self.announced += 1;
        let mut peer = Peer {
            number: self.announced,
            is_away,
            addresses: <[_; 2]>::default(),
            egress: None,
            policies: PolicyState::default(),
            pods: Vec::new(),
            hashes: Vec::new(),
            names: NodeNames::default(),
            services: Vec::new(),
            name,
        };
        let mut names = Vec::new();
        let old = self.peer(id).filter(|old| old.name == peer.name);
        let known: HashMap<_, _> = old
            .iter()
            .flat_map(|old| old.hashes.iter().zip(&old.pods))
            .collect();
        let node = old
            .and_then(|old| old.pods.first())
            .map_or_else(|| peer.name.as_str().into(), |pod| Arc::clone(&pod.node));
        for record in records {
            let hash = RECORD_HASHER.hash_one(record);
            let (pod, of_pod) = match known.get(&hash) {
                Some(pod) => (Arc::clone(pod), Vec::new()),
                None => match Announcement::decode(record) {
                    Some(Announcement::Pod(mut pod)) => {
                        let names = std::mem::take(&mut pod.names);
                        self.labels.share(&mut pod.labels);
                        (Arc::new(pod.on(Arc::clone(&node))), names)
                    }
                    Some(Announcement::Node(node)) => {
                        peer.addresses = [node.addresses, node.overlay_addresses];
                        (peer.egress, peer.policies) = (node.egress, node.policies);
                        continue;
                    }
                    Some(Announcement::Service(service)) => {
                        peer.services.push(service);
                        continue;
                    }
                    None => continue,
                },
            };
            peer.pods.push(pod);
            peer.hashes.push(hash);
            names.push(of_pod);
        }
        let inside: Vec<_> = peer.pods.iter().map(|pod| self.inside(pod)).collect();
        let named = inside.iter().zip(names.iter().map(Vec::as_slice));
        peer.names = NodeNames::new(named.filter(|(pod, _)| !pod.addresses.is_empty()));
        if !peer.names.is_empty() {
            peer.hashes.clear();
        }
        let addresses = peer.all_addresses().copied().collect();
        self.set_peer(id, Some(peer));
        self.drop_stale(addresses);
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
