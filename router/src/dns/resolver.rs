//! Decides what a query means. If it is not clear who asks, all possible clients have to agree.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use control::{Asker, Lookup, first_few};
use ipnet::IpNet;
use tokio::sync::watch;
use wire::Trouble;

use super::askers::{Client, DockerAskers, Process, Waits};
use super::conflicts::SHOWN;
use super::rules::HostAskers;
use super::{Directory, View};
use crate::reconcile::Finding;
use crate::shared::{Shared, random};

/// Time limit for learning about a container that has just started. Resolvers wait longer.
const STARTING: Duration = Duration::from_secs(1);
/// Interval between two looks at the possible clients.
const LOOK: Duration = Duration::from_millis(10);
/// A query waits for a random number of looks, so that two which block each other end apart.
const MOST_LOOKS: u64 = 8;
/// A failed lookup is a condition between these ages. Before, it may succeed over TCP.
const REPORTED: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(120)];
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
    /// The ambiguous names, with the reason, and the first and the last time.
    failed: Shared<BTreeMap<String, (String, [Instant; 2])>>,
    logged: Shared<BTreeSet<(String, String)>>,
    counts: Arc<[AtomicU64; COUNTERS.len()]>,
}

/// A result that may be wrong. It holds if nothing else is learnt in time.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Doubt {
    pub(super) lookup: Lookup,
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

    /// What a name means to a client. Blocks for up to a second while that is in doubt.
    pub fn look_up(&self, name: &str, asker: Asker) -> Lookup {
        let started = Instant::now();
        let mut looks = 2 + random::number().unwrap_or_default() % MOST_LOOKS;
        loop {
            match self.attempt(name, asker) {
                Ok(lookup) => return lookup,
                Err(doubt) if looks == 0 || started.elapsed() > STARTING => return doubt.lookup,
                Err(doubt) => looks -= u64::from(!doubt.is_starting),
            }
            std::thread::sleep(LOOK);
        }
    }

    pub(super) fn attempt(&self, name: &str, asker: Asker) -> Result<Lookup, Doubt> {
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
                    Some(clients) => for_docker(&names, name, clients, |one| one.waits(tcp)),
                    None => for_anybody(&names, name).map_err(|doubt| Doubt {
                        lookup: Lookup::Ambiguous(format!(
                            "a lookup of {name} has failed, because Docker has not listed its \
                            containers yet: {}",
                            remedy(&names)
                        )),
                        ..doubt
                    }),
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

    /// Records whether a lookup was ambiguous.
    pub(super) fn note(&self, name: &str, lookup: &Lookup, is_tcp: bool) {
        let now = Instant::now;
        match lookup {
            Lookup::Ambiguous(reason) => {
                let mut failed = self.failed.lock();
                let first = failed
                    .remove(name)
                    .map_or_else(now, |(_, [first, _])| first);
                if failed.len() < SHOWN {
                    failed.insert(name.to_owned(), (reason.clone(), [first, now()]));
                }
            }
            _ if is_tcp => drop(self.failed.lock().remove(name)),
            _ => {}
        }
    }

    /// The lookups that have failed lately.
    pub(super) fn failures(&self) -> Vec<Finding> {
        let mut failed = self.failed.lock();
        failed.retain(|_, (_, [_, last])| last.elapsed() < REPORTED[1]);
        let due = failed.iter();
        let due = due.filter(|(_, (_, [first, _]))| first.elapsed() > REPORTED[0]);
        let finding = |(name, (message, _)): (&String, &(String, _))| Finding {
            kind: Trouble::NameAmbiguous,
            subject: name.clone(),
            message: message.clone(),
        };
        due.map(finding).collect()
    }
}

/// For a client in the network that the router does not know yet.
fn for_anybody(names: &Directory, name: &str) -> Result<Lookup, Doubt> {
    let lookup = names.look_up(name, &View::HOST);
    match names.depends_on_project(name) {
        true => Err(Doubt {
            lookup,
            is_starting: true,
        }),
        false => Ok(lookup),
    }
}

/// For whichever of Docker's containers waits.
pub(super) fn for_docker(
    names: &Directory,
    name: &str,
    clients: &[Client],
    waits: impl Fn(&Client) -> Waits,
) -> Result<Lookup, Doubt> {
    let of_host = names.look_up(name, &View::HOST);
    if of_host == Lookup::Unknown {
        return Ok(of_host);
    }
    let mut meanings: Vec<(Lookup, &str)> = Vec::new();
    let (mut is_sure, mut is_starting) = (false, false);
    for client in clients {
        let view = client.member.as_ref().map(|(_, view)| view);
        let lookup = view.map_or(Lookup::Unknown, |view| names.look_up(name, view));
        let is_new = meanings.iter().all(|(known, _)| *known != lookup);
        // Reading its sockets takes the most time.
        let waits = if is_new || !is_sure {
            waits(client)
        } else {
            Waits::No
        };
        is_sure |= waits == Waits::Yes;
        if waits != Waits::No && is_new {
            is_starting |= client.process == Process::Starting;
            meanings.push((lookup, &client.name));
        }
    }
    // Docker may pull an image from a registry in the network.
    if names.is_in_domain(name) && !is_sure {
        match &meanings[..] {
            [] => return for_anybody(names, name),
            [(Lookup::Unknown, _)] => meanings.push((of_host, "Docker itself")),
            _ => {}
        }
    }
    let lookup = match &meanings[..] {
        [(lookup, _)] => return Ok(lookup.clone()),
        [] => Lookup::Unknown,
        [one, other, ..] => {
            let [one, other] = [one, other].map(|(lookup, client)| match lookup {
                Lookup::Addresses(addresses) => {
                    let containers = addresses.iter().filter_map(|one| names.owner(*one));
                    format!("{client}, which means {}", first_few(containers, 2))
                }
                _ => format!("{client}, which means no container here"),
            });
            Lookup::Ambiguous(format!(
                "a lookup of {name} has failed, because Docker may have asked for {one}, or for \
                {other}: {}",
                remedy(names)
            ))
        }
    };
    Err(Doubt {
        lookup,
        is_starting: is_starting || meanings.is_empty(),
    })
}

/// With `--dns`, Docker sends a container's queries from that container.
fn remedy(names: &Directory) -> String {
    format!(
        "start the containers with --dns (Compose: dns) and your resolver's address, or use {}",
        names.full_name("SERVICE", "PROJECT")
    )
}
