//! Decides at the start whether the node serves IPv6 besides IPv4, and reports nodes and pods with
//! another IPv6 range.

use std::net::IpAddr;

use control::Ranges;
use hostnet::{Netlink, NetlinkError, sysctl};
use wire::Trouble;
use wire::ethernet::IPV6_MIN_MTU;

use crate::api::parts::Parts;
use crate::endpoints::find_pods;
use crate::settings::Settings;

/// Fits the ranges to this machine. A kernel without IPv6 serves IPv4 alone. If the IPv6 range was
/// removed from the settings, it is served for the pods that still have its addresses.
pub(super) fn fit_ranges(settings: &mut Settings) -> Result<(), NetlinkError> {
    if settings.ranges.embedded().is_some() && !sysctl::has_ipv6() {
        settings.ranges = settings.ranges.ring().into();
        settings.lacks_ipv6 = true;
    } else if let Some(ending) = ending(settings)? {
        tracing::info!("serving IPv6 for the pods that still have it");
        settings.ranges = ending;
    }
    Ok(())
}

/// The ranges of the last run, if a pod has a counterpart and new ones get none. Pods can give
/// themselves any address, so the prefix is that of the bridge.
fn ending(settings: &Settings) -> Result<Option<Ranges>, NetlinkError> {
    let mut netlink = Netlink::open()?;
    let Some(bridge) = netlink.link(&settings.bridge)? else {
        return Ok(None);
    };
    let gateways = netlink.addresses(bridge.index)?;
    let mut found = gateways.iter().filter_map(|gateway| {
        let ranges = settings.ranges.ending(gateway.addr())?;
        let mut others = gateways.iter();
        others
            .any(|ring| ranges.counterpart(*ring) == Some(*gateway))
            .then_some(ranges)
    });
    let Some(ranges) = found.next() else {
        return Ok(None);
    };
    let pods = find_pods(&settings.bridge)?;
    let mut addresses = pods.iter().flat_map(|pod| &pod.addresses);
    let is_used = addresses.any(|net| net.addr().is_ipv6() && ranges.contains(net.addr()));
    Ok(is_used.then_some(ranges))
}

/// Raises a condition if pods lack IPv6, have addresses of another IPv6 range, or too small an MTU.
pub(super) async fn check(parts: &Parts) {
    if parts.settings.lacks_ipv6 {
        let message = "the kernel has no IPv6, so pods of this node get IPv4 addresses only: remove \
                       ipv6.disable=1 from its command line, and reboot";
        return parts
            .conditions
            .raise(Trouble::Ipv6Missing, message.to_owned());
    }
    match pods_with_small_mtu(parts).await {
        Some(message) => parts.conditions.raise(Trouble::Ipv6Mtu, message),
        None => parts.conditions.clear(Trouble::Ipv6Mtu),
    }
    let message = match pods_of_other_range(parts) {
        None => peer_of_other_range(parts).await,
        found => found,
    };
    match message {
        Some(message) => parts.conditions.raise(Trouble::Ipv6Range, message),
        None => parts.conditions.clear(Trouble::Ipv6Range),
    }
}

/// Pods from before the MTU was raised for IPv6. Their interface drops larger packets silently.
async fn pods_with_small_mtu(parts: &Parts) -> Option<String> {
    if parts.settings.ranges.embedded().is_none() || parts.facts.mtu != IPV6_MIN_MTU {
        return None;
    }
    let bridge = parts.settings.bridge.clone();
    let pods = tokio::task::spawn_blocking(move || find_pods(&bridge));
    let pods = pods.await.ok()?.ok()?.into_iter();
    let mut narrow = pods.filter(|pod| pod.mtu < IPV6_MIN_MTU.into());
    let first = narrow.next()?;
    Some(format!(
        "container {} has an MTU of {}, and loses packets of {IPV6_MIN_MTU} bytes: recreate this \
         node's pods without IPv6 ({} in all)",
        first.attachment.container_id,
        first.mtu,
        narrow.count() + 1
    ))
}

fn pods_of_other_range(parts: &Parts) -> Option<String> {
    let ranges = parts.settings.ranges;
    let allocated = parts.endpoints.allocated().into_iter();
    let mut lost = allocated.filter(|(_, address)| is_of_other_range(ranges, *address));
    let (pod, address) = lost.next()?;
    Some(format!(
        "{pod} has the address {address}, outside of --range {ranges}: restore the range of such \
         pods ({} on this node), or recreate them",
        lost.count() + 1
    ))
}

async fn peer_of_other_range(parts: &Parts) -> Option<String> {
    let ranges = parts.settings.ranges;
    ranges.of_new_pods().embedded()?;
    let peers = parts.node.peers().await;
    let mut reached = peers.iter().filter(|peer| peer.hops.is_some());
    let (peer, address) = parts.enforcement.read(|policies| {
        reached.find_map(|peer| {
            let [_, gateways] = policies.addresses_of(peer.id)?;
            let other = gateways.iter().find(|at| is_of_other_range(ranges, **at))?;
            Some((&peer.name, *other))
        })
    })?;
    Some(format!(
        "the bridge of {peer} has the address {address}, and this node has --range {ranges}: give \
         all nodes the same range"
    ))
}

/// Whether it is a counterpart with another prefix.
fn is_of_other_range(ranges: Ranges, address: IpAddr) -> bool {
    ranges.is_counterpart(address) && !ranges.contains(address)
}
