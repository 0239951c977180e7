//! The keys that the runtime adds for one call.

use std::collections::BTreeMap;
use std::net::IpAddr;

use control::{ANNOTATIONS, AttachmentRef, PublishedPorts};
use serde::Deserialize;
use serde_json::{Map, Value};
use wire::Mac;

use super::document::{field, invalid};
use crate::env::{one_per_family, parse_address, parse_mac};
use crate::error::{CniError, Code};
use crate::{POD_ANNOTATIONS, published_port};

/// The runtime's requests for the pod, in `runtimeConfig` and `args`.
pub(super) struct Requested {
    runtime: RuntimeConfig,
    args: ArgsConfig,
}

impl Requested {
    pub(super) fn read(keys: &Map<String, Value>) -> Result<Self, CniError> {
        Ok(Self {
            runtime: field(keys, "runtimeConfig")?.unwrap_or_default(),
            args: field(keys, "args")?.unwrap_or_default(),
        })
    }

    pub(super) fn addresses(&self) -> Result<Vec<IpAddr>, CniError> {
        match &self.runtime.ips {
            Some(ips) => addresses("runtimeConfig.ips", ips),
            None => addresses("args.cni.ips", &self.args.cni.ips),
        }
    }

    pub(super) fn mac(&self) -> Result<Option<Mac>, CniError> {
        let parse = |text| parse_mac(text).map_err(|why| invalid("runtimeConfig.mac", text, &why));
        self.runtime.mac.as_deref().map(parse).transpose()
    }

    pub(super) fn port_mappings(&self) -> Value {
        self.runtime.portmappings.clone()
    }

    pub(super) fn labels(self) -> BTreeMap<String, String> {
        let labels = self.args.cni.labels.into_iter();
        labels.map(|one| (one.key, one.value)).collect()
    }
}

/// Reads `runtimeConfig.portMappings`. kubelet also lists ports without a `hostPort`.
pub(super) fn ports(mappings: &Value) -> Result<Vec<PublishedPorts>, CniError> {
    let refuse = |why: String| {
        CniError::new(
            Code::InvalidConfig,
            "invalid runtimeConfig.portMappings",
            why,
        )
    };
    let all = Option::<Vec<PortMapping>>::deserialize(mappings)
        .map_err(|error| refuse(error.to_string()))?;
    let published = all.into_iter().flatten().filter(|one| one.hostport != 0);
    let read = |one: PortMapping| {
        let [protocol, address] = [one.protocol, one.hostip].map(Option::unwrap_or_default);
        published_port(&protocol, &address, one.hostport, one.containerport).map_err(refuse)
    };
    published.map(read).collect()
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

pub(super) fn annotations(keys: &Map<String, Value>) -> Option<BTreeMap<String, String>> {
    let all = keys
        .get("runtimeconfig")?
        .get(POD_ANNOTATIONS)?
        .as_object()?;
    let own = all.iter().filter(|(key, _)| key.starts_with(ANNOTATIONS));
    let own = own.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())));
    Some(own.collect())
}

/// The list for `GC`, under the name of the specification or that of its first drafts, which
/// runtimes send as well.
const VALID_ATTACHMENTS: [&str; 2] = ["cni.dev/valid-attachments", "cni.dev/attachments"];

/// `None` if there is no list. Runtimes written in Go send `null` for an empty one.
pub(super) fn valid_attachments(
    keys: &Map<String, Value>,
) -> Result<Option<Vec<AttachmentRef>>, CniError> {
    let Some(key) = VALID_ATTACHMENTS
        .iter()
        .find(|key| keys.contains_key(**key))
    else {
        return Ok(None);
    };
    let list = field::<Vec<ValidAttachment>>(keys, key)?.unwrap_or_default();
    Ok(Some(list.into_iter().map(AttachmentRef::from).collect()))
}

/// Capability arguments. Others are for other plugins of the chain.
#[derive(Default, Deserialize)]
struct RuntimeConfig {
    ips: Option<Vec<String>>,
    mac: Option<String>,
    #[serde(default)]
    portmappings: Value,
}

#[derive(Deserialize)]
struct PortMapping {
    #[serde(default)]
    hostport: u16,
    containerport: u16,
    protocol: Option<String>,
    hostip: Option<String>,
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
