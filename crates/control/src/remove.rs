//! Removing nodes that are gone for good.

use serde::{Deserialize, Serialize};
use wire::PeerName;

/// Removes a node. Another node takes over its part of the pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveRequest {
    /// The node's name.
    pub name: PeerName,
    /// Whether its machine is wiped or scrapped. Then its blocks return to the pool as well.
    #[serde(default)]
    pub forget: bool,
    /// Whether it was a hostile member. Then the address pool is reset, so that nothing it wrote
    /// remains. Pods keep their addresses, and nodes their blocks.
    #[serde(default)]
    pub reset_pool: bool,
}

/// Answer to [`RemoveRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Removed {
    /// Number of addresses taken over by this request.
    pub taken: u64,
    /// The node's first block, which stays reserved in case it returns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserved: Option<String>,
    /// All of its blocks, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reserved_blocks: Vec<String>,
    /// Nodes that have yet to confirm the takeover, or to join this node's range. Repeat the
    /// request until there are none.
    #[serde(default)]
    pub waiting: Vec<PeerName>,
    /// Nodes removed earlier that the node removed now may have readmitted unnoticed. They must
    /// still be down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unheard: Vec<PeerName>,
}
