//! What the router has done in Docker. It has to know that before Docker answers.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::durable;

/// Name of the file in the state directory.
const FILE: &str = "docker.json";

/// The content of the file.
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
    /// Reads the file. Without it, Docker tells the addresses.
    pub fn load(state_dir: &Path) -> Self {
        let path = state_dir.join(FILE);
        match fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
            Ok(state) => state,
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(file = %path.display(), %error, "cannot read the state of Docker's network");
                }
                Self::default()
            }
        }
    }

    /// Writes the file.
    ///
    /// # Errors
    /// The disk fails.
    pub fn save(&self, state_dir: &Path) -> io::Result<()> {
        durable::write(&state_dir.join(FILE), &serde_json::to_vec(self)?)
    }
}
