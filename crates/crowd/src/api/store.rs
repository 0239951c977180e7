//! The objects and their changes. A name is unique for its resource, across all namespaces.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use serde_json::{Value, json};
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct Store {
    /// By resource and name.
    objects: BTreeMap<String, BTreeMap<String, Arc<Object>>>,
    /// The resource version is the number of events.
    pub(super) events: Vec<Event>,
    pub(super) changed: watch::Sender<()>,
    /// By verb and resource, such as `get configmaps`.
    pub(crate) traffic: BTreeMap<String, Traffic>,
}

/// An object as JSON text, which takes a tenth of the memory of a [`Value`].
pub(crate) struct Object {
    pub(super) name: String,
    pub(crate) whole: String,
    /// As `PartialObjectMetadata`.
    pub(super) metadata: String,
}

pub(super) struct Event {
    pub(super) kind: &'static str,
    pub(super) resource: String,
    pub(super) object: Arc<Object>,
}

/// Requests, and the bytes in the bodies of their responses.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Traffic {
    pub(crate) requests: usize,
    pub(crate) bytes: usize,
}

impl Store {
    pub(crate) fn get(&self, resource: &str, name: &str) -> Option<Arc<Object>> {
        self.all(resource)?.get(name).cloned()
    }

    pub(super) fn all(&self, resource: &str) -> Option<&BTreeMap<String, Arc<Object>>> {
        self.objects.get(resource)
    }

    /// Serves a resource even while it has no objects.
    pub(super) fn define(&mut self, resource: &str) -> &mut BTreeMap<String, Arc<Object>> {
        self.objects.entry(resource.to_owned()).or_default()
    }

    pub(crate) fn add(&mut self, resource: &str, object: Value) -> Arc<Object> {
        self.write("ADDED", resource, object)
    }

    pub(crate) fn delete(&mut self, resource: &str, name: &str) {
        if let Some(object) = self.read(resource, name) {
            self.write("DELETED", resource, object);
            self.define(resource).remove(name);
        }
    }

    /// Fails if the patch names another resource version.
    pub(crate) fn patch(
        &mut self,
        resource: &str,
        name: &str,
        patch: Value,
    ) -> Result<Arc<Object>, StatusCode> {
        let mut object = self.read(resource, name).ok_or(StatusCode::NOT_FOUND)?;
        let [expected, current] = [&patch, &object].map(|it| &it["metadata"]["resourceVersion"]);
        if !expected.is_null() && expected != current {
            return Err(StatusCode::CONFLICT);
        }
        merge(&mut object, patch);
        Ok(self.write("MODIFIED", resource, object))
    }

    pub(super) fn count(&mut self, kind: String, requests: usize, bytes: usize) {
        let traffic = self.traffic.entry(kind).or_default();
        traffic.requests += requests;
        traffic.bytes += bytes;
    }

    fn read(&self, resource: &str, name: &str) -> Option<Value> {
        serde_json::from_str(&self.get(resource, name)?.whole).ok()
    }

    fn write(&mut self, kind: &'static str, resource: &str, mut value: Value) -> Arc<Object> {
        value["metadata"]["resourceVersion"] = json!((self.events.len() + 1).to_string());
        let metadata = &value["metadata"];
        let object = Arc::new(Object {
            name: metadata["name"].as_str().unwrap_or_default().to_owned(),
            whole: value.to_string(),
            metadata: format!(r#"{{{PARTIAL},"metadata":{metadata}}}"#),
        });
        self.define(resource)
            .insert(object.name.clone(), object.clone());
        self.events.push(Event {
            kind,
            resource: resource.to_owned(),
            object: object.clone(),
        });
        self.changed.send_replace(());
        object
    }
}

const PARTIAL: &str = r#""apiVersion":"meta.k8s.io/v1","kind":"PartialObjectMetadata""#;

/// Applies a merge patch (RFC 7386). Lists are merged by `type`, as a Node's conditions are.
fn merge(target: &mut Value, patch: Value) {
    match (target, patch) {
        (Value::Object(fields), Value::Object(changes)) => {
            for (key, change) in changes {
                match change {
                    Value::Null => drop(fields.remove(&key)),
                    change => merge(fields.entry(key).or_insert(Value::Null), change),
                }
            }
        }
        (Value::Array(items), Value::Array(changes)) => {
            items.retain(|item| changes.iter().all(|new| new["type"] != item["type"]));
            items.extend(changes);
        }
        (target, patch) => *target = patch,
    }
}
