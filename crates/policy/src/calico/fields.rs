//! Access to the fields of a manifest. Each must be taken, so none is ignored by accident.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::manifest::ManifestError;

/// The fields of an object that nobody has taken yet.
#[derive(Default, Deserialize)]
#[serde(transparent)]
pub(super) struct Fields(Map<String, Value>);

impl Fields {
    /// Removes a field. `None` if it is missing or null.
    pub(super) fn take<T: DeserializeOwned>(
        &mut self,
        name: &str,
    ) -> Result<Option<T>, ManifestError> {
        match self.0.remove(name) {
            None | Some(Value::Null) => Ok(None),
            Some(value) => T::deserialize(&value).map(Some).map_err(|_| {
                let remedy = "must have the type that Calico's reference gives it";
                ManifestError::new(name, &value, remedy)
            }),
        }
    }

    /// The value of a field that is still there, for messages.
    pub(super) fn get(&self, name: &str) -> Value {
        self.0.get(name).cloned().unwrap_or_default()
    }

    /// Whether a field is still there and says something.
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|value| !is_empty(value))
    }

    /// Removes a selector. An empty one is none.
    pub(super) fn take_selector(&mut self, name: &str) -> Result<Option<String>, ManifestError> {
        let selector = self.take::<String>(name)?;
        Ok(selector.filter(|text| !text.trim().is_empty()))
    }

    /// Fails if a field is left, because it may change what the others mean.
    pub(super) fn finish(self) -> Result<(), ManifestError> {
        let mut left = self.0.into_iter().filter(|(_, value)| !is_empty(value));
        match left.next() {
            None => Ok(()),
            Some((name, value)) => Err(ManifestError::new(&name, &value, remedy(&name))),
        }
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

/// What to do about a field that has no equivalent.
fn remedy(name: &str) -> &'static str {
    match name {
        "serviceAccounts" | "serviceAccountSelector" => "select the pods by their labels",
        "services" => "select the pods of the Service by their labels",
        "ipVersion" => "use nets of this version",
        "notProtocol" => "name the protocols that should match",
        "http" => "filter requests in a proxy",
        "selector" | "notSelector" | "namespaceSelector" | "nets" | "notNets" => {
            "describes the policy's own pods; give them a policy with a narrower selector"
        }
        "ports" | "notPorts" => "describes the client's port; match the server's port",
        _ => "has no equivalent; remove it if the rest is right without it",
    }
}
