//! `AdminNetworkPolicy` and `BaselineAdminNetworkPolicy`, the predecessors of
//! `ClusterNetworkPolicy`.
//!
//! They are rewritten, and then read as their successor. What cannot be rewritten stays, so that
//! the reader refuses it and the rule closes.

use serde_json::{Map, Value, json};

use super::ManifestError;
use super::cluster::LAST;
use crate::rules::{ClusterPolicy, Tier};

impl ClusterPolicy {
    /// Reads the manifest of this tier's own kind, as [`Self::read`] does.
    pub fn read_admin(manifest: &Value, tier: Tier) -> (Self, Vec<ManifestError>) {
        let mut manifest = manifest.clone();
        if let Some(fields) = manifest.as_object_mut() {
            fields.remove("kind");
        }
        if let Some(Value::Object(spec)) = manifest.get_mut("spec") {
            spec.insert("tier".to_owned(), json!(format!("{tier:?}")));
            if tier == Tier::Baseline {
                spec.insert("priority".to_owned(), json!(LAST));
            }
            let lists = spec.values_mut().filter_map(Value::as_array_mut);
            let rules = lists.flatten().filter_map(Value::as_object_mut);
            rules.for_each(rewrite_rule);
        }
        let (policy, problems) = Self::read(&manifest);
        let kind = match tier {
            Tier::Admin => "AdminNetworkPolicy",
            Tier::Baseline => "BaselineAdminNetworkPolicy",
        };
        (Self { kind, ..policy }, problems)
    }
}

fn rewrite_rule(rule: &mut Map<String, Value>) {
    if let Some(action) = rule.get_mut("action").filter(|action| **action == "Allow") {
        *action = json!("Accept");
    }
    let ports = rule.get("ports").and_then(Value::as_array);
    let protocols: Option<Vec<_>> = ports.and_then(|all| all.iter().map(protocol).collect());
    if let Some(protocols) = protocols {
        rule.remove("ports");
        rule.insert("protocols".to_owned(), protocols.into());
    }
}

fn protocol(port: &Value) -> Option<Value> {
    let port = port.as_object().filter(|fields| fields.len() == 1)?;
    let (form, value) = port.iter().next()?;
    if form == "namedPort" {
        return Some(json!({ "destinationNamedPort": value }));
    }
    let mut fields = value.as_object()?.clone();
    let protocol = fields.remove("protocol").unwrap_or_else(|| json!("TCP"));
    let ports = match form.as_str() {
        "portNumber" if fields.len() == 1 => json!({ "number": fields.get("port")? }),
        "portRange" => json!({ "range": fields }),
        _ => return None,
    };
    Some(json!({ protocol.as_str()?.to_lowercase(): { "destinationPort": ports } }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::{Action, Rule};

    fn manifest(kind: &str, spec: &str) -> Value {
        let text = format!(
            "{{apiVersion: policy.networking.k8s.io/v1alpha1, kind: {kind}, metadata: {{name: a}}, \
             spec: {{subject: {{namespaces: {{}}}}, {spec}}}}}"
        );
        crate::documents(&text).unwrap().remove(0)
    }

    #[test]
    fn both_kinds_mean_what_their_successor_does() {
        let old = "ingress: [{action: Allow, from: [{namespaces: {}}], ports: [{namedPort: web}, \
            {portNumber: {port: 80}}, {portRange: {protocol: UDP, start: 5, end: 9}}]}], \
            egress: [{action: Deny, to: [{networks: [10.0.0.0/8]}]}]";
        let new = "ingress: [{action: Accept, from: [{namespaces: {}}], protocols: [\
            {destinationNamedPort: web}, {tcp: {destinationPort: {number: 80}}}, \
            {udp: {destinationPort: {range: {start: 5, end: 9}}}}]}], \
            egress: [{action: Deny, to: [{networks: [10.0.0.0/8]}]}]";
        for (kind, tier, given, priority) in [
            ("AdminNetworkPolicy", Tier::Admin, "priority: 7, ", 7),
            ("BaselineAdminNetworkPolicy", Tier::Baseline, "", LAST),
        ] {
            let successor = format!("tier: {tier:?}, priority: {priority}, {new}");
            let successor = ClusterPolicy::try_from(manifest("ClusterNetworkPolicy", &successor));
            let expected = ClusterPolicy {
                kind,
                ..successor.unwrap()
            };
            let read = ClusterPolicy::read_admin(&manifest(kind, &format!("{given}{old}")), tier);
            assert_eq!(read, (expected, Vec::new()));
        }
    }

    #[test]
    fn rule_with_ports_that_cannot_be_read_closes() {
        for ports in [
            "[{portNumber: {port: 80, protocl: UDP}}]",
            "[{portNumber: {port: 80, protocol: ICMP}}]",
            "[{portRange: {start: 1}}]",
            "[{port: 80}]",
            "80",
        ] {
            let spec = format!(
                "priority: 1, ingress: [{{action: Pass, from: [{{namespaces: {{}}}}], ports: {ports}}}]"
            );
            let manifest = manifest("AdminNetworkPolicy", &spec);
            let (policy, problems) = ClusterPolicy::read_admin(&manifest, Tier::Admin);
            assert!(!problems.is_empty(), "{ports}");
            let rule = &policy.ingress[0];
            assert_eq!((rule.action, &rule.rule), (Action::Deny, &Rule::default()));
        }
    }
}
