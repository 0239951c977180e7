//! The defaults that a node with the state of 0.4.0 does not get unasked, because they could cut its
//! containers' connections. It gets most as soon as that would change nothing.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{StateDir, StateFile};

/// Which of them apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Defaults {
    /// The files in `/etc/weft/policies` are enforced without a setting.
    pub policy_directory: bool,
    /// The admin's policies are enforced.
    pub admin_policies: bool,
    /// With encryption, pods reach other nodes' own addresses over the overlay.
    pub encrypts_to_nodes: bool,
    /// With the cluster's generated password, links between public addresses are encrypted.
    pub encrypts_public: bool,
}

impl Defaults {
    /// Reads them. A lost file must not lift policies, so then all apply.
    pub fn load(dir: &Path) -> Self {
        let has = |file: StateFile| file.path(dir).exists();
        // 0.4.0 writes neither of the last two.
        let apply =
            !has(StateFile::Identity) || has(StateFile::HostSettings) || has(StateFile::Defaults);
        let stored: Option<Self> = StateFile::Defaults.load(dir);
        stored.unwrap_or(Self {
            policy_directory: apply,
            admin_policies: apply,
            encrypts_to_nodes: apply,
            encrypts_public: apply,
        })
    }

    /// Replaces the file, and returns at once.
    pub fn store(self, state: &StateDir) {
        let json = serde_json::to_vec(&self).expect("flags are JSON");
        state.store(StateFile::Defaults, json);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_the_state_of_0_4_0_withholds_them() {
        let (identity, settings) = (StateFile::Identity, StateFile::HostSettings);
        for (files, apply) in [
            (&[][..], true),
            (&[identity], false),
            (&[identity, settings], true),
            (&[identity, StateFile::Defaults], true),
        ] {
            let dir = tempfile::tempdir().unwrap();
            for file in files {
                fs::write(file.path(dir.path()), "damaged").unwrap();
            }
            let defaults = Defaults::load(dir.path());
            assert_eq!(defaults.admin_policies, apply, "{files:?}");
            let state = StateDir::new(dir.path());
            defaults.store(&state);
            state.settle();
            for file in [identity, settings] {
                fs::write(file.path(dir.path()), "").unwrap();
            }
            assert_eq!(Defaults::load(dir.path()), defaults);
        }
    }
}
