//! The pods that have or had an address, reduced to what tells them apart.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use policy::Pod;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::inventory::{Peer, UNHEALTHY};

/// One address of a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Owner {
    pub(super) address: IpAddr,
    /// A digest of its container's ID. For another node's pod, that of the node's name.
    pub(super) container: u64,
    /// A digest of its namespace and labels.
    pub(super) identity: u64,
}

impl Owner {
    /// One for each address of a pod.
    pub(super) fn all(pod: &Pod, container: &str) -> impl Iterator<Item = Self> {
        let short = |bytes: &[u8]| {
            let long = digest(&SHA256, bytes);
            u64::from_be_bytes(long.as_ref().first_chunk().copied().unwrap_or_default())
        };
        let labels = pod.labels.iter().filter(|(key, _)| *key != UNHEALTHY);
        // Strings can always be written as JSON.
        let identity = serde_json::to_vec(&(&pod.namespace, Vec::from_iter(labels)));
        let identity = short(&identity.unwrap_or_default());
        let container = short(container.as_bytes());
        pod.addresses.iter().map(move |&address| Self {
            address,
            container,
            identity,
        })
    }

    /// Those of a peer's pods that have a fixed address.
    pub(super) fn fixed(peer: &Peer, fixed: Option<IpNet>) -> impl Iterator<Item = Self> {
        let is_fixed = move |address| fixed.is_some_and(|fixed| fixed.contains(address));
        let pods = peer.pods.iter();
        let pods = pods.filter(move |pod| pod.addresses.iter().any(is_fixed));
        pods.flat_map(|pod| Self::all(pod, &pod.node))
    }

    /// Whether one of these has its address, and is neither the same pod nor the same to policies.
    pub(super) fn is_replaced(&self, by: &BTreeSet<Self>) -> bool {
        let mut successors = by.range(self.with_digests(0)..=self.with_digests(u64::MAX));
        successors.any(|one| one.container != self.container && one.identity != self.identity)
    }

    /// Leaves one owner for each address, with 0 for each digest in which they differ.
    pub(super) fn merge(all: &BTreeSet<Self>) -> BTreeSet<Self> {
        let common = |one, other| if one == other { one } else { 0 };
        let all = Vec::from_iter(all.iter().copied());
        let by_address = all.chunk_by(|one, next| one.address == next.address);
        let merged = by_address.filter_map(|owners| {
            owners.iter().copied().reduce(|one, other| Self {
                container: common(one.container, other.container),
                identity: common(one.identity, other.identity),
                ..one
            })
        });
        merged.collect()
    }

    const fn with_digests(&self, digest: u64) -> Self {
        Self {
            address: self.address,
            container: digest,
            identity: digest,
        }
    }
}
