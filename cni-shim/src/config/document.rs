//! Decodes standard input, and reads its keys as leniently as the reference implementation.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::error::{CniError, Code};
use crate::version::SpecVersion;

/// Standard input as JSON. Only `cniVersion` has been validated.
pub(crate) struct Document {
    pub(crate) version: SpecVersion,
    /// All keys are in lower case.
    pub(super) keys: Map<String, Value>,
}

impl Document {
    /// Parses standard input up to the version.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, CniError> {
        let decode = |details: String| {
            CniError::new(
                Code::Decode,
                "cannot decode the network configuration",
                details,
            )
        };
        let keys = match serde_json::from_slice(bytes).map(corrected) {
            Ok(Value::Object(keys)) => keys,
            Ok(_) => return Err(decode("it is not a JSON object".into())),
            Err(error) => return Err(decode(error.to_string())),
        };
        let text = match keys.get("cniversion") {
            // The same default as in the reference implementation.
            None => "0.1.0",
            Some(Value::String(text)) => text,
            Some(other) => return Err(decode(format!("cniVersion is {other}, not a string"))),
        };
        let version = SpecVersion::parse(text).ok_or_else(|| {
            CniError::new(
                Code::IncompatibleVersion,
                format!("cniVersion {text:?} is not supported"),
                format!("weft-cni supports {}", SpecVersion::supported().join(", ")),
            )
        })?;
        Ok(Self { version, keys })
    }
}

/// Keys whose values are numbers, in lower case.
const NUMBERS: [&str; 5] = ["advmss", "mtu", "priority", "scope", "table"];
/// Keys whose values are `true` or `false`, in lower case.
const BOOLEANS: [&str; 3] = ["hairpinmode", "ipmasq", "isgateway"];

/// The number or boolean in quotes, as in `"mtu": "1400"`. Templates often write them so.
fn unquoted(key: &str, text: &str) -> Option<Value> {
    let text = text.trim().to_lowercase();
    if NUMBERS.contains(&key) {
        text.parse::<u64>().ok().map(Value::from)
    } else if BOOLEANS.contains(&key) {
        text.parse::<bool>().ok().map(Value::from)
    } else {
        None
    }
}

/// Writes all keys in lower case, because the reference implementation reads them in any case. Also
/// removes quotes around numbers and booleans.
fn corrected(value: Value) -> Value {
    let lower = |(key, value): (String, Value)| {
        let key = key.to_ascii_lowercase();
        let value = match value {
            // It is passed on as it is.
            value if key == "prevresult" => value,
            Value::String(text) => unquoted(&key, &text).unwrap_or(Value::String(text)),
            value => corrected(value),
        };
        (key, value)
    };
    match value {
        Value::Object(keys) => keys.into_iter().map(lower).collect(),
        Value::Array(list) => list.into_iter().map(corrected).collect(),
        value => value,
    }
}

/// The value of a key; `None` if it is missing or null.
pub(super) fn field<T: DeserializeOwned>(
    keys: &Map<String, Value>,
    key: &str,
) -> Result<Option<T>, CniError> {
    match keys.get(&key.to_ascii_lowercase()) {
        None | Some(Value::Null) => Ok(None),
        Some(value) => T::deserialize(value).map(Some).map_err(|error| {
            CniError::new(
                Code::InvalidConfig,
                format!("invalid {key}"),
                error.to_string(),
            )
        }),
    }
}

pub(super) fn invalid(key: &str, value: &str, why: &str) -> CniError {
    CniError::new(Code::InvalidConfig, format!("invalid {key}={value:?}"), why)
}
