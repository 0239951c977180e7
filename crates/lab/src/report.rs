//! The results of a lab's tests. `--json` prints them as they are; otherwise, [`page`](super::page)
//! formats them.
//!
//! Times are in microseconds, sizes in bytes.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use serde::Serialize;
use wire::{Encapsulation, Mac, NextHop};

/// All results.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// weft's version.
    pub version: &'static str,
    /// Whether the routers are a development build, which is slower than a release.
    pub development_build: bool,
    /// Whether all tests passed.
    pub ok: bool,
    /// The failures, one sentence each.
    pub failures: Vec<String>,
    /// What is off because the kernel lacks a feature, one sentence each.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub off: Vec<String>,
    /// The nodes' network.
    pub underlay: UnderlayReport,
    /// The nodes, in order.
    pub nodes: Vec<NodeReport>,
    /// The pods, in order.
    pub pods: Vec<PodReport>,
    /// Results of the pings.
    pub pings: PingReport,
    /// Those over IPv6, if pods have both families.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pings_ipv6: Option<PingReport>,
    /// Entries for other pods in the pods' neighbour tables.
    pub neighbours: Vec<NeighbourReport>,
    /// The pods' MTU.
    pub mtu: MtuReport,
    /// TCP on the first link; `None` if it was skipped or failed.
    pub throughput: Option<ThroughputReport>,
    /// A captured ping on the underlay, if there was one.
    pub frame: Option<FrameReport>,
    /// A captured broadcast, if it takes another path than the ping.
    pub broadcast: Option<FrameReport>,
}

impl Report {
    /// The links between the nodes, each once, with its first node.
    pub fn links(&self) -> impl Iterator<Item = (&NodeReport, &PeerReport)> {
        let is_later = |node: &NodeReport, peer: &PeerReport| {
            let at = |name: &str| self.nodes.iter().position(|node| node.name == name);
            at(&peer.name) > at(&node.name)
        };
        self.nodes.iter().flat_map(move |node| {
            let peers = node.router.iter().flat_map(|router| &router.peers);
            let later = peers.filter(move |peer| is_later(node, peer));
            later.map(move |peer| (node, peer))
        })
    }

    /// What the router of `node` says of its link to `peer`.
    pub fn link_mut(&mut self, node: &str, peer: &str) -> Option<&mut PeerReport> {
        let node = self.nodes.iter_mut().find(|other| other.name == node)?;
        let mut peers = node.router.as_mut()?.peers.iter_mut();
        peers.find(|other| other.name == peer)
    }
}

/// The nodes' network.
#[derive(Debug, Clone, Serialize)]
pub struct UnderlayReport {
    /// Its namespace.
    pub netns: String,
    /// Its address range.
    pub range: IpNet,
    /// Its MTU.
    pub mtu: u16,
}

/// A node.
#[derive(Debug, Clone, Serialize)]
pub struct NodeReport {
    /// Its name.
    pub name: String,
    /// Its namespace.
    pub netns: String,
    /// Its address on the underlay.
    pub address: Ipv4Addr,
    /// Its router's status; `None` if it does not answer.
    pub router: Option<RouterReport>,
}

/// The status of a router.
#[derive(Debug, Clone, Serialize)]
pub struct RouterReport {
    /// Its ID.
    pub id: String,
    /// Name of its bridge.
    pub bridge: String,
    /// The bridge's addresses, which are the pods' gateways.
    pub bridge_addresses: Vec<IpNet>,
    /// The router's port on the bridge.
    pub tap: String,
    /// UDP port for frames from other nodes.
    pub vxlan_port: u16,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The address block for its pods.
    pub block: Option<String>,
    /// Its links.
    pub peers: Vec<PeerReport>,
}

/// A link to another node.
#[derive(Debug, Clone, Serialize)]
pub struct PeerReport {
    /// The other node.
    pub name: String,
    /// `up`, `connecting` or `down`.
    pub state: String,
    /// Where the kernel sends pods' packets for it. `None`: to the router.
    pub next_hop: Option<NextHop>,
    /// Where it sends those of IPv6, if pods have both families and it does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_hop_ipv6: Option<NextHop>,
    /// The encapsulation of what the router sends.
    pub encapsulation: Encapsulation,
    /// Whether the router encrypts it.
    pub encrypted: bool,
    /// Why pods' packets do not take a faster path.
    pub reason: Option<String>,
    /// TCP throughput from a pod here to a pod there. `None` if it was not measured.
    pub gbit_per_s: Option<f64>,
}

impl PeerReport {
    /// The link to `peer` from the node with this status.
    pub fn new(node: &control::Status, peer: &control::PeerStatus) -> Self {
        let kernel = peer.kernel.as_ref();
        Self {
            name: peer.name.clone(),
            state: peer.state.as_str().to_owned(),
            next_hop: kernel.and_then(|kernel| kernel.next_hop),
            next_hop_ipv6: peer.kernel_ipv6.as_ref().and_then(|kernel| kernel.next_hop),
            encapsulation: peer.encapsulation,
            encrypted: node.overlay.encrypted && peer.plain.is_none(),
            reason: kernel.and_then(|kernel| kernel.reason.clone()),
            gbit_per_s: None,
        }
    }

    /// The path of pods' packets.
    pub fn path(&self) -> String {
        match self.next_hop {
            Some(hop) => hop.as_str().to_owned(),
            None if self.encrypted => format!("router, {} encrypted", self.encapsulation),
            None => format!("router, {}", self.encapsulation),
        }
    }
}

/// A pod.
#[derive(Debug, Clone, Serialize)]
pub struct PodReport {
    /// Its name.
    pub name: String,
    /// Its node.
    pub node: String,
    /// Its namespace.
    pub netns: String,
    /// Its address with the prefix length of the overlay's range.
    pub address: IpNet,
    /// Its IPv6 address, if it has both families.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub second_address: Option<IpNet>,
    /// Next hop of its default route.
    pub gateway: Option<IpAddr>,
    /// The MAC address of its interface.
    pub mac: Mac,
    /// The MTU of its interface.
    pub mtu: u16,
}

/// Results of the pings between pods.
#[derive(Debug, Clone, Serialize)]
pub struct PingReport {
    /// Bytes of data in each echo request.
    pub payload: usize,
    /// Number of timed round trips per pair.
    pub samples: usize,
    /// Results for every pod and every other pod.
    pub pairs: Vec<PingPair>,
}

impl PingReport {
    /// The result for a pair of pods.
    pub fn pair(&self, from: &str, to: &str) -> Option<&PingPair> {
        self.pairs
            .iter()
            .find(|pair| pair.from == from && pair.to == to)
    }

    /// The median over the medians of all pairs for which `wanted` is true.
    pub fn median_us(&self, wanted: impl Fn(&PingPair) -> bool) -> Option<f64> {
        median(
            self.pairs
                .iter()
                .filter(|pair| wanted(pair))
                .filter_map(|pair| pair.median_us)
                .collect(),
        )
    }
}

/// The median. Of an even number of values, the upper one of the two in the middle.
pub fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

/// Results for one pair of pods.
#[derive(Debug, Clone, Serialize)]
pub struct PingPair {
    /// The pod that sent the requests.
    pub from: String,
    /// The pod that should answer.
    pub to: String,
    /// Whether both are on the same node.
    pub same_node: bool,
    /// Whether there was an answer.
    pub reached: bool,
    /// The shortest round trip.
    pub best_us: Option<f64>,
    /// The median round trip.
    pub median_us: Option<f64>,
}

/// An entry of a pod's neighbour table.
#[derive(Debug, Clone, Serialize)]
pub struct NeighbourReport {
    /// The pod with the table.
    pub pod: String,
    /// The pod with the address.
    pub neighbour: String,
    /// The address.
    pub address: IpAddr,
    /// The MAC address in the table.
    pub mac: Mac,
    /// Whether the MAC address is that of the other pod's interface.
    pub is_own: bool,
    /// Whether it is that of the node's bridge, which has a route to the pod.
    pub is_routed: bool,
}

/// The pods' MTU.
#[derive(Debug, Clone, Serialize)]
pub struct MtuReport {
    /// MTU of the pods.
    pub pod: u16,
    /// MTU of the underlay.
    pub underlay: u16,
    /// Result of a full-size ping between nodes; `None` without an answer.
    pub full_size: Option<FullSizeReport>,
}

/// A packet as large as the MTU allows.
#[derive(Debug, Clone, Serialize)]
pub struct FullSizeReport {
    /// The pod that sent it.
    pub from: String,
    /// The pod that answered.
    pub to: String,
    /// Bytes of the IP packet.
    pub bytes: u16,
    /// The round trip.
    pub rtt_us: f64,
}

/// One TCP connection.
#[derive(Debug, Clone, Serialize)]
pub struct ThroughputReport {
    /// The sending pod.
    pub from: String,
    /// The receiving pod.
    pub to: String,
    /// Bytes received.
    pub bytes: u64,
    /// Duration in seconds.
    pub seconds: f64,
    /// Throughput in gigabits per second.
    pub gbit_per_s: f64,
}

/// One captured frame.
#[derive(Debug, Clone, Serialize)]
pub struct FrameReport {
    /// The pod that sent the ping.
    pub from: String,
    /// The pod that was pinged.
    pub to: String,
    /// The node whose underlay interface was captured.
    pub node: String,
    /// That interface.
    pub interface: String,
    /// Length of the whole frame.
    pub len: usize,
    /// Its layers, outermost first.
    pub layers: Vec<LayerReport>,
    /// The whole frame, in hexadecimal.
    pub hex: String,
}

/// One header of a frame, or its payload.
#[derive(Debug, Clone, Serialize)]
pub struct LayerReport {
    /// Name of the layer.
    pub name: String,
    /// Offset in the frame.
    pub offset: usize,
    /// Length.
    pub len: usize,
    /// Its fields with name and value, in order.
    pub fields: Vec<(String, String)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_none_one_and_more() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![3.0]), Some(3.0));
        assert_eq!(median(vec![9.0, 1.0, 5.0]), Some(5.0));
    }
}
