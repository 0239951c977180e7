//! Reads the cases in this directory. Tests of other crates include this file by its path.
//!
//! A case has policies, and verdicts for the connections between all pods. A connection is allowed
//! unless a line of `verdicts` forbids it. The last line that matches it decides:
//!
//! - `x/a x/b -x y/*`: the pods `a` and `b` of namespace `x` do not reach those of `y`.
//! - `x,y/a -> *`: the pods `a` of both namespaces reach everything.
//! - `* -> x/a TCP 80, UDP 53`: everything reaches `x/a` at two ports.
//!
//! A pod reaches itself, unless a line names it on both sides.
//!
//! `each` turns a case into several. It replaces a word in `policies` by each key, and in
//! `verdicts` by the key's value. Two words with the same values take every pair of them once.

use std::collections::BTreeMap;
use std::sync::Arc;

use policy::{Cluster, Connection, Labels, NamedPort, Node, Pod, Protocol};
use serde::Deserialize;

/// Policies in a cluster, and the connections that they allow.
#[derive(Debug)]
pub(crate) struct Case {
    pub(crate) name: String,
    pub(crate) cluster: Cluster,
    /// Whether each connection is allowed. A pod that reaches itself does so through a Service.
    pub(crate) verdicts: Vec<(Connection, bool)>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    /// The labels of each namespace.
    namespaces: BTreeMap<String, Labels>,
    /// The labels of each pod. Their addresses are 10.32.0.10 and following, in order of name.
    pods: BTreeMap<String, Labels>,
    /// The ports that every pod names. Connections to them are tried.
    ports: BTreeMap<String, String>,
    cases: Vec<Template>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Template {
    name: String,
    /// New namespaces, and those with other labels than in the rest of the file.
    namespaces: BTreeMap<String, Labels>,
    /// New pods, and those with other labels.
    pods: BTreeMap<String, Labels>,
    /// Nodes that the pods try to reach.
    nodes: Vec<String>,
    /// Manifests without `apiVersion`. Those without `kind` are NetworkPolicies.
    policies: String,
    verdicts: String,
    each: BTreeMap<String, BTreeMap<String, String>>,
}

/// A line of the verdicts.
struct Line<'a> {
    clients: Vec<&'a str>,
    servers: Vec<&'a str>,
    /// All ports if the list is empty.
    ports: Vec<(Protocol, u16)>,
    allowed: bool,
}

/// The cases of all files.
pub(crate) fn cases() -> Vec<Case> {
    let files = [
        include_str!("network-policies.yaml"),
        include_str!("cluster-policies.yaml"),
    ];
    let mut cases = Vec::new();
    for yaml in files {
        let file: File = serde_saphyr::from_str(yaml).unwrap();
        let templates = file.cases.iter().cloned().flat_map(Template::variants);
        cases.extend(templates.map(|template| template.case(&file)));
    }
    cases
}

impl Template {
    /// Replaces the words of `each` in all combinations.
    fn variants(mut self) -> Vec<Self> {
        let Some((word, values)) = self.each.pop_first() else {
            return vec![self];
        };
        let variants = values.iter().flat_map(|(manifest, verdict)| {
            let mut variant = Self {
                name: format!("{}, {word} = {manifest}", self.name),
                policies: self.policies.replace(&word, manifest),
                verdicts: self.verdicts.replace(&word, verdict),
                ..self.clone()
            };
            for others in variant.each.values_mut() {
                if *others == values {
                    *others = others.split_off(manifest);
                }
            }
            variant.variants()
        });
        variants.collect()
    }

    fn case(self, file: &File) -> Case {
        let cluster = self.cluster(file);
        let lines: Vec<_> = self
            .verdicts
            .lines()
            .filter(|line| !line.is_empty())
            .map(Line::parse)
            .collect();
        let pods = cluster
            .pods
            .iter()
            .map(|pod| (format!("{}/{}", pod.namespace, pod.name), pod.addresses[0]));
        let nodes = cluster
            .nodes
            .iter()
            .filter(|node| self.nodes.contains(&node.name))
            .map(|node| (node.name.clone(), node.addresses[0]));
        let servers: Vec<_> = pods.chain(nodes).collect();
        let mut verdicts = Vec::new();
        for (client, client_address) in &servers[..cluster.pods.len()] {
            for (server, server_address) in &servers {
                for (protocol, port) in file.ports.values().map(|text| port(text)) {
                    let connection = Connection {
                        client: *client_address,
                        server: *server_address,
                        protocol,
                        port,
                    };
                    let mut lines = lines.iter().rev();
                    let line = lines.find(|line| line.matches(client, server, (protocol, port)));
                    verdicts.push((connection, line.is_none_or(|line| line.allowed)));
                }
            }
        }
        Case {
            name: self.name,
            cluster,
            verdicts,
        }
    }

    fn cluster(&self, file: &File) -> Cluster {
        let mut cluster = Cluster::default();
        for (name, labels) in file.namespaces.iter().chain(&self.namespaces) {
            let mut labels = labels.clone();
            labels.insert("kubernetes.io/metadata.name".to_owned(), name.clone());
            cluster.namespaces.insert(name.clone(), labels);
        }
        let ports: Vec<_> = file
            .ports
            .iter()
            .map(|(name, text)| {
                let (protocol, port) = port(text);
                NamedPort {
                    name: name.clone(),
                    protocol,
                    port,
                }
            })
            .collect();
        let new = self
            .pods
            .iter()
            .filter(|(name, _)| !file.pods.contains_key(*name));
        for (index, (name, labels)) in file.pods.iter().chain(new).enumerate() {
            let (namespace, pod) = name.split_once('/').unwrap();
            cluster.pods.push(Arc::new(Pod {
                namespace: namespace.to_owned(),
                name: pod.to_owned(),
                node: format!("node{}", index % 2).into(),
                addresses: vec![format!("10.32.0.{}", 10 + index).parse().unwrap()],
                labels: Arc::new(self.pods.get(name).unwrap_or(labels).clone()),
                ports: ports.clone(),
            }));
        }
        for index in 0..2 {
            cluster.nodes.push(Node {
                name: format!("node{index}"),
                labels: Arc::new(Labels::from([(
                    "kubernetes.io/os".to_owned(),
                    "linux".to_owned(),
                )])),
                // Hosts often have addresses of both families.
                addresses: [
                    format!("192.0.2.{}", 10 + index),
                    format!("2001:db8::{index}"),
                ]
                .map(|address| address.parse().unwrap())
                .to_vec(),
                overlay_addresses: vec![format!("10.32.0.{}", 1 + index).parse().unwrap()],
            });
        }
        for manifest in self.policies.split("---\n").filter(|text| !text.is_empty()) {
            let value = policy::documents(manifest).unwrap().remove(0);
            if manifest.contains("kind: ClusterNetworkPolicy") {
                let policy = serde_json::from_value(value).unwrap();
                cluster.cluster_policies.push(policy);
            } else {
                let policy = serde_json::from_value(value).unwrap();
                cluster.network_policies.push(policy);
            }
        }
        cluster
    }
}

impl<'a> Line<'a> {
    fn parse(line: &'a str) -> Self {
        let ((clients, rest), allowed) = match line.split_once("->") {
            Some(sides) => (sides, true),
            None => (line.split_once("-x").unwrap(), false),
        };
        // Names have no capital letters.
        let ports = rest.find(char::is_uppercase).unwrap_or(rest.len());
        let (servers, ports) = rest.split_at(ports);
        let ports = ports.split(", ").filter(|text| !text.is_empty());
        Self {
            clients: clients.split_whitespace().collect(),
            servers: servers.split_whitespace().collect(),
            ports: ports.map(port).collect(),
            allowed,
        }
    }

    fn matches(&self, client: &str, server: &str, port: (Protocol, u16)) -> bool {
        let has = |patterns: &[&str], name| {
            let mut patterns = patterns.iter();
            patterns.any(|&pattern| pattern == name || client != server && is_match(pattern, name))
        };
        has(&self.clients, client)
            && has(&self.servers, server)
            && (self.ports.is_empty() || self.ports.contains(&port))
    }
}

/// Whether a pattern such as `*`, `x/*` or `x,y/a` means this pod or node.
fn is_match(pattern: &str, name: &str) -> bool {
    let mut names = name.split('/');
    let mut patterns = pattern.split('/');
    pattern == "*"
        || patterns.all(|pattern| {
            let name = names.next();
            pattern == "*" || pattern.split(',').any(|part| Some(part) == name)
        })
}

/// Reads a port such as `TCP 80`.
fn port(text: &str) -> (Protocol, u16) {
    let (protocol, port) = text.split_once(' ').unwrap();
    let protocol = match protocol {
        "TCP" => Protocol::Tcp,
        "UDP" => Protocol::Udp,
        "SCTP" => Protocol::Sctp,
        other => panic!("unknown protocol {other}"),
    };
    (protocol, port.parse().unwrap())
}
