//! Decides what a query means. If it is not clear who asks, all possible clients have to agree.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use control::{Asker, Lookup, first_few};
use ipnet::IpNet;
use tokio::sync::watch;
use wire::Trouble;

use super::activity::Activity;
use super::askers::{Client, DockerAskers, Process, Waits};
use super::conflicts::SHOWN;
use super::rules::HostAskers;
use super::{Directory, View};
use crate::reconcile::Finding;
use crate::shared::{Shared, random};

/// Time limit for learning about a container that has just started. Resolvers wait longer.
const STARTING: Duration = Duration::from_secs(1);
/// Interval between two looks at the possible clients.
const LOOK: Duration = Duration::from_millis(5);
/// A query waits for a random number of looks, so that two which block each other end apart.
const MOST_LOOKS: u64 = 8;
/// Time that one client gets to itself over TCP.
const TURN: Duration = Duration::from_millis(40);
/// Time for a client to ask again over TCP, before its lookup counts as failed.
const RETRY: Duration = Duration::from_secs(2);
/// A failed lookup is a condition for this long.
const REPORTED: Duration = Duration::from_secs(120);
/// Most names of other projects that are remembered as logged.
const MOST_LOGGED: usize = 256;

/// How a query has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Counted {
    Found,
    Unknown,
    Invalid,
    PassedOn,
    Ambiguous,
    /// Too many others were waiting.
    Overflow,
}

const COUNTERS: [&str; 6] = [
    "names_found",
    "names_unknown",
    "names_invalid",
    "names_passed_on",
    "names_ambiguous",
    "names_overflow",
];

/// The addresses that containers have in other networks, each with its subnet and with the
/// container's address in this network.
pub(super) type OtherAddresses = BTreeMap<IpAddr, (IpNet, IpAddr)>;

/// The names, who may ask for them, and what was asked. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Names {
    directory: Shared<Arc<Directory>>,
    /// Written by the task that follows Docker.
    pub docker: watch::Sender<Arc<DockerAskers>>,
    pub(super) others: Shared<OtherAddresses>,
    pub(super) activity: Shared<Activity>,
    /// When a client was last told to ask again over TCP.
    truncated: Shared<Option<Instant>>,
    /// By name, and by whether the client was told to ask again over TCP.
    failed: Shared<BTreeMap<(String, bool), Failure>>,
    logged: Shared<BTreeSet<(String, String)>>,
    counts: Arc<[AtomicU64; COUNTERS.len()]>,
}

/// Lookups of an ambiguous name.
#[derive(Debug)]
struct Failure {
    reason: String,
    first: Instant,
    last: Instant,
}

/// A result that may be wrong. It holds if nothing else is learnt in time.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Tentative {
    pub(super) lookup: Lookup,
    /// The result for the clients in the network, if only others disagree.
    pub(super) of_members: Option<Lookup>,
    /// Whether it waits for news of a container, not for the end of another query.
    is_starting: bool,
}

impl Names {
    /// The latest names.
    pub fn directory(&self) -> Arc<Directory> {
        Arc::clone(&self.directory.lock())
    }

    /// Replaces the names.
    pub fn set(&self, directory: Directory) {
        *self.directory.lock() = Arc::new(directory);
    }

    /// The numbers of queries, by their result.
    pub fn counters(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.counts.iter().map(|count| count.load(Relaxed));
        COUNTERS.into_iter().zip(counts)
    }

    pub(super) fn count(&self, counted: Counted) {
        self.counts[counted as usize].fetch_add(1, Relaxed);
    }

    /// What a name means to a client whose query has arrived at `asked`. Blocks for up to a second
    /// while that is unclear.
    pub fn look_up(&self, name: &str, asker: Asker, asked: Instant) -> Lookup {
        self.look_up_unless(name, asker, asked, || false)
    }

    /// Like [`Self::look_up`]. If the name `is_nowhere_else`, a client outside the network loses
    /// nothing by a member's result.
    pub(super) fn look_up_unless(
        &self,
        name: &str,
        asker: Asker,
        asked: Instant,
        is_nowhere_else: impl FnOnce() -> bool,
    ) -> Lookup {
        let is_nowhere_else = LazyCell::new(is_nowhere_else);
        let started = Instant::now();
        let mut looks = 1 + random::number().unwrap_or_default() % MOST_LOOKS;
        loop {
            let tentative = match self.attempt(name, asker, asked) {
                Ok(lookup) => return lookup,
                Err(tentative) => tentative,
            };
            if let Some(lookup) = tentative.of_members.filter(|_| *is_nowhere_else) {
                return lookup;
            }
            looks = looks.saturating_sub((!tentative.is_starting).into());
            let may_fail = || asker != Asker::Docker { tcp: false } || self.take_turn();
            if looks == 0 && may_fail() || started.elapsed() > STARTING {
                return tentative.lookup;
            }
            std::thread::sleep(LOOK);
        }
    }

    /// Whether a client may be sent to TCP now, where it must not meet another.
    fn take_turn(&self) -> bool {
        let mut last = self.truncated.lock();
        let is_free = last.is_none_or(|last| last.elapsed() > TURN);
        *last = is_free.then(Instant::now).or(*last);
        is_free
    }

    pub(super) fn attempt(
        &self,
        name: &str,
        asker: Asker,
        asked: Instant,
    ) -> Result<Lookup, Tentative> {
        let names = self.directory();
        match asker {
            Asker::Host => Ok(names.look_up(name, &View::HOST)),
            Asker::Container(address) => {
                let own = self.others.lock().get(&address).map(|(_, own)| *own);
                match names.views.get(&own.unwrap_or(address)) {
                    Some(view) => Ok(self.look_up_as(&names, name, view)),
                    None if names.is_in_range(address) => for_anybody(&names, name),
                    None => Ok(Lookup::Unknown),
                }
            }
            Asker::Docker { tcp } => {
                let docker = Arc::clone(&self.docker.borrow());
                match &docker.containers {
                    _ if docker.host == HostAskers::Nobody => Ok(Lookup::Unknown),
                    Some(clients) => for_docker(&names, name, clients, |one| {
                        one.waits(tcp, &self.activity, asked)
                    }),
                    None => for_anybody(&names, name),
                }
            }
        }
    }

    /// Logs once that a name is only in another project.
    fn look_up_as(&self, names: &Directory, name: &str, view: &View) -> Lookup {
        let lookup = names.look_up(name, view);
        if let (Lookup::Unknown, Some(project)) = (&lookup, &view.project)
            && let Some(owner) = names.find(name).find_map(super::directory::project)
        {
            let mut logged = self.logged.lock();
            if logged.len() < MOST_LOGGED && logged.insert((project.clone(), name.to_owned())) {
                let full_name = names.full_name(name, owner);
                tracing::info!(project, name, full_name, "name of another project hidden");
            }
        }
        lookup
    }

    /// Records an ambiguous lookup. `may_retry`: its client is told to use TCP.
    pub(super) fn fail(&self, name: &str, reason: &str, may_retry: bool) {
        let (mut failed, last) = (self.failed.lock(), Instant::now());
        let key = (name.to_owned(), may_retry);
        let first = failed.remove(&key).map_or(last, |known| known.first);
        if failed.len() < SHOWN {
            let reason = reason.to_owned();
            failed.insert(
                key,
                Failure {
                    reason,
                    first,
                    last,
                },
            );
        }
    }

    /// A client has asked over TCP.
    pub(super) fn retried(&self, name: &str) {
        self.failed.lock().remove(&(name.to_owned(), true));
    }

    /// The lookups that have failed lately.
    pub(super) fn failures(&self) -> Vec<Finding> {
        let mut failed = self.failed.lock();
        failed.retain(|_, failure| failure.last.elapsed() < REPORTED);
        let due = failed.iter().filter(|(_, one)| one.first.elapsed() > RETRY);
        let due: BTreeMap<_, _> = due.map(|((name, _), one)| (name, &one.reason)).collect();
        let finding = |(name, reason): (&String, &String)| Finding {
            kind: Trouble::NameAmbiguous,
            subject: name.clone(),
            message: reason.clone(),
        };
        due.into_iter().map(finding).collect()
    }
}

/// For a client in the network that the router does not know yet.
fn for_anybody(names: &Directory, name: &str) -> Result<Lookup, Tentative> {
    if !names.depends_on_project(name) {
        return Ok(names.look_up(name, &View::HOST));
    }
    Err(Tentative {
        lookup: Lookup::Ambiguous(format!(
            "a lookup of {name} has failed, because Docker has not listed its container yet: use {}",
            names.full_name("SERVICE", "PROJECT")
        )),
        of_members: None,
        is_starting: true,
    })
}

/// For whichever of Docker's containers waits.
pub(super) fn for_docker(
    names: &Directory,
    name: &str,
    clients: &[Client],
    waits: impl Fn(&Client) -> Waits,
) -> Result<Lookup, Tentative> {
    let of_host = names.look_up(name, &View::HOST);
    if of_host == Lookup::Unknown {
        return Ok(of_host);
    }
    // Each with whether its client is in the network.
    let mut meanings: Vec<(Lookup, bool, &str)> = Vec::new();
    let (mut is_sure, mut lookups) = (false, BTreeMap::new());
    // Otherwise it would make every lookup ambiguous.
    let is_hidden = |one: &Client| one.member.is_none() && one.process == Process::Hidden;
    for client in clients.iter().filter(|one| !is_hidden(one)) {
        let view = client.member.as_ref().map(|(_, view)| view);
        let look_up = || view.map_or(Lookup::Unknown, |view| names.look_up(name, view));
        let lookup = lookups.entry(view).or_insert_with(look_up);
        let is_new = meanings
            .iter()
            .all(|known| (&known.0, known.1) != (lookup, view.is_some()));
        // Reading its sockets takes the most time.
        if is_new || !is_sure {
            let waits = waits(client);
            is_sure |= waits == Waits::Yes;
            if waits != Waits::No && is_new {
                meanings.push((lookup.clone(), view.is_some(), &client.name));
            }
        }
    }
    // Docker may pull an image from a registry in the network.
    if names.is_in_domain(name) && !is_sure {
        match &meanings[..] {
            [] => {
                let lookup = of_host;
                return for_anybody(names, name).map_err(|wait| Tentative { lookup, ..wait });
            }
            [(Lookup::Unknown, ..)] => meanings.push((of_host, false, "Docker itself")),
            _ => {}
        }
    }
    let of_members = meanings.iter().filter(|(_, is_member, _)| *is_member);
    let of_members = match of_members.collect::<Vec<_>>()[..] {
        [(lookup, ..)] if *lookup != Lookup::Unknown => Some(lookup.clone()),
        _ => None,
    };
    meanings.sort_by_key(|(lookup, ..)| *lookup == Lookup::Unknown);
    meanings.dedup_by(|one, other| one.0 == other.0);
    let lookup = match &meanings[..] {
        [(lookup, ..)] => return Ok(lookup.clone()),
        [] => Lookup::Unknown,
        [one, other, ..] => {
            let [one, other] = [one, other].map(|(lookup, _, client)| match lookup {
                Lookup::Addresses(addresses) => {
                    let containers = addresses
                        .iter()
                        .filter_map(|one| Some(names.owner(*one)?.0));
                    format!("{client}, which means {}", first_few(containers, 2))
                }
                _ => format!("{client}, which means no container here"),
            });
            Lookup::Ambiguous(format!(
                "a lookup of {name} has failed, because Docker may have asked for {one}, or for \
                {other}. Start these containers with --dns (Compose: dns) and your resolver's \
                address, so that Docker asks from there"
            ))
        }
    };
    Err(Tentative {
        lookup,
        of_members,
        is_starting: meanings.is_empty(),
    })
}
