//! Keeps the DNS server and its rules inside each of Docker's containers in the network.
//!
//! Docker mounts a container's namespace before it starts the program. The router polls the mount
//! table and enters each new namespace at once, because its networks are not known yet. Under the
//! lease, a small table takes all queries until the container has an address in the network.
//! Without one, the router leaves once Docker has listed the container, or after 5 to 10 s. The
//! supervisor opens the sockets, since only it has `CAP_SYS_ADMIN`.
//!
//! Docker's snap has its own mount namespace, so the router also polls the mount table of
//! `dockerd`. The supervisor opens the namespaces in that table through `/proc/PID/root`, which
//! needs `CAP_SYS_PTRACE`.

mod arrivals;
mod entry;
mod mounts;

use std::cell::LazyCell;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use hostnet::NetNs;
use hostnet::nft::Nft;
use tokio::sync::watch;
use wire::Trouble;

use super::Directory;
use super::redirected::InContainers;
use super::resolver::Coverage;
use super::service::Service;
use crate::handover::{HeldSockets, Supervisor};
use crate::host::Dockerd;
use crate::reconcile::{Findings, Reconciler, Source, changed, found};
use crate::rules::TableKind;
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::settings::{DockerChoice, Settings};
use crate::shared::Shared;
use arrivals::{Arrivals, Entered};
use mounts::Mounts;

/// Time for the queries that have waited for this router on the host.
const QUEUED: Duration = Duration::from_secs(1);

/// Removes the rules of the router with this bridge from all containers.
///
/// # Errors
/// The kernel refuses.
pub fn withdraw(bridge: &str) -> anyhow::Result<()> {
    // A container may end meanwhile. If this process may not enter it, neither has the router.
    let all = Mounts::open(Dockerd::find())?
        .sandboxes()?
        .into_values()
        .flat_map(|path| NetNs::open(&path));
    for mut nft in all.flat_map(|netns| Nft::open_in(&netns)) {
        nft.apply(&TableKind::Names.deletion(bridge))?;
    }
    Ok(())
}

/// What the task needs.
#[derive(Debug)]
pub(super) struct Handles {
    pub(super) settings: Arc<Settings>,
    pub(super) service: Arc<Service>,
    pub(super) supervisor: Option<Supervisor>,
    pub(super) sockets: HeldSockets,
}

impl Handles {
    fn is_on(&self) -> bool {
        let has_network = self.service.names.directory().docker.has_network;
        has_network && self.settings.docker != DockerChoice::Off
    }

    fn daemon(&self) -> Option<Dockerd> {
        let latest = self.service.names.directory().docker.daemon;
        latest.filter(Dockerd::is_running)
    }

    /// The cause and the remedy; `None` if the container has ended.
    fn explain(&self, name: &str, error: &anyhow::Error) -> Option<String> {
        let mounted = Mounts::open(self.daemon()).and_then(|mut mounts| mounts.sandboxes());
        if mounted.is_ok_and(|mounted| !mounted.contains_key(name)) {
            return None;
        }
        Some(match error.downcast_ref().map(io::Error::kind) {
            Some(io::ErrorKind::PermissionDenied) => format!(
                "weft may not enter their network namespaces. Install this release's unit, which \
                has CAP_SYS_ADMIN, CAP_SYS_PTRACE and RestrictNamespaces=net, and run: \
                systemctl daemon-reload; systemctl restart {}",
                self.settings.network.unit()
            ),
            _ => format!(
                "cannot serve DNS in {name}: {error:#}. Restart its container (see lsns -t net)"
            ),
        })
    }
}

/// The task. It follows the names, which takes long in a large network.
#[derive(Debug)]
pub(super) struct Sandboxes {
    directory: watch::Receiver<Arc<Directory>>,
    /// `None` until Docker has the network.
    arrivals: Option<Arrivals>,
    state: Shared<State>,
}

#[derive(Debug)]
struct State {
    handles: Arc<Handles>,
    /// The sandboxes of the last run. Closing one is slow, so this task keeps the last reference.
    entered: Entered,
    names: Arc<Directory>,
    has_seen_any: bool,
}

impl Sandboxes {
    pub(super) fn new(handles: Handles) -> Self {
        Self {
            directory: handles.service.names.directory.subscribe(),
            arrivals: None,
            state: Shared::new(State {
                handles: Arc::new(handles),
                entered: Entered::default(),
                names: Arc::default(),
                has_seen_any: false,
            }),
        }
    }
}

impl Drop for Sandboxes {
    /// Leaves all further queries to the next router.
    fn drop(&mut self) {
        for entry in self.state.lock().entered.entries.values() {
            entry.lock().stop();
        }
    }
}

impl Reconciler for Sandboxes {
    const NAME: &str = "the DNS server in Docker's containers";
    const PAUSE: Duration = Duration::from_millis(5);
    const WAITS: Duration = SLOW_COMMIT;
    const SOURCE: Source = Source::Network;

    fn may_rest(&self) -> bool {
        self.arrivals.is_none()
    }

    async fn woken(&mut self) {
        let Some(arrivals) = &mut self.arrivals else {
            return changed(&mut self.directory).await;
        };
        tokio::select! {
            () = changed(&mut arrivals.entered) => {}
            () = changed(&mut self.directory) => {}
        }
    }

    async fn run(&mut self) -> Findings {
        let names = Arc::clone(&self.directory.borrow_and_update());
        let arrivals = match &mut self.arrivals {
            Some(arrivals) => arrivals,
            None if !names.docker.has_network => return Ok(Vec::new()),
            none => none.insert(
                self.state
                    .blocking(|state| Arrivals::start(&state.handles))
                    .await??,
            ),
        };
        arrivals.follow_daemon().context("open the mount table")?;
        let entered = arrivals.entered.borrow_and_update().clone();
        let problem = self
            .state
            .blocking(move |state| state.update(entered, &names))
            .await?;
        let message = problem.map(|problem| {
            format!(
                "Docker's containers get only unique names from other hosts, and may get another \
                project's container on this one: {problem}"
            )
        });
        Ok(found([(Trouble::NamesInexact, message)]))
    }
}

impl State {
    /// Returns why a container is not served, with the remedy.
    fn update(&mut self, entered: Entered, names: &Arc<Directory>) -> Option<String> {
        let (handles, mut problem) = (&self.handles, entered.problem.clone());
        let has_changed = !Arc::ptr_eq(&self.names, names);
        let redirected = LazyCell::new(|| InContainers::new(names));
        for (name, entry) in &entered.entries {
            let kept = entry
                .lock()
                .keep(handles, has_changed, |address| redirected.hashes(address));
            problem = problem.or_else(|| handles.explain(name, &kept.err()?));
        }
        let sockets = entered
            .entries
            .values()
            .flat_map(|entry| entry.lock().sockets());
        handles.sockets.replace(entry::LABEL, sockets.collect());
        self.has_seen_any |= !entered.entries.is_empty();
        (self.entered, self.names) = (entered, Arc::clone(names));
        self.set_coverage(handles.is_on() && self.has_seen_any && problem.is_none());

        let mut containers = names.docker.containers.iter();
        if !self.has_seen_any && containers.any(|one| one.has_started && one.own().is_some()) {
            let remedy = match names.docker.daemon {
                Some(_) => "See the router's log, or restart the containers",
                None => {
                    "If it runs in a container, mount /run/docker/netns there with the option rslave"
                }
            };
            problem.get_or_insert_with(|| {
                format!("the router does not see their network namespaces. {remedy}")
            });
        }
        problem.filter(|_| handles.is_on())
    }

    fn set_coverage(&self, is_complete: bool) {
        let mut entries = self.entered.entries.values();
        let mut coverage = self.handles.service.names.coverage.lock();
        *coverage = match *coverage {
            _ if !is_complete => Coverage::Partial,
            Coverage::Unknown if entries.any(|entry| entry.lock().was_missed()) => {
                Coverage::CompleteFrom(Instant::now() + QUEUED)
            }
            Coverage::Unknown | Coverage::Partial => Coverage::CompleteFrom(Instant::now()),
            complete @ Coverage::CompleteFrom(_) => complete,
        };
    }
}
