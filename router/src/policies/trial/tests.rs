//! What people read in an answer is right for each pod, node and address, at each port.

use policy::{
    Action, Block, ClusterPolicy, ClusterRule, Labels, NamedPort, Namespaces, NetworkPolicy, Node,
    Operator, Pod, PodSelector, Port, Requirement, Rule, Selector, Tier,
};
use proptest::collection::{btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

/// Addresses of nobody, in and outside of [`BLOCKS`].
const OTHERS: [&str; 4] = ["203.0.113.1", "203.0.113.200", "10.32.0.99", "198.51.100.1"];
const BLOCKS: [&str; 6] = [
    "0.0.0.0/0",
    "10.32.0.0/12",
    "10.32.0.0/30",
    "10.32.0.5/32",
    "203.0.113.0/25",
    "192.0.2.10/32",
];
const PORTS: [(Protocol, u16); 9] = [
    (Protocol::Tcp, 1),
    (Protocol::Tcp, 80),
    (Protocol::Tcp, 81),
    (Protocol::Tcp, 84),
    (Protocol::Tcp, 64_999),
    (Protocol::Tcp, 65_535),
    (Protocol::Udp, 80),
    (Protocol::Sctp, 9),
    (Protocol::Other, 0),
];

fn selector() -> impl Strategy<Value = Selector> {
    let key = select(&["app", "pod-template-hash"][..]);
    let values = btree_set(select(&["0", "1"][..]).prop_map(str::to_owned), 1..3);
    let requirement = (key, values).prop_map(|(key, values)| Requirement {
        key: key.to_owned(),
        operator: Operator::In(values),
    });
    vec(requirement, 0..2).prop_map(Selector::from_iter)
}

fn rule() -> impl Strategy<Value = Rule> {
    let network = || select(&BLOCKS[..]).prop_map(|text| text.parse().unwrap());
    let pods = (selector(), selector()).prop_map(|(namespaces, pods)| PodSelector {
        namespaces: Namespaces::Labelled(match pods == Selector::default() {
            true => Selector::default(),
            false => namespaces,
        }),
        pods,
    });
    let block = (network(), vec(network(), 0..2));
    let peer = prop_oneof![
        3 => pods.prop_map(Peer::Pods),
        1 => selector().prop_map(Peer::Nodes),
        3 => block.prop_map(|(network, except)| Peer::Block(Block { network, except })),
    ];
    let port = prop_oneof![
        Just(Port::All(Protocol::Udp)),
        (80..82_u16, 0..9_u16)
            .prop_map(|(first, more)| { Port::Range(Protocol::Tcp, first, first + more) }),
        Just(Port::Named("web".to_owned(), None)),
    ];
    (vec(peer, 0..3), vec(port, 0..3)).prop_map(|(peers, ports)| Rule { peers, ports })
}

type AllPolicies = (Vec<NetworkPolicy>, Vec<ClusterPolicy>);

fn policies() -> impl Strategy<Value = AllPolicies> {
    let rules = || option::of(vec(rule(), 0..3));
    let network =
        (selector(), rules(), rules()).prop_map(|(pods, ingress, egress)| NetworkPolicy {
            namespace: "a".to_owned(),
            name: "policy".to_owned(),
            pods,
            ingress,
            egress,
        });
    let action = select(&[Action::Accept, Action::Deny, Action::Pass][..]);
    let cluster_rule = (action, rule()).prop_map(|(action, rule)| ClusterRule {
        name: String::new(),
        action,
        rule,
    });
    let cluster = (selector(), vec(cluster_rule, 1..3), any::<bool>());
    let cluster = cluster.prop_map(|(pods, rules, is_egress)| {
        let (ingress, egress) = match is_egress {
            true => (Vec::new(), rules),
            false => (rules, Vec::new()),
        };
        ClusterPolicy {
            kind: "ClusterNetworkPolicy",
            name: "policy".to_owned(),
            tier: Tier::Admin,
            priority: 0,
            subject: PodSelector {
                namespaces: Namespaces::Labelled(Selector::default()),
                pods,
            },
            ingress,
            egress,
        }
    });
    (vec(network, 0..3), vec(cluster, 0..2))
}

/// Pods of few kinds on two nodes.
fn pods() -> impl Strategy<Value = Vec<Arc<Pod>>> {
    let bit = || select(&["0", "1"][..]);
    let pod = (bit(), bit(), bit(), any::<bool>());
    vec(pod, 1..7).prop_map(|pods| {
        let pods = (2..).zip(pods).map(|(index, (node, app, hash, has_port))| {
            let labels = [("app", app), ("pod-template-hash", hash)];
            let port = NamedPort {
                name: "web".to_owned(),
                protocol: Protocol::Tcp,
                port: 84,
            };
            Arc::new(Pod {
                namespace: "a".to_owned(),
                name: format!("p{index}"),
                node: format!("n{node}").into(),
                addresses: vec![IpAddr::from([10, 32, 0, index])],
                labels: Arc::new(
                    labels
                        .map(|(key, value)| (key.to_owned(), value.to_owned()))
                        .into(),
                ),
                ports: if has_port { vec![port] } else { Vec::new() },
            })
        });
        pods.collect()
    })
}

fn cluster(pods: &[Arc<Pod>], (network_policies, cluster_policies): AllPolicies) -> Cluster {
    let nodes = [0, 1].map(|number: u8| Node {
        name: format!("n{number}"),
        labels: Arc::new([("app".to_owned(), number.to_string())].into()),
        addresses: vec![IpAddr::from([192, 0, 2, 10 + number])],
        overlay_addresses: vec![IpAddr::from([10, 33, number, 1])],
    });
    Cluster {
        pods: pods.to_vec(),
        nodes: nodes.into(),
        network_policies,
        cluster_policies,
        ..Cluster::default()
    }
}

/// Whether people take this address for one of those that the text names.
fn means(cluster: &Cluster, text: &str, address: IpAddr, other: IpAddr) -> bool {
    let pod = |address| {
        cluster
            .pods
            .iter()
            .find(|pod| pod.addresses.contains(&address))
    };
    let node = |address| {
        cluster
            .nodes
            .iter()
            .find(|node| node.addresses.contains(&address))
    };
    if let Some(pod) = pod(address) {
        let name = format!("{}/{}", pod.namespace, pod.name);
        if text == "itself" {
            return address == other;
        }
        let Some((first, _)) = text.split_once(" and ") else {
            return text.split(", ").any(|one| one == name);
        };
        // What people see of "like it".
        let kind = |pod: &Pod| (pod.labels.get("app").cloned(), pod.ports.clone());
        let mut pods = cluster.pods.iter();
        let first = pods.find(|pod| format!("{}/{}", pod.namespace, pod.name) == first);
        return first.is_some_and(|first| kind(first) == kind(pod));
    }
    if let Some(node) = node(address) {
        let is_own = pod(other).is_some_and(|pod| *pod.node == node.name);
        if text == "its own node" {
            return is_own;
        }
        if let Some(text) = text.strip_suffix(", if it is its own node") {
            return is_own && means(cluster, text, address, other);
        }
        let (text, except_own) = match text.strip_suffix(" (except its own node)") {
            Some(text) => (text, true),
            None => (text, false),
        };
        let name = format!("node {}", node.name);
        let names = text
            .split(", ")
            .map(|one| one.split(" (").next().unwrap_or_default());
        let is_named = text == "all nodes" || names.into_iter().any(|one| one == name);
        return is_named && !(except_own && is_own);
    }
    let text = text.strip_prefix("other addresses of ").unwrap_or(text);
    let networks = text.strip_prefix("the outside").unwrap_or(text);
    let networks = networks.strip_prefix(", except ").unwrap_or(networks);
    let is_inside = |one: &str| match (one.parse::<ipnet::IpNet>(), one.split_once('-')) {
        (Ok(network), _) => network.contains(&address),
        (Err(_), Some((first, last))) => {
            (first.parse().unwrap()..=last.parse::<IpAddr>().unwrap()).contains(&address)
        }
        (Err(_), None) => false,
    };
    networks.split(", ").any(is_inside) != text.starts_with("the outside")
}

fn has_port(texts: &[String], protocol: Protocol, port: u16) -> bool {
    texts.iter().any(|text| {
        let ports = text.strip_prefix(&format!("{protocol} "));
        let ports = ports.map(|ports| ports.split_once('-').unwrap_or((ports, ports)));
        let is_inside = ports.is_some_and(|(first, last)| {
            (first.parse().unwrap()..=last.parse::<u16>().unwrap()).contains(&port)
        });
        is_inside
            || text == "all ports and protocols"
            || *text == format!("all {protocol} ports")
            || *text == protocol.to_string()
    })
}

proptest! {
    #[test]
    #[ignore = "slow: .ci/full"]
    fn answer_is_right_for_each_pod(pods in pods(), old in policies(), new in policies()) {
        let (before, after) = (cluster(&pods, old), cluster(&pods, new));
        let result = compare(&before, &after, || false);
        prop_assume!(!result.truncated);
        let others = OTHERS.map(|text| text.parse().unwrap());
        let nodes = before.nodes.iter().map(|node| node.addresses[0]);
        let ends: Vec<IpAddr> = pods.iter().map(|pod| pod.addresses[0]).chain(nodes).chain(others).collect();
        for (client, server) in ends.iter().flat_map(|one| ends.iter().map(move |two| (*one, *two))) {
            for (protocol, port) in PORTS {
                let connection = Connection { client, server, protocol, port };
                let allowed = after.judge(&connection).allowed();
                let expected = (before.judge(&connection).allowed() != allowed).then_some(allowed);
                let found = result.changes.iter().find(|change| {
                    (change.to == "itself") == (client == server)
                        && has_port(&change.ports, protocol, port)
                        && means(&before, &change.from, client, server)
                        && means(&before, &change.to, server, client)
                });
                prop_assert_eq!(
                    found.map(|change| change.allowed), expected,
                    "{:?}\n{:#?}", connection, result.changes
                );
            }
        }
    }
}

/// Each of many pods has its own generated label, and all are one line.
#[test]
fn replicas_are_one_line() {
    let pods = (2..200_u8).map(|index| {
        let labels = [
            ("app".to_owned(), "web".to_owned()),
            (
                "statefulset.kubernetes.io/pod-name".to_owned(),
                index.to_string(),
            ),
        ];
        Arc::new(Pod {
            namespace: "a".to_owned(),
            name: format!("web-{index}"),
            node: "n0".into(),
            addresses: vec![IpAddr::from([10, 32, 0, index])],
            labels: Arc::new(Labels::from(labels)),
            ports: Vec::new(),
        })
    });
    let pods: Vec<_> = pods.collect();
    let before = cluster(&pods, AllPolicies::default());
    let mut after = before.clone();
    after.network_policies.push(NetworkPolicy {
        namespace: "a".to_owned(),
        name: "closed".to_owned(),
        pods: Selector::default(),
        ingress: Some(Vec::new()),
        egress: None,
    });
    let result = compare(&before, &after, || false);
    let changes = result.changes.iter();
    let changes: Vec<_> = changes
        .map(|change| (change.from.as_str(), change.to.as_str()))
        .collect();
    let web = "a/web-2 and 197 like it";
    assert_eq!(
        changes,
        [
            (web, web),
            ("all nodes (except its own node)", web),
            ("the outside", web)
        ]
    );
}
