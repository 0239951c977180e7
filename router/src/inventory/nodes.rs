//! The nodes, as the API server describes them and as they announce themselves.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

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
pub type Nodes = BTreeMap<String, NodeFacts>;

impl Snapshot {
    /// Nodes have labels in Kubernetes only. What they announce is known without it, too.
    pub fn nodes(&self) -> Vec<Node> {
        self.nodes_named(|_| true)
    }

    pub(super) fn nodes_named(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<Node> {
        let new = |name: &str, labels| Node {
            name: name.to_owned(),
            labels,
            addresses: Vec::new(),
            overlay_addresses: Vec::new(),
        };
        let listed = self.nodes.iter().filter(|(name, _)| is_wanted(name));
        let listed = listed.map(|(name, facts)| {
            let addresses = facts.addresses.iter().map(|has| has.address).collect();
            (
                name.as_str(),
                Node {
                    addresses,
                    ..new(name, Arc::clone(&facts.labels))
                },
            )
        });
        let mut nodes: BTreeMap<_, _> = listed.collect();
        let announced = self
            .peers()
            .map(|(_, peer)| (peer.name.as_str(), &peer.addresses));
        let announced = announced.chain([(self.node.as_str(), &self.addresses)]);
        for (name, [outside, overlay]) in announced.filter(|(name, _)| is_wanted(name)) {
            let node = nodes
                .entry(name)
                .or_insert_with(|| new(name, Arc::default()));
            node.addresses.extend(outside);
            node.overlay_addresses.extend(overlay);
        }
        nodes.into_values().collect()
    }
}
