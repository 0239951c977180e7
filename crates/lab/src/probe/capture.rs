//! Captures one frame as it leaves a node.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use crate::decode::{Layer, decode};
use anyhow::Context;
use etherparse::icmpv4::TYPE_ECHO_REQUEST;
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use hostnet::packet::PacketSocket;
use wire::{ethernet, sleeve};

use super::ping::{ICMP_HEADER, IPV4_HEADER, PAYLOAD, Pinger};
use crate::layout::IFNAME;

/// Time limit from the pod's socket to the node's interface.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Number of pings, each of which may be captured.
const ATTEMPTS: u32 = 3;

/// A frame with its layers, outermost first.
#[derive(Debug, Clone)]
pub struct Captured {
    /// The whole frame.
    pub frame: Vec<u8>,
    /// Its layers.
    pub layers: Vec<Layer>,
}

/// Pings `target` from the pod of `pinger`. Returns the echo request as it passed the underlay
/// interface of the pod's node, or `None` if it did not.
pub fn echo_request(
    node: &NetNs,
    pinger: &mut Pinger,
    target: Ipv4Addr,
) -> anyhow::Result<Option<Captured>> {
    let mut netlink = Netlink::open_in(node)?;
    let link = netlink
        .link(IFNAME)?
        .with_context(|| format!("the node has no {IFNAME}"))?;
    let mut capture = node.run(|| PacketSocket::bind(link.index))??;
    for _ in 0..ATTEMPTS {
        pinger.send(target, PAYLOAD)?;
        let end = Instant::now() + TIMEOUT;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            let Some(packet) = capture.recv(left)? else {
                break;
            };
            let layers = layers(packet.bytes);
            if packet.outgoing && is_echo_request(packet.bytes, &layers, target) {
                return Ok(Some(Captured {
                    frame: packet.bytes.to_vec(),
                    layers,
                }));
            }
        }
    }
    Ok(None)
}

/// Decodes a frame with any UDP port for VXLAN, because router and kernel have one each.
fn layers(frame: &[u8]) -> Vec<Layer> {
    let outer = decode(frame, &[]);
    let udp = outer.iter().find(|layer| layer.name == "UDP");
    let port = udp.and_then(|udp| udp.field("destination port")?.parse().ok());
    port.map_or(outer, |port| decode(frame, &[port]))
}

/// Whether the frame contains an echo request to `target`. A sealed one is recognised by its length.
fn is_echo_request(frame: &[u8], layers: &[Layer], target: Ipv4Addr) -> bool {
    if layers.iter().any(|layer| layer.name == "sleeve") {
        let request = ethernet::HEADER_LEN + IPV4_HEADER + ICMP_HEADER + PAYLOAD;
        return layers
            .last()
            .is_some_and(|last| last.name == "data" && last.len == request + sleeve::SEAL_LEN);
    }
    let vxlan = layers.iter().position(|layer| layer.name == "VXLAN");
    let inner = &layers[vxlan.unwrap_or(0)..];
    let to = inner
        .iter()
        .find(|layer| layer.name == "IPv4")
        .and_then(|ip| ip.field("destination"));
    let kind = inner
        .iter()
        .find(|layer| layer.name == "ICMP")
        .and_then(|icmp| frame.get(icmp.offset));
    to == Some(&target.to_string()) && kind == Some(&TYPE_ECHO_REQUEST)
}
