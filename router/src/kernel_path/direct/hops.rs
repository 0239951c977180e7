//! Finds the next hop by which the kernel can send one family's packets to each peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hostnet::errors::ResultExt as _;
use hostnet::kernel::Feature;
use hostnet::sysctl;
use ipnet::IpNet;
use node::kernel_path::direct::Gateway;
use node::kernel_path::direct::HopState::{self, Forbidden};
use wire::{Link, NextHop, PeerId, PeerName, Trouble};

use crate::kernel_path::Handles;
use crate::kernel_path::NO_RULES;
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
) -> (BTreeMap<IpAddr, HopState>, Vec<IpAddr>) {
    let forwarding = match family {
        IpFamily::V4 => sysctl::interface(sysctl::Family::V4, bridge, "forwarding"),
        IpFamily::V6 => sysctl::interface(sysctl::Family::V6, "all", "forwarding"),
    };
    let is_router = sysctl::read(&forwarding).is_ok_and(|value| value != "0");
    let found = asked.into_iter().map(|(address, candidates)| {
        let hop = match routes.gateway(address) {
            _ if !is_router => Forbidden("this machine does not forward packets".to_owned()),
            Ok(Some((_, Some(router)))) => {
                Forbidden(format!("it is in another subnet, behind {router}"))
            }
            Ok(Some((gateway, None))) => direct(routes, family, gateway, &candidates),
            Ok(None) => Forbidden(format!("there is no route to {address}")),
            Err(error) => Forbidden(format!("{error:#}")),
        };
        (address, hop)
    });
    let found: BTreeMap<_, _> = found.collect();
    let neighbours = found.values().filter_map(|hop| match hop {
        HopState::Allowed(gateway) => Some((gateway.interface, gateway.address)),
        _ => None,
    });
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
) -> HopState {
    if family == IpFamily::V4 || link.address.is_ipv6() {
        return HopState::Allowed(link);
    }
    let found = candidates.iter().find_map(|address| {
        let (gateway, router) = routes
            .gateway(*address)
            .or_warn("cannot look up a route")??;
        (router.is_none() && gateway.interface == link.interface).then_some(gateway)
    });
    let none = || Forbidden("the nodes have no IPv6 subnet in common".to_owned());
    found.map_or_else(none, HopState::Allowed)
}

/// The state of the next hop to a peer's part of `network`. `found` is what [`look_up`] said of
/// the link's address.
pub(super) fn of_peer(
    handles: &Handles,
    network: IpNet,
    (id, name, link): (PeerId, &PeerName, &Link),
    found: Option<&HopState>,
) -> HopState {
    let settings = &handles.settings;
    if !link.protection.allows_clear(link.endpoint.ip()) {
        return match settings.encryption {
            Some(false) => HopState::EncryptedForNow,
            _ => HopState::Encrypted,
        };
    }
    if settings.datapath != Some(NextHop::Direct) {
        return Forbidden("--datapath is not direct".to_owned());
    }
    if link.relay.is_some() {
        return Forbidden(format!("{name} is only reached through a relay"));
    }
    if lacks_bridge_tables() {
        return Forbidden(format!(
            "the kernel lacks {}",
            Feature::BridgeTables.names()
        ));
    }
    if handles.conditions.has(Trouble::PacketRules, "") {
        return Forbidden(NO_RULES.to_owned());
    }
    if network != settings.ranges.ring() {
        match serves(handles, id, network) {
            Some(true) => {}
            Some(false) => return Forbidden(format!("{name} does not have this IPv6 range")),
            None => return HopState::Unknown,
        }
    }
    found.cloned().unwrap_or(HopState::Unknown)
}

/// Whether a peer's bridge has an address of the network. `None` until it has announced one.
fn serves(handles: &Handles, id: PeerId, network: IpNet) -> Option<bool> {
    let inventory = handles.inventory.snapshot();
    let [_, gateways] = &inventory.peer(id)?.addresses;
    gateways.first()?;
    Some(gateways.iter().any(|gateway| network.contains(gateway)))
}
