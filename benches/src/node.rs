//! A single node: `weft run` in its own network namespace.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use control::Client;
use hostnet::netns::NetNs;
use lab::interrupt::Interrupt;
use tempfile::TempDir;

use crate::pods;

/// Time limit for the router to become ready.
const READY: Duration = Duration::from_secs(30);
/// Time limit for it to stop before it is killed.
const GRACE: Duration = Duration::from_secs(5);
/// Time limit for an API request.
const ANSWER: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(20);

/// Fixed, so that both plugins use the same MTU. It fits an underlay of 1500.
pub(crate) const MTU: u16 = 1450;

/// The running node. Stops the router and removes everything when dropped.
#[derive(Debug)]
pub(crate) struct Node {
    netns: NetNs,
    name: String,
    directory: TempDir,
    router: Option<Child>,
}

impl Node {
    /// Starts the router with this `--range`, and waits until it can allocate addresses.
    pub(crate) fn start(weft: &Path, range: &str, interrupt: &Interrupt) -> anyhow::Result<Self> {
        let directory =
            TempDir::with_prefix(pods::name("node-")).context("cannot make a directory")?;
        let name = pods::name(&format!("node-{range}").replace(['.', '/'], "-"));
        let netns = NetNs::create(&name)?;
        let mut node = Self {
            netns,
            name,
            directory,
            router: None,
        };
        node.router = Some(node.spawn(weft, range)?);
        node.wait_until_ready(interrupt)
            .with_context(|| node.log_tail())?;
        Ok(node)
    }

    /// The router's namespace.
    pub(crate) fn netns(&self) -> &NetNs {
        &self.netns
    }

    /// A directory that is removed with the node.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The router's API socket.
    pub(crate) fn socket(&self) -> PathBuf {
        self.directory().join("weft.sock")
    }

    /// The router's PID.
    pub(crate) fn router(&self) -> Option<u32> {
        self.router.as_ref().map(Child::id)
    }

    fn log(&self) -> PathBuf {
        self.directory().join("weft.log")
    }

    fn spawn(&self, weft: &Path, range: &str) -> anyhow::Result<Child> {
        // Neither this machine's configuration nor the shell's environment may affect the results.
        let config = self.directory().join("weft.toml");
        fs::write(&config, "").context("cannot write an empty configuration")?;
        let log = File::create(self.log()).context("cannot write the router's log")?;
        let mut command = Command::new(weft);
        command
            .arg("run")
            .arg("--config")
            .arg(&config)
            .arg("--state-dir")
            .arg(self.directory().join("state"))
            .arg("--socket")
            .arg(self.socket())
            .args([
                "--name",
                "bench",
                "--ipam-init",
                "seed=bench",
                "--metrics-address",
                "off",
            ])
            .args(["--mtu", &MTU.to_string(), "--range", range])
            // If this program is killed, the router stops too.
            .arg("--exit-with-stdin")
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            // This program handles Ctrl-C.
            .process_group(0);
        self.netns
            .run(|| command.spawn())?
            .with_context(|| format!("cannot execute {}", weft.display()))
    }

    fn wait_until_ready(&mut self, interrupt: &Interrupt) -> anyhow::Result<()> {
        let client = Client::new(self.socket(), ANSWER);
        let end = Instant::now() + READY;
        loop {
            let waiting_for = match client.status() {
                Ok(status) if status.ipam.ready => return Ok(()),
                Ok(status) => status
                    .ipam
                    .reason
                    .unwrap_or_else(|| "no addresses yet".to_owned()),
                Err(error) => error.to_string(),
            };
            if let Some(router) = &mut self.router
                && let Some(status) = router.try_wait()?
            {
                bail!("weft run ended with {status}");
            }
            if Instant::now() > end {
                bail!("weft run is not ready after {READY:?}: {waiting_for}");
            }
            interrupt.sleep(POLL)?;
        }
    }

    /// The end of the router's log, for errors.
    fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.log()).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        let tail = &lines[lines.len().saturating_sub(10)..];
        format!(
            "the router does not start. Last lines of its log:\n{}\n",
            tail.join("\n")
        )
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut router) = self.router.take() {
            // The end of its standard input stops the router.
            drop(router.stdin.take());
            let end = Instant::now() + GRACE;
            while matches!(router.try_wait(), Ok(None)) && Instant::now() < end {
                thread::sleep(POLL);
            }
            // Neither affects a process that has already ended.
            let _ = router.kill();
            let _ = router.wait();
        }
        if let Err(error) = NetNs::remove(&self.name) {
            eprintln!("weft-bench: {error}");
        }
    }
}
