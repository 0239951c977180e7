//! Verdicts for policies that users write. Each is checked twice: as judged, and as compiled.

mod calico;
mod cases;
mod conformance;
mod examples;
mod large;
mod random;
mod written;

use std::net::IpAddr;
use std::sync::Arc;

use crate::*;

/// A cluster with two nodes, the namespaces `shop`, `monitoring` and `kube-system`, and a few pods.
fn cluster() -> Cluster {
    let mut cluster = Cluster::default();
    for (name, team) in [
        ("shop", "web"),
        ("monitoring", "ops"),
        ("kube-system", "ops"),
    ] {
        let name = name.to_owned();
        let labels = labels(&[("kubernetes.io/metadata.name", &name), ("team", team)]);
        cluster.namespaces.insert(name, labels);
    }
    for (index, pod) in [
        "shop/web",
        "shop/api",
        "shop/db",
        "shop/other",
        "monitoring/scraper",
        "kube-system/dns",
    ]
    .into_iter()
    .enumerate()
    {
        let (namespace, name) = pod.split_once('/').unwrap();
        cluster.pods.push(Arc::new(Pod {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            node: format!("node{}", index % 2).into(),
            addresses: vec![address(name)],
            labels: Arc::new(match name {
                "dns" => labels(&[("app", name), ("k8s-app", "kube-dns")]),
                _ => labels(&[("app", name)]),
            }),
            ports: vec![NamedPort {
                name: "http".to_owned(),
                protocol: Protocol::Tcp,
                port: if name == "api" { 8080 } else { 80 },
            }],
        }));
    }
    for name in ["node0", "node1"] {
        cluster.nodes.push(Node {
            name: name.to_owned(),
            labels: Arc::new(labels(&[("kubernetes.io/hostname", name)])),
            addresses: vec![address(name)],
            overlay_addresses: vec![address(&format!("{name} weft"))],
        });
    }
    cluster
}

fn labels(pairs: &[(&str, &str)]) -> Labels {
    let pairs = pairs.iter();
    pairs
        .map(|&(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

/// The address of a pod or node of [`cluster`]. Others are written as they are.
fn address(name: &str) -> IpAddr {
    let address = match name {
        "web" => "10.32.0.2",
        "api" => "10.40.0.3",
        "db" => "10.32.0.4",
        "other" => "10.40.0.5",
        "scraper" => "10.32.0.6",
        "dns" => "10.40.0.7",
        "node0" => "192.0.2.10",
        "node1" => "192.0.2.11",
        "node0 weft" => "10.32.0.1",
        "node1 weft" => "10.40.0.1",
        other => other,
    };
    address.parse().unwrap()
}

/// Adds the policies of a YAML file, with `---` between them.
fn apply(cluster: &mut Cluster, yaml: &str) {
    for document in yaml.split("\n---") {
        if document.contains("ClusterNetworkPolicy") {
            let policy = serde_saphyr::from_str(document).unwrap();
            cluster.cluster_policies.push(policy);
        } else {
            let policy = serde_saphyr::from_str(document).unwrap();
            cluster.network_policies.push(policy);
        }
    }
}

/// The verdict, which must be the same for the policies and for the tables of both nodes.
fn allows(cluster: &Cluster, connection: &Connection) -> bool {
    let judged = cluster.judge(connection).allowed();
    let nodes = cluster.nodes.iter();
    let compiled = nodes
        .map(|node| cluster.compile(&node.name))
        .all(|tables| tables.allows(connection));
    assert_eq!(judged, compiled, "tables disagree about {connection:?}");
    judged
}

/// Asserts who reaches whom: `web -> api TCP 80` or `web -x api UDP 53`, one per line. The protocol
/// `ICMP` has no port.
#[track_caller]
fn check(cluster: &Cluster, expected: &str) {
    for line in expected
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
    {
        let (names, allowed) = match line.split_once(" -> ") {
            Some(names) => (names, true),
            None => (line.split_once(" -x ").unwrap(), false),
        };
        let mut server = names.1.split(' ');
        let connection = Connection {
            client: address(names.0),
            server: address(server.next().unwrap()),
            protocol: match server.next().unwrap() {
                "TCP" => Protocol::Tcp,
                "UDP" => Protocol::Udp,
                "SCTP" => Protocol::Sctp,
                _ => Protocol::Other,
            },
            port: server.next().map_or(0, |port| port.parse().unwrap()),
        };
        assert_eq!(allows(cluster, &connection), allowed, "{line}");
    }
}
