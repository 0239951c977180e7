//! Networks that people have typed. `ipnet` refuses octets with leading zeros.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize as _, Deserializer};
use serde_json::Value;

/// Reads a network in CIDR form, whose octets may have leading zeros.
pub fn padded_network(text: &str) -> Option<IpNet> {
    pasted::unpadded(text).parse().ok()
}

/// Reads a [network](padded_network), or an address as a network of its own.
pub fn address_or_network(text: &str) -> Option<IpNet> {
    let address = text.parse::<IpAddr>().map(IpNet::from);
    address.ok().or_else(|| padded_network(text))
}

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
