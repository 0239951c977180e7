//! The Secret in which `kubectl weft remove` records removals, and the Node condition with which a
//! router answers.
//!
//! It is a Secret because a router's token may create any ConfigMap.
//!
//! | key | value |
//! | --- | --- |
//! | `revision` | random, and new for each removal |
//! | `removed.NAME` | `yes` |
//! | `nodes` | a line `NAME ID` for each Node that was a member at the last removal |
//! | `host.NAME` | ID of a member that is no Node |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::Stream;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::runtime::watcher;
use serde_json::{Value, json};
use wire::PeerId;

use super::api::{ApiFailure, Cluster, MEMBER_CONDITION, call};
use super::{Watched, watched};
use crate::inventory::{NodeFacts, Nodes};

/// No network's name has a dot, so this cannot be the Secret with its password.
const SECRET: &str = "weft.removed";

/// The content of the Secret.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Removals {
    pub(crate) revision: String,
    pub(crate) removed: BTreeSet<String>,
    pub(crate) nodes: BTreeMap<String, PeerId>,
    pub(crate) hosts: BTreeMap<String, PeerId>,
    /// Describes an invalid entry. The others still apply.
    pub(crate) error: Option<String>,
}

impl From<Secret> for Removals {
    fn from(secret: Secret) -> Self {
        let mut all = Self::default();
        for (key, value) in secret.data.unwrap_or_default() {
            let value = String::from_utf8_lossy(&value.0);
            let mut member = |name: &str, id: &str| match id.trim().parse() {
                Ok(id) => Some((name.to_owned(), id)),
                Err(error) => {
                    all.error = Some(format!("key {key} of the Secret {SECRET}: {error}"));
                    None
                }
            };
            match key.split_once('.').unwrap_or((&key, "")) {
                ("revision", "") => all.revision = value.into_owned(),
                ("removed", name) => all.removed.extend([name.to_owned()]),
                ("host", name) => all.hosts.extend(member(name, &value)),
                ("nodes", "") => all.nodes.extend(value.lines().filter_map(|line| {
                    let (name, id) = line.split_once(' ').unwrap_or((line, ""));
                    member(name, id)
                })),
                _ => {}
            }
        }
        all
    }
}

impl Removals {
    /// A merge patch that adds these entries to the Secret. It deletes no other command's removal.
    pub(crate) fn patch(&self) -> Value {
        let nodes = self.nodes.iter().map(|(name, id)| format!("{name} {id}\n"));
        let mut data = json!({ "revision": self.revision, "nodes": String::from_iter(nodes) });
        for (name, id) in &self.hosts {
            data[format!("host.{name}")] = json!(id);
        }
        for name in &self.removed {
            data[format!("removed.{name}")] = json!("yes");
        }
        json!({ "stringData": data })
    }

    /// The message of a Node's condition. `kubectl-weft` waits for its last word.
    pub(crate) fn confirmation(&self, id: PeerId) -> String {
        format!("{id} enforces revision {}", self.revision)
    }

    /// The identity that a Node's router has published. It has to name the revision, which the
    /// removed node learns only when it can write no more. So it cannot leave a key behind.
    pub(crate) fn published(&self, node: &NodeFacts) -> Option<PeerId> {
        let message = node.membership.as_ref()?;
        let id = message.split(' ').next()?.parse().ok()?;
        (*message == self.confirmation(id)).then_some(id)
    }

    /// The identities of all members. A listed one stays whatever its Node says, because without
    /// `admission.yaml` any router can change that.
    pub(crate) fn admitted(&self, nodes: &Nodes) -> BTreeSet<PeerId> {
        let listed = self.nodes.iter().chain(&self.hosts);
        let published = nodes
            .iter()
            .filter_map(|(name, node)| Some((name, self.published(node)?)));
        let all = listed.map(|(name, id)| (name, *id)).chain(published);
        let members = all.filter(|(name, _)| !self.removed.contains(*name));
        members.map(|(_, id)| id).collect()
    }
}

impl Cluster {
    /// `None` if no node is removed.
    pub(crate) async fn removals(&self) -> Result<Option<Removals>, ApiFailure> {
        let secrets = Api::<Secret>::default_namespaced(self.client());
        let secret = call(format!("read Secret {SECRET}"), secrets.get_opt(SECRET)).await?;
        Ok(secret.map(Removals::from))
    }

    pub(crate) fn watch_removals(
        &self,
        watch_secs: u32,
        pauses: [Duration; 2],
    ) -> impl Stream<Item = Watched<Secret>> {
        let config = watcher::Config::default()
            .timeout(watch_secs)
            .fields(&format!("metadata.name={SECRET}"));
        let events = watcher(Api::default_namespaced(self.client()), config);
        watched(format!("Secret {SECRET}"), events, pauses)
    }

    /// Sets or deletes a Node's condition. It has no times, so that a repetition changes nothing.
    pub(crate) async fn set_membership(
        &self,
        node: &str,
        message: Option<&str>,
    ) -> Result<(), ApiFailure> {
        let condition = match message {
            Some(message) => json!({
                "type": MEMBER_CONDITION, "status": "True", "reason": "WeftEnforcesRemovals",
                "message": message,
            }),
            None => json!({ "type": MEMBER_CONDITION, "$patch": "delete" }),
        };
        self.patch_condition(node, condition).await
    }
}
