//! A new additional network has the password of the host's default network.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::spawn_blocking;
use wire::Trouble;

use crate::driver::members;
use crate::reconcile::{Findings, Reconciler, found};
use crate::settings::{self, Options, Settings};
use crate::state::{StateDir, StateFile};

/// The password of the default network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HostPassword {
    None,
    /// Its configuration file names this file.
    File(PathBuf),
    /// The same, but a removed host or the holder of a replaced token may know the password.
    Revoked(PathBuf),
    /// It comes from a flag or a variable.
    Elsewhere,
}

impl HostPassword {
    pub(crate) fn read() -> Self {
        let host = settings::load(Options::default(), None, "host");
        let variables = settings::unit_variables(&control::Network::default());
        let names = [super::VARIABLE, "WEFT_PASSWORD_FILE"];
        let has_variable = names.iter().any(|name| variables.contains_key(*name));
        // A file with an error may have a password.
        let state_dir = Path::new("/var/lib/weft");
        let state_dir = host.as_ref().map_or(state_dir, |host| &host.state_dir);
        let has_keys = StateFile::Keys.path(state_dir).exists();
        let is_revoked = members::load(state_dir).has_revoked();
        match host.ok().and_then(|host| host.password_file) {
            _ if has_variable => Self::Elsewhere,
            Some(file) if is_revoked => Self::Revoked(file),
            Some(file) => Self::File(file),
            None if has_keys => Self::Elsewhere,
            None => Self::None,
        }
    }
}

/// Whether this is an additional network whose operator has not decided about a password.
pub(crate) fn is_undecided(settings: &Settings) -> bool {
    let has_own = settings.password_file.is_some() || settings.password_secret.is_some();
    !(settings.network.is_default() || has_own || settings.password_transition)
        && settings.vteps.is_empty()
}

/// Gives the host's password to an [undecided](is_undecided) network that is new, or has had it since
/// its first start. Any other would lose its peers.
pub(crate) fn inherit(settings: &mut Settings, host: HostPassword) -> Result<(), String> {
    let exists = |file: StateFile| file.path(&settings.state_dir).exists();
    let is_new = !exists(StateFile::Identity);
    settings.inherits_password = exists(StateFile::Inherited);
    match host {
        HostPassword::Revoked(_) if is_new => {
            return Err(format!(
                "this host's password would admit removed hosts and replaced tokens to the new \
                network: start it with weft init{}, and add the other hosts with weft join",
                settings.network.flag()
            ));
        }
        HostPassword::File(file) | HostPassword::Revoked(file)
            if is_new || settings.inherits_password =>
        {
            (settings.password_file, settings.inherits_password) = (Some(file), true);
        }
        HostPassword::Elsewhere if is_new => {
            return Err(format!(
                "this host has a password, but /etc/weft/weft.toml does not name its file: set \
                password_file in {}, or password_transition = true for a network that is open to \
                anyone",
                settings.network.file().display()
            ));
        }
        _ => {}
    }
    Ok(())
}

/// Refuses the first start of a host whose network would admit anyone, unless the settings ask for it.
pub(crate) fn check_open(settings: &Settings, has_variable: bool) -> Result<(), String> {
    let has_password = has_variable || settings.password_file.is_some();
    let is_new = !StateFile::Identity.path(&settings.state_dir).exists();
    match is_new && !has_password && !settings.allow_anyone && !settings.kubernetes {
        true => Err(format!(
            "this host has no password, so any machine could join its network: run weft init{} to \
            start an encrypted one, or weft join to add this host to one. For a network that is open \
            to anyone, set --allow-anyone (WEFT_ALLOW_ANYONE=true)",
            settings.network.flag()
        )),
        false => Ok(()),
    }
}

/// Stores whether the network has the host's password.
pub(crate) fn record(settings: &Settings, state: &StateDir) {
    if settings.inherits_password {
        state.store(StateFile::Inherited, Vec::new());
    } else if !settings.network.is_default() {
        state.remove(StateFile::Inherited);
    }
}

/// Reports an undecided network without a password, while the host has one.
#[derive(Debug)]
pub(super) struct Open(pub(super) PathBuf);

impl Reconciler for Open {
    const NAME: &str = "the host's password";
    const ON_HANG: Option<Trouble> = Some(Trouble::NetworkOpen);

    fn interval(&self) -> Duration {
        Duration::from_secs(30)
    }

    async fn run(&mut self) -> Findings {
        let has_password = spawn_blocking(HostPassword::read).await? != HostPassword::None;
        let message = format!(
            "this network has no password, although the host has one, so anyone can join it: add \
            password_file to {} in two steps (docs/hosts.md#encrypt), or password_transition = \
            true to leave it open",
            self.0.display()
        );
        Ok(found([(
            Trouble::NetworkOpen,
            has_password.then_some(message),
        )]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_network_gets_the_password_and_keeps_it() {
        let file = || HostPassword::File("/password".into());
        let (identity, inherited) = (StateFile::Identity, StateFile::Inherited);
        for (files, host, has_password) in [
            (&[][..], file(), Some(true)),
            (&[identity, inherited], file(), Some(true)),
            (&[identity], file(), Some(false)),
            (&[], HostPassword::None, Some(false)),
            (&[], HostPassword::Revoked("/password".into()), None),
            (
                &[identity, inherited],
                HostPassword::Revoked("/password".into()),
                Some(true),
            ),
            (&[], HostPassword::Elsewhere, None),
            (&[identity], HostPassword::Elsewhere, Some(false)),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let (network, empty) = ("shop".parse().unwrap(), Some(Path::new("/dev/null")));
            let mut settings = settings::load(Options::of_network(&network), empty, "a").unwrap();
            settings.state_dir = dir.path().into();
            for file in files {
                std::fs::write(file.path(dir.path()), "").unwrap();
            }
            assert!(is_undecided(&settings));
            let result = inherit(&mut settings, host.clone()).ok();
            let found = result.map(|()| settings.password_file.is_some());
            assert_eq!(found, has_password, "{files:?}, {host:?}");
        }
    }
}
