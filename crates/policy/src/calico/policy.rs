//! A policy of Calico.

use serde_json::{Value, json};

use super::expression::Pods;
use super::fields::Fields;
use super::object::Object;
use super::placement::Placement;
use super::rule::{self, NetworkSet, Rule};
use super::{HOSTS, Note};
use crate::manifest::ManifestError;
use crate::rules::{Action, Direction};

/// Kubernetes' NetworkPolicies have this `order` in Calico.
const NETWORK_POLICY_ORDER: f64 = 1000.0;

const CLIENTS: &str = "a ClusterNetworkPolicy matches only clients that are pods; \
                       filter others with a NetworkPolicy in each namespace";
const BASELINE: &str = "has no effect on pods that a NetworkPolicy selects, because it comes after \
                        a rule that denies; repeat it in the NetworkPolicy";

pub(super) struct Policy {
    /// The kind, namespace and name.
    pub(super) title: String,
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    /// Infinite if the policy has none.
    pub(super) order: f64,
    /// The policy applies to pods that any of these selects.
    pub(super) subjects: Vec<Pods>,
    ingress: Option<Vec<Step>>,
    egress: Option<Vec<Step>>,
}

/// A rule of a policy. The first that matches decides.
pub(super) struct Step {
    /// The path of the rule in its policy.
    field: String,
    pub(super) action: Action,
    pub(super) rule: Rule,
}

impl Policy {
    /// Reads a policy. Notes name what is left out.
    pub(super) fn read(
        mut object: Object,
        sets: &[NetworkSet],
        notes: &mut Vec<Note>,
    ) -> Option<Self> {
        let title = object.title();
        let policy = object.take_spec().and_then(|spec| {
            let policy = Self::translate(object, spec, sets, notes);
            policy.map_err(|error| error.inside("spec"))
        });
        policy
            .map_err(|error| notes.push(Note::new(&title, error, true)))
            .ok()
    }

    fn translate(
        object: Object,
        mut spec: Fields,
        sets: &[NetworkSet],
        notes: &mut Vec<Note>,
    ) -> Result<Self, ManifestError> {
        let title = object.title();
        for field in ["doNotTrack", "preDNAT"] {
            if spec.take(field)? == Some(true) {
                return Err(ManifestError::new(field, &true, HOSTS));
            }
        }
        if spec.take("applyOnForward")? == Some(true) {
            let error = ManifestError::new("spec.applyOnForward", &true, HOSTS);
            notes.push(Note::new(&title, error, true));
        }
        if let Some(tier) = spec.take::<String>("tier")?
            && tier != "default"
        {
            let remedy = "only the tier default is translated; write a ClusterNetworkPolicy";
            return Err(ManifestError::new("tier", &json!(tier), remedy));
        }
        // Hints change no verdict.
        spec.take::<Value>("performanceHints")?;
        let order = spec.take("order")?.unwrap_or(f64::INFINITY);
        let subjects = rule::selected(&mut spec, object.namespace.as_deref())?.pods();
        let types: Vec<String> = spec.take("types")?.unwrap_or_default();
        let ingress: Vec<Fields> = spec.take("ingress")?.unwrap_or_default();
        let egress: Vec<Fields> = spec.take("egress")?.unwrap_or_default();
        spec.finish()?;

        let has = |name, by_default| match types.as_slice() {
            [] => by_default,
            types => types.iter().any(|listed| listed == name),
        };
        let has_ingress = has("Ingress", !ingress.is_empty() || egress.is_empty());
        let has_egress = has("Egress", !egress.is_empty());
        let mut policy = Self {
            title,
            namespace: object.namespace,
            name: object.name,
            order,
            subjects,
            ingress: None,
            egress: None,
        };
        if has_ingress {
            let steps = policy.translate_rules(ingress, Direction::Ingress, sets, notes);
            policy.ingress = Some(steps);
        }
        if has_egress {
            let steps = policy.translate_rules(egress, Direction::Egress, sets, notes);
            policy.egress = Some(steps);
        }
        Ok(policy)
    }

    fn translate_rules(
        &self,
        rules: Vec<Fields>,
        direction: Direction,
        sets: &[NetworkSet],
        notes: &mut Vec<Note>,
    ) -> Vec<Step> {
        let name = match direction {
            Direction::Ingress => "ingress",
            Direction::Egress => "egress",
        };
        let mut steps = Vec::new();
        for (index, fields) in rules.into_iter().enumerate() {
            let field = format!("spec.{name}[{index}]");
            // What no rule allows is denied. So only rules that deny are missed.
            let action = fields.get("action");
            let allows_more = !matches!(action.as_str(), Some("Allow" | "Log" | "Pass"));
            match translate_rule(fields, direction, self.namespace.as_deref(), sets) {
                Ok((action, rules)) => steps.extend(rules.into_iter().map(|rule| Step {
                    field: field.clone(),
                    action,
                    rule,
                })),
                Err(error) => notes.push(Note::new(&self.title, error.inside(&field), allows_more)),
            }
        }
        steps
    }

    /// The name of a manifest that has no namespace.
    pub(super) fn cluster_name(&self) -> String {
        match &self.namespace {
            Some(namespace) => format!("{namespace}-{}", self.name),
            None => self.name.clone(),
        }
    }

    /// The rules for a direction. `None` if the policy does not apply in it.
    pub(super) fn steps(&self, direction: Direction) -> Option<&[Step]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }

    /// Whether Kubernetes' NetworkPolicies come before it.
    pub(super) fn is_late(&self) -> bool {
        self.order > NETWORK_POLICY_ORDER
    }

    /// Whether a NetworkPolicy can select its pods.
    pub(super) fn is_namespaced(&self) -> bool {
        self.subjects.iter().all(|pods| pods.namespace().is_some())
    }

    /// Whether both may apply to one pod.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let mut subjects = self.subjects.iter();
        subjects.any(|one| other.subjects.iter().any(|two| !one.excludes(two)))
    }

    /// Whether it denies connections that none of its rules matches.
    pub(super) fn denies_rest(&self, direction: Direction) -> bool {
        let allows_all = |step: &Step| step.action == Action::Accept && step.rule.matches_all();
        let steps = self.steps(direction);
        steps.is_some_and(|steps| !steps.iter().any(allows_all))
    }

    /// What Calico's rules match, and the translated ones do not.
    pub(super) fn differences(&self, direction: Direction, placement: &Placement<'_>) -> Vec<Note> {
        let mut notes = Vec::new();
        let mut note = |field: String, value: Value, remedy, allows_more| {
            let error = ManifestError::new(&field, &value, remedy);
            notes.push(Note::new(&self.title, error, allows_more));
        };
        if direction == Direction::Ingress {
            for step in placement.admin.iter().chain(&placement.baseline) {
                let networks = step.rule.networks();
                if !networks.is_empty() {
                    let field = format!("{}.source", step.field);
                    note(field, json!(networks), CLIENTS, step.action == Action::Deny);
                }
            }
            if placement.network_policy.is_none() && self.denies_rest(direction) {
                note("spec.types".to_owned(), json!("Ingress"), CLIENTS, true);
            }
        }
        let mut baseline = placement.baseline.iter();
        if let Some(step) = baseline.find(|step| step.action == Action::Accept) {
            let field = format!("{}.action", step.field);
            note(field, json!("Allow"), BASELINE, false);
        }
        notes
    }
}

fn translate_rule(
    mut fields: Fields,
    direction: Direction,
    namespace: Option<&str>,
    sets: &[NetworkSet],
) -> Result<(Action, Vec<Rule>), ManifestError> {
    let value: Value = fields.take("action")?.unwrap_or_default();
    let error = |remedy| Err(ManifestError::new("action", &value, remedy));
    let action = match value.as_str() {
        // `Pass` leads to the profile of the pod's namespace, which allows everything.
        Some("Allow" | "Pass") => Action::Accept,
        Some("Deny") => Action::Deny,
        Some("Log") => return error("weft does not log connections that match; remove the rule"),
        _ => return error("must be Allow, Deny, Log or Pass"),
    };
    Ok((action, rule::translate(fields, direction, namespace, sets)?))
}
