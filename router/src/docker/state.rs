//! What the router has done in Docker. It has to know that before Docker answers.

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::state::{StateDir, StateFile};

/// The content of `docker.json`. Without that file, Docker tells the addresses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DockerState {
    /// The addresses of the network in Docker; `None` if there is none.
    pub addresses: Option<IpNet>,
    /// The containers that the router takes out of the network and has to connect again, by ID, with
    /// their settings.
    pub returning: BTreeMap<String, Value>,
}

impl DockerState {
    /// Replaces the file, and returns at once.
    pub fn store(&self, state: &StateDir) {
        // Strings and numbers can always be written as JSON.
        state.store(
            StateFile::Docker,
            serde_json::to_vec(self).unwrap_or_default(),
        );
    }
}
