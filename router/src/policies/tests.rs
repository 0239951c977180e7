mod incremental;

use std::sync::Arc;

use control::PolicyQuestion;
use policy::{Closed, Connection, Labels};
use serde_json::json;

use super::*;
use crate::inventory::PodDescription;
use crate::inventory::tests::{CLIENT, SERVER, announced, description, own_pod, range, two_nodes};

#[expect(
    clippy::needless_pass_by_value,
    reason = "callers write the manifest in place"
)]
fn policy(name: &str, spec: Value) -> (Name, Value) {
    let manifest = json!({
        "kind": "NetworkPolicy", "metadata": {"name": name, "namespace": "shop"}, "spec": spec,
    });
    (Name::of(&manifest).unwrap(), manifest)
}

fn policies() -> Policies {
    Policies::new(two_nodes().into())
}

fn without_pods(kubernetes: bool) -> Policies {
    Policies::new(Snapshot::new("n1".parse().unwrap(), range(), kubernetes).into())
}

fn change<T>(policies: &Policies, change: impl FnOnce(&mut Snapshot) -> T) {
    policies.inventory.update(|inventory| {
        change(inventory);
        true
    });
}

fn save(policies: &Policies) -> Vec<u8> {
    let manifests = policies.saved();
    policies.inventory.snapshot().save(1, manifests)
}

fn allows(policies: &Policies, port: u16) -> bool {
    let connection = Connection {
        client: CLIENT.parse().unwrap(),
        server: SERVER.parse().unwrap(),
        protocol: policy::Protocol::Tcp,
        port,
    };
    policies.cluster().judge(&connection).allowed()
}

fn apply(policies: &mut Policies, (name, manifest): (Name, Value)) {
    policies.manifests_mut().apply(name, manifest);
}

#[test]
fn announced_pods_have_labels_and_named_ports() {
    let mut policies = policies();
    let from = json!([{"podSelector": {"matchLabels": {"app": "client"}}}]);
    let rule = json!([{"from": from, "ports": [{"port": "web"}]}]);
    apply(
        &mut policies,
        policy("server", json!({"podSelector": {}, "ingress": rule})),
    );
    assert!(allows(&policies, 80) && !allows(&policies, 81));
    change(&policies, |all| {
        all.update_peers([announced(2, BTreeSet::new())])
    });
    assert!(!allows(&policies, 80), "the other node has left");
}

#[test]
fn saved_state_is_restored() {
    let mut before = policies();
    apply(
        &mut before,
        policy(
            "server",
            json!({"podSelector": {}, "ingress": [{"ports": [{"port": "web"}]}]}),
        ),
    );
    let mut after = without_pods(true);
    let (attachment, pod) = own_pod("shop", "server", SERVER);
    change(&after, |all| all.add_pod(attachment, pod));
    assert!(after.restore(&save(&before), &[]));
    assert_eq!(save(&after), save(&before));
    assert!(allows(&after, 80) && !allows(&after, 81));
    assert!(!after.restore(b"{", &[]));
}

/// While the API server is away, a new pod is closed only where policies may apply to it.
#[test]
fn pod_without_description_is_closed_if_there_are_policies() {
    let mut policies = policies();
    change(&policies, |all| all.describe("shop", "server", None));
    assert!(policies.unknown_pods().is_empty() && allows(&policies, 80));
    apply(
        &mut policies,
        policy(
            "other",
            json!({"podSelector": {"matchLabels": {"app": "x"}}}),
        ),
    );
    assert_eq!(policies.unknown_pods().len(), 1);
    assert!(!allows(&policies, 80));
    change(&policies, |all| {
        all.describe("shop", "server", Some(description("server")))
    });
    assert!(allows(&policies, 80));
    assert_eq!(
        policies.inventory.snapshot().announcements().len(),
        2,
        "the node and its pod"
    );
}

/// A policy that makes no sense stays closed, and is named.
#[test]
fn unreadable_policies_close_their_pods() {
    for (spec, why) in [
        (
            json!({"podSelector": {}, "ingress": [{"ports": [{"port": 0}]}]}),
            "its rules allow nothing",
        ),
        (
            json!({"podSelector": {"matchExpressions": [{"key": "a", "operator": "Like"}]}}),
            "all pods",
        ),
        (json!({"podSelector": 7}), "all pods"),
        (json!("closed"), "all pods"),
        (
            json!({"podSelector": {}, "ingress": [{"form": []}]}),
            "invalid spec.ingress[0].form \"[]\": unknown field; did you mean from?",
        ),
    ] {
        let mut policies = policies();
        apply(&mut policies, policy("odd", spec.clone()));
        assert!(!allows(&policies, 80), "{spec}");
        let problems = policies.manifests().problems();
        let [(name, problem)] = &problems[..] else {
            panic!("{spec}: {problems:?}")
        };
        assert!(
            name == "NetworkPolicy shop/odd" && problem.contains(why),
            "{problem}"
        );
    }
}

#[test]
fn unreadable_egress_rules_close_egress() {
    let mut policies = policies();
    let rule = json!({"to": [{"ipBlock": {"cidr": "10.0.0.0"}}]});
    let spec = json!({"podSelector": {}, "egress": [rule]});
    apply(&mut policies, policy("odd", spec));
    let connection = Connection {
        client: SERVER.parse().unwrap(),
        server: CLIENT.parse().unwrap(),
        protocol: policy::Protocol::Tcp,
        port: 80,
    };
    assert!(!policies.cluster().judge(&connection).allowed());
}

/// The API server may still describe the last pod with this name, which may have finished.
#[test]
fn new_pod_does_not_get_the_labels_of_an_earlier_one() {
    let mut policies = policies();
    let rule = json!([{"podSelector": {"matchLabels": {"app": "server"}}}]);
    apply(
        &mut policies,
        policy(
            "server",
            json!({"podSelector": {}, "ingress": [{"from": rule}]}),
        ),
    );
    let describe = |policies: &Policies, uid: &str, has_finished| {
        let pod = PodDescription {
            uid: Some(uid.to_owned()),
            has_finished,
            ..description("server")
        };
        change(policies, |all| all.describe("shop", "second", Some(pod)));
    };
    let (attachment, mut pod) = own_pod("shop", "second", "10.32.0.9");
    pod.pod.uid = Some("new".to_owned());
    change(&policies, |all| all.add_pod(attachment, pod));
    let connection = Connection {
        client: "10.32.0.9".parse().unwrap(),
        server: SERVER.parse().unwrap(),
        protocol: policy::Protocol::Tcp,
        port: 80,
    };
    for (uid, has_finished, is_allowed) in [
        ("old", false, false),
        ("old", true, false),
        ("new", false, true),
        ("new", true, false),
    ] {
        describe(&policies, uid, has_finished);
        let judged = policies.cluster();
        assert_eq!(
            judged.judge(&connection).allowed(),
            is_allowed,
            "{uid}, {has_finished}"
        );
        assert_eq!(
            policies.inventory.snapshot().announcements().len(),
            2 + usize::from(is_allowed)
        );
    }
}

/// A policy of administrators with an unknown field or action forbids rather than allows.
#[test]
fn unknown_fields_of_cluster_policies_are_reported() {
    let client = json!([{"pods": {"podSelector": {"matchLabels": {"app": "client"}}}}]);
    let stranger = json!([{"pods": {"podSelector": {"matchLabels": {"app": "stranger"}}}}]);
    let port = json!([{"tcp": {"destinationPort": {"number": 80}}}]);
    let deny = json!({"action": "Deny", "from": client});
    for (rules, why) in [
        (json!([{"action": "Accept", "from": client}, deny]), None),
        (
            json!([{"action": "Allow", "from": client}]),
            Some("invalid spec.ingress[0].action \"Allow\""),
        ),
        (
            json!([{"action": "Accept", "from": client, "ports": [{"port": 443}]}, deny]),
            Some("invalid spec.ingress[0].ports"),
        ),
        (
            json!([{"action": "Deny", "from": stranger, "protocol": port}]),
            Some("did you mean protocols?"),
        ),
    ] {
        let mut policies = policies();
        let manifest = json!({
            "kind": "ClusterNetworkPolicy", "metadata": {"name": "a"},
            "spec": {"tier": "Admin", "priority": 5, "subject": {"namespaces": {}}, "ingress": rules},
        });
        apply(&mut policies, (Name::of(&manifest).unwrap(), manifest));
        assert_eq!(allows(&policies, 80), why.is_none(), "{why:?}");
        let problems = policies.manifests().problems();
        let problem = problems.first().map(|(_, problem)| problem.as_str());
        assert_eq!(problem.is_some(), why.is_some(), "{problem:?}");
        assert!(
            problem
                .unwrap_or_default()
                .contains(why.unwrap_or_default()),
            "{problem:?}"
        );
    }
}

/// The labels of a pod on another node arrive a moment after its first packet.
#[test]
fn unknown_pods_are_denied_if_some_pods_are() {
    let mut policies = policies();
    let manifest = json!({
        "kind": "ClusterNetworkPolicy", "metadata": {"name": "a"},
        "spec": {"tier": "Admin", "priority": 5, "subject": {"namespaces": {}}, "ingress": [
            {"action": "Deny", "from": [{"namespaces": {"matchLabels": {"team": "blue"}}}]},
        ]},
    });
    apply(&mut policies, (Name::of(&manifest).unwrap(), manifest));
    assert!(allows(&policies, 80));
    change(&policies, |all| {
        all.update_peers([announced(2, BTreeSet::new())])
    });
    assert!(!allows(&policies, 80));
}

#[test]
fn equal_priorities_are_reported() {
    let mut policies = policies();
    for name in ["a", "b"] {
        let manifest = json!({
            "kind": "ClusterNetworkPolicy", "metadata": {"name": name},
            "spec": {"tier": "Admin", "priority": 5, "subject": {"namespaces": {}}},
        });
        apply(&mut policies, (Name::of(&manifest).unwrap(), manifest));
    }
    let problems = policies.manifests().problems();
    assert!(
        problems.len() == 1 && problems[0].1.contains("priority of a, 5"),
        "{problems:?}"
    );
}

#[test]
fn audited_policies_deny_nothing() {
    let mut policies = policies();
    let (name, mut manifest) = policy("draft", json!({"podSelector": {}}));
    manifest["metadata"]["annotations"] = json!({"weft/audit": "true"});
    apply(&mut policies, (name, manifest));
    assert!(allows(&policies, 80) && policies.manifests().has_audited());
    let (after, _) = policies.cluster_with(Vec::new());
    assert!(
        after.network_policies.is_empty(),
        "a trial enforces other policies"
    );
    let audited = policies.cluster_around(&Default::default(), true);
    assert!(!audited.network_policies.is_empty() && policies.cluster().network_policies.is_empty());
}

#[test]
fn questions_name_pods_and_ports_in_several_ways() {
    let mut policies = policies();
    apply(
        &mut policies,
        policy(
            "server",
            json!({"podSelector": {"matchLabels": {"app": "server"}}}),
        ),
    );
    let cluster = policies.cluster();
    let ask = |from: &str, to: &str, port: &str| {
        let question = PolicyQuestion {
            from: from.to_owned(),
            to: to.to_owned(),
            port: port.to_owned(),
        };
        question::answer(&cluster, &question, &[], &Closed::default())
    };
    for (port, shown) in [
        ("80", "TCP 80"),
        ("web", "TCP 80"),
        ("udp/53", "UDP 53"),
        ("53/UDP", "UDP 53"),
        ("icmp", "ICMP"),
    ] {
        let answer = ask("shop/client", "server", port).unwrap();
        assert_eq!(answer.connection.port, shown);
        assert!(!answer.allowed);
        assert_eq!(answer.remedies.len(), 1);
    }
    assert!(ask(SERVER, CLIENT, "80").unwrap().allowed);
    for (from, to, port, error) in [
        ("shop/none", "server", "80", "\"shop/none\""),
        ("client", "server", "http", "\"http\""),
        ("client", "::1", "80", "one family"),
    ] {
        let refused = ask(from, to, port).unwrap_err();
        assert!(refused.contains(error), "{refused}");
    }
}

/// The suggested rule allows the connection, and no other pod. Labels that controllers give do not
/// count.
#[test]
fn remedy_allows_only_the_client() {
    for (labels, has_own) in [
        (vec!["app"], true),
        (vec!["app", "pod-template-hash"], true),
        (
            vec![
                "controller-revision-hash",
                "statefulset.kubernetes.io/pod-name",
            ],
            false,
        ),
        (
            vec!["batch.kubernetes.io/job-name", "controller-uid", "job-name"],
            false,
        ),
        (
            vec!["app.kubernetes.io/name", "apps.kubernetes.io/pod-index"],
            true,
        ),
        (vec![], false),
    ] {
        let mut policies = policies();
        let closed = json!({"podSelector": {"matchLabels": {"app": "server"}}});
        apply(&mut policies, policy("server", closed));
        let mut cluster = policies.cluster();
        let client = cluster.pods.iter_mut().find(|pod| pod.name == "client");
        let client = Arc::make_mut(client.unwrap());
        client.labels = Arc::new(
            labels
                .iter()
                .map(|key| ((*key).to_owned(), "x".to_owned()))
                .collect(),
        );
        let mut stranger = client.clone();
        let address = "10.40.0.99".parse().unwrap();
        (stranger.name, stranger.addresses) = ("stranger".to_owned(), vec![address]);
        Arc::make_mut(&mut stranger.labels).retain(|key, _| question::is_generated(key));

        let question = PolicyQuestion {
            from: "client".to_owned(),
            to: "server".to_owned(),
            port: "80".to_owned(),
        };
        let answer = question::answer(&cluster, &question, &[], &Closed::default()).unwrap();
        let remedy = answer.remedies[0].split_once(": ").unwrap().1;
        let (rule, advice) = remedy.split_once(" (first").unwrap_or((remedy, ""));
        assert_eq!(advice.is_empty(), has_own, "{remedy}");
        let rule: Value = serde_saphyr::from_str(rule).unwrap();
        if !has_own {
            let labels = &rule["from"][0]["podSelector"]["matchLabels"];
            let client = cluster.pods.iter_mut().find(|pod| pod.name == "client");
            let labels = serde_json::from_value::<Labels>(labels.clone()).unwrap();
            Arc::make_mut(&mut Arc::make_mut(client.unwrap()).labels).extend(labels);
        }
        cluster.pods.push(Arc::new(stranger));
        let (_, manifest) = policy("server", json!({"podSelector": {}, "ingress": [rule]}));
        cluster.network_policies = vec![serde_json::from_value(manifest).unwrap()];
        let allows = |client, port| {
            let server = SERVER.parse().unwrap();
            let protocol = policy::Protocol::Tcp;
            let connection = Connection {
                client,
                server,
                protocol,
                port,
            };
            cluster.judge(&connection).allowed()
        };
        assert!(allows(CLIENT.parse().unwrap(), 80), "{remedy}");
        assert!(!allows(CLIENT.parse().unwrap(), 81), "{remedy}");
        assert!(!allows(address, 80), "{remedy}");
    }
}

/// The spoof guard drops packets to the routers' ports, except between pods.
#[test]
fn ports_of_routers_are_closed_to_pods() {
    let policies = policies();
    let own = ["192.0.2.1", "10.32.0.1"].map(|address| BTreeSet::from([address.parse().unwrap()]));
    change(&policies, |all| all.set_addresses(own));
    let guarded = [(policy::Protocol::Tcp, 6783), (policy::Protocol::Udp, 6784)];
    for (from, to, port, is_allowed) in [
        ("server", "n1", "6783", false),
        ("server", "n1", "udp/6784", false),
        ("server", "n1", "udp/6783", true),
        ("server", "198.51.100.7", "6783", false),
        ("server", "client", "6783", true),
        ("n1", "client", "6783", true),
        ("n1", "198.51.100.7", "6783", true),
    ] {
        let question = PolicyQuestion {
            from: from.to_owned(),
            to: to.to_owned(),
            port: port.to_owned(),
        };
        let answer =
            question::answer(&policies.cluster(), &question, &guarded, &Closed::default()).unwrap();
        assert_eq!(answer.allowed, is_allowed, "{from} to {to}, {port}");
        assert!(answer.remedies.is_empty());
    }
}

/// Without Kubernetes, a pod names its ports with labels.
#[test]
fn labels_name_ports_without_kubernetes() {
    let mut policies = without_pods(false);
    let label = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    let (attachment, mut pod) = own_pod("shop", "server", SERVER);
    pod.labels = [
        label("weft/port.web", "80"),
        label("weft/port.dns", "udp/53"),
    ]
    .into();
    change(&policies, |all| all.add_pod(attachment, pod));
    let rule = json!([{"ports": [{"port": "web"}]}]);
    apply(
        &mut policies,
        policy("server", json!({"podSelector": {}, "ingress": rule})),
    );
    assert!(allows(&policies, 80) && !allows(&policies, 53));
}

#[test]
fn trial_lists_what_would_change() {
    let policies = policies();
    let closed = policy(
        "server",
        json!({"podSelector": {"matchLabels": {"app": "server"}}, "ingress": [{"ports": [{"port": 80}]}]}),
    );
    let (after, problems) = policies.cluster_with(vec![closed]);
    assert!(problems.is_empty());
    let result = trial::compare(&policies.cluster(), &after, || false);
    let change = result
        .changes
        .iter()
        .find(|change| change.from == "shop/client")
        .unwrap();
    assert_eq!(change.to, "shop/server");
    let ports = [
        "TCP 1-79",
        "TCP 81-65535",
        "all UDP ports",
        "all SCTP ports",
        "ICMP",
    ];
    assert!(!change.allowed && change.ports == ports, "{change:?}");
    let open = [80, 81].map(|port| Connection {
        client: CLIENT.parse().unwrap(),
        server: SERVER.parse().unwrap(),
        protocol: policy::Protocol::Tcp,
        port,
    });
    let cut = trial::cut(&policies.cluster(), &after, &open.into(), || false);
    assert_eq!(cut.len(), 1);
    assert_eq!(cut[0].port, "TCP 81");
}
