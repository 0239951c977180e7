//! The machine's other networks.

use std::collections::BTreeMap;
use std::env;
use std::net::IpAddr;

use hostnet::link::{Link, LinkKind};
use hostnet::netlink::{Netlink, NetlinkError};

use super::forwarding::is_of_weft;
use super::{Host, PROTOCOL};
use crate::host::overlap::{KnownRoute, Network};
use crate::shared::kubernetes::SERVICE_VARIABLE;

impl Host {
    /// The machine's networks, and the addresses of these peers.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn network(&mut self, peers: &[IpAddr]) -> Result<Network, NetlinkError> {
        let links = self.links()?;
        among(&links, &mut self.netlink, &self.spec.name, peers)
    }

    /// Whether the bridge has pods.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn has_pods(&mut self) -> Result<bool, NetlinkError> {
        let links = self.links()?;
        let bridge = links.iter().find(|link| link.name == self.spec.name);
        let index = bridge.map(|link| link.index);
        let mut ports = links.iter().filter(|link| self.is_pod(link));
        Ok(index.is_some() && ports.any(|link| link.master == index))
    }
}

/// The machine's networks, without the bridge and the pods' interfaces.
///
/// # Errors
/// The kernel does not answer.
pub fn network(
    netlink: &mut Netlink,
    bridge: &str,
    peers: &[IpAddr],
) -> Result<Network, NetlinkError> {
    among(&netlink.links()?, netlink, bridge, peers)
}

fn among(
    links: &[Link],
    netlink: &mut Netlink,
    bridge: &str,
    peers: &[IpAddr],
) -> Result<Network, NetlinkError> {
    let overlay = links.iter().find(|link| link.name == bridge);
    let overlay = overlay.map(|link| link.index);
    let others: BTreeMap<u32, String> = links
        .iter()
        .filter(|link| !is_of_weft(link) || is_other_network(link, bridge))
        .filter(|link| overlay.is_none() || ![Some(link.index), link.master].contains(&overlay))
        .map(|link| (link.index, link.name.clone()))
        .collect();
    let mut addresses = Vec::new();
    for (index, name) in &others {
        let own = netlink.addresses(*index)?;
        addresses.extend(own.iter().map(|net| (net.addr(), name.clone())));
    }
    let routes = netlink.routes(None)?.into_iter();
    // Those to pods of other nodes are part of the overlay.
    let routes = routes.filter(|route| route.protocol != PROTOCOL);
    let routes = routes.filter_map(|route| {
        Some(KnownRoute {
            to: route.dst,
            via: route.gateway,
            interface: match route.oif {
                Some(oif) => others.get(&oif)?.clone(),
                // A route with several next hops.
                None => "several interfaces".to_owned(),
            },
        })
    });
    Ok(Network {
        addresses,
        routes: routes.collect(),
        peers: peers.to_vec(),
        service: env::var(SERVICE_VARIABLE)
            .ok()
            .and_then(|host| host.parse().ok()),
    })
}

/// Whether it is the bridge of another of weft's networks (`--network`).
fn is_other_network(link: &Link, own: &str) -> bool {
    let is_named = |name: &str| name.starts_with("weft-");
    link.kind == Some(LinkKind::Bridge)
        && (is_named(&link.name) || link.name == "weft" && is_named(own))
}
