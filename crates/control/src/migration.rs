//! The state of a node in a cluster that moves to weft from another pod network.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Reported by a router with `--migrate-from`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MigrationStatus {
    /// How far this node is.
    pub stage: MigrationStage,
    /// The cluster's pods on weft.
    pub moved: u64,
    /// The cluster's pods on the old network.
    pub remaining: u64,
    /// What the removal of the old network has left on this node.
    pub leftovers: Vec<String>,
}

/// Which pod networks a node has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MigrationStage {
    /// Both, and new pods get the old one.
    Beside,
    /// Both, and new pods get weft.
    Switched,
    /// Only weft.
    Alone,
    /// Only weft, because the router has removed the old one as the Node's label demands.
    Finished,
    /// The router has not read its Node yet, or is of a later release.
    #[default]
    #[serde(other)]
    Unknown,
}

impl MigrationStatus {
    /// Whether the old network is still in use or on this node.
    pub const fn is_running(&self) -> bool {
        self.remaining > 0
            || matches!(
                self.stage,
                MigrationStage::Beside | MigrationStage::Switched
            )
    }
}

impl fmt::Display for MigrationStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.moved.saturating_add(self.remaining);
        write!(f, "{} of {all} pods have moved", self.moved)
    }
}
