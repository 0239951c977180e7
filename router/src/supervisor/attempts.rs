//! Remembers the failed trials of a Kubernetes pod. kubelet restarts its container forever, and each
//! trial can cut the node off for some seconds.

use std::fs;
use std::path::PathBuf;

use anyhow::ensure;
use hostnet::errors::ResultExt as _;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use crate::password::Passwords;
use crate::settings::Settings;
use crate::state::identity::hex;

/// Seconds for the replaced router to get back all that the next one is compared with.
const RECOVERY: u64 = 30;

/// The trials of this pod with its current settings.
#[derive(Debug)]
pub(super) struct Attempts {
    path: PathBuf,
    pod: String,
    /// A hash of the settings and the password. It is too short to confirm a guess of the password.
    id: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct Failure {
    pod: String,
    /// The pod whose router has resumed with other settings.
    old_pod: Option<String>,
    id: String,
    /// Its first line is the same for the same fault.
    cause: String,
    is_repeated: bool,
    /// In seconds since 1970.
    at: u64,
}

impl Attempts {
    /// Returns `None` outside a pod. `password` comes from the environment.
    pub(super) fn new(settings: &Settings, password: Option<&str>) -> Option<Self> {
        let pod = std::env::var("POD_NAME").ok()?;
        let file = settings.password_file.as_ref();
        let in_file =
            file.and_then(|file| Some(Passwords::read_for(file, &settings.state_dir).ok()?.text()));
        let mut hash = Context::new(&SHA256);
        hash.update(settings.to_toml().as_bytes());
        hash.update(password.unwrap_or_default().as_bytes());
        hash.update(in_file.as_ref().map_or(&[], |text| text.as_bytes()));
        Some(Self {
            path: settings.state_dir.join("failed-update.json"),
            pod,
            id: hex(&hash.finish().as_ref()[..3]),
        })
    }

    /// Why this pod must not use its settings without a trial. A pod that was created after the
    /// failure may: that forces the update.
    pub(super) fn objection(&self) -> Option<String> {
        let last = self.read().filter(|last| last.id == self.id)?;
        (last.pod == self.pod || last.old_pod.as_ref() == Some(&self.pod)).then_some(last.cause)
    }

    /// Notes that this pod's router has resumed. Both pods read the same Secret and `ConfigMap`, so
    /// a restart of this container would bring the failed settings.
    pub(super) fn record_return(&self) {
        if let Some(mut last) = self.read().filter(|last| last.id != self.id) {
            last.old_pod = Some(self.pod.clone());
            self.write(&last);
        }
    }

    /// Forgets the failures, because a trial has passed.
    pub(super) fn clear(&self) {
        fs::remove_file(&self.path).ignore("most updates have no failure");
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
            pod: self.pod.clone(),
            old_pod: None,
            id: self.id.clone(),
            cause: cause.to_owned(),
            is_repeated: self.last().is_some_and(is_same),
            at: unix_now,
        };
        self.write(&failure);
    }

    fn write(&self, failure: &Failure) {
        let text = serde_json::to_vec(failure).unwrap_or_default();
        if let Err(error) = fs::write(&self.path, text) {
            tracing::warn!(file = %self.path.display(), %error, "cannot record the failed update");
        }
    }

    fn read(&self) -> Option<Failure> {
        serde_json::from_slice(&fs::read(&self.path).ok()?).ok()
    }

    fn last(&self) -> Option<Failure> {
        self.read()
            .filter(|last| last.id == self.id && last.pod == self.pod)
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
            pod: "new".to_owned(),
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
