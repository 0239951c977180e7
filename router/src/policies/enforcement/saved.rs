//! The file with the last known policies and pods. After a restart, they are enforced as before,
//! even without the API server.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use control::AttachmentRef;
use ring::digest::{Digest, SHA256, digest};

use super::Enforcement;
use crate::policies::OwnPod;
use crate::settings::Settings;
use crate::state::durable;
use crate::status::conditions::Conditions;

/// Name of the file in the state directory.
const FILE: &str = "policies.json";

/// The file.
#[derive(Debug)]
pub struct SavedPolicies {
    path: PathBuf,
    /// The SHA-256 of what it contains.
    digest: Digest,
}

impl SavedPolicies {
    /// Enforces the policies of the last run if the kernel has lost their rules. This comes before
    /// everything else, because the start may take long without the API server.
    pub async fn enforce(settings: &Settings, pods: impl Iterator<Item = (AttachmentRef, OwnPod)>) {
        if !settings.network_policy {
            return;
        }
        let enforcement = Enforcement::new(settings, pods, Conditions::default());
        let (_, is_loaded) = Self::load(&settings.state_dir, &enforcement);
        if is_loaded {
            enforcement.enforce_saved().await;
        }
    }

    /// Reads the file. Returns whether there was one.
    pub fn load(state_dir: &Path, enforcement: &Enforcement) -> (Self, bool) {
        let path = state_dir.join(FILE);
        let (content, is_loaded) = match fs::read(&path) {
            Ok(content) => {
                let mut loaded = false;
                enforcement.update(|policies| {
                    loaded = policies.restore(&content);
                    loaded
                });
                if !loaded {
                    tracing::warn!(file = %path.display(), "cannot read the saved policies");
                }
                (content, loaded)
            }
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(file = %path.display(), %error, "cannot read the saved policies");
                }
                (Vec::new(), false)
            }
        };
        let digest = digest(&SHA256, &content);
        (Self { path, digest }, is_loaded)
    }

    /// Writes the file if something has changed.
    ///
    /// # Errors
    /// The disk fails.
    pub fn update(&mut self, content: &[u8]) -> io::Result<()> {
        let digest = digest(&SHA256, content);
        if self.digest.as_ref() != digest.as_ref() {
            durable::write(&self.path, content)?;
            self.digest = digest;
        }
        Ok(())
    }
}
