use policy::{NAMESPACE_NAME, NetworkPolicy, Peer, PodSelector};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::json;

use super::*;

fn read(text: &str) -> anyhow::Result<PolicyFile> {
    PolicyFile::of(&policy::documents(text)?)
}

/// Each pod with its ports, except the strangers.
fn pods(text: &str) -> Vec<String> {
    let pods = read(text).unwrap().pods.into_iter();
    let pods = pods.filter(|pod| pod.name != "other");
    pods.map(|pod| {
        let ports = pod.ports.iter().map(|port| format!(" {port}"));
        format!("{pod}{}", String::from_iter(ports))
    })
    .collect()
}

fn workload(kind: &str, name: &str, spec: &str) -> String {
    format!(
        "{{kind: {kind}, metadata: {{name: {name}}}, spec: {{{spec} template: {{metadata: \
         {{labels: {{app: {name}}}}}, spec: {{containers: [{{ports: [{{containerPort: 1}}]}}]}}}}}}}}\n---\n"
    )
}

#[test]
fn workloads_get_the_pods_that_policies_can_tell_apart() {
    for (kind, spec, expected) in [
        ("Deployment", "", &["a"][..]),
        ("Deployment", "replicas: 500,", &["a", "a-2"]),
        ("ReplicaSet", "replicas: 2,", &["a", "a-2"]),
        ("ReplicationController", "replicas: 1,", &["a"]),
        ("Deployment", "replicas: 0,", &[]),
        ("DaemonSet", "", &["a", "a-2"]),
        ("StatefulSet", "replicas: 3,", &["a-0", "a-1", "a-2"]),
        ("StatefulSet", "ordinals: {start: 5},", &["a-5"]),
        ("Job", "", &["a"]),
    ] {
        let expected = expected.iter().map(|name| format!("default/{name} tcp/1"));
        let found = pods(&workload(kind, "a", spec));
        assert_eq!(found, Vec::from_iter(expected), "{kind} {spec}");
    }
    let set = read(&workload("StatefulSet", "db", "replicas: 2,")).unwrap();
    let labels = &set.pods[1].labels;
    assert_eq!(labels["statefulset.kubernetes.io/pod-name"], "db-1");
    assert_eq!(labels["app"], "db");
}

#[test]
fn pods_are_in_the_namespace_of_their_workload() {
    let text = "
kind: CronJob
metadata: {name: backup, namespace: shop}
spec: {jobTemplate: {spec: {template: {metadata: {creationTimestamp: null}}}}}
---
{kind: Pod, metadata: {name: agent}, spec: {hostNetwork: true}}
---
{kind: Pod, metadata: {generateName: once-, namespace: ''}}
---
{kind: ConfigMap, metadata: {name: settings}}";
    assert_eq!(pods(text), ["shop/backup tcp/80", "default/once tcp/80"]);
}

#[test]
fn names_stay_unique() {
    let twice = workload("Deployment", "a", "").repeat(2);
    assert_eq!(pods(&twice), ["default/a tcp/1"]);
    let kinds = twice + &workload("Job", "a", "");
    assert_eq!(pods(&kinds), ["default/a tcp/1", "default/a-2 tcp/1"]);
}

#[test]
fn services_add_ports_to_the_pods_that_they_select() {
    let service = |metadata: &str, spec: &str| {
        format!("{{kind: Service, metadata: {{name: s, {metadata}}}, spec: {{{spec}}}}}\n---\n")
    };
    let text = [
        service(
            "",
            "selector: {app: a}, ports: [{port: 1}, {port: 2, targetPort: 3}, \
             {port: 4, targetPort: http}, {port: 5, protocol: UDP}, {port: 6, protocol: SCTP}]",
        ),
        service("namespace: x", "selector: {app: a}, ports: [{port: 7}]"),
        service("", "ports: [{port: 8}]"),
        workload("Deployment", "a", ""),
        workload("Deployment", "b", ""),
    ];
    assert_eq!(
        pods(&text.concat()),
        ["default/a tcp/1 tcp/3 udp/5", "default/b tcp/1"]
    );
}

#[test]
fn a_pod_that_a_policy_selects_is_always_a_server() {
    let portless = |name| workload("Deployment", name, "").replace("{containerPort: 1}", "");
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: a}, spec: \
                  {podSelector: {matchLabels: {app: db}}, ingress: [{ports: [{port: 5432}]}]}}";
    let text = workload("Deployment", "web", "") + &portless("db") + &portless("cron") + policy;
    assert_eq!(
        pods(&text),
        [
            "default/web tcp/1",
            "default/db tcp/80 tcp/5432",
            "default/cron"
        ]
    );
}

#[test]
fn any_pod_is_a_server_if_a_policy_limits_egress() {
    let to_db = "to: [{podSelector: {matchLabels: {app: db}}}], ports: [{port: 5432}]";
    let network_policy = |egress: &str| {
        format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: a}}, spec: \
             {{podSelector: {{matchLabels: {{app: web}}}}, policyTypes: [Egress], egress: [{egress}]}}}}"
        )
    };
    let cluster_policy = "{apiVersion: policy.networking.k8s.io/v1alpha2, \
        kind: ClusterNetworkPolicy, metadata: {name: a}, spec: {tier: Admin, priority: 1, subject: \
        {pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: web}}}}, \
        egress: [{action: Deny, to: [{namespaces: {}}]}]}}";
    let db = workload("Deployment", "db", "").replace("{containerPort: 1}", "");
    for (db, policy, ports) in [
        ("", network_policy(&format!("{{{to_db}}}")), " tcp/5432"),
        (&db, network_policy(&format!("{{{to_db}}}")), " tcp/5432"),
        (&db, network_policy(""), ""),
        (&db, cluster_policy.to_owned(), ""),
    ] {
        assert_eq!(
            pods(&(workload("Deployment", "web", "") + db + &policy)),
            ["default/web tcp/1", &format!("default/db tcp/80{ports}")],
            "{policy}"
        );
    }
}

#[test]
fn a_workload_gets_no_label_or_port_name_that_a_cluster_would_lack() {
    let db = workload("Deployment", "db", "").replace("{containerPort: 1}", "");
    for labels in [
        "name: default",
        "team: default",
        "default: 'true'",
        "team: a, kubernetes.io/metadata.name: default",
    ] {
        let policy = format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: a}}, spec: \
             {{podSelector: {{}}, ingress: [{{ports: [{{port: sql}}], \
             from: [{{namespaceSelector: {{matchLabels: {{{labels}}}}}}}]}}]}}}}"
        );
        let text = db.clone() + &policy;
        assert_eq!(pods(&text), ["default/db tcp/80"], "{labels}");
        let generated = read(&text).unwrap().files.remove(GENERATED);
        for namespace in policy::documents(&generated.unwrap_or_default()).unwrap() {
            assert_ne!(namespace["metadata"]["name"], "default", "{labels}");
        }
    }
}

#[test]
fn strangers_are_added_if_the_rules_name_every_client() {
    let workloads = workload("StatefulSet", "db", "replicas: 1,")
        + &workload("Job", "web", "")
        + &workload("Job", "api", "");
    for (clients, strangers) in [
        ("{matchLabels: {app: api}}", 0),
        (
            "{matchExpressions: [{key: app, operator: In, values: [api, web]}]}",
            2,
        ),
        ("{}", 2),
    ] {
        let policy = format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: a}}, spec: \
             {{podSelector: {{matchLabels: {{app: db}}}}, \
             ingress: [{{from: [{{podSelector: {clients}}}]}}]}}}}"
        );
        let pods = read(&(workloads.clone() + &policy)).unwrap().pods;
        assert_eq!(pods.len(), 3 + strangers, "{clients}");
    }
}

/// As in Kubernetes' task "Declare Network Policy", whose client has no manifest.
#[test]
fn a_lone_workload_gets_clients_that_are_allowed_and_denied() {
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: a}, spec: \
                  {podSelector: {matchLabels: {app: web}}, \
                  ingress: [{from: [{podSelector: {matchLabels: {access: 'true'}}}]}]}}";
    let file = read(&(workload("Deployment", "web", "") + policy)).unwrap();
    assert_eq!(
        Vec::from_iter(file.pods.iter().map(ToString::to_string)),
        [
            "default/web",
            "default/access",
            "default/other",
            "other/other"
        ]
    );
    assert!(file.notes.is_empty(), "{:?}", file.notes);

    let text = [
        workload("Deployment", "wbe", ""),
        workload("Deploymnet", "b", ""),
    ];
    assert_eq!(
        read(&(text.concat() + policy)).unwrap().notes,
        [
            "skipping the kind Deploymnet",
            "NetworkPolicy default/a selects no pod: check its namespace and selector"
        ]
    );
}

#[test]
fn a_server_and_its_only_client_get_strangers() {
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: a}, spec: \
                  {podSelector: {matchLabels: {app: db}}, \
                  ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}}";
    for (names, strangers) in [(&["db", "web"][..], 2), (&["db", "web", "cron"], 0)] {
        let workloads = names.iter().map(|name| workload("Deployment", name, ""));
        let file = read(&(String::from_iter(workloads) + policy)).unwrap();
        assert_eq!(file.pods.len(), names.len() + strangers, "{names:?}");
    }
}

/// Each of three workloads is unprotected, open to all, or open to one of the others.
#[test]
fn each_protected_pod_has_a_client_that_no_rule_names() {
    const APPS: [&str; 3] = ["a", "b", "c"];
    for case in 0..4_usize.pow(3) {
        let (mut text, mut protected, mut named) = (String::new(), Vec::new(), Vec::new());
        for (index, app) in APPS.into_iter().enumerate() {
            text += &workload("Job", app, "");
            let rule = match case >> (2 * index) & 3 {
                0 => continue,
                1 => json!({}),
                choice => {
                    let client = APPS[(index + choice - 1) % APPS.len()];
                    named.push(client);
                    json!({ "from": [{ "podSelector": { "matchLabels": { "app": client } } }] })
                }
            };
            let policy = json!({
                "apiVersion": "networking.k8s.io/v1",
                "kind": "NetworkPolicy",
                "metadata": { "name": app },
                "spec": { "podSelector": { "matchLabels": { "app": app } }, "ingress": [rule] },
            });
            text += &format!("{policy}\n---\n");
            protected.push(app);
        }
        let pods = read(&text).unwrap().pods;
        for app in protected {
            let mut clients = pods.iter().filter(|pod| pod.name != app);
            let has_stranger = clients.any(|pod| !named.contains(&&*pod.name));
            assert!(has_stranger, "{app} in\n{text}");
        }
    }
}

#[test]
fn a_directory_stands_for_the_manifests_below_it() {
    let root = tempfile::tempdir().unwrap();
    for (file, name) in [
        ("app.yaml", "a"),
        ("more/app.YML", "b"),
        ("more/still/app.json", "c"),
        ("more/app.txt", "d"),
        (".github/app.yaml", "e"),
        ("._app.yaml", "f"),
    ] {
        let file = root.path().join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, workload("Job", name, "")).unwrap();
    }
    std::os::unix::fs::symlink("..", root.path().join("more/loop")).unwrap();
    let file = PolicyFile::read(&[root.path()]).unwrap();
    assert_eq!(
        Vec::from_iter(file.pods.iter().map(|pod| &pod.name)),
        ["a", "b", "c"]
    );
    assert_eq!(
        Vec::from_iter(file.files.keys()),
        ["app", "more-app", "more-still-app"]
    );
}

#[test]
fn no_protected_pod_stands_in_for_one_with_the_host_network() {
    let text = "{kind: Pod, metadata: {name: a}, spec: {hostNetwork: true}}\n---\n\
                {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: a}, \
                spec: {podSelector: {}}}";
    let file = read(text).unwrap();
    assert_eq!(file.pods, []);
    assert!(file.notes[0].contains("hostNetwork") && file.notes[1].contains("selects no pod"));
}

#[test]
fn objects_that_a_workload_has_created_count_once() {
    let owned = |kind, name: &str, owner: &str| {
        let metadata = format!("ownerReferences: [{{{owner}}}], name: {name}");
        workload(kind, name, "").replace(&format!("name: {name}"), &metadata)
    };
    let text = [
        workload("Deployment", "a", ""),
        owned("ReplicaSet", "b", "kind: Deployment, name: a"),
        owned("Pod", "c", "kind: ReplicaSet, name: b"),
        owned("Job", "d", "kind: CronJob, name: gone"),
    ];
    assert_eq!(pods(&text.concat()), ["default/a tcp/1", "default/d tcp/1"]);
}

#[test]
fn errors_name_the_workload_and_the_field() {
    let good = workload("Deployment", "a", "");
    for (text, expected) in [
        (
            good.replace("template", "templat"),
            "Deployment a has no spec.template",
        ),
        (
            good.replace("Port: 1", "Port: 70000"),
            "Deployment a: invalid containerPort 70000",
        ),
        (
            good.replace("app: a", "version: 1"),
            "Deployment a: invalid labels {\"version\":1}",
        ),
        (
            good.replace("name: a", r#"name: "a;\e""#),
            r#"invalid Deployment: metadata.name is "a;\u001b""#,
        ),
        (
            workload("Deployment", "a", "replicas: two,"),
            "Deployment a: invalid replicas \"two\"",
        ),
        (
            workload("StatefulSet", "a", "replicas: 4000000000,"),
            "a lab has at most 1024 pods",
        ),
    ] {
        let error = format!("{:#}", read(&text).unwrap_err());
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn policies_for_the_usual_pods_keep_them() {
    for text in [
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
         metadata: {name: a, namespace: lab}, spec: {podSelector: {}}}",
        "{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy, \
         metadata: {name: a}, spec: {tier: Admin, priority: 1, subject: {namespaces: {}}}}",
    ] {
        let policies = Policies::of(&policy::documents(text).unwrap());
        assert!(policies.are_meant_for(NAMESPACE), "{text}");
        assert_eq!(read(text).unwrap().pods, []);
    }
}

#[test]
fn a_policy_outside_the_usual_pods_gets_a_pod_or_a_note() {
    let inside = |namespace| {
        format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: a, \
             namespace: {namespace}}}, spec: {{podSelector: {{matchLabels: {{app: db}}}}}}}}\n---\n"
        )
    };
    let everywhere = "{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy, \
         metadata: {name: a}, spec: {tier: Admin, priority: 1, subject: {namespaces: {}}}}";
    assert_eq!(pods(&(inside("shop") + everywhere)), ["shop/db tcp/80"]);
    assert_eq!(
        read(&(inside("shop") + &inside("lab"))).unwrap().notes,
        ["NetworkPolicy shop/a selects no pod: check its namespace and selector"]
    );
}

fn selector() -> impl Strategy<Value = Value> {
    let values = select(&["web", "DB", "true", "a.b"][..]);
    let labels = btree_map(select(&["app", "example.com/role"][..]), values, 0..3);
    let expression = select(vec![
        json!({ "key": "tier", "operator": "In", "values": ["x", "y"] }),
        json!({ "key": "tier", "operator": "NotIn", "values": ["x"] }),
        json!({ "key": "tier", "operator": "Exists" }),
        json!({ "key": "tier", "operator": "DoesNotExist" }),
    ]);
    (labels, vec(expression, 0..2))
        .prop_map(|(labels, more)| json!({ "matchLabels": labels, "matchExpressions": more }))
}

fn peer() -> impl Strategy<Value = Value> {
    let named = json!({ "matchLabels": { NAMESPACE_NAME: "ops" } });
    let namespaces = proptest::option::of(prop_oneof![selector(), Just(named)]);
    (selector(), namespaces).prop_map(|(pods, namespaces)| match namespaces {
        Some(namespaces) => json!({ "podSelector": pods, "namespaceSelector": namespaces }),
        None => json!({ "podSelector": pods }),
    })
}

proptest! {
    #[test]
    fn a_policy_without_workloads_gets_a_pod_for_each_selector(
        subject in selector(),
        peers in vec(peer(), 1..4),
    ) {
        let manifest = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "a" },
            "spec": { "podSelector": subject, "ingress": [{ "from": peers, "ports": [{ "port": 5432 }] }] },
        });
        let policy = NetworkPolicy::try_from(manifest.clone()).unwrap();
        let rules = policy.ingress.unwrap();
        let file = PolicyFile::of(&[manifest]).unwrap();
        let generated = policy::documents(file.files.get(GENERATED).map_or("", |text| text)).unwrap();
        let namespaces = Namespaces::of(&generated);
        let selects = |selector| file.pods.iter().any(|pod| namespaces.selects(selector, pod));

        let subject = PodSelector { namespaces: policy::Namespaces::Named(policy.namespace), pods: policy.pods };
        prop_assert!(selects(&subject), "{file:?}");
        for peer in &rules[0].peers {
            prop_assert!(matches!(peer, Peer::Pods(peer) if selects(peer)), "{peer:?} {file:?}");
        }
        let names: HashSet<_> = file.pods.iter().map(ToString::to_string).collect();
        prop_assert_eq!(names.len(), file.pods.len());
        for namespace in &generated {
            prop_assert_eq!(policy::namespace(namespace).1, []);
        }
        for pod in &file.pods {
            prop_assert_eq!(Vec::from_iter(pod.ports.iter().map(|port| port.number)), [80, 5432]);
        }
    }
}
