//! Applies a [`Setup`] to the host, and undoes that after a failure or a signal.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use control::Status;
use hostnet::errors::ResultExt as _;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use super::Setup;
use super::service::Service;
use crate::cli::cni::clean_up;
use crate::cli::status::follow::knows_others;
use crate::cli::uninstall::remove_from_docker;
use crate::driver::{ipam_store, members};
use crate::install::{CONFLIST, PLUGIN, podman};
use crate::state::StateFile;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit for a router to start again with new settings.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// A result, or why there is none yet.
pub(in crate::cli) type Progress<T> = Result<T, String>;

/// A change in progress, with what is needed to undo it.
pub(in crate::cli) struct Change<'a> {
    setup: &'a Setup,
    service: Service,
    signals: SignalFd,
    was_member: bool,
    had_state: bool,
    had_plugin: bool,
    /// Whether the router may have run with the new settings.
    has_started: bool,
    has_reloaded: bool,
    backup: Backup,
}

/// Writes the settings, starts the router and runs `verify`, whose text is printed.
pub(in crate::cli) fn apply(
    setup: &Setup,
    verify: impl FnOnce(&mut Change<'_>) -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let service = Service::find(setup);
    ensure!(
        setup.is_member() || !matches!(service, Service::Foreign),
        "a router without a password runs outside systemd: end weft run, and run this again"
    );
    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP]);
    signals.thread_block()?;
    let dirs = setup.settings.cni_dirs.as_ref();
    let mut change = Change {
        setup,
        service,
        signals: SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?,
        was_member: setup.is_member(),
        had_state: setup.has_state(),
        had_plugin: dirs.is_some_and(|dirs| dirs.bin.join(PLUGIN).exists()),
        has_started: false,
        has_reloaded: false,
        backup: Backup::default(),
    };
    let verified = change.start().and_then(|()| verify(&mut change));
    match verified.and_then(|text| Ok((text, change.service.keep()?))) {
        Ok((text, advice)) => {
            println!("{text}");
            setup.print_firewalls();
            if let Some(advice) = advice {
                println!("{advice}");
            }
            Ok(())
        }
        Err(error) => Err(match change.undo() {
            Ok(outcome) => anyhow!("{error:#}\n{outcome}"),
            Err(more) => anyhow!(
                "{error:#}\nCannot undo all changes: {more:#}. weft uninstall{} removes the rest.",
                setup.settings.network.flag()
            ),
        }),
    }
}

impl Change<'_> {
    fn start(&mut self) -> anyhow::Result<()> {
        let (setup, settings) = (self.setup, &self.setup.settings);
        if !self.was_member {
            self.service.stop()?;
            for name in StateFile::ALL
                .map(StateFile::name)
                .into_iter()
                .chain([ipam_store::FILE])
            {
                self.backup.add(&settings.state_dir.join(name))?;
            }
            // Directories with other names may also get files of other programs.
            let dirs = settings
                .socket
                .parent()
                .into_iter()
                .chain([&*settings.state_dir]);
            let own = dirs.filter(|dir| dir.ends_with(settings.network.unit()) && !dir.exists());
            self.backup.own_directories = own.map(Path::to_owned).collect();
            if let Some(dirs) = &settings.cni_dirs {
                self.backup.add(&dirs.conf.join(CONFLIST))?;
                // Uninstalling keeps it for other networks.
                let loopback = dirs.bin.join(cni_shim::LOOPBACK);
                if !loopback.exists() {
                    self.backup.add(&loopback)?;
                }
            }
        }
        // Before the password, which must not admit a host alone.
        let mark = members::mark(&settings.network);
        match setup.has_list {
            Some(true) if !mark.exists() => self.backup.write(&mark, members::MARK, 0o644)?,
            Some(false) if mark.exists() => fs::remove_file(self.backup.add(&mark)?)?,
            _ => {}
        }
        // The password comes first, so the settings never name a missing file.
        if let (Some(file), Some(passwords)) = (&setup.new_password_file, &setup.passwords) {
            self.backup.write(file, &passwords.text(), 0o600)?;
        }
        if setup.draft.text() != setup.original {
            self.backup
                .write(&settings.network.file(), setup.draft.text(), 0o644)?;
        }
        self.has_started = true;
        self.service.start()?;
        let is_current = |status: &Status| status.node.roaming == settings.roaming;
        let is_changed = setup.draft.text() != setup.original;
        if self.was_member && is_changed && !setup.running.as_ref().is_none_or(is_current) {
            self.has_reloaded = self.service.reload()?;
            if !self.has_reloaded {
                crate::cli::print_error("restart weft run, so that it reads the setting roaming");
                return Ok(());
            }
            let stale =
                || "the router has not read the setting roaming: see weft status".to_owned();
            self.wait(RELOAD_TIMEOUT, |status| {
                Ok(is_current(status).ok_or_else(stale))
            })?;
        }
        Ok(())
    }

    /// Polls the router's status until `step` has a result or fails.
    pub(in crate::cli) fn wait<T>(
        &mut self,
        timeout: Duration,
        mut step: impl FnMut(&Status) -> anyhow::Result<Progress<T>>,
    ) -> anyhow::Result<T> {
        let started = Instant::now();
        loop {
            let progress = match self.setup.client().status() {
                Ok(status) => step(&status)?,
                Err(error) => self.service.check().map(|()| Err(error.to_string()))?,
            };
            ensure!(self.signals.read_signal()?.is_none(), "interrupted");
            match progress {
                Ok(result) => return Ok(result),
                Err(why) if started.elapsed() >= timeout => bail!(why),
                Err(_) => sleep(POLL_INTERVAL),
            }
        }
    }

    /// Returns what to tell the operator.
    fn undo(&mut self) -> anyhow::Result<String> {
        let (setup, client) = (self.setup, self.setup.client());
        if self.was_member {
            // A member's service goes on, because the other hosts may still be booting.
            if matches!(self.service, Service::Trial(..)) {
                self.service.stop()?;
            }
            self.backup.restore()?;
            if self.has_reloaded {
                self.service.reload()?;
            }
            return Ok("This host keeps its settings for the network.".to_owned());
        }
        let mut outcome = "This host is as it was.".to_owned();
        if let (true, Ok(status)) = (self.has_started, client.status()) {
            // Otherwise the peers would report this host as unreachable.
            let has_left = client.leave().is_ok();
            let mut owners = status.ipam.peers.iter();
            let is_owner = status.ipam.block.is_some()
                && owners.any(|peer| peer.connected && peer.name != status.node.name);
            if is_owner || knows_others(&status) && !has_left {
                outcome += &format!(
                    " Unless you try again, free its addresses on another host: weft rmpeer{} \
                     --forget {}",
                    setup.settings.network.flag(),
                    status.node.name
                );
            }
        }
        let is_first = self.has_started && !self.had_state;
        let removed = self.service.stop().and_then(|()| match is_first {
            true => self.remove_network(),
            false => Ok(()),
        });
        self.backup.restore()?;
        if setup.running.is_some() {
            self.service.start()?;
            self.wait(super::DEADLINE, |_| Ok(Ok(())))?;
        }
        removed.map(|()| outcome)
    }

    /// Removes what a first start adds to the kernel and the container runtimes.
    fn remove_network(&self) -> anyhow::Result<()> {
        let settings = &self.setup.settings;
        remove_from_docker(settings, false)?;
        clean_up(&settings.bridge, false, Some(settings))?;
        if settings.socket == settings.network.socket() {
            podman::uninstall(&settings.network)?;
        }
        if let Some(dirs) = settings.cni_dirs.as_ref().filter(|_| !self.had_plugin) {
            dirs.uninstall()?;
        }
        Ok(())
    }
}

/// Files as they were.
#[derive(Default)]
struct Backup {
    /// `None` for a missing file.
    files: BTreeMap<PathBuf, Option<(Vec<u8>, Metadata)>>,
    missing_directories: Vec<PathBuf>,
    /// Missing directories that only the router fills.
    own_directories: Vec<PathBuf>,
}

impl Backup {
    /// Returns the path without symbolic links.
    fn add(&mut self, path: &Path) -> anyhow::Result<PathBuf> {
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let old = match fs::read(&path) {
            Ok(content) => Some((content, path.metadata()?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => bail!("cannot read {}: {error}", path.display()),
        };
        let missing = path.ancestors().skip(1).take_while(|dir| !dir.exists());
        self.missing_directories.extend(missing.map(Path::to_owned));
        self.files.insert(path.clone(), old);
        Ok(path)
    }

    /// `mode` is for a new file.
    fn write(&mut self, path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
        let path = self.add(path)?;
        replace(&path, text.as_bytes(), path.metadata().ok().as_ref(), mode)
    }

    fn restore(&mut self) -> anyhow::Result<()> {
        for (path, old) in &self.files {
            match old {
                Some((content, _)) if fs::read(path).is_ok_and(|now| now == *content) => {}
                Some((content, metadata)) => replace(path, content, Some(metadata), 0o600)?,
                None if path.exists() => fs::remove_file(path)
                    .with_context(|| format!("cannot remove {}", path.display()))?,
                None => {}
            }
        }
        for dir in self.own_directories.iter().filter(|dir| dir.exists()) {
            fs::remove_dir_all(dir).with_context(|| format!("cannot remove {}", dir.display()))?;
        }
        self.missing_directories.sort();
        for dir in self.missing_directories.iter().rev() {
            fs::remove_dir(dir).ignore("it stays if another program has put files there");
        }
        Ok(())
    }
}

/// Replaces a file atomically. It gets the owner and mode of `old`, or else `mode`.
fn replace(path: &Path, content: &[u8], old: Option<&Metadata>, mode: u32) -> anyhow::Result<()> {
    let (dir, draft) = (
        path.parent().unwrap_or(path),
        path.with_extension("weft-new"),
    );
    let write = || {
        fs::create_dir_all(dir)?;
        fs::remove_file(&draft).ignore("if a draft remains, creating the new one fails");
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&draft)?;
        fchown(&file, old.map(Metadata::uid), old.map(Metadata::gid))?;
        file.set_permissions(fs::Permissions::from_mode(old.map_or(mode, Metadata::mode)))?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&draft, path)?;
        File::open(dir)?.sync_all()
    };
    let written =
        write().inspect_err(|_| fs::remove_file(&draft).ignore("the first error is returned"));
    written.with_context(|| format!("cannot write {}", path.display()))
}
