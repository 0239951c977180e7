//! A Node with only the fields that [`facts`](super::api::facts) reads.
//!
//! A watch gets each kubelet's whole status. Skipping its images and managed fields is several times
//! cheaper than parsing them.

use k8s_openapi::api::core::v1::{Node, NodeAddress, NodeCondition, NodeSpec, NodeStatus};
use k8s_openapi::{ClusterResourceScope, Metadata, Resource};
use kube::api::ObjectMeta;
use policy::Labels;
use serde::Deserialize;

/// All other fields are empty.
#[derive(Debug, Clone, Deserialize)]
#[serde(from = "Fields")]
pub(crate) struct SlimNode(pub(crate) Node);

#[derive(Deserialize)]
struct Fields {
    metadata: MetaFields,
    spec: Option<NodeSpec>,
    status: Option<StatusFields>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetaFields {
    name: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    labels: Option<Labels>,
}

#[derive(Deserialize)]
struct StatusFields {
    addresses: Option<Vec<NodeAddress>>,
    conditions: Option<Vec<NodeCondition>>,
}

impl From<Fields> for SlimNode {
    fn from(
        Fields {
            metadata,
            spec,
            status,
        }: Fields,
    ) -> Self {
        Self(Node {
            metadata: ObjectMeta {
                name: metadata.name,
                uid: metadata.uid,
                resource_version: metadata.resource_version,
                labels: metadata.labels,
                ..ObjectMeta::default()
            },
            spec,
            status: status.map(|status| NodeStatus {
                addresses: status.addresses,
                conditions: status.conditions,
                ..NodeStatus::default()
            }),
        })
    }
}

impl Resource for SlimNode {
    const API_VERSION: &str = Node::API_VERSION;
    const GROUP: &str = Node::GROUP;
    const KIND: &str = Node::KIND;
    const VERSION: &str = Node::VERSION;
    const URL_PATH_SEGMENT: &str = Node::URL_PATH_SEGMENT;
    type Scope = ClusterResourceScope;
}

impl Metadata for SlimNode {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.0.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.0.metadata
    }
}
