//! Network policies, applied to the pods and nodes of the inventory.
//!
//! [`enforcement`] collects the inputs from [`watch`], [`files`] and [`published`], and has the
//! result enforced by [`keeper`]. All else is pure.

mod compiled;
pub mod enforcement;
pub mod files;
pub(crate) mod follow;
pub mod keeper;
pub mod lookups;
pub(crate) mod manifests;
pub mod published;
pub mod question;
mod records;
pub(crate) mod resolvers;
pub mod reuse;
pub mod rules;
pub(crate) mod sources;
pub mod trial;
mod unread;
mod veth_filters;
pub mod view;
pub mod watch;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use control::PodRef;
use policy::{
    Action, Cluster, ClusterPolicy, NetworkPolicy, Operator, Peer as RulePeer, Requirement,
    Selector,
};
use serde_json::Value;

use crate::inventory::{Inventory, Snapshot, UNKNOWN};
pub use manifests::{Kind, Manifests, Name, parse};

/// The name of the policy that isolates such pods.
const ISOLATES_UNKNOWN: &str = "pod-is-not-known-yet";

/// See the module.
#[derive(Debug)]
pub struct Policies {
    inventory: Inventory,
    /// Namespaces and policies.
    manifests: Manifests,
    /// Grows when they may have changed.
    revision: u64,
    /// Addresses of the range that belong to no pod.
    strangers: BTreeSet<IpAddr>,
    /// See [`unread`].
    unread: BTreeMap<PathBuf, unread::Scope>,
}

impl Policies {
    /// Starts without policies.
    pub fn new(inventory: Inventory) -> Self {
        Self {
            inventory,
            manifests: Manifests::default(),
            revision: 0,
            strangers: BTreeSet::new(),
            unread: BTreeMap::new(),
        }
    }

    /// Continues with the result of [`Snapshot::save`]. Returns false if it cannot be read.
    pub fn restore(&mut self, saved: &[u8], journal: &[u8]) -> bool {
        self.inventory.update(|inventory| {
            let Some(manifests) = inventory.restore(saved, journal) else {
                return false;
            };
            for manifest in manifests {
                self.manifests.restore(manifest);
            }
            true
        })
    }

    /// The manifests for [`Snapshot::save`].
    pub fn saved(&self) -> Vec<Value> {
        self.manifests.saved(|file| !self.unread.contains_key(file))
    }

    /// Whether there is no policy, and no file that may have one.
    pub fn is_empty(&self) -> bool {
        self.manifests.policies() == 0 && self.unread.is_empty()
    }

    /// A file that cannot be read, and may have a policy for this namespace.
    pub fn unread_for(&self, namespace: &str) -> Option<&Path> {
        let found = self.unread.iter().find(|(_, scope)| scope.has(namespace));
        found.map(|(path, _)| path.as_path())
    }

    /// Namespaces and policies.
    pub const fn manifests(&self) -> &Manifests {
        &self.manifests
    }

    /// Grows when the manifests may have changed.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// See [`manifests`](Self::manifests).
    pub const fn manifests_mut(&mut self) -> &mut Manifests {
        self.revision += 1;
        &mut self.manifests
    }

    /// Replaces the addresses of the range that are known to belong to no pod. Returns whether they
    /// have changed.
    pub fn set_strangers(&mut self, strangers: BTreeSet<IpAddr>) -> bool {
        let changed = self.strangers != strangers;
        self.strangers = strangers;
        changed
    }

    /// The pods on this node that are isolated because their labels are not known.
    pub fn unknown_pods(&self) -> Vec<PodRef> {
        let inventory = self.inventory.snapshot();
        let unknown = inventory.undescribed();
        let has_policies = |namespace: &str| {
            let mut policies = self.manifests.network_policies(false);
            self.manifests.cluster_policies(false).next().is_some()
                || policies.any(|policy| policy.namespace == namespace)
        };
        unknown
            .filter(|pod| has_policies(&pod.namespace))
            .cloned()
            .collect()
    }

    /// Everything that verdicts depend on. Policies that are only audited are left out.
    pub fn cluster(&self) -> Cluster {
        self.cluster_of(&self.manifests)
    }

    /// What the verdicts between these addresses depend on.
    pub fn cluster_around(&self, addresses: &BTreeSet<IpAddr>, audited: bool) -> Cluster {
        let inventory = self.inventory.snapshot();
        self.complete(
            inventory.around(addresses),
            &inventory,
            &self.manifests,
            audited,
        )
    }

    fn cluster_of(&self, manifests: &Manifests) -> Cluster {
        let inventory = self.inventory.snapshot();
        self.complete(inventory.cluster(), &inventory, manifests, false)
    }

    /// Adds the policies to pods and nodes of the inventory.
    fn complete(
        &self,
        cluster: Cluster,
        inventory: &Snapshot,
        manifests: &Manifests,
        audited: bool,
    ) -> Cluster {
        let mut network_policies: Vec<NetworkPolicy> =
            manifests.network_policies(audited).cloned().collect();
        let mut cluster_policies: Vec<ClusterPolicy> =
            manifests.cluster_policies(audited).cloned().collect();
        let rules = cluster_policies
            .iter_mut()
            .flat_map(|policy| policy.ingress.iter_mut().chain(&mut policy.egress));
        for rule in rules.filter(|rule| rule.action == Action::Deny) {
            let peers = &mut rule.rule.peers;
            if peers.iter().any(|peer| matches!(peer, RulePeer::Pods(_))) {
                // The labels of a new pod arrive a moment after it starts.
                let old = inventory.old_ranges().iter().copied();
                peers.extend(
                    inventory
                        .ranges()
                        .networks()
                        .chain(old)
                        .map(RulePeer::NewPods),
                );
            }
        }

        let own = cluster.pods.iter().take(inventory.interfaces().len());
        let unknown = own.filter(|pod| pod.labels.contains_key(UNKNOWN));
        let unknown: BTreeSet<_> = unknown.map(|pod| &pod.namespace).collect();
        for namespace in unknown {
            let mut policies = network_policies.iter();
            let is_open =
                |policy: &NetworkPolicy| !namespace.is_empty() && policy.namespace != *namespace;
            let mut unread = self.unread.values();
            let is_unread = unread.any(|scope| namespace.is_empty() || scope.has(namespace));
            if !cluster_policies.is_empty() || !policies.all(is_open) || is_unread {
                network_policies.push(isolates_unknown(namespace));
            }
        }
        Cluster {
            namespaces: manifests.namespaces(),
            strangers: self.strangers.clone(),
            network_policies,
            cluster_policies,
            ..cluster
        }
    }

    /// [`cluster`](Self::cluster) after these manifests are applied, and what is wrong with them.
    pub fn cluster_with(&self, manifests: Vec<(Name, Value)>) -> (Cluster, Vec<String>) {
        let names: BTreeSet<_> = manifests.iter().map(|(name, _)| name.to_string()).collect();
        let all = self.manifests.with(manifests);
        let problems = all.problems().into_iter();
        let problems = problems.filter(|(name, _)| names.contains(name));
        let problems = problems.map(|(name, why)| format!("{name}: {why}"));
        (self.cluster_of(&all), problems.collect())
    }
}

/// Closes pods that are not known yet to all but their node.
fn isolates_unknown(namespace: &str) -> NetworkPolicy {
    let is_unknown = Requirement {
        key: UNKNOWN.to_owned(),
        operator: Operator::Exists,
    };
    NetworkPolicy {
        namespace: namespace.to_owned(),
        name: ISOLATES_UNKNOWN.to_owned(),
        pods: Selector::from_iter([is_unknown]),
        ingress: Some(Vec::new()),
        egress: Some(Vec::new()),
    }
}
