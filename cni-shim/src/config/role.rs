//! The plugin's role, and the keys that apply in it.
//!
//! The object `ipam` selects the plugin that assigns addresses. By default that is weft itself. It
//! can also be another IPAM plugin that `weft-cni` calls. Or another plugin calls `weft-cni` as its
//! IPAM plugin; then the top-level keys belong to that one.

use serde_json::{Map, Value};

use super::document::{field, invalid};
use crate::env::is_plain_name;
use crate::error::{CniError, Code};

/// The plugin's role in a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Role {
    /// Creates the interface. The router assigns the addresses.
    Network,
    /// Creates the interface. Another plugin (`ipam.type`) assigns the addresses.
    Delegating(String),
    /// Only assigns addresses. Another plugin creates the interface.
    Ipam,
}

impl Role {
    /// Reads the role, and leaves the keys that apply in it at the top level.
    pub(super) fn select_keys(keys: &mut Map<String, Value>) -> Result<Self, CniError> {
        let role = role(keys)?;
        if role == Self::Ipam {
            // They belong to the calling plugin, which also copies `dns` to the result.
            for key in CALLER_KEYS {
                keys.remove(key);
            }
        } else {
            refuse_foreign_keys(keys, &role)?;
        }
        if !matches!(role, Self::Delegating(_)) {
            adopt_ipam_keys(keys)?;
        }
        Ok(role)
    }
}

/// `type` of this plugin, also in `ipam`.
const OWN_TYPE: &str = "weft-cni";
/// Keys that belong to the calling plugin when `weft-cni` is its IPAM plugin.
const CALLER_KEYS: [&str; 7] = [
    "network",
    "bridge",
    "mtu",
    "hairpinmode",
    "gateway",
    "routes",
    "dns",
];

fn role(keys: &Map<String, Value>) -> Result<Role, CniError> {
    let given = match keys.get("ipam") {
        None | Some(Value::Null) => None,
        Some(Value::Object(ipam)) => field::<String>(ipam, "type")
            .map_err(|error| error.in_object("ipam"))?
            .filter(|name| !name.is_empty()),
        Some(other) => return Err(invalid("ipam", &other.to_string(), "it must be an object")),
    };
    let called = field::<String>(keys, "type")?;
    match given {
        None => Ok(Role::Network),
        Some(name) if name == OWN_TYPE => match called {
            Some(called) if called != OWN_TYPE => Ok(Role::Ipam),
            _ => Ok(Role::Network),
        },
        Some(name) if is_plain_name(&name) => Ok(Role::Delegating(name)),
        Some(name) => Err(invalid(
            "ipam.type",
            &name,
            "it must be the name of a plugin",
        )),
    }
}

/// Copies keys of `ipam` to the top level.
fn adopt_ipam_keys(keys: &mut Map<String, Value>) -> Result<(), CniError> {
    let Some(Value::Object(ipam)) = keys.get("ipam").cloned() else {
        return Ok(());
    };
    for key in ["network", "socket", "subnet", "gateway", "routes"] {
        let Some(value) = ipam.get(key).filter(|value| !value.is_null()) else {
            continue;
        };
        match keys.get(key).filter(|above| !above.is_null()) {
            Some(above) if above != value => {
                let text = value.to_string();
                return Err(invalid(
                    &format!("ipam.{key}"),
                    &text,
                    &format!("{key} at the top level has another value: set it only once"),
                ));
            }
            _ => keys.insert(key.to_owned(), value.clone()),
        };
    }
    Ok(())
}

/// Refuses keys of other plugins that would change which addresses a pod can reach.
fn refuse_foreign_keys(keys: &Map<String, Value>, role: &Role) -> Result<(), CniError> {
    let unsupported = |key: &str, value: &Value, remedy: &str| {
        Err(CniError::new(
            Code::UnsupportedField,
            format!("unsupported field in the network configuration: {key}={value}"),
            remedy,
        ))
    };
    for key in ["isGateway", "ipMasq"] {
        if let Some(value @ Value::Bool(true)) = keys.get(&key.to_ascii_lowercase()) {
            return unsupported(key, value, "remove it: the router does this");
        }
    }
    if let Role::Delegating(name) = role {
        for key in ["subnet", "gateway"] {
            if let Some(value) = keys.get(key).filter(|value| !value.is_null()) {
                return unsupported(
                    key,
                    value,
                    &format!("set it in the configuration of {name}, which assigns the addresses"),
                );
            }
        }
    }
    Ok(())
}
