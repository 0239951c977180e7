//! Messages between nodes about a test, sent as JSON in the mesh's gossip.

use std::net::IpAddr;

use control::TestResult;
use serde::{Deserialize, Serialize};
use wire::PeerName;

/// The mesh channel for these messages.
pub const CHANNEL: u8 = 2;

/// A message. `run` distinguishes tests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Message {
    /// Attach an endpoint.
    Begin {
        /// The test.
        run: u64,
    },
    /// The endpoint is attached.
    Ready {
        /// The test.
        run: u64,
        /// The endpoint.
        ready: Ready,
    },
    /// The endpoint could not be attached.
    Refused {
        /// The test.
        run: u64,
        /// The cause.
        reason: String,
        /// Whether the node refused because another test is running.
        busy: bool,
    },
    /// Check these nodes.
    Start {
        /// The test.
        run: u64,
        /// The nodes, the receiver included.
        targets: Vec<Target>,
    },
    /// Results of the sender's checks.
    Results {
        /// The test.
        run: u64,
        /// One for each check.
        results: Vec<TestResult>,
    },
    /// Remove the endpoint.
    End {
        /// The test.
        run: u64,
    },
    /// Asks for the endpoint of the receiver. Not part of a test. Older nodes ignore it.
    Where,
    /// The endpoint of the sender.
    Here {
        /// The endpoint.
        ready: Ready,
    },
}

/// An attached endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ready {
    /// Its address.
    pub address: IpAddr,
    /// The address of its node's bridge. If that has none, `address` again: weft 0.2 pings it.
    pub host: IpAddr,
    /// The MTU of the node's pods.
    pub mtu: u16,
    /// Whether the node uses direct routes. Earlier releases do not say, and have other probes.
    #[serde(default)]
    pub direct: bool,
    /// The IPv6 counterparts of `address` and `host`, if the node serves both families.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counterparts: Option<[IpAddr; 2]>,
}

impl Ready {
    /// Whether the node itself has an address in the network.
    pub fn has_host(self) -> bool {
        self.host != self.address
    }

    /// One value for each family, without counterparts.
    pub fn families(self) -> impl Iterator<Item = Self> {
        let first = [self.address, self.host];
        let both = [first].into_iter().chain(self.counterparts);
        both.map(move |[address, host]| Self {
            address,
            host,
            counterparts: None,
            ..self
        })
    }

    /// The one of [`Self::families`] that has the family of this address.
    pub fn for_family(self, address: IpAddr) -> Option<Self> {
        let mut families = self.families();
        families.find(|ready| ready.address.is_ipv4() == address.is_ipv4())
    }
}

/// A node to check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// Its name.
    pub name: PeerName,
    /// Its endpoint.
    #[serde(flatten)]
    pub ready: Ready,
}

impl Message {
    /// Encodes the message.
    pub fn encode(&self) -> Vec<u8> {
        // Names, numbers and texts can always be written as JSON.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Decodes a message. `None` if it is damaged or from a later version.
    pub fn decode(payload: &[u8]) -> Option<Self> {
        serde_json::from_slice(payload).ok()
    }
}
