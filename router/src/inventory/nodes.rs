//! The nodes, as the API server describes them and as they announce themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use policy::{Labels, Node};
use serde::{Deserialize, Serialize};

use super::Snapshot;
use super::workload::is_of_daemon_set;

/// The relevant facts about a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// `metadata.uid`. Differs for each Node that ever had the name.
    pub uid: String,
    /// The IP addresses in `status.addresses`, in order.
    pub addresses: Vec<NodeAddress>,
    /// The condition `NetworkUnavailable`, if the node has it.
    pub network_unavailable: Option<bool>,
    /// Whether the operator has declared that the machine is off, and its kubelet is silent.
    #[serde(default)]
    pub is_out_of_service: bool,
    /// Whether it takes no new pods.
    #[serde(default)]
    pub is_cordoned: bool,
    /// The message of the condition `WeftMember`, which routers set after a removal.
    #[serde(skip)]
    pub membership: Option<String>,
    /// The labels, for network policies.
    pub labels: Arc<Labels>,
}

/// An address of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddress {
    /// Whether it is an `InternalIP`, not an `ExternalIP`.
    pub internal: bool,
    /// The address.
    pub address: IpAddr,
}

/// The nodes of the cluster by name.
pub type Nodes = BTreeMap<String, Arc<NodeFacts>>;

impl Snapshot {
    /// Nodes have labels in Kubernetes only. What they announce is known without it, too.
    pub fn nodes(&self) -> Vec<Node> {
        let announced = self.named.iter().map(|(name, _)| name).chain([&self.node]);
        let names = announced
            .map(|name| name.as_str())
            .chain(self.nodes.keys().map(String::as_str));
        self.nodes_named(BTreeSet::from_iter(names))
    }

    /// The cordoned nodes that have announced no pods, except those of DaemonSets.
    pub fn drained(&self) -> BTreeSet<&str> {
        let cordoned = self.nodes.iter().filter(|(_, node)| node.is_cordoned);
        // Nothing is known of a node that has never announced itself.
        let is_empty = |name: &&str| {
            let mut pods = self.peers_named(name).flat_map(|peer| &peer.pods);
            self.peers_named(name).next().is_some() && pods.all(|pod| is_of_daemon_set(pod))
        };
        cordoned
            .map(|(name, _)| &name[..])
            .filter(is_empty)
            .collect()
    }

    /// This router's Node.
    pub fn own_node(&self) -> Option<&Arc<NodeFacts>> {
        self.nodes.get(self.node.as_str())
    }

    /// The name of the Node with this address.
    pub fn node_at(&self, address: IpAddr) -> Option<&str> {
        let has = |node: &NodeFacts| node.addresses.iter().any(|has| has.address == address);
        Some(self.nodes.iter().find(|(_, node)| has(node))?.0)
    }

    pub(super) fn nodes_named<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> Vec<Node> {
        names
            .into_iter()
            .filter_map(|name| self.node_named(name))
            .collect()
    }

    fn node_named(&self, name: &str) -> Option<Node> {
        let new = |labels| Node {
            name: name.to_owned(),
            labels,
            addresses: Vec::new(),
            overlay_addresses: Vec::new(),
        };
        let mut node = self.nodes.get(name).map(|facts| Node {
            addresses: facts.addresses.iter().map(|has| has.address).collect(),
            ..new(Arc::clone(&facts.labels))
        });
        let own = (name == self.node.as_str()).then_some(&self.addresses);
        for [outside, overlay] in self
            .peers_named(name)
            .map(|peer| &peer.addresses)
            .chain(own)
        {
            let node = node.get_or_insert_with(|| new(Arc::default()));
            node.addresses.extend(outside);
            node.overlay_addresses.extend(overlay);
        }
        node
    }
}
