//! The addresses under which this node lets pods leave.

use std::net::IpAddr;

use hostnet::{Netlink, NetlinkError};
use ipnet::IpNet;

use super::demand::Bindings;
use crate::inventory::EgressOffer;
use crate::rules::probes::beyond;
use crate::settings::Settings;

/// Most addresses that a node announces. It has no marks for more.
const MAX_OFFERED: usize = 252;

/// This machine's allowed addresses. One works if a running interface leads to a destination of its
/// Namespaces.
pub(super) fn find(
    netlink: &mut Netlink,
    settings: &Settings,
    bindings: &Bindings,
) -> Result<EgressOffer, NetlinkError> {
    let own = netlink.global_addresses(None)?;
    let allowed = own.iter().map(IpNet::addr).filter(|address| {
        let mut allowed = settings.egress_addresses.iter();
        allowed.any(|net| net.contains(address)) && !settings.ranges.contains(*address)
    });
    let mut allowed = Vec::from_iter(allowed.map(|own| (own, destinations(own, bindings))));
    // If there are too many, those in use come first.
    allowed.sort_by_key(|(_, hosts)| hosts.is_empty());
    let mut offer = EgressOffer::new();
    for (address, hosts) in allowed.into_iter().take(MAX_OFFERED) {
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
