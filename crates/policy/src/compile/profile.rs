//! What applies to a pod in one direction.

use std::collections::BTreeSet;

use super::rules::{RuleId, Rules, port_names};
use crate::cluster::{Cluster, Pod};
use crate::ports::NamedPort;
use crate::rules::{Action, Direction, Tier};

/// Everything that applies to a pod in one direction. Pods with equal profiles share their
/// verdicts.
#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Profile<'a> {
    pub(super) direction: Direction,
    pub(super) admin: Vec<(Action, RuleId)>,
    /// The rules of the NetworkPolicies that isolate the pod. `None` if there is no such policy.
    pub(super) isolating: Option<BTreeSet<RuleId>>,
    pub(super) baseline: Vec<(Action, RuleId)>,
    /// The pod's ports that rules name, if it is the receiver.
    pub(super) ports: Vec<&'a NamedPort>,
}

impl<'a> Profile<'a> {
    /// `None` if no policy applies to the pod.
    pub(super) fn new(
        cluster: &'a Cluster,
        pod: &'a Pod,
        direction: Direction,
        rules: &mut Rules<'a>,
    ) -> Option<Self> {
        let mut tier = |tier| -> Vec<_> {
            let policies = cluster.tier(tier, pod, direction).into_iter();
            let all = policies.flat_map(|policy| policy.rules(direction));
            all.map(|rule| (rule.action, rules.id(&rule.rule)))
                .collect()
        };
        let (admin, baseline) = (tier(Tier::Admin), tier(Tier::Baseline));
        let mut isolating = None;
        for (_, all) in cluster.isolating(pod, direction) {
            let ids = all.iter().map(|rule| rules.id(rule));
            isolating.get_or_insert_with(BTreeSet::new).extend(ids);
        }
        if admin.is_empty() && isolating.is_none() && baseline.is_empty() {
            return None;
        }
        let mut profile = Self {
            direction,
            admin,
            isolating,
            baseline,
            ports: Vec::new(),
        };
        if direction == Direction::Ingress {
            let names: BTreeSet<_> = profile
                .rules()
                .map(|id| rules.get(id).rule)
                .flat_map(port_names)
                .collect();
            profile.ports = named_ports(pod, &names);
        }
        Some(profile)
    }

    pub(super) fn rules(&self) -> impl Iterator<Item = RuleId> {
        self.tiers().chain(self.isolating.iter().flatten().copied())
    }

    /// The rules of cluster policies.
    pub(super) fn tiers(&self) -> impl Iterator<Item = RuleId> {
        let tiers = self.admin.iter().chain(&self.baseline);
        tiers.map(|(_, rule)| *rule)
    }
}

/// The pod's ports with these names, sorted, so that equal pods have equal lists.
pub(super) fn named_ports<'a>(pod: &'a Pod, names: &BTreeSet<&str>) -> Vec<&'a NamedPort> {
    let mut ports: Vec<_> = pod
        .ports
        .iter()
        .filter(|port| names.contains(port.name.as_str()))
        .collect();
    ports.sort_unstable();
    ports
}
