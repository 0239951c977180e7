//! Leaves out the rules of policies that are too large.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use super::{Owners, TooLarge};
use crate::cluster::{Cluster, Pod};
use crate::judge::Reason;
use crate::rules::{Action, ClusterPolicy, NetworkPolicy, Rule};
use crate::tables::Tables;

/// The most work for the tables of a node: that for about 40,000 separate address blocks. A debug
/// build brings these to the kernel within two seconds.
pub(super) const LIMIT: usize = 12_000_000;

/// The most work for each block or port, whatever the shape of the policies. A test checks it.
pub(crate) const WORK_FOR_EACH: usize = 400;

/// The policies that are closed because the tables would be too large.
#[derive(Clone, Debug, Default)]
pub struct Closed {
    names: BTreeSet<String>,
    /// The sizes of all policies when the last tables were computed.
    sizes: BTreeMap<String, usize>,
}

/// A policy, by its index in the cluster's list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Policy {
    Network(usize),
    Cluster(usize),
}

impl Closed {
    /// The names of the policies, the largest first.
    pub fn names(&self) -> Vec<&str> {
        let mut names: Vec<_> = self.names.iter().map(String::as_str).collect();
        names.sort_by_key(|name| Reverse(self.sizes.get(*name)));
        names
    }

    /// Closes the policies in a cluster.
    pub fn apply(&self, cluster: &mut Cluster) {
        if self.names.is_empty() {
            return;
        }
        for policy in cluster.policies() {
            if self.names.contains(&cluster.name(policy)) {
                cluster.close(policy);
            }
        }
    }

    /// Whether a connection is denied because one of the policies is closed.
    pub fn denies(&self, reason: &Reason<'_>) -> bool {
        match reason {
            Reason::Isolated(policies) => {
                let mut names = policies.iter().map(|policy| network_name(policy));
                names.any(|name| self.names.contains(&name))
            }
            Reason::ClusterPolicy { policy, .. } => self.names.contains(&cluster_name(policy)),
            _ => false,
        }
    }

    /// Opens all policies if one is smaller or gone, or its last pod on this node. Then the others
    /// may fit.
    fn update(&mut self, cluster: &Cluster, node: &str) {
        let policies = cluster.by_size(node).into_iter();
        let sizes = policies.map(|(size, policy)| (cluster.name(policy), size));
        let previous = mem::replace(&mut self.sizes, sizes.collect());
        let mut last = previous.iter();
        if last.any(|(name, size)| self.sizes.get(name).unwrap_or(&0) < size) {
            self.names.clear();
        }
    }
}

impl Cluster {
    /// The tables that enforce the policies on the pods of this node. If they are too large, closes
    /// the largest policies.
    ///
    /// A closed NetworkPolicy still isolates its pods, but has no rules. A closed
    /// ClusterNetworkPolicy accepts nothing, and denies everything if it has a rule that does not
    /// accept.
    ///
    /// `closed` is that of the last call. The search begins there, because pods come and go more
    /// often than policies.
    pub fn compile_or_close(&mut self, node: &str, closed: &mut Closed) -> Tables {
        self.close_beyond(LIMIT, node, closed)
    }

    pub(crate) fn close_beyond(&mut self, limit: usize, node: &str, closed: &mut Closed) -> Tables {
        let open = self.clone();
        self.close_for(&open.owners(), limit, node, closed)
    }

    pub(super) fn close_for(
        &mut self,
        owners: &Owners<'_>,
        limit: usize,
        node: &str,
        closed: &mut Closed,
    ) -> Tables {
        let compile = |cluster: &Self| cluster.compile_for(owners, node, limit);
        let tables = self.close_until(compile, limit / WORK_FOR_EACH, node, closed);
        // The policies that are left are small.
        let tables = tables.or_else(|TooLarge| self.compile_for(owners, node, usize::MAX));
        tables.expect("there is no limit")
    }

    /// Closes policies until `compile` succeeds, or only `fitting` blocks and ports are left. Then
    /// the number of pods causes the work, and they cannot be left out. Calls `compile` at most
    /// three times.
    pub(crate) fn close_until(
        &mut self,
        compile: impl Fn(&Self) -> Result<Tables, TooLarge>,
        fitting: usize,
        node: &str,
        closed: &mut Closed,
    ) -> Result<Tables, TooLarge> {
        if !closed.names.is_empty() {
            closed.update(self, node);
            closed.apply(self);
        }
        if let Ok(tables) = compile(self) {
            return Ok(tables);
        }
        if closed.names.is_empty() {
            closed.update(self, node);
        }
        let by_size = self.by_size(node);
        let mut size: usize = by_size.iter().map(|(size, _)| size).sum();
        if size <= fitting {
            return Err(TooLarge);
        }
        let mut open = by_size.into_iter();
        let mut close = |cluster: &mut Self, policy| {
            closed.names.insert(cluster.name(policy));
            cluster.close(policy);
        };
        // Usually one policy is too large, so the search begins there.
        for most in [size.saturating_sub(1), fitting] {
            while size > most
                && let Some((part, policy)) = open.next()
            {
                close(self, policy);
                size -= part;
            }
            if let Ok(tables) = compile(self) {
                return Ok(tables);
            }
        }
        Err(TooLarge)
    }

    fn policies(&self) -> Vec<Policy> {
        let network = (0..self.network_policies.len()).map(Policy::Network);
        let cluster = (0..self.cluster_policies.len()).map(Policy::Cluster);
        network.chain(cluster).collect()
    }

    /// The policies with rules that apply to pods of the node, the largest first.
    fn by_size(&self, node: &str) -> Vec<(usize, Policy)> {
        let own: Vec<_> = self.pods.iter().filter(|pod| *pod.node == *node).collect();
        let selects = |policy, pod: &Pod| match policy {
            Policy::Network(index) => {
                let policy = &self.network_policies[index];
                pod.namespace == policy.namespace && policy.pods.matches(&pod.labels)
            }
            Policy::Cluster(index) => self.selects(&self.cluster_policies[index].subject, pod),
        };
        let mut policies: Vec<_> = self
            .policies()
            .into_iter()
            .map(|policy| (self.size(policy), policy))
            .filter(|(size, policy)| *size > 0 && own.iter().any(|pod| selects(*policy, pod)))
            .collect();
        policies.sort_by_cached_key(|(size, policy)| (Reverse(*size), self.name(*policy)));
        policies
    }

    /// The number of blocks and ports in a policy, roughly.
    fn size(&self, policy: Policy) -> usize {
        let size = |rule: &Rule| {
            let peers = rule.networks().count().max(rule.peers.len());
            peers.max(1) * rule.ports.len().max(1)
        };
        match policy {
            Policy::Network(index) => {
                let policy = &self.network_policies[index];
                let rules = policy.ingress.iter().chain(&policy.egress).flatten();
                rules.map(size).sum()
            }
            Policy::Cluster(index) => {
                let policy = &self.cluster_policies[index];
                let rules = policy.ingress.iter().chain(&policy.egress);
                rules.map(|rule| size(&rule.rule)).sum()
            }
        }
    }

    fn name(&self, policy: Policy) -> String {
        match policy {
            Policy::Network(index) => network_name(&self.network_policies[index]),
            Policy::Cluster(index) => cluster_name(&self.cluster_policies[index]),
        }
    }

    fn close(&mut self, policy: Policy) {
        match policy {
            Policy::Network(index) => {
                let policy = &mut self.network_policies[index];
                let rules = [&mut policy.ingress, &mut policy.egress];
                rules.into_iter().flatten().for_each(Vec::clear);
            }
            Policy::Cluster(index) => {
                let policy = &mut self.cluster_policies[index];
                for rules in [&mut policy.ingress, &mut policy.egress] {
                    rules.retain(|rule| rule.action != Action::Accept);
                    rules.truncate(1);
                    for rule in rules {
                        (rule.action, rule.rule) = (Action::Deny, Rule::default());
                    }
                }
            }
        }
    }
}

fn network_name(policy: &NetworkPolicy) -> String {
    format!("NetworkPolicy {}/{}", policy.namespace, policy.name)
}

fn cluster_name(policy: &ClusterPolicy) -> String {
    format!("{} {}", policy.kind, policy.name)
}
