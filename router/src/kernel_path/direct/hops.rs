//! Finds the next hop by which the kernel can send one family's packets to each peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hostnet::errors::ResultExt as _;
use hostnet::kernel::Feature;
use hostnet::sysctl;
use node::Node;
use node::kernel_path::Reason;
use node::kernel_path::direct::{Gateway, Gateways, HostState};
use wire::{NextHop, PeerId};

use crate::kernel_path::Handles;
use crate::kernel_path::routes::KernelRoutes;
use crate::rules::IpFamily;
use crate::rules::installed_tables::lacks_bridge_tables;

/// Most addresses of a peer that are tried as the gateway of IPv6.
const CANDIDATES: usize = 8;

/// Links' addresses on the underlay, each with the IPv6 addresses of its peer.
pub(super) type Underlays = BTreeMap<IpAddr, Vec<IpAddr>>;

/// The IPv6 addresses that a peer has outside the overlay.
pub(super) fn candidates(handles: &Handles, id: PeerId) -> Vec<IpAddr> {
    let inventory = handles.inventory.snapshot();
    let own = inventory.peer(id).into_iter();
    let own = own.flat_map(|peer| &peer.addresses[0]).copied();
    own.filter(IpAddr::is_ipv6).take(CANDIDATES).collect()
}

/// Asks the kernel how it reaches these addresses. Also returns the gateways that have another MAC
/// address than before.
pub(super) fn look_up(
    routes: &mut KernelRoutes,
    bridge: &str,
    family: IpFamily,
    asked: Underlays,
) -> (Gateways, Vec<IpAddr>) {
    let forwarding = match family {
        IpFamily::V4 => sysctl::interface(sysctl::Family::V4, bridge, "forwarding"),
        IpFamily::V6 => sysctl::interface(sysctl::Family::V6, "all", "forwarding"),
    };
    let is_router = sysctl::read(&forwarding).is_ok_and(|value| value != "0");
    let found = asked.into_iter().map(|(address, candidates)| {
        let hop = match routes.gateway(address) {
            _ if !is_router => Err(Reason::Host("this machine does not forward packets".into())),
            Ok(Some((_, Some(router)))) => Err(Reason::OtherSubnet(router)),
            Ok(Some((gateway, None))) => direct(routes, family, gateway, &candidates),
            Ok(None) => Err(Reason::NoRoute(address)),
            Err(error) => Err(Reason::Host(format!("{error:#}"))),
        };
        (address, hop)
    });
    let found: BTreeMap<_, _> = found.collect();
    let gateways = found.values().flatten();
    let neighbours = gateways.map(|gateway| (gateway.interface, gateway.address));
    let moved = routes.read_neighbours(&neighbours.collect::<BTreeSet<_>>());
    (found, moved.unwrap_or_default())
}

/// A remote pod's ARP request arrives on the bridge, but the route back is the direct one. With a
/// strict filter, the node would not answer.
pub(super) fn loosen_rp_filter(bridge: &str) {
    let loosened = sysctl::has_strict_rp_filter(bridge)
        .and_then(|is_strict| Ok(is_strict && sysctl::write(&sysctl::rp_filter(bridge), "2")?));
    if let Err(error) = loosened {
        tracing::debug!(%error, "cannot loosen the reverse path filter");
    }
}

/// The next hop to a peer on this node's link. IPv4 can have a gateway of either family. IPv6 needs
/// one of its own, on the same interface.
fn direct(
    routes: &mut KernelRoutes,
    family: IpFamily,
    link: Gateway,
    candidates: &[IpAddr],
) -> Result<Gateway, Reason> {
    if family == IpFamily::V4 || link.address.is_ipv6() {
        return Ok(link);
    }
    let found = candidates.iter().find_map(|address| {
        let (gateway, router) = routes
            .gateway(*address)
            .or_warn("cannot look up a route")??;
        (router.is_none() && gateway.interface == link.interface).then_some(gateway)
    });
    found.ok_or(Reason::NoCommonIpv6Subnet)
}

/// Collects the settings, and what the address plan and the inventory say.
pub(super) fn host_state(handles: &Handles) -> HostState {
    let settings = &handles.settings;
    let lacks = || format!("the kernel lacks {}", Feature::BridgeTables.names());
    let mut host = HostState {
        is_direct: settings.datapath == Some(NextHop::Direct),
        is_encryption_off: settings.encryption == Some(false),
        has_rules: handles.has_rules(),
        unsupported: lacks_bridge_tables().then(lacks),
        ipv6_range: settings.ranges.embedded(),
        ..HostState::default()
    };
    for range in handles.node.owners().borrow().iter() {
        if range.is_block {
            let both = settings.ranges.covering(range.first, range.last);
            host.blocks.entry(range.owner).or_default().extend(both);
        } else {
            let both = |end: IpAddr| {
                settings
                    .ranges
                    .counterparts(end.into())
                    .map(|net| net.addr())
            };
            host.released
                .extend(both(range.first).zip(both(range.last)));
        }
    }
    if let Some(range) = host.ipv6_range {
        for (id, peer) in handles.inventory.snapshot().peers() {
            let [_, of_bridge] = &peer.addresses;
            if !of_bridge.is_empty() {
                let has_range = of_bridge.iter().any(|address| range.contains(address));
                host.has_ipv6_range.insert(id, has_range);
            }
        }
    }
    host
}

/// Adds the blocks of removed nodes. A restarted router never sees these peers leave.
pub(super) async fn add_removed_blocks(handles: &Handles, host: &mut HostState) {
    let read = |node: &Node, _| Some(node.addresses()?.removed_blocks());
    for block in handles.node.read(read).await.flatten().unwrap_or_default() {
        let both = handles.settings.ranges.counterparts(block);
        host.released
            .extend(both.map(|net| (net.network(), net.broadcast())));
    }
}
