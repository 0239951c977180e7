//! Where Calico's rules go, so that they apply in the same order.
//!
//! Calico evaluates one list: policies by `order`, with Kubernetes' NetworkPolicies at 1000. If a
//! policy selects a pod and no rule matches, the connection is denied.
//!
//! In Kubernetes, the tier Admin comes before NetworkPolicies, and the tier Baseline applies to
//! pods without any. NetworkPolicies only allow, so other rules that allow can trade places with
//! them.

use super::policy::{Policy, Step};
use crate::rules::{Action, Direction};

/// Where the rules of a policy for one direction go.
#[derive(Default)]
pub(super) struct Placement<'a> {
    /// Rules in the tier Admin.
    pub(super) admin: Vec<&'a Step>,
    /// Rules in a NetworkPolicy, which also denies the rest. `None` if the policy needs none.
    pub(super) network_policy: Option<Vec<&'a Step>>,
    /// Rules in the tier Baseline.
    pub(super) baseline: Vec<&'a Step>,
}

#[derive(PartialEq, Eq)]
enum Place {
    Admin,
    AdminOrNetworkPolicy,
    Baseline,
}

/// Places the rules of all policies, which are in Calico's order.
pub(super) fn place(policies: &[Policy], direction: Direction) -> Vec<Placement<'_>> {
    let overlap = |one: usize, two: usize| one == two || policies[one].overlaps(&policies[two]);
    let steps = steps(policies, direction, overlap);
    let denies = |steps: &[(usize, &Step)], is_late, policy| {
        steps.iter().any(|&(other, step)| {
            step.action == Action::Deny
                && policies[other].is_late() == is_late
                && overlap(other, policy)
        })
    };
    let places = steps.iter().enumerate().map(|(index, &(policy, _))| {
        if denies(&steps[..=index], true, policy) {
            Place::Baseline
        } else if denies(&steps[index..], false, policy) {
            Place::Admin
        } else {
            Place::AdminOrNetworkPolicy
        }
    });
    let placed: Vec<_> = steps.iter().copied().zip(places).collect();

    let mut placements: Vec<_> = policies
        .iter()
        .enumerate()
        .map(|(policy, content)| {
            // The tier Baseline does not apply to pods that a NetworkPolicy selects.
            let needs_baseline = placed.iter().any(|((other, step), place)| {
                *place == Place::Baseline
                    && step.action == Action::Accept
                    && overlap(*other, policy)
            });
            let applies = content.steps(direction).is_some();
            let has_network_policy = applies && content.is_namespaced() && !needs_baseline;
            Placement {
                network_policy: has_network_policy.then(Vec::new),
                ..Placement::default()
            }
        })
        .collect();
    for ((policy, step), place) in placed {
        let placement = &mut placements[policy];
        match (place, &mut placement.network_policy) {
            (Place::AdminOrNetworkPolicy, Some(steps)) => steps.push(step),
            (Place::Admin | Place::AdminOrNetworkPolicy, _) => placement.admin.push(step),
            (Place::Baseline, None) => placement.baseline.push(step),
            // The NetworkPolicy denies what its rules do not allow.
            (Place::Baseline, Some(_)) => {}
        }
    }
    placements
}

/// The rules in Calico's order, each with the index of its policy.
///
/// A last rule that denies everything is left out, because Calico does that anyway. Without it,
/// more rules can trade places.
fn steps(
    policies: &[Policy],
    direction: Direction,
    overlap: impl Fn(usize, usize) -> bool,
) -> Vec<(usize, &Step)> {
    let steps: Vec<_> = policies
        .iter()
        .enumerate()
        .flat_map(|(index, policy)| {
            let steps = policy.steps(direction).into_iter().flatten();
            steps.map(move |step| (index, step))
        })
        .collect();
    let mut kept: Vec<(usize, &Step)> = Vec::new();
    for (policy, step) in steps.into_iter().rev() {
        let denies_all = step.action == Action::Deny && step.rule.matches_all();
        let mut later = kept.iter();
        let is_last =
            !later.any(|&(other, step)| step.action == Action::Accept && overlap(other, policy));
        if !(denies_all && is_last && policies[policy].is_late()) {
            kept.push((policy, step));
        }
    }
    kept.reverse();
    kept
}
