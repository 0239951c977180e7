//! What the settings, the mesh and the links say about each peer's VXLAN device.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh::PeerView;
use node::kernel_path::vxlan::{Eligibility, Vtep};
use wire::{Encapsulation, Link, PeerId, PeerName, Trouble};

use crate::driver::{LinkedPeers, reports};
use crate::kernel_path::Handles;
use crate::kernel_path::{ENCRYPTED, NO_RULES};
use crate::rules::IpFamily;

type Known = BTreeMap<PeerId, (PeerName, Eligibility)>;
/// Why this node's devices cannot be used, by the family of the underlay, and their MTU.
type Devices<'a> = (&'a [Option<String>; 2], u16);

/// The access to each peer of the mesh, and to those whose link has outlasted a reload.
pub(super) fn of_peers(
    handles: &Handles,
    view: &LinkedPeers,
    device: Option<Devices<'_>>,
) -> Known {
    let has_rules = !handles.conditions.has(Trouble::PacketRules, "");
    let links = &view.links;
    let linked = links.iter().map(|(id, (name, _))| (*id, (name, None)));
    let mut peers: BTreeMap<_, _> = linked.collect();
    peers.extend(
        view.peers
            .iter()
            .map(|peer| (peer.id, (&peer.name, Some(peer)))),
    );
    let known = peers.into_iter().map(|(id, (name, peer))| {
        let access = match (device, links.get(&id).map(|(_, link)| link)) {
            (None, _) if handles.settings.datapath.is_none() => {
                Eligibility::Forbidden("--datapath is userspace".to_owned())
            }
            (None, _) => Eligibility::Forbidden(ENCRYPTED.to_owned()),
            _ if !has_rules => Eligibility::Forbidden(NO_RULES.to_owned()),
            (Some(device), link) => match of_peer(handles, name, peer, link, device) {
                Eligibility::NoLink if view.unprobed.contains(&id) => Eligibility::LinkUnprobed,
                access => access,
            },
        };
        (id, (name.clone(), access))
    });
    known.collect()
}

fn of_peer(
    handles: &Handles,
    name: &PeerName,
    peer: Option<&PeerView>,
    link: Option<&Link>,
    (faults, mtu): Devices<'_>,
) -> Eligibility {
    let port = handles.settings.kernel_vxlan_port();
    let is_sealed = link.is_some_and(|link| !link.protection.allows_clear(link.endpoint.ip()));
    // The entry of a peer that is away may be older than its device.
    if let Some(peer) = peer
        && peer.kernel_port != port
        && (peer.hops.is_some() || link.is_some())
    {
        return Eligibility::Forbidden(match peer.kernel_port {
            0 if is_sealed => ENCRYPTED.to_owned(),
            0 => format!("{name} has --datapath userspace, or an earlier release"),
            other => format!("{name} has UDP port {other} for it, and this node {port}"),
        });
    }
    let Some(link) = link else {
        return Eligibility::NoLink;
    };
    let address = link.endpoint.ip();
    if let Some(fault) = &faults[IpFamily::of(address) as usize] {
        return Eligibility::Forbidden(fault.clone());
    }
    let narrow = || format!("the link's MTU is {}, and that of pods {mtu}", link.mtu);
    // The peer's device answers requests that are too large for its pods.
    let has_smaller_pods = peer.and_then(|peer| peer.mtu).is_some_and(|its| its < mtu);
    if has_smaller_pods && link.mtu < mtu && !is_sealed {
        return Eligibility::Forbidden(narrow());
    }
    Eligibility::KeepOnly(match link.encapsulation {
        _ if link.relay.is_some() => format!("{name} is only reached through a relay"),
        _ if is_sealed => ENCRYPTED.to_owned(),
        Encapsulation::Sleeve => format!("VXLAN does not reach the router of {name}"),
        // The router splits larger packets, which the device cannot.
        Encapsulation::Vxlan if link.mtu < mtu => narrow(),
        Encapsulation::Vxlan => {
            let sources = link.sources.iter().map(|source| source.to_canonical());
            let sources = sources.filter(|source| link.protection.allows_clear(*source));
            return Eligibility::Allowed(Vtep {
                router: link.endpoint,
                sources: Arc::new(sources.chain([address]).collect()),
            });
        }
    })
}

/// Names the peers. After a start, the mesh does not know those whose router is stopped.
pub(super) fn named<'a>(
    handles: &Handles,
    peers: impl Iterator<Item = (PeerId, Option<&'a PeerName>)>,
) -> Vec<(PeerId, PeerName)> {
    let announced = |id| {
        let inventory = handles.inventory.snapshot();
        Some((id, inventory.peer(id)?.name.clone()))
    };
    let named = |(id, name): (_, Option<&PeerName>)| match name {
        Some(name) => Some((id, name.clone())),
        None => announced(id),
    };
    peers.filter_map(named).collect()
}

/// The access to peers in use without a link, as far as it adds to what is `known`.
pub(super) async fn of_unlinked(
    handles: &Handles,
    unlinked: Vec<(PeerId, PeerName)>,
    known: &Known,
) -> Known {
    if unlinked.is_empty() {
        return Known::new();
    }
    let Ok(pool) = reports::allocations(&handles.node).await else {
        return Known::new();
    };
    let access = |(id, name): (PeerId, PeerName)| {
        let listed = pool.peers.iter().filter(|peer| peer.name == name);
        // A pool that is not ready may not know all nodes yet.
        let access = match listed.map(|peer| peer.gone).min().unwrap_or(pool.ready) {
            true => Eligibility::Forbidden("it is no member of the network".to_owned()),
            false if known.contains_key(&id) => return None,
            false => Eligibility::NoLink,
        };
        Some((id, (name, access)))
    };
    unlinked.into_iter().filter_map(access).collect()
}
