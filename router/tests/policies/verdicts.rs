//! What the kernel passes is what the policies say.

use std::net::IpAddr;
use std::process::Command;
use std::sync::Arc;

use policy::{Cluster, Connection, NamedPort, Pod, Protocol};

use crate::cases;
use crate::node::{Node, Way};

/// Hosts outside the cluster, for each family.
const OUTSIDE: [[&str; 2]; 2] = [
    ["198.51.100.7", "203.0.113.9"],
    ["2001:db8:1::7", "2001:db8:2::9"],
];

pub(crate) fn cluster() -> Cluster {
    let mut cluster = Cluster::default();
    for (number, name) in (2u8..).zip(["x/a", "x/b", "x/c", "y/a", "y/b", "z/a"]) {
        let (namespace, pod) = name.split_once('/').unwrap();
        cluster.namespaces.insert(
            namespace.to_owned(),
            [("ns".to_owned(), namespace.to_owned())].into(),
        );
        cluster.pods.push(Arc::new(Pod {
            namespace: namespace.to_owned(),
            name: pod.to_owned(),
            node: "node0".into(),
            addresses: vec![IpAddr::from([10, 32, 0, number])],
            labels: Arc::new([("pod".to_owned(), pod.to_owned())].into()),
            ports: vec![NamedPort {
                name: "http".to_owned(),
                protocol: Protocol::Tcp,
                port: 80,
            }],
        }));
    }
    cluster
}

/// The same cluster with IPv6 addresses.
pub(crate) fn cluster6() -> Cluster {
    let mut cluster = cluster();
    for (number, pod) in (2..).zip(&mut cluster.pods) {
        let address = IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, number]);
        Arc::make_mut(pod).addresses = vec![address];
    }
    cluster
}

fn connections(cluster: &Cluster) -> Vec<Connection> {
    let pods: Vec<_> = cluster.pods.iter().map(|pod| pod.addresses[0]).collect();
    let outside = OUTSIDE[usize::from(pods[0].is_ipv6())];
    let outside = outside.map(|address| address.parse().unwrap());
    let all: Vec<IpAddr> = pods.iter().copied().chain(outside).collect();
    let is_pod = |address: &IpAddr| pods.contains(address);
    let mut connections = Vec::new();
    for client in &all {
        for server in all.iter().filter(|server| is_pod(client) || is_pod(server)) {
            for (protocol, port) in [
                (Protocol::Tcp, 80),
                (Protocol::Tcp, 81),
                (Protocol::Udp, 80),
                (Protocol::Sctp, 80),
                (Protocol::Other, 0),
            ] {
                connections.push(Connection {
                    client: *client,
                    server: *server,
                    protocol,
                    port,
                });
            }
        }
    }
    connections
}

/// Fails if the kernel's verdicts differ from those of the policies.
#[track_caller]
fn check(node: &mut Node, cluster: &Cluster, what: &str) {
    let verdicts = connections(cluster).into_iter();
    let verdicts = verdicts.map(|connection| (connection, cluster.judge(&connection).allowed()));
    compare(node, cluster, &verdicts.collect::<Vec<_>>(), what);
}

/// Fails if the kernel's verdicts differ from the expected ones.
#[track_caller]
fn compare(node: &mut Node, cluster: &Cluster, verdicts: &[(Connection, bool)], what: &str) {
    node.enforce(cluster);
    for way in [Way::Pod, Way::Service] {
        let is_tried = |(connection, _): &&(Connection, bool)| match way {
            // Only through a Service does a pod's packet to itself leave it.
            Way::Pod => connection.client != connection.server,
            // A Service translates no ICMP, and leads only to pods.
            Way::Service => {
                let mut pods = cluster.pods.iter();
                connection.protocol != Protocol::Other
                    && pods.any(|pod| pod.addresses.contains(&connection.server))
            }
        };
        let tried: Vec<_> = verdicts.iter().filter(is_tried).copied().collect();
        let wrong = node.wrong(&tried, way);
        if let Some(first) = wrong.first() {
            panic!(
                "{what}: {way:?}: {} of {} are wrong, such as {first:?}",
                wrong.len(),
                tried.len()
            );
        }
    }
}

/// The cases of cyclonus and of the conformance tests of network-policy-api.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn public_cases_hold_for_packets() {
    let mut node: Option<(Vec<IpAddr>, Node)> = None;
    for mut case in cases::cases() {
        for pod in &mut case.cluster.pods {
            Arc::make_mut(pod).node = "node0".into();
        }
        let pods = case.cluster.pods.iter();
        let addresses: Vec<_> = pods.map(|pod| pod.addresses[0]).collect();
        // Which nodes a pod reaches depends on where it runs.
        case.verdicts
            .retain(|(connection, _)| addresses.contains(&connection.server));
        let node = match &mut node {
            Some((same, node)) if *same == addresses => node,
            other => {
                &mut other
                    .insert((addresses, Node::new(&case.cluster, "node0")))
                    .1
            }
        };
        compare(node, &case.cluster, &case.verdicts, &case.name);
    }
}

pub(crate) fn policy(spec: &str) -> policy::NetworkPolicy {
    let yaml = format!("{{metadata: {{name: test, namespace: x}}, spec: {spec}}}");
    serde_json::from_value(policy::documents(&yaml).unwrap().remove(0)).unwrap()
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn kernel_agrees_with_the_policies() {
    let blocks = [
        "{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0, except: [203.0.113.0/24, 10.32.0.5/32]}}]}]}",
        "{podSelector: {}, egress: [{to: [{ipBlock: {cidr: 198.51.100.0/24}}], ports: [{protocol: UDP}, {port: 70, endPort: 80}]}]}",
    ];
    let blocks6 = [
        "{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: '::/0', except: ['2001:db8:2::/48', 'fd00::5/128']}}]}]}",
        "{podSelector: {}, egress: [{to: [{ipBlock: {cidr: '2001:db8:1::/48'}}], ports: [{protocol: UDP}, {port: 70, endPort: 80}]}]}",
    ];
    for (mut cluster, blocks) in [(cluster(), blocks), (cluster6(), blocks6)] {
        let mut node = Node::new(&cluster, "node0");
        check(&mut node, &cluster, "no policies");
        let specs = [
            "{podSelector: {}}",
            "{podSelector: {}, policyTypes: [Egress]}",
            "{podSelector: {}, policyTypes: [Ingress, Egress], ingress: [{}]}",
            "{podSelector: {matchLabels: {pod: a}}, ingress: [{from: [{podSelector: {matchLabels: {pod: b}}}]}]}",
            "{podSelector: {}, ingress: [{from: [{namespaceSelector: {matchLabels: {ns: y}}}], ports: [{port: http}]}]}",
        ];
        for spec in specs.into_iter().chain(blocks) {
            cluster.network_policies = vec![policy(spec)];
            check(&mut node, &cluster, spec);
        }
        cluster.network_policies.clear();
        check(&mut node, &cluster, "no policies again");
    }
}

/// Administrators look at the rules with `nft`, and other programs parse its output.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn nft_can_list_the_rules() {
    let mut cluster = cluster();
    cluster.network_policies = vec![policy(
        "{podSelector: {}, ingress: [{ports: [{port: http}, {protocol: UDP}]}]}",
    )];
    let mut node = Node::new(&cluster, "node0");
    node.enforce(&cluster);
    for format in [&["list", "ruleset"][..], &["--json", "list", "ruleset"]] {
        let list = || Command::new("nft").args(format).output().unwrap();
        let output = node.netns.run(list).unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && text.contains("weft_policy"),
            "{output:?}"
        );
    }
}
