//! Events on this node's pods about annotations that have no effect.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::runtime::watcher::Event;
use kube::{Api, Resource as _, ResourceExt as _};
use tokio::sync::Notify;

use super::annotations::{ADDRESS, ADDRESSES, Place, mistakes};
use super::api::{ApiFailure, Cluster, call};
use super::{Notice, Watched};
use crate::shared::Shared;

/// Time to gather changes before a check.
const CHECK_DELAY: Duration = Duration::from_secs(2);
/// Pause after a failed request.
const RETRY: Duration = Duration::from_secs(30);

/// What the watches have found. It has at most one entry for each watched object.
#[derive(Debug, Default)]
pub struct Hints {
    pods: Shared<BTreeMap<(String, String), OfPod>>,
    namespaces: Shared<BTreeMap<String, OfNamespace>>,
    changed: Notify,
}

#[derive(Debug, Clone, Default)]
struct OfPod {
    reference: ObjectReference,
    mistakes: Vec<String>,
    /// The controller, if the pod asks for no address.
    workload: Option<OwnerReference>,
    /// Its mistakes, once it was read.
    of_workload: Option<Vec<String>>,
    /// The text of the last Event.
    published: String,
}

#[derive(Debug, Clone, Default)]
struct OfNamespace {
    mistakes: Vec<String>,
    allows_addresses: bool,
}

impl Hints {
    /// Follows the watch of this node's pods.
    pub(crate) fn note_pod(&self, event: &Watched<Pod>) {
        let key = |pod: &Pod| (pod.namespace().unwrap_or_default(), pod.name_any());
        let mut pods = self.pods.lock();
        self.changed.notify_one();
        match event {
            Watched::Event(Event::Init) => pods.clear(),
            Watched::Event(Event::Delete(pod)) => drop(pods.remove(&key(pod))),
            Watched::Event(Event::InitApply(pod) | Event::Apply(pod)) => {
                let asks = [ADDRESS, ADDRESSES]
                    .iter()
                    .any(|key| pod.annotations().contains_key(*key));
                let mut owners = pod.owner_references().iter().filter(|_| !asks);
                let known = pods.entry(key(pod)).or_default();
                known.reference = pod.object_ref(&());
                known.mistakes = mistakes(Place::Pod, &pod.metadata);
                known.workload = owners.find(|owner| owner.api_version == "apps/v1").cloned();
            }
            _ => {}
        }
    }

    /// Follows the watch of the Namespaces.
    pub(crate) fn note_namespace(&self, event: &Watched<DynamicObject>) {
        let mut namespaces = self.namespaces.lock();
        self.changed.notify_one();
        match event {
            Watched::Event(Event::Init) => namespaces.clear(),
            Watched::Event(Event::Delete(object)) => drop(namespaces.remove(&object.name_any())),
            Watched::Event(Event::InitApply(object) | Event::Apply(object)) => {
                let found = OfNamespace {
                    mistakes: mistakes(Place::Namespace, &object.metadata),
                    allows_addresses: object.annotations().contains_key(ADDRESSES),
                };
                namespaces.insert(object.name_any(), found);
            }
            _ => {}
        }
    }

    /// Publishes the Events of the node with this name. Never returns.
    pub(crate) async fn publish(&self, cluster: &Cluster, node: &str) {
        let mut pause = CHECK_DELAY;
        loop {
            self.changed.notified().await;
            tokio::time::sleep(std::mem::replace(&mut pause, CHECK_DELAY)).await;
            let pods = self.pods.lock().clone();
            for (key, mut pod) in pods {
                if let Err(error) = self.check(cluster, node, &key.0, &mut pod).await {
                    tracing::debug!(%error, "no Event about a pod's annotations");
                    pause = RETRY;
                    self.changed.notify_one();
                }
                let is_same = |known: &&mut OfPod| known.reference == pod.reference;
                if let Some(known) = self.pods.lock().get_mut(&key).filter(is_same) {
                    (known.of_workload, known.published) = (pod.of_workload, pod.published);
                }
            }
        }
    }

    /// Publishes the mistakes of a pod if they have changed.
    async fn check(
        &self,
        cluster: &Cluster,
        node: &str,
        namespace: &str,
        pod: &mut OfPod,
    ) -> Result<(), ApiFailure> {
        let of_namespace = self
            .namespaces
            .lock()
            .get(namespace)
            .cloned()
            .unwrap_or_default();
        // Pods of other Namespaces cost the API server no request.
        if of_namespace.allows_addresses
            && let (Some(workload), None) = (&pod.workload, &pod.of_workload)
        {
            pod.of_workload = Some(of_workload(cluster, namespace, workload).await?);
        }
        let of_workload = pod.of_workload.as_deref().unwrap_or_default();
        let note = [&pod.mistakes, of_workload, &of_namespace.mistakes]
            .concat()
            .join(" ");
        if !note.is_empty() && note != pod.published {
            let reason = "WeftAnnotationIgnored".to_owned();
            let notice = Notice { reason, note };
            cluster
                .events_on(node, pod.reference.clone())
                .publish(&notice)
                .await?;
            pod.published = notice.note;
        }
        Ok(())
    }
}

/// A ReplicaSet has the annotations of its Deployment.
async fn of_workload(
    cluster: &Cluster,
    namespace: &str,
    workload: &OwnerReference,
) -> Result<Vec<String>, ApiFailure> {
    let OwnerReference { kind, name, .. } = workload;
    if !["ReplicaSet", "StatefulSet"].contains(&kind.as_str()) {
        return Ok(Vec::new());
    }
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("apps", "v1", kind));
    let api: Api<DynamicObject> = Api::namespaced_with(cluster.client(), namespace, &resource);
    match call(format!("read {kind} {name}"), api.get_metadata(name)).await {
        Ok(found) => Ok(mistakes(Place::Workload, &found.metadata)),
        // The hints about the pod and its Namespace do not need the workload.
        Err(ApiFailure::NotFound { .. } | ApiFailure::Forbidden { .. }) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}
