//! What this node knows of policies, and of the pods and nodes that they are about.
//!
//! [`enforcement`] collects the inputs from [`watch`] or [`files`] and has the result enforced by
//! [`keeper`]. All else is pure.

mod announcement;
pub mod enforcement;
pub mod files;
pub mod keeper;
mod manifests;
pub mod question;
pub mod rules;
mod saved;
pub mod trial;
pub mod view;
pub mod watch;

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use control::{AttachmentRef, PodRef, Ranges};
use policy::{
    Action, Cluster, ClusterPolicy, Labels, NamedPort, NetworkPolicy, Node, Operator,
    Peer as RulePeer, Pod, Requirement, Selector,
};
use serde_json::Value;
use wire::{PeerId, PeerName};

use crate::cluster::Nodes;
use crate::dns::NodeNames;
use crate::rules::PodInterface;
use announcement::Announcement;
pub use manifests::{Kind, Manifests, Name, parse};

/// The label of a pod whose labels are not known. If its namespace is not known either, that is
/// empty.
pub const UNKNOWN: &str = "weft/unknown";
/// The name of the policy that isolates such pods.
const ISOLATES_UNKNOWN: &str = "pod-is-not-known-yet";

/// See the module.
#[derive(Debug)]
pub struct Policies {
    node: PeerName,
    /// The pods' addresses.
    ranges: Ranges,
    /// Whether the API server describes the pods.
    kubernetes: bool,
    /// Namespaces and policies.
    manifests: Manifests,
    /// The cluster's nodes, from the API server.
    nodes: Nodes,
    /// This node's addresses outside the overlay, and on it.
    addresses: [BTreeSet<IpAddr>; 2],
    /// Addresses of the range that belong to no pod.
    strangers: BTreeSet<IpAddr>,
    /// The pods on this node.
    pods: BTreeMap<AttachmentRef, OwnPod>,
    /// What the API server says of them, by namespace and name.
    descriptions: BTreeMap<(String, String), PodDescription>,
    peers: BTreeMap<PeerId, Peer>,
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
    /// The ports that its containers name.
    pub ports: Vec<NamedPort>,
    /// Whether all its containers have ended for good.
    pub has_finished: bool,
}

/// What another node has announced.
#[derive(Debug)]
struct Peer {
    name: PeerName,
    /// Grows with each announcement of any node.
    number: u64,
    addresses: [BTreeSet<IpAddr>; 2],
    pods: Vec<Arc<Pod>>,
    names: NodeNames,
}

impl Policies {
    /// Nothing is known yet.
    pub fn new(node: PeerName, ranges: Ranges, kubernetes: bool) -> Self {
        Self {
            node,
            ranges,
            kubernetes,
            manifests: Manifests::default(),
            nodes: Nodes::new(),
            addresses: <[_; 2]>::default(),
            strangers: BTreeSet::new(),
            pods: BTreeMap::new(),
            descriptions: BTreeMap::new(),
            peers: BTreeMap::new(),
            announced: 0,
        }
    }

    /// The name of this node.
    pub const fn node(&self) -> &PeerName {
        &self.node
    }

    /// Namespaces and policies.
    pub const fn manifests(&self) -> &Manifests {
        &self.manifests
    }

    /// See [`manifests`](Self::manifests).
    pub const fn manifests_mut(&mut self) -> &mut Manifests {
        &mut self.manifests
    }

    /// Replaces the nodes of the Kubernetes cluster. Returns whether they have changed.
    pub fn set_nodes(&mut self, nodes: &Nodes) -> bool {
        let changed = self.nodes != *nodes;
        if changed {
            self.nodes.clone_from(nodes);
        }
        changed
    }

    /// Replaces this node's addresses, outside the overlay and on it. Returns whether they have
    /// changed.
    pub fn set_addresses(&mut self, addresses: [BTreeSet<IpAddr>; 2]) -> bool {
        let changed = self.addresses != addresses;
        self.addresses = addresses;
        changed
    }

    /// Replaces the addresses of the range that are known to belong to no pod. Returns whether they
    /// have changed.
    pub fn set_strangers(&mut self, strangers: BTreeSet<IpAddr>) -> bool {
        let changed = self.strangers != strangers;
        self.strangers = strangers;
        changed
    }

    /// Whether an address is in the range, and no known pod has it.
    pub fn may_be_stranger(&self, address: IpAddr) -> bool {
        let mut own = self.pods.values();
        let mut others = self.peers.values().flat_map(|peer| &peer.pods);
        self.ranges.contains(address)
            && !own.any(|pod| pod.interface.addresses.contains(&address))
            && !others.any(|pod| pod.addresses.contains(&address))
    }

    /// Adds a pod to this node.
    pub fn add_pod(&mut self, attachment: AttachmentRef, pod: OwnPod) {
        self.pods.insert(attachment, pod);
    }

    /// Removes a pod from this node. Returns whether it was there.
    pub fn remove_pod(&mut self, attachment: &AttachmentRef) -> bool {
        self.pods.remove(attachment).is_some()
    }

    /// Stores what the API server says of a pod on this node; `None` if it has none. Returns
    /// whether that is new.
    pub fn describe(&mut self, namespace: &str, name: &str, pod: Option<PodDescription>) -> bool {
        let key = (namespace.to_owned(), name.to_owned());
        match pod {
            Some(pod) => self.descriptions.insert(key, pod.clone()) != Some(pod),
            None => self.descriptions.remove(&key).is_some(),
        }
    }

    /// Forgets the descriptions of all other pods. Returns whether there were any.
    pub fn keep_descriptions(&mut self, of: &BTreeSet<(String, String)>) -> bool {
        let before = self.descriptions.len();
        self.descriptions.retain(|name, _| of.contains(name));
        self.descriptions.len() < before
    }

    /// Whether the labels of a pod on this node are known.
    pub fn is_known(&self, pod: &PodRef) -> bool {
        !self.kubernetes || self.described(pod).is_some()
    }

    fn described(&self, pod: &PodRef) -> Option<&PodDescription> {
        let name = (pod.namespace.clone(), pod.name.clone());
        let description = self.descriptions.get(&name)?;
        let is_earlier = match (&pod.uid, &description.uid) {
            (Some(uid), Some(described)) => uid != described,
            _ => false,
        };
        (!is_earlier).then_some(description)
    }

    /// The pods on this node that are isolated because their labels are not known.
    pub fn unknown_pods(&self) -> Vec<&PodRef> {
        let pods = self.pods.values().map(|pod| &pod.pod);
        let unknown = pods.filter(|pod| !self.is_known(pod));
        let has_policies = |namespace: &str| {
            let mut policies = self.manifests.network_policies(false);
            self.manifests.cluster_policies(false).next().is_some()
                || policies.any(|policy| policy.namespace == namespace)
        };
        unknown.filter(|pod| has_policies(&pod.namespace)).collect()
    }

    /// Replaces what another node has announced. Without records, it has left.
    pub fn set_peer(&mut self, id: PeerId, name: PeerName, records: &[impl AsRef<[u8]>]) {
        if records.is_empty() {
            self.peers.remove(&id);
            return;
        }
        let records = records.iter();
        let records = records.filter_map(|record| Announcement::decode(record.as_ref()));
        self.set_announced(id, name, records);
    }

    /// Forgets all other nodes. Returns whether there were any.
    pub fn keep_peers(&mut self, ids: &BTreeSet<PeerId>) -> bool {
        let before = self.peers.len();
        self.peers.retain(|id, _| ids.contains(id));
        self.peers.len() < before
    }

    fn set_announced(
        &mut self,
        id: PeerId,
        name: PeerName,
        records: impl IntoIterator<Item = Announcement>,
    ) {
        self.announced += 1;
        let mut peer = Peer {
            number: self.announced,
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
        self.peers.insert(id, peer);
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

    /// The addresses that another node has announced: outside the overlay, and on its bridge.
    pub fn addresses_of(&self, id: PeerId) -> Option<&[BTreeSet<IpAddr>; 2]> {
        self.peers.get(&id).map(|peer| &peer.addresses)
    }

    /// What this node announces to all others.
    pub fn announcements(&self) -> BTreeSet<Vec<u8>> {
        let [addresses, overlay_addresses] = self.addresses.clone();
        let node = Announcement::node(addresses, overlay_addresses);
        let pods = self.pods.values().map(|own| (self.pod(own), &own.names));
        let pods = pods.filter(|(pod, _)| !pod.labels.contains_key(UNKNOWN));
        let pods = pods.map(|(pod, names)| Announcement::pod(&pod, names.clone()));
        pods.chain([node]).map(|record| record.encode()).collect()
    }

    /// The names of the containers on this node, and on each other one that was not `removed`.
    pub fn names(&self, removed: &BTreeSet<PeerName>) -> (NodeNames, Vec<NodeNames>) {
        let named = self.pods.values().filter(|own| !own.names.is_empty());
        let own: Vec<_> = named
            .map(|own| (Arc::new(self.pod(own)), &own.names[..]))
            .collect();
        let own = NodeNames::new(own.iter().map(|(pod, names)| (pod, *names)));
        let others = self
            .peers
            .values()
            .filter(|peer| !removed.contains(&peer.name));
        (own, others.map(|peer| peer.names.clone()).collect())
    }

    /// The pods on this node, each with the host's end of its interface.
    pub fn own_pods(&self) -> Vec<(Pod, String)> {
        let pods = self.pods.values();
        pods.map(|own| (self.pod(own), own.interface.veth.clone()))
            .collect()
    }

    /// The interfaces of the pods on this node.
    pub fn interfaces(&self) -> Vec<PodInterface> {
        self.pods
            .values()
            .map(|pod| pod.interface.clone())
            .collect()
    }

    /// Everything that verdicts depend on. Policies that are only audited are left out.
    pub fn cluster(&self) -> Cluster {
        self.cluster_of(&self.manifests, false)
    }

    /// The same, with the policies that are only audited.
    pub fn cluster_with_audited(&self) -> Cluster {
        self.cluster_of(&self.manifests, true)
    }

    fn cluster_of(&self, manifests: &Manifests, audited: bool) -> Cluster {
        let own: Vec<_> = self.pods.values().map(|pod| self.pod(pod)).collect();
        // An address of a node that is gone may have a new owner, who has announced it later.
        let mut peers: Vec<_> = self.peers.values().collect();
        peers.sort_unstable_by_key(|peer| Reverse(peer.number));
        let others = peers.into_iter().flat_map(|peer| &peer.pods);
        // A hostile node could cut pods off from this one.
        let is_own = |address| self.addresses.iter().any(|own| own.contains(address));
        let others = others
            .filter(|pod| !pod.addresses.iter().any(is_own))
            .cloned();
        let mut network_policies: Vec<NetworkPolicy> =
            manifests.network_policies(audited).cloned().collect();
        let mut cluster_policies: Vec<ClusterPolicy> =
            manifests.cluster_policies(audited).cloned().collect();
        let rules = cluster_policies
            .iter_mut()
            .flat_map(|policy| policy.ingress.iter_mut().chain(&mut policy.egress));
        for rule in rules.filter(|rule| rule.action == Action::Deny) {
            let peers = &mut rule.rule.peers;
            if peers.iter().any(|peer| matches!(peer, RulePeer::Pods(_))) {
                // The labels of a new pod arrive a moment after it starts.
                peers.extend(self.ranges.networks().map(RulePeer::NewPods));
            }
        }
        let unknown = own.iter().filter(|pod| pod.labels.contains_key(UNKNOWN));
        let unknown: BTreeSet<_> = unknown.map(|pod| &pod.namespace).collect();
        for namespace in unknown {
            let mut policies = network_policies.iter();
            let is_open =
                |policy: &NetworkPolicy| !namespace.is_empty() && policy.namespace != *namespace;
            if !cluster_policies.is_empty() || !policies.all(is_open) {
                network_policies.push(isolates_unknown(namespace));
            }
        }
        Cluster {
            namespaces: manifests.namespaces(),
            pods: own.into_iter().map(Arc::new).chain(others).collect(),
            nodes: self.nodes(),
            strangers: self.strangers.clone(),
            network_policies,
            cluster_policies,
        }
    }

    /// [`cluster`](Self::cluster) after these manifests are applied, and what is wrong with them.
    pub fn cluster_with(&self, manifests: Vec<(Name, Value)>) -> (Cluster, Vec<String>) {
        let names: BTreeSet<_> = manifests.iter().map(|(name, _)| name.to_string()).collect();
        let all = self.manifests.with(manifests);
        let problems = all.problems().into_iter();
        let problems = problems.filter(|(name, _)| names.contains(name));
        let problems = problems.map(|(name, why)| format!("{name}: {why}"));
        (self.cluster_of(&all, false), problems.collect())
    }

    /// A pod on this node. One that has finished is closed until its interface is gone, as if it
    /// were unknown.
    fn pod(&self, pod: &OwnPod) -> Pod {
        let (labels, ports) = match self.described(&pod.pod) {
            _ if !self.kubernetes => (pod.labels.clone(), question::named_ports(&pod.labels)),
            Some(description) if !description.has_finished => {
                (description.labels.clone(), description.ports.clone())
            }
            _ => ([(UNKNOWN.to_owned(), String::new())].into(), Vec::new()),
        };
        Pod {
            namespace: pod.pod.namespace.clone(),
            name: pod.pod.name.clone(),
            node: self.node.to_string(),
            addresses: pod.interface.addresses.clone(),
            labels,
            ports,
        }
    }

    /// Nodes have labels in Kubernetes only. What they announce is known without it, too.
    fn nodes(&self) -> Vec<Node> {
        let mut nodes: BTreeMap<&str, Node> = BTreeMap::new();
        let mut add = |name, [outside, overlay]: [Vec<IpAddr>; 2], labels: Option<&Labels>| {
            let node = nodes.entry(name).or_insert_with(|| Node {
                name: name.to_owned(),
                labels: Labels::new(),
                addresses: Vec::new(),
                overlay_addresses: Vec::new(),
            });
            node.addresses.extend(outside);
            node.overlay_addresses.extend(overlay);
            node.labels.extend(
                labels
                    .into_iter()
                    .flatten()
                    .map(|(key, value)| (key.clone(), value.clone())),
            );
        };
        for (name, facts) in &self.nodes {
            let addresses = facts.addresses.iter().map(|has| has.address);
            add(name, [addresses.collect(), Vec::new()], Some(&facts.labels));
        }
        let list = |addresses: &BTreeSet<IpAddr>| addresses.iter().copied().collect();
        for peer in self.peers.values() {
            add(
                peer.name.as_str(),
                peer.addresses.each_ref().map(list),
                None,
            );
        }
        add(
            self.node.as_str(),
            self.addresses.each_ref().map(list),
            None,
        );
        nodes.into_values().collect()
    }
}

/// Closes pods that are not known yet to all but their node.
fn isolates_unknown(namespace: &str) -> NetworkPolicy {
    let is_unknown = Requirement {
        key: UNKNOWN.to_owned(),
        operator: Operator::Exists,
    };
    NetworkPolicy {
        namespace: namespace.to_owned(),
        name: ISOLATES_UNKNOWN.to_owned(),
        pods: Selector::from_iter([is_unknown]),
        ingress: Some(Vec::new()),
        egress: Some(Vec::new()),
    }
}
