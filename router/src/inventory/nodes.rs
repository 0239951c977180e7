//! The nodes, as the API server describes them and as they announce themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use policy::{Labels, Node};
use serde::{Deserialize, Serialize};

use super::Snapshot;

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
    /// The labels, for network policies.
    pub labels: Labels,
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
pub type Nodes = BTreeMap<String, NodeFacts>;

impl Snapshot {
    /// Nodes have labels in Kubernetes only. What they announce is known without it, too.
    pub fn nodes(&self) -> Vec<Node> {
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
        for (name, facts) in &*self.nodes {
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
