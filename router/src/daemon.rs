//! `weft run`: startup order, background tasks and shutdown.
//!
//! All checks run before anything is changed, and a failed start undoes its changes. Pods on the
//! bridge, addresses and the identity outlive the router, and the next run adopts them (I7).

mod addresses;
mod connectivity;
mod conntrack;
mod dns;
mod docker;
mod forwarding;
mod groups;
mod ipv6;
mod kernel_path;
mod kubernetes;
mod mesh_config;
mod names;
mod password;
mod periodic;
mod plugin;
mod policies;
mod range;
mod resources;
mod secret;
mod servers;
mod sessions;
mod shutdown;
mod signals;
mod snapshots;
mod start;
mod state_disk;
mod supervisor;
mod survey;
mod traffic;
mod underlay;
mod upkeep;

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use hostnet::Netlink;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::sleep;
use wire::Trouble;
use zeroize::Zeroizing;

use crate::api::Api;
use crate::endpoints::{identify_pods, keep_gateway};
use crate::host::Host;
use crate::host::preflight;
use crate::policies::enforcement::follow_denied;
use crate::settings::{self, Settings};
use crate::shared::Shared;
use crate::state::durable;
use crate::state::identity::Identity;
use crate::state::lock::{Lock, LockError};
use crate::status::conditions::Conditions;
pub use kubernetes::report_failed_start;
use password::StartPasswords;
use resources::{Listeners, Resources, api_socket, remove_socket};
use shutdown::shut_down;
use signals::Signals;
pub use signals::Stop;
use start::{Started, start};
pub use supervisor::{CRASHED, Crash, LastError, RESTARTS, Role, supervise};

/// Threads of the control plane. The data path has its own.
const CONTROL_THREADS: usize = 2;
/// Time limit for each answer from another machine during the start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for the last router to end, if its supervisor was just killed.
const LAST_GONE: Duration = Duration::from_secs(1);
/// A disk that takes longer hangs.
const DISK_PATIENCE: Duration = Duration::from_secs(5);
/// How long a crash is shown.
const CRASH_SHOWN: Duration = Duration::from_secs(600);

/// Why the router ended.
#[derive(Debug)]
pub enum Failure {
    /// A setting or the machine prevents the start.
    Start(anyhow::Error),
    /// The router has to start again: the cluster has got or lost its password, or the TAP is gone.
    Restart,
    /// A part of the running router failed.
    Crash(anyhow::Error),
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::Start(error)
    }
}

/// Runs the router until it is told to stop. `password` comes from the environment. `crash` is that
/// of the router before this one.
///
/// # Errors
/// A setting is invalid, the start failed, or a part of the router failed for good.
pub fn run(
    mut settings: Settings,
    password: Option<Zeroizing<String>>,
    stop: Stop,
    crash: Option<Crash>,
) -> Result<(), Failure> {
    hostnet::memory::keep_heaps_small();
    check_machine(&settings)?;
    ipv6::fit_ranges(&mut settings).context("read the addresses of the bridge")?;
    let passwords = StartPasswords::find(&settings, password)?;
    settings.check_password(passwords.are_expected())?;
    // The cluster's password alone does not encrypt pods' frames.
    if passwords.of_cluster && settings.trusted_subnets.is_empty() {
        settings.encryption.get_or_insert(false);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(CONTROL_THREADS)
        .thread_name("control")
        .enable_all()
        .build()
        .context("start the control plane's threads")?;
    let result = runtime.block_on(serve(Arc::new(settings), passwords, stop, crash));
    // A pending name lookup cannot be interrupted.
    runtime.shutdown_background();
    result
}

/// Checks the machine. If the last router still uses it, waits a moment.
fn check_machine(settings: &Settings) -> anyhow::Result<()> {
    let (_checked, unchecked) = mpsc::channel::<()>();
    let dir = settings.state_dir.clone();
    std::thread::spawn(move || {
        // The identity is there, so the router can only wait.
        if unchecked.recv_timeout(DISK_PATIENCE) == Err(RecvTimeoutError::Timeout) {
            tracing::error!(dir = %dir.display(), "the disk of the state directory hangs: waiting for it");
        }
    });
    let end = Instant::now() + LAST_GONE;
    loop {
        let lock = Lock::of_state(&settings.state_dir);
        let is_free = !matches!(lock, Err(LockError::Held { .. }));
        drop(lock);
        let checked = preflight::check(settings);
        if (is_free && checked.is_ok()) || Instant::now() > end {
            return Ok(checked?);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

async fn serve(
    settings: Arc<Settings>,
    passwords: StartPasswords,
    stop: Stop,
    crash: Option<Crash>,
) -> Result<(), Failure> {
    let mut signals = Signals::install(&stop)?;
    let resources = Resources::acquire(&settings)?;
    let identity = &resources.identity;
    let host = Shared::new(Host::open(&settings, identity.id)?);
    let started = tokio::select! {
        started = start(&settings, identity, passwords, &host) => started.map(Some),
        reason = signals.next() => {
            tracing::info!(reason, "stopping during startup");
            Ok(None)
        }
    };
    let result = match started {
        Ok(Some(started)) => {
            run_parts(
                started,
                resources.listeners,
                identity.clone(),
                &mut signals,
                crash,
            )
            .await
        }
        stopped => {
            if let Err(error) = host.lock().undo() {
                tracing::warn!(error = format!("{error:#}"), "cannot remove the bridge");
            }
            stopped.map(drop).map_err(Failure::Start)
        }
    };
    remove_socket(&settings.socket);
    result
}

/// Runs the tasks and servers until a signal arrives or one of them fails, and stops all parts.
async fn run_parts(
    started: Started,
    listeners: Listeners,
    identity: Identity,
    signals: &mut Signals,
    crash: Option<Crash>,
) -> Result<(), Failure> {
    let parts = started.parts;
    let kernel_path = kernel_path::adopt(&parts, started.kernel_paths).await?;
    let share = crate::rules::DockerShare::of(started.docker.addresses);
    parts.rules.set_docker(share).await;
    parts.rules.restore().await;
    forwarding::keep(&parts).await;

    let (mut tasks, mut servers) = (JoinSet::new(), JoinSet::new());
    tasks.spawn(periodic::run(parts.clone()));
    tasks.spawn(keep_gateway(Arc::clone(&parts.endpoints)));
    tasks.spawn(names::follow_vteps(
        Arc::clone(&parts.settings),
        parts.node.clone(),
    ));
    tasks.spawn(addresses::follow_blocks(parts.clone()));
    tasks.spawn(groups::pass_on(parts.node.clone(), started.group_messages));
    tasks.spawn(underlay::follow(parts.clone(), started.underlay));
    tasks.spawn(policies::follow(parts.clone()));
    tasks.spawn(follow_denied(parts.enforcement.clone()));
    tasks.spawn(show_crash(parts.conditions.clone(), crash));
    tasks.spawn(state_disk::watch(parts.clone(), identity));
    // From here on frames are forwarded, even while the address store is still opening.
    if let Err(error) = started.opening.finish().await {
        let disk = durable::probe(&parts.settings.state_dir);
        if !disk.is_err_and(|error| durable::is_of_disk(&error)) {
            shut_down(&parts, servers, tasks).await;
            return Err(Failure::Start(error));
        }
        // The node tries to open it again until it can.
        tracing::error!(
            error = format!("{error:#}"),
            "no addresses for new pods until the disk is well"
        );
    }
    state_disk::report_damaged(&parts);
    // Before the API answers: the next request may ask for one of these addresses.
    parts.endpoints.release_pending().await;
    addresses::release_ended(&parts).await;

    let api = Arc::new(Api::new(parts.clone()));
    let cluster = started.cluster;
    tasks.spawn(identify_pods(
        Arc::clone(&parts.endpoints),
        cluster.clone(),
        parts.conditions.clone(),
    ));
    tasks.spawn(password::follow(
        parts.clone(),
        started.passwords,
        started.keys,
        cluster.clone(),
    ));
    tasks.spawn(connectivity::take_part(
        Arc::clone(&api),
        started.test_events,
        kernel_path,
    ));
    tasks.spawn(survey::take_part(Arc::clone(&api), started.survey_events));
    tasks.spawn(snapshots::follow(parts.clone()));
    if !parts.settings.kubernetes {
        let (askers, follower) = docker::follow(parts.clone(), started.docker);
        tasks.spawn(follower);
        tasks.spawn(dns::follow(parts.clone(), askers));
        tasks.spawn(plugin::keep_podman(Arc::clone(&parts.settings)));
    }
    if let Some(dirs) = parts.settings.cni_dirs.clone() {
        tasks.spawn(plugin::keep(Arc::clone(&api), dirs));
    }
    if let Some(cluster) = cluster {
        tasks.spawn(kubernetes::follow(Arc::clone(&api), cluster));
    }
    let (closing, closed) = watch::channel(false);
    let socket = api_socket(parts.settings.socket.clone(), listeners.api);
    let served = Arc::clone(&api);
    servers.spawn(async move { servers::serve_api(served, socket.await, closed).await });
    servers::serve_metrics(&mut tasks, &api, listeners.metrics, listeners.health);
    range::check(&parts).await;
    ipv6::check(&parts).await;
    upkeep::check_services(&parts);
    if let Err(error) = settings::keep(&parts.settings) {
        tracing::warn!(%error, "cannot keep a copy of the settings");
    }
    tracing::info!(
        name = %parts.settings.name, id = %parts.facts.id, bridge = parts.settings.bridge,
        version = env!("CARGO_PKG_VERSION"),
        "router started"
    );

    let failed = tokio::select! {
        reason = signals.next() => {
            tracing::info!(reason, "stopping");
            None
        }
        Some(ended) = tasks.join_next() => Some(unexpected(ended, &parts.settings.tap)),
        Some(ended) = servers.join_next() => Some(unexpected(ended, &parts.settings.tap)),
    };
    let _ = closing.send(true);
    shut_down(&parts, servers, tasks).await;
    failed.map_or(Ok(()), Err)
}

/// Shows for a while that the router before this one crashed.
async fn show_crash(conditions: Conditions, crash: Option<Crash>) -> &'static str {
    if let Some(Crash { count, cause }) = crash {
        let message = format!(
            "the router has crashed ({count} times since it was started) and started again by itself: \
            {cause}. Please report it, with the router's log"
        );
        conditions.raise(Trouble::RouterCrashed, message);
        sleep(CRASH_SHOWN).await;
        conditions.clear(Trouble::RouterCrashed);
    }
    std::future::pending().await
}

/// Why a background task ended.
fn unexpected(ended: Result<&'static str, JoinError>, tap: &str) -> Failure {
    let tap_is_gone = || {
        let found = Netlink::open().and_then(|mut netlink| netlink.link(tap));
        found.is_ok_and(|found| found.is_none())
    };
    match ended {
        Ok(periodic::DATA_PATH) if tap_is_gone() => {
            tracing::error!(tap, "another program has deleted the TAP: starting again");
            Failure::Restart
        }
        Ok(secret::RESTART) => Failure::Restart,
        Ok(name) => Failure::Crash(anyhow::anyhow!("{name} ended unexpectedly")),
        Err(error) => Failure::Crash(anyhow::anyhow!("a task failed: {error}")),
    }
}
