//! weft's network in Docker: which addresses it gets, and what has to change in Docker.
//!
//! Docker's own bridge driver puts containers on weft's bridge, so Docker never waits for weft. It
//! gets the upper half of one of this node's blocks, which no other node uses.

pub mod api;
mod containers;
pub(crate) mod follow;
pub mod protection;
pub mod state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

pub use containers::{Details, Endpoint, Listed};

/// The label of a network that a router has made.
const LABEL: &str = "weft.router";
/// The label of a [`stand_in`]. Its value is the name of the network.
pub const STAND_IN: &str = "weft.stands-in-for";
const BRIDGE: &str = "com.docker.network.bridge.name";
const MTU: &str = "com.docker.network.driver.mtu";
/// Without it, containers do not reach the ports that other networks of their host publish.
const MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
/// Since release 28, Docker drops what the kernel routes from other nodes, unless the network is
/// unprotected. `rules::containers` protects it, and [`protection`] until a router runs.
const GATEWAY_MODE: &str = "com.docker.network.bridge.gateway_mode_ipv4";
const UNPROTECTED: &str = "nat-unprotected";
const API_OF_28: (u32, u32) = (1, 48);

/// The network that Docker should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    /// Its name.
    pub name: String,
    /// The router's bridge.
    pub bridge: String,
    /// The bridge's address, with the length of the range. Docker would replace any other.
    pub gateway: IpNet,
    /// The addresses for containers.
    pub addresses: IpNet,
    /// Those of them that a new network reserves: see [`state::DockerState`].
    pub gaps: Vec<IpAddr>,
    /// The pods' MTU.
    pub mtu: u16,
    /// Whether containers reach other networks under the host's address.
    pub masquerade: bool,
    /// The version of Docker's API.
    pub api: (u32, u32),
}

/// A network in Docker.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Network {
    /// Its name.
    pub name: String,
    /// Its ID, which differs for each network that was made under this name.
    pub id: String,
    #[serde(rename = "IPAM")]
    ipam: Ipam,
    #[serde(deserialize_with = "nullable")]
    options: BTreeMap<String, String>,
    #[serde(deserialize_with = "nullable")]
    labels: BTreeMap<String, String>,
    /// The containers that have an address now, by ID.
    #[serde(deserialize_with = "nullable")]
    pub containers: BTreeMap<String, Endpoint>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Ipam {
    #[serde(deserialize_with = "nullable")]
    config: Vec<Pool>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Pool {
    subnet: String,
    #[serde(rename = "IPRange")]
    range: String,
    gateway: String,
    #[serde(rename = "AuxiliaryAddresses", deserialize_with = "nullable")]
    reserved: BTreeMap<String, String>,
}

/// What has to happen to the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Nothing.
    Keep,
    /// Create it.
    Create,
    /// Take its containers out and remove it. A network cannot be changed.
    Remove,
    /// It works, and a new one would cut the connections of running containers. With the remedy.
    Postpone(String),
}

impl Network {
    /// Whether the router with this bridge has made it.
    pub fn is_of(&self, bridge: &str) -> bool {
        self.labels.contains_key(LABEL) && self.options.get(BRIDGE).is_some_and(|own| own == bridge)
    }

    /// Its bridge, if a router has made it and Docker leaves its ports open.
    pub fn unprotected_bridge(&self) -> Option<&str> {
        let bridge = self.options.get(BRIDGE)?.as_str();
        (self.is_of(bridge) && self.options.get(GATEWAY_MODE)? == UNPROTECTED).then_some(bridge)
    }

    /// The addresses that Docker gives to containers.
    pub fn addresses(&self) -> Option<IpNet> {
        self.ipam.config.first()?.range.parse().ok()
    }

    /// Its subnets of both families.
    pub fn subnets(&self) -> impl Iterator<Item = IpNet> {
        let pools = self.ipam.config.iter();
        pools.filter_map(|pool| pool.subnet.parse().ok())
    }

    /// The addresses for containers that Docker gives to nobody.
    pub fn reserved(&self) -> impl Iterator<Item = IpAddr> {
        let all = self.ipam.config.iter();
        let all = all.flat_map(|pool| pool.reserved.values());
        all.filter_map(|address| address.parse().ok())
    }

    /// The addresses that the next containers get, in that order.
    pub fn free(&self) -> impl Iterator<Item = IpAddr> {
        let used = self.containers.values().filter_map(Endpoint::address);
        let used: BTreeSet<_> = used.map(|net| net.addr()).chain(self.reserved()).collect();
        let pool = self.ipam.config.first();
        let range = pool.and_then(|pool| pool.subnet.parse().ok());
        let both = self.addresses().zip(range).into_iter();
        let all = both.flat_map(|(half, range)| hosts(half, range));
        all.filter(move |address| !used.contains(address))
    }
}

impl Wanted {
    /// The body of `POST /networks/create`.
    pub fn request(&self) -> Value {
        let gaps = self.gaps.iter().map(|gap| (format!("gap-{gap}"), gap));
        json!({
            "Name": self.name,
            "Driver": "bridge",
            // Before release 25, names need not be unique.
            "CheckDuplicate": true,
            "EnableIPv6": false,
            "IPAM": { "Config": [{
                "Subnet": self.gateway.trunc(),
                "IPRange": self.addresses,
                "Gateway": self.gateway.addr(),
                "AuxiliaryAddresses": BTreeMap::from_iter(gaps),
            }] },
            "Options": self.options(),
            "Labels": { LABEL: "" },
        })
    }

    fn options(&self) -> BTreeMap<&'static str, String> {
        let mut options = BTreeMap::from([
            (BRIDGE, self.bridge.clone()),
            (MTU, self.mtu.to_string()),
            (MASQUERADE, self.masquerade.to_string()),
        ]);
        if self.api >= API_OF_28 {
            options.insert(GATEWAY_MODE, UNPROTECTED.to_owned());
        }
        options
    }

    /// The next step from the network that the router has made.
    pub fn step(&self, found: Option<&Network>) -> Step {
        let Some(found) = found else {
            return Step::Create;
        };
        let has_addresses = found.ipam.config.first().is_some_and(|pool| {
            pool.subnet.parse() == Ok(self.gateway.trunc())
                && pool.gateway.parse() == Ok(self.gateway.addr())
                && found.addresses() == Some(self.addresses)
        });
        let mut options = self.options();
        options.retain(|key, value| found.options.get(*key) != Some(value));
        match (has_addresses, options.remove(MTU), options.is_empty()) {
            (true, None, true) => Step::Keep,
            (true, Some(mtu), true) if !found.containers.is_empty() => Step::Postpone(format!(
                "the containers in Docker's network {name} have MTU {}, and weft has {mtu}. The \
                router corrects that when none of them runs: all=$(docker ps -qf network={name}); \
                docker stop $all; sleep 3; docker start $all (that removes containers with --rm)",
                found.options.get(MTU).map_or("1500", String::as_str),
                name = self.name,
            )),
            _ => Step::Remove,
        }
    }
}

/// The request for an empty network whose name is the ID of a removed one. Compose names a network
/// by its ID, which a container keeps for good, and Docker connects it nowhere unless something has
/// that ID or name.
pub fn stand_in(id: &str, network: &str) -> Value {
    json!({ "Name": id, "CheckDuplicate": true, "ConfigOnly": true, "Labels": { STAND_IN: network } })
}

/// The addresses for Docker: the upper half of a block in which no pod has any. `now` are those
/// that it has.
pub fn half(blocks: &[IpNet], of_pods: &[IpAddr], now: Option<IpNet>) -> Option<IpNet> {
    let upper = |block: &IpNet| block.subnets(block.prefix_len() + 1).ok()?.nth(1);
    let mut halves: Vec<_> = blocks.iter().filter_map(upper).collect();
    halves.retain(|half| !of_pods.iter().any(|address| half.contains(address)));
    now.filter(|now| halves.contains(now))
        .or(halves.first().copied())
}

/// The addresses of Docker's half that a container can get.
pub fn hosts(half: IpNet, range: IpNet) -> impl Iterator<Item = IpAddr> {
    let all = half.subnets(half.max_prefix_len()).into_iter().flatten();
    all.map(|one| one.addr())
        .filter(move |address| *address != range.broadcast())
}

/// Go writes empty lists and maps as `null`.
fn nullable<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    from: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}
