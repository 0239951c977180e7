//! Messages between nodes about a test, sent as JSON in the mesh's gossip.

use std::net::IpAddr;

use control::TestResult;
use node::kernel_path::TestEndpoint;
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
        ready: TestEndpoint,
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
        ready: TestEndpoint,
    },
}

/// A node to check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// Its name.
    pub name: PeerName,
    /// Its endpoint.
    #[serde(flatten)]
    pub ready: TestEndpoint,
    /// Its own addresses. Each node takes them from its inventory.
    #[serde(skip)]
    pub addresses: Vec<IpAddr>,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dual_stack_endpoint_has_the_json_of_earlier_releases() {
        let json = concat!(
            r#"{"kind":"here","ready":{"address":"10.32.0.9","host":"10.32.0.1","mtu":1450,"#,
            r#""direct":true,"counterparts":["fd00::9","fd00::1"]}}"#
        );
        let Some(Message::Here { ready }) = Message::decode(json.as_bytes()) else {
            panic!("not decoded");
        };
        let hosts = ready.families().map(|one| one.host.to_string());
        assert_eq!(Vec::from_iter(hosts), ["10.32.0.1", "fd00::1"]);
        assert_eq!(Message::Here { ready }.encode(), json.as_bytes());
    }
}
