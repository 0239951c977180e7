//! Chooses weft's range beside the old network, and the `clusterCIDR` that covers both.

use std::iter::successors;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::host::overlap::offered_ranges;

/// The addresses that the cluster uses.
#[derive(Debug, Default)]
pub(super) struct AddressSpace {
    /// The old network's ranges.
    pub(super) old: Vec<IpNet>,
    /// The parts of them where old pods are, or may start.
    pub(super) pods: Vec<IpNet>,
    pub(super) nodes: Vec<IpNet>,
    pub(super) services: Vec<IpNet>,
    /// kube-proxy's `clusterCIDR`.
    pub(super) cluster: Vec<IpNet>,
}

pub(super) fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

/// Those of the same family as `like`.
pub(super) fn of_family(all: &[IpNet], like: IpNet) -> impl Iterator<Item = IpNet> + Clone {
    all.iter()
        .copied()
        .filter(move |one| one.max_prefix_len() == like.max_prefix_len())
}

fn is_private(range: &IpNet) -> bool {
    let is_private = |address| match address {
        // RFC 6598 adds 100.64.0.0/10.
        IpAddr::V4(v4) => v4.is_private() || matches!(v4.octets(), [100, 64..128, ..]),
        IpAddr::V6(v6) => v6.is_unique_local(),
    };
    is_private(range.network()) && is_private(range.broadcast())
}

/// The parts of a network with a prefix that is longer by `bits`, the highest first.
fn parts(network: IpNet, bits: u8) -> impl Iterator<Item = IpNet> {
    Vec::from_iter(
        network
            .subnets(network.prefix_len() + bits)
            .into_iter()
            .flatten(),
    )
    .into_iter()
    .rev()
}

impl AddressSpace {
    /// What keeps weft from using this range.
    pub(super) fn conflict(&self, range: IpNet) -> Option<String> {
        let users = [
            ("old pods", &self.pods),
            ("a node", &self.nodes),
            ("Services", &self.services),
        ];
        users.into_iter().find_map(|(user, used)| {
            let used = used.iter().find(|used| overlap(used, &range))?;
            Some(format!("{range} overlaps {used} of {user}"))
        })
    }

    /// The free ranges of an old range's family, those that need the fewest changes first: a half of
    /// `clusterCIDR`, a neighbour of the old range, and any other.
    pub(super) fn candidates(&self, old: IpNet) -> impl Iterator<Item = IpNet> {
        let inside = of_family(&self.cluster, old).flat_map(|cidr| parts(cidr, 1));
        let wider = successors(old.supernet(), IpNet::supernet)
            .take(4)
            .filter(is_private);
        let neighbours = wider.flat_map(|wider| parts(wider, 1));
        let others = offered_ranges().filter(move |_| old.addr().is_ipv4());
        let outside = neighbours
            .chain(others)
            .filter(|range| !self.old.iter().any(|old| overlap(old, range)));
        inside
            .chain(outside)
            .filter(|range| self.conflict(*range).is_none())
    }

    /// The Nodes that can join before Kubernetes gives one a `podCIDR` in this range. `None` if it
    /// never does.
    pub(super) fn free_pod_cidrs(&self, range: IpNet) -> Option<u128> {
        self.old.iter().find(|old| old.contains(&range))?;
        let last = of_family(&self.pods, range).max()?;
        let number = |network: IpNet| {
            let bits = match network.network() {
                IpAddr::V4(v4) => v4.to_bits().into(),
                IpAddr::V6(v6) => v6.to_bits(),
            };
            bits.unbounded_shr((last.max_prefix_len() - last.prefix_len()).into())
        };
        Some(number(range).saturating_sub(number(last)).saturating_sub(1))
    }

    /// The `clusterCIDR` while both networks run. Empty if one that covers both would also cover nodes
    /// or public addresses, which kube-proxy would then take for pods.
    pub(super) fn cluster_cidr(&self, ranges: &[IpNet]) -> Vec<IpNet> {
        let widened = self.cluster.iter().map(|&cidr| {
            let pods = of_family(ranges, cidr).chain(of_family(&self.old, cidr));
            let mut wider = successors(Some(cidr), IpNet::supernet);
            let wider = wider.find(|wider| pods.clone().all(|range| wider.contains(&range)))?;
            let has_only_pods =
                is_private(&wider) && !self.nodes.iter().any(|node| wider.contains(node));
            (wider == cidr || has_only_pods).then_some(wider)
        });
        widened.collect::<Option<_>>().unwrap_or_default()
    }
}
