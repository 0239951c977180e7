//! Egress gateways, as one node sees them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// How pods leave the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EgressStatus {
    /// The Namespaces with `weft/egress`, each once for a family.
    pub namespaces: Vec<EgressRoute>,
    /// This node's addresses in `--egress-addresses`, each with whether it works.
    pub addresses: BTreeMap<IpAddr, bool>,
    /// The addresses of other nodes that pods reach over the overlay.
    pub over_overlay: Vec<IpAddr>,
}

/// How a Namespace's pods on this node leave, in one family.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EgressRoute {
    /// The Namespace.
    pub namespace: String,
    /// Whether it is about IPv6.
    pub ipv6: bool,
    /// Number of its pods on this node.
    pub pods: usize,
    /// The node that they leave through. `None` if their traffic stops.
    pub gateway: Option<String>,
    /// The address that other machines see.
    pub address: Option<IpAddr>,
    /// The other gateways that work.
    pub standby: Vec<String>,
    /// Why traffic stops.
    pub problem: Option<String>,
}
