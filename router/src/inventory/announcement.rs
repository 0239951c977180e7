//! What nodes announce to each other, as JSON. Unknown records and keys of later releases are
//! ignored.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use policy::{Labels, NamedPort, Pod, Protocol};
use serde::{Deserialize, Serialize};

/// A record.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Announcement {
    /// The node itself.
    Node(AnnouncedNode),
    /// A pod that it runs.
    Pod(AnnouncedPod),
    /// A Compose service that has a container on it, which need not run.
    Service(super::ComposeService),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AnnouncedNode {
    /// Its addresses outside the overlay.
    #[serde(default)]
    pub(super) addresses: BTreeSet<IpAddr>,
    /// Its addresses on the bridge.
    #[serde(default)]
    pub(super) overlay_addresses: BTreeSet<IpAddr>,
    /// `None` before weft 0.4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) egress: Option<super::EgressOffer>,
    #[serde(default, skip_serializing_if = "PolicyState::is_default")]
    pub(super) policies: PolicyState,
}

/// What a node says about its enforcement, for `policies::reuse`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyState {
    /// Whether it has network policies.
    pub exist: bool,
    /// Whether its kernel refuses their rules.
    pub is_stuck: bool,
    /// A number that nodes with policies acknowledge once they enforce this announcement.
    pub sequence: Option<u64>,
}

impl PolicyState {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AnnouncedPod {
    namespace: String,
    name: String,
    addresses: Vec<IpAddr>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub(super) labels: Arc<Labels>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ports: Vec<(String, String, u16)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) names: Vec<String>,
}

impl Announcement {
    pub(super) fn node(
        [addresses, overlay_addresses]: [BTreeSet<IpAddr>; 2],
        egress: Option<super::EgressOffer>,
        policies: PolicyState,
    ) -> Self {
        Self::Node(AnnouncedNode {
            addresses,
            overlay_addresses,
            egress,
            policies,
        })
    }

    pub(super) fn pod(pod: &Pod, mut names: Vec<String>) -> Self {
        // Peers keep the names sorted, and their saved copy must have the same bytes.
        names.sort_unstable();
        let ports = pod.ports.iter();
        let ports = ports.map(|port| (port.name.clone(), port.protocol.to_string(), port.port));
        Self::Pod(AnnouncedPod {
            namespace: pod.namespace.clone(),
            name: pod.name.clone(),
            addresses: pod.addresses.clone(),
            labels: pod.labels.clone(),
            ports: ports.collect(),
            names,
        })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        // Strings and numbers can always be written as JSON.
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub(super) fn decode(record: &[u8]) -> Option<Self> {
        serde_json::from_slice(record).ok()
    }
}

impl AnnouncedPod {
    /// The pod on the node that has announced it.
    pub(super) fn on(self, node: Arc<str>) -> Pod {
        let ports = self.ports.into_iter().filter_map(|(name, protocol, port)| {
            Some(NamedPort {
                name,
                protocol: protocol.parse::<Protocol>().ok()?,
                port,
            })
        });
        let (mut ports, mut addresses): (Vec<_>, _) = (ports.collect(), self.addresses);
        ports.shrink_to_fit();
        addresses.shrink_to_fit();
        Pod {
            ports,
            namespace: self.namespace,
            name: self.name,
            node,
            addresses,
            labels: self.labels,
        }
    }
}
