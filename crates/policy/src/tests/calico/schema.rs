//! What the API server checks of a ClusterNetworkPolicy.

use std::collections::BTreeSet;

use serde_json::Value;

pub(super) fn check(manifests: &str) {
    let mut unique = BTreeSet::new();
    for manifest in serde_saphyr::from_multiple::<Value>(manifests).unwrap() {
        let Value::Object(manifest) = manifest else {
            continue;
        };
        let name = format!("{} {}", manifest["kind"], manifest["metadata"]);
        assert!(unique.insert(name.clone()), "two have the name {name}");
        if manifest["kind"] == "NetworkPolicy" {
            continue;
        }
        let spec = &manifest["spec"];
        let priority = format!("{} {}", spec["tier"], spec["priority"]);
        assert!(unique.insert(priority.clone()), "two have {priority}");
        for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
            if let Some(rules) = spec.get(direction) {
                list(rules).iter().for_each(|rule| check_rule(rule, peers));
            }
        }
    }
}

fn check_rule(rule: &Value, peers: &str) {
    let mut fields: Vec<_> = list(&rule[peers]).iter().map(only_field).collect();
    fields.dedup();
    let allowed: &[_] = match peers {
        "from" => &["namespaces", "pods"],
        _ => &["namespaces", "pods", "networks"],
    };
    assert!(fields.iter().all(|field| allowed.contains(field)), "{rule}");
    for peer in list(&rule[peers]) {
        if let Some(networks) = peer.get("networks") {
            let unique: BTreeSet<_> = list(networks).iter().map(Value::as_str).collect();
            assert_eq!(unique.len(), list(networks).len(), "{rule}");
        }
    }
    if let Some(protocols) = rule.get("protocols") {
        let protocols: Vec<_> = list(protocols).iter().map(only_field).collect();
        let has_names = protocols.contains(&"destinationNamedPort");
        assert!(!has_names || !fields.contains(&"networks"), "{rule}");
    }
}

fn list(value: &Value) -> &[Value] {
    let list = value.as_array().unwrap();
    assert!((1..=25).contains(&list.len()), "{value}");
    list
}

fn only_field(value: &Value) -> &str {
    let fields = value.as_object().unwrap();
    assert_eq!(fields.len(), 1, "{value}");
    fields.keys().next().unwrap()
}
