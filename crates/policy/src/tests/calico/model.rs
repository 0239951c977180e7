//! Compares translated policies with a model of Calico's evaluation.

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use super::*;

/// A policy of Calico.
#[derive(Clone, Debug)]
struct Policy {
    namespace: Option<&'static str>,
    order: Option<u16>,
    subject: Subject,
    /// For ingress and egress.
    rules: [Option<Vec<Rule>>; 2],
}

#[derive(Clone, Debug)]
struct Rule {
    allows: bool,
    peer: Peer,
    port: Option<u16>,
}

/// A selector, and the pods that it means.
#[derive(Clone, Copy, Debug)]
struct Subject(&'static str, fn(&Pod) -> bool);

/// A source or destination, and what it means.
#[derive(Clone, Copy, Debug)]
struct Peer(&'static str, fn(&Other<'_>) -> bool);

/// The other side of a connection.
struct Other<'a> {
    address: IpAddr,
    /// Only if it is a pod.
    pod: Option<&'a Pod>,
    /// Whether it is a pod in the namespace of the policy, which may have none.
    is_near: bool,
}

const SUBJECTS: [Subject; 5] = [
    Subject("all()", |_| true),
    Subject("app == 'api'", |pod| pod.name == "api"),
    Subject("app != 'api' && !(app in {'db'})", |pod| {
        !["api", "db"].contains(&&*pod.name)
    }),
    Subject("app == 'web' || has(app) && app == 'dns'", |pod| {
        ["web", "dns"].contains(&&*pod.name)
    }),
    Subject("projectcalico.org/namespace == 'shop'", |pod| {
        pod.namespace == "shop"
    }),
];

const PEERS: [Peer; 7] = [
    Peer("{}", |_| true),
    Peer("{selector: app == 'web'}", |other| {
        other.is_near && other.has_name("web")
    }),
    Peer(
        "{selector: '!(app == \"web\" || app == \"db\")'}",
        |other| other.is_near && !other.has_name("web") && !other.has_name("db"),
    ),
    Peer("{namespaceSelector: team == 'ops'}", |other| {
        other.pod.is_some_and(|pod| pod.namespace != "shop")
    }),
    Peer(
        "{namespaceSelector: all(), notSelector: has(app) && app == 'dns'}",
        |other| other.pod.is_some() && !other.has_name("dns"),
    ),
    Peer("{nets: [10.32.0.0/14, 203.0.113.0/24]}", |other| {
        let address = other.address.to_string();
        address.starts_with("10.32.") || address.starts_with("203.")
    }),
    Peer("{notNets: [203.0.113.0/24]}", |other| {
        !other.address.to_string().starts_with("203.")
    }),
];

/// The only NetworkPolicy of Kubernetes, and what Calico makes of it.
const KUBERNETES: &str = "
metadata: {name: api, namespace: shop}
spec:
  podSelector: {matchLabels: {app: api}}
  policyTypes: [Ingress, Egress]
  ingress: [{ports: [{port: 80}]}]
  egress: [{to: [{podSelector: {matchLabels: {app: web}}}]}]";

impl Other<'_> {
    fn has_name(&self, name: &str) -> bool {
        self.pod.is_some_and(|pod| pod.name == name)
    }
}

fn kubernetes() -> Policy {
    let rule = |peer, port| Rule {
        allows: true,
        peer,
        port,
    };
    Policy {
        namespace: Some("shop"),
        order: Some(1000),
        subject: SUBJECTS[1],
        rules: [
            Some(vec![rule(PEERS[0], Some(80))]),
            Some(vec![rule(PEERS[1], None)]),
        ],
    }
}

impl Policy {
    fn document(&self, name: &str) -> Value {
        let kind = match self.namespace {
            Some(_) => "NetworkPolicy",
            None => "GlobalNetworkPolicy",
        };
        let mut types = Vec::new();
        let [ingress, egress] = [("Ingress", "source"), ("Egress", "destination")];
        let rules: Vec<_> = [ingress, egress]
            .into_iter()
            .zip(&self.rules)
            .map(|((name, side), rules)| {
                types.extend(rules.is_some().then_some(name));
                let rules = rules.iter().flatten().map(|rule| {
                    let mut document =
                        json!({"action": if rule.allows { "Allow" } else { "Deny" }});
                    document[side] = serde_saphyr::from_str(rule.peer.0).unwrap();
                    if let Some(port) = rule.port {
                        document["protocol"] = "TCP".into();
                        document["destination"]["ports"] = json!([port]);
                    }
                    document
                });
                rules.collect::<Value>()
            })
            .collect();
        json!({
            "apiVersion": "projectcalico.org/v3",
            "kind": kind,
            "metadata": {"name": name, "namespace": self.namespace},
            "spec": {
                "order": self.order,
                "selector": self.subject.0,
                "types": types,
                "ingress": rules[0],
                "egress": rules[1],
            },
        })
    }

    fn uses_networks(&self, direction: usize) -> bool {
        let mut rules = self.rules[direction].iter().flatten();
        rules.any(|rule| rule.peer.0.contains("ets:"))
    }
}

/// Whether Calico allows a connection. The policies are in order.
fn allows(cluster: &Cluster, policies: &[Policy], connection: &Connection) -> bool {
    let pod = |address| {
        let mut pods = cluster.pods.iter();
        pods.find(|pod| pod.addresses.contains(&address))
    };
    let sides = [
        (0, connection.server, connection.client),
        (1, connection.client, connection.server),
    ];
    sides.into_iter().all(|(direction, address, other)| {
        let Some(subject) = pod(address) else {
            return true;
        };
        let policies: Vec<_> = policies
            .iter()
            .filter(|policy| {
                policy
                    .namespace
                    .is_none_or(|name| name == subject.namespace)
                    && (policy.subject.1)(subject)
                    && policy.rules[direction].is_some()
            })
            .collect();
        let rules = policies.iter().flat_map(|policy| {
            let rules = policy.rules[direction].iter().flatten();
            rules.map(|rule| (policy.namespace, rule))
        });
        let mut matching = rules.filter(|(namespace, rule)| {
            let other = Other {
                address: other,
                pod: pod(other).map(|pod| &**pod),
                is_near: pod(other)
                    .is_some_and(|pod| namespace.is_none_or(|name| name == pod.namespace)),
            };
            (rule.peer.1)(&other) && rule.port.is_none_or(|port| port == connection.port)
        });
        match matching.next() {
            Some((_, rule)) => rule.allows,
            None => policies.is_empty(),
        }
    })
}

fn policies() -> impl Strategy<Value = Vec<Policy>> {
    let rule = (any::<bool>(), select(&PEERS[..]), option::of(80..82_u16))
        .prop_map(|(allows, peer, port)| Rule { allows, peer, port });
    let rules = move || option::weighted(0.7, vec(rule.clone(), 0..3));
    let parts = (
        select(&[None, Some("shop")][..]),
        select(&[None, Some(10), Some(1000), Some(2000)][..]),
        select(&SUBJECTS[..]),
        (rules(), rules()),
    );
    let policy = parts.prop_map(|(namespace, order, subject, (ingress, egress))| Policy {
        namespace,
        order,
        subject,
        rules: [ingress, egress],
    });
    let applies = |policy: &Policy| policy.rules.iter().any(Option::is_some);
    let policies = vec(policy.prop_filter("a policy has a type", applies), 0..5);
    policies.prop_map(|mut policies| {
        policies.sort_by_key(|policy| policy.order.unwrap_or(u16::MAX));
        policies
    })
}

proptest! {
    #[test]
    #[ignore = "slow: .ci/full"]
    fn verdicts_are_those_of_calico(policies in policies(), has_kubernetes in any::<bool>()) {
        let named = (0..).zip(&policies);
        let documents = named.map(|(index, policy)| policy.document(&format!("p{index}")));
        let (mut cluster, notes) = import(documents.collect());
        let mut all = policies.clone();
        if has_kubernetes {
            apply(&mut cluster, KUBERNETES);
            let is_before = |policy: &Policy| policy.order.is_some_and(|order| order <= 1000);
            let index = all.partition_point(is_before);
            all.insert(index, kubernetes());
        }
        let pods: Vec<_> = cluster.pods.iter().map(|pod| pod.addresses[0]).collect();
        let others = ["203.0.113.1", "198.51.100.1"].map(address);
        let addresses = [&pods[..], &others].concat();
        let pairs = addresses
            .iter()
            .flat_map(|client| addresses.iter().map(move |server| (*client, *server)));
        for (client, server) in pairs.filter(|(client, server)| client != server) {
            for port in [80, 81] {
                let connection = Connection { client, server, protocol: Protocol::Tcp, port };
                let expected = allows(&cluster, &all, &connection);
                let judgement = cluster.judge(&connection);
                let actual = judgement.allowed();
                // ClusterNetworkPolicies match clients by selectors only.
                let is_exact = pods.contains(&client)
                    && !policies.iter().any(|policy| policy.uses_networks(0));
                let is_named = |allows_more| {
                    notes.iter().any(|note| note.allows_more == allows_more)
                };
                let is_right = match (expected, actual) {
                    (false, true) => !is_exact && is_named(true),
                    (true, false) => (!is_exact || has_kubernetes) && is_named(false),
                    _ => true,
                };
                prop_assert!(is_right, "{connection:?} {judgement:#?}");
            }
        }
    }
}
