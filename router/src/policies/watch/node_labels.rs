//! Holds back a policy that selects nodes until their labels are known. In a large cluster, most
//! routers list all Nodes only for such a policy. Without the labels, its exceptions would not match.

use std::time::Duration;

use serde_json::Value;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::policies::{Manifests, Name};

/// All routers list at once. After this time, the policy is enforced with the Nodes that are known.
const PATIENCE: Duration = Duration::from_secs(120);

/// Connects the watch of policies with that of Nodes.
#[derive(Debug, Default)]
pub struct NodeLabels {
    are_partial: watch::Sender<bool>,
}

impl NodeLabels {
    /// Reports whether the inventory has all Nodes.
    pub fn set_complete(&self, is_complete: bool) {
        self.are_partial.send_replace(!is_complete);
    }

    /// Whether a policy waits for them.
    pub fn are_awaited(&self) -> bool {
        self.are_partial.receiver_count() > 0
    }

    /// Returns when this manifest can be enforced.
    pub(super) async fn wait_if_needed(&self, name: &Name, manifest: &Value) {
        if !*self.are_partial.borrow() {
            return;
        }
        let mut alone = Manifests::default();
        alone.apply(name.clone(), manifest.clone());
        if alone.selects_nodes() {
            let mut are_partial = self.are_partial.subscribe();
            let listed = are_partial.wait_for(|are_partial| !are_partial);
            if timeout(PATIENCE, listed).await.is_err() {
                tracing::warn!(
                    policy = %name,
                    waited = ?PATIENCE,
                    "enforcing a policy before all Nodes are listed: check the API server"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_policy_that_selects_nodes_waits_for_their_list() {
        let soon = PATIENCE / 10;
        for (peer, listing, wait) in [
            ("namespaces", soon, Duration::ZERO),
            ("nodes", soon, soon),
            ("nodes", PATIENCE * 2, PATIENCE),
        ] {
            let manifest = json!({
                "kind": "ClusterNetworkPolicy",
                "metadata": { "name": "egress" },
                "spec": {
                    "tier": "Admin", "priority": 1, "subject": { "namespaces": {} },
                    "egress": [{ "action": "Accept", "to": [{ peer: {} }] }],
                },
            });
            let (labels, began) = (NodeLabels::default(), Instant::now());
            labels.set_complete(false);
            let policies = async {
                labels
                    .wait_if_needed(&Name::of(&manifest).unwrap(), &manifest)
                    .await;
                assert_eq!(began.elapsed(), wait, "{peer}");
            };
            let nodes = async {
                sleep(listing).await;
                assert_eq!(labels.are_awaited(), listing == wait);
                labels.set_complete(true);
            };
            tokio::join!(policies, nodes);
        }
    }
}
