//! The real router. It is observed through /proc and its log, which costs it nothing.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;
use hostnet::NetNs;
use lab::router::{Launch, SOCKET};
use nix::sys::signal::{Signal, kill};
use nix::time::ClockId;
use nix::unistd::Pid;
use serde_json::Value;

use crate::Options;
use crate::cluster::SECRET;

/// `weft run` and its child. Both end when this is dropped.
pub(crate) struct Router {
    pub(crate) weft: PathBuf,
    supervisor: lab::router::Router,
}

impl Router {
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
        launch.command = in_own_session(&launch.command);
        let (child, dir) = (launch.spawn(netns)?, dir.to_owned());
        Ok(Self {
            weft: weft.to_owned(),
            supervisor: lab::router::Router { child, dir },
        })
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
        let pid = Pid::from_raw(self.supervisor.child.id().try_into()?);
        Ok(kill(pid, Signal::SIGUSR2)?)
    }

    pub(crate) fn socket(&self) -> PathBuf {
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

    pub(crate) fn cpu_ms(&self) -> anyhow::Result<f64> {
        self.sum(|pid| {
            let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(pid.try_into().ok()?)).ok()?;
            Some(std::time::Duration::from(clock.now().ok()?).as_secs_f64() * 1e3)
        })
    }

    /// Reads a number from a file in /proc/PID.
    pub(crate) fn field(&self, file: &str, key: &str) -> anyhow::Result<f64> {
        self.sum(|pid| {
            let text = fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
            let value = text.lines().find_map(|line| line.strip_prefix(key))?;
            value.split_whitespace().next()?.parse().ok()
        })
    }

    pub(crate) fn log(&self) -> String {
        self.supervisor.log()
    }

    /// The number of peers whose `link` or `kernel path` is up.
    pub(crate) fn count_up(&self, what: &str) -> usize {
        let [up, down] = ["up", "down"].map(|state| format!("{what} {state}"));
        let (log, mut peers) = (self.log(), BTreeSet::new());
        for (event, fields) in log.lines().filter_map(|line| line.split_once(" peer=")) {
            let peer = fields.split(' ').next();
            if event.ends_with(&up) {
                peers.insert(peer);
            } else if event.ends_with(&down) {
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
