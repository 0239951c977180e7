//! Decides at the start whether the node serves IPv6 besides IPv4, and reports nodes and pods with
//! another IPv6 range.

use std::net::IpAddr;
use std::sync::Arc;

use control::Ranges;
use hostnet::errors::ResultExt as _;
use hostnet::{Netlink, NetlinkError, sysctl};
use ipnet::IpNet;
use wire::Trouble;
use wire::ethernet::IPV6_MIN_MTU;

use super::{Endpoints, find_pods};
use crate::inventory::Inventory;
use crate::reconcile::{Findings, Reconciler, Source, found};
use crate::settings::Settings;

/// Fits the ranges to this machine. A kernel without IPv6 serves IPv4 alone. If the IPv6 range was
/// removed from the settings, it is served for the pods that still have its addresses.
pub(crate) fn fit_ranges(settings: &mut Settings) -> Result<(), NetlinkError> {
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

/// Finds pods that lack IPv6, have addresses of another IPv6 range, or too small an MTU.
#[derive(Debug)]
pub(super) struct Ipv6Check {
    pub(super) endpoints: Arc<Endpoints>,
    pub(super) inventory: Inventory,
}

impl Reconciler for Ipv6Check {
    const NAME: &str = "the check of IPv6";
    const SOURCE: Source = Source::Network;

    async fn run(&mut self) -> Findings {
        let endpoints = &self.endpoints;
        if endpoints.settings.lacks_ipv6 {
            let message = "the kernel has no IPv6, so pods of this node get IPv4 addresses only: remove \
                           ipv6.disable=1 from its command line, and reboot";
            return Ok(found([(Trouble::Ipv6Missing, Some(message.to_owned()))]));
        }
        let range = match pods_of_other_range(endpoints) {
            None => peer_of_other_range(endpoints, &self.inventory).await,
            pods => pods,
        };
        let mtu = pods_with_small_mtu(endpoints).await;
        Ok(found([
            (Trouble::Ipv6Mtu, mtu),
            (Trouble::Ipv6Range, range),
        ]))
    }
}

/// Pods from before the MTU was raised for IPv6. Their interface drops larger packets silently.
async fn pods_with_small_mtu(endpoints: &Endpoints) -> Option<String> {
    if endpoints.settings.ranges.embedded().is_none() || endpoints.mtu != IPV6_MIN_MTU {
        return None;
    }
    let bridge = endpoints.settings.bridge.clone();
    let pods = tokio::task::spawn_blocking(move || find_pods(&bridge));
    let pods = pods
        .await
        .ok()?
        .or_warn("cannot list the pods' interfaces")?
        .into_iter();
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

fn pods_of_other_range(endpoints: &Endpoints) -> Option<String> {
    let ranges = endpoints.settings.ranges;
    let attachments = endpoints.attachments.lock();
    let own = attachments.iter().filter(|(_, entry)| !entry.foreign);
    let mut lost = own.filter_map(|(attachment, entry)| {
        let mut addresses = entry.addresses.iter().map(IpNet::addr);
        let address = addresses.find(|address| is_of_other_range(ranges, *address))?;
        Some((entry.pod_of(attachment)?.pod, address))
    });
    let (pod, address) = lost.next()?;
    Some(format!(
        "{pod} has the address {address}, outside of --range {ranges}: restore the range of such \
         pods ({} on this node), or recreate them",
        lost.count() + 1
    ))
}

async fn peer_of_other_range(endpoints: &Endpoints, inventory: &Inventory) -> Option<String> {
    let ranges = endpoints.settings.ranges;
    ranges.of_new_pods().embedded()?;
    let peers = endpoints.node.peers().await;
    let mut reached = peers.iter().filter(|peer| peer.hops.is_some());
    let inventory = inventory.snapshot();
    let (peer, address) = reached.find_map(|peer| {
        let [_, gateways] = &inventory.peer(peer.id)?.addresses;
        let other = gateways.iter().find(|at| is_of_other_range(ranges, **at))?;
        Some((&peer.name, *other))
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
