//! The password while the router starts and runs.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh::noise::Psk;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use zeroize::Zeroizing;

use wire::Trouble;

use super::origin::Origin;
use super::{PasswordError, Passwords, host, secret};
use crate::conditions::Conditions;
use crate::driver::NodeHandle;
use crate::kube::Cluster;
use crate::reconcile::{Findings, RARELY, Reconciler, Source, Tasks, found};
use crate::settings::Settings;
use crate::shared::random;
use crate::state::StateDir;

/// Interval between reads of the password file.
const INTERVAL: Duration = Duration::from_secs(1);
/// Delay before the keys are derived again after a start, so that links come up first.
const START_DELAY: Duration = Duration::from_secs(1);

/// The passwords found at startup.
#[derive(Default)]
pub(crate) struct StartPasswords {
    pub(crate) given: Option<Passwords>,
    /// Keys stored by an earlier start. The passwords may have changed since ([`follow`] checks).
    pub(crate) kept: Option<Vec<Psk>>,
    /// The version of the password file that `given` was read from.
    pub(crate) origin: Option<Origin>,
    /// Whether `kept` is known to follow from `given`.
    pub(crate) is_checked: bool,
    /// Why this node lacks the password that it should have.
    pub(crate) missing: Option<String>,
    /// Whether the password comes from the cluster's Secret.
    pub(crate) of_cluster: bool,
    /// Whether the cluster did not answer, and this node goes on without a password.
    pub(crate) unanswered: bool,
}

impl StartPasswords {
    /// Reads the settings, the environment variable and the state directory.
    ///
    /// A node that had a password never continues without one. If it is given none, it uses the
    /// stored keys until `--password-transition` says that the password is no longer used.
    pub(crate) fn find(
        settings: &Settings,
        variable: Option<Zeroizing<String>>,
    ) -> anyhow::Result<Self> {
        let (given, origin) = match (&settings.password_file, variable) {
            (Some(_), Some(_)) => return Err(PasswordError::Twice.into()),
            (Some(file), None) => Origin::during(file, || {
                Passwords::read_for(file, &settings.state_dir).map(Some)
            }),
            (None, Some(text)) => (Passwords::parse(&text, super::VARIABLE).map(Some), None),
            (None, None) => (Ok(None), None),
        };
        let (kept, damage) = match super::stored_keys(&settings.state_dir) {
            Ok(kept) => (kept, None),
            // A random key keeps strangers out until the password is back.
            Err(error) => (Some(vec![Psk::new(random::bytes()?)]), Some(error)),
        };
        let why = match given {
            Ok(Some(given)) => {
                let kept = kept.filter(|_| damage.is_none());
                let both = origin.as_ref().zip(kept.as_ref());
                // 0.4.0 has derived a key from a comment, too.
                let is_checked = both.is_some_and(|(file, keys)| {
                    keys.len() == given.all.len() && file.has_derived(keys, &settings.state_dir)
                });
                return Ok(Self {
                    given: Some(given),
                    is_checked,
                    kept,
                    origin,
                    ..Self::default()
                });
            }
            Ok(None) => {
                // A VTEP cannot have the password.
                if settings.password_secret.is_some() && settings.vteps.is_empty() {
                    let given = super::stored_text(&settings.state_dir);
                    if given.is_some() || kept.is_none() || settings.password_transition {
                        return Ok(Self {
                            kept: kept.filter(|_| given.is_some() && damage.is_none()),
                            given,
                            of_cluster: true,
                            ..Self::default()
                        });
                    }
                }
                if settings.password_transition || kept.is_none() {
                    return Ok(Self::default());
                }
                "no password is set, though this node had one".to_owned()
            }
            Err(error) if kept.is_none() => return Err(error.into()),
            Err(error) => error.to_string(),
        };
        let damage = damage.map_or_else(String::new, |damage| format!("; {damage}"));
        let why = format!(
            "{why}{damage}. This node keeps using its previous password. Set the password again. \
             docs/install.md#stop-using-a-password describes how all nodes stop using one"
        );
        Ok(Self {
            kept,
            missing: Some(why),
            ..Self::default()
        })
    }

    /// Whether this node has a password, or may get the cluster's.
    pub(crate) fn are_expected(&self) -> bool {
        self.given.is_some() || self.kept.is_some() || self.of_cluster
    }

    /// The keys at startup. Without any, the network is open to everybody.
    pub(crate) fn keys(&self, state: &StateDir) -> Result<Vec<Psk>, PasswordError> {
        super::store_text(state, self.given.as_ref().filter(|_| self.of_cluster));
        if let Some(kept) = &self.kept {
            return Ok(kept.clone());
        }
        let given = self.given.as_ref();
        let keys = given.map_or(Ok(Vec::new()), Passwords::stretch)?;
        super::store_keys(state, &keys);
        if let Some(origin) = &self.origin {
            origin.store(&keys, state);
        }
        Ok(keys)
    }
}

/// Follows changes of the password file or the cluster's Secret, so that a cluster can change its
/// password without a restart. First replaces stored keys if the passwords have changed since.
pub(crate) fn follow(
    tasks: &mut Tasks,
    (settings, conditions): (&Arc<Settings>, &Conditions),
    start: StartPasswords,
    mut keys: Keys,
    cluster: Option<Cluster>,
) {
    if keys.in_use.is_empty() {
        if settings.encryption == Some(true) {
            let message = "--encryption is on, but the cluster has no password: create one first, \
            see docs/install.md";
            conditions.raise(Trouble::NotEncrypted, message.to_owned());
        }
        if host::is_undecided(settings) {
            tasks.keep(host::Open(settings.network.file()));
        }
        if let Some(cluster) = cluster.filter(|_| start.unanswered) {
            tasks.spawn(secret::appears(Arc::clone(settings), cluster));
        }
        return;
    }
    if settings.password_transition {
        let message = "this node also accepts nodes without a password, and pods' frames are not \
        encrypted: set --password-transition off when every node has the password";
        conditions.raise(Trouble::PasswordTransition, message.to_owned());
    }
    if let Some(why) = start.missing {
        conditions.raise(Trouble::PasswordMissing, why);
    }
    let file = settings.password_file.clone();
    if let Some(given) = &start.given {
        given.warn(file.as_deref());
    }
    keys.conditions = conditions.clone();
    keys.place = match (&file, &settings.password_secret) {
        (Some(file), _) => format!("the password file {}", file.display()),
        (None, Some(secret)) if start.of_cluster => format!("the Secret {secret}"),
        (None, _) => super::VARIABLE.to_owned(),
    };
    // Without stored keys, the start has just derived them.
    keys.is_checked = start.is_checked || start.kept.is_none();
    keys.origin = start.origin;
    keys.set_given(start.given);
    match cluster.filter(|_| start.of_cluster && file.is_none()) {
        Some(cluster) => tasks.keep(secret::Secret {
            settings: Arc::clone(settings),
            cluster,
            keys,
        }),
        None if file.is_none() && keys.given.is_none() => {}
        None => tasks.keep(Given { file, keys }),
    }
}

/// The password of a file, or of the environment.
struct Given {
    file: Option<PathBuf>,
    keys: Keys,
}

impl Reconciler for Given {
    const NAME: &str = "the password file";
    const ON_HANG: Option<Trouble> = Some(Trouble::PasswordMissing);
    const INHERITS: &[Trouble] = &[Trouble::PasswordMissing];
    const SOURCE: Source = Source::Files;

    fn files(&self) -> Vec<PathBuf> {
        Vec::from_iter(self.file.clone())
    }

    fn interval(&self) -> Duration {
        self.file.as_ref().map_or(RARELY, |_| INTERVAL)
    }

    async fn run(&mut self) -> Findings {
        self.keys.check().await?;
        let Some(file) = self.file.clone() else {
            return Ok(Vec::new());
        };
        let given = self.keys.given.clone();
        let is_in_use = move |line: &str, _| given.iter().any(|given| given.contains(line));
        match spawn_blocking(move || Passwords::read(&file, is_in_use)).await? {
            Ok(now) if self.keys.given.as_ref() == Some(&now) => {}
            Ok(now) => {
                now.warn(self.file.as_deref());
                self.keys.take_over(now).await?;
            }
            Err(error) => {
                let message = format!("{error}. This node keeps using its previous password");
                return Ok(found([(Trouble::PasswordMissing, Some(message))]));
            }
        }
        Ok(Vec::new())
    }
}

/// The keys that the node uses.
pub(crate) struct Keys {
    node: NodeHandle,
    pub(super) state: StateDir,
    in_use: Vec<Psk>,
    pub(super) given: Option<Passwords>,
    /// Whether the keys are known to follow from `given`.
    is_checked: bool,
    /// The password file at the start.
    origin: Option<Origin>,
    /// The source of `given`, for messages.
    place: String,
    conditions: Conditions,
}

impl Keys {
    pub(crate) fn new(node: NodeHandle, state: StateDir, in_use: Vec<Psk>) -> Self {
        Self {
            node,
            state,
            in_use,
            given: None,
            is_checked: false,
            origin: None,
            place: String::new(),
            conditions: Conditions::default(),
        }
    }

    fn set_given(&mut self, given: Option<Passwords>) {
        match given.as_ref().and_then(|given| given.mistake(&self.place)) {
            Some(message) => self.conditions.raise(Trouble::PasswordComment, message),
            None => self.conditions.clear(Trouble::PasswordComment),
        }
        self.given = given;
    }

    /// Replaces stored keys if the passwords have changed since.
    pub(super) async fn check(&mut self) -> anyhow::Result<()> {
        if let Some(given) = self.given.clone().filter(|_| !self.is_checked) {
            sleep(START_DELAY).await;
            self.take_over(given).await?;
            if let Some(origin) = &self.origin {
                origin.store(&self.in_use, &self.state);
            }
        }
        Ok(())
    }

    /// Switches to these passwords if they differ from those in use.
    pub(super) async fn take_over(&mut self, given: Passwords) -> anyhow::Result<()> {
        self.set_given(Some(given.clone()));
        self.is_checked = true;
        let now = spawn_blocking(move || given.stretch()).await??;
        if now != self.in_use {
            tracing::info!(accepted = now.len(), "passwords reloaded");
            super::store_keys(&self.state, &now);
            self.node.set_passwords(now.clone()).await;
            self.in_use = now;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::driver::tests::lone_node;
    use crate::host::tests::machine::{on_machine, pass};
    use crate::host::tests::settings;

    #[test]
    fn stored_keys_are_trusted_only_for_their_own_file() {
        let dir = tempfile::tempdir().unwrap();
        let [file, older] = ["given", "older"].map(|name| dir.path().join(name));
        fs::write(&older, "another password of tests").unwrap();
        fs::write(&file, "one password of tests").unwrap();
        let mut settings = settings(&[]);
        (settings.password_file, settings.state_dir) = (Some(file.clone()), dir.path().into());
        let find = || StartPasswords::find(&settings, None).unwrap();
        let (state, keys) = (StateDir::new(dir.path()), [Psk::new([1; 32])]);
        crate::password::store_keys(&state, &keys);
        find().origin.unwrap().store(&keys, &state);
        state.settle();
        assert!(find().is_checked);
        fs::rename(&older, &file).unwrap();
        assert!(!find().is_checked);
    }

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn a_password_file_is_missed_and_followed() {
        on_machine(
            "password",
            &["--password-file=DIR/given"],
            async |mut machine| {
                let (settings, bench) = (&machine.settings, &mut machine.bench);
                let (file, state) = (
                    settings.state_dir.join("given"),
                    StateDir::new(&settings.state_dir),
                );
                let start = StartPasswords {
                    missing: Some("no file".to_owned()),
                    ..StartPasswords::default()
                };
                let keys = Keys::new(lone_node(), state, vec![Psk::new([1; 32])]);
                follow(
                    &mut bench.tasks,
                    (settings, &bench.conditions),
                    start,
                    keys,
                    None,
                );
                assert_eq!(bench.kinds(), [Trouble::PasswordMissing]);
                fs::write(&file, "CHANGE_ME").unwrap();
                pass(1000).await;
                assert_eq!(bench.kinds(), [Trouble::PasswordComment]);
                fs::write(&file, "a password that is long enough").unwrap();
                pass(1000).await;
                assert_eq!(bench.kinds(), []);
                fs::remove_file(&file).unwrap();
                pass(1000).await;
                assert_eq!(bench.kinds(), [Trouble::PasswordMissing]);
            },
        );
    }
}
