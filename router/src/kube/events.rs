//! Kubernetes Events on this node's Node and pods, as `kubectl describe` lists them.

use std::fmt;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};

use super::api::{ApiFailure, Cluster, call};

/// The limit of `note` in events.k8s.io/v1, in bytes.
const LONGEST: usize = 1024;

/// An event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// The kind of fault as one word.
    pub reason: String,
    /// The cause and the remedy.
    pub note: String,
}

/// Publishes events.
#[derive(Clone)]
pub struct Publisher {
    recorder: Recorder,
    object: ObjectReference,
}

impl Cluster {
    /// Events on this node.
    pub fn events(&self, node: &str) -> Publisher {
        let object = ObjectReference {
            kind: Some("Node".to_owned()),
            name: Some(node.to_owned()),
            // Like the kubelet's events. `kubectl describe` looks for both this and the UID.
            uid: Some(node.to_owned()),
            // No namespace: `kubectl describe node` selects events with an empty one.
            ..ObjectReference::default()
        };
        self.events_on(node, object)
    }

    /// Events of this node's router on any object.
    pub(super) fn events_on(&self, node: &str, object: ObjectReference) -> Publisher {
        let reporter = Reporter {
            controller: "weft".to_owned(),
            instance: Some(node.to_owned()),
        };
        let recorder = Recorder::new(self.client(), reporter);
        Publisher { recorder, object }
    }
}

impl fmt::Debug for Publisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Publisher")
            .field("object", &self.object.name)
            .finish_non_exhaustive()
    }
}

impl Publisher {
    /// Publishes an event.
    ///
    /// # Errors
    /// The API server does not answer, or refuses.
    pub async fn publish(&self, notice: &Notice) -> Result<(), ApiFailure> {
        let event = Event {
            type_: EventType::Warning,
            reason: notice.reason.clone(),
            note: Some(notice.note[..notice.note.floor_char_boundary(LONGEST)].to_owned()),
            action: "Check".to_owned(),
            secondary: None,
        };
        let published = self.recorder.publish(&event, &self.object);
        call("create an event".to_owned(), published).await
    }
}
