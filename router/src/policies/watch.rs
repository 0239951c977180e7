//! Watches what network policies depend on: the policies, the namespaces, and the pods of this
//! node. No node watches all pods of the cluster.

mod node_labels;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt as _, watcher as watch};
use kube::{Api, Client, Resource, ResourceExt as _};
use policy::NamedPort;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use wire::Trouble;

use crate::conditions::Conditions;
use crate::inventory::{Inventory, PodDescription};
use crate::kube::{ApiFailure, Cluster, Hints, Watched, watched};
use crate::policies::enforcement::{Enforcement, Progress};
use crate::policies::{Kind, Name};
pub use node_labels::NodeLabels;

/// Duration of a watch, in seconds. The server sends nothing while nothing changes.
const WATCH_SECS: u32 = 240;
/// First and longest pause between attempts to watch.
const PAUSES: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(5)];
/// Interval at which the API server is asked again for a kind that it did not serve.
const MISSING: Duration = Duration::from_secs(60);
/// The API group of the policies for the whole cluster.
const GROUP: &str = "policy.networking.k8s.io";
/// The versions of ClusterNetworkPolicy, newest first.
const CLUSTER_VERSIONS: [&str; 2] = ["v1beta1", "v1alpha2"];
/// The kind of what is watched besides manifests.
const POD: &str = "Pod";
/// Number of watches that enforcement waits for.
const WATCHES: usize = 6;

/// Follows the cluster's policies. Never returns.
pub async fn follow_policies(
    cluster: Cluster,
    node: &str,
    enforcement: &Enforcement,
    inventory: &Inventory,
    conditions: &Conditions,
    hints: &Hints,
    node_labels: &NodeLabels,
) {
    let follower = Follower {
        client: cluster.client(),
        enforcement,
        inventory,
        conditions,
        hints,
        node_labels,
        listed: AtomicUsize::new(0),
    };
    tokio::join!(
        follower.manifests(Kind::Namespace, "", &["v1"]),
        follower.manifests(Kind::NetworkPolicy, "networking.k8s.io", &["v1"]),
        follower.manifests(Kind::ClusterNetworkPolicy, GROUP, &CLUSTER_VERSIONS),
        follower.manifests(Kind::AdminNetworkPolicy, GROUP, &["v1alpha1"]),
        follower.manifests(Kind::BaselineAdminNetworkPolicy, GROUP, &["v1alpha1"]),
        follower.pods(node),
    );
}

struct Follower<'a> {
    client: Client,
    enforcement: &'a Enforcement,
    inventory: &'a Inventory,
    conditions: &'a Conditions,
    hints: &'a Hints,
    node_labels: &'a NodeLabels,
    /// Watches that have listed their objects.
    listed: AtomicUsize,
}

impl Follower<'_> {
    /// Follows the manifests of a kind. Tries its versions in order.
    async fn manifests(&self, kind: Kind, group: &str, versions: &[&str]) {
        let (mut is_listed, mut was_missing) = (false, false);
        loop {
            for version in versions {
                let of = GroupVersionKind::gvk(group, version, kind.as_str());
                let resource = ApiResource::from_gvk(&of);
                let api: Api<DynamicObject> = Api::all_with(self.client.clone(), &resource);
                let stream = self.watch(kind.as_str(), api, watcher::Config::default());
                let stream = stream.inspect(|event| {
                    if kind == Kind::Namespace {
                        self.hints.note_namespace(event);
                    }
                });
                if self.follow_manifests(kind, stream, &mut is_listed).await {
                    was_missing = false;
                }
            }
            // An API server that has just started may not know its own types yet.
            if std::mem::replace(&mut was_missing, true) {
                self.replace(kind, &BTreeSet::new());
            } else if group != GROUP {
                // A built-in type is hardly ever missing, so pods wait for a second answer.
                tokio::time::sleep(PAUSES[1]).await;
                continue;
            }
            self.has_listed(&mut is_listed);
            tokio::time::sleep(MISSING).await;
        }
    }

    /// Returns when the API server does not have the type: whether it had it before.
    async fn follow_manifests(
        &self,
        kind: Kind,
        stream: impl Stream<Item = Watched<DynamicObject>>,
        is_listed: &mut bool,
    ) -> bool {
        let mut stream = pin!(stream);
        let (mut names, mut existed) = (BTreeSet::new(), false);
        while let Some(event) = next(kind.as_str(), &mut stream, self.conditions).await {
            match event {
                Ok(Event::Init) => names.clear(),
                Ok(Event::InitApply(object)) => names.extend(self.apply(kind, &object)),
                Ok(Event::InitDone) => {
                    existed = true;
                    self.replace(kind, &names);
                    self.has_listed(is_listed);
                }
                Ok(Event::Apply(object)) => {
                    if ![Kind::Namespace, Kind::NetworkPolicy].contains(&kind) {
                        self.await_node_labels(&manifest(kind, &object)).await;
                    }
                    self.apply(kind, &object);
                }
                Ok(Event::Delete(object)) => {
                    if let Ok(name) = Name::of(&manifest(kind, &object)) {
                        self.enforcement
                            .update(|policies| policies.manifests_mut().remove(&name));
                    }
                }
                Err(NotServed) => break,
            }
        }
        existed
    }

    /// Only the first policy that selects nodes waits. Later changes keep their order, because they
    /// may rely on it. A list never waits, because all enforcement would wait for it.
    async fn await_node_labels(&self, manifest: &Value) {
        let is_first = !self
            .enforcement
            .read(|policies| policies.manifests().selects_nodes());
        if is_first && let Ok(name) = Name::of(manifest) {
            self.node_labels.wait_if_needed(&name, manifest).await;
        }
    }

    fn apply(&self, kind: Kind, object: &DynamicObject) -> Option<Name> {
        let manifest = manifest(kind, object);
        let name = Name::of(&manifest).ok()?;

        let applied = name.clone();
        self.enforcement
            .update(|policies| policies.manifests_mut().apply(applied, manifest));
        Some(name)
    }

    fn replace(&self, kind: Kind, names: &BTreeSet<Name>) {
        self.enforcement
            .update(|policies| policies.manifests_mut().keep(kind, names));
    }

    async fn pods(&self, node: &str) {
        let api: Api<Pod> = Api::all(self.client.clone());
        let own = watcher::Config::default().fields(&format!("spec.nodeName={node}"));
        let stream = self.watch(POD, api, own);
        let mut stream = pin!(stream.inspect(|event| self.hints.note_pod(event)));
        let (mut names, mut is_listed) = (BTreeSet::new(), false);
        while let Some(event) = next(POD, &mut stream, self.conditions).await {
            match event {
                Ok(Event::Init) => names.clear(),
                Ok(Event::InitApply(pod)) => {
                    names.insert(name(&pod));
                    self.describe(&pod, Some(description(&pod)));
                }
                Ok(Event::InitDone) => {
                    self.inventory.update(|all| all.keep_descriptions(&names));
                    self.has_listed(&mut is_listed);
                }
                Ok(Event::Apply(pod)) => self.describe(&pod, Some(description(&pod))),
                Ok(Event::Delete(pod)) => self.describe(&pod, None),
                Err(NotServed) => {}
            }
        }
    }

    fn describe(&self, pod: &Pod, description: Option<PodDescription>) {
        let (namespace, name) = name(pod);
        self.inventory
            .update(|all| all.describe(&namespace, &name, description));
    }

    fn watch<K>(
        &self,
        kind: &str,
        api: Api<K>,
        config: watcher::Config,
    ) -> impl Stream<Item = Watched<K>> + use<K>
    where
        K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
    {
        let events = watch(api, config.timeout(WATCH_SECS))
            .modify(|object: &mut K| object.meta_mut().managed_fields = None);
        watched(format!("{kind} objects"), events, PAUSES)
    }

    /// Once all objects are listed, the policies can be enforced.
    fn has_listed(&self, is_listed: &mut bool) {
        if !std::mem::replace(is_listed, true) && self.listed.fetch_add(1, Relaxed) + 1 == WATCHES {
            self.enforcement.advance(Progress::Current);
        }
    }
}

/// The API server does not have the type.
struct NotServed;

/// The next event of a watch. Meanwhile, keeps the condition for its kind. Failures of the
/// connection are reported by the watch of the nodes.
async fn next<K>(
    kind: &str,
    watch: &mut (impl Stream<Item = Watched<K>> + Unpin),
    conditions: &Conditions,
) -> Option<Result<Event<K>, NotServed>> {
    loop {
        match watch.next().await? {
            Watched::Event(event) => return Some(Ok(event)),
            Watched::Recovered => conditions.clear_for(Trouble::PoliciesUnreadable, kind),
            // The server checks the permission first, also for a type that it lacks.
            Watched::Failed(ApiFailure::NotFound { .. }) => {
                conditions.clear_for(Trouble::PoliciesUnreadable, kind);
                return Some(Err(NotServed));
            }
            Watched::Failed(failure @ ApiFailure::Forbidden { .. }) => {
                let message = format!("network policies may be wrong: {failure}");
                conditions.raise_for(Trouble::PoliciesUnreadable, kind, message);
            }
            Watched::Failed(failure) => {
                tracing::debug!(kind, %failure, "watching for network policies failed");
            }
        }
    }
}

/// Only what policies need, so that other changes do not count.
fn manifest(kind: Kind, object: &DynamicObject) -> Value {
    let metadata = &object.metadata;
    let annotations = metadata.annotations.iter().flatten();
    let annotations = annotations.filter(|(key, _)| key.starts_with(control::ANNOTATIONS));
    json!({
        "kind": kind.as_str(),
        "metadata": {
            "name": metadata.name, "namespace": metadata.namespace, "uid": metadata.uid,
            "labels": metadata.labels,
            "annotations": annotations.collect::<std::collections::BTreeMap<_, _>>(),
        },
        "spec": object.data.get("spec"),
    })
}

fn name(pod: &Pod) -> (String, String) {
    let metadata = &pod.metadata;
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    (text(&metadata.namespace), text(&metadata.name))
}

/// kubelet publishes no ports of sidecars. A pod with an invalid port fails in `ADD`.
fn host_ports(pod: &Pod) -> Vec<control::PublishedPorts> {
    // CRI-O publishes ports itself, and holds a socket on each. A container's ID names the runtime.
    let mut states = pod
        .status
        .iter()
        .flat_map(|status| status.container_statuses.iter().flatten());
    if states.any(|state| {
        state
            .container_id
            .as_ref()
            .is_some_and(|id| id.starts_with("cri-o:"))
    }) {
        return Vec::new();
    }
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let published = ports.filter_map(|port| {
        let [protocol, address] =
            [&port.protocol, &port.host_ip].map(|text| text.as_deref().unwrap_or_default());
        let [host, container] = [port.host_port?, port.container_port].map(u16::try_from);
        cni_shim::published_port(protocol, address, host.ok()?, container.ok()?).ok()
    });
    published.collect()
}

/// None on the host's network, or if the pod has asked Multus for another default network.
fn addresses(pod: &Pod) -> Vec<IpAddr> {
    let is_elsewhere = is_on_host(pod)
        || pod
            .annotations()
            .contains_key("v1.multus-cni.io/default-network");
    let status = pod.status.iter().filter(|_| !is_elsewhere);
    let addresses = status.flat_map(|status| status.pod_ips.iter().flatten());
    addresses.filter_map(|one| one.ip.parse().ok()).collect()
}

fn is_on_host(pod: &Pod) -> bool {
    pod.spec
        .as_ref()
        .is_some_and(|spec| spec.host_network == Some(true))
}

pub(crate) fn description(pod: &Pod) -> PodDescription {
    let containers = pod.spec.iter().flat_map(|spec| {
        // Sidecars are init containers that go on.
        let sidecars = spec.init_containers.iter().flatten();
        let sidecars = sidecars.filter(|one| one.restart_policy.as_deref() == Some("Always"));
        spec.containers.iter().chain(sidecars)
    });
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let ports = ports.filter_map(|port| {
        Some(NamedPort {
            name: port.name.clone()?,
            protocol: port.protocol.as_deref().unwrap_or("TCP").parse().ok()?,
            port: u16::try_from(port.container_port).ok()?,
        })
    });
    let phase = pod
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    let annotations = pod.metadata.annotations.as_ref();
    let own = annotations.into_iter().flatten();
    let own = own.filter(|(key, _)| key.starts_with(control::ANNOTATIONS));
    PodDescription {
        // That of a static pod, as its kubelet knows it.
        uid: annotations
            .and_then(|annotations| annotations.get("kubernetes.io/config.mirror"))
            .or(pod.metadata.uid.as_ref())
            .cloned(),
        labels: pod.metadata.labels.clone().unwrap_or_default(),
        annotations: own
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect(),
        ports: ports.collect(),
        host_ports: host_ports(pod),
        is_terminating: pod.metadata.deletion_timestamp.is_some(),
        is_on_host: is_on_host(pod),
        addresses: addresses(pod),
        has_finished: matches!(phase, Some("Succeeded" | "Failed")),
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn refusal_is_reported_until_the_server_accepts_the_watch() {
        let (action, reason) = (String::new, String::new());
        let missing = ApiFailure::NotFound { action: action() };
        let down = ApiFailure::Unavailable {
            action: action(),
            reason,
        };
        for (then, stays) in [
            (Watched::<()>::Recovered, false),
            (Watched::Failed(missing), false),
            (Watched::Failed(down), true),
            (Watched::Event(Event::Init), true),
        ] {
            let conditions = Conditions::default();
            let refusal = Watched::Failed(ApiFailure::Forbidden {
                action: action(),
                status: 403,
            });
            next(POD, &mut stream::iter([refusal, then]), &conditions).await;
            assert_eq!(conditions.has(Trouble::PoliciesUnreadable, POD), stays);
        }
    }
}
