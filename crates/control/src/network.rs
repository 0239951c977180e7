//! The name of a network. A host has one router for each, and all its defaults follow from the name.

use std::fmt;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::str::FromStr;

use ipnet::Ipv4Net;

use crate::attach::digest;

/// The network that needs no name.
const DEFAULT: &str = "weft";
/// Longest name in bytes.
const LONGEST: usize = 32;
/// Longest name that is a part of the names of interfaces as it is.
const SHORT: usize = 7;
/// Docker, Podman or weft's own interfaces have these.
const RESERVED: [&str; 12] = [
    "bridge",
    "container",
    "default",
    "host",
    "none",
    "ns",
    "pasta",
    "podman",
    "private",
    "slirp4netns",
    "tap",
    "vx",
];
/// Number of ranges. They end where Podman's 10.88.0.0/16 begins.
const RANGES: u32 = 40;
/// Number of sets of ports. They end below those that the kernel and Kubernetes give out.
const PORTS: u16 = 997;

/// A valid name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network(String);

/// Why a text is no name of a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseNetworkError {
    /// It has other characters, or too many.
    #[error("use up to {LONGEST} letters, digits, and hyphens between them")]
    Invalid,
    /// It means something else.
    #[error("Docker, Podman or weft use this name: choose another one")]
    Reserved,
}

impl FromStr for Network {
    type Err = ParseNetworkError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = text.to_ascii_lowercase();
        let is_word =
            |word: &str| !word.is_empty() && word.bytes().all(|b| b.is_ascii_alphanumeric());
        if name.len() > LONGEST || !name.split('-').all(is_word) {
            return Err(ParseNetworkError::Invalid);
        }
        // Another network's VXLAN device would have the name of this one's bridge.
        match RESERVED.contains(&&*name) || name.ends_with("-vx") {
            true => Err(ParseNetworkError::Reserved),
            false => Ok(Self(name)),
        }
    }
}

impl Default for Network {
    fn default() -> Self {
        Self(DEFAULT.to_owned())
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Network {
    /// The networks whose routers have run on this host since its boot, by name.
    pub fn on_this_host() -> impl Iterator<Item = Self> {
        let entries = std::fs::read_dir("/run").into_iter().flatten().flatten();
        let networks = entries.filter_map(|entry| match entry.file_name().to_str()? {
            DEFAULT => Some(Self::default()),
            unit => unit.strip_prefix("weft@")?.parse().ok(),
        });
        let mut networks: Vec<Self> = networks.collect();
        networks.sort_by(|a, b| a.0.cmp(&b.0));
        networks.into_iter()
    }

    /// The name.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this is the network `weft`.
    pub fn is_default(&self) -> bool {
        self.0 == DEFAULT
    }

    /// The name of the router's unit for systemd, and of its directories.
    pub fn unit(&self) -> String {
        match self.is_default() {
            true => DEFAULT.to_owned(),
            false => format!("weft@{self}"),
        }
    }

    /// What to append to a command so that it selects this network.
    pub fn flag(&self) -> String {
        match self.is_default() {
            true => String::new(),
            false => format!(" --network {self}"),
        }
    }

    /// The router's API socket.
    pub fn socket(&self) -> PathBuf {
        format!("/run/{}/weft.sock", self.unit()).into()
    }

    /// The router's configuration file.
    pub fn file(&self) -> PathBuf {
        format!("/etc/weft/{self}.toml").into()
    }

    /// The domain of the containers' names.
    pub fn domain(&self) -> String {
        match self.is_default() {
            true => "weft.internal".to_owned(),
            false => format!("{self}.weft.internal"),
        }
    }

    /// The default of a setting, if it differs from that of the network `weft`. Hosts agree on
    /// these without asking each other, so they never change.
    pub fn default_of(&self, key: &str) -> Option<String> {
        if self.is_default() {
            return None;
        }
        let [a, b, c, d, ..] = digest(self.0.bytes()).to_be_bytes();
        let number = u32::from_be_bytes([a, b, c, d]);
        let place = u8::try_from(number % RANGES).unwrap_or(0);
        let port = 16_783 + 10 * (u16::from_be_bytes([c, d]) % PORTS);
        let short = match self.0.len() <= SHORT {
            true => self.0.clone(),
            false => format!("{}{a:02x}{b:02x}", &self.0[..3]),
        };
        Some(match key {
            "range" => Ipv4Net::new_assert(Ipv4Addr::new(10, 48 + place, 0, 0), 16).to_string(),
            "control_port" => port.to_string(),
            "vxlan_port" => (port + 1).to_string(),
            "vni" => (2 + number % 0xff_fff0).to_string(),
            "bridge" => format!("weft-{short}"),
            "tap" => format!("wtap-{short}"),
            "socket" => self.socket().display().to_string(),
            "state_dir" => format!("/var/lib/{}", self.unit()),
            "metrics_address" | "health_address" => "off".to_owned(),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_never_change() {
        assert_eq!(
            Network::default().socket(),
            PathBuf::from(crate::DEFAULT_SOCKET)
        );
        let keys = [
            "range",
            "control_port",
            "vxlan_port",
            "vni",
            "bridge",
            "state_dir",
        ];
        let of = |name: &str| {
            let network: Network = name.parse().unwrap();
            keys.map(|key| network.default_of(key).unwrap()).join(" ")
        };
        assert_eq!(
            of("Shop"),
            "10.56.0.0/16 18383 18384 14443130 weft-shop /var/lib/weft@shop"
        );
        assert_eq!(
            of("monitoring"),
            "10.55.0.0/16 22163 22164 10421969 weft-mon799e /var/lib/weft@monitoring"
        );
    }

    #[test]
    fn names_that_mean_something_else_are_refused() {
        for name in ["", "a b", "a/b", "-a", "a_b", "sh\u{f6}p", &"a".repeat(33)] {
            assert_eq!(
                name.parse::<Network>(),
                Err(ParseNetworkError::Invalid),
                "{name}"
            );
        }
        for name in ["host", "TAP", "shop-vx"] {
            assert_eq!(
                name.parse::<Network>(),
                Err(ParseNetworkError::Reserved),
                "{name}"
            );
        }
    }
}
