//! Which addresses of other nodes pods reach over the overlay (`--pods-to-nodes`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use wire::PeerId;

use crate::inventory::{Peer, Snapshot};
use crate::settings::PodsToNodes;

/// Whether an address is not routed on the internet. RFC 6598 adds 100.64.0.0/10.
const fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_private() || matches!(v4.octets(), [100, 64..128, ..]),
        IpAddr::V6(v6) => v6.is_unique_local(),
    }
}

/// The peers whose private addresses the underlay misses, because their link does not go straight
/// to one. `links` has the address of each working link, or `None` if that is relayed. A peer
/// without a link stays as it was.
pub(super) fn hidden(
    inventory: &Snapshot,
    links: &BTreeMap<PeerId, Option<IpAddr>>,
    before: &BTreeSet<PeerId>,
) -> BTreeSet<PeerId> {
    let is_hidden = |(id, peer): &(PeerId, &Peer)| {
        let mut private = peer.addresses[0].iter().filter(|own| is_private(**own));
        match links.get(id) {
            Some(link) => {
                private.clone().next().is_some() && private.all(|own| Some(*own) != *link)
            }
            None => before.contains(id),
        }
    };
    inventory
        .peers()
        .filter(is_hidden)
        .map(|(id, _)| id)
        .collect()
}

/// The addresses, each with its node's bridge. `own` are this machine's addresses with their
/// prefixes.
///
/// An address gets no route if two nodes have it. Neither does that of a hidden peer if it is in a
/// network of this machine: two homes often have the same.
pub(super) fn routes(
    inventory: &Snapshot,
    mode: PodsToNodes,
    hidden: &BTreeSet<PeerId>,
    own: &[IpNet],
) -> BTreeMap<IpAddr, IpAddr> {
    if mode == PodsToNodes::Underlay || mode == PodsToNodes::Auto && hidden.is_empty() {
        return BTreeMap::new();
    }
    let ranges = inventory.ranges();
    let mut routes = BTreeMap::new();
    for (id, peer) in inventory.peers() {
        let [outside, bridge] = &peer.addresses;
        for &address in outside {
            let is_wanted = match hidden.contains(&id) && is_private(address) {
                true => !own.iter().any(|network| network.contains(&address)),
                false => mode == PodsToNodes::Overlay,
            };
            let is_foreign = !ranges.contains(address) && own.iter().all(|it| it.addr() != address);
            let is_usable =
                |via: &&IpAddr| via.is_ipv4() == address.is_ipv4() && ranges.contains(**via);
            let via = bridge
                .iter()
                .find(is_usable)
                .filter(|_| is_wanted && is_foreign);
            routes
                .entry(address)
                .and_modify(|twice| *twice = None)
                .or_insert(via);
        }
    }
    let routes = routes.into_iter();
    routes.filter_map(|(to, via)| Some((to, *via?))).collect()
}
