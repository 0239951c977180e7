//! DNS lookups between the routers of one host. Only one of them gets a query, and a container may
//! be in several networks.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The label with a container's Compose project, which decides what names mean to it.
pub const COMPOSE_PROJECT: &str = "com.docker.compose.project";
/// The label with a container's Compose service.
pub const COMPOSE_SERVICE: &str = "com.docker.compose.service";

/// The first search domain of Podman's containers, as in Podman's own networks.
pub const PODMAN_DOMAIN: &str = "dns.podman";

/// Asks what a name means to one client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LookupRequest {
    /// The name in lower case, without the final dot.
    pub name: String,
    /// Who asks.
    pub asker: Asker,
}

/// Where a DNS query comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Asker {
    /// A program of the host.
    Host,
    /// The container that has this address in any of its networks.
    Container(IpAddr),
    /// Docker, for an unknown container or for itself.
    Docker {
        /// Whether the query has come over TCP.
        tcp: bool,
    },
}

/// Answer to [`LookupRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lookup {
    /// The name exists. The list is sorted, and may be empty.
    Addresses(Vec<IpAddr>),
    /// The result of a reverse lookup.
    Name(String),
    /// This network has no such name for the client.
    Unknown,
    /// The name has several meanings. The text names two, and the remedy.
    Ambiguous(String),
}
