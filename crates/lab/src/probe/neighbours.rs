//! Reads a pod's neighbour table.

use std::net::IpAddr;

use anyhow::Context;
use hostnet::netlink::Netlink;
use wire::Mac;

use crate::layout::{BRIDGE, IFNAME};
use crate::report::NeighbourReport;
use crate::world::{Pod, World};

/// The entries for other pods, in the order of the pods.
pub fn of(pod: &Pod, world: &World) -> anyhow::Result<Vec<NeighbourReport>> {
    let mut netlink = Netlink::open_in(&pod.netns)?;
    let link = netlink
        .link(IFNAME)?
        .with_context(|| format!("{} has no {IFNAME}", pod.layout.name))?;
    let table: Vec<_> = netlink.neighbours(link.index)?;
    // The kernel answers for pods of other nodes to which it has a route.
    let mut of_node = Netlink::open_in(&world.node_of(pod).netns)?;
    let bridge = of_node.link(BRIDGE)?.map(|bridge| bridge.mac);
    Ok(world
        .pods
        .iter()
        .filter_map(|other| {
            let address: IpAddr = other.address.addr();
            let entry = table.iter().find(|entry| entry.address == address)?;
            let mac = Some(entry.mac).filter(|mac| *mac != Mac::ZERO)?;
            Some(NeighbourReport {
                pod: pod.layout.name.clone(),
                neighbour: other.layout.name.clone(),
                address,
                mac,
                is_own: mac == other.mac,
                is_routed: Some(mac) == bridge,
            })
        })
        .collect())
}

/// The MTU of a pod's interface.
pub fn mtu(pod: &Pod) -> anyhow::Result<u16> {
    let mut netlink = Netlink::open_in(&pod.netns)?;
    let link = netlink
        .link(IFNAME)?
        .with_context(|| format!("{} has no {IFNAME}", pod.layout.name))?;
    Ok(u16::try_from(link.mtu).unwrap_or(u16::MAX))
}
