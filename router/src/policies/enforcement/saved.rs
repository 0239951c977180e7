//! The file with the last known policies and pods. After a restart, they are enforced as before,
//! even without the API server.

use std::path::Path;
use std::time::Duration;

use control::AttachmentRef;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{Enforcement, Progress};
use crate::conditions::Conditions;
use crate::inventory::{Inventory, OwnPod};
use crate::policies::Policies;
use crate::settings::Settings;
use crate::shortcuts::Shortcut;
use crate::state::{StateDir, StateFile};

/// Shortest and longest pause between two writes.
const PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(5)];
/// Between them, the pause limits the writes to 100 KB per second.
const PAUSE_PER_BYTE: Duration = Duration::from_micros(10);

/// Reads the file into `policies`. Returns whether there was one.
pub(super) fn load(state_dir: &Path, policies: &mut Policies) -> bool {
    let restored = StateFile::Policies.read(state_dir);
    let restored = restored.map(|content| policies.restore(&content));
    if restored == Some(false) {
        tracing::warn!(dir = %state_dir.display(), "cannot read the saved policies");
    }
    restored == Some(true)
}

impl Enforcement {
    /// Enforces the policies of the last run if the kernel has lost their rules. This comes before
    /// everything else, because the start may take long without the API server.
    pub async fn resume(settings: &Settings, pods: impl Iterator<Item = (AttachmentRef, OwnPod)>) {
        if !settings.network_policy {
            return;
        }
        let inventory = Inventory::new(settings, pods);
        let enforcement = Self::new(
            settings,
            inventory,
            Conditions::default(),
            Shortcut::default(),
        );
        if enforcement.is_restored() {
            enforcement.enforce_saved().await;
        }
    }

    /// Stores what this node knows, unless its start is incomplete. Returns the size of the file.
    pub async fn save(&self, state: &StateDir) -> Option<usize> {
        if self.progress() < Progress::Enforcing {
            return None;
        }
        let own = self.clone();
        let encode = move || {
            // New pods must not wait for the policies' lock while all pods are encoded.
            let manifests = own.read(|policies| policies.manifests().values().cloned().collect());
            own.inventory.snapshot().save(manifests)
        };
        let content = spawn_blocking(encode).await.ok()?;
        let size = content.len();
        state.store(StateFile::Policies, content);
        Some(size)
    }

    /// Saves each change soon, because a router that is killed starts from the file. Never returns.
    pub async fn keep_saved(&self, state: &StateDir) {
        let [shortest, longest] = PAUSES;
        let mut changes = self.changes();
        self.enforcing().await;
        loop {
            changes.mark_unchanged();
            let size = self.save(state).await.unwrap_or_default();
            let pause = PAUSE_PER_BYTE * u32::try_from(size).unwrap_or(u32::MAX);
            sleep(pause.clamp(shortest, longest)).await;
            // `self` has the sender.
            let _ = changes.changed().await;
        }
    }
}
