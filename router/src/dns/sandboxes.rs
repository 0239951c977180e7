//! Keeps the DNS server and its rules inside each of Docker's containers in the network.
//!
//! Docker does not wait for the router. So a new sandbox is served as soon as it is mounted, before
//! its networks are known. If it gets no address in this network, the router leaves it again.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::future::pending;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hostnet::nft::Nft;
use hostnet::{NetNs, Resource};
use socket2::Socket;
use tokio::sync::watch;
use wire::Trouble;

use super::Directory;
use super::keeper::NamesTable;
use super::redirected::InContainers;
use super::resolver::Coverage;
use super::rules::{INSIDE, Lease, SandboxRules};
use super::sandbox::{self, MOUNTS, Sandbox};
use super::server::{Server, address_of, bind};
use super::service::Service;
use super::transport::Leases;
use crate::handover::{HeldSockets, Labelled, Supervisor};
use crate::reconcile::{Findings, Reconciler, changed, found};
use crate::rules::TableKind;
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::settings::{DockerChoice, Settings};
use crate::shared::Shared;
use crate::shared::readable::Readable;

/// A new sandbox may get its address during this time.
const STARTING: Duration = Duration::from_secs(5);
/// Time for the queries that have waited for this router on the host.
const QUEUED: Duration = Duration::from_secs(1);
/// The labels of the sockets begin with this.
const LABEL: &str = "sandbox";

/// Removes the rules of the router with this bridge from all containers.
///
/// # Errors
/// The kernel refuses.
pub fn withdraw(bridge: &str) -> anyhow::Result<()> {
    // A container may end meanwhile.
    for netns in sandbox::list()?.values().flat_map(|path| NetNs::open(path)) {
        Nft::open_in(&netns)?.apply(&TableKind::Names.deletion(bridge))?;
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

/// The task.
#[derive(Debug)]
pub(super) struct Sandboxes {
    directory: watch::Receiver<Arc<Directory>>,
    /// `None` while Docker does not have the network.
    mounts: Option<Readable<File>>,
    state: Shared<State>,
}

#[derive(Debug)]
struct State {
    handles: Handles,
    /// By the kernel's name of the namespace.
    entries: BTreeMap<String, Entry>,
    /// The names of the last run.
    names: Option<Arc<Directory>>,
    has_seen_any: bool,
}

#[derive(Debug)]
struct Entry {
    sandbox: Arc<Sandbox>,
    table: NamesTable<SandboxRules>,
    served: Option<Served>,
    /// Until when it is served without an address in the network.
    starting: Instant,
    /// The address for which the table is up to date.
    address: Option<IpAddr>,
    /// Whether it has started while no router ran.
    was_missed: bool,
}

#[derive(Debug)]
struct Served {
    rules: SandboxRules,
    leases: Arc<Leases>,
    /// Those of UDP and TCP.
    servers: [Server; 2],
}

impl Sandboxes {
    pub(super) fn new(handles: Handles) -> Self {
        Self {
            directory: handles.service.names.directory.subscribe(),
            mounts: None,
            state: Shared::new(State {
                handles,
                entries: BTreeMap::new(),
                names: None,
                has_seen_any: false,
            }),
        }
    }
}

impl Reconciler for Sandboxes {
    const NAME: &str = "the DNS server in Docker's containers";
    const PAUSE: Duration = Duration::from_millis(2);
    const WAITS: Duration = SLOW_COMMIT;

    async fn woken(&mut self) {
        let mounted = async {
            match &self.mounts {
                Some(mounts) => mounts.wait().await,
                None => pending().await,
            }
        };
        tokio::select! {
            () = mounted => {}
            () = changed(&mut self.directory) => {}
        }
    }

    async fn run(&mut self) -> Findings {
        let names = Arc::clone(&self.directory.borrow_and_update());
        match (names.docker.has_network, &self.mounts) {
            (false, None) => return Ok(Vec::new()),
            (false, Some(_)) => self.mounts = None,
            (true, None) => self.mounts = Some(Readable::new(File::open(MOUNTS)?)?),
            (true, Some(_)) => {}
        }
        let problem = self
            .state
            .blocking(move |state| state.update(&names))
            .await??;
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
    fn update(&mut self, names: &Arc<Directory>) -> io::Result<Option<String>> {
        let (handles, mounted) = (&self.handles, sandbox::list()?);
        let last = self.names.replace(Arc::clone(names));
        let has_changed = last.as_ref().is_none_or(|last| !Arc::ptr_eq(last, names));
        let is_on = names.docker.has_network && handles.settings.docker != DockerChoice::Off;
        let redirected = LazyCell::new(|| InContainers::new(names));
        let (mut before, mut error) = (std::mem::take(&mut self.entries), None);
        // The programs of new containers are about to start.
        let mut all: Vec<_> = mounted.iter().collect();
        all.sort_by_key(|(name, _)| before.contains_key(*name));
        for (name, path) in all {
            let entry = before
                .remove(name)
                .map_or_else(|| handles.enter(path, last.is_none()), Ok);
            let kept = entry.and_then(|entry| {
                let entry = self.entries.entry(name.clone()).or_insert(entry);
                entry.keep(handles, name, is_on, has_changed, |address| {
                    redirected.hashes(address)
                })
            });
            // Otherwise the container has ended.
            error = error.or_else(|| kept.err().filter(|_| is_mounted(name)));
        }
        self.entries.retain(|_, _| names.docker.has_network);
        self.has_seen_any |= !mounted.is_empty();
        handles.sockets.replace(LABEL, self.sockets());
        self.set_coverage(is_on && self.has_seen_any && error.is_none());

        let mut containers = names.docker.containers.iter();
        let has_members = containers.any(|one| one.has_started && one.own().is_some());
        Ok(match error {
            _ if !is_on => None,
            Some(error) => Some(explain(&error, &handles.settings)),
            None => (has_members && !self.has_seen_any).then(|| {
                "the router does not see their network namespaces. If it runs in a container, \
                mount /run/docker/netns there with the option rslave"
                    .to_owned()
            }),
        })
    }

    fn sockets(&self) -> Labelled {
        let served = self.entries.iter().flat_map(|(name, entry)| {
            let servers = entry.served.iter().flat_map(|served| &served.servers);
            labels(name).into_iter().zip(servers.map(Server::socket))
        });
        served.collect()
    }

    fn set_coverage(&self, is_complete: bool) {
        let was_missed = |entry: &Entry| entry.was_missed && entry.address.is_some();
        let mut coverage = self.handles.service.names.coverage.lock();
        *coverage = match *coverage {
            _ if !is_complete => Coverage::Partial,
            Coverage::Unknown if self.entries.values().any(was_missed) => {
                Coverage::CompleteFrom(Instant::now() + QUEUED)
            }
            Coverage::Unknown | Coverage::Partial => Coverage::CompleteFrom(Instant::now()),
            complete @ Coverage::CompleteFrom(_) => complete,
        };
    }
}

impl Handles {
    /// `is_older`: the sandbox was there before this router.
    fn enter(&self, path: &Path, is_older: bool) -> anyhow::Result<Entry> {
        let (sandbox, nft) = Sandbox::open(path, self.supervisor.clone(), self.settings.ranges)?;
        let mut table = NamesTable::new(&self.settings.bridge, nft);
        Ok(Entry {
            sandbox: Arc::new(sandbox),
            was_missed: is_older && !table.exists()?,
            table,
            served: None,
            starting: Instant::now() + if is_older { Duration::ZERO } else { STARTING },
            address: None,
        })
    }

    /// Listens with the last router's sockets, or on new ports.
    fn listen(&self, sandbox: &Arc<Sandbox>, name: &str) -> io::Result<Served> {
        let [udp, tcp, leases] = sandbox.sockets([Resource::Udp, Resource::Tcp, Resource::Udp])?;
        let bound = |new: Socket, is_tcp: bool| {
            // The loopback interface may still be down.
            new.set_freebind_v4(true)?;
            let held = self.sockets.get(&labels(name)[usize::from(is_tcp)]);
            held.map_or_else(|| bind(new, SocketAddr::new(INSIDE, 0), is_tcp), Ok)
        };
        let (udp, tcp) = (bound(udp, false)?, bound(tcp, true)?);
        let rules = SandboxRules {
            bridge: self.settings.bridge.clone(),
            domain: self.settings.network.domain(),
            udp: address_of(&udp)?.port(),
            tcp: address_of(&tcp)?.port(),
        };
        let leases = Arc::new(Leases::new(leases, rules.udp)?);
        let start =
            |socket| Server::start(&self.service, socket, &leases, Some(Arc::clone(sandbox)));
        let servers = [start(udp)?, start(tcp)?];
        Ok(Served {
            rules,
            leases,
            servers,
        })
    }
}

impl Entry {
    /// Starts, updates or removes the servers and the table. No rule leads to a stopped server.
    fn keep(
        &mut self,
        handles: &Handles,
        name: &str,
        is_on: bool,
        has_changed: bool,
        hashes: impl FnOnce(Option<IpAddr>) -> BTreeSet<u32>,
    ) -> anyhow::Result<()> {
        self.sandbox.read_addresses()?;
        let address = self.sandbox.address();
        let has_changed = std::mem::replace(&mut self.address, address) != address || has_changed;
        let is_wanted = is_on && (address.is_some() || Instant::now() < self.starting);
        self.served
            .take_if(|served| served.servers.iter().any(Server::has_ended));
        if is_wanted && self.served.is_none() {
            self.served = Some(handles.listen(&self.sandbox, name)?);
        }
        let served = self.served.as_ref().filter(|_| is_wanted);
        let rules = served.map(|served| served.rules.clone());
        let whole = |rules: &SandboxRules, all: &BTreeSet<_>| rules.table(all.iter().copied());
        self.table
            .keep(rules, has_changed, || hashes(address), whole)?;
        match served {
            Some(served) => served.leases.renew(Lease::Containers),
            None => self.served = None,
        }
        Ok(())
    }
}

fn labels(name: &str) -> [String; 2] {
    ["udp", "tcp"].map(|protocol| format!("{LABEL} {name} {protocol}"))
}

fn is_mounted(name: &str) -> bool {
    sandbox::list().is_ok_and(|all| all.contains_key(name))
}

fn explain(error: &anyhow::Error, settings: &Settings) -> String {
    match error.downcast_ref().map(io::Error::kind) {
        Some(io::ErrorKind::PermissionDenied) => format!(
            "weft may not enter their network namespaces. Install this release's unit, which has \
            CAP_SYS_ADMIN and RestrictNamespaces=net, and run: systemctl daemon-reload; systemctl \
            restart {}",
            settings.network.unit()
        ),
        _ => format!("cannot serve DNS inside a container: {error:#}"),
    }
}
