//! Kubernetes Events on this node's Node, as `kubectl describe node` lists them.

use std::fmt;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};

use super::api::{ApiFailure, Cluster, call};

/// An event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// The kind of fault as one word.
    pub reason: String,
    /// The text that `weft status --all` shows.
    pub note: String,
}

/// Publishes events.
#[derive(Clone)]
pub struct NodeEvents {
    recorder: Recorder,
    node: ObjectReference,
}

impl Cluster {
    /// Events on this node.
    pub fn events(&self, node: &str) -> NodeEvents {
        let reporter = Reporter {
            controller: "weft".to_owned(),
            instance: Some(node.to_owned()),
        };
        NodeEvents {
            recorder: Recorder::new(self.client(), reporter),
            node: ObjectReference {
                kind: Some("Node".to_owned()),
                name: Some(node.to_owned()),
                // Like the kubelet's events. `kubectl describe` looks for both this and the UID.
                uid: Some(node.to_owned()),
                // No namespace: `kubectl describe node` selects events with an empty one.
                ..ObjectReference::default()
            },
        }
    }
}

impl fmt::Debug for NodeEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeEvents")
            .field("node", &self.node.name)
            .finish_non_exhaustive()
    }
}

impl NodeEvents {
    /// Publishes an event.
    ///
    /// # Errors
    /// The API server does not answer, or refuses.
    pub async fn publish(&self, notice: &Notice) -> Result<(), ApiFailure> {
        let event = Event {
            type_: EventType::Warning,
            reason: notice.reason.clone(),
            note: Some(notice.note.clone()),
            action: "Check".to_owned(),
            secondary: None,
        };
        let published = self.recorder.publish(&event, &self.node);
        call("create an event".to_owned(), published).await
    }
}
