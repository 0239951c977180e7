//! The pods, nodes and policies of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;

use crate::domain::HostNames;
use crate::labels::Labels;
use crate::ports::NamedPort;
use crate::rules::{
    Block, ClusterPolicy, Direction, Namespaces, NetworkPolicy, Peer, PodSelector, Rule, Tier,
};

/// Kubernetes gives every namespace this label, with its name.
pub const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// Everything that verdicts depend on.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// The labels of each namespace. One that is missing has only the label with its name.
    pub namespaces: BTreeMap<String, Labels>,
    /// The pods that have not finished, without those on the host's network. If two claim an
    /// address, the first has it.
    pub pods: Vec<Arc<Pod>>,
    /// The nodes.
    pub nodes: Vec<Node>,
    /// By node, the addresses that its kernel takes for its own, such as that of a DNS cache. They
    /// mean that node only to its own pods. The tables need no such list.
    pub local_networks: BTreeMap<String, Vec<IpNet>>,
    /// Addresses of the pods' range that belong to no pod, such as those of machines without weft.
    pub strangers: BTreeSet<IpAddr>,
    /// Addresses outside the cluster, with the names that DNS has given for them.
    pub hosts: BTreeMap<IpAddr, HostNames>,
    /// The NetworkPolicies of all namespaces.
    pub network_policies: Vec<NetworkPolicy>,
    /// The administrators' policies.
    pub cluster_policies: Vec<ClusterPolicy>,
}

/// A pod with addresses of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    /// The namespace.
    pub namespace: String,
    /// The name, unique in the namespace.
    pub name: String,
    /// The name of the node that runs it.
    pub node: Arc<str>,
    /// One address of each family.
    pub addresses: Vec<IpAddr>,
    /// The pod's own labels, without those of its namespace.
    pub labels: Arc<Labels>,
    /// The ports that its containers name.
    pub ports: Vec<NamedPort>,
}

/// A node. Pods on the host's network are part of it.
#[derive(Clone, Debug)]
pub struct Node {
    /// The name.
    pub name: String,
    /// The labels.
    pub labels: Arc<Labels>,
    /// The addresses outside the overlay, from `status.addresses`.
    pub addresses: Vec<IpAddr>,
    /// The addresses on the bridge `weft`. Pods of other nodes see them if a NodePort forwards a
    /// connection.
    pub overlay_addresses: Vec<IpAddr>,
}

/// Who has an address.
#[derive(Clone, Copy, Debug)]
pub enum Owner<'a> {
    /// A pod.
    Pod(&'a Pod),
    /// A node.
    Node(&'a Node),
    /// A host outside the cluster with these names.
    Host(&'a HostNames),
    /// Nobody in the cluster.
    Nobody,
}

impl Cluster {
    /// The rules of all policies.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        let network = self.network_policies.iter();
        let network =
            network.flat_map(|policy| policy.ingress.iter().chain(&policy.egress).flatten());
        let cluster = self
            .cluster_policies
            .iter()
            .flat_map(|policy| policy.ingress.iter().chain(&policy.egress));
        network.chain(cluster.map(|rule| &rule.rule))
    }

    /// Who has an address.
    pub fn owner(&self, address: IpAddr) -> Owner<'_> {
        let mut pods = self.pods.iter();
        if let Some(pod) = pods.find(|pod| pod.addresses.contains(&address)) {
            return Owner::Pod(pod);
        }
        let mut nodes = self.nodes.iter();
        if let Some(node) = nodes.find(|node| node.has(address)) {
            return Owner::Node(node);
        }
        let host = self
            .hosts
            .get(&address)
            .filter(|_| !self.strangers.contains(&address));
        host.map_or(Owner::Nobody, Owner::Host)
    }

    /// The same as a pod sees it, whose node has [local addresses](Self::local_networks).
    pub fn owner_for(&self, pod: &Pod, address: IpAddr) -> Owner<'_> {
        match (self.owner(address), self.local_node(&pod.node, address)) {
            (owner @ Owner::Pod(_), _) | (owner, None) => owner,
            (_, Some(node)) => Owner::Node(node),
        }
    }

    /// The owners of all addresses that are known.
    pub(crate) fn owners(&self) -> BTreeMap<IpAddr, Owner<'_>> {
        let mut owners = BTreeMap::new();
        for pod in &self.pods {
            for address in &pod.addresses {
                owners.entry(*address).or_insert(Owner::Pod(pod));
            }
        }
        for node in &self.nodes {
            for address in node.addresses.iter().chain(&node.overlay_addresses) {
                owners.entry(*address).or_insert(Owner::Node(node));
            }
        }
        for address in &self.strangers {
            owners.entry(*address).or_insert(Owner::Nobody);
        }
        for (address, names) in &self.hosts {
            owners.entry(*address).or_insert(Owner::Host(names));
        }
        owners
    }

    /// Whether the same rules apply to a pod in another state of the cluster.
    pub fn applies_alike(&self, other: &Self, pod: &Pod) -> bool {
        let mut directions = [Direction::Ingress, Direction::Egress].into_iter();
        self.namespaces == other.namespaces
            && directions.all(|direction| self.applies_alike_in(direction, other, pod))
    }

    /// The same for one direction, if the namespaces are equal.
    pub fn applies_alike_in(&self, direction: Direction, other: &Self, pod: &Pod) -> bool {
        let mut tiers = [Tier::Admin, Tier::Baseline].into_iter();
        let isolating = self.isolating(pod, direction).map(|(_, rules)| rules);
        let others = other.isolating(pod, direction).map(|(_, rules)| rules);
        tiers.all(|tier| self.tier(tier, pod, direction) == other.tier(tier, pod, direction))
            && isolating.eq(others)
    }

    /// Whether the node has the address. After a node is renamed, two may claim it for a while.
    pub(crate) fn node_has(&self, node: &str, address: IpAddr) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.any(|other| other.name == node && other.has(address))
    }

    /// The node, if this is one of its [local addresses](Self::local_networks) that other nodes do
    /// not know it by.
    pub fn local_node(&self, node: &str, address: IpAddr) -> Option<&Node> {
        let mut networks = self.local_networks.get(node)?.iter();
        let is_local = networks.any(|network| network.contains(&address));
        let mut nodes = self.nodes.iter();
        nodes.find(|one| is_local && one.name == node && !one.has(address))
    }

    /// Whether a selector selects a pod.
    pub fn selects(&self, selector: &PodSelector, pod: &Pod) -> bool {
        self.selects_namespace(selector, &pod.namespace) && selector.pods.matches(&pod.labels)
    }

    /// Whether the selector can match pods of the namespace.
    pub(crate) fn selects_namespace(&self, selector: &PodSelector, namespace: &str) -> bool {
        match &selector.namespaces {
            Namespaces::Named(name) => name == namespace,
            Namespaces::Labelled(selector) => match self.namespaces.get(namespace) {
                Some(labels) => selector.matches(labels),
                None => {
                    let name = (NAMESPACE_NAME.to_owned(), namespace.to_owned());
                    selector.matches(&Labels::from([name]))
                }
            },
        }
    }

    /// Whether a peer of a rule matches this address, which has this owner.
    pub(crate) fn matches(&self, peer: &Peer, address: IpAddr, owner: Owner<'_>) -> bool {
        match (peer, owner) {
            (Peer::Pods(selector), Owner::Pod(pod)) => self.selects(selector, pod),
            (Peer::Nodes(selector), Owner::Node(node)) => selector.matches(&node.labels),
            (Peer::Block(block), Owner::Node(node)) => node.is_in(block, address),
            (Peer::Block(block), _) => block.contains(address),
            (Peer::Domain(domain), Owner::Host(names)) => {
                names.iter().any(|name| domain.matches(name))
            }
            (Peer::NewPods(range), Owner::Nobody) => {
                range.contains(&address) && !self.strangers.contains(&address)
            }
            _ => false,
        }
    }

    /// The policies of a tier that have rules for the pod, in the order in which they apply.
    pub(crate) fn tier(&self, tier: Tier, pod: &Pod, direction: Direction) -> Vec<&ClusterPolicy> {
        let mut policies: Vec<_> = self
            .cluster_policies
            .iter()
            .filter(|policy| policy.tier == tier && !policy.rules(direction).is_empty())
            .filter(|policy| self.selects(&policy.subject, pod))
            .collect();
        policies.sort_by_key(|policy| (policy.priority, &policy.name));
        policies
    }

    /// The egress rules of all policies that apply to a pod.
    pub fn egress_rules<'a>(&'a self, pod: &'a Pod) -> impl Iterator<Item = &'a Rule> {
        let tiers =
            [Tier::Admin, Tier::Baseline].map(|tier| self.tier(tier, pod, Direction::Egress));
        let tiers = tiers
            .into_iter()
            .flatten()
            .flat_map(|policy| &policy.egress);
        let isolating = self
            .isolating(pod, Direction::Egress)
            .flat_map(|(_, rules)| rules);
        tiers.map(|one| &one.rule).chain(isolating)
    }

    /// The NetworkPolicies that isolate a pod in this direction, with their rules.
    pub(crate) fn isolating<'a>(
        &'a self,
        pod: &'a Pod,
        direction: Direction,
    ) -> impl Iterator<Item = (&'a NetworkPolicy, &'a [Rule])> {
        self.network_policies
            .iter()
            .filter(|policy| policy.namespace == pod.namespace && policy.pods.matches(&pod.labels))
            .filter_map(move |policy| Some((policy, policy.rules(direction)?)))
    }
}

impl Pod {
    /// A name with the pod's namespace, if it has one.
    pub fn qualified(&self, name: &str) -> String {
        match &*self.namespace {
            "" => name.to_owned(),
            namespace => format!("{namespace}/{name}"),
        }
    }
}

/// Its name with the namespace, if it has one.
impl fmt::Display for Pod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.qualified(&self.name))
    }
}

impl Node {
    fn has(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address) || self.overlay_addresses.contains(&address)
    }

    /// Whether a block means this address of the node.
    ///
    /// Connections that a node forwards come from its overlay address, which users do not know. So
    /// that address also matches, or is excepted, if another address of the node is.
    fn is_in(&self, block: &Block, address: IpAddr) -> bool {
        if !self.overlay_addresses.contains(&address) {
            return block.contains(address);
        }
        let mut known = self
            .addresses
            .iter()
            .filter(|known| known.is_ipv4() == address.is_ipv4());
        let mut inside = known.clone().filter(|known| block.network.contains(*known));
        match inside.next() {
            Some(_) => known.any(|known| block.contains(*known)),
            None => block.contains(address),
        }
    }
}
