//! `weft run`: startup order, background tasks and shutdown.
//!
//! All checks run before anything is changed, and a failed start undoes its changes. Pods on the
//! bridge, addresses and the identity outlive the router, and the next run adopts them (I7).

mod resources;
mod servers;
mod shutdown;
mod signals;
mod start;
mod tasks;
mod trial;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use hostnet::Netlink;
use hostnet::errors::ResultExt as _;
use node::timing::INHERITED_KEY_TIMEOUT;
use tokio::sync::watch;
use tokio::task::JoinSet;
use zeroize::Zeroizing;

use crate::driver::forwarder::Forwarder;
use crate::endpoints::ipv6::fit_ranges;
use crate::handover::{self, HeldSockets, Kit, Supervisor};
use crate::host::Host;
use crate::host::preflight;
use crate::kubernetes::range_choice;
pub use crate::kubernetes::report_failed_start;
use crate::password::follow::StartPasswords;
use crate::policies::published;
use crate::reconcile::{Ended, Tasks};
use crate::settings::{self, PodsToNodes, Settings};
use crate::shared::Shared;
use crate::state::lock::{Lock, LockError};
use crate::state::{self, Defaults, StateDir, durable};
use crate::supervisor::{Predecessor, RESTARTS, Supervised};
use resources::{Listeners, Resources, api_socket, blocks_listener, remove_socket};
use shutdown::{hand_over, shut_down, stop_at_last, wind_down};
pub use signals::Stop;
use signals::{Signalled, Signals};
use start::{OtherOwner, Router, Started, Succession, start};

/// Threads of the control plane. The data path has its own.
const CONTROL_THREADS: usize = 2;
/// Time limit for the last router to end, if its supervisor was just killed.
const LAST_GONE: Duration = Duration::from_secs(1);
/// The same if it is known to end.
const HANDED_OVER: Duration = Duration::from_secs(10);

/// Why the router ended.
#[derive(Debug)]
pub enum Failure {
    /// A setting or the machine prevents the start.
    Start(anyhow::Error),
    /// The router has to start again: it was told so, the cluster has got or lost its password,
    /// the MTU or the range changes, or the TAP is gone.
    Restart,
    /// A part of the running router failed.
    Crash(anyhow::Error),
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::Start(error)
    }
}

/// Runs the router until it is told to stop. `password` comes from the environment.
///
/// # Errors
/// A setting is invalid, the start failed, or a part of the router failed for good.
pub fn run(
    settings: Settings,
    password: Option<Zeroizing<String>>,
    stop: Stop,
    mut supervised: Option<Supervised>,
) -> Result<(), Failure> {
    hostnet::memory::keep_heaps_small();
    hostnet::sysctl::stay_in_namespace();
    let signals = supervised.as_mut().and_then(|of| of.signals.take());
    let predecessor = supervised.as_mut().and_then(|of| of.predecessor.take());
    let sockets = supervised.as_mut().map(|of| {
        let is_wanted = |socket: &_| !blocks_listener(&settings, socket);
        HeldSockets::resume(of.supervisor.clone(), of.sockets.take(), is_wanted)
    });
    let (supervisor, kit) = supervised.map(|of| (of.supervisor, of.kit)).unzip();
    let mut succession = Succession {
        terms: handover::terms(&settings, password.as_deref().map(String::as_str)),
        forwarder: Forwarder::default(),
        supervisor: supervisor.clone(),
        predecessor,
        sockets: sockets.unwrap_or_default(),
        signals: signals.map(signals::relay).transpose()?,
        resumed: None,
    };
    let (forwarder, mut patience) = (succession.forwarder.clone(), LAST_GONE);
    if let Some((kit, supervisor)) = kit.filter(|kit| !kit.is_empty()).zip(supervisor.as_ref()) {
        patience = HANDED_OVER;
        match forwarder.resume(&settings, &succession.terms, kit) {
            Ok(running) => {
                tracing::info!("forwarding with the links of the last router");
                if let Some(kit) = running.kit.clone().filter(|_| running.owner.has_password) {
                    std::thread::spawn(move || end_at_restore(&kit));
                }
                succession.resumed = Some(running);
            }
            Err(reason) => {
                let reason = format!("{reason:#}");
                tracing::warn!(reason, "no handover from the last router");
                supervisor.release();
            }
        }
    }
    let crash = supervisor.as_ref().map(Supervisor::await_last);
    let crash = crash.filter(|message| !message.is_empty());
    let result = check_machine(&settings, succession.resumed.is_some(), patience)
        .map_err(Failure::Start)
        .and_then(|()| run_checked(settings, password, stop, (succession, crash)));
    // Last of all, because frames wait from here on.
    stop_at_last(forwarder);
    if let (Err(Failure::Start(_)), Some(supervisor)) = (&result, supervisor) {
        supervisor.fail();
    }
    result
}

/// Workers seal with inherited keys before the task that checks for snapshots runs. The next router
/// refuses these keys.
fn end_at_restore(kit: &Kit) {
    if let Some(sign) = kit.await_restore(INHERITED_KEY_TIMEOUT) {
        tracing::warn!(
            sign,
            "this machine may have been restored from a snapshot: starting again"
        );
        std::process::exit(RESTARTS.into());
    }
}

fn run_checked(
    mut settings: Settings,
    password: Option<Zeroizing<String>>,
    stop: Stop,
    last: (Succession, Option<String>),
) -> Result<(), Failure> {
    let passwords = StartPasswords::find(&settings, password)?;
    settings.check_password(passwords.are_expected())?;
    // The cluster's password alone does not encrypt pods' frames in a private network.
    if passwords.of_cluster && settings.trusted_subnets.is_empty() && settings.encryption.is_none()
    {
        settings.encryption = Some(false);
        settings.encrypts_public = Defaults::load(&settings.state_dir).encrypts_public;
    }
    published::adopt(&mut settings);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(CONTROL_THREADS)
        .thread_name("control")
        .enable_all()
        .build()
        .context("start the control plane's threads")?;
    let result = runtime.block_on(serve(settings, passwords, stop, last));
    // A pending name lookup cannot be interrupted.
    runtime.shutdown_background();
    result
}

/// Checks the machine. If the last router still uses it, waits a moment.
fn check_machine(settings: &Settings, has_udp: bool, patience: Duration) -> anyhow::Result<()> {
    let (_checked, unchecked) = mpsc::channel::<()>();
    let dir = settings.state_dir.clone();
    std::thread::spawn(move || {
        // The identity is there, so the router can only wait.
        if unchecked.recv_timeout(state::PATIENCE) == Err(RecvTimeoutError::Timeout) {
            tracing::error!(dir = %dir.display(), "the disk of the state directory hangs: waiting for it");
        }
    });
    let mut end = Instant::now() + patience;
    loop {
        let lock = Lock::of_state(&settings.state_dir);
        let is_free = !matches!(lock, Err(LockError::Held { .. }));
        drop(lock);
        if is_free {
            // Its ports close at about the same time as its lock.
            end = end.min(Instant::now() + LAST_GONE);
        }
        let checked = preflight::check(settings, has_udp);
        if (is_free && checked.is_ok()) || Instant::now() > end {
            return Ok(checked?);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

async fn serve(
    mut settings: Settings,
    passwords: StartPasswords,
    stop: Stop,
    (mut succession, crash): (Succession, Option<String>),
) -> Result<(), Failure> {
    let mut signals = Signals::install(&stop, succession.signals.take())?;
    if settings.is_range_open {
        range_choice::choose(&mut settings).await?;
        handover::set_range(&mut succession.terms, settings.ranges);
    }
    fit_ranges(&mut settings).context("read the addresses of the bridge")?;
    let defaults = choose_pods_to_nodes(&mut settings, passwords.are_expected());
    let (state, settings) = (StateDir::new(&settings.state_dir), Arc::new(settings));
    let predecessor = succession.predecessor.take();
    trial::defer_files(&state, predecessor.is_some());
    let resources = Resources::acquire(&settings, &state, defaults)?;
    // A new identity should be on disk before peers see it.
    state
        .flush(durable::START_PATIENCE)
        .await
        .ignore("a condition reports the error");
    let identity = &resources.identity;
    let host = Shared::new(Host::open(&settings, identity.id)?);
    let supervisor = succession.supervisor.clone();
    let started = tokio::select! {
        started = start(&settings, &state, identity, passwords, &host, succession) => {
            started.map_err(|error| match error.downcast() {
                Ok(reason @ OtherOwner) => {
                    tracing::warn!(%reason, "no handover from the last router");
                    supervisor.inspect(Supervisor::release);
                    Err(Failure::Restart)
                }
                Err(error) => Err(Failure::Start(error)),
            })
        }
        signalled = signals.next(None) => Err(match signalled {
            Signalled::Stop(reason) => {
                tracing::info!(reason, "stopping during startup");
                Ok(())
            }
            Signalled::HandOver => Err(Failure::Restart),
        }),
    };
    let result = match started {
        Ok((router, started)) => {
            run_tasks(
                &router,
                started,
                resources.listeners,
                &mut signals,
                crash,
                predecessor,
            )
            .await
        }
        Err(stopped) => {
            if let Err(error) = host.lock().undo() {
                tracing::warn!(error = format!("{error:#}"), "cannot remove the bridge");
            }
            stopped
        }
    };
    if result.is_ok() {
        let remove = |dir: &Path| fs::remove_file(handover::socket_path(dir));
        durable::unless_hanging(&settings.state_dir, remove)
            .ignore("nobody listens on it, and the next router replaces it");
    }
    // A socket that is left tells commands to wait for the next router.
    if matches!(result, Ok(()) | Err(Failure::Start(_))) {
        remove_socket(&settings.socket);
    }
    if let Err(error) = state.flush(state::PATIENCE).await {
        tracing::warn!(%error, "cannot write to the state directory");
    }
    result
}

/// With encryption, pods reach other nodes over the overlay. Returns the defaults that apply.
fn choose_pods_to_nodes(settings: &mut Settings, has_password: bool) -> Defaults {
    let mut defaults = Defaults::load(&settings.state_dir);
    let encrypts = has_password && settings.encryption != Some(false);
    defaults.encrypts_to_nodes |= !encrypts;
    if encrypts && defaults.encrypts_to_nodes && settings.pods_to_nodes == PodsToNodes::Auto {
        settings.pods_to_nodes = PodsToNodes::Encrypted;
    }
    defaults
}

/// Runs the tasks and servers until a signal arrives or one of them fails, and stops all parts.
async fn run_tasks(
    router: &Router,
    started: Started,
    listeners: Listeners,
    signals: &mut Signals,
    crash: Option<String>,
    predecessor: Option<Predecessor>,
) -> Result<(), Failure> {
    let settings = &router.base.settings;
    let mut tasks = Tasks::new(router.base.conditions.clone(), router.base.loops.clone());
    let mut servers = JoinSet::new();
    let api = match tasks::start(&mut tasks, router, started, crash).await {
        Ok(api) => api,
        Err(error) => {
            wind_down(router, servers, tasks).await;
            shut_down(router).await;
            return Err(Failure::Start(error));
        }
    };
    servers::serve_metrics(
        &mut tasks,
        settings,
        &api.reporter,
        listeners.metrics,
        listeners.health,
    );
    if let Some((predecessor, supervisor)) = predecessor.zip(router.supervisor.clone()) {
        let (reporter, state) = (Arc::clone(&api.reporter), router.base.state.clone());
        reporter.is_on_trial.store(true, Relaxed);
        tasks.spawn(trial::watch(predecessor, supervisor, reporter, state));
    }
    let names = api.names.clone();
    let (closing, closed) = watch::channel(false);
    let socket = api_socket(settings.socket.clone(), listeners.api);
    servers.spawn(async move { servers::serve_api(Arc::new(api), socket.await, closed).await });
    settings::keep(settings, &router.base.state);
    let ranges = Vec::from_iter(settings.ranges.networks());
    crate::host::unreachable::follow(&settings.bridge, &ranges)
        .or_warn("cannot follow a change of the range");
    if let Some(supervisor) = &router.supervisor {
        supervisor.listen(&settings.state_dir);
    }
    tracing::info!(
        name = %settings.name, id = %router.facts.id, bridge = settings.bridge,
        version = env!("CARGO_PKG_VERSION"),
        "router started"
    );

    let (result, hands_over) = tokio::select! {
        signalled = signals.next(Some(&router.base.conditions)) => match signalled {
            Signalled::Stop(reason) => {
                tracing::info!(reason, "stopping");
                (Ok(()), false)
            }
            Signalled::HandOver => {
                tracing::info!("handing over to the next router");
                (Err(Failure::Restart), true)
            }
        },
        ended = tasks.ended() => unexpected(ended, &settings.tap),
        Some(ended) = servers.join_next() => {
            let ended = ended.map_or_else(|error| Ended::Failed(error.to_string()), Ended::Part);
            unexpected(ended, &settings.tap)
        }
    };
    if hands_over {
        names.hand_over();
    }
    closing.send(true).ignore("the API's server may have ended");
    wind_down(router, servers, tasks).await;
    names.finish().await;
    match router.notes.as_ref().filter(|_| hands_over) {
        Some(notes) => hand_over(router, notes).await,
        None => shut_down(router).await,
    }
    result
}

/// What the end of a background task means, and whether the next router can use this data path.
fn unexpected(ended: Ended, tap: &str) -> (Result<(), Failure>, bool) {
    let tap_is_gone = || {
        let found = Netlink::open().and_then(|mut netlink| netlink.link(tap));
        found.is_ok_and(|found| found.is_none())
    };
    match ended {
        Ended::DataPath if tap_is_gone() => {
            tracing::error!(tap, "another program has deleted the TAP: starting again");
            (Err(Failure::Restart), false)
        }
        Ended::Mtu | Ended::Policies => (Err(Failure::Restart), true),
        Ended::Password | Ended::Range | Ended::Interface => (Err(Failure::Restart), false),
        ended => (Err(Failure::Crash(ended.into())), true),
    }
}
