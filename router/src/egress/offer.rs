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

/// This machine's allowed addresses. One works if its interface runs, and a running interface leads
/// from it to a destination of its Namespaces. Without a Namespace, this node forwards for nobody.
pub(super) fn find(
    netlink: &mut Netlink,
    settings: &Settings,
    bindings: &Bindings,
) -> Result<EgressOffer, NetlinkError> {
    let own = netlink.indexed_addresses(None)?.into_iter();
    let allowed = own
        .map(|(index, own)| (index, own.addr()))
        .filter(|(_, address)| {
            let mut allowed = settings.egress_addresses.iter();
            allowed.any(|net| net.contains(address)) && !settings.ranges.contains(*address)
        });
    let mut allowed =
        Vec::from_iter(allowed.map(|(index, own)| (index, own, destinations(own, bindings))));
    // If there are too many, those in use come first.
    allowed.sort_by_key(|(.., hosts)| hosts.is_empty());
    let mut offer = EgressOffer::new();
    for (index, address, hosts) in allowed.into_iter().take(MAX_OFFERED) {
        let mut works = false;
        for host in hosts {
            works = works
                || match netlink.route_from(address, host)? {
                    Some(route) => is_running(netlink, route.oif)?,
                    None => false,
                };
        }
        // An interface that is down keeps its IPv4 addresses.
        offer.insert(address, works && is_running(netlink, index)?);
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

fn is_running(netlink: &mut Netlink, index: u32) -> Result<bool, NetlinkError> {
    Ok(netlink
        .link_by_index(index)?
        .is_some_and(|link| link.running))
}
