//! Requests to the API server, each with a time limit.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Once};

use control::Network;
use k8s_openapi::api::core::v1::{ConfigMap, Node, NodeCondition};
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::runtime::watcher;
use kube::{Api, Client};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::slim_node::SlimNode;
use super::{REQUEST, connection, record_of};
use crate::inventory::{NodeAddress, NodeFacts, Nodes};

/// The reason with which a router clears `NetworkUnavailable`.
pub(crate) const IS_UP: &str = "WeftIsUp";

/// The type of the Node condition with a router's identity.
pub(super) const MEMBER_CONDITION: &str = "WeftMember";

/// Nodes in a page of the list, which is ordered by name. Most routers read only the first page.
pub(crate) const FIRST_NODES: u16 = 100;

/// A client for the API server.
#[derive(Clone)]
pub struct Cluster {
    client: Client,
    /// Name of the network's record.
    pub(super) record: String,
    /// Whether the Secret has had a password.
    pub(super) has_password: Arc<AtomicBool>,
    /// Logs that the manifest is outdated.
    pub(super) lacks_registrations: Arc<Once>,
    /// Whether the permission for Registrations has worked.
    pub(super) has_registrations: Arc<AtomicBool>,
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum ApiFailure {
    /// Another node changed the object first, or it already exists.
    #[error("the object was changed by another node")]
    Conflict,
    /// The object does not exist.
    #[error("cannot {action}: it does not exist")]
    NotFound {
        /// The attempted action.
        action: String,
    },
    /// This node lacks the permission.
    #[error(
        "the API server does not allow this router to {action} (status {status}): {}",
        match status {
            401 => "it rejects the token of the service account. Check this machine's clock, and \
                recreate the router's pod",
            _ => "apply weft's manifest (deploy/weft.yaml or second-network.yaml) again, which \
                contains the ClusterRole",
        }
    )]
    Forbidden {
        /// The attempted action.
        action: String,
        /// 401 or 403.
        status: u16,
    },
    /// The server does not answer, or returns an error.
    #[error("cannot {action}: {reason}")]
    Unavailable {
        /// The attempted action.
        action: String,
        /// The text of the error.
        reason: String,
    },
    /// The answer or the configuration is invalid.
    #[error("{0}")]
    Unusable(String),
}

/// The record with its `resourceVersion`, which an update has to name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) data: BTreeMap<String, String>,
    pub(crate) version: Option<String>,
    pub(crate) uid: String,
    /// Whether this node's keys in `data` come from its Registration.
    pub(crate) has_registration: bool,
}

impl Cluster {
    /// The cluster that this pod runs in, or that `KUBECONFIG` names.
    ///
    /// # Errors
    /// Neither exists.
    pub async fn infer(network: &Network) -> Result<Self, ApiFailure> {
        let unusable = |error: &dyn fmt::Display| {
            ApiFailure::Unusable(format!(
                "--kubernetes needs the API server: {error}; run the router in a pod with a \
                service account, or set KUBECONFIG"
            ))
        };
        let config = kube::Config::infer()
            .await
            .map_err(|error| unusable(&error))?;
        if let Some(proxy) = &config.proxy_url {
            return Err(unusable(&format!("proxy-url {proxy} is not supported")));
        }
        let client = connection::client(&config).map_err(|error| unusable(&error))?;
        let record = record_of(network);
        Ok(Self {
            client,
            record,
            has_password: Arc::default(),
            lacks_registrations: Arc::new(Once::new()),
            has_registrations: Arc::default(),
        })
    }

    #[cfg(test)]
    pub(crate) fn of(config: &kube::Config) -> Self {
        Self {
            client: connection::client(config).expect("valid test configuration"),
            record: record_of(&Network::default()),
            has_password: Arc::default(),
            lacks_registrations: Arc::new(Once::new()),
            has_registrations: Arc::default(),
        }
    }

    pub(crate) fn client(&self) -> Client {
        self.client.clone()
    }

    /// All nodes, for a watch.
    pub(crate) fn slim_nodes(&self) -> Api<SlimNode> {
        Api::all(self.client.clone())
    }

    fn nodes(&self) -> Api<Node> {
        Api::all(self.client.clone())
    }

    /// The `InternalIP`s of the first nodes.
    ///
    /// # Errors
    /// The API server does not answer, or refuses.
    pub async fn node_addresses(&self) -> Result<Vec<IpAddr>, ApiFailure> {
        let nodes = self.first_nodes().await?.into_values();
        Ok(nodes
            .flat_map(|node| node.addresses.clone())
            .filter(|has| has.internal)
            .map(|has| has.address)
            .collect())
    }

    pub(crate) async fn first_nodes(&self) -> Result<Nodes, ApiFailure> {
        let nodes = self.nodes();
        let params = ListParams::default().limit(FIRST_NODES.into());
        let nodes = call("list nodes".to_owned(), nodes.list(&params)).await?;
        Ok(nodes.iter().filter_map(facts).collect())
    }

    pub(crate) async fn all_nodes(&self) -> Result<Nodes, ApiFailure> {
        let (nodes, mut all) = (self.slim_nodes(), Nodes::new());
        let mut params = ListParams::default().limit(FIRST_NODES.into());
        loop {
            let page = call("list nodes".to_owned(), nodes.list(&params)).await?;
            all.extend(page.iter().filter_map(|SlimNode(node)| facts(node)));
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok(all);
            }
        }
    }

    /// The first Nodes of the control plane.
    pub(crate) async fn control_plane(&self) -> Result<Vec<Node>, ApiFailure> {
        let nodes = self.nodes();
        let params = ListParams::default()
            .labels("node-role.kubernetes.io/control-plane")
            .limit(FIRST_NODES.into());
        Ok(call("list nodes".to_owned(), nodes.list(&params))
            .await?
            .items)
    }

    fn records(&self) -> Api<ConfigMap> {
        Api::default_namespaced(self.client.clone())
    }

    /// The Node with this name as it is now. Asks the server, not the watch.
    pub(crate) async fn node(&self, name: &str) -> Result<Option<Node>, ApiFailure> {
        call(format!("read node {name}"), self.nodes().get_opt(name)).await
    }

    pub(crate) async fn record(&self) -> Result<Option<Record>, ApiFailure> {
        let (records, name) = (self.records(), &self.record);
        let got = call(format!("read ConfigMap {name}"), records.get_opt(name)).await?;
        Ok(got.map(|found| Record {
            version: found.metadata.resource_version,
            data: found.data.unwrap_or_default(),
            uid: found.metadata.uid.unwrap_or_default(),
            has_registration: false,
        }))
    }

    /// Creates the record. Only one node succeeds.
    pub(crate) async fn create_record(
        &self,
        data: BTreeMap<String, String>,
    ) -> Result<(), ApiFailure> {
        let mut record = ConfigMap {
            data: Some(data),
            ..ConfigMap::default()
        };
        record.metadata.name = Some(self.record.clone());
        let records = self.records();
        let params = PostParams::default();
        let made = records.create(&params, &record);
        call(format!("create ConfigMap {}", self.record), made)
            .await
            .map(drop)
    }

    /// Changes keys of the record; `None` removes one. With a version, the change fails if the
    /// record has a newer one.
    pub(crate) async fn change_record(
        &self,
        version: Option<&str>,
        changes: &[(String, Option<&str>)],
    ) -> Result<(), ApiFailure> {
        let data: serde_json::Map<String, Value> = changes
            .iter()
            .map(|(key, value)| (key.clone(), json!(value)))
            .collect();
        let mut patch = json!({ "data": data });
        if let Some(version) = version {
            patch["metadata"] = json!({ "resourceVersion": version });
        }
        let records = self.records();
        let (params, patch) = (PatchParams::default(), Patch::Merge(patch));
        // Otherwise the answer would have the whole record.
        let changed = records.patch_metadata(&self.record, &params, &patch);
        call(format!("change ConfigMap {}", self.record), changed)
            .await
            .map(drop)
    }

    /// Tells the scheduler that pods can run on this node.
    pub(crate) async fn set_network_available(&self, name: &str) -> Result<(), ApiFailure> {
        let message = "weft can attach pods";
        self.set_network_condition(name, "False", IS_UP, message)
            .await
    }

    /// Tells the scheduler not to place pods here. The reason is a word in camel case.
    ///
    /// # Errors
    /// The API server does not answer or refuses.
    pub async fn set_network_unavailable(
        &self,
        name: &str,
        reason: &str,
        message: &str,
    ) -> Result<(), ApiFailure> {
        self.set_network_condition(name, "True", reason, message)
            .await
    }

    async fn set_network_condition(
        &self,
        name: &str,
        unavailable: &str,
        reason: &str,
        message: &str,
    ) -> Result<(), ApiFailure> {
        let now = k8s_openapi::jiff::Timestamp::now().to_string();
        let condition = json!({
            "type": "NetworkUnavailable", "status": unavailable, "reason": reason,
            "message": message,
            "lastHeartbeatTime": now, "lastTransitionTime": now,
        });
        self.patch_condition(name, condition).await
    }

    pub(super) async fn patch_condition(
        &self,
        name: &str,
        condition: Value,
    ) -> Result<(), ApiFailure> {
        // The strategic merge patch merges this list by `type`.
        let patch = Patch::Strategic(json!({ "status": { "conditions": [condition] } }));
        let nodes = self.nodes();
        let params = PatchParams::default();
        let patched = nodes.patch_status(name, &params, &patch);
        call(format!("set a condition of node {name}"), patched)
            .await
            .map(drop)
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").finish_non_exhaustive()
    }
}

pub(crate) async fn call<T>(
    action: String,
    request: impl Future<Output = kube::Result<T>>,
) -> Result<T, ApiFailure> {
    match timeout(REQUEST, request).await {
        Ok(answer) => answer.map_err(|error| failure(action, &error)),
        Err(_) => Err(ApiFailure::Unavailable {
            action,
            reason: format!("no answer within {REQUEST:?}"),
        }),
    }
}

fn failure(action: String, error: &kube::Error) -> ApiFailure {
    let kube::Error::Api(status) = error else {
        let reason = with_causes(error);
        return ApiFailure::Unavailable { action, reason };
    };
    match status.code {
        404 => ApiFailure::NotFound { action },
        409 => ApiFailure::Conflict,
        status @ (401 | 403) => ApiFailure::Forbidden { action, status },
        _ => ApiFailure::Unavailable {
            action,
            reason: status.to_string(),
        },
    }
}

/// Why watching these objects failed.
pub(super) fn watch_failure(objects: &str, error: &watcher::Error) -> ApiFailure {
    let action = format!("watch the {objects}");
    match error {
        watcher::Error::InitialListFailed(error)
        | watcher::Error::WatchStartFailed(error)
        | watcher::Error::WatchFailed(error) => failure(action, error),
        watcher::Error::WatchError(_) | watcher::Error::NoResourceVersion => {
            let reason = with_causes(error);
            ApiFailure::Unavailable { action, reason }
        }
    }
}

fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.contains(&next) {
            text = format!("{text}: {next}");
        }
        cause = error.source();
    }
    text
}

/// The relevant facts about a node. `None` if weft does not run there, as on Windows.
pub(crate) fn facts(node: &Node) -> Option<(String, Arc<NodeFacts>)> {
    let labels = node.metadata.labels.as_ref();
    let os = labels.and_then(|labels| labels.get("kubernetes.io/os"));
    if os.is_some_and(|os| os != "linux") {
        return None;
    }
    let name = node.metadata.name.clone()?;
    let status = node.status.as_ref();
    let addresses = status.and_then(|status| status.addresses.as_deref());
    let addresses = addresses.unwrap_or_default().iter().filter_map(|has| {
        let internal = match has.type_.as_str() {
            "InternalIP" => true,
            "ExternalIP" => false,
            _ => return None,
        };
        let address: IpAddr = has.address.parse().ok()?;
        Some(NodeAddress { internal, address })
    });
    let unavailable = condition(node, "NetworkUnavailable");
    let mut taints = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten());
    let is_tainted = taints.any(|taint| taint.key == "node.kubernetes.io/out-of-service");
    let facts = NodeFacts {
        uid: node.metadata.uid.clone().unwrap_or_default(),
        addresses: addresses.collect(),
        network_unavailable: unavailable.map(|condition| condition.status != "False"),
        // Kubernetes demands both before it gives up the node's pods.
        is_out_of_service: is_tainted && !is_ready(node),
        is_cordoned: node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true),
        membership: condition(node, MEMBER_CONDITION).and_then(|one| one.message.clone()),
        labels: Arc::new(labels.cloned().unwrap_or_default()),
    };
    Some((name, facts.into()))
}

/// Whether kubelet runs, and has a pod network.
pub(crate) fn is_ready(node: &Node) -> bool {
    condition(node, "Ready").is_some_and(|ready| ready.status == "True")
}

/// The reason of the Node's condition `NetworkUnavailable`, which names the network that has set it.
pub(crate) fn network_reason(node: &Node) -> &str {
    let reason = condition(node, "NetworkUnavailable").and_then(|one| one.reason.as_deref());
    reason.unwrap_or_default()
}

fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == kind)
}
