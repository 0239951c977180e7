//! Writes the state that a full disk did not take, and reports the disk until it does.

use std::io;
use std::time::Duration;

use tokio::task::{JoinError, spawn_blocking};
use tokio::time::{sleep, timeout};
use wire::Trouble;

use crate::api::parts::Parts;
use crate::state::durable;
use crate::state::identity::{self, Identity};

/// Interval between checks.
const INTERVAL: Duration = Duration::from_secs(60);
/// Interval while the disk is in trouble.
const RETRY: Duration = Duration::from_secs(2);
/// A disk that takes longer hangs.
pub(super) const DISK_PATIENCE: Duration = Duration::from_secs(10);

pub(super) async fn watch(parts: Parts, identity: Identity) -> &'static str {
    let dir = parts.settings.state_dir.clone();
    // A file that is deleted later is restored with all others (`StateFiles`).
    let file = dir.join(identity::FILE);
    let mut is_new = spawn_blocking(move || !file.exists())
        .await
        .unwrap_or(false);
    loop {
        let (state_dir, identity) = (dir.clone(), is_new.then(|| identity.clone()));
        let endpoints = parts.endpoints.clone();
        let mut attempt = spawn_blocking(move || -> io::Result<()> {
            durable::probe(&state_dir)?;
            if let Some(identity) = identity {
                identity.write(&state_dir.join(identity::FILE))?;
            }
            endpoints.save_again()
        });
        let result = match timeout(DISK_PATIENCE, &mut attempt).await {
            Ok(result) => result,
            Err(_) => {
                raise(&parts, "it does not answer");
                attempt.await
            }
        };
        report_damaged(&parts);
        let pause = match flat(result) {
            Ok(()) => {
                is_new = false;
                parts.conditions.clear(Trouble::StateFull);
                INTERVAL
            }
            Err(error) => {
                raise(&parts, &error.to_string());
                RETRY
            }
        };
        tokio::select! {
            () = sleep(pause) => {}
            () = parts.endpoints.refused_unsaved() => {}
        }
    }
}

/// Raises a condition while there are files that were set aside.
pub(super) fn report_damaged(parts: &Parts) {
    let files = durable::damaged(&parts.settings.state_dir).unwrap_or_default();
    if files.is_empty() {
        return parts.conditions.clear(Trouble::StateDamaged);
    }
    let files: Vec<_> = files
        .iter()
        .map(|file| file.display().to_string())
        .collect();
    let files = files.join(" ");
    let message = format!(
        "files of the state directory were damaged, so the router set them aside and started without them: \
         {files}. Running pods keep their addresses. Check the disk, then run: rm {files}"
    );
    parts.conditions.raise(Trouble::StateDamaged, message);
}

fn flat(result: Result<io::Result<()>, JoinError>) -> io::Result<()> {
    result.map_err(io::Error::other)?
}

fn raise(parts: &Parts, why: &str) {
    let dir = parts.settings.state_dir.display();
    let message = format!(
        "the state directory {dir} cannot be written: {why}. Running pods are not affected, but new ones \
        cannot start. Free space there (df -h {dir}), or make it writable"
    );
    parts.conditions.raise(Trouble::StateFull, message);
}
