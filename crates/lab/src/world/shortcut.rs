//! Makes the routers' shortcut ready for traffic.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Instant;

use anyhow::{Context as _, bail, ensure};
use hostnet::tc::Hook;
use hostnet::{LinkKind, NetNs, Netlink, tcx};
use wire::NextHop;

use super::{Node, PATIENCE, SETTLE_POLL, World};
use crate::interrupt::Interrupt;
use crate::layout::IFNAME;
use crate::probe::port;

/// More than a pod has to send until its port gets the shortcut, and a connection until it takes it.
pub const WARM_UP_PACKETS: usize = 136;
/// The port of the service `discard`.
const DISCARD: u16 = 9;

impl World {
    /// Sends packets from all pods, and waits until their ports have the shortcut. Skips nodes on
    /// which it is off.
    ///
    /// # Errors
    /// It is unavailable, or not attached in time.
    pub fn start_shortcut(&self, interrupt: &Interrupt) -> anyhow::Result<()> {
        for pod in &self.pods {
            warm_up(&pod.netns, pod.gateway)?;
        }
        let end = Instant::now() + PATIENCE;
        for node in &self.nodes {
            while !is_ready(node)? {
                let name = &node.layout.name;
                ensure!(
                    Instant::now() < end,
                    "the shortcut does not start on {name}"
                );
                interrupt.sleep(SETTLE_POLL)?;
            }
        }
        Ok(())
    }
}

/// Sends enough packets from a pod for its port to get the shortcut.
///
/// # Errors
/// It has no gateway, or cannot send.
pub fn warm_up(pod: &NetNs, gateway: Option<IpAddr>) -> anyhow::Result<()> {
    let gateway = gateway.context("a pod has no gateway")?;
    let any = match gateway {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = port::udp(pod, (any, 0))?;
    for _ in 0..WARM_UP_PACKETS {
        socket.send_to(&[], (gateway, DISCARD))?;
    }
    Ok(())
}

/// Asks the kernel, because the router may not have seen the newest interfaces.
fn is_ready(node: &Node) -> anyhow::Result<bool> {
    let Ok(status) = node.client().status() else {
        return Ok(false);
    };
    let Some(shortcut) = status.overlay.shortcut else {
        return Ok(true);
    };
    if let Some(reason) = shortcut.reason {
        bail!(
            "the shortcut is unavailable on {}: {reason}",
            node.layout.name
        );
    }
    let paths = status.peers.into_iter().filter_map(|peer| peer.kernel);
    let uses_card = |hop| hop == NextHop::Direct || shortcut.tunnel_reason.is_none();
    let uses_card = paths.filter_map(|path| path.next_hop).any(uses_card);
    let links = Netlink::open_in(&node.netns)?.links()?;
    // Then no interface needs it.
    if !links
        .iter()
        .any(|link| link.kind == Some(LinkKind::Veth) && link.master.is_some())
    {
        return Ok(true);
    }
    for link in links {
        let is_wanted = match link.kind {
            Some(LinkKind::Veth) => link.master.is_some() || uses_card && link.name == IFNAME,
            Some(LinkKind::Vxlan) => true,
            _ => link.name == status.overlay.tap,
        };
        if is_wanted && !has_program(&node.netns, link.index)? {
            return Ok(false);
        }
    }
    Ok(shortcut.interfaces > 0 && shortcut.waiting == 0)
}

/// Whether an interface has a filter or a program of tcx for packets that leave.
///
/// # Errors
/// The kernel does not answer.
pub fn has_program(netns: &NetNs, index: u32) -> anyhow::Result<bool> {
    let by_tcx = netns.run(|| tcx::programs((index, Hook::Egress)))?;
    let filters = Netlink::open_in(netns)?.filters(index, Hook::Egress)?;
    Ok(!filters.is_empty() || by_tcx.is_ok_and(|programs| !programs.is_empty()))
}
