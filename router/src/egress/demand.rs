//! Which pods need a gateway, and which nodes could be it. This changes only with the inventory.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use wire::{PeerId, PeerName};

use crate::inventory::{EgressOffer, Snapshot};
use crate::kube::egress::Binding;
use crate::rules::IpFamily;

/// The annotations of Namespaces, or why their pods cannot leave.
pub(super) type Bindings = BTreeMap<String, Result<Binding, String>>;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Demand {
    pub(super) groups: Vec<Group>,
    /// The addresses of all nodes, if this one has or serves such pods.
    pub(super) nodes: Arc<BTreeSet<IpAddr>>,
}

/// The pods of a Namespace, in one family.
#[derive(Debug, Clone)]
pub(super) struct Group {
    pub(super) namespace: String,
    pub(super) family: IpFamily,
    /// The listed addresses of this family, or why the annotations do not apply.
    pub(super) sources: Result<Vec<IpAddr>, String>,
    /// Empty for all.
    pub(super) destinations: BTreeSet<IpNet>,
    /// The addresses of the pods on this node.
    pub(super) local: Arc<BTreeSet<IpAddr>>,
    /// Those on other nodes, if this one is a candidate.
    pub(super) remote: Arc<BTreeSet<IpAddr>>,
    /// In the order of the listed addresses.
    pub(super) candidates: Vec<Candidate>,
}

/// A node that has one of the listed addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) name: PeerName,
    /// Its identity and its bridge's address. `None` for this node.
    pub(super) peer: Option<(PeerId, IpAddr)>,
    /// The first listed address that works there, or else the first that it has.
    pub(super) address: IpAddr,
    pub(super) has_uplink: bool,
}

impl Demand {
    pub(super) fn new(inventory: &Snapshot, bindings: &Bindings) -> Self {
        if bindings.is_empty() {
            return Self::default();
        }
        let own = inventory.own_pods();
        let local = by_namespace(own.iter().map(|(pod, _)| pod), bindings);
        let peers = inventory.peers().map(|(_, peer)| peer);
        let serves = !inventory.egress().is_empty();
        let remote = peers.clone().filter(|_| serves).flat_map(|peer| &peer.pods);
        let mut remote = by_namespace(remote.map(Arc::as_ref), bindings);
        // Another node may still claim an address that a pod of this one has now.
        let taken: BTreeSet<_> = inventory
            .interfaces()
            .flat_map(|pod| &pod.addresses)
            .collect();
        for addresses in remote.values_mut() {
            addresses.retain(|address| !taken.contains(address));
        }
        let gateways = gateways(inventory);
        let mut groups = Vec::new();
        for (namespace, binding) in bindings {
            for family in inventory.ranges().networks().map(IpFamily::from) {
                let Some(mut group) = Group::new(namespace, family, binding, &gateways) else {
                    continue;
                };
                let of_group = |all: &BTreeMap<&str, Vec<IpAddr>>| {
                    let addresses = all.get(namespace.as_str()).into_iter().flatten().copied();
                    Arc::new(addresses.filter(|address| family.has(*address)).collect())
                };
                group.local = of_group(&local);
                if group.own().is_some() {
                    group.remote = of_group(&remote);
                }
                groups.push(group);
            }
        }
        let nodes = (serves || !local.is_empty()).then(|| inventory.nodes());
        let nodes = nodes.into_iter().flatten().flat_map(|node| node.addresses);
        Self {
            groups,
            nodes: Arc::new(nodes.collect()),
        }
    }
}

/// A node with egress addresses.
struct Gateway<'a> {
    name: &'a PeerName,
    /// Its identity and its bridge's addresses. `None` for this node.
    peer: Option<(PeerId, &'a BTreeSet<IpAddr>)>,
    offer: &'a EgressOffer,
}

fn gateways(inventory: &Snapshot) -> Vec<Gateway<'_>> {
    let own = Gateway {
        name: inventory.node(),
        peer: None,
        offer: inventory.egress(),
    };
    let peers = inventory.peers().filter_map(|(id, peer)| {
        Some(Gateway {
            name: &peer.name,
            peer: Some((id, &peer.addresses[1])),
            offer: peer.egress.as_ref().filter(|offer| !offer.is_empty())?,
        })
    });
    peers.chain([own]).collect()
}

impl Gateway<'_> {
    /// The position of its address in the list, if it has one.
    fn candidate(&self, sources: &[IpAddr]) -> Option<(usize, Candidate)> {
        let listed = sources.iter().enumerate();
        let has =
            listed.filter_map(|(at, address)| Some((!self.offer.get(address)?, at, *address)));
        let (lacks_uplink, position, address) = has.min()?;
        let is_alike = |bridge: &&IpAddr| bridge.is_ipv4() == address.is_ipv4();
        let peer = match self.peer {
            Some((id, bridge)) => Some((id, *bridge.iter().find(is_alike)?)),
            None => None,
        };
        let candidate = Candidate {
            name: self.name.clone(),
            peer,
            address,
            has_uplink: !lacks_uplink,
        };
        Some((position, candidate))
    }
}

impl Group {
    /// Without its pods. `None` if no destination is of this family.
    fn new(
        namespace: &str,
        family: IpFamily,
        binding: &Result<Binding, String>,
        gateways: &[Gateway<'_>],
    ) -> Option<Self> {
        let listed = binding
            .as_ref()
            .map_or(&[][..], |valid| &valid.destinations);
        let destinations = listed.iter().filter(|network| family.has(network.addr()));
        let destinations: BTreeSet<_> = destinations.copied().collect();
        if destinations.is_empty() && !listed.is_empty() {
            return None;
        }
        let sources = binding.clone().map(|mut valid| {
            valid.sources.retain(|address| family.has(*address));
            valid.sources
        });
        let valid = sources.as_deref().unwrap_or_default();
        let mut candidates = Vec::from_iter(gateways.iter().filter_map(|one| one.candidate(valid)));
        candidates.sort_by_key(|(position, one)| (*position, one.name.clone()));
        Some(Self {
            namespace: namespace.to_owned(),
            family,
            sources,
            destinations,
            local: Arc::default(),
            remote: Arc::default(),
            candidates: candidates.into_iter().map(|(_, one)| one).collect(),
        })
    }

    /// This node, if it has a listed address.
    pub(super) fn own(&self) -> Option<&Candidate> {
        self.candidates.iter().find(|one| one.peer.is_none())
    }
}

/// The addresses of the pods whose Namespaces have a binding.
fn by_namespace<'a>(
    pods: impl Iterator<Item = &'a policy::Pod>,
    bindings: &Bindings,
) -> BTreeMap<&'a str, Vec<IpAddr>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for pod in pods.filter(|pod| bindings.contains_key(&pod.namespace)) {
        let addresses = all.entry(pod.namespace.as_str()).or_default();
        addresses.extend(&pod.addresses);
    }
    all
}
