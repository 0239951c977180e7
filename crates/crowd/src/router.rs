//! The real router. It is observed through /proc and its log, which costs it nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hostnet::NetNs;
use lab::probe::PATIENCE;
use lab::router::{Launch, SOCKET};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::time::ClockId;
use nix::unistd::Pid;
use serde_json::Value;

use crate::Options;
use crate::cluster::SECRET;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// `weft run` and its child. Both end when this is dropped.
#[derive(Debug)]
pub struct Router {
    pub(crate) weft: PathBuf,
    supervisor: lab::router::Router,
    command: Command,
    restarts: u32,
    /// The CPU time before the last restart.
    earlier_cpu_ms: f64,
}

/// How often each thread of a router has been given a CPU.
#[derive(Debug)]
pub struct Wakeups(BTreeMap<PathBuf, u64>);

impl Router {
    /// Runs the command of a supervised [`Launch`] with this directory.
    pub fn spawn(command: Command, dir: &Path, netns: &NetNs) -> anyhow::Result<Self> {
        Ok(Self {
            weft: command.get_program().into(),
            supervisor: spawn(&command, dir, netns)?,
            command,
            restarts: 0,
            earlier_cpu_ms: 0.0,
        })
    }

    /// Starts it with the settings of deploy/weft.yaml, but installs no plugin.
    pub(crate) fn start(
        weft: &Path,
        dir: &Path,
        netns: &NetNs,
        kubeconfig: &Value,
        options: &Options,
    ) -> anyhow::Result<Self> {
        let config = dir.join("kubeconfig");
        fs::write(&config, kubeconfig.to_string())?;
        let mut launch = Launch::supervised(weft, dir, &["--kubernetes"]);
        launch
            .command
            .env("KUBECONFIG", config)
            .env("WEFT_NAME", options.router_name())
            .env("WEFT_RANGE", options.range().to_string())
            .env("WEFT_PASSWORD_SECRET", SECRET)
            .envs(options.encryption.then_some(("WEFT_ENCRYPTION", "on")))
            .args(&options.router_args);
        Self::spawn(launch.command, dir, netns)
    }

    /// Asks it to stop, without a handover.
    pub fn terminate(&mut self) -> anyhow::Result<()> {
        self.earlier_cpu_ms = self.cpu_ms()?;
        self.signal(Signal::SIGTERM)
    }

    /// Waits until it has stopped.
    pub fn wait(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + PATIENCE;
        while self.supervisor.child.try_wait()?.is_none() {
            ensure!(Instant::now() < end, "a router ignores SIGTERM");
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Starts it after [`Self::wait`], with its state and a new log.
    pub fn start_again(&mut self, netns: &NetNs) -> anyhow::Result<()> {
        self.restarts += 1;
        let dir = &self.supervisor.dir;
        fs::write(
            dir.join(format!("router.{}.log", self.restarts)),
            self.log(),
        )?;
        self.supervisor = spawn(&self.command, dir, netns)?;
        Ok(())
    }

    /// Waits until the supervisor has started the process that does the work.
    pub fn await_process(&self) -> anyhow::Result<u32> {
        let end = Instant::now() + PATIENCE;
        while self.pid().is_none() && !self.has_ended() && Instant::now() < end {
            thread::sleep(POLL_INTERVAL);
        }
        self.pid().with_context(|| {
            let log = self.log();
            let error = log.lines().rfind(|line| line.starts_with("error:"));
            let last = error.or_else(|| log.lines().last()).unwrap_or_default();
            format!("the router does not start: {last}")
        })
    }

    fn has_ended(&self) -> bool {
        let pid = Pid::from_raw(self.supervisor.child.id().cast_signed());
        let peek = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        waitid(Id::Pid(pid), peek) != Ok(WaitStatus::StillAlive)
    }

    /// The process that does the work.
    pub(crate) fn pid(&self) -> Option<u32> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.supervisor.child.id())).ok()?;
        threads.flatten().find_map(|thread| {
            let children = fs::read_to_string(thread.path().join("children")).ok()?;
            children.split_whitespace().next()?.parse().ok()
        })
    }

    pub(crate) fn reload(&self) -> anyhow::Result<()> {
        self.signal(Signal::SIGUSR2)
    }

    fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let pid = Pid::from_raw(self.supervisor.child.id().try_into()?);
        Ok(kill(pid, signal)?)
    }

    /// The API socket.
    pub fn socket(&self) -> PathBuf {
        self.supervisor.dir.join(SOCKET)
    }

    pub(crate) fn status(&self) -> anyhow::Result<control::Status> {
        Ok(lab::router::client(&self.supervisor.dir).status()?)
    }

    /// A command of the same executable for this router.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.weft);
        command
            .arg0("weft")
            .args(args)
            .arg("--socket")
            .arg(self.socket());
        command
    }

    /// The CPU time of both processes, including that before [`Self::terminate`].
    pub fn cpu_ms(&self) -> anyhow::Result<f64> {
        let running = self.sum(|pid| {
            let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(pid.try_into().ok()?)).ok()?;
            Some(Duration::from(clock.now().ok()?).as_secs_f64() * 1e3)
        })?;
        Ok(self.earlier_cpu_ms + running)
    }

    /// Reads each thread's `schedstat` (Documentation/scheduler/sched-stats.rst).
    pub fn wakeups(&self) -> Wakeups {
        let pids = [self.supervisor.child.id()].into_iter().chain(self.pid());
        let threads = pids.flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")));
        let counts = threads.flatten().flatten().filter_map(|thread| {
            let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
            Some((thread.path(), text.split_whitespace().nth(2)?.parse().ok()?))
        });
        Wakeups(counts.collect())
    }

    /// Reads a number from a file in /proc/PID.
    pub(crate) fn field(&self, file: &str, key: &str) -> anyhow::Result<f64> {
        self.sum(|pid| {
            let text = fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
            let value = text.lines().find_map(|line| line.strip_prefix(key))?;
            value.split_whitespace().next()?.parse().ok()
        })
    }

    /// The log since the last start.
    pub fn log(&self) -> String {
        self.supervisor.log()
    }

    /// The peer of each link that it has reported as down since the last start, in order.
    pub fn lost_links(&self) -> Vec<String> {
        let log = self.log();
        let fields = log.split("link down peer=").skip(1);
        let peers = fields.filter_map(|fields| fields.split(' ').next());
        peers.map(str::to_owned).collect()
    }

    /// The number of peers whose `link` or `kernel path` is up.
    pub(crate) fn count_up(&self, what: &str) -> usize {
        let [up, down] = ["up", "down"].map(|state| format!("{what} {state}"));
        let (log, mut peers) = (self.log(), BTreeSet::new());
        for (event, fields) in log.lines().filter_map(|line| line.split_once(" peer=")) {
            let peer = fields.split(' ').next();
            if event.ends_with(&up) {
                peers.insert(peer);
            } else if event.ends_with(&down) || (what == "link" && event.ends_with("peer left")) {
                peers.remove(&peer);
            }
        }
        peers.len()
    }

    fn sum(&self, read: impl Fn(u32) -> Option<f64>) -> anyhow::Result<f64> {
        let both = [Some(self.supervisor.child.id()), self.pid()];
        let sum: Option<f64> = both.into_iter().map(|pid| read(pid?)).sum();
        sum.context("the router has ended")
    }
}

impl Wakeups {
    /// The wake-ups since an earlier reading. Those of threads that have ended are unknown.
    pub fn since(&self, earlier: &Self) -> u64 {
        let before = |thread| earlier.0.get(thread).copied().unwrap_or(0);
        let each = self.0.iter();
        each.map(|(thread, count)| count.saturating_sub(before(thread)))
            .sum()
    }
}

fn spawn(command: &Command, dir: &Path, netns: &NetNs) -> anyhow::Result<lab::router::Router> {
    let mut launch = Launch::supervised(command.get_program(), dir, &[""; 0]);
    launch.command = in_own_session(command);
    let (child, dir) = (launch.spawn(netns)?, dir.to_owned());
    Ok(lab::router::Router { child, dir })
}

/// A session has its own share of the CPUs, like a pod ("autogroup" in sched(7)). Otherwise the
/// peers' priority would starve the router on a busy machine.
fn in_own_session(inner: &Command) -> Command {
    let variables = inner
        .get_envs()
        .filter_map(|(name, value)| Some((name, value?)));
    let mut command = Command::new("setsid");
    command.arg(inner.get_program()).args(inner.get_args());
    command.env_clear().envs(variables).stdin(Stdio::null());
    command
}
