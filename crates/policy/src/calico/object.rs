//! Objects of the Kubernetes API, as `kubectl get -o yaml` and `calicoctl get -o yaml` print them.

use serde::Deserialize;
use serde_json::Value;

use super::fields::Fields;
use crate::labels::Labels;
use crate::manifest::{ManifestError, objects};

/// Calico keeps an object's own labels here if its API server is not installed.
const METADATA_ANNOTATION: &str = "projectcalico.org/metadata";

pub(super) struct Object {
    api_version: String,
    pub(super) kind: String,
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    pub(super) labels: Labels,
    fields: Fields,
}

/// The objects among these documents, and those in lists.
pub(super) fn all(documents: Vec<Value>) -> impl Iterator<Item = Object> {
    objects(documents).into_iter().map(Object::from)
}

impl Object {
    /// Whether it is one of Calico's, from its API server or from its own resources.
    pub(super) fn is_calico(&self) -> bool {
        let group = self.api_version.split('/').next();
        matches!(group, Some("projectcalico.org" | "crd.projectcalico.org"))
    }

    /// Removes the specification.
    pub(super) fn take_spec(&mut self) -> Result<Fields, ManifestError> {
        self.fields.take("spec").map(Option::unwrap_or_default)
    }

    /// The kind, namespace and name.
    pub(super) fn title(&self) -> String {
        let Self { kind, name, .. } = self;
        match &self.namespace {
            Some(namespace) => format!("{kind} {namespace}/{name}"),
            None => format!("{kind} {name}"),
        }
    }
}

impl From<Value> for Object {
    fn from(document: Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let metadata = &document["metadata"];
        let annotation = &metadata["annotations"][METADATA_ANNOTATION];
        let stored: Value = serde_json::from_str(&text(annotation)).unwrap_or_default();
        let labels = [&metadata["labels"], &stored["labels"]]
            .into_iter()
            .filter_map(Value::as_object)
            .flatten();
        // Calico's own resources have the tier in their names.
        let name = text(&metadata["name"]);
        let name = name.strip_prefix("default.").unwrap_or(&name);
        let kind = text(&document["kind"]);
        let namespace = match metadata["namespace"].as_str() {
            None if kind.starts_with("Network") => Some("default"),
            namespace => namespace,
        };
        Self {
            api_version: text(&document["apiVersion"]),
            namespace: namespace.map(str::to_owned),
            name: name.to_owned(),
            labels: labels
                .map(|(key, value)| (key.clone(), text(value)))
                .collect(),
            kind,
            fields: Fields::deserialize(document).unwrap_or_default(),
        }
    }
}
