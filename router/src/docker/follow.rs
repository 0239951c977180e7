//! Follows Docker while it runs: keeps weft's network there, and its containers among the pods.

mod addresses;
mod members;
mod names;
mod network;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use wire::Trouble;

use super::api::{Docker, DockerError, SOCKET};
use super::state::DockerState;
use crate::conditions::Conditions;
use crate::dns::local::{LocalContainer, LocalDocker};
use crate::dns::rules::HostAskers;
use crate::driver::NodeHandle;
use crate::endpoints::Endpoints;
use crate::host::{Dockerd, Host};
use crate::reconcile::changes::Changes;
use crate::reconcile::files::FileWatch;
use crate::reconcile::liveness::{Loops, Ticker};
use crate::reconcile::{Source, Tasks};
use crate::rules::packet_rules::PacketRules;
use crate::settings::{DockerChoice, Settings};
use crate::shared::Shared;
use crate::state::StateDir;

/// Interval at which the router looks for Docker.
const SEARCH: Duration = Duration::from_millis(500);
/// Interval between readings without an event, and while something is expected.
const REFRESH: Duration = Duration::from_secs(5);
const SOON: Duration = Duration::from_millis(200);
/// Shortest interval between two readings.
const GATHER: Duration = Duration::from_millis(20);
/// A daemon that has closed its connections is stopping, and may need this long for its containers.
const STOPPING: Duration = Duration::from_secs(120);
/// Most daemons have stopped after this time.
const USUAL_STOP: Duration = Duration::from_secs(20);

/// What the task needs.
pub(crate) struct Handles {
    pub(crate) settings: Arc<Settings>,
    pub(crate) state: StateDir,
    pub(crate) conditions: Conditions,
    pub(crate) node: NodeHandle,
    pub(crate) host: Shared<Host>,
    pub(crate) rules: PacketRules,
    pub(crate) endpoints: Arc<Endpoints>,
    pub(crate) loops: Loops,
    /// Whether Docker runs and has yet to get its first network from this router.
    pub(crate) awaits_docker: Arc<AtomicBool>,
    /// For the DNS server.
    pub(crate) dns: watch::Sender<Arc<LocalDocker>>,
    /// The pods' MTU.
    pub(crate) mtu: u16,
    /// Whether the machine was no node before this start.
    pub(crate) is_new: bool,
}

/// The task's state.
struct Follower {
    handles: Handles,
    ticker: Ticker,
    stop_lock: Arc<tokio::sync::Mutex<()>>,
    state: DockerState,
    /// All containers; empty until Docker has listed them.
    containers: Vec<LocalContainer>,
    dockerd: Option<Dockerd>,
    presence: addresses::Presence,
    /// Whether Docker has refused to create the network at the last attempt.
    is_refused: bool,
    inspected: names::Inspected,
    /// A running container without a port, and since when.
    portless: Option<(String, Instant)>,
    /// The containers whose address from `--ip` this node does not have, and since when.
    unclaimed: BTreeMap<String, Instant>,
    /// The containers with a fixed address that have been announced.
    announced: BTreeSet<String>,
    /// Whether a container behind the gate is about to get its port. No event announces that, and it
    /// repeats an ARP request that the gate drops only after a second.
    awaits_port: bool,
}

/// Starts the task.
pub(crate) fn follow(tasks: &mut Tasks, handles: Handles, state: DockerState) {
    let follower = Follower {
        dockerd: (handles.settings.docker != DockerChoice::Off)
            .then(Dockerd::find)
            .flatten(),
        presence: addresses::Presence::new(handles.is_new),
        handles,
        ticker: watchdog::start(tasks),
        stop_lock: tasks.stop_lock(),
        state,
        containers: Vec::new(),
        is_refused: false,
        portless: None,
        unclaimed: BTreeMap::new(),
        announced: BTreeSet::new(),
        awaits_port: false,
        inspected: names::Inspected::default(),
    };
    follower.tell_dns();
    if follower.dockerd.is_some() {
        let awaits = follower.state.addresses.is_none();
        follower.handles.awaits_docker.store(awaits, Relaxed);
    }
    tasks.spawn(run(follower, tasks.changes.clone(), tasks.files.clone()));
}

async fn run(mut follower: Follower, changes: Changes, files: FileWatch) -> &'static str {
    let (socket, needs_process) = match &follower.handles.settings.docker {
        DockerChoice::Auto => (PathBuf::from(SOCKET), true),
        // The router may be in a container, and not see the host's processes.
        DockerChoice::Socket(socket) => (socket.clone(), false),
        DockerChoice::Off => {
            follower.ticker.rest();
            if let Err(error) = follower.retire().await {
                tracing::warn!(%error, "cannot release Docker's addresses");
            }
            return std::future::pending().await;
        }
    };
    let mut stopping: Option<(Dockerd, Instant)> = None;
    let mut has_containers = true;
    loop {
        follower.ticker.tick();
        let (path, begun) = (socket.clone(), tokio::time::Instant::now());
        let mut source = Source::Timer;
        if needs_process && !has_containers && !socket.exists() {
            source = files.watch(Source::Files, std::slice::from_ref(&socket));
        }
        // `/run` is in memory, so a host without Docker needs no thread for this.
        let found = match needs_process && !socket.exists() {
            true => None,
            false => {
                let find = move || path.exists().then(Dockerd::find);
                spawn_blocking(find).await.unwrap_or_default()
            }
        };
        follower.dockerd = found.flatten();
        if let Some(dockerd) = follower.dockerd {
            follower.handles.endpoints.set_dockerd(dockerd);
        }
        let is_stopping = stopping.is_some_and(|(last, since)| {
            follower.dockerd == Some(last) && since.elapsed() < STOPPING
        });
        if found.is_some() && (follower.dockerd.is_some() || !needs_process) && !is_stopping {
            // Docker starts containers before it answers, and gives them the addresses of ended ones.
            follower.forget_ended().await;
            follower.tell_dns();
            let Err((error, has_answered)) = follower.session(&socket).await;
            has_containers = true;
            let is_closed = matches!(error, DockerError::Closed(_));
            if is_closed {
                follower.containers.clear();
            }
            follower.tell_dns();
            stopping = follower
                .dockerd
                .filter(|_| is_closed && has_answered)
                .zip(Some(Instant::now()));
            if !is_closed || !needs_process {
                let message = format!(
                    "Docker on {}: {error}. See its log, or set --docker off",
                    socket.display()
                );
                follower
                    .handles
                    .conditions
                    .raise(Trouble::DockerApi, message);
            }
        } else if is_stopping && stopping.is_some_and(|(_, since)| since.elapsed() > USUAL_STOP) {
            let message = "Docker has closed its connections but has not ended, so its new containers are unknown. See its log";
            follower
                .handles
                .conditions
                .raise(Trouble::DockerApi, message.to_owned());
        } else {
            follower.without_docker(&socket, needs_process);
        }
        follower.handles.awaits_docker.store(false, Relaxed);
        has_containers = has_containers && follower.forget_ended().await;
        let source = found.map_or(source, |_| Source::Timer);
        let due = changes.due(source, &follower.handles.loops, SEARCH, begun);
        follower.ticker.idle(due).await;
    }
}

impl Follower {
    /// Follows one run of Docker. The error comes with whether Docker has answered at all.
    async fn session(&mut self, socket: &Path) -> Result<!, (DockerError, bool)> {
        // Events first, so that none is missed between them and the first reading.
        let opened = async {
            Ok((
                Docker::connect(socket).await?.events().await?,
                Docker::connect(socket).await?,
            ))
        };
        let (mut events, mut docker) = opened.await.map_err(|error| (error, false))?;
        self.handles.conditions.clear(Trouble::DockerApi);
        let mut blocks = self.handles.node.owners();
        let ended = |error| (error, true);
        loop {
            self.ticker.tick();
            let is_settled = self.update(&mut docker).await.map_err(ended)?;
            self.handles.awaits_docker.fetch_and(!is_settled, Relaxed);
            sleep(GATHER).await;
            let pause = match (is_settled, self.awaits_port) {
                (true, _) => REFRESH,
                (false, false) => SOON,
                (false, true) => Duration::ZERO,
            };
            tokio::select! {
                event = events.next() => event.map_err(ended)?,
                Ok(()) = blocks.changed() => {}
                () = sleep(pause) => {}
            }
            while let Some(event) = events.next().now_or_never() {
                event.map_err(ended)?;
            }
        }
    }

    /// Reads Docker's lists, and corrects what differs. Returns false if more is expected soon.
    async fn update(&mut self, docker: &mut Docker) -> Result<bool, DockerError> {
        let name = self.handles.settings.network.to_string();
        let result = async {
            let found = docker.network(&name).await?;
            let all = docker.containers().await?;
            let listed = all.iter().filter(|one| one.network_id(&name).is_some());
            let listed: Vec<_> = listed.cloned().collect();
            let own = found
                .as_ref()
                .filter(|found| found.is_of(&self.handles.settings.bridge));
            let has_all = self.follow_members(docker, own, &listed, &all).await?;
            anyhow::Ok(self.keep_network(docker, found.as_ref(), &listed).await? && has_all)
        };
        let error = match result.await {
            Ok(is_settled) => {
                self.handles.conditions.clear(Trouble::DockerNetwork);
                return Ok(is_settled);
            }
            Err(error) => error,
        };
        let message = format!("cannot keep the network {name} in Docker: {error:#}");
        match error.downcast() {
            Ok(lost @ (DockerError::Closed(_) | DockerError::Silent)) => Err(lost),
            _ => {
                self.handles
                    .conditions
                    .raise(Trouble::DockerNetwork, message);
                Ok(true)
            }
        }
    }

    /// With `--docker off`. Docker keeps its addresses until somebody removes its network.
    async fn retire(&mut self) -> anyhow::Result<()> {
        self.handles
            .endpoints
            .set_docker(Vec::new(), BTreeMap::new())
            .await;
        let settings = self.handles.settings.clone();
        let has_network = async || {
            spawn_blocking(Dockerd::find).await.ok()??;
            let mut docker = Docker::connect(Path::new(SOCKET)).await.ok()?;
            let found = docker.network(settings.network.as_str()).await.ok()?;
            Some(found.is_some_and(|found| found.is_of(&settings.bridge)))
        };
        let may_have_network = self.state.addresses.is_some() && !settings.kubernetes;
        while may_have_network && has_network().await != Some(false) {
            sleep(REFRESH).await;
        }
        self.note(None).await?;
        self.release().await
    }

    /// A Docker that does not run is no fault, unless the settings name it.
    fn without_docker(&self, socket: &Path, is_optional: bool) {
        let conditions = &self.handles.conditions;
        for trouble in [
            Trouble::DockerNetwork,
            Trouble::DockerOutdated,
            Trouble::DockerFull,
            Trouble::DockerAddress,
        ] {
            conditions.clear(trouble);
        }
        match is_optional {
            true => conditions.clear(Trouble::DockerApi),
            false => {
                let message = format!(
                    "Docker does not run on {}: start it, or correct --docker",
                    socket.display()
                );
                conditions.raise(Trouble::DockerApi, message);
            }
        }
    }

    fn tell_dns(&self) {
        let has_network = self.state.addresses.is_some();
        let host = match (self.dockerd, &self.handles.settings.docker) {
            (Some(dockerd), _) if has_network => dockerd
                .control_group()
                .map_or(HostAskers::All, HostAskers::ControlGroup),
            (None, DockerChoice::Socket(_)) if has_network => HostAskers::All,
            _ => HostAskers::Nobody,
        };
        let docker = LocalDocker {
            daemon: self.dockerd,
            has_network,
            host,
            containers: self.containers.clone(),
        };
        if **self.handles.dns.borrow() != docker {
            self.handles.dns.send_replace(Arc::new(docker));
        }
    }

    /// Stores the state if it differs from this.
    fn save(&mut self, state: DockerState) {
        if state != self.state {
            state.store(&self.handles.state);
            self.state = state;
        }
    }
}
