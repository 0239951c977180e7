//! The file with the last known policies and pods. After a restart, they are enforced as before,
//! even without the API server.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use control::AttachmentRef;
use hostnet::errors::ResultExt as _;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{Enforcement, Guard, Progress};
use crate::conditions::Conditions;
use crate::inventory::{Inventory, OwnPod, Snapshot};
use crate::policies::{Policies, reuse};
use crate::rules::stamp::has_filters;
use crate::settings::Settings;
use crate::shared::random;
use crate::shortcuts::Shortcut;
use crate::state::{PATIENCE, StateDir, StateFile};

/// Shortest and longest pause between two writes.
const PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];

/// Between them, the pause follows the size of the file.
pub(super) const PAUSE_PER_BYTE: Duration = Duration::from_micros(10);

/// A file up to this size in bytes is written whole for each change.
const SMALL: usize = 16 << 10;

/// What the disk has.
struct Saved {
    id: u32,
    inventory: Arc<Snapshot>,
    /// That of the manifests.
    revision: u64,
    /// The sizes of the file and its journal.
    size: usize,
    journal: usize,
}

/// Reads the file into `policies`. Returns whether there was one.
pub(super) fn load(state_dir: &Path, policies: &mut Policies) -> bool {
    let restored = StateFile::Policies.read(state_dir);
    let journal = StateFile::Journal.read(state_dir).unwrap_or_default();
    let restored = restored.map(|content| policies.restore(&content, &journal));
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
        // Only the router itself learns whether the filters are still needed.
        enforcement.guard(Guard::LastRun, has_filters(&settings.bridge));
        enforcement.restore().await;
    }

    /// Stores all that this node knows, unless its start is incomplete.
    pub async fn save(&self, state: &StateDir) {
        if self.progress() > Progress::Reading {
            let (own, state) = (self.clone(), state.clone());
            spawn_blocking(move || {
                own.end_lookups(&state);
                own.store(&state, None)
            })
            .await
            .or_warn("cannot save the policies");
        }
    }

    /// Adds the changes to the journal, or replaces the file if the journal has outgrown it.
    fn store(&self, state: &StateDir, last: Option<Saved>) -> Saved {
        let last = last.filter(|last| last.size > SMALL && last.journal < last.size);
        // New pods must not wait for the policies' lock while pods are encoded.
        let (revision, manifests) = self.read(|policies| {
            let is_new = last
                .as_ref()
                .is_none_or(|last| last.revision != policies.revision);
            (policies.revision, is_new.then(|| policies.saved()))
        });
        let inventory = self.inventory.snapshot();
        let Some(last) = last else {
            let id = u32::from_ne_bytes(random::bytes().unwrap_or_default());
            let content = inventory.save(id, manifests.unwrap_or_default());
            let size = content.len();
            state.store(StateFile::Policies, content);
            return Saved {
                id,
                inventory,
                revision,
                size,
                journal: 0,
            };
        };
        let line = inventory.save_changes(last.id, &last.inventory, manifests);
        let journal = last.journal + line.len();
        match last.journal {
            0 => state.store(StateFile::Journal, line),
            end => state.store_at(StateFile::Journal, end as u64, line),
        }
        Saved {
            inventory,
            revision,
            journal,
            ..last
        }
    }

    /// Saves each change soon, because a router that is killed starts from the file. Never returns.
    pub async fn keep_saved(&self, state: &StateDir) {
        let [shortest, longest] = PAUSES;
        let mut changes = self.changes();
        self.reaches(Progress::Saved).await;
        let (mut last, mut absences) = (None, None);
        loop {
            changes.mark_unchanged();
            // The absences follow from the change.
            self.enforce()
                .await
                .ignore("the condition says why it failed");
            let now = self.reuse.lock().saved();
            if absences.as_ref() != Some(&now) {
                match serde_json::to_vec(&now) {
                    Ok(content) if now != reuse::Saved::default() => {
                        state.store(StateFile::Absences, content)
                    }
                    _ => state.remove(StateFile::Absences),
                }
                absences = Some(now);
            }
            let (own, dir) = (self.clone(), state.clone());
            last = spawn_blocking(move || own.store(&dir, last)).await.ok();
            let (size, journal) = last
                .as_ref()
                .map_or((0, 0), |last| (last.size, last.journal));
            if journal == 0 {
                while state.saved(StateFile::Policies, PATIENCE).await.is_err() {
                    sleep(longest).await;
                }
                state.remove(StateFile::Journal);
            } else if state.saved(StateFile::Journal, PATIENCE).await.is_err() {
                // The journal may be gone, so the next write has everything.
                last = None;
                changes.mark_changed();
            }
            let pause = PAUSE_PER_BYTE * u32::try_from(size).unwrap_or(u32::MAX);
            sleep(pause.clamp(shortest, longest)).await;
            changes.changed().await.ignore("self has the sender");
        }
    }
}
