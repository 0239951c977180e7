//! Starts routers for the lab, for tests and for benchmarks.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use anyhow::{Context as _, bail};
use control::{Client, Status};
use hostnet::errors::ResultExt as _;
use hostnet::netns::NetNs;
use nix::sys::resource::{RLIM_INFINITY, Resource, setrlimit};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};

use crate::interrupt::Interrupt;
use crate::probe::PATIENCE;

/// The API socket in a router's directory.
pub const SOCKET: &str = "weft.sock";
pub(crate) const STATE: &str = "state";
pub(crate) const LOG: &str = "router.log";
pub(crate) const POLL: Duration = Duration::from_millis(20);
/// Lines of a router's log in error messages.
const LOG_TAIL: usize = 15;

/// Builds `weft run`, with its socket, state and log in one directory.
#[derive(Debug)]
pub struct Launch {
    /// The command, for further arguments and variables.
    pub command: Command,
    dir: PathBuf,
    /// The capabilities that it does not get.
    withheld: CapabilitySet,
}

impl Launch {
    /// A router that stops at the end of its standard input, and so when this process is killed.
    pub fn new(weft: impl AsRef<OsStr>, dir: &Path, args: &[impl AsRef<OsStr>]) -> Self {
        let mut launch = Self::supervised(weft, dir, args);
        let command = &mut launch.command;
        command.arg("--exit-with-stdin").stdin(Stdio::piped());
        launch
    }

    /// A router that starts again after a crash, as users run it.
    pub fn supervised(weft: impl AsRef<OsStr>, dir: &Path, args: &[impl AsRef<OsStr>]) -> Self {
        let starts =
            |word: &OsStr, with: &str| word.as_encoded_bytes().starts_with(with.as_bytes());
        let mut command = Command::new(weft);
        command.arg0("weft").arg("run").stdin(Stdio::null());
        for (flag, default) in [
            ("--config", "/dev/null".into()),
            ("--socket", dir.join(SOCKET)),
            ("--state-dir", dir.join(STATE)),
        ] {
            if !args.iter().any(|arg| starts(arg.as_ref(), flag)) {
                command.arg(flag).arg(default);
            }
        }
        // Settings for a real router on this machine must not affect this one.
        let is_setting = |name: &OsStr| starts(name, "WEFT_") || starts(name, "KUBERNETES_");
        let others = env::vars_os().filter(|(name, _)| !is_setting(name));
        command.args(args).env_clear().envs(others);
        // Its nodes are in namespaces of their own, and each gets its policies from the caller.
        command.envs([("WEFT_ALLOW_ANYONE", "on"), ("WEFT_ADMIN_POLICIES", "off")]);
        // Ctrl-C is for the caller, which then stops its routers in order.
        command.process_group(0);
        let dir = dir.to_owned();
        let withheld = CapabilitySet::empty();
        Self {
            command,
            dir,
            withheld,
        }
    }

    /// Limits the capabilities to those of the systemd unit. Only a supervisor may enter namespaces.
    pub fn limit(&mut self, is_supervised: bool) {
        use CapabilitySet as Set;
        let mut given = Set::NET_ADMIN | Set::NET_BIND_SERVICE | Set::SYS_NICE | Set::BPF;
        given.set(Set::SYS_ADMIN | Set::SYS_PTRACE, is_supervised);
        // The program may be in a user's home directory, or a script that drops more.
        self.withheld = Set::all() - given - Set::DAC_READ_SEARCH - Set::SETPCAP;
    }

    /// Lifts the limit for locked memory like the systemd unit, for this process and its routers.
    /// Linux 5.10 counts BPF maps against it. Does nothing without root.
    pub fn lift_memlock_limit() {
        setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY)
            .ignore("a router reports a limit that is too low");
    }

    /// Starts a router that the caller has to stop.
    pub fn spawn(mut self, netns: &NetNs) -> anyhow::Result<Child> {
        let path = self.dir.join(LOG);
        // Appends, because a successor of the router may write there too.
        let log = fs::create_dir_all(&self.dir)
            .and_then(|()| File::create(&path))
            .and_then(|_| File::options().append(true).open(&path))
            .with_context(|| format!("cannot create {}", path.display()))?;
        self.command.stdout(log.try_clone()?).stderr(log);
        // The bounding set is that of a thread, and this one ends.
        let child = netns.run(|| {
            for (_, capability) in self.withheld.iter_names() {
                remove_capability_from_bounding_set(capability)?;
            }
            self.command.spawn()
        })?;
        child.with_context(|| format!("cannot execute {}", self.command.get_program().display()))
    }

    /// Starts a router, and waits until `wanted` is true for its status.
    pub fn start(self, netns: &NetNs, wanted: impl Fn(&Status) -> bool) -> anyhow::Result<Router> {
        let (dir, child) = (self.dir.clone(), self.spawn(netns)?);
        let mut router = Router { child, dir };
        let (child, end) = (Some(&mut router.child), Instant::now() + PATIENCE);
        wait(&router.dir, child, end, &Interrupt::default(), wanted)?;
        Ok(router)
    }

    /// Runs a router that fails to start. Returns its exit status and its errors.
    pub fn fail(mut self, netns: &NetNs) -> anyhow::Result<(Option<i32>, String)> {
        let mut child = netns.run(|| self.command.stderr(Stdio::piped()).spawn())??;
        // Kept open, so that its end does not stop the router.
        let _stdin = child.stdin.take();
        let output = child.wait_with_output()?;
        Ok((output.status.code(), String::from_utf8(output.stderr)?))
    }
}

/// A router that is killed when dropped. After a panic, that also prints its log.
#[derive(Debug)]
pub struct Router {
    /// Its process.
    pub child: Child,
    /// Its directory.
    pub dir: PathBuf,
}

impl Router {
    /// Sends SIGKILL, and waits until the router has ended.
    pub fn kill(&mut self) -> io::Result<()> {
        self.child.kill().and_then(|()| self.wait().map(drop))
    }

    /// Waits until the router ends. [`Child::wait`] would stop it by closing its standard input.
    pub fn wait(&mut self) -> io::Result<ExitStatus> {
        let _stdin = self.child.stdin.take();
        self.child.wait()
    }

    /// The log since the router's start.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.join(LOG)).unwrap_or_else(|error| error.to_string())
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        self.kill().ignore("it may have ended already");
        if thread::panicking() {
            eprintln!("--- log in {}:\n{}", self.dir.display(), self.log());
        }
    }
}

/// A client for the router in this directory, with enough patience for a busy machine.
pub fn client(dir: &Path) -> Client {
    Client::new(dir.join(SOCKET), PATIENCE)
}

/// Waits until `wanted` is true for the status of the router in this directory. Fails with the last
/// lines of its log at `end`, or as soon as `child` has ended.
pub fn wait(
    dir: &Path,
    mut child: Option<&mut Child>,
    end: Instant,
    interrupt: &Interrupt,
    wanted: impl Fn(&Status) -> bool,
) -> anyhow::Result<Status> {
    let failure = loop {
        let reason = match client(dir).status() {
            Ok(status) if wanted(&status) => return Ok(status),
            Ok(status) => status.not_ready.join("; "),
            Err(error) => error.to_string(),
        };
        if let Some(Ok(Some(status))) = child.as_deref_mut().map(Child::try_wait) {
            break format!("the router ended with {status}");
        }
        if Instant::now() > end {
            break format!("the router is not ready: {reason}");
        }
        interrupt.sleep(POLL)?;
    };
    bail!("{failure}\n{}", log_tail(dir).unwrap_or_default())
}

/// The end of the log in this directory, for error messages.
pub(crate) fn log_tail(dir: &Path) -> Option<String> {
    let path = dir.join(LOG);
    let text = fs::read_to_string(&path).ok()?;
    let lines: Vec<_> = text.lines().collect();
    let tail = lines[lines.len().saturating_sub(LOG_TAIL)..].join("\n");
    let tail = if tail.is_empty() { "(nothing)" } else { &tail };
    Some(format!("--- last lines of {}:\n{tail}", path.display()))
}
