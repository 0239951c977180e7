//! The pods that policies need and the manifests lack: one for each selector, and two strangers.

use std::collections::{BTreeMap, BTreeSet};

use policy::{
    ClusterPolicy, Labels, NAMESPACE_NAME, NetworkPolicy, Operator, Peer, PodSelector, Port,
    Protocol, Rule, Selector,
};
use serde_json::{Value, json};

use super::{DEFAULT_PORT, Identity, MAX_IDENTITIES, unused_name};

/// The name of a pod without labels, and of a namespace that no policy names.
const STRANGER: &str = "other";
/// The number of the first port that rules know only by its name.
const FIRST_NAMED_PORT: u16 = 50_000;

/// The valid policies among manifests. The routers report the others.
#[derive(Debug, Default)]
pub(super) struct Policies {
    /// The pods that each selects, with its kind and name.
    subjects: Vec<(PodSelector, String)>,
    rules: Vec<Rule>,
    /// Whether one of them limits outgoing connections.
    has_egress: bool,
}

impl Policies {
    pub(super) fn of(manifests: &[Value]) -> Self {
        let mut all = Self::default();
        for manifest in manifests {
            let kind = manifest["kind"].as_str().unwrap_or_default().trim();
            if kind.eq_ignore_ascii_case("NetworkPolicy")
                && let Ok(policy) = NetworkPolicy::try_from(manifest.clone())
            {
                all.has_egress |= policy.egress.is_some();
                let rules = policy.ingress.into_iter().chain(policy.egress);
                all.rules.extend(rules.flatten());
                let name = format!("NetworkPolicy {}/{}", policy.namespace, policy.name);
                let subject = PodSelector {
                    namespaces: policy::Namespaces::Named(policy.namespace),
                    pods: policy.pods,
                };
                all.subjects.push((subject, name));
            } else if kind.eq_ignore_ascii_case("ClusterNetworkPolicy")
                && let Ok(policy) = ClusterPolicy::try_from(manifest.clone())
            {
                all.has_egress |= !policy.egress.is_empty();
                let rules = policy.ingress.into_iter().chain(policy.egress);
                all.rules.extend(rules.map(|rule| rule.rule));
                let name = format!("ClusterNetworkPolicy {}", policy.name);
                all.subjects.push((policy.subject, name));
            }
        }
        all
    }

    /// Whether a policy is in this namespace, or all of them apply to it whatever its labels are.
    pub(super) fn are_meant_for(&self, namespace: &str) -> bool {
        let subjects = || self.subjects.iter().map(|(subject, _)| subject);
        let named = policy::Namespaces::Named(namespace.to_owned());
        let applies = |subject| Namespaces::default().is_inside(subject, namespace);
        subjects().any(|subject| subject.namespaces == named)
            || (!self.subjects.is_empty() && subjects().all(applies))
    }

    /// Whether a policy may decide connections to the pod. One for egress may do so for any pod.
    pub(super) fn may_decide(&self, pod: &Identity, namespaces: &Namespaces) -> bool {
        self.has_egress || self.selects(pod, namespaces)
    }

    fn selects(&self, pod: &Identity, namespaces: &Namespaces) -> bool {
        let mut subjects = self.subjects.iter();
        subjects.any(|(subject, _)| namespaces.selects(subject, pod))
    }

    /// A note for each policy whose selector has no pods.
    pub(super) fn without_pods(&self, has_pods: impl Fn(&PodSelector) -> bool) -> Vec<String> {
        let idle = self
            .subjects
            .iter()
            .filter(|(subject, _)| !has_pods(subject));
        let note = |name: &str| format!("{name} selects no pod: check its namespace and selector");
        idle.map(|(_, name)| note(name)).collect()
    }

    /// Lets a pod serve the default port, and a port for each one in the rules. Only an example gets
    /// named ports: a name that a workload does not declare opens nothing.
    pub(super) fn add_ports(&self, pod: &mut Identity, is_example: bool) {
        let ports = BTreeSet::from_iter(self.rules.iter().flat_map(|rule| &rule.ports));
        pod.serve(None, Protocol::Tcp, DEFAULT_PORT);
        let mut numbers = FIRST_NAMED_PORT..=u16::MAX;
        for port in ports {
            match port {
                Port::All(protocol) => pod.serve(None, *protocol, DEFAULT_PORT),
                Port::Range(protocol, first, _) => pod.serve(None, *protocol, *first),
                Port::Named(..) if !is_example => {}
                Port::Named(name, protocol) => {
                    let number = numbers.next().unwrap_or(u16::MAX);
                    pod.serve(Some(name), protocol.unwrap_or(Protocol::Tcp), number);
                }
            }
        }
    }

    /// Adds a pod for each selector that matches none. With workloads, a policy's own selector gets
    /// no pod, so that a typo in it shows.
    pub(super) fn add_examples(
        &self,
        pods: &mut Vec<Identity>,
        namespaces: &mut Namespaces,
        has_workloads: bool,
    ) {
        let given = pods.len();
        let subjects = self.subjects.iter().filter(|_| !has_workloads);
        let peers = self.rules.iter().flat_map(|rule| &rule.peers);
        let peers = peers.filter_map(|peer| match peer {
            Peer::Pods(selector) => Some(selector),
            _ => None,
        });
        let selectors = subjects.map(|(subject, _)| subject).chain(peers.clone());
        for selector in selectors.take(MAX_IDENTITIES) {
            if !pods.iter().any(|pod| namespaces.selects(selector, pod)) {
                let namespace = namespaces.example(&selector.namespaces, pods);
                add(pods, namespace, example(&selector.pods));
            }
        }
        let Some(first) = pods.first().cloned() else {
            return;
        };
        // To show a denial, it takes a pod that a policy selects, and another that no rule names.
        let is_stranger = |pod: &&Identity| !peers.clone().any(|one| namespaces.selects(one, pod));
        let strangers = Vec::from_iter(pods.iter().filter(is_stranger));
        let mut selected = pods.iter().filter(|pod| self.selects(pod, namespaces));
        let lacks_stranger = selected.any(|pod| strangers.iter().all(|stranger| *stranger == pod));
        if pods.len() > given || lacks_stranger {
            add(pods, first.namespace, Labels::new());
            add(pods, STRANGER.to_owned(), Labels::new());
        }
    }
}

/// Adds a pod, unless there is such a one or no room.
fn add(pods: &mut Vec<Identity>, namespace: String, labels: Labels) {
    let is_like = |pod: &Identity| pod.namespace == namespace && pod.labels == labels;
    if pods.len() < MAX_IDENTITIES && !pods.iter().any(is_like) {
        let pod = Identity {
            namespace,
            name: name(&labels),
            labels,
            ports: Vec::new(),
        };
        pod.add_to(pods);
    }
}

/// The namespaces that have a manifest.
#[derive(Debug, Default)]
pub(super) struct Namespaces {
    labels: BTreeMap<String, Labels>,
    /// The manifests of those that the lab has added.
    generated: Vec<Value>,
}

impl Namespaces {
    pub(super) fn of(manifests: &[Value]) -> Self {
        let declared = manifests.iter().filter(|one| one["kind"] == "Namespace");
        let labels = declared.filter_map(|manifest| {
            let (name, (mut labels, _)) = (policy::name(manifest).1?, policy::namespace(manifest));
            labels.insert(NAMESPACE_NAME.to_owned(), name.clone());
            Some((name, labels))
        });
        Self {
            labels: labels.collect(),
            generated: Vec::new(),
        }
    }

    /// The text of a file with the added namespaces, if there are any.
    pub(super) fn generated(&self) -> Option<String> {
        let documents = self.generated.iter().map(|one| format!("---\n{one:#}\n"));
        Some(documents.collect()).filter(|text: &String| !text.is_empty())
    }

    pub(super) fn selects(&self, selector: &PodSelector, pod: &Identity) -> bool {
        self.is_inside(selector, &pod.namespace) && selector.pods.matches(&pod.labels)
    }

    pub(super) fn is_inside(&self, selector: &PodSelector, namespace: &str) -> bool {
        let only_name = Labels::from([(NAMESPACE_NAME.to_owned(), namespace.to_owned())]);
        match &selector.namespaces {
            policy::Namespaces::Named(name) => name == namespace,
            policy::Namespaces::Labelled(labelled) => {
                labelled.matches(self.labels.get(namespace).unwrap_or(&only_name))
            }
        }
    }

    /// One of these namespaces. Adds it if there is none. It never labels one that has a manifest
    /// or pods, because a cluster would lack these labels.
    fn example(&mut self, wanted: &policy::Namespaces, pods: &[Identity]) -> String {
        let selector = match wanted {
            policy::Namespaces::Named(name) => return name.clone(),
            policy::Namespaces::Labelled(selector) => selector,
        };
        let mut known = self.labels.iter();
        if let Some((name, _)) = known.find(|(_, labels)| selector.matches(labels)) {
            return name.clone();
        }
        let mut labels = example(selector);
        let is_used = |name: &str| {
            self.labels.contains_key(name) || pods.iter().any(|pod| pod.namespace == name)
        };
        let unused = || unused_name(&name(&labels), is_used);
        let name = labels.get(NAMESPACE_NAME).cloned().unwrap_or_else(unused);
        if !is_used(&name) {
            labels.insert(NAMESPACE_NAME.to_owned(), name.clone());
            let metadata = json!({ "name": name, "labels": labels });
            let manifest = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata });
            self.generated.push(manifest);
            self.labels.insert(name.clone(), labels);
        }
        name
    }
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
