//! Tells an idle socket from one that waits. nginx and others keep theirs open for good.
//!
//! A query to Docker's embedded server raises two counters of its network namespace. So a container
//! has not asked if its sockets are old and one of these counters has stood still.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;

use super::askers::{Process, Sockets, Waits};
use super::resolver::Names;
use crate::reconcile::{Findings, Reconciler};

/// A socket is old after this time. Most resolvers open one for each query.
const OLD: Duration = Duration::from_secs(2);
/// Time in which Docker forwards a query, and the interval between readings of the counters.
const FORWARDED: Duration = Duration::from_millis(100);
/// Interval between searches for old sockets.
const SEARCH: Duration = Duration::from_secs(5);

/// A value, and when it was first read.
type Since<T> = (T, Instant);

/// The containers that had a socket for DNS at the last look, by process.
#[derive(Debug, Default)]
pub(super) struct Activity(BTreeMap<u32, Seen>);

#[derive(Debug)]
struct Seen {
    sockets: Since<Vec<u64>>,
    counters: [Since<u64>; 2],
}

impl Activity {
    /// Takes a reading. Returns whether the container may have sent a query that arrived at `asked`.
    pub(super) fn waits(
        &mut self,
        pid: u32,
        sockets: Sockets,
        counters: Option<[u64; 2]>,
        [asked, now]: [Instant; 2],
    ) -> Waits {
        let Some(counters) = counters.filter(|_| sockets.waits != Waits::No) else {
            self.0.remove(&pid);
            return sockets.waits;
        };
        let seen = self.0.entry(pid).or_insert_with(|| Seen {
            sockets: (Vec::new(), now),
            counters: counters.map(|counter| (counter, now)),
        });
        update(&mut seen.sockets, sockets.inodes, now);
        seen.count(counters, now);
        let is_still = |(_, since): &Since<u64>| *since + FORWARDED < asked;
        match seen.sockets.1 + OLD < asked && seen.counters.iter().any(is_still) {
            true => Waits::No,
            false => sockets.waits,
        }
    }

    fn with_old_sockets(&self, now: Instant) -> Vec<u32> {
        let old = self.0.iter().filter(|(_, one)| one.sockets.1 + OLD < now);
        old.map(|(pid, _)| *pid).collect()
    }
}

impl Seen {
    fn count(&mut self, counters: [u64; 2], now: Instant) {
        for (known, counter) in self.counters.iter_mut().zip(counters) {
            update(known, counter, now);
        }
    }
}

fn update<T: PartialEq>(known: &mut Since<T>, value: T, now: Instant) {
    if known.0 != value {
        *known = (value, now);
    }
}

/// The received UDP datagrams, and the bytes on loopback.
pub(super) fn counters(pid: u32) -> Option<[u64; 2]> {
    let [datagrams, bytes] = [("snmp", "Udp:"), ("dev", "lo:")].map(|(file, start)| {
        let text = fs::read_to_string(format!("/proc/{pid}/net/{file}")).ok()?;
        let mut rows = text
            .lines()
            .filter_map(|line| line.trim().strip_prefix(start));
        rows.find_map(|row| row.split_whitespace().next()?.parse().ok())
    });
    Some([datagrams?, bytes?])
}

/// Reads the counters between queries, so that a query finds them still.
#[derive(Debug)]
pub(super) struct Sampler {
    names: Names,
    searched: Option<Instant>,
    has_old_sockets: bool,
}

impl Sampler {
    pub(super) const fn new(names: Names) -> Self {
        Self {
            names,
            searched: None,
            has_old_sockets: false,
        }
    }
}

impl Reconciler for Sampler {
    const NAME: &str = "the DNS sockets of containers";

    fn interval(&self) -> Duration {
        if self.has_old_sockets {
            FORWARDED
        } else {
            SEARCH
        }
    }

    async fn run(&mut self) -> Findings {
        let (names, docker) = (self.names.clone(), self.names.docker.borrow().clone());
        if docker.containers.as_ref().is_none_or(Vec::is_empty) {
            self.has_old_sockets = false;
            return Ok(Vec::new());
        }
        let searches = self.searched.is_none_or(|at| at.elapsed() >= SEARCH);
        self.searched = searches.then(Instant::now).or(self.searched);
        let sample = move || {
            let clients = || docker.containers.iter().flatten();
            if searches {
                let runs = |pid: &u32| clients().any(|one| one.process == Process::Known(*pid));
                names.activity.lock().0.retain(|pid, _| runs(pid));
                for client in clients() {
                    client.waits(false, &names.activity, Instant::now());
                }
            }
            let old = names.activity.lock().with_old_sockets(Instant::now());
            for (pid, counters) in old.iter().filter_map(|pid| Some((pid, counters(*pid)?))) {
                if let Some(seen) = names.activity.lock().0.get_mut(pid) {
                    seen.count(counters, Instant::now());
                }
            }
            !old.is_empty()
        };
        self.has_old_sockets = spawn_blocking(sample).await?;
        Ok(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_old_socket_without_traffic_is_idle() {
        let (mut activity, start) = (Activity::default(), Instant::now());
        for (asked, now, inode, counters, expected) in [
            (0, 0, 1, [1, 1], Waits::Yes),
            (1000, 1000, 1, [1, 1], Waits::Yes),
            (3000, 3000, 1, [1, 1], Waits::No),
            (3500, 3500, 1, [9, 1], Waits::No),
            (4000, 4000, 1, [10, 2], Waits::Yes),
            // This query has waited in the router.
            (4010, 4900, 1, [10, 2], Waits::Yes),
            (5000, 5000, 1, [10, 2], Waits::No),
            (6000, 6000, 2, [10, 2], Waits::Yes),
        ] {
            let times = [asked, now].map(|ms| start + Duration::from_millis(ms));
            let (waits, inodes) = (Waits::Yes, vec![inode]);
            let found = activity.waits(7, Sockets { waits, inodes }, Some(counters), times);
            assert_eq!(found, expected, "at {asked}");
        }
    }
}
