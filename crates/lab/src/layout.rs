//! The names and addresses of a lab. Pure.
//!
//! All names begin with that of the lab, so that its remains can be recognised.
//! [`Layout::owns_netns`] is the only check before a namespace is removed.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Parent of the labs' directories. It is cleared at a reboot, like the namespaces.
const RUN: &str = "/run";
/// The interface of a node on the underlay, and of a pod on the overlay.
pub const IFNAME: &str = "eth0";
/// The bridge of a node.
pub const BRIDGE: &str = "weft";
/// The bridge that simulates the nodes' network.
pub const UNDERLAY_BRIDGE: &str = "underlay";
/// Prefix length of the underlay's IPv4 addresses.
pub const UNDERLAY_PREFIX: u8 = 24;
/// Most nodes in a lab. Each runs a router, and its number is the last byte of its address.
pub const MAX_NODES: u16 = 32;
/// Most pods per node.
pub const MAX_PODS: u16 = 32;

/// Size and names of a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// Prefix of all names in the lab.
    pub name: String,
    /// Number of nodes, 1 to [`MAX_NODES`].
    pub nodes: u16,
    /// Number of pods on each node, 1 to [`MAX_PODS`].
    pub pods: u16,
    /// MTU of the nodes' network, in bytes.
    pub underlay_mtu: u16,
    /// The addresses that the nodes have there.
    #[serde(default)]
    pub underlay: Families,
}

/// The address families of a network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Families {
    /// IPv4 alone.
    #[default]
    Ipv4,
    /// IPv6 alone.
    Ipv6,
    /// Both.
    Dual,
}

impl Layout {
    /// Name of the lab of `weft lab`.
    pub const DEFAULT_NAME: &str = "weft-lab";

    /// The lab's directory with its sockets, state and logs.
    pub fn dir(&self) -> PathBuf {
        dir_of(&self.name)
    }

    /// The directory from which all routers read policies.
    pub fn policies(&self) -> PathBuf {
        self.dir().join("policies")
    }

    /// The file with the routers' password.
    pub fn password(&self) -> PathBuf {
        self.dir().join("password")
    }

    /// The namespace of the bridge that simulates the nodes' network.
    pub fn underlay_netns(&self) -> String {
        format!("{}-underlay", self.name)
    }

    /// The nodes in order.
    pub fn nodes(&self) -> impl Iterator<Item = NodeLayout> + '_ {
        (1..=self.nodes).map(|number| self.node(number))
    }

    /// The node with this number, starting at 1.
    pub fn node(&self, number: u16) -> NodeLayout {
        let name = format!("node{number}");
        let dir = self.dir().join(&name);
        NodeLayout {
            number,
            netns: format!("{}-{name}", self.name),
            address: Ipv4Addr::new(10, 99, 0, u8::try_from(number).unwrap_or(u8::MAX)),
            socket: dir.join(crate::router::SOCKET),
            state_dir: dir.join(crate::router::STATE),
            log: dir.join(crate::router::LOG),
            name,
            dir,
        }
    }

    /// The addresses on the underlay of the machine with this number. Nodes meet at the first.
    pub fn underlay_addresses(&self, number: u16) -> Vec<IpNet> {
        let four = IpNet::new_assert(self.node(number).address.into(), UNDERLAY_PREFIX);
        let six = IpNet::new_assert(Ipv6Addr::new(0xfd99, 0, 0, 0, 0, 0, 0, number).into(), 64);
        match self.underlay {
            Families::Ipv4 => vec![four],
            Families::Ipv6 => vec![six],
            Families::Dual => vec![four, six],
        }
    }

    /// The pods of all nodes, in the order of the nodes.
    pub fn pods(&self) -> impl Iterator<Item = PodLayout> + '_ {
        (1..=self.nodes).flat_map(move |node| (1..=self.pods).map(move |pod| self.pod(node, pod)))
    }

    /// The pod with this number on this node, both starting at 1.
    pub fn pod(&self, node: u16, pod: u16) -> PodLayout {
        let name = format!("node{node}-pod{pod}");
        let netns = format!("{}-{name}", self.name);
        PodLayout {
            node,
            number: pod,
            container_id: netns.clone(),
            name,
            netns,
        }
    }

    /// Whether a namespace belongs to the lab called `lab`, according to its name.
    pub fn owns_netns(lab: &str, netns: &str) -> bool {
        let Some(rest) = netns
            .strip_prefix(lab)
            .and_then(|rest| rest.strip_prefix('-'))
        else {
            return false;
        };
        let numbered = |text: &str, word: &str| {
            text.strip_prefix(word)
                .is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()))
        };
        match rest.split_once('-') {
            None => rest == "underlay" || numbered(rest, "node"),
            Some((node, pod)) => numbered(node, "node") && numbered(pod, "pod"),
        }
    }
}

/// The directory of a lab.
pub fn dir_of(lab: &str) -> PathBuf {
    Path::new(RUN).join(lab)
}

/// A node: a namespace with a router and an interface on the underlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeLayout {
    /// Its number, starting at 1.
    pub number: u16,
    /// Name of the node and of its router.
    pub name: String,
    /// Its network namespace.
    pub netns: String,
    /// Its address on an underlay with IPv4.
    pub address: Ipv4Addr,
    /// Its directory.
    pub dir: PathBuf,
    /// The router's API socket.
    pub socket: PathBuf,
    /// The router's state directory.
    pub state_dir: PathBuf,
    /// The router's log.
    pub log: PathBuf,
}

/// A pod: a namespace that `weft-cni` attaches to its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodLayout {
    /// The number of its node, starting at 1.
    pub node: u16,
    /// Its own number on that node, starting at 1.
    pub number: u16,
    /// Name of the pod, unique in the lab.
    pub name: String,
    /// Its network namespace.
    pub netns: String,
    /// Its `CNI_CONTAINERID`.
    pub container_id: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout() -> Layout {
        Layout {
            name: Layout::DEFAULT_NAME.to_owned(),
            nodes: 3,
            pods: 2,
            underlay_mtu: 1500,
            underlay: Families::Ipv4,
        }
    }

    #[test]
    fn names_are_derived_from_the_lab() {
        let layout = layout();
        let node = layout.node(2);
        assert_eq!(node.netns, "weft-lab-node2");
        assert_eq!(node.address, Ipv4Addr::new(10, 99, 0, 2));
        assert_eq!(node.socket, Path::new("/run/weft-lab/node2/weft.sock"));
        let pods: Vec<_> = layout.pods().map(|pod| pod.name).collect();
        assert_eq!(pods.len(), 6);
        assert_eq!(pods[2], "node2-pod1");
        assert_eq!(layout.pod(3, 2).netns, "weft-lab-node3-pod2");
    }

    #[test]
    fn lab_only_owns_its_own_names() {
        let layout = layout();
        assert!(
            layout
                .nodes()
                .all(|node| Layout::owns_netns("weft-lab", &node.netns))
        );
        assert!(
            layout
                .pods()
                .all(|pod| Layout::owns_netns("weft-lab", &pod.netns))
        );
        assert!(Layout::owns_netns("weft-lab", &layout.underlay_netns()));
        for foreign in [
            "weft-lab",
            "weft-lab-",
            "weft-lab-mine",
            "weft-lab-node",
            "weft-lab-node1-",
            "weft-labs-node1",
            "weft-lab-node1-pod1-x",
            "weft-lab-nodex",
            "my-weft-lab-node1",
            "weft-lab-node1-podx",
        ] {
            assert!(!Layout::owns_netns("weft-lab", foreign), "{foreign}");
        }
    }
}
