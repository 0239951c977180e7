//! Attachments: a pod's interface and its addresses.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use wire::Mac;

use crate::padded_networks;

/// The beginning of weft's annotations.
pub const ANNOTATIONS: &str = "weft/";

/// Requests the addresses of an interface of a container.
///
/// Repeated requests with the same `container_id` and `ifname` return the same addresses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AttachRequest {
    /// The container ID (`CNI_CONTAINERID`).
    pub container_id: String,
    /// Name of the interface inside the container (`CNI_IFNAME`).
    pub ifname: String,
    /// Path of the container's network namespace, for display and reconciliation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub netns: Option<String>,
    /// Name of the CNI network. [`GcRequest`] is limited to one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The Kubernetes pod, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<PodRef>,
    /// The pod's labels, which network policies refer to. A Kubernetes cluster has its own.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The pod's annotations that begin with `weft/`; `None` if the runtime does not tell them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub annotations: Option<BTreeMap<String, String>>,
    /// Whether the interface is only a port of the switch, without an address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_address: bool,
    /// Subnet to take the address from, of either family.
    #[serde(
        default,
        deserialize_with = "padded_networks",
        skip_serializing_if = "Option::is_none"
    )]
    pub subnet: Option<IpNet>,
    /// The exact address to use. Fails with `conflict` if it is not available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// The exact address of the other family. It has to be the counterpart of `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_address: Option<IpAddr>,
    /// The MAC address of the container's interface, if the caller creates a veth on the bridge.
    /// The spoof guard drops frames with any other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<Mac>,
    /// Addresses from another IPAM plugin, at most
    /// [`MAX_FOREIGN_ADDRESSES`](Self::MAX_FOREIGN_ADDRESSES). The router records them and
    /// allocates none of its own.
    #[serde(
        default,
        deserialize_with = "padded_networks",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub addresses: Vec<IpNet>,
    /// The names by which other containers find this one. Those that DNS cannot have are left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// The ports of this machine that lead to the container.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PublishedPorts>,
}

/// Consecutive ports of a machine that lead to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPorts {
    /// The number of the transport protocol.
    pub protocol: u8,
    /// The machine's address; `None` for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// The first port of the machine.
    pub host: u16,
    /// The first port of the container.
    pub container: u16,
    /// Number of ports.
    pub count: u16,
}

impl AttachRequest {
    /// More than any interface of a pod needs.
    pub const MAX_FOREIGN_ADDRESSES: usize = 16;
}

/// A Kubernetes pod, from kubelet's `CNI_ARGS`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PodRef {
    /// `K8S_POD_NAMESPACE`.
    pub namespace: String,
    /// `K8S_POD_NAME`.
    pub name: String,
    /// `K8S_POD_UID`, which not every runtime sets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
}

/// Its name with the namespace, if it has one.
impl fmt::Display for PodRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace[..] {
            "" => f.write_str(&self.name),
            namespace => write!(f, "{namespace}/{}", self.name),
        }
    }
}

/// The configuration of an attached interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// Addresses, with the prefix length of the whole range (`10.32.0.7/12`), which is on-link.
    pub addresses: Vec<IpNet>,
    /// The bridge's address of each family, for the default route.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// The ranges of the overlay, one of each family.
    pub range: Vec<IpNet>,
    /// MTU of the pod's interface, in bytes.
    pub mtu: u16,
    /// Name of the bridge for the host's end of the veth.
    pub bridge: String,
    /// Whether the shortcut needs the qdisc `clsact` on the host's end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shortcut: bool,
}

/// Releases the addresses of one interface of one container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetachRequest {
    /// The container ID (`CNI_CONTAINERID`).
    pub container_id: String,
    /// Name of the interface inside the container (`CNI_IFNAME`).
    pub ifname: String,
}

/// Answer to [`DetachRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Detached {
    /// The released addresses; empty if the attachment was unknown.
    #[serde(default)]
    pub released: Vec<IpNet>,
}

/// Identifies an attachment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AttachmentRef {
    /// The container ID (`CNI_CONTAINERID`).
    pub container_id: String,
    /// Name of the interface inside the container (`CNI_IFNAME`).
    pub ifname: String,
}

impl AttachmentRef {
    /// Longest `container_id`, in bytes. With it, the [`alias`](Self::alias) still fits in the
    /// kernel's 255 bytes (`IFALIASZ`). Runtimes use 64 to 76.
    pub const MAX_CONTAINER_ID: usize = 200;

    /// Creates a reference.
    pub fn new(container_id: impl Into<String>, ifname: impl Into<String>) -> Self {
        Self {
            container_id: container_id.into(),
            ifname: ifname.into(),
        }
    }

    /// Name of the host's end of the veth: `vw` and 11 hexadecimal digits, 13 of the 15 bytes that
    /// the kernel allows. It is derived from the attachment, so cleaning up needs no records.
    pub fn host_veth(&self) -> String {
        format!("vw{:011x}", self.digest() >> 20)
    }

    /// Alias of the host's end of the veth. It tells people what the interface is for, and proves
    /// that it belongs to this attachment and may be removed.
    pub fn alias(&self) -> String {
        format!("weft:{self}")
    }

    /// The attachment with this [`alias`](Self::alias). A container ID may contain slashes, the
    /// name of an interface cannot.
    pub fn of_alias(alias: &str) -> Option<Self> {
        let (container_id, ifname) = alias.strip_prefix("weft:")?.rsplit_once('/')?;
        Some(Self::new(container_id, ifname))
    }

    /// A MAC address derived from the container and the interface.
    pub fn mac(&self) -> Mac {
        let [_, _, a, b, c, d, e, f] = self.digest().to_be_bytes();
        Mac::local([a, b, c, d, e, f])
    }

    /// Need not resist chosen IDs, because runtimes do not take them from users.
    /// If two attachments have the same digest, the alias distinguishes them.
    pub(crate) fn digest(&self) -> u64 {
        let bytes = self
            .container_id
            .bytes()
            .chain(*b"/")
            .chain(self.ifname.bytes());
        digest(bytes)
    }
}

/// FNV-1a, 64 bits.
pub(crate) fn digest(bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

impl fmt::Display for AttachmentRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.container_id, self.ifname)
    }
}

impl From<DetachRequest> for AttachmentRef {
    fn from(request: DetachRequest) -> Self {
        Self {
            container_id: request.container_id,
            ifname: request.ifname,
        }
    }
}

impl From<AttachmentRef> for DetachRequest {
    fn from(attachment: AttachmentRef) -> Self {
        Self {
            container_id: attachment.container_id,
            ifname: attachment.ifname,
        }
    }
}

/// Releases the addresses of all attachments that are not listed (CNI 1.1.0 `GC`).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GcRequest {
    /// Only attachments of this network are released; `None` for all networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The attachments that are still valid.
    pub keep: Vec<AttachmentRef>,
}

/// Answer to [`GcRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Collected {
    /// The released attachments. The caller removes the interfaces.
    #[serde(default)]
    pub released: Vec<ReleasedAttachment>,
}

/// An attachment released by garbage collection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleasedAttachment {
    /// The attachment.
    #[serde(flatten)]
    pub attachment: AttachmentRef,
    /// Its addresses.
    pub addresses: Vec<IpNet>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_names_are_stable_and_fit() {
        let attachment = AttachmentRef::new("4f0e2c", "eth0");
        // FNV-1a of "4f0e2c/eth0", computed with another program.
        assert_eq!(attachment.host_veth(), "vw9f982f794ab");
        assert_eq!(attachment.host_veth().len(), 13);
        assert_eq!(attachment.alias(), "weft:4f0e2c/eth0");
        for container in ["4f0e2c", "a/b", "weft:test"] {
            let attachment = AttachmentRef::new(container, "eth0");
            assert_eq!(
                AttachmentRef::of_alias(&attachment.alias()),
                Some(attachment)
            );
        }
        for other in ["", "weft:0a1b2c", "uplink/eth0"] {
            assert_eq!(AttachmentRef::of_alias(other), None);
        }
        assert!(attachment.mac().is_unicast());
        assert_ne!(attachment.mac(), AttachmentRef::new("4f0e2c", "eth1").mac());
        assert_ne!(
            attachment.host_veth(),
            AttachmentRef::new("4f0e2c", "eth1").host_veth()
        );
        let longest = "x".repeat(AttachmentRef::MAX_CONTAINER_ID);
        assert!(AttachmentRef::new(longest, "x".repeat(15)).alias().len() < 256);
    }

    #[test]
    fn attachment_matches_the_documentation() {
        let attachment: Attachment = serde_json::from_str(
            r#"{"addresses":["10.32.0.7/12"],"gateways":["10.32.0.1"],"range":["10.32.0.0/12"],
                "mtu":1450,"bridge":"weft","later":"ignored"}"#,
        )
        .unwrap();
        assert_eq!(
            attachment.addresses,
            ["10.32.0.7/12".parse::<IpNet>().unwrap()]
        );
        assert_eq!((attachment.mtu, attachment.bridge.as_str()), (1450, "weft"));
    }

    #[test]
    fn networks_may_have_leading_zeros() {
        let read = |net: &str| -> AttachRequest {
            let request = serde_json::json!({"container_id": "c", "ifname": "eth0", "subnet": net, "addresses": [net]});
            serde_json::from_value(request).unwrap()
        };
        assert_eq!(read("010.033.00.0/16"), read("10.33.0.0/16"));
        let range = "010.032.000.000/12".parse::<crate::Ranges>().unwrap();
        assert_eq!(range.to_string(), "10.32.0.0/12");
    }

    #[test]
    fn released_attachment_is_flat() {
        let released = ReleasedAttachment {
            attachment: AttachmentRef::new("c", "eth0"),
            addresses: vec!["10.32.0.7/12".parse().unwrap()],
        };
        let text = r#"{"container_id":"c","ifname":"eth0","addresses":["10.32.0.7/12"]}"#;
        assert_eq!(serde_json::to_string(&released).unwrap(), text);
        assert_eq!(
            serde_json::from_str::<ReleasedAttachment>(text).unwrap(),
            released
        );
    }
}
