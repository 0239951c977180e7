//! How a supervisor takes the place of another: in the same process after `SIGUSR2` or after a
//! reload has failed, or as a new one with `--replace`.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::{Context as _, ensure};
use control::Client;
use hostnet::errors::ResultExt as _;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::prctl;
use nix::unistd::Pid;
use zeroize::Zeroizing;

use super::{Attempts, Baseline, Child, Held, LastError, trial};
use crate::handover::{Message, socket_path};
use crate::password;
use crate::settings::{self, Settings};
use crate::state::lock::Lock;

/// Has the PID of the running router, or 0. The descriptors wait on standard input.
const VARIABLE: &str = "WEFT_RELOADED";
/// Time for a router that has just started to open its socket, or for a killed one to end.
const SETTLING: Duration = Duration::from_secs(3);

/// What was there before this supervisor.
#[derive(Debug)]
pub struct Origin(pub(super) Before);

#[derive(Debug)]
pub(super) enum Before {
    Nothing,
    /// The router of the last executable.
    Reloaded(Child, Held),
    /// Another supervisor, whose router still runs.
    Replaced(UnixStream, Baseline),
    /// A new executable whose router did not start, with its kit.
    Failed(Failed, Held),
}

/// What this executable had before a reload that failed.
#[derive(Debug)]
pub(super) struct Failed {
    error: String,
    path: PathBuf,
    settings: OwnedFd,
}

impl Origin {
    /// The router of the last executable, if this one was started by a reload. No other thread may
    /// run.
    ///
    /// # Errors
    /// Its descriptors are missing.
    pub fn of_reload() -> anyhow::Result<Self> {
        let Some(pid) = hostnet::environment::take(VARIABLE)? else {
            return Ok(Self(Before::Nothing));
        };
        let pid = pid.to_str().and_then(|pid| pid.parse().ok());
        let pid = pid.filter(|pid| *pid > 0).map(Pid::from_raw);
        let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let (mut held, mut router, mut returned) = (Held::default(), None, None);
        let mut signals = None;
        while let Ok((message, mut descriptors)) = Message::receive(&socket) {
            match message {
                Some(Message::Router) => router = <[OwnedFd; 2]>::try_from(descriptors).ok(),
                Some(Message::Return) => returned = <[OwnedFd; 4]>::try_from(descriptors).ok(),
                Some(Message::Signals) => signals = descriptors.pop(),
                Some(Message::Fallback) => held.fallback = descriptors,
                message => held.take(message, descriptors),
            }
        }
        if let Some([error, _executable, path, settings]) = returned {
            // The kernel has named the process after a descriptor.
            prctl::set_name(c"weft").ignore("the name is only for people");
            let failed = Failed {
                error: LastError(error.into()).read(),
                path: OsString::from_vec(fs::read(path_of(&path))?).into(),
                settings,
            };
            return Ok(Self(Before::Failed(failed, held)));
        }
        let found = pid.zip(router).zip(signals);
        let ((pid, [socket, last]), signals) =
            found.with_context(|| format!("invalid {VARIABLE}: unset it"))?;
        let child = Child::new(pid, socket.into(), signals.into(), LastError(last.into()));
        Ok(Self(Before::Reloaded(child, held)))
    }

    /// After a reload that failed: a file with the settings from before, and the new router's error.
    pub fn failed_reload(&self) -> Option<(PathBuf, &str)> {
        match &self.0 {
            Before::Failed(failed, _) => Some((path_of(&failed.settings), &failed.error)),
            Before::Nothing | Before::Reloaded(..) | Before::Replaced(..) => None,
        }
    }

    /// After a reload: a file with the settings from before.
    pub fn settings_before(&self) -> Option<PathBuf> {
        match &self.0 {
            Before::Reloaded(_, held) => held.fallback.get(2).map(path_of),
            Before::Nothing | Before::Replaced(..) | Before::Failed(..) => None,
        }
    }

    /// Connects to the supervisor of the router that uses the state directory, if there is one.
    ///
    /// # Errors
    /// That router has to go on: it cannot hand over, or these settings are wrong.
    pub fn or_replace(self, settings: &Settings) -> anyhow::Result<Self> {
        if !matches!(self.0, Before::Nothing) {
            return Ok(self);
        }
        // Without an answer, the new router only has to be ready and free of faults.
        let status = Client::new(&settings.socket, SETTLING).status();
        let baseline = status.as_ref().map(Baseline::of).unwrap_or_default();
        let (dir, end) = (&settings.state_dir, Instant::now() + SETTLING);
        loop {
            if let Ok(socket) = UnixStream::connect(socket_path(dir)) {
                let objection = || trial::objection(status.as_ref().ok()?, settings);
                if let Some(error) = settings.refused.clone().or_else(objection) {
                    anyhow::bail!("{error}\nthe running router is not replaced");
                }
                return Ok(Self(Before::Replaced(socket, baseline)));
            }
            if !Lock::is_state_held(dir) {
                return Ok(self);
            }
            ensure!(
                Instant::now() < end,
                "the router that uses {} cannot hand over, because nobody answers on {}: stop it. \
                 In Kubernetes, update from its release without surge",
                dir.display(),
                socket_path(dir).display()
            );
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// The settings from before a failed update, if this pod would now apply it without a trial.
    /// Kubernetes deletes the old pod when its container restarts, and goes on to the next node.
    /// That node's trial would pass with this one as its peer.
    ///
    /// # Errors
    /// Those settings are lost.
    pub fn before_failed_update(
        &self,
        settings: &Settings,
        password: Option<&str>,
    ) -> anyhow::Result<Option<Settings>> {
        let attempts =
            Attempts::new(settings, password).filter(|_| matches!(self.0, Before::Nothing));
        let Some(cause) = attempts.and_then(|attempts| attempts.objection()) else {
            return Ok(None);
        };
        let refusal = format!("this update has failed ({cause}). To force it, delete this pod");
        let mut last = settings::previous(settings).with_context(|| {
            let dir = settings.state_dir.display();
            format!("cannot read the settings of the last start in {dir}, and {refusal}")
        })?;
        // The file may have changed too. The router uses its stored keys.
        last.password_file = None;
        last.refused = Some(refusal);
        Ok(Some(last))
    }

    /// Whether another supervisor goes on if this one's router cannot start.
    pub const fn has_fallback(&self) -> bool {
        matches!(self.0, Before::Replaced(..))
    }
}

/// The command line of this process, for the file that is now at the path of its executable.
#[derive(Debug)]
pub(super) struct Reload {
    path: PathBuf,
    password: Option<Zeroizing<String>>,
    /// This supervisor's, as a configuration file.
    settings: String,
}

impl Reload {
    /// Call it at the start. The kernel forgets the path when the file is replaced.
    pub(super) fn new(
        before: &Before,
        password: Option<Zeroizing<String>>,
        settings: &Settings,
    ) -> Self {
        let path = match before {
            Before::Failed(failed, _) => failed.path.clone(),
            _ => env::current_exe()
                .or_warn("cannot find this executable: reloads will fail")
                .unwrap_or_default(),
        };
        Self {
            path,
            password,
            settings: settings.to_toml().to_owned(),
        }
    }

    /// Starts the check of the settings. It also fails for a release without handover, which lacks
    /// `--replace`. Returns the process, and its standard error.
    pub(super) fn check(&self) -> io::Result<(Pid, LastError)> {
        let errors = LastError::new()?;
        let mut command = self.command(&self.path);
        command.args(["--check", "--replace"]);
        command.stderr(errors.0.try_clone()?);
        let check = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
        Ok((Pid::from_raw(check.id().cast_signed()), errors))
    }

    /// Replaces this executable. The router runs on, until the new one tells it to hand over.
    pub(super) fn execute(&self, child: &Child, held: &Held) -> io::Result<()> {
        let (near, far) = UnixStream::pair()?;
        Message::Router.send(&near, &[child.socket.as_fd(), child.last.0.as_fd()])?;
        Message::Kit.send(&near, &held.kit)?;
        Message::Sockets.send(&near, held.sockets.as_slice())?;
        Message::Signals.send(&near, &[child.signals.as_fd()])?;
        Message::Listener.send(&near, held.listener.as_slice())?;
        match held.fallback.as_slice() {
            [] => Message::Fallback.send(&near, &self.fallback()?)?,
            // This executable is still on trial.
            before => Message::Fallback.send(&near, before)?,
        }
        drop(near);
        self.exec(&self.path, child.pid.as_raw(), far)
    }

    /// Replaces this executable by the one before the reload. `child` has ended.
    pub(super) fn undo(&self, child: &Child, held: &Held) -> io::Result<()> {
        let (near, far) = UnixStream::pair()?;
        let mut descriptors = vec![child.last.0.as_fd()];
        descriptors.extend(held.fallback.iter().map(AsFd::as_fd));
        Message::Return.send(&near, &descriptors)?;
        Message::Kit.send(&near, &held.kit)?;
        Message::Sockets.send(&near, held.sockets.as_slice())?;
        drop(near);
        let executable = held.fallback.first().ok_or(io::ErrorKind::NotFound)?;
        self.exec(&path_of(executable), 0, far)
    }

    /// This executable, which may be deleted already, its path and its settings. Other releases
    /// only know the first.
    fn fallback(&self) -> io::Result<[File; 3]> {
        let memory = |bytes: &[u8]| {
            let mut file = File::from(memfd_create(c"fallback", MFdFlags::MFD_CLOEXEC)?);
            file.write_all(bytes).map(|()| file)
        };
        Ok([
            File::open("/proc/self/exe")?,
            memory(self.path.as_os_str().as_bytes())?,
            memory(self.settings.as_bytes())?,
        ])
    }

    fn exec(&self, executable: &Path, router: i32, messages: UnixStream) -> io::Result<()> {
        let mut command = self.command(executable);
        command.env(VARIABLE, router.to_string());
        Err(command.stdin(OwnedFd::from(messages)).exec())
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    fn command(&self, executable: &Path) -> Command {
        let (mut command, mut arguments) = (Command::new(executable), env::args_os());
        command.arg0(arguments.next().unwrap_or_else(|| OsString::from("weft")));
        command.args(arguments);
        command.envs(
            self.password
                .iter()
                .map(|text| (password::VARIABLE, text.as_str())),
        );
        command
    }
}

fn path_of(file: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}
