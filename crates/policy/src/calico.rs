//! Translates Calico's policies to Kubernetes' own.
//!
//! What has no equivalent is left out and named in a [`Note`]. The rest has the same effect as in
//! Calico, with the exceptions that `docs/calico-policies.md` lists.

mod expression;
mod fields;
mod object;
mod output;
mod placement;
mod policy;
mod rule;
mod selector;
mod yaml;

use std::borrow::Cow;
use std::fmt;

use output::Output;
use policy::Policy;
use rule::NetworkSet;
use serde_json::{Value, json};

use crate::manifest::ManifestError;
use crate::rules::Direction;

/// What to do about policies for hosts.
const HOSTS: &str = "weft filters only traffic of pods; use a firewall on the hosts";

/// Most policies and rules. Placing them compares each with all others.
const MAX_RULES: usize = 10_000;

/// The result of [`translate`].
#[derive(Clone, Debug)]
pub struct Translation {
    /// NetworkPolicies and ClusterNetworkPolicies in YAML, for `kubectl apply`.
    pub manifests: String,
    /// What could not be translated.
    pub notes: Vec<Note>,
}

/// Something that could not be translated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// The kind, namespace and name of the policy.
    pub policy: String,
    /// The path of the field.
    pub field: String,
    /// Its value, in JSON.
    pub value: String,
    /// The reason, and what to do instead.
    pub remedy: Cow<'static, str>,
    /// Whether connections may be allowed that Calico denies.
    pub allows_more: bool,
}

/// Translates the policies among these documents, which may also be lists of objects. Selectors
/// match the network sets among them.
pub fn translate(documents: Vec<Value>) -> Translation {
    let mut notes = Vec::new();
    let mut policies = Vec::new();
    let mut sets = Vec::new();
    for object in object::all(documents) {
        let title = object.title();
        match (object.is_calico(), object.kind.as_str()) {
            (true, "GlobalNetworkPolicy" | "NetworkPolicy") => policies.push(object),
            (true, "GlobalNetworkSet" | "NetworkSet") => match NetworkSet::read(object) {
                Ok(set) => sets.push(set),
                Err(error) => notes.push(Note::new(&title, error, true)),
            },
            // Kubernetes' own policies need no translation.
            (false, "NetworkPolicy" | "ClusterNetworkPolicy") => {}
            (_, kind) => {
                let remedy = match kind {
                    "HostEndpoint" => HOSTS,
                    _ => "only policies and network sets are translated; remove the object",
                };
                let error = ManifestError::new("kind", &json!(kind), remedy);
                notes.push(Note::new(&title, error, true));
            }
        }
    }
    let mut policies: Vec<_> = policies
        .into_iter()
        .filter_map(|object| Policy::read(object, &sets, &mut notes))
        .collect();
    let steps = |policy: &Policy, direction| policy.steps(direction).map_or(0, <[_]>::len);
    let count: usize = policies
        .iter()
        .map(|policy| 1 + steps(policy, Direction::Ingress) + steps(policy, Direction::Egress))
        .sum();
    if count > MAX_RULES {
        let remedy = format!("the limit is {MAX_RULES}; translate fewer namespaces at once");
        let error = ManifestError::new("policies and rules", &count, remedy);
        notes = vec![Note::new("the file", error, true)];
        policies.clear();
    }
    policies.sort_by(|one, two| {
        let names = || (&one.name, &one.title).cmp(&(&two.name, &two.title));
        one.order.total_cmp(&two.order).then_with(names)
    });

    let mut output = Output::default();
    let ingress = placement::place(&policies, Direction::Ingress);
    let egress = placement::place(&policies, Direction::Egress);
    for (policy, (ingress, egress)) in policies.iter().zip(ingress.iter().zip(&egress)) {
        notes.extend(policy.differences(Direction::Ingress, ingress));
        notes.extend(policy.differences(Direction::Egress, egress));
        output.add(policy, ingress, egress);
    }
    let (manifests, more) = output.finish();
    notes.extend(more);
    Translation { manifests, notes }
}

impl Note {
    fn new(policy: &str, error: ManifestError, allows_more: bool) -> Self {
        Self {
            policy: policy.to_owned(),
            field: error.field,
            value: error.value,
            remedy: error.remedy,
            allows_more,
        }
    }
}

impl fmt::Display for Note {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            policy,
            field,
            value,
            remedy,
            allows_more,
        } = self;
        write!(
            formatter,
            "{policy}: cannot translate {field} {value}: {remedy}"
        )?;
        if *allows_more {
            write!(formatter, " (allows more than Calico)")?;
        }
        Ok(())
    }
}
