//! The file with the operator's changes of the targets, `targets.json` in the state directory.

use std::collections::BTreeSet;
use std::path::Path;

use mesh::Target;
use node::TargetChanges;
use serde::{Deserialize, Serialize};

use crate::state::{PATIENCE, StateDir, StateFile};

/// The content of the file.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Page {
    left: bool,
    connect: Vec<String>,
    forget: Vec<String>,
}

/// Reads the file. If it is unreadable, logs a warning and returns no changes.
pub fn load(state_dir: &Path) -> TargetChanges {
    let page: Page = StateFile::Targets.load(state_dir);
    let read = |list: &[String]| -> BTreeSet<Target> {
        list.iter().filter_map(|text| text.parse().ok()).collect()
    };
    TargetChanges {
        left: page.left,
        connect: read(&page.connect),
        forget: read(&page.forget),
    }
}

/// Replaces the file, whose content is `before`. It is on disk when this returns.
///
/// # Errors
/// The file cannot be written. Then `before` stays its content. The text names the file.
pub async fn replace(
    state: &StateDir,
    before: &TargetChanges,
    changes: &TargetChanges,
) -> Result<(), String> {
    store(state, changes);
    let saved = state.saved(StateFile::Targets, PATIENCE).await;
    saved.map_err(|error| {
        store(state, before);
        let file = StateFile::Targets.path(state.path());
        format!("{}: {error}", file.display())
    })
}

fn store(state: &StateDir, changes: &TargetChanges) {
    let write = |list: &BTreeSet<Target>| list.iter().map(ToString::to_string).collect();
    let page = Page {
        left: changes.left,
        connect: write(&changes.connect),
        forget: write(&changes.forget),
    };
    let text = serde_json::to_vec_pretty(&page).unwrap_or_default();
    state.store(StateFile::Targets, text);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::tests::held;

    #[tokio::test(start_paused = true)]
    async fn changes_survive_and_a_damaged_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (state, none) = (StateDir::new(dir.path()), TargetChanges::default());
        let changes = TargetChanges {
            left: true,
            connect: BTreeSet::from(["a".parse().unwrap()]),
            forget: BTreeSet::from(["b:1".parse().unwrap()]),
        };
        held(replace(&state, &none, &changes)).await.unwrap();
        assert_eq!(load(dir.path()), changes);
        std::fs::write(StateFile::Targets.path(dir.path()), "{\"connect\": [1").unwrap();
        assert_eq!(load(dir.path()), TargetChanges::default());
        held(replace(&state, &none, &changes)).await.unwrap();
        assert_eq!(load(dir.path()), changes);

        // A refused change must not reach the disk when that works again.
        let draft = StateFile::Targets.draft(dir.path());
        std::fs::create_dir(&draft).unwrap();
        let error = held(replace(&state, &changes, &none)).await.unwrap_err();
        assert!(error.contains("/targets.json: "), "{error}");
        std::fs::remove_dir(&draft).unwrap();
        held(state.flush(PATIENCE)).await.unwrap();
        assert_eq!(load(dir.path()), changes);
    }
}
