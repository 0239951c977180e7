//! Remembers the failed trials of a Kubernetes pod. kubelet restarts its container forever, and each
//! trial can cut the node off for some seconds.

use std::fs;
use std::path::PathBuf;

use anyhow::ensure;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::settings::Settings;
use crate::state::identity::hex;

/// Seconds for the replaced router to get back all that the next one is compared with.
const RECOVERY: u64 = 30;

/// The trials of this pod with its current settings.
#[derive(Debug)]
pub(super) struct Attempts {
    path: PathBuf,
    /// A hash of the pod's name and settings. It is too short to confirm a guess of the password.
    id: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct Failure {
    id: String,
    /// Its first line is the same for the same fault.
    cause: String,
    is_repeated: bool,
    /// In seconds since 1970.
    at: u64,
}

impl Attempts {
    /// `terms` are those of the handover.
    pub(super) fn new(pod: &str, settings: &Settings, terms: &[String]) -> Self {
        let all = [pod, settings.to_toml(), &terms.concat()].join("\n");
        Self {
            path: settings.socket.with_file_name("failed-update.json"),
            id: hex(&digest(&SHA256, all.as_bytes()).as_ref()[..3]),
        }
    }

    /// Fails if there must be no trial now. One failure may be chance, such as a peer's reboot.
    pub(super) fn check(&self, unix_now: u64) -> anyhow::Result<()> {
        if let Some(Failure {
            cause,
            is_repeated,
            at,
            ..
        }) = self.last()
        {
            ensure!(
                !is_repeated,
                "this update has failed twice, so the running router stays. Correct the update, or \
                 delete this pod to try again. The new router's failure: {cause}"
            );
            ensure!(
                unix_now.abs_diff(at) >= RECOVERY,
                "this update has failed, and is tried again after {RECOVERY} s. The new router's \
                 failure: {cause}"
            );
        }
        Ok(())
    }

    /// Records a failed trial.
    pub(super) fn record(&self, cause: &str, unix_now: u64) {
        let is_same = |last: Failure| last.cause.lines().next() == cause.lines().next();
        let failure = Failure {
            id: self.id.clone(),
            cause: cause.to_owned(),
            is_repeated: self.last().is_some_and(is_same),
            at: unix_now,
        };
        let text = serde_json::to_vec(&failure).unwrap_or_default();
        if let Err(error) = fs::write(&self.path, text) {
            tracing::warn!(file = %self.path.display(), %error, "cannot record the failed update");
        }
    }

    fn last(&self) -> Option<Failure> {
        let last: Failure = serde_json::from_slice(&fs::read(&self.path).ok()?).ok()?;
        (last.id == self.id).then_some(last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_gives_up_after_the_same_failure_twice() {
        let dir = tempfile::tempdir().unwrap();
        let [attempts, next] = ["1", "2"].map(|id| Attempts {
            path: dir.path().join("file"),
            id: id.to_owned(),
        });
        for (now, cause) in [
            (0, "link to a"),
            (30, "link to b\nrefused"),
            (60, "link to b\nsilent"),
        ] {
            attempts.check(now).unwrap();
            attempts.record(cause, now);
            assert!(attempts.check(now + 29).is_err());
        }
        let error = attempts.check(1_000_000).unwrap_err().to_string();
        assert!(
            error.contains("twice") && error.contains("link to b"),
            "{error}"
        );
        next.check(60).unwrap();
    }
}
