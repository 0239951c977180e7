//! Finds the next hops by which the kernel can send one family's packets to each peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hostnet::sysctl;
use ipnet::IpNet;
use wire::{Link, NextHop, PeerId, PeerName, Trouble};

use crate::api::parts::Parts;
use crate::kernel_path::paths::{Gateway, HopState};
use crate::kernel_path::routes::KernelRoutes;
use crate::rules::IpFamily;

/// Most addresses of a peer that are tried as the gateway of IPv6.
const CANDIDATES: usize = 8;

/// The state of each [`NextHop`].
pub(super) type Hops = [HopState; 2];

/// Links' addresses on the underlay, each with the IPv6 addresses of its peer.
pub(super) type Underlays = BTreeMap<IpAddr, Vec<IpAddr>>;

fn closed(reason: String) -> Hops {
    [HopState::Closed(reason.clone()), HopState::Closed(reason)]
}

/// The IPv6 addresses that a peer has outside the overlay.
pub(super) fn candidates(parts: &Parts, id: PeerId) -> Vec<IpAddr> {
    parts.enforcement.read(|policies| {
        let own = policies.addresses_of(id).into_iter();
        let own = own.flat_map(|[underlay, _]| underlay).copied();
        own.filter(IpAddr::is_ipv6).take(CANDIDATES).collect()
    })
}

/// Asks the kernel how it reaches these addresses. Also returns the gateways that have another MAC
/// address than before.
pub(super) fn look_up(
    routes: &mut KernelRoutes,
    bridge: &str,
    family: IpFamily,
    asked: Underlays,
) -> (BTreeMap<IpAddr, Hops>, Vec<IpAddr>) {
    let forwarding = match family {
        IpFamily::V4 => sysctl::interface(sysctl::Family::V4, bridge, "forwarding"),
        IpFamily::V6 => sysctl::interface(sysctl::Family::V6, "all", "forwarding"),
    };
    let is_router = sysctl::read(&forwarding).is_ok_and(|value| value != "0");
    let found = asked.into_iter().map(|(address, candidates)| {
        let hops = match routes.gateway(address) {
            _ if !is_router => closed("this machine does not forward packets".to_owned()),
            Ok(Some((gateway, router))) => [
                match router {
                    Some(router) => {
                        HopState::Closed(format!("it is in another subnet, behind {router}"))
                    }
                    None => direct(routes, family, gateway, &candidates),
                },
                match routes.device_fault(IpFamily::of(address)) {
                    Some(fault) => HopState::Closed(fault.to_owned()),
                    None => HopState::Open(gateway),
                },
            ],
            Ok(None) => closed(format!("there is no route to {address}")),
            Err(error) => closed(format!("{error:#}")),
        };
        (address, hops)
    });
    let found: BTreeMap<_, _> = found.collect();
    let neighbours = found.values().filter_map(|hops| match hops {
        [HopState::Open(gateway), _] => Some((gateway.interface, gateway.address)),
        _ => None,
    });
    let moved = routes.read_neighbours(&neighbours.collect::<BTreeSet<_>>());
    (found, moved.unwrap_or_default())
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
        return HopState::Open(link);
    }
    let found = candidates.iter().find_map(|address| {
        let (gateway, router) = routes.gateway(*address).ok()??;
        (router.is_none() && gateway.interface == link.interface).then_some(gateway)
    });
    let none = || HopState::Closed("the nodes have no IPv6 subnet in common".to_owned());
    found.map_or_else(none, HopState::Open)
}

/// The state of each next hop to a peer's part of `network`. `found` is what [`look_up`] said of
/// the link's address.
pub(super) fn of_peer(
    parts: &Parts,
    network: IpNet,
    (id, name, link): (PeerId, &PeerName, &Link),
    found: Option<&Hops>,
) -> Hops {
    let settings = &parts.settings;
    let unknown = || [HopState::Unknown, HopState::Unknown];
    if !link.protection.allows_clear(link.endpoint.ip()) {
        return [HopState::Sealed, HopState::Sealed];
    }
    if link.relay.is_some() {
        return closed(format!("{name} is only reached through a relay"));
    }
    if parts.conditions.message(Trouble::PacketRules).is_some() {
        return closed("the packet rules are not in place".to_owned());
    }
    if network != settings.ranges.ring() {
        match serves(parts, id, network) {
            Some(true) => {}
            Some(false) => return closed(format!("{name} does not have this IPv6 range")),
            None => return unknown(),
        }
    }
    let mut hops = found.cloned().unwrap_or_else(unknown);
    for hop in NextHop::ALL {
        if !settings.next_hops.contains(&hop) {
            let mode = match settings.next_hops.is_empty() {
                true => "userspace",
                false => "vxlan",
            };
            hops[hop as usize] = HopState::Closed(format!("--datapath is {mode}"));
        }
    }
    hops
}

/// Whether a peer's bridge has an address of the network. `None` until it has announced one.
fn serves(parts: &Parts, id: PeerId, network: IpNet) -> Option<bool> {
    parts.enforcement.read(|policies| {
        let [_, gateways] = policies.addresses_of(id)?;
        gateways.first()?;
        Some(gateways.iter().any(|gateway| network.contains(gateway)))
    })
}
