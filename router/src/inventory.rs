//! The cluster's pods and nodes, with their labels and names.
//!
//! This node's pods come from `endpoints` and the API server, and all others from their nodes'
//! announcements. [`Inventory`] publishes them as a [`Snapshot`]. All else is pure.

mod announcement;
mod changes;
mod foreign;
mod handle;
mod labels;
mod lookup;
mod names;
mod nodes;
mod peer_map;
mod peers;
mod ports;
mod saved;
#[cfg(test)]
pub(crate) mod tests;
mod workload;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use control::{AttachmentRef, PodRef, PublishedPorts, Ranges};
use ipnet::IpNet;
use policy::{Cluster, Labels, NamedPort, Pod};
use wire::{PeerId, PeerName};

use crate::host::neighbours::PodCounts;
use crate::rules::PodInterface;
use announcement::Announcement;
pub use announcement::PolicyState;
pub use handle::{Acks, Inventory, Publication};
use labels::LabelSets;
pub use lookup::{Service, is_named, may_be_service, pods_named};
pub use names::{ComposeService, LONGEST_NAME, NodeNames, valid_names};
pub use nodes::{NodeAddress, NodeFacts, Nodes};
use peer_map::PeerMap;
pub use peers::{News, Peer};
pub use ports::protocol_and_port;
pub use workload::workload;

/// The label of a pod whose labels are not known. If its namespace is not known either, that is
/// empty.
pub const UNKNOWN: &str = "weft/unknown";
/// The label of a container whose health check fails.
pub const UNHEALTHY: &str = "weft/unhealthy";
/// The annotation or label that mutes a pod's failures. It is announced as a label.
pub const MUTE: &str = "weft/mute";
/// Its longest value, in bytes.
pub const MAX_MUTE_LEN: usize = 512;
/// Most Compose services that a node announces, so that its pods have room.
pub const MOST_SERVICES: usize = 1024;
/// Most pods that are remembered after their removal.
const MOST_REMOVED: usize = 256;

/// The addresses under which a node lets pods leave the cluster, each with whether it works.
pub type EgressOffer = BTreeMap<IpAddr, bool>;

/// The pods and nodes at one moment. A clone shares all of them with its original.
#[derive(Debug, Clone)]
pub struct Snapshot {
    node: PeerName,
    /// The pods' addresses.
    ranges: Ranges,
    /// Those of the network that weft is replacing.
    old_ranges: Arc<[IpNet]>,
    /// Whether the API server describes the pods.
    kubernetes: bool,
    /// The cluster's nodes, from the API server.
    nodes: Arc<Nodes>,
    /// This node's addresses outside the overlay, and on it.
    addresses: [BTreeSet<IpAddr>; 2],
    egress: EgressOffer,
    policies: PolicyState,
    /// The pods on this node.
    pods: BTreeMap<AttachmentRef, Arc<OwnPod>>,
    /// The last ones that were removed, the latest first, and the number of all.
    removed: (Arc<VecDeque<Arc<Pod>>>, usize),
    /// The Compose services on this node.
    services: Arc<BTreeSet<ComposeService>>,
    /// What the API server says of them, by namespace and name.
    descriptions: BTreeMap<(String, String), Arc<PodDescription>>,
    /// Whether the API server has listed them since the start.
    is_listed: bool,
    peers: PeerMap,
    /// The peers by the subnets of their pods, and by their own addresses.
    places: Arc<BTreeSet<(IpAddr, PeerId)>>,
    /// The peers by name.
    named: Arc<BTreeSet<(PeerName, PeerId)>>,
    labels: LabelSets,
    /// The number of announcements so far.
    announced: u64,
}

/// A pod on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnPod {
    /// Its name and namespace.
    pub pod: PodRef,
    /// Its interface and its addresses.
    pub interface: PodInterface,
    /// The labels that the container runtime has given.
    pub labels: Labels,
    /// The names by which other containers find it.
    pub names: Vec<String>,
}

/// What the API server says of a pod.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PodDescription {
    /// Distinguishes the pod from earlier ones with the same name.
    pub uid: Option<String>,
    /// The labels.
    pub labels: Labels,
    /// The annotations for weft. They are not saved.
    pub annotations: Labels,
    /// The ports that its containers name.
    pub ports: Vec<NamedPort>,
    /// Its ports on the node. They are not saved.
    pub host_ports: Vec<PublishedPorts>,
    /// Whether all its containers have ended for good.
    pub has_finished: bool,
    /// Whether it is being deleted.
    pub is_terminating: bool,
    /// Whether it uses the node's network namespace.
    pub is_on_host: bool,
    /// Its addresses from the cluster's pod network, as kubelet has reported them.
    pub addresses: Vec<IpAddr>,
}

impl Snapshot {
    /// Nothing is known yet.
    pub fn new(node: PeerName, ranges: Ranges, kubernetes: bool) -> Self {
        Self {
            node,
            ranges,
            old_ranges: Arc::default(),
            kubernetes,
            nodes: Arc::default(),
            addresses: <[_; 2]>::default(),
            egress: EgressOffer::new(),
            policies: PolicyState::default(),
            pods: BTreeMap::new(),
            removed: Default::default(),
            services: Arc::default(),
            descriptions: BTreeMap::new(),
            is_listed: false,
            peers: PeerMap::default(),
            places: Arc::default(),
            named: Arc::default(),
            labels: LabelSets::default(),
            announced: 0,
        }
    }

    /// The name of this node.
    pub const fn node(&self) -> &PeerName {
        &self.node
    }

    /// The pods' addresses.
    pub const fn ranges(&self) -> Ranges {
        self.ranges
    }

    /// Replaces the nodes of the Kubernetes cluster. Returns true, for [`Inventory::update`].
    pub fn set_nodes(&mut self, nodes: Arc<Nodes>) -> bool {
        self.nodes = nodes;
        true
    }

    /// Replaces this node's addresses, outside the overlay and on it. Returns whether they have
    /// changed.
    pub fn set_addresses(&mut self, addresses: [BTreeSet<IpAddr>; 2]) -> bool {
        let changed = self.addresses != addresses;
        self.addresses = addresses;
        if changed {
            self.drop_stale(self.addresses.iter().flatten().copied().collect());
        }
        changed
    }

    /// The addresses of this node and of its pods.
    pub fn own_addresses(&self) -> impl Iterator<Item = &IpAddr> {
        let of_pods = self.interfaces().flat_map(|pod| &pod.addresses);
        self.addresses.iter().flatten().chain(of_pods)
    }

    /// The state of this node's network policies.
    pub const fn policies(&self) -> PolicyState {
        self.policies
    }

    /// Changes it. Returns whether that is new.
    pub fn set_policies(&mut self, change: impl FnOnce(&mut PolicyState)) -> bool {
        let before = self.policies;
        change(&mut self.policies);
        self.policies != before
    }

    /// This node's egress addresses.
    pub const fn egress(&self) -> &EgressOffer {
        &self.egress
    }

    /// Replaces them. Returns whether they have changed.
    pub fn set_egress(&mut self, offer: EgressOffer) -> bool {
        std::mem::replace(&mut self.egress, offer) != self.egress
    }

    /// Adds a pod to this node. Returns true, for [`Inventory::update`].
    pub fn add_pod(&mut self, attachment: AttachmentRef, pod: OwnPod) -> bool {
        let addresses = pod.interface.addresses.clone();
        self.pods.insert(attachment, Arc::new(pod));
        self.drop_stale(addresses);
        true
    }

    /// Removes a pod from this node. Returns whether it was there.
    pub fn remove_pod(&mut self, attachment: &AttachmentRef) -> bool {
        let Some(own) = self.pods.remove(attachment) else {
            return false;
        };
        let pod = Arc::new(self.pod(&own));
        let removed = Arc::make_mut(&mut self.removed.0);
        removed.truncate(MOST_REMOVED - 1);
        removed.push_front(pod);
        self.removed.1 += 1;
        true
    }

    /// The pods that were removed from this node after an earlier snapshot, the latest first.
    pub fn removed_since<'a>(
        &'a self,
        earlier: Option<&Self>,
    ) -> impl Iterator<Item = &'a Arc<Pod>> + use<'a> {
        let before = earlier.map_or(0, |earlier| earlier.removed.1);
        self.removed
            .0
            .iter()
            .take(self.removed.1.saturating_sub(before))
    }

    /// Whether the pods are those of Kubernetes.
    pub const fn has_kubelet(&self) -> bool {
        self.kubernetes
    }

    /// Stores what the API server says of a pod on this node; `None` if it has none. Returns
    /// whether that is new.
    pub fn describe(&mut self, namespace: &str, name: &str, pod: Option<PodDescription>) -> bool {
        let key = (namespace.to_owned(), name.to_owned());
        match pod.map(Arc::new) {
            Some(pod) => self.descriptions.insert(key, Arc::clone(&pod)) != Some(pod),
            None => self.descriptions.remove(&key).is_some(),
        }
    }

    /// The API server has listed these pods: forgets the descriptions of all others. Returns
    /// whether that is new.
    pub fn keep_descriptions(&mut self, of: &BTreeSet<(String, String)>) -> bool {
        let before = self.descriptions.len();
        self.descriptions.retain(|name, _| of.contains(name));
        let was_listed = std::mem::replace(&mut self.is_listed, true);
        self.descriptions.len() < before || !was_listed
    }

    /// Whether the labels of this node's pods are missing or from the last run.
    pub fn awaits_labels(&self) -> bool {
        self.kubernetes && !self.is_listed && !(self.pods.is_empty() && self.old_ranges.is_empty())
    }

    /// Whether the labels of a pod on this node are known.
    pub fn is_known(&self, pod: &PodRef) -> bool {
        !self.kubernetes || self.described(pod).is_some()
    }

    /// The pods on this node whose labels are not known.
    pub fn undescribed(&self) -> impl Iterator<Item = &PodRef> {
        let pods = self.pods.values().map(|pod| &pod.pod);
        pods.filter(|pod| !self.is_known(pod))
    }

    /// The ports on the node that a running pod asks for.
    pub fn host_ports(&self, pod: &PodRef) -> &[PublishedPorts] {
        let running = self.described(pod).filter(|pod| !pod.has_finished);
        running.map_or(&[], |pod| &pod.host_ports)
    }

    /// The annotations of a pod on this node, once the API server has told them in this run.
    pub fn annotations(&self, pod: &PodRef) -> Option<&Labels> {
        let description = self.described(pod).filter(|_| self.is_listed)?;
        Some(&description.annotations)
    }

    /// The pod of another node with this address.
    pub fn holder(&self, address: IpAddr) -> Option<&Arc<Pod>> {
        let pods = self.peers_near(address).filter_map(|(_, peer)| {
            let pod = peer
                .pods
                .iter()
                .find(|pod| pod.addresses.contains(&address))?;
            self.is_credible(pod).then_some((peer.number, pod))
        });
        Some(pods.max_by_key(|(number, _)| *number)?.1)
    }

    /// A hostile node could cut pods off from this one by announcing its addresses.
    fn is_credible(&self, pod: &Pod) -> bool {
        let is_own = |address| self.addresses.iter().any(|own| own.contains(address));
        !pod.addresses.iter().any(is_own)
    }

    fn described(&self, pod: &PodRef) -> Option<&PodDescription> {
        let name = (pod.namespace.clone(), pod.name.clone());
        let description = self.descriptions.get(&name)?;
        let is_earlier = match (&pod.uid, &description.uid) {
            (Some(uid), Some(described)) => uid != described,
            _ => false,
        };
        (!is_earlier).then_some(&**description)
    }

    /// What this node announces to all others.
    pub fn announcements(&self) -> BTreeSet<Vec<u8>> {
        let [mut addresses, overlay_addresses] = self.addresses.clone();
        // In a large cluster, most routers do not watch this one's Node.
        let listed = self.own_node().into_iter().flat_map(|own| &own.addresses);
        addresses.extend(listed.map(|has| has.address));
        let node = Announcement::node(
            [addresses, overlay_addresses],
            Some(self.egress.clone()),
            self.policies,
        );
        let pods = self.pods.values().map(|own| (self.pod(own), &own.names));
        let pods = pods.filter(|(pod, _)| !pod.labels.contains_key(UNKNOWN));
        let pods = pods.map(|(pod, names)| Announcement::pod(&pod, names.clone()));
        let services = self.services.iter().take(MOST_SERVICES);
        let all = pods
            .chain(
                self.old_pods()
                    .map(|pod| Announcement::pod(&pod, Vec::new())),
            )
            .chain([node])
            .chain(services.cloned().map(Announcement::Service));
        all.map(|record| record.encode()).collect()
    }

    /// Replaces the Compose services on this node. Returns whether they have changed.
    pub fn set_services(&mut self, services: BTreeSet<ComposeService>) -> bool {
        std::mem::replace(&mut self.services, Arc::new(services)) != self.services
    }

    /// The Compose services on all nodes.
    pub fn services(&self) -> impl Iterator<Item = &ComposeService> {
        let of_peers = self.peers().flat_map(|(_, peer)| &peer.services);
        self.services.iter().chain(of_peers)
    }

    /// The names of the containers on this node.
    pub fn own_names(&self) -> NodeNames {
        let named = self.pods.values().filter(|own| !own.names.is_empty());
        let own: Vec<_> = named
            .map(|own| (Arc::new(self.pod(own)), &own.names[..]))
            .collect();
        NodeNames::new(own.iter().map(|(pod, names)| (pod, *names)))
    }

    /// The pods on this node, each with the host's end of its interface.
    pub fn own_pods(&self) -> Vec<(Pod, String)> {
        let pods = self.pods.values();
        pods.map(|own| (self.pod(own), own.interface.veth.clone()))
            .collect()
    }

    /// The same, each with the ID of its container.
    pub fn own_containers(&self) -> impl Iterator<Item = (Pod, &str)> {
        let pods = self.pods.iter();
        pods.map(|(of, own)| (self.pod(own), of.container_id.as_str()))
    }

    /// Counts the pods of this node and of its peers.
    pub(crate) fn pod_counts(&self) -> PodCounts {
        PodCounts {
            local: self.interfaces().len(),
            remote: self.peers().map(|(_, peer)| peer.pods.len()).sum(),
        }
    }

    /// The interfaces of the pods on this node.
    pub fn interfaces(&self) -> impl ExactSizeIterator<Item = &PodInterface> {
        self.pods.values().map(|pod| &pod.interface)
    }

    /// The interfaces of those that have names.
    pub fn named_interfaces(&self) -> impl Iterator<Item = &PodInterface> {
        let named = self.pods.values().filter(|pod| !pod.names.is_empty());
        named.map(|pod| &pod.interface)
    }

    /// All pods and nodes, without policies. This node's pods come first.
    pub fn cluster(&self) -> Cluster {
        let mut pods: Vec<_> = self.local_pods().collect();
        // Of two nodes that announce an address, the later one has it.
        let peers = self.peers_by_age().into_iter().rev();
        let others = peers.flat_map(|(_, peer)| &peer.pods);
        pods.extend(others.filter(|pod| self.is_credible(pod)).cloned());
        Cluster {
            pods,
            nodes: self.nodes(),
            ..Cluster::default()
        }
    }

    /// Only this node and its pods.
    pub fn local(&self) -> Cluster {
        Cluster {
            pods: self.local_pods().collect(),
            nodes: self.nodes_named([self.node.as_str()]),
            ..Cluster::default()
        }
    }

    /// The part of [`Self::cluster`] that decides about connections between these addresses.
    pub fn around(&self, addresses: &BTreeSet<IpAddr>) -> Cluster {
        let near = addresses
            .iter()
            .flat_map(|address| self.peers_near(*address));
        let peers: BTreeMap<_, _> = near.map(|(_, peer)| (peer.number, peer)).collect();
        let others = peers.values().rev().flat_map(|peer| &peer.pods);
        let others = others.filter(|pod| self.is_credible(pod)).cloned();

        let has_one = |node: &Arc<NodeFacts>| {
            node.addresses
                .iter()
                .any(|has| addresses.contains(&has.address))
        };
        let listed = self.nodes.iter().filter(|(_, node)| has_one(node));
        let mut names = BTreeSet::from([self.node.as_str()]);
        names.extend(listed.map(|(name, _)| name.as_str()));
        names.extend(peers.values().map(|peer| peer.name.as_str()));
        Cluster {
            pods: self.local_pods().chain(others).collect(),
            nodes: self.nodes_named(names),
            ..Cluster::default()
        }
    }

    fn local_pods(&self) -> impl Iterator<Item = Arc<Pod>> {
        let own = self.pods.values().map(|own| {
            // Other nodes use the same addresses in their other networks, so none are announced.
            let mut pod = self.pod(own);
            pod.addresses
                .extend(own.interface.other_addresses.iter().map(IpNet::addr));
            pod
        });
        own.chain(self.old_pods()).map(Arc::new)
    }

    /// Those of these addresses that are in the range, and that no known pod has.
    pub fn unused(&self, mut addresses: BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        addresses
            .retain(|address| self.ranges.contains(*address) && self.holder(*address).is_none());
        for used in self.interfaces().flat_map(|pod| &pod.addresses) {
            addresses.remove(used);
        }
        addresses
    }

    /// A pod on this node. One that has finished is closed until its interface is gone, as if it
    /// were unknown.
    fn pod(&self, pod: &OwnPod) -> Pod {
        let (labels, ports) = match self.described(&pod.pod) {
            _ if !self.kubernetes => (pod.labels.clone(), ports::named_ports(&pod.labels)),
            Some(description) if !description.has_finished => {
                let mut labels = description.labels.clone();
                let mute = description.annotations.get(MUTE);
                let mute = mute.filter(|value| value.len() <= MAX_MUTE_LEN);
                labels.extend(mute.map(|value| (MUTE.to_owned(), value.clone())));
                (labels, description.ports.clone())
            }
            _ => ([(UNKNOWN.to_owned(), String::new())].into(), Vec::new()),
        };
        Pod {
            namespace: pod.pod.namespace.clone(),
            name: pod.pod.name.clone(),
            node: self.node.as_str().into(),
            addresses: pod.interface.addresses.clone(),
            labels: Arc::new(labels),
            ports,
        }
    }
}
