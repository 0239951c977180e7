//! The parts of a run, and the tools that all phases use.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use ipnet::Ipv4Net;
use lab::interrupt::Interrupt;
use lab::plugin::{Call, configuration};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use serde_json::Value;
use tempfile::TempDir;

use crate::api::{ApiServer, objects};
use crate::cluster::namespace;
use crate::network::{Namespace, Network};
use crate::peers::{Counts, PeerThread, Peers};
use crate::router::Router;
use crate::{Options, Outcome};

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// The router comes first, so that it ends before its surroundings do.
pub(crate) struct Bench<'a> {
    pub(crate) router: Router,
    pub(crate) started: Instant,
    pub(crate) peers: PeerThread,
    pub(crate) api: ApiServer,
    /// The router's pods. The index is the application.
    pub(crate) pods: Vec<(Namespace, Ipv4Addr)>,
    pub(crate) network: &'a Network,
    pub(crate) options: &'a Options,
    pub(crate) interrupt: &'a Interrupt,
    /// The router's CPU time at rest, in ms/s.
    pub(crate) resting: f64,
    /// The prefix of the rows.
    pub(crate) phase: String,
    pub(crate) outcome: Outcome,
    _dir: TempDir,
}

/// What the router has used during an action.
pub(crate) struct Usage {
    pub(crate) seconds: f64,
    pub(crate) cpu_ms: f64,
    /// Without the CPU time that it would have used at rest.
    pub(crate) extra_ms: f64,
    pub(crate) written_kb: f64,
}

impl<'a> Bench<'a> {
    pub(crate) fn start(
        weft: &Path,
        network: &'a Network,
        options: &'a Options,
        interrupt: &'a Interrupt,
    ) -> anyhow::Result<Self> {
        let dir = directory(options.keep.as_deref())?;
        eprintln!("crowd: {} runs in {}", weft.display(), dir.path().display());
        let peers = network.peers.run(|| Peers::new(options))??;
        let peers = PeerThread::spawn(peers, &network.peers)?;
        let api = ApiServer::start(&network.peers, options)?;
        let weft = std::path::absolute(weft)?;
        Ok(Self {
            router: Router::start(&weft, dir.path(), &network.node, &api.kubeconfig(), options)?,
            started: Instant::now(),
            peers,
            api,
            pods: Vec::new(),
            network,
            options,
            interrupt,
            resting: 0.0,
            phase: "start".to_owned(),
            outcome: Outcome::default(),
            _dir: dir,
        })
    }

    /// Adds a row to the table.
    pub(crate) fn note(&mut self, row: &str, value: impl Into<f64>) {
        let row = format!("{}: {row}", self.phase);
        self.outcome.note(&row, value.into());
    }

    /// Makes the run fail at its end unless a condition holds.
    pub(crate) fn require(&mut self, holds: bool, failure: &str) {
        if !holds {
            let failure = format!("{}: {failure}", self.phase);
            eprintln!("  FAILED {failure}");
            self.outcome.failures.push(failure);
        }
    }

    pub(crate) fn usage(
        &mut self,
        action: impl FnOnce(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<Usage> {
        let written = |router: &Router| router.field("io", "write_bytes:");
        let (began, cpu_ms, bytes) = (
            Instant::now(),
            self.router.cpu_ms()?,
            written(&self.router)?,
        );
        action(self)?;
        let (seconds, cpu_ms) = (
            began.elapsed().as_secs_f64(),
            self.router.cpu_ms()? - cpu_ms,
        );
        Ok(Usage {
            seconds,
            cpu_ms,
            extra_ms: cpu_ms - self.resting * seconds,
            written_kb: (written(&self.router)? - bytes) / 1e3,
        })
    }

    /// Measures a number of events at a fixed interval.
    pub(crate) fn repeat(
        &mut self,
        times: u32,
        interval: Duration,
        mut event: impl FnMut(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<Usage> {
        self.usage(|bench| {
            let began = Instant::now();
            (1..=times).try_for_each(|done| {
                event(bench)?;
                bench.sleep((interval * done).saturating_sub(began.elapsed()))
            })
        })
    }

    /// Polls a condition. Returns false if it does not hold within the limit.
    pub(crate) fn until(
        &self,
        limit: Duration,
        interval: Duration,
        mut holds: impl FnMut() -> anyhow::Result<bool>,
    ) -> anyhow::Result<bool> {
        let began = Instant::now();
        while !holds()? {
            if began.elapsed() >= limit {
                return Ok(false);
            }
            self.sleep(interval)?;
        }
        Ok(true)
    }

    pub(crate) fn sleep(&self, duration: Duration) -> anyhow::Result<()> {
        Ok(self.interrupt.sleep(duration)?)
    }

    pub(crate) fn counts(&self) -> anyhow::Result<Counts> {
        self.peers.call(|peers| peers.counts)
    }

    /// Starts a pod of the next application on the router's node. Returns the duration of ADD.
    pub(crate) fn add_pod(&mut self) -> anyhow::Result<Duration> {
        let (app, netns) = (self.pods.len(), Namespace::create("pod")?);
        let (namespace, name) = (namespace(app), format!("own-{app}"));
        let pod = objects::pod(&name, app, self.options.router_name());
        self.api.store().add("pods", pod);
        let call = Call {
            program: &self.router.weft,
            verb: "ADD",
            container_id: &name,
            netns: &netns.name,
            args: &format!("IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name}"),
            plugins: None,
            config: &configuration::<&str>(&self.router.socket(), []),
        };
        let began = Instant::now();
        let output = self.network.node.run(|| call.run())??;
        let result: Value = serde_json::from_slice(&output.stdout)?;
        let address: Ipv4Net = serde_json::from_value(result["ips"][0]["address"].clone())?;
        self.pods.push((netns, address.addr()));
        Ok(began.elapsed())
    }
}

fn directory(keep: Option<&Path>) -> anyhow::Result<TempDir> {
    let parent = keep.unwrap_or(Path::new("/var/tmp"));
    fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))?;
    ensure!(
        statfs(parent)?.filesystem_type() != TMPFS_MAGIC,
        "{} is a tmpfs, where writes are not counted: name a directory on a disk with --keep",
        parent.display()
    );
    let mut builder = tempfile::Builder::new();
    builder.prefix("crowd-").disable_cleanup(keep.is_some());
    Ok(builder.tempdir_in(parent)?)
}
