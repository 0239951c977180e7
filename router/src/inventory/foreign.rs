//! Pods of this node that another network has attached.
//!
//! During a migration, they are announced like weft's own, so that policies select them by label.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use policy::Pod;

use super::{PodDescription, Snapshot};

impl Snapshot {
    /// The ranges of the network that weft is replacing. They may contain weft's.
    pub fn old_ranges(&self) -> &[IpNet] {
        &self.old_ranges
    }

    /// Whether this is an address of that network.
    pub fn is_old(&self, address: &IpAddr) -> bool {
        self.old_ranges.iter().any(|old| old.contains(address)) && !self.ranges.contains(*address)
    }

    /// The unfinished pods that have addresses, but no interface from weft.
    pub fn foreign_pods(&self) -> impl Iterator<Item = (Pod, &PodDescription)> {
        let own = self
            .pods
            .values()
            .map(|own| &own.pod)
            .filter(|pod| self.is_known(pod));
        let names: BTreeSet<_> = own.map(|pod| (&pod.namespace, &pod.name)).collect();
        self.descriptions
            .iter()
            .filter_map(move |((namespace, name), description)| {
                let is_live = !description.has_finished && !description.addresses.is_empty();
                let pod = || Pod {
                    namespace: namespace.clone(),
                    name: name.clone(),
                    node: self.node.as_str().into(),
                    addresses: description.addresses.clone(),
                    labels: Arc::new(description.labels.clone()),
                    ports: description.ports.clone(),
                };
                (is_live && !names.contains(&(namespace, name))).then(|| (pod(), &**description))
            })
    }

    /// Those on the old network, with their addresses there.
    pub fn old_pods(&self) -> impl Iterator<Item = Pod> {
        let foreign = (!self.old_ranges.is_empty()).then(|| self.foreign_pods());
        let pods = foreign.into_iter().flatten().map(|(pod, _)| pod);
        pods.filter_map(|mut pod| {
            pod.addresses.retain(|address| self.is_old(address));
            (!pod.addresses.is_empty()).then_some(pod)
        })
    }

    /// The names of the unfinished pods in the node's own network namespace.
    pub fn host_pods(&self) -> impl Iterator<Item = &str> {
        let pods = self
            .descriptions
            .iter()
            .filter(|(_, pod)| pod.is_on_host && !pod.has_finished);
        pods.map(|((_, name), _)| name.as_str())
    }

    /// Whether the API server has listed this node's pods since the start.
    pub const fn is_listed(&self) -> bool {
        self.is_listed
    }
}
