//! Pods for policies that come without any: one for each selector, and two strangers.

use std::collections::{BTreeMap, BTreeSet};

use policy::{
    ClusterPolicy, Labels, NAMESPACE_NAME, Namespaces, NetworkPolicy, Operator, Peer, PodSelector,
    Port, Protocol, Rule, Selector,
};
use serde_json::{Value, json};

use super::{DEFAULT_PORT, Identity, MAX_IDENTITIES};

/// The name of a pod without labels, and of a namespace that no policy names.
const STRANGER: &str = "other";
/// The number of the first port that rules know only by its name.
const FIRST_NAMED_PORT: u16 = 50_000;

/// The valid policies among manifests. The routers report the others.
#[derive(Debug, Default)]
pub(super) struct Policies {
    subjects: Vec<PodSelector>,
    rules: Vec<Rule>,
}

impl Policies {
    pub(super) fn of(manifests: &[Value]) -> Self {
        let mut all = Self::default();
        for manifest in manifests.iter().cloned() {
            let is = |kind: &str| {
                let written = manifest["kind"].as_str().unwrap_or_default();
                written.trim().eq_ignore_ascii_case(kind)
            };
            if is("NetworkPolicy") {
                if let Ok(policy) = NetworkPolicy::try_from(manifest) {
                    let rules = policy.ingress.into_iter().chain(policy.egress);
                    all.rules.extend(rules.flatten());
                    all.subjects.push(PodSelector {
                        namespaces: Namespaces::Named(policy.namespace),
                        pods: policy.pods,
                    });
                }
            } else if is("ClusterNetworkPolicy")
                && let Ok(policy) = ClusterPolicy::try_from(manifest)
            {
                let rules = policy.ingress.into_iter().chain(policy.egress);
                all.rules.extend(rules.map(|rule| rule.rule));
                all.subjects.push(policy.subject);
            }
        }
        all
    }

    /// Whether a policy applies to pods in this namespace, which has no labels but its name.
    pub(super) fn cover(&self, namespace: &str) -> bool {
        let labels = Labels::from([(NAMESPACE_NAME.to_owned(), namespace.to_owned())]);
        self.subjects.iter().any(|one| match &one.namespaces {
            Namespaces::Named(name) => name == namespace,
            Namespaces::Labelled(selector) => selector.matches(&labels),
        })
    }

    /// Lets a pod serve the default port, and a port for each one in the rules.
    pub(super) fn add_ports(&self, pod: &mut Identity) {
        let ports = BTreeSet::from_iter(self.rules.iter().flat_map(|rule| &rule.ports));
        pod.serve(None, Protocol::Tcp, DEFAULT_PORT);
        let mut numbers = FIRST_NAMED_PORT..=u16::MAX;
        for port in ports {
            match port {
                Port::All(protocol) => pod.serve(None, *protocol, DEFAULT_PORT),
                Port::Range(protocol, first, _) => pod.serve(None, *protocol, *first),
                Port::Named(name, protocol) => {
                    let number = numbers.next().unwrap_or(u16::MAX);
                    pod.serve(Some(name), protocol.unwrap_or(Protocol::Tcp), number);
                }
            }
        }
    }

    /// Pods on both sides of each selector. Adds the namespaces that they need to the manifests.
    pub(super) fn examples(&self, manifests: &mut Vec<Value>) -> Vec<Identity> {
        let mut namespaces = declared(manifests);
        let peers = self.rules.iter().flat_map(|rule| &rule.peers);
        let peers = peers.filter_map(|peer| match peer {
            Peer::Pods(selector) => Some(selector),
            _ => None,
        });
        let mut wanted = Vec::new();
        for selector in self.subjects.iter().chain(peers).take(MAX_IDENTITIES) {
            let namespace = match &selector.namespaces {
                Namespaces::Named(name) => name.clone(),
                Namespaces::Labelled(selector) => namespace(selector, &mut namespaces, manifests),
            };
            wanted.push((namespace, example(&selector.pods)));
        }
        if let Some((first, _)) = wanted.first() {
            let strangers = [first.clone(), STRANGER.to_owned()];
            wanted.extend(strangers.map(|namespace| (namespace, Labels::new())));
        }
        let mut pods: Vec<Identity> = Vec::new();
        for (namespace, labels) in wanted {
            let mut known = pods.iter();
            if !known.any(|pod| pod.namespace == namespace && pod.labels == labels) {
                let pod = Identity {
                    namespace,
                    name: name(&labels),
                    labels,
                    ports: Vec::new(),
                };
                pod.add_to(&mut pods);
            }
        }
        pods.truncate(MAX_IDENTITIES);
        pods
    }
}

/// The labels of the namespaces that have a manifest.
fn declared(manifests: &[Value]) -> BTreeMap<String, Labels> {
    let namespaces = manifests.iter().filter(|one| one["kind"] == "Namespace");
    let namespaces = namespaces.filter_map(|manifest| {
        let (name, (mut labels, _)) = (policy::name(manifest).1?, policy::namespace(manifest));
        labels.insert(NAMESPACE_NAME.to_owned(), name.clone());
        Some((name, labels))
    });
    namespaces.collect()
}

/// A namespace that the selector matches. Declares one if there is none.
fn namespace(
    selector: &Selector,
    known: &mut BTreeMap<String, Labels>,
    manifests: &mut Vec<Value>,
) -> String {
    if let Some((name, _)) = known.iter().find(|(_, labels)| selector.matches(labels)) {
        return name.clone();
    }
    let mut labels = example(selector);
    let name = labels.get(NAMESPACE_NAME).cloned().unwrap_or_else(|| {
        let base = name(&labels);
        super::unused_name(&base, |name| known.contains_key(name))
    });
    // The user's own manifest counts, even if the selector misses it.
    if !known.contains_key(&name) {
        labels.insert(NAMESPACE_NAME.to_owned(), name.clone());
        let metadata = json!({ "name": name, "labels": labels });
        manifests.push(json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata }));
        known.insert(name.clone(), labels);
    }
    name
}

/// Labels that the selector matches, unless it contradicts itself.
fn example(selector: &Selector) -> Labels {
    let mut labels = Labels::new();
    for requirement in selector.requirements() {
        let value = match &requirement.operator {
            Operator::In(values) => values.first().map_or("", String::as_str),
            Operator::Exists => "",
            Operator::NotIn(_) | Operator::DoesNotExist => continue,
        };
        let key = requirement.key.clone();
        labels.entry(key).or_insert_with(|| value.to_owned());
    }
    labels
}

/// A name for a pod or namespace that shows its labels.
fn name(labels: &Labels) -> String {
    let words = labels.iter().map(|(key, value)| match value.as_str() {
        "" | "true" | "yes" => key.as_str(),
        value => value,
    });
    match policy::nearest_namespace(&Vec::from_iter(words).join("-")) {
        name if name.is_empty() => STRANGER.to_owned(),
        name => name,
    }
}
