//! The network configuration on standard input (CNI 1.1.0 §1, and §3 "Deriving request
//! configuration").
//!
//! Unknown keys are ignored, as the specification requires. Keys of other plugins that weft does
//! not support are refused.

mod document;
mod role;
mod route;
mod runtime;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use control::{AttachmentRef, Network, PublishedPorts};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use wire::Mac;

pub(crate) use self::document::Document;
use self::document::{field, invalid};
pub(crate) use self::role::Role;
pub(crate) use self::route::Route;
use self::route::routes;
use self::runtime::{Requested, annotations, valid_attachments};
use crate::bandwidth;
use crate::env::is_plain_name;
use crate::error::{CniError, Code};
use crate::version::SpecVersion;

#[derive(Deserialize)]
struct Subnet(#[serde(deserialize_with = "control::padded_networks")] IpNet);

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
    /// `"ipam": {}` beside `network`: the interface gets no address. Without `network`, it gets one.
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
    /// weft's annotations of the pod, if the runtime has the capability
    /// [`POD_ANNOTATIONS`](crate::POD_ANNOTATIONS).
    pub(crate) annotations: Option<BTreeMap<String, String>>,
    /// Whether the runtime says that the pod has no egress bandwidth limit.
    pub(crate) is_unlimited: bool,
    /// `runtimeConfig.mac`.
    pub(crate) mac: Option<Mac>,
    /// `runtimeConfig.portMappings`. Only `ADD` validates it, so that a refused pod can be deleted.
    pub(crate) port_mappings: Value,
    /// `prevResult`: from earlier plugins for `ADD`, otherwise from the whole chain.
    pub(crate) prev_result: Option<Map<String, Value>>,
    /// `cni.dev/valid-attachments`, for `GC`.
    pub(crate) valid_attachments: Option<Vec<AttachmentRef>>,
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

impl Config {
    /// Validates all keys that weft supports.
    pub(crate) fn read(document: Document) -> Result<Self, CniError> {
        let Document { version, mut keys } = document;
        let role = Role::select_keys(&mut keys)?;
        let requested = Requested::read(&keys)?;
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
            is_unlimited: bandwidth::is_unlimited(&keys),
            socket: socket(&keys)?,
            bridge: field::<String>(&keys, "bridge")?.filter(|name| !name.is_empty()),
            mtu: mtu(&keys)?,
            hairpin: field(&keys, "hairpinMode")?.unwrap_or(!is_secondary),
            subnet: field(&keys, "subnet")?.map(|Subnet(subnet)| subnet),
            gateway: field(&keys, "gateway")?,
            routes: routes(&keys)?,
            dns: field(&keys, "dns")?.unwrap_or_default(),
            addresses: requested.addresses()?,
            mac: requested.mac()?,
            port_mappings: requested.port_mappings(),
            labels: requested.labels(),
            prev_result: field(&keys, "prevResult")?,
            valid_attachments: valid_attachments(&keys)?,
        })
    }

    /// The ports that the runtime asks for.
    pub(crate) fn ports(&self) -> Result<Vec<PublishedPorts>, CniError> {
        runtime::ports(&self.port_mappings)
    }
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

fn socket(keys: &Map<String, Value>) -> Result<Option<PathBuf>, CniError> {
    let path = field::<PathBuf>(keys, "socket")?.filter(|path| !path.is_empty());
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

#[cfg(test)]
mod tests;
