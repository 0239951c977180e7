//! Networks in JSON that people have typed.

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize as _, Deserializer};
use serde_json::Value;

/// For `deserialize_with`: reads a network, or a list of them, whose octets may have leading zeros.
///
/// # Errors
/// The value is no `T`.
pub fn padded_networks<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<T, D::Error> {
    T::deserialize(unpadded(Value::deserialize(deserializer)?)).map_err(D::Error::custom)
}

fn unpadded(value: Value) -> Value {
    match value {
        Value::String(network) => pasted::unpadded(&network).into(),
        Value::Array(networks) => networks.into_iter().map(unpadded).collect(),
        other => other,
    }
}
