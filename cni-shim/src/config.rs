//! The network configuration on standard input (CNI 1.1.0 §1, and §3 "Deriving request
//! configuration").
//!
//! Unknown keys are ignored, as the specification requires. Keys of other plugins that weft does
//! not support are refused.
//!
//! The object `ipam` selects the plugin that assigns addresses. By default that is weft itself. It
//! can also be another IPAM plugin that `weft-cni` calls. Or another plugin calls `weft-cni` as its
//! IPAM plugin; then the top-level keys belong to that one.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use control::{ANNOTATIONS, AttachmentRef, Network};
use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use wire::Mac;

use crate::POD_ANNOTATIONS;
use crate::env::{is_plain_name, one_per_family, parse_address, parse_mac};
use crate::error::{CniError, Code};
use crate::version::SpecVersion;

/// Standard input as JSON. Only `cniVersion` has been validated.
pub(crate) struct Document {
    pub(crate) version: SpecVersion,
    /// All keys are in lower case.
    keys: Map<String, Value>,
}

/// A validated configuration.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Config {
    pub(crate) version: SpecVersion,
    /// `name`: name of the network.
    pub(crate) name: String,
    /// Which plugin creates the interface, and which assigns the addresses.
    pub(crate) role: Role,
    /// `network`: which of the node's routers attaches the pod.
    pub(crate) network: Option<Network>,
    /// `"ipam": {}` beside `network`: the interface gets no address. Without `network`, it gets one,
    /// as in earlier releases.
    pub(crate) no_address: bool,
    /// Whether another network has the pod's default route.
    pub(crate) is_secondary: bool,
    /// `socket`: path of the router's API socket.
    pub(crate) socket: Option<PathBuf>,
    /// `bridge`: must be the router's bridge if set.
    pub(crate) bridge: Option<String>,
    /// `mtu` in bytes; that of the overlay if missing or 0.
    pub(crate) mtu: Option<u16>,
    /// `hairpinMode`: whether the bridge may send a frame back to the pod. A pod needs this to
    /// reach itself through its own Service. On by default, except in [`Self::is_secondary`]
    /// attachments: a bridge in the pod would learn its guest's address on the wrong port.
    pub(crate) hairpin: bool,
    /// `subnet` or `ipam.subnet`: the subnet for the pod's address.
    pub(crate) subnet: Option<IpNet>,
    /// `gateway` or `ipam.gateway`: replaces the node's address on the bridge.
    pub(crate) gateway: Option<IpAddr>,
    /// `routes` or `ipam.routes`: replace the default routes.
    pub(crate) routes: Option<Vec<Route>>,
    /// `dns`: copied to the result.
    pub(crate) dns: Dns,
    /// The addresses requested by the runtime, in `runtimeConfig.ips` or `args.cni.ips`.
    pub(crate) addresses: Vec<IpAddr>,
    /// `args.cni.labels`: the pod's labels, for network policies.
    pub(crate) labels: BTreeMap<String, String>,
    /// weft's annotations of the pod, if the runtime has the capability [`POD_ANNOTATIONS`].
    pub(crate) annotations: Option<BTreeMap<String, String>>,
    /// `runtimeConfig.mac`.
    pub(crate) mac: Option<Mac>,
    /// `prevResult`: from earlier plugins for `ADD`, otherwise from the whole chain.
    pub(crate) prev_result: Option<Map<String, Value>>,
    /// `cni.dev/valid-attachments`, for `GC`.
    pub(crate) valid_attachments: Option<Vec<AttachmentRef>>,
}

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

/// A route in the pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Route {
    pub(crate) dst: IpNet,
    /// The next hop. The default is the node's address on the bridge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) gw: Option<IpAddr>,
    #[serde(flatten)]
    pub(crate) more: RouteAttributes,
}

/// Attributes of routes since CNI 1.1.0, with the names of `ip route`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct RouteAttributes {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) mtu: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) advmss: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) priority: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) table: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) scope: Option<u8>,
}

impl Route {
    pub(crate) const fn via(dst: IpNet, gw: Option<IpAddr>) -> Self {
        let more = RouteAttributes {
            mtu: None,
            advmss: None,
            priority: None,
            table: None,
            scope: None,
        };
        Self { dst, gw, more }
    }

    /// The kernel's route through an interface of the pod.
    pub(crate) fn through(&self, oif: u32) -> hostnet::Route {
        hostnet::Route {
            gateway: self.gw,
            oif: Some(oif),
            table: self.more.table.unwrap_or(hostnet::Route::MAIN),
            priority: self.more.priority,
            scope: self.more.scope,
            mtu: self.more.mtu,
            advmss: self.more.advmss,
            ..hostnet::Route::to(self.dst)
        }
    }
}

/// Resolver settings, which are only copied to the result.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Dns {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) nameservers: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) domain: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) search: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) options: Vec<String>,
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

impl Config {
    /// Validates all keys that weft supports.
    pub(crate) fn read(document: Document) -> Result<Self, CniError> {
        let Document { version, mut keys } = document;
        let role = role(&keys)?;
        if role == Role::Ipam {
            // They belong to the calling plugin, which also copies `dns` to the result.
            for key in CALLER_KEYS {
                keys.remove(key);
            }
        } else {
            refuse_foreign_keys(&keys, &role)?;
        }
        if !matches!(role, Role::Delegating(_)) {
            adopt_ipam_keys(&mut keys)?;
        }
        let runtime: RuntimeConfig = field(&keys, "runtimeConfig")?.unwrap_or_default();
        let args: ArgsConfig = field(&keys, "args")?.unwrap_or_default();
        let network = network(&keys)?;
        let no_address = network.is_some() && keys.get("ipam") == Some(&Map::new().into());
        let is_secondary = no_address || network.as_ref().is_some_and(|one| !one.is_default());
        Ok(Self {
            version,
            name: network_name(&keys)?,
            role,
            network,
            no_address,
            is_secondary,
            annotations: annotations(&keys),
            socket: socket(&keys)?,
            bridge: field::<String>(&keys, "bridge")?.filter(|name| !name.is_empty()),
            mtu: mtu(&keys)?,
            hairpin: field(&keys, "hairpinMode")?.unwrap_or(!is_secondary),
            subnet: field(&keys, "subnet")?,
            gateway: field(&keys, "gateway")?,
            routes: routes(&keys)?,
            dns: field(&keys, "dns")?.unwrap_or_default(),
            addresses: match runtime.ips {
                Some(ips) => addresses("runtimeConfig.ips", &ips)?,
                None => addresses("args.cni.ips", &args.cni.ips)?,
            },
            labels: args
                .cni
                .labels
                .into_iter()
                .map(|one| (one.key, one.value))
                .collect(),
            mac: match runtime.mac {
                Some(text) => Some(
                    parse_mac(&text).map_err(|why| invalid("runtimeConfig.mac", &text, &why))?,
                ),
                None => None,
            },
            prev_result: field(&keys, "prevResult")?,
            valid_attachments: valid_attachments(&keys)?,
        })
    }
}

/// The list for `GC`, under the name of the specification or that of its first drafts, which
/// runtimes send as well.
const VALID_ATTACHMENTS: [&str; 2] = ["cni.dev/valid-attachments", "cni.dev/attachments"];

/// `None` if there is no list. Runtimes written in Go send `null` for an empty one.
fn valid_attachments(keys: &Map<String, Value>) -> Result<Option<Vec<AttachmentRef>>, CniError> {
    let Some(key) = VALID_ATTACHMENTS
        .iter()
        .find(|key| keys.contains_key(**key))
    else {
        return Ok(None);
    };
    let list = field::<Vec<ValidAttachment>>(keys, key)?.unwrap_or_default();
    Ok(Some(list.into_iter().map(AttachmentRef::from).collect()))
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

/// Capability arguments. Others are for other plugins of the chain.
#[derive(Default, Deserialize)]
struct RuntimeConfig {
    ips: Option<Vec<String>>,
    mac: Option<String>,
}

#[derive(Default, Deserialize)]
struct ArgsConfig {
    #[serde(default)]
    cni: CniArgs,
}

#[derive(Default, Deserialize)]
struct CniArgs {
    #[serde(default)]
    ips: Vec<String>,
    #[serde(default)]
    labels: Vec<Label>,
}

/// A label in the form of the CNI conventions.
#[derive(Deserialize)]
struct Label {
    key: String,
    value: String,
}

#[derive(Deserialize)]
struct ValidAttachment {
    #[serde(rename = "containerid")]
    container_id: String,
    ifname: String,
}

impl From<ValidAttachment> for AttachmentRef {
    fn from(valid: ValidAttachment) -> Self {
        Self::new(valid.container_id, valid.ifname)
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

fn network_name(keys: &Map<String, Value>) -> Result<String, CniError> {
    let name: String = field(keys, "name")?.ok_or_else(|| {
        CniError::new(
            Code::InvalidConfig,
            "name is missing",
            "set the name of the network",
        )
    })?;
    match is_plain_name(&name) {
        true => Ok(name),
        false => Err(invalid(
            "name",
            &name,
            "use letters, digits, '_', '.' and '-', starting with a letter or digit",
        )),
    }
}

fn network(keys: &Map<String, Value>) -> Result<Option<Network>, CniError> {
    let name = field::<String>(keys, "network")?.filter(|name| !name.trim().is_empty());
    let parse = |name: String| {
        let network = name.trim().parse::<Network>();
        network.map_err(|error| invalid("network", &name, &error.to_string()))
    };
    name.map(parse).transpose()
}

fn annotations(keys: &Map<String, Value>) -> Option<BTreeMap<String, String>> {
    let all = keys
        .get("runtimeconfig")?
        .get(POD_ANNOTATIONS)?
        .as_object()?;
    let own = all.iter().filter(|(key, _)| key.starts_with(ANNOTATIONS));
    let own = own.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())));
    Some(own.collect())
}

fn socket(keys: &Map<String, Value>) -> Result<Option<PathBuf>, CniError> {
    let path = field::<PathBuf>(keys, "socket")?.filter(|path| !path.as_os_str().is_empty());
    match path {
        Some(path) if !path.is_absolute() => Err(invalid(
            "socket",
            &path.to_string_lossy(),
            "use an absolute path",
        )),
        path => Ok(path),
    }
}

fn mtu(keys: &Map<String, Value>) -> Result<Option<u16>, CniError> {
    match field::<u16>(keys, "mtu")?.filter(|&mtu| mtu != 0) {
        Some(mtu) if mtu < MIN_MTU => Err(invalid(
            "mtu",
            &mtu.to_string(),
            &format!("it must be at least {MIN_MTU}"),
        )),
        mtu => Ok(mtu),
    }
}

/// Smallest MTU for IPv4 (RFC 791 §3.2) and for the kernel.
const MIN_MTU: u16 = 68;

fn routes(keys: &Map<String, Value>) -> Result<Option<Vec<Route>>, CniError> {
    let routes: Option<Vec<Route>> = field(keys, "routes")?;
    for route in routes.iter().flatten() {
        if let Some(gw) = route.gw
            && gw.is_ipv4() != route.dst.addr().is_ipv4()
        {
            let text = format!("{} via {gw}", route.dst);
            return Err(invalid(
                "routes",
                &text,
                "dst and gw must be of the same family",
            ));
        }
    }
    // The kernel refuses destinations with host bits.
    let trunc = |route: Route| Route {
        dst: route.dst.trunc(),
        ..route
    };
    Ok(routes.map(|routes| routes.into_iter().map(trunc).collect()))
}

fn addresses(key: &str, ips: &[String]) -> Result<Vec<IpAddr>, CniError> {
    let parsed = ips
        .iter()
        .map(|text| parse_address(text).map_err(|why| invalid(key, text, &why)));
    let addresses = parsed.collect::<Result<Vec<_>, _>>()?;
    one_per_family(addresses).map_err(|why| {
        let msg = format!("unsupported field in the network configuration: {key}={ips:?}");
        CniError::new(Code::UnsupportedField, msg, why)
    })
}

/// The value of a key; `None` if it is missing or null.
fn field<T: DeserializeOwned>(keys: &Map<String, Value>, key: &str) -> Result<Option<T>, CniError> {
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

fn invalid(key: &str, value: &str, why: &str) -> CniError {
    CniError::new(Code::InvalidConfig, format!("invalid {key}={value:?}"), why)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn read(value: &Value) -> Result<Config, CniError> {
        Document::parse(value.to_string().as_bytes()).and_then(Config::read)
    }

    fn with(key: &str, value: Value) -> Result<Config, CniError> {
        let mut config = json!({"cniVersion": "1.1.0", "name": "pods", "type": "weft-cni"});
        config[key] = value;
        read(&config)
    }

    #[test]
    fn defaults() {
        let config = with("type", json!("weft-cni")).unwrap();
        assert_eq!(config.version, SpecVersion::V1_1_0);
        assert_eq!(config.name, "pods");
        assert!(config.hairpin);
        assert_eq!(
            (config.mtu, config.routes, config.socket),
            (None, None, None)
        );
        assert_eq!(with("mtu", json!(0)).unwrap().mtu, None);
        assert_eq!(with("prevResult", Value::Null).unwrap().prev_result, None);
    }

    #[test]
    fn every_key_is_read() {
        let config = read(&json!({
            "cniVersion": "0.4.0", "name": "pods", "type": "weft-cni",
            "socket": "/run/w/weft.sock", "bridge": "weft", "mtu": 1376, "hairpinMode": false,
            "subnet": "10.33.0.0/16", "ipam": {}, "isGateway": false, "gateway": "10.33.0.1",
            "routes": [{"dst": "10.96.1.1/12"}, {"dst": "0.0.0.0/0", "gw": "10.32.0.254"}],
            "dns": {"nameservers": ["10.96.0.10"], "search": ["a.local"]},
            "capabilities": {"ips": true}, "unknown": {"x": [1]},
            "runtimeConfig": {"ips": ["10.33.0.5/16"], "mac": "02:00:00:00:00:07", "portMappings": []},
            "cni.dev/valid-attachments": [{"containerID": "c", "ifname": "eth0"}],
        }))
        .unwrap();
        assert_eq!(config.socket, Some("/run/w/weft.sock".into()));
        assert_eq!(
            (config.bridge.as_deref(), config.mtu, config.hairpin),
            (Some("weft"), Some(1376), false)
        );
        assert_eq!(config.subnet, Some("10.33.0.0/16".parse().unwrap()));
        assert_eq!(config.gateway, Some("10.33.0.1".parse().unwrap()));
        assert_eq!(config.role, Role::Network);
        let routes = config.routes.unwrap();
        assert_eq!(routes[0], Route::via("10.96.0.0/12".parse().unwrap(), None));
        assert_eq!(routes[1].gw, Some("10.32.0.254".parse().unwrap()));
        assert_eq!(config.dns.search, ["a.local"]);
        assert_eq!(config.addresses, [IpAddr::from([10, 33, 0, 5])]);
        assert_eq!(config.mac, Some(Mac([2, 0, 0, 0, 0, 7])));
        assert_eq!(
            config.valid_attachments,
            Some(vec![AttachmentRef::new("c", "eth0")])
        );
    }

    #[test]
    fn invalid_values_have_a_code_and_name_the_key() {
        for (key, value, code) in [
            ("name", json!(""), Code::InvalidConfig),
            ("name", json!("../pods"), Code::InvalidConfig),
            ("name", Value::Null, Code::InvalidConfig),
            ("name", json!(7), Code::InvalidConfig),
            ("socket", json!("run/weft.sock"), Code::InvalidConfig),
            ("mtu", json!(67), Code::InvalidConfig),
            ("mtu", json!(65536), Code::InvalidConfig),
            ("mtu", json!("1.5k"), Code::InvalidConfig),
            ("hairpinMode", json!("yes"), Code::InvalidConfig),
            ("subnet", json!("10.32.0.0/33"), Code::InvalidConfig),
            ("routes", json!([{"dst": "default"}]), Code::InvalidConfig),
            (
                "routes",
                json!([{"dst": "0.0.0.0/0", "gw": "fe80::1"}]),
                Code::InvalidConfig,
            ),
            ("dns", json!(["10.96.0.10"]), Code::InvalidConfig),
            ("prevResult", json!([]), Code::InvalidConfig),
            (
                "runtimeConfig",
                json!({"mac": "01:00:00:00:00:07"}),
                Code::InvalidConfig,
            ),
            (
                "runtimeConfig",
                json!({"ips": ["10.32.0.5", "10.32.0.6"]}),
                Code::UnsupportedField,
            ),
            (
                "args",
                json!({"cni": {"ips": ["ten"]}}),
                Code::InvalidConfig,
            ),
            (
                "cni.dev/valid-attachments",
                json!([{"ifname": "eth0"}]),
                Code::InvalidConfig,
            ),
            ("ipam", json!({"type": "../sh"}), Code::InvalidConfig),
            ("ipam", json!({"type": 7}), Code::InvalidConfig),
            ("ipam", json!([]), Code::InvalidConfig),
            ("gateway", json!("10.32.0.1/12"), Code::InvalidConfig),
            ("type", json!({}), Code::InvalidConfig),
            ("ipMasq", json!(true), Code::UnsupportedField),
            ("ipMasq", json!("true"), Code::UnsupportedField),
            ("isGateway", json!(true), Code::UnsupportedField),
            ("cniVersion", json!("0.2.0"), Code::IncompatibleVersion),
            ("cniVersion", json!("1.2.0"), Code::IncompatibleVersion),
            ("cniVersion", json!(1.1), Code::Decode),
        ] {
            let error = with(key, value.clone()).expect_err(key);
            assert_eq!(error.code, code, "{key}={value}: {error}");
            assert!(error.to_string().contains(key), "{key}={value}: {error}");
        }
        assert_eq!(
            read(&json!({"name": "x"})).unwrap_err().code,
            Code::IncompatibleVersion
        );
    }

    #[test]
    fn unsupported_fields_are_named_with_their_value() {
        let error = with("ipMasq", json!(true)).unwrap_err();
        assert!(error.msg.contains("ipMasq=true"), "{error}");
    }

    #[test]
    fn role_depends_on_both_types() {
        let role = |kind: &str, ipam: Value| {
            read(&json!({"cniVersion": "1.1.0", "name": "pods", "type": kind, "ipam": ipam}))
                .unwrap()
                .role
        };
        assert_eq!(role("weft-cni", json!({})), Role::Network);
        assert_eq!(role("weft-cni", json!({"type": ""})), Role::Network);
        assert_eq!(role("weft-cni", json!({"type": "weft-cni"})), Role::Network);
        assert_eq!(role("bridge", json!({"type": "weft-cni"})), Role::Ipam);
        assert_eq!(
            role("weft-cni", json!({"type": "host-local"})),
            Role::Delegating("host-local".into())
        );
    }

    #[test]
    fn ipam_keys_work_like_top_level_keys() {
        let ipam = json!({
            "subnet": "10.33.0.0/16", "gateway": "10.33.0.1", "routes": [{"dst": "10.96.0.0/12"}],
        });
        let config = with("ipam", ipam.clone()).unwrap();
        assert_eq!(config.subnet, Some("10.33.0.0/16".parse().unwrap()));
        assert_eq!(config.gateway, Some("10.33.0.1".parse().unwrap()));
        assert_eq!(config.routes.unwrap().len(), 1);
        let both = json!({
            "cniVersion": "1.1.0", "name": "pods", "subnet": "10.34.0.0/16", "ipam": ipam,
        });
        let error = read(&both).unwrap_err();
        assert!(error.msg.contains("ipam.subnet"), "{error}");
    }

    #[test]
    fn ipam_plugin_ignores_the_top_level() {
        let config = read(&json!({
            "cniVersion": "1.0.0", "name": "pods", "type": "bridge", "bridge": "cni0",
            "isGateway": true, "ipMasq": true, "mtu": 9000, "routes": "theirs", "dns": 7,
            "ipam": {"type": "weft-cni", "subnet": "10.33.0.0/16"},
        }))
        .unwrap();
        assert_eq!(
            (config.bridge, config.mtu, config.routes),
            (None, None, None)
        );
        assert_eq!(config.subnet, Some("10.33.0.0/16".parse().unwrap()));
    }

    #[test]
    fn subnet_and_gateway_are_refused_with_another_ipam_plugin() {
        for key in ["subnet", "gateway"] {
            let mut config = json!({
                "cniVersion": "1.1.0", "name": "pods", "ipam": {"type": "host-local"},
            });
            config[key] = json!("10.33.0.0");
            let error = read(&config).unwrap_err();
            assert_eq!(error.code, Code::UnsupportedField, "{error}");
        }
    }

    proptest! {
        #[test]
        fn parses_any_bytes_without_panicking(bytes: Vec<u8>) {
            let _ = Document::parse(&bytes).and_then(Config::read);
        }

        #[test]
        fn accepts_or_refuses_any_value(
            key in prop::sample::select(vec![
                "cniVersion", "name", "socket", "bridge", "mtu", "hairpinMode", "subnet", "routes",
                "dns", "runtimeConfig", "args", "prevResult", "ipam", "type", "gateway", "cni.dev/valid-attachments",
            ]),
            value in json_value(),
        ) {
            let _ = with(key, value);
        }
    }

    fn json_value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            ".{0,12}".prop_map(Value::from),
        ];
        leaf.prop_recursive(3, 16, 4, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::btree_map("dst|gw|cni|ips|mac|ifname|type|subnet", inner, 0..4)
                    .prop_map(|map| map.into_iter().collect()),
            ]
        })
    }

    #[test]
    fn numbers_and_booleans_may_have_quotes() {
        assert_eq!(with("mtu", json!("1300")).unwrap().mtu, Some(1300));
        for (text, expected) in [("True", true), ("false", false)] {
            let config = with("hairpinMode", json!(text)).unwrap();
            assert_eq!(config.hairpin, expected);
        }
        let routes = json!([{"dst": "192.0.2.0/24", "priority": "7"}]);
        let routes = with("routes", routes).unwrap().routes.unwrap();
        assert_eq!(routes[0].more.priority, Some(7));
    }

    /// The reference implementation reads keys in any case.
    #[test]
    fn keys_in_any_case() {
        let usual = json!({
            "cniVersion": "1.1.0", "name": "pods", "mtu": 1400, "hairpinMode": false,
            "routes": [{"dst": "192.0.2.0/24", "gw": "10.32.0.9"}],
            "runtimeConfig": {"mac": "02:00:00:00:00:07", "ips": ["10.32.0.7"]},
            "ipam": {"subnet": "10.32.1.0/24"}, "type": "weft-cni",
            "dns": {"nameservers": ["10.96.0.10"], "search": ["a.local"]},
            "args": {"cni": {"labels": [{"key": "app", "value": "web"}]}},
        });
        fn changed(value: &Value, change: fn(&str) -> String) -> Value {
            match value {
                Value::Object(keys) => {
                    let keys = keys.iter();
                    keys.map(|(key, value)| (change(key), changed(value, change)))
                        .collect()
                }
                Value::Array(list) => list.iter().map(|one| changed(one, change)).collect(),
                value => value.clone(),
            }
        }
        let config = read(&usual).unwrap();
        assert_eq!(config.mtu, Some(1400));
        for change in [str::to_uppercase, str::to_lowercase] {
            assert_eq!(read(&changed(&usual, change)).unwrap(), config);
        }
        let both = with("MTU", json!(1300)).unwrap();
        assert_eq!(both.mtu, Some(1300));
    }
}
