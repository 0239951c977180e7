//! Docker's containers, and the pods that they are to weft.

use std::collections::BTreeMap;
use std::net::IpAddr;

use control::{COMPOSE_PROJECT, COMPOSE_SERVICE, PodRef};
use ipnet::IpNet;
use policy::Labels;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::nullable;
use crate::endpoints::Container;
use crate::inventory::{MAX_MUTE_LEN, MUTE, UNHEALTHY, valid_names};

/// The label that names the namespace of a container without a Compose project.
const NAMESPACE: &str = "weft/namespace";
/// Compose's labels for `depends_on`, and for a container of `compose run`.
const DEPENDS_ON: &str = "com.docker.compose.depends_on";
const ONE_OFF: &str = "com.docker.compose.oneoff";
/// The settings of an endpoint that users choose.
const CHOSEN: [&str; 5] = ["Aliases", "Links", "DriverOpts", "GwPriority", "IPAMConfig"];

/// A container's place in a network, as the network lists it. That is known before the container's
/// program starts.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Endpoint {
    /// Differs for each start of the container.
    #[serde(rename = "EndpointID")]
    pub id: String,
    mac_address: String,
    #[serde(rename = "IPv4Address")]
    address: String,
    #[serde(rename = "IPv6Address")]
    ipv6_address: String,
}

impl Endpoint {
    /// Its address, with the length of its subnet.
    pub fn address(&self) -> Option<IpNet> {
        self.address.parse().ok()
    }

    /// Its addresses of both families.
    pub fn addresses(&self) -> impl Iterator<Item = IpNet> {
        let both = [&self.address, &self.ipv6_address].into_iter();
        both.filter_map(|text| text.parse().ok())
    }
}

/// A container in Docker's list.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Listed {
    /// Its ID.
    pub id: String,
    #[serde(deserialize_with = "nullable")]
    names: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    labels: Labels,
    state: String,
    /// Whether its health check fails. The list says that only in a text for people.
    #[serde(skip)]
    pub is_unhealthy: bool,
    /// The settings that it keeps for good.
    #[serde(deserialize_with = "nullable")]
    pub host_config: HostConfig,
    #[serde(deserialize_with = "nullable")]
    network_settings: Networks,
}

/// What only the inspection of a container shows.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Details {
    #[serde(deserialize_with = "nullable")]
    config: Config,
    /// The settings that it keeps for good.
    #[serde(deserialize_with = "nullable")]
    pub host_config: HostConfig,
    #[serde(deserialize_with = "nullable")]
    network_settings: Networks,
}

/// Settings that a container keeps for good.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfig {
    network_mode: String,
}

impl HostConfig {
    /// The container's first network, if it was named by its ID.
    pub fn network_id(&self) -> Option<&str> {
        let id = &*self.network_mode;
        (id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(id)
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Config {
    hostname: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Networks {
    #[serde(deserialize_with = "nullable")]
    networks: BTreeMap<String, Value>,
}

impl Listed {
    /// Its name. Containers that link to it add others, which have a second slash.
    pub fn name(&self) -> &str {
        let mut names = self.names.iter().map(|name| name.trim_start_matches('/'));
        names.find(|name| !name.contains('/')).unwrap_or(&self.id)
    }

    /// Whether its start is over. Until then, an inspection waits.
    pub fn has_started(&self) -> bool {
        ["running", "paused"].contains(&&*self.state)
    }

    /// The ID of the network with this name that it was last in; empty before its first start.
    /// `None` if it is in no such network.
    pub fn network_id(&self, network: &str) -> Option<&str> {
        let endpoint = self.network_settings.networks.get(network)?;
        Some(endpoint["NetworkID"].as_str().unwrap_or_default())
    }

    /// The names of its networks.
    pub fn all_networks(&self) -> impl Iterator<Item = &str> {
        self.network_settings.networks.keys().map(String::as_str)
    }

    /// Those that have Docker's DNS server.
    pub fn networks(&self) -> impl Iterator<Item = &str> {
        self.all_networks()
            .filter(|name| !["bridge", "host", "none"].contains(name))
    }

    /// The IDs of its endpoints, which change with its networks and with each start.
    pub fn endpoints(&self) -> Vec<String> {
        let all = self.network_settings.networks.values();
        let ids = all.filter_map(|endpoint| endpoint["EndpointID"].as_str());
        ids.map(str::to_owned).collect()
    }

    /// Its addresses in a network.
    pub fn addresses(&self, network: &str) -> Vec<IpAddr> {
        let endpoint = self.network_settings.networks.get(network);
        let address = |key| endpoint?[key].as_str()?.parse().ok();
        ["IPAddress", "GlobalIPv6Address"]
            .into_iter()
            .filter_map(address)
            .collect()
    }

    /// Its address from `--ip`.
    pub fn fixed_address(&self, network: &str) -> Option<IpAddr> {
        fixed_address(self.network_settings.networks.get(network)?)
    }

    /// Whether it has stopped, and Docker does not start it again.
    pub fn has_exited(&self) -> bool {
        self.state == "exited"
    }

    /// Its Compose project, as a valid value of a label.
    pub fn project(&self) -> Option<String> {
        let project = self.labels.get(COMPOSE_PROJECT)?;
        Some(match policy::is_label(COMPOSE_PROJECT, project) {
            true => project.clone(),
            false => policy::nearest_namespace(project),
        })
    }

    /// The Compose service that is one of its names.
    pub fn service(&self) -> Option<&str> {
        let is_one_off = self.labels.get(ONE_OFF).is_some_and(|is| is == "True");
        self.labels
            .get(COMPOSE_SERVICE)
            .filter(|_| !is_one_off)
            .map(String::as_str)
    }

    /// The Compose services that it depends on. The label lists `SERVICE:CONDITION:RESTART`.
    pub fn dependencies(&self) -> impl Iterator<Item = &str> {
        let all = self
            .labels
            .get(DEPENDS_ON)
            .into_iter()
            .flat_map(|all| all.split(','));
        all.filter_map(|one| one.split(':').next())
    }

    /// The container with this endpoint and these further names.
    pub fn container(&self, endpoint: &Endpoint, aliases: &[String]) -> Option<Container> {
        let namespace = [NAMESPACE, COMPOSE_PROJECT]
            .iter()
            .find_map(|key| self.labels.get(*key));
        let namespace = namespace.map(|name| policy::nearest_namespace(name));
        let mut labels = self.labels.clone();
        labels.retain(|name, value| match name.starts_with(control::PORT_LABEL) {
            true => value.len() <= "sctp/65535".len(),
            false if name == MUTE => value.len() <= MAX_MUTE_LEN,
            false => policy::is_label(name, value),
        });
        labels.extend(
            self.project()
                .map(|project| (COMPOSE_PROJECT.to_owned(), project)),
        );
        if self.is_unhealthy {
            labels.insert(UNHEALTHY.to_owned(), String::new());
        }
        Some(Container {
            id: self.id.clone(),
            pod: PodRef {
                namespace: namespace
                    .filter(|name| !name.is_empty())
                    .unwrap_or_else(|| "default".to_owned()),
                name: self.name().to_owned(),
                uid: None,
            },
            labels,
            names: valid_names(
                [self.name()]
                    .into_iter()
                    .chain(aliases.iter().map(String::as_str)),
            ),
            mac: endpoint.mac_address.parse().ok()?,
            address: endpoint.address()?,
            other_addresses: Vec::new(),
        })
    }
}

impl Details {
    /// The names that Docker answers on the container's own host.
    pub fn aliases(&self, network: &str) -> Vec<String> {
        let endpoint = self.network_settings.networks.get(network);
        // `DNSNames` exists since release 25.
        let lists = ["Aliases", "DNSNames"].map(|key| endpoint.and_then(|all| all[key].as_array()));
        let names = lists
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(Value::as_str);
        valid_names(names.chain([&*self.config.hostname]))
    }

    /// The aliases of `--link`, each with the name of its container.
    pub fn links(&self) -> BTreeMap<String, String> {
        let endpoints = self.network_settings.networks.values();
        let links = endpoints
            .filter_map(|one| one["Links"].as_array())
            .flatten();
        let links = links.filter_map(|link| link.as_str()?.split_once(':'));
        // Docker may write `/db:/web/alias`.
        let last = |path: &str| path.rsplit('/').next().unwrap_or(path).to_ascii_lowercase();
        links
            .map(|(name, alias)| (last(alias), last(name)))
            .collect()
    }

    /// Its IPv4 address in this network, while it runs.
    pub fn address(&self, network: &str) -> Option<IpAddr> {
        let endpoint = self.network_settings.networks.get(network)?;
        endpoint["IPAddress"].as_str()?.parse().ok()
    }

    /// What the user has chosen for the container in this network, to connect it again.
    pub fn chosen(&self, network: &str) -> Value {
        let endpoint = self.network_settings.networks.get(network);
        let all = endpoint.and_then(Value::as_object).into_iter().flatten();
        let defaults = [Value::Null, json!(0), json!([]), json!({})];
        let chosen =
            all.filter(|(key, value)| CHOSEN.contains(&&***key) && !defaults.contains(value));
        let chosen = chosen.map(|(key, value)| (key.clone(), value.clone()));
        Map::from_iter(chosen).into()
    }
}

/// The address of `--ip` in the settings of an endpoint.
pub(super) fn fixed_address(endpoint: &Value) -> Option<IpAddr> {
    endpoint["IPAMConfig"]["IPv4Address"].as_str()?.parse().ok()
}

/// Replaces or removes it.
pub(super) fn set_fixed_address(endpoint: &mut Value, address: Option<IpAddr>) {
    let Some(all) = endpoint.as_object_mut() else {
        return;
    };
    let config = all.remove("IPAMConfig");
    let mut config = Map::deserialize(config.unwrap_or_default()).unwrap_or_default();
    config.remove("IPv4Address");
    config.extend(address.map(|address| ("IPv4Address".to_owned(), json!(address))));
    if !config.is_empty() {
        all.insert("IPAMConfig".to_owned(), config.into());
    }
}
