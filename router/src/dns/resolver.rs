//! Decides what a query means to its client. An unknown client gets only names that are unique.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use control::{Asker, Lookup};
use hostnet::errors::ResultExt as _;
use ipnet::IpNet;
use tokio::sync::watch;
use wire::Trouble;

use super::conflicts::SHOWN;
use super::local::LocalDocker;
use super::threads::Threads;
use super::{Directory, View};
use crate::reconcile::Finding;
use crate::shared::Shared;

/// Time limit for learning about a container that has just started. Resolvers wait for 5 s.
const STARTING: Duration = Duration::from_secs(3);
/// Interval between two attempts meanwhile.
const PAUSE: Duration = Duration::from_millis(5);
/// Time limit for the last queries before a handover. New ones wait meanwhile.
const FINISHING: Duration = Duration::from_millis(500);
/// A failed lookup is a condition for this long.
const REPORTED: Duration = Duration::from_secs(120);
/// Most names of other projects that are remembered as logged.
const MOST_LOGGED: usize = 256;

/// How a query has ended, or what else is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Counted {
    Found,
    Unknown,
    Invalid,
    PassedOn,
    Ambiguous,
    /// Too many others were waiting.
    Overflow,
    /// A service has found no room in the file or in the announcement.
    Forgotten,
}

const COUNTERS: [&str; 7] = [
    "names_found",
    "names_unknown",
    "names_invalid",
    "names_passed_on",
    "names_ambiguous",
    "names_overflow",
    "names_forgotten",
];

/// The addresses that containers have in other networks, each with its subnet and with the
/// container's address in this network.
pub(super) type OtherAddresses = BTreeMap<IpAddr, (IpNet, IpAddr)>;

/// Who asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Client {
    /// The query has arrived on the host.
    OnHost(Asker),
    /// It has arrived in the namespace of one of Docker's containers.
    Inside {
        /// The container's address in this network.
        address: Option<IpAddr>,
        /// Whether it is in other networks.
        has_others: bool,
    },
}

impl From<Asker> for Client {
    fn from(asker: Asker) -> Self {
        Self::OnHost(asker)
    }
}

/// Whether the server listens inside all of Docker's containers in the network. If so, Docker
/// forwards queries for weft's names only for other containers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Coverage {
    /// The router is starting.
    #[default]
    Unknown,
    Partial,
    /// Earlier queries may be those of a container in the network.
    CompleteFrom(Instant),
}

/// The names, who may ask for them, and what was asked. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Names {
    pub(super) directory: watch::Sender<Arc<Directory>>,
    /// Written by the task that follows Docker.
    pub docker: watch::Sender<Arc<LocalDocker>>,
    pub(super) others: Shared<OtherAddresses>,
    pub(super) coverage: Shared<Coverage>,
    pub(super) is_handed_over: Arc<AtomicBool>,
    pub(super) threads: Threads,
    /// The reason and the time of the last failure, by name.
    failed: Shared<BTreeMap<String, (String, Instant)>>,
    logged: Shared<BTreeSet<(String, String)>>,
    counts: Arc<[AtomicU64; COUNTERS.len()]>,
}

/// The result for a client that is not known yet. It holds unless that changes in time.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pending(pub(super) Lookup);

impl Names {
    /// The latest names.
    pub fn directory(&self) -> Arc<Directory> {
        Arc::clone(&self.directory.borrow())
    }

    /// Says that the next router continues with the sockets.
    pub fn hand_over(&self) {
        self.is_handed_over.store(true, Relaxed);
    }

    /// Waits for the queries that the stopped servers have read.
    pub async fn finish(&self) {
        let all = async {
            while !self.threads.is_idle() {
                tokio::time::sleep(PAUSE).await;
            }
        };
        tokio::time::timeout(FINISHING, all)
            .await
            .ignore("the clients of late queries try again");
    }

    /// The numbers of queries, by their result.
    pub fn counters(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.counts.iter().map(|count| count.load(Relaxed));
        COUNTERS.into_iter().zip(counts)
    }

    pub(super) fn count(&self, counted: Counted) {
        self.counts[counted as usize].fetch_add(1, Relaxed);
    }

    /// What a name means to a client. Blocks while that depends on news from Docker.
    pub fn look_up(&self, name: &str, client: Client) -> Lookup {
        let end = Instant::now() + STARTING;
        loop {
            match self.attempt(name, client) {
                Err(_) if Instant::now() < end => std::thread::sleep(PAUSE),
                Ok(lookup) | Err(Pending(lookup)) => return lookup,
            }
        }
    }

    /// The client's address in this network, if it is a container.
    pub(super) fn address(&self, client: Client) -> Option<IpAddr> {
        match client {
            Client::OnHost(Asker::Container(address)) => Some(
                self.others
                    .lock()
                    .get(&address)
                    .map_or(address, |(_, own)| *own),
            ),
            Client::OnHost(Asker::Host | Asker::Docker { .. }) => None,
            Client::Inside { address, .. } => address,
        }
    }

    pub(super) fn attempt(&self, name: &str, client: Client) -> Result<Lookup, Pending> {
        let names = self.directory();
        let address = self.address(client).filter(|one| names.is_in_range(*one));
        let view = address.and_then(|address| names.views.get(&address));
        let known = match (client, address) {
            (Client::OnHost(Asker::Host), _) => return Ok(names.look_up(name, &View::HOST)),
            (Client::OnHost(Asker::Docker { .. }), _) => return self.forwarded(&names, name),
            (_, None) => return Ok(Lookup::Unknown),
            (Client::OnHost(_), Some(address)) => names
                .look_up_inside(name, address)
                .or_else(|| Some(names.look_up(name, view?))),
            (Client::Inside { .. }, Some(address)) => names.look_up_inside(name, address),
        };
        if let Some(lookup) = known {
            if let (Lookup::Unknown, Some(view)) = (&lookup, view) {
                self.log_hidden(&names, name, view);
            }
            return Ok(lookup);
        }
        match (unique(&names, name), client) {
            (Lookup::Unknown, _) => Ok(Lookup::Unknown),
            // A private network may have the name too.
            (lookup @ Lookup::Ambiguous(_), _)
            | (
                lookup,
                Client::Inside {
                    has_others: true, ..
                },
            ) => {
                // If Docker is slow after a restart of the router, the stored project counts.
                let stored = view.filter(|_| names.docker.containers.is_empty());
                let stored = stored.map(|view| names.nearest(name, names.look_up(name, view)));
                Err(Pending(stored.unwrap_or(lookup)))
            }
            (lookup, Client::Inside { .. }) => Ok(names.nearest(name, lookup)),
            (lookup, Client::OnHost(_)) => Ok(lookup),
        }
    }

    /// For a query that Docker sends from the host.
    fn forwarded(&self, names: &Directory, name: &str) -> Result<Lookup, Pending> {
        let coverage = *self.coverage.lock();
        match coverage {
            // Docker itself may pull an image from a registry in the network.
            _ if names.is_in_domain(name) => Ok(unique(names, name)),
            _ if !names.docker.has_network => Ok(Lookup::Unknown),
            Coverage::Unknown => Err(Pending(unique(names, name))),
            Coverage::CompleteFrom(from) if from <= Instant::now() => Ok(Lookup::Unknown),
            Coverage::CompleteFrom(_) | Coverage::Partial => Ok(unique(names, name)),
        }
    }

    /// Logs once that only another project has a running container of this name.
    fn log_hidden(&self, names: &Directory, name: &str, view: &View) {
        if let Some(project) = &view.project
            && let Some(owner) = names.find(name).find_map(super::directory::project)
        {
            let mut logged = self.logged.lock();
            if logged.len() < MOST_LOGGED && logged.insert((project.clone(), name.to_owned())) {
                let full_name = names.full_name(name, owner);
                tracing::info!(project, name, full_name, "name of another project hidden");
            }
        }
    }

    /// Records an ambiguous lookup.
    pub(super) fn fail(&self, name: &str, reason: &str) {
        let mut failed = self.failed.lock();
        // A client tries several spellings.
        failed.retain(|known, (why, _)| known != name && why != reason);
        if failed.len() < SHOWN {
            failed.insert(name.to_owned(), (reason.to_owned(), Instant::now()));
        }
    }

    /// The lookups that have failed lately.
    pub(super) fn failures(&self) -> Vec<Finding> {
        let mut failed = self.failed.lock();
        failed.retain(|_, (_, last)| last.elapsed() < REPORTED);
        let findings = failed.iter().map(|(name, (reason, _))| Finding {
            kind: Trouble::NameAmbiguous,
            subject: name.clone(),
            message: reason.clone(),
        });
        findings.collect()
    }
}

/// What a name means to an unknown client.
fn unique(names: &Directory, name: &str) -> Lookup {
    match names.is_contested(name) {
        false => names.look_up(name, &View::HOST),
        true => Lookup::Ambiguous(format!(
            "a lookup of {name} has failed, because several projects have that name and the \
            client's project is unknown: use {}",
            names.full_name("SERVICE", "PROJECT")
        )),
    }
}
