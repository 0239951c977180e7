//! The addresses under which this node lets pods leave.

use std::net::IpAddr;

use hostnet::{Netlink, NetlinkError};
use ipnet::IpNet;

use super::demand::Bindings;
use crate::inventory::EgressOffer;
use crate::rules::probes::beyond;

/// Most addresses that a node announces.
pub(super) const MAX_OFFERED: usize = 252;

/// Says for each address whether a running interface leads to a destination of its Namespaces.
pub(super) fn check(
    netlink: &mut Netlink,
    addresses: &[IpAddr],
    bindings: &Bindings,
) -> Result<EgressOffer, NetlinkError> {
    let mut offer = EgressOffer::new();
    for &address in addresses {
        let hosts = destinations(address, bindings);
        let mut works = hosts.is_empty();
        for host in hosts {
            works = works || has_uplink(netlink, host)?;
        }
        offer.insert(address, works);
    }
    Ok(offer)
}

/// A host in each network to which pods leave under this address.
fn destinations(source: IpAddr, bindings: &Bindings) -> Vec<IpAddr> {
    let anywhere = beyond(source.is_ipv4());
    let host = |network: &IpNet| match network.contains(&anywhere) {
        true => anywhere,
        false => network.hosts().nth(1).unwrap_or(network.addr()),
    };
    let valid = bindings.values().flatten();
    let mut hosts = Vec::new();
    for binding in valid.filter(|one| one.sources.contains(&source)) {
        hosts.extend(binding.destinations.iter().map(host));
        hosts.extend(binding.destinations.is_empty().then_some(anywhere));
    }
    hosts.retain(|host| host.is_ipv4() == source.is_ipv4());
    hosts
}

fn has_uplink(netlink: &mut Netlink, host: IpAddr) -> Result<bool, NetlinkError> {
    let Some(route) = netlink.route_to(host)? else {
        return Ok(false);
    };
    let link = netlink.link_by_index(route.oif)?;
    Ok(link.is_some_and(|link| link.running))
}
