//! Manifests for Kubernetes.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde_json::{Map, Value, json};

use super::expression::Pods;
use super::placement::Placement;
use super::policy::{Policy, Step};
use super::rule::{Peer, Rule, everywhere};
use super::{Note, yaml};
use crate::labels::{Operator, Selector};
use crate::ports::Port;
use crate::rules::{Action, Block, Direction};

/// The length of every list in a ClusterNetworkPolicy.
const MAX_ITEMS: usize = 25;
/// The priorities of a tier start at 0.
const MAX_PRIORITY: usize = 1000;

/// Collects manifests. Policies are added in their order of precedence.
#[derive(Default)]
pub(super) struct Output {
    admin: Vec<Value>,
    network_policies: Vec<Value>,
    baseline: Vec<Value>,
    /// Pods that deny what no rule allows.
    isolated: BTreeSet<(Pods, Direction)>,
    names: BTreeSet<(Option<String>, String)>,
}

impl Output {
    pub(super) fn add(&mut self, policy: &Policy, ingress: &Placement<'_>, egress: &Placement<'_>) {
        let rules = |ingress: &[&Step], egress: &[&Step]| {
            [(ingress, Direction::Ingress), (egress, Direction::Egress)].map(
                |(steps, direction)| {
                    let steps = steps.iter();
                    steps
                        .flat_map(|step| cluster_rules(step.action, &step.rule, direction))
                        .collect()
                },
            )
        };
        let admin = rules(&ingress.admin, &egress.admin);
        let baseline = rules(&ingress.baseline, &egress.baseline);
        let name = policy.cluster_name();
        for pods in &policy.subjects {
            let policies = self.cluster_policies(&name, "Admin", pods, &admin);
            self.admin.extend(policies);
            let policies = self.cluster_policies(&name, "Baseline", pods, &baseline);
            self.baseline.extend(policies);
            self.add_network_policy(policy, pods, [ingress, egress]);
            for (direction, placement) in
                [(Direction::Ingress, ingress), (Direction::Egress, egress)]
            {
                if placement.network_policy.is_none() && policy.denies_rest(direction) {
                    self.isolated.insert((pods.clone(), direction));
                }
            }
        }
    }

    /// The manifests, in the order in which they must be applied: what denies the rest comes last.
    pub(super) fn finish(mut self) -> (String, Vec<Note>) {
        self.add_isolation();
        let mut notes = Vec::new();
        for policies in [&mut self.admin, &mut self.baseline] {
            for (index, policy) in policies.iter_mut().enumerate() {
                policy["spec"]["priority"] = index.min(MAX_PRIORITY).into();
            }
            if let Some(policy) = policies.get(MAX_PRIORITY + 1) {
                let name = policy["metadata"]["name"].as_str().unwrap_or_default();
                notes.push(Note {
                    policy: format!("ClusterNetworkPolicy {name}"),
                    field: "spec.priority".to_owned(),
                    value: policies.len().to_string(),
                    remedy: "a tier has 1001 priorities; merge policies".into(),
                    allows_more: true,
                });
            }
        }
        let manifests: Vec<_> = [self.admin, self.network_policies, self.baseline]
            .concat()
            .iter()
            .map(yaml::document)
            .collect();
        (manifests.join("---\n"), notes)
    }

    /// Denies what no rule allows, after all other policies. Pods that a NetworkPolicy selects need
    /// nothing, because it does the same.
    fn add_isolation(&mut self) {
        let isolated = std::mem::take(&mut self.isolated);
        let needed = isolated.iter().filter(|(pods, direction)| {
            !isolated
                .iter()
                .any(|(wider, same)| same == direction && wider != pods && wider.includes(pods))
        });
        let mut policies = BTreeMap::<_, [Vec<Value>; 2]>::new();
        for (pods, direction) in needed {
            let rules = cluster_rules(Action::Deny, &Rule::default(), *direction);
            policies.entry(pods).or_default()[*direction as usize] = rules;
        }
        for (pods, rules) in policies {
            let policies = self.cluster_policies("implicit-deny", "Baseline", pods, &rules);
            self.baseline.extend(policies);
        }
    }

    /// As many policies as the rules for both directions need.
    fn cluster_policies(
        &mut self,
        name: &str,
        tier: &str,
        pods: &Pods,
        [ingress, egress]: &[Vec<Value>; 2],
    ) -> Vec<Value> {
        let count = ingress.len().max(egress.len()).div_ceil(MAX_ITEMS);
        let policies = (0..count).map(|index| {
            let mut spec = json!({"tier": tier, "subject": pod_selector(pods)});
            for (direction, rules) in [("ingress", ingress), ("egress", egress)] {
                if let Some(rules) = rules.chunks(MAX_ITEMS).nth(index) {
                    spec[direction] = rules.into();
                }
            }
            json!({
                "apiVersion": "policy.networking.k8s.io/v1alpha2",
                "kind": "ClusterNetworkPolicy",
                "metadata": {"name": self.name(None, name)},
                "spec": spec,
            })
        });
        policies.collect()
    }

    fn add_network_policy(
        &mut self,
        policy: &Policy,
        pods: &Pods,
        [ingress, egress]: [&Placement<'_>; 2],
    ) {
        let Some(namespace) = pods.namespace() else {
            return;
        };
        let mut types = Vec::new();
        let mut spec = json!({"podSelector": label_selector(&pods.pods)});
        for (name, field, peers, placement) in [
            ("Ingress", "ingress", "from", ingress),
            ("Egress", "egress", "to", egress),
        ] {
            if let Some(steps) = &placement.network_policy {
                types.push(name);
                let rules = steps
                    .iter()
                    .map(|step| namespace_rule(step, namespace, peers));
                spec[field] = rules.collect();
            }
        }
        if types.is_empty() {
            return;
        }
        spec["policyTypes"] = types.into();
        let name = self.name(Some(namespace), &policy.name);
        self.network_policies.push(json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {"name": name, "namespace": namespace},
            "spec": spec,
        }));
    }

    /// A name that no other manifest has. The prefix keeps policies that are in the cluster.
    fn name(&mut self, namespace: Option<&str>, name: &str) -> String {
        let mut names = (1..)
            .map(|number| match number {
                1 => format!("calico-{name}"),
                _ => format!("calico-{name}-{number}"),
            })
            .filter(|name| {
                let namespace = namespace.map(str::to_owned);
                self.names.insert((namespace, name.clone()))
            });
        names.next().expect("there are more numbers than policies")
    }
}

/// A rule of a ClusterNetworkPolicy, divided if its lists are too long. Peers that cannot be
/// expressed are missing: clients that are not pods.
fn cluster_rules(action: Action, rule: &Rule, direction: Direction) -> Vec<Value> {
    let mut pods = Vec::new();
    let mut networks = BTreeSet::new();
    for peer in &rule.peers {
        match peer {
            Peer::Pods(selector) => pods.push(pod_selector(selector)),
            Peer::Block(block) => networks.extend(parts(block)),
        }
    }
    if rule.peers.is_empty() {
        networks.extend(everywhere());
    }
    let field = match direction {
        Direction::Ingress => {
            networks.clear();
            if rule.peers.is_empty() {
                pods.push(json!({"namespaces": {}}));
            }
            "from"
        }
        Direction::Egress => "to",
    };
    let all: Vec<_> = networks.into_iter().collect();
    let networks = all.chunks(MAX_ITEMS);
    pods.extend(networks.map(|networks| json!({"networks": networks})));

    let action = match action {
        Action::Accept => "Accept",
        Action::Deny => "Deny",
        Action::Pass => "Pass",
    };
    let ports: Vec<_> = rule.ports.iter().map(cluster_port).collect();
    let rules = pods.chunks(MAX_ITEMS).flat_map(|peers| {
        let rule = json!({"action": action, field: peers});
        if ports.is_empty() {
            return vec![rule];
        }
        let ports = ports.chunks(MAX_ITEMS).map(|ports| {
            let mut rule = rule.clone();
            rule["protocols"] = ports.into();
            rule
        });
        ports.collect()
    });
    rules.collect()
}

fn cluster_port(port: &Port) -> Value {
    let (protocol, first, last) = match port {
        Port::Named(name, _) => return json!({"destinationNamedPort": name}),
        Port::All(protocol) => (protocol, 1, u16::MAX),
        Port::Range(protocol, first, last) => (protocol, *first, *last),
    };
    let port = if first == last {
        json!({"number": first})
    } else {
        json!({"range": {"start": first, "end": last}})
    };
    json!({protocol.to_string().to_lowercase(): {"destinationPort": port}})
}

/// A rule of a NetworkPolicy.
fn namespace_rule(step: &Step, namespace: &str, field: &str) -> Value {
    let peers = step.rule.peers.iter().map(|peer| match peer {
        Peer::Pods(pods) => {
            let mut peer = Map::new();
            if pods.namespace() != Some(namespace) {
                let namespaces = label_selector(&pods.namespaces);
                peer.insert("namespaceSelector".to_owned(), namespaces);
            }
            if peer.is_empty() || pods.pods != Selector::default() {
                peer.insert("podSelector".to_owned(), label_selector(&pods.pods));
            }
            Value::from(peer)
        }
        Peer::Block(Block { network, except }) if except.is_empty() => {
            json!({"ipBlock": {"cidr": network}})
        }
        Peer::Block(Block { network, except }) => {
            json!({"ipBlock": {"cidr": network, "except": except}})
        }
    });
    let ports = step.rule.ports.iter().map(|port| match port {
        Port::All(protocol) => json!({"protocol": protocol.to_string()}),
        Port::Named(name, protocol) => {
            json!({"protocol": protocol.map(|protocol| protocol.to_string()), "port": name})
        }
        Port::Range(protocol, first, last) if first == last => {
            json!({"protocol": protocol.to_string(), "port": first})
        }
        Port::Range(protocol, first, last) => {
            json!({"protocol": protocol.to_string(), "port": first, "endPort": last})
        }
    });
    let lists = [
        (field, peers.collect::<Vec<_>>()),
        ("ports", ports.collect()),
    ]
    .into_iter()
    .filter(|(_, list)| !list.is_empty());
    lists.map(|(name, list)| (name.to_owned(), list)).collect()
}

fn pod_selector(Pods { namespaces, pods }: &Pods) -> Value {
    let namespaces = label_selector(namespaces);
    if *pods == Selector::default() {
        return json!({"namespaces": namespaces});
    }
    json!({"pods": {"namespaceSelector": namespaces, "podSelector": label_selector(pods)}})
}

fn label_selector(selector: &Selector) -> Value {
    let mut labels = Map::new();
    let mut expressions = Vec::new();
    for requirement in selector.requirements() {
        let key = &requirement.key;
        let (operator, values) = match &requirement.operator {
            Operator::In(values) if values.len() == 1 && !labels.contains_key(key) => {
                labels.extend(
                    values
                        .iter()
                        .map(|value| (key.clone(), value.clone().into())),
                );
                continue;
            }
            Operator::In(values) => ("In", Some(values)),
            Operator::NotIn(values) => ("NotIn", Some(values)),
            Operator::Exists => ("Exists", None),
            Operator::DoesNotExist => ("DoesNotExist", None),
        };
        let mut expression = json!({"key": key, "operator": operator});
        if let Some(values) = values {
            expression["values"] = json!(values);
        }
        expressions.push(expression);
    }
    let mut selector = Map::new();
    if !labels.is_empty() {
        selector.insert("matchLabels".to_owned(), labels.into());
    }
    if !expressions.is_empty() {
        selector.insert("matchExpressions".to_owned(), expressions.into());
    }
    selector.into()
}

/// The networks that make up a block without its exceptions.
fn parts(block: &Block) -> Vec<IpNet> {
    let without = |network: IpNet, except: &IpNet| {
        let mut parts = Vec::new();
        let mut rest = network;
        while rest.contains(except) && rest != *except {
            let halves = rest.subnets(rest.prefix_len() + 1);
            for half in halves.expect("a network that contains another has halves") {
                if half.contains(except) {
                    rest = half;
                } else {
                    parts.push(half);
                }
            }
        }
        if !except.contains(&rest) {
            parts.push(rest);
        }
        parts
    };
    block
        .except
        .iter()
        .fold(vec![block.network], |parts, except| {
            let parts = parts.into_iter();
            parts.flat_map(|part| without(part, except)).collect()
        })
}
