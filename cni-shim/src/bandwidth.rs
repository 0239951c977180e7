//! Tells whether the plugin `bandwidth` may limit what the pod sends.
//!
//! It then adds the qdisc `ingress` to the host's veth, which fails beside the shortcut's `clsact`.

use serde_json::{Map, Value};

use crate::delegate::locate;
use crate::env::Env;

/// The name of the plugin, and of its capability.
pub const BANDWIDTH: &str = "bandwidth";

/// Whether the runtime passes the pod's limits to this plugin, and none is for egress.
pub(crate) fn is_unlimited(keys: &Map<String, Value>) -> bool {
    let member = |key: &str| keys.get(key)?.get(BANDWIDTH);
    let limits = member("runtimeconfig");
    member("capabilities") == Some(&Value::Bool(true)) && !limits.is_some_and(limits_egress)
}

/// Whether these settings of the plugin have a rate for egress. Go ignores the case of keys.
pub fn limits_egress(settings: &Value) -> bool {
    let mut members = settings.as_object().into_iter().flatten();
    members.any(|(key, rate)| key.eq_ignore_ascii_case("egressRate") && *rate != 0)
}

pub(crate) fn is_installed(env: &Env<'_>) -> bool {
    locate(BANDWIDTH, &(env.0)("CNI_PATH").unwrap_or_default()).is_some()
}
