//! Manifests as people write and save them.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use serde_json::{Value, json};

use super::*;

/// A policy for `db` that has most kinds of fields.
fn manifest() -> Value {
    let expression = json!({"key": "app", "operator": "In", "values": ["api"]});
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "db", "namespace": "shop"},
        "spec": {
            "podSelector": {"matchLabels": {"app": "db"}},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": [{
                "from": [
                    {"podSelector": {"matchExpressions": [expression]}},
                    {"ipBlock": {"cidr": "203.0.113.0/24", "except": ["203.0.113.64/26"]}},
                ],
                "ports": [{"protocol": "TCP", "port": 5432, "endPort": 5433}],
            }],
            "egress": [{"to": [{"namespaceSelector": {"matchLabels": {"team": "ops"}}}]}],
        },
    })
}

#[derive(Clone, Copy, Debug)]
enum Mistake {
    /// A letter of the field's name is missing.
    Typo,
    LowerCase,
    /// A dash too many, or one that is missing.
    Dash,
    UpperCase,
    /// Quotes too many, or quotes that are missing.
    Quotes,
    Space,
}

const MISTAKES: [Mistake; 6] = [
    Mistake::Typo,
    Mistake::LowerCase,
    Mistake::UpperCase,
    Mistake::Dash,
    Mistake::Quotes,
    Mistake::Space,
];

/// The JSON pointers of all values in it.
fn pointers(value: &Value, pointer: &str) -> Vec<String> {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(fields) => {
            let fields = fields.iter();
            fields.map(|(name, value)| (name.clone(), value)).collect()
        }
        Value::Array(items) => {
            let items = items.iter().enumerate();
            items
                .map(|(index, value)| (index.to_string(), value))
                .collect()
        }
        _ => Vec::new(),
    };
    let children = children.into_iter().flat_map(|(name, value)| {
        let pointer = format!("{pointer}/{name}");
        let mut all = pointers(value, &pointer);
        all.push(pointer);
        all
    });
    children.collect()
}

/// Makes a mistake there. `None` if there is no such mistake.
fn with_mistake(pointer: &str, mistake: Mistake) -> Option<Value> {
    let mut manifest = manifest();
    let (parent, name) = pointer.rsplit_once('/')?;
    if let Mistake::Typo = mistake {
        let fields = manifest.pointer_mut(parent)?.as_object_mut()?;
        // Any name is right for a label.
        if parent.ends_with("Labels") || name.len() < 4 {
            return None;
        }
        let value = fields.remove(name)?;
        fields.insert(format!("{}{}", &name[..2], &name[3..]), value);
        return Some(manifest);
    }
    let value = manifest.pointer_mut(pointer)?;
    *value = match (mistake, &*value) {
        (Mistake::LowerCase, Value::String(text)) => text.to_lowercase().into(),
        // Labels may have capitals.
        (Mistake::UpperCase, Value::String(text)) if parent == "/metadata" => {
            text.to_uppercase().into()
        }
        (Mistake::Dash, Value::Array(items)) if items.len() == 1 => items[0].clone(),
        (Mistake::Dash, other) => json!([other]),
        (Mistake::Quotes, Value::Number(number)) => number.to_string().into(),
        (Mistake::Space, Value::String(text)) => format!("{text} ").into(),
        _ => return None,
    };
    Some(manifest)
}

proptest! {
    /// A mistake is named. It opens nothing more, and closes no pod that the policy does not
    /// select.
    #[test]
    fn mistakes_are_named_and_do_no_harm(index in any::<Index>(), mistake in select(&MISTAKES[..])) {
        let pointers = pointers(&manifest(), "");
        let pointer = index.get(&pointers);
        let wrong = with_mistake(pointer, mistake).filter(|wrong| *wrong != manifest());
        prop_assume!(wrong.is_some());
        let (policy, problems) = NetworkPolicy::read(&wrong.unwrap());
        prop_assert!(!problems.is_empty(), "{} is not named", pointer);
        for problem in &problems {
            prop_assert!(!problem.field.is_empty() && !problem.remedy.is_empty(), "{:?}", problem);
        }
        let with = |policy: NetworkPolicy| {
            let mut cluster = cluster();
            cluster.network_policies.push(policy);
            cluster
        };
        let (meant, written) = (with(NetworkPolicy::read(&manifest()).0), with(policy));
        let names = ["web", "api", "db", "other", "scraper", "dns", "203.0.113.1", "203.0.113.70"];
        for (client, server) in names.iter().flat_map(|one| names.map(|two| (*one, two))) {
            for port in [80, 5432] {
                let connection = Connection {
                    client: address(client),
                    server: address(server),
                    protocol: Protocol::Tcp,
                    port,
                };
                let [was, is] = [&meant, &written].map(|cluster| cluster.judge(&connection).allowed());
                prop_assert!(was || !is, "{} opens {} to {}: {:?}", pointer, client, server, problems);
                let is_selected = [client, server].contains(&"db");
                prop_assert!(is || is_selected, "{} closes {} to {}", pointer, client, server);
            }
        }
    }

    /// However a file is saved, it has the same manifests.
    #[test]
    fn files_mean_the_same_however_they_are_saved(
        encoding in 0..4_u8,
        is_json in any::<bool>(),
        is_crlf in any::<bool>(),
        is_list in any::<bool>(),
        count in 1..4_usize,
    ) {
        let manifests = vec![manifest(); count];
        let separator = if is_json { "\n" } else { "\n--- # next\n" };
        let show = |value: &Value| match is_json {
            // Editors indent with tabs.
            true => serde_json::to_string_pretty(value).unwrap().replace("  ", "\t"),
            false => serde_saphyr::to_string(value).unwrap(),
        };
        let mut text = match is_list {
            true => show(&json!({"apiVersion": "v1", "kind": "List", "items": manifests})),
            false => manifests.iter().map(show).collect::<Vec<_>>().join(separator),
        };
        if is_crlf {
            text = text.replace('\n', "\r\n");
        }
        let units = format!("\u{feff}{text}").encode_utf16().collect::<Vec<_>>();
        let bytes: Vec<u8> = match encoding {
            0 => text.into_bytes(),
            1 => format!("\u{feff}{text}").into_bytes(),
            2 => units.into_iter().flat_map(u16::to_le_bytes).collect(),
            _ => units.into_iter().flat_map(u16::to_be_bytes).collect(),
        };
        prop_assert_eq!(documents(&crate::text(&bytes)).unwrap(), manifests);
    }
}

#[test]
fn pasted_characters_mean_the_plain_ones() {
    let clean = "kind: \"NetworkPolicy\"\nmetadata:\n  name: 'a-b'\nspec:\n  ingress:\n  - {}\n";
    for (plain, pasted) in [
        (" ", "\u{a0}"),
        (" ", "\u{202f}"),
        ("", "\u{200b}"),
        ("-", "\u{2013}"),
        ("\"", "\u{201d}"),
        ("'", "\u{2019}"),
        ("\n", "\u{2028}"),
    ] {
        let places = clean.match_indices(plain).map(|(at, _)| at);
        let once = places.map(|at| [&clean[..at], pasted, &clean[at + plain.len()..]].concat());
        for text in once.chain([clean.replace(plain, pasted)]) {
            assert_eq!(documents(&text), documents(clean), "{text:?}");
        }
    }
    let described = documents("a:\n\u{a0}b: \"the \u{201c}db\u{201d}\"").unwrap();
    assert_eq!(described, [json!({"a": {"b": "the \u{201c}db\u{201d}"}})]);
}

#[test]
fn files_that_are_no_yaml_are_explained() {
    for (text, expected) in [
        (
            "kind: A\nspec: {}\nkind: B\nspec: {}\n",
            "line 3: kind is there twice: write a line with --- between two manifests",
        ),
        (
            "spec:\n  ports: 1\n  ports: 2\n",
            "line 3: ports is there twice: remove one of them",
        ),
        (
            "a: 1\n\u{2014}\nb: 2\n",
            "line 2: column 1 has U+2014, a typographic dash: type - instead",
        ),
        (
            "a\0:\0",
            "line 1: has U+0000, as in UTF-16: save the text as UTF-8",
        ),
        (
            "spec:\n\tports: 1\n",
            "line 2: begins with a tab: indent with spaces",
        ),
    ] {
        assert_eq!(documents(text).unwrap_err().to_string(), expected);
    }
}

/// `count` anchors. Each has `value`, in which `$` is an alias of the one before.
fn anchors(first: &str, value: &str, count: usize) -> String {
    let line = |number: usize| {
        let value = value.replace('$', &format!("*a{}", number - 1));
        format!("a{number}: &a{number} {value}\n")
    };
    format!("a0: &a0 {first}\n") + &(1..count).map(line).collect::<String>()
}

#[test]
#[ignore = "slow: .ci/full"]
fn files_beyond_a_limit_are_refused_briefly() {
    let keys = |count| {
        let keys: Vec<_> = (0..count).map(|number| format!("k{number}: 1")).collect();
        format!("{{{}}}", keys.join(", "))
    };
    let merged = |depth: usize, count| "{<<: ".repeat(depth) + &keys(count) + &"}".repeat(depth);
    for (text, limit) in [
        (anchors("[x]", "[$]", 1000), "64 levels"),
        (
            anchors("[x]", "[$, $, $, $, $, $, $, $, $]", 10),
            "1 million values",
        ),
        (anchors(&"x".repeat(200_000), "[$, $]", 10), "16 MB"),
        (anchors("{x: 1}", "{<<: $}", 1000), "merge keys"),
        (anchors("{x: 1}", "{<<: [$, $]}", 30), "merge keys"),
        (anchors(&keys(5000), "{<<: $}", 60), "merge keys"),
        (merged(60, 1), "merge keys"),
        (merged(25, 100_000), "merge keys"),
        ("- &a x\n".repeat(10_001), "10,000 anchors"),
        ("---\n".repeat(50_001), "50,000 documents"),
    ] {
        let error = documents(&text).unwrap_err().to_string();
        assert!(error.contains(limit) && error.len() < 200, "{error}");
    }
}

#[test]
fn anchors_and_merge_keys_are_expanded() {
    let text = format!(
        "a: &a {{x: 1, y: 1}}\nb: &b {{<<: *a, y: 2}}\nc: {{<<: *b, <<: {{z: 3}}}}\nd: [{}]",
        "*a, ".repeat(200)
    );
    let document = documents(&text).unwrap().remove(0);
    assert_eq!(document["c"], json!({"x": 1, "y": 2, "z": 3}));
    assert_eq!(document["d"][199], document["a"]);
}

/// Mistakes that people make, and what helps.
#[test]
fn mistakes_have_a_remedy() {
    for (spec, expected) in [
        (
            json!({"ingress": [{"ports": [{"port": "80-90"}]}]}),
            "and endPort, its last",
        ),
        (
            json!({"ingress": [{"ports": [{"port": "8000:8010"}]}]}),
            "and endPort, its last",
        ),
        (
            json!({"ingress": [{"ports": [{"port": "80,443"}]}]}),
            "one entry for each port",
        ),
        (
            json!({"ingress": [{"ports": [{"port": "53/udp"}]}]}),
            "such as protocol: UDP",
        ),
        (
            json!({"ingress": [{"ports": [80]}]}),
            "must have fields, such as protocol:",
        ),
        (
            json!({"ingress": [{"from": [{}]}]}),
            "spec.ingress[0].from[0]",
        ),
        (
            json!({"ingress": [{"from": [{"namespaceSelector": null}]}]}),
            "selects all pods",
        ),
        (
            json!({"egress": [{"to": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["192.168.0.0/16"]}}]}]}),
            "must be a smaller part of 10.0.0.0/8",
        ),
        (
            json!({"egress": [{"to": [{"ipBlock": {"cidr": "10.0.0.0/8"}, "except": ["10.1.0.0/16"]}]}]}),
            "spec.egress[0].to[0].except",
        ),
        (
            json!({"egress": [{"to": [{"ipBlock": {"cidr": "192.0.2.7"}}]}]}),
            "such as 192.0.2.7/32",
        ),
        (
            json!({"podSelector": {"app": "db"}}),
            "write labels below matchLabels",
        ),
        (
            json!({"podSelector": {"matchLabels": {"version": 1.10}}}),
            "write it in quotes",
        ),
        (json!({"ingress": [{"form": []}]}), "did you mean from?"),
    ] {
        let manifest = json!({"metadata": {"name": "a"}, "spec": spec});
        let (_, problems) = NetworkPolicy::read(&manifest);
        let problem = problems
            .first()
            .map(ToString::to_string)
            .unwrap_or_default();
        assert!(problem.contains(expected), "{problem}");
    }
}

/// The API server refuses names and labels that no object can have. In selectors it accepts them
/// for old objects, and for ClusterNetworkPolicies.
#[test]
fn names_that_cannot_exist_are_named() {
    for (field, value, expected) in [
        ("/metadata/namespace", "sh\u{43e}p", "such as sh-p"),
        ("/metadata/namespace", "Default", "such as default"),
        ("/metadata/namespace", "a.b", "such as a-b"),
        ("/metadata/name", "Deny DB!", "such as deny-db"),
        ("/metadata/name", "a..b", "a name has"),
        ("/spec/podSelector/matchLabels/app", "d b", "no label has"),
        (
            "/spec/ingress/0/from/0/podSelector/matchExpressions/0/values/0",
            "api!",
            "no label has",
        ),
        (
            "/spec/ingress/0/from/0/podSelector/matchExpressions/0/key",
            "app/",
            "the name of a label",
        ),
    ] {
        let mut wrong = manifest();
        *wrong.pointer_mut(field).unwrap() = value.into();
        let (policy, problems) = NetworkPolicy::read(&wrong);
        assert_eq!(problems.len(), 1, "{problems:?}");
        let shown = problems[0].to_string();
        assert!(shown.contains(value) && shown.contains(expected), "{shown}");
        assert_eq!(policy.ingress, Some(Vec::new()), "{field}");
        wrong["metadata"]["uid"] = "85facd13".into();
        let (_, problems) = NetworkPolicy::read(&wrong);
        assert_eq!(problems.is_empty(), field.starts_with("/spec"));
    }
    let mut right = manifest();
    right["metadata"]["name"] = "db.v1-2".into();
    let labels = json!({"example.com/Part_of": "", "app": "A_b.c-1"});
    right["spec"]["podSelector"]["matchLabels"] = labels;
    assert_eq!(NetworkPolicy::read(&right).1, []);
}

#[test]
fn labels_of_namespaces_are_checked() {
    let labels = json!({"team": "red", "tier": 1, "a b": "c"});
    let metadata = json!({"name": "Shop", "labels": labels});
    let (labels, problems) = namespace(&json!({"kind": "Namespace", "metadata": metadata}));
    assert_eq!((&labels["team"][..], &labels["tier"][..]), ("red", "1"));
    let fields: BTreeSet<_> = problems.iter().map(|problem| &problem.field[..]).collect();
    let expected = [
        "metadata.name",
        "metadata.labels.a b",
        "metadata.labels.tier",
    ];
    assert_eq!(fields, BTreeSet::from(expected));
}

/// The API server reads these like the policies beside them.
#[test]
fn what_the_api_server_accepts_means_the_same() {
    for (written, same) in [
        (json!({"podSelector": null}), json!({})),
        (
            json!({"policyTypes": []}),
            json!({"policyTypes": ["Ingress"]}),
        ),
        (
            json!({"ingress": [{"from": [], "ports": null}]}),
            json!({"ingress": [{}]}),
        ),
        (
            json!({"ingress": [{"from": [{"podSelector": {}, "namespaceSelector": null}]}]}),
            json!({"ingress": [{"from": [{"podSelector": {}}]}]}),
        ),
        (
            json!({"ingress": [{"from": [{"ipBlock": {"cidr": "010.001.2.3/8"}}]}]}),
            json!({"ingress": [{"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}]}),
        ),
    ] {
        let read = |spec| NetworkPolicy::read(&json!({"metadata": {"name": "a"}, "spec": spec}));
        let (policy, problems) = read(written);
        assert!(problems.is_empty(), "{problems:?}");
        assert_eq!(policy, read(same).0);
    }
}

#[test]
fn very_long_names_become_short_and_stay_different() {
    let of = |name: String| crate::name(&json!({"metadata": {"name": name}})).1.unwrap();
    for letter in ["x", "ä", "🙂"] {
        let [a, b] = ["a", "b"].map(|end| of(letter.repeat(200_000) + end));
        assert!(a != b && a.len() < 100 && a.starts_with(letter), "{a}");
    }
}
