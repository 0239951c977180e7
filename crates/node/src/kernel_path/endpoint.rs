//! A node's test endpoint: a port of its bridge that behaves like a pod.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// An attached endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestEndpoint {
    /// Its address.
    pub address: IpAddr,
    /// The address of its node's bridge. If that has none, `address` again.
    pub host: IpAddr,
    /// The MTU of the node's pods.
    pub mtu: u16,
    /// Whether the node uses direct routes.
    #[serde(default)]
    pub direct: bool,
    /// The IPv6 counterparts of `address` and `host`, if the node serves both families.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counterparts: Option<Counterparts>,
}

/// The IPv6 addresses of a [`TestEndpoint`]. In JSON, they are an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[IpAddr; 2]", into = "[IpAddr; 2]")]
pub struct Counterparts {
    address: IpAddr,
    host: IpAddr,
}

impl From<[IpAddr; 2]> for Counterparts {
    fn from([address, host]: [IpAddr; 2]) -> Self {
        Self { address, host }
    }
}

impl From<Counterparts> for [IpAddr; 2] {
    fn from(Counterparts { address, host }: Counterparts) -> Self {
        [address, host]
    }
}

impl TestEndpoint {
    /// Whether the node itself has an address in the network.
    pub fn has_host(self) -> bool {
        self.host != self.address
    }

    /// One value for each family, without counterparts.
    pub fn families(self) -> impl Iterator<Item = Self> {
        let first = Self {
            counterparts: None,
            ..self
        };
        let second = |Counterparts { address, host }| Self {
            address,
            host,
            ..first
        };
        [first].into_iter().chain(self.counterparts.map(second))
    }

    /// The one of [`Self::families`] that has the family of this address.
    pub fn for_family(self, address: IpAddr) -> Option<Self> {
        let mut families = self.families();
        families.find(|endpoint| endpoint.address.is_ipv4() == address.is_ipv4())
    }
}
