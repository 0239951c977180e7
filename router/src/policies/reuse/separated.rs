//! The addresses that a reused one is kept from.
//!
//! A node that lags may have started pods of which this one has not heard. So the whole range is
//! closed, except what is known to be on other nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use wire::{OwnedRange, Owner, PeerId};

use crate::inventory::Snapshot;

/// Longer lists would delay the pod's start, so it is then kept to its own node.
const MAX_NETWORKS: usize = 4096;

/// Addresses between which no packet may pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Separated {
    /// Those of this node's pods.
    pub reused: BTreeSet<IpAddr>,
    /// Those that may be on a node that has not caught up.
    pub closed: BTreeSet<IpNet>,
    /// The exceptions from `closed`.
    pub open: BTreeSet<IpNet>,
}

impl Separated {
    /// Keeps these addresses from the `unaware` nodes. `owned` has the ranges of the reachable ones.
    pub(super) fn new(
        reused: BTreeSet<IpAddr>,
        unaware: &BTreeSet<PeerId>,
        inventory: &Snapshot,
        owned: &[OwnedRange],
    ) -> Self {
        let ranges = inventory.ranges();
        let network = |address: &IpAddr| IpNet::from(*address);
        // A node forwards what it gets at a published port.
        let of_unaware = unaware.iter().filter_map(|id| inventory.peer(*id));
        let of_unaware = of_unaware.flat_map(|peer| peer.all_addresses());
        let outside = of_unaware.filter(|address| !ranges.contains(**address));
        let closed = within_limit(ranges.networks().chain(outside.map(network)));

        let peer = |range: &OwnedRange| match range.owner {
            Owner::Me => None,
            Owner::Peer(id) => Some(id),
        };
        let is_aware = |range: &&OwnedRange| peer(range).is_none_or(|id| !unaware.contains(&id));
        let aware = owned.iter().filter(is_aware);
        let aware = aware.flat_map(|range| ranges.covering(range.first, range.last));
        let reachable: BTreeSet<_> = owned.iter().filter_map(peer).collect();
        let away = inventory.peers();
        let away = away.filter(|(id, _)| !unaware.contains(id) && !reachable.contains(id));
        let away = away.flat_map(|(_, peer)| peer.all_addresses());
        let elsewhere = within_limit(aware.chain(away.map(network)));

        let everything = [Ipv4Net::default().into(), Ipv6Net::default().into()];
        let (closed, mut open) = closed
            .zip(elsewhere)
            .unwrap_or_else(|| (everything.into(), BTreeSet::new()));
        open.extend(inventory.own_addresses().map(network));
        Self {
            reused,
            closed,
            open,
        }
    }
}

fn within_limit(networks: impl Iterator<Item = IpNet>) -> Option<BTreeSet<IpNet>> {
    let all = Vec::from_iter(networks.take(MAX_NETWORKS + 1));
    (all.len() <= MAX_NETWORKS).then(|| all.into_iter().collect())
}
