//! Reads the tracked connections: often while somebody asks, and otherwise now and then.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::{
    ConnectionCounts, DeniedConnection, FailedFlow, FailingServer, FlowQuery, Flows, OtherClient,
    Problem,
};
use hostnet::errors::ResultExt as _;
use hostnet::nft::{self, Nft, NftError, PacketLog};
use hostnet::{LinkKind, Netlink, NetlinkError};
use policy::Connection;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use wire::Mac;

use super::{Sums, Table};
use crate::inventory::Inventory;
use crate::policies::lookups::Lookups;
use crate::reconcile::changes::REST_INTERVAL;
use crate::reconcile::liveness::Loops;
use crate::reconcile::{Findings, Reconciler, Tasks, changed};
use crate::rules::TableKind;
use crate::rules::installed_tables::InstalledTables;
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::rules::refusals::{self, Logged, Services};
use crate::rules::unconfirmed::{self, Drops};
use crate::shared::Shared;
use crate::shared::clock::thread_time;
use crate::shared::readable::Readable;
use crate::shortcuts::Shortcut;

/// After this time without a question, rates are not those of the last seconds. The memory is freed
/// then.
pub const COLD: Duration = Duration::from_secs(10);
/// Shortest time between the first two readings, which give the first rates.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
/// Shortest time between two readings, with and without a question. A pause is also this many times
/// as long as the reading before it. So they take less than 5 % and 1 % of a processor.
const ASKED: (Duration, u32) = (Duration::from_secs(2), 30);
const UNASKED: (Duration, u32) = (Duration::from_secs(10), 100);
/// How long a question waits for a reading. After that, it gets the last one.
const PATIENCE: Duration = Duration::from_millis(500);
/// The groups of logged packets. Each router of a machine takes one.
const GROUPS: RangeInclusive<u16> = 6801..=6832;
/// Logged packets that are read at once.
const BATCH: usize = 1024;

/// Answers questions about the flows of this node. Clones share the state.
#[derive(Debug, Clone)]
pub struct FlowReader {
    /// Zero of the table's clock.
    started: Instant,
    table: Shared<Table>,
    asked: watch::Sender<Asked>,
    latest: watch::Sender<Arc<Latest>>,
    /// What follows from this node's own counts.
    problems: Shared<Vec<Problem>>,
}

/// When the last question came, and the last one about rates.
#[derive(Debug, Clone, Copy, Default)]
struct Asked {
    any: Option<Instant>,
    rates: Option<Instant>,
}

/// The result of the last reading.
#[derive(Debug)]
struct Latest {
    sums: Sums,
    /// Why it failed.
    problem: Option<String>,
    omitted: u64,
    outcomes: BTreeMap<&'static str, u64>,
    /// Whether bytes were counted.
    counts: bool,
    /// When the next reading may begin for a question, and when it begins without one.
    next: [Instant; 2],
}

impl Latest {
    /// Whether a question at this time needs another reading.
    fn is_stale(&self, at: Instant, rates: bool) -> bool {
        at >= self.next[0] || rates && !self.counts
    }
}

impl FlowReader {
    /// Knows nothing until [`Self::read`] runs. `node` is the name of this node.
    pub fn new(node: &str) -> Self {
        let started = Instant::now();
        let table = Table::new(node);
        let latest = Latest {
            sums: table.sums.clone(),
            outcomes: table.failures.outcomes.clone(),
            problem: None,
            omitted: 0,
            counts: false,
            next: [started, started + UNASKED.0],
        };
        Self {
            started,
            table: Shared::new(table),
            asked: watch::Sender::default(),
            latest: watch::Sender::new(Arc::new(latest)),
            problems: Shared::default(),
        }
    }

    /// Shows servers outside the cluster by their DNS names. Call it before [`Self::read`].
    pub fn set_lookups(&self, lookups: Shared<Lookups>) {
        self.table.lock().sums.lookups = lookups;
    }

    /// Starts the tasks. `keep_allowed` keeps the connections that policies allow.
    pub fn read(
        &self,
        tasks: &mut Tasks,
        (bridge, lost_tables): (&str, watch::Receiver<()>),
        (inventory, shortcut): (Inventory, Shortcut),
        keep_allowed: impl Fn(&mut Vec<Connection>) + Send + Sync + 'static,
    ) {
        let drops = watch::Sender::default();
        match RefusalLog::open(
            bridge,
            lost_tables,
            drops.clone(),
            self.table.clone(),
            self.started,
        ) {
            Ok(log) => tasks.keep(log),
            Err(error) => {
                let error = format!("{error:#}");
                tracing::warn!(error, "refused connections are not reported");
            }
        }
        tasks.keep(Readings {
            bridge: bridge.to_owned(),
            reader: self.clone(),
            questions: self.asked.subscribe(),
            drops,
            sent: [None; 2],
            read: Instant::now(),
            loops: tasks.loops.clone(),
            inventory,
            shortcut,
            keep_allowed: Arc::new(keep_allowed),
        });
    }

    /// The flows that this node reports. `denied` are the connections that policies have denied,
    /// with their age. After a pause without questions, the first answer has no rates: ask again
    /// after a second.
    pub async fn answer(&self, query: FlowQuery, denied: Vec<DeniedConnection>) -> Flows {
        let (latest, started) = (self.ask(true).await, self.started);
        let answered = spawn_blocking(move || {
            let flows = latest.sums.answer(&query, &denied, started.elapsed());
            Flows {
                problem: latest.problem.clone().or(flows.problem),
                ..flows
            }
        });
        answered.await.unwrap_or_else(|error| Flows {
            problem: Some(error.to_string()),
            ..Flows::default()
        })
    }

    /// The flows that fail, and those that have failed within this many seconds. `None` if the
    /// connections cannot be read.
    pub async fn failures(&self, since_secs: Option<u64>) -> Option<Vec<FailedFlow>> {
        let latest = self.ask(false).await;
        let failures = || latest.sums.failures(since_secs, self.started.elapsed());
        latest.problem.is_none().then(failures)
    }

    /// The flows that failed at the last reading. This asks for no new one.
    pub fn known_failures(&self) -> Vec<FailedFlow> {
        let latest = Arc::clone(&self.latest.borrow());
        latest.sums.failures(None, self.started.elapsed())
    }

    /// As [`Table::other_clients`]. This asks for no new reading.
    pub async fn other_clients(&self, failing: &[FailingServer]) -> Vec<OtherClient> {
        if failing.is_empty() {
            return Vec::new();
        }
        let (failing, now) = (failing.to_vec(), self.started.elapsed());
        let list = move |table: &mut Table| table.other_clients(&failing, now);
        self.table.blocking(list).await.unwrap_or_default()
    }

    /// Returns after the next reading.
    pub async fn next_reading(&self) {
        changed(&mut self.latest.subscribe()).await;
    }

    /// Changes the problems of [`Self::counts`].
    pub fn update_problems(&self, update: impl FnOnce(&mut Vec<Problem>)) {
        update(&mut self.problems.lock());
    }

    /// What has become of the attempts that this node counts.
    pub fn counts(&self) -> ConnectionCounts {
        let latest = Arc::clone(&self.latest.borrow());
        let outcomes = latest.outcomes.iter();
        ConnectionCounts {
            outcomes: outcomes
                .map(|(name, count)| ((*name).to_owned(), *count))
                .collect(),
            problems: self.problems.lock().clone(),
        }
    }

    /// Attempts and episodes that have found no room.
    pub fn omitted(&self) -> u64 {
        self.latest.borrow().omitted
    }

    async fn ask(&self, rates: bool) -> Arc<Latest> {
        let (now, mut latest) = (Instant::now(), self.latest.subscribe());
        self.asked.send_modify(|asked| {
            (asked.any, asked.rates) = (Some(now), asked.rates.max(rates.then_some(now)));
        });
        // A long reading must not make this node miss the survey.
        let is_fresh = |latest: &Arc<Latest>| !latest.is_stale(now, rates);
        timeout(PATIENCE, latest.wait_for(is_fresh))
            .await
            .ignore("the last reading is used");
        Arc::clone(&latest.borrow())
    }
}

/// Reads when a question finds the last reading too old, or its time has come.
struct Readings {
    bridge: String,
    reader: FlowReader,
    questions: watch::Receiver<Asked>,
    drops: watch::Sender<Drops>,
    /// The results of [`packets_of_pods`] at the last two turns, and the time of the last reading.
    sent: [Option<u64>; 2],
    read: Instant,
    loops: Loops,
    inventory: Inventory,
    shortcut: Shortcut,
    keep_allowed: Arc<KeepAllowed>,
}

type KeepAllowed = dyn Fn(&mut Vec<Connection>) + Send + Sync;

impl Readings {
    /// Whether a reading can wait for the slow tick, because the pods are silent and nothing fails.
    /// It walks all buckets of conntrack, also if they are empty.
    async fn is_quiet(&mut self, last: &Latest) -> anyhow::Result<bool> {
        let bridge = self.bridge.clone();
        let sent = spawn_blocking(move || packets_of_pods(&bridge)).await?;
        let sent = sent.or_warn("cannot read the traffic of pods").flatten();
        let before = self.sent;
        self.sent = [sent, before[0]];
        let is_silent = sent.is_some() && before == [sent; 2];
        let works = last.sums.episodes.is_empty() && last.problem.is_none();
        Ok(is_silent && works && self.read.elapsed() + UNASKED.0 / 2 < REST_INTERVAL)
    }
}

/// The packets that the pods have sent. `None` if the bridge is missing.
fn packets_of_pods(bridge: &str) -> Result<Option<u64>, NetlinkError> {
    let links = Netlink::open()?.links()?;
    let bridge = links.iter().find(|link| link.name == bridge);
    Ok(bridge.map(|bridge| {
        let ports = links.iter().filter(|it| it.master == Some(bridge.index));
        let pods = ports.filter(|port| port.kind == Some(LinkKind::Veth));
        pods.map(|pod| pod.stats.rx_packets).sum()
    }))
}

impl Reconciler for Readings {
    const NAME: &str = "the reading of connections";
    const PAUSE: Duration = Duration::ZERO;

    fn interval(&self) -> Duration {
        self.loops.slowdown().scale(UNASKED.0)
    }

    async fn woken(&mut self) {
        changed(&mut self.questions).await;
    }

    async fn run(&mut self) -> Findings {
        let (asked, now) = (*self.questions.borrow_and_update(), Instant::now());
        let last = Arc::clone(&self.reader.latest.borrow());
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now < at + COLD);
        let counts = is_recent(asked.rates);
        let snapshot = self.inventory.snapshot();
        // The runner's turns do not follow the readings.
        let is_due = now + UNASKED.0 / 2 >= last.next[1];
        let is_wanted = asked.any.is_some_and(|at| last.is_stale(at, counts));
        if !is_wanted && counts == last.counts && (!is_due || self.is_quiet(&last).await?) {
            return Ok(Vec::new());
        }
        self.read = now;
        let (keep_allowed, started) = (Arc::clone(&self.keep_allowed), self.reader.started);
        let (shortcut, bridge) = (self.shortcut.clone(), self.bridge.clone());
        let drops = self.drops.clone();
        let latest = self.reader.table.blocking(move |table| {
            let (begun, used) = (Instant::now(), thread_time());
            table.count(counts);
            let cluster = snapshot.local();
            let mut reading = table.read(&cluster, Some(&snapshot), begun - started);
            let bypassed = shortcut.bypassed();
            let listed: Result<(), NftError> = Nft::open().and_then(|mut nft| {
                let dropped = unconfirmed::read(&mut nft, &TableKind::Refusals.name(&bridge));
                let now = Instant::now();
                nft.connections(|one| reading.add(&bypassed.complete(one)))?;
                let mut dropped = dropped
                    .or_warn("cannot read dropped attempts")
                    .unwrap_or_default();
                drops.send_if_modified(|drops| {
                    drops.keep_known(&mut dropped, now);
                    drops.are_recent(now) != drops.followed.is_some()
                });
                dropped.iter().for_each(|one| reading.add_unconfirmed(one));
                Ok(())
            });
            reading.add_neighbours(|| {
                resolved_neighbours(&bridge)
                    .inspect_err(|error| tracing::warn!(%error, "cannot read the neighbour table"))
                    .unwrap_or_default()
            });
            reading.end(&*keep_allowed);
            let is_first = table.readings == 1;
            let problem = listed.err().map(|error| {
                table.count(false);
                format!("{}: {:#}", snapshot.node(), anyhow::Error::from(error))
            });
            let (sums, ended) = (table.sums.clone(), Instant::now());
            let cost = thread_time().saturating_sub(used);
            let after =
                |(pause, factor): (Duration, u32)| (begun + pause).max(ended + cost * factor);
            Latest {
                sums,
                problem,
                omitted: table.failures.omitted,
                outcomes: table.failures.outcomes.clone(),
                counts,
                next: [
                    if is_first {
                        ended + FIRST_PAUSE
                    } else {
                        after(ASKED)
                    },
                    after(UNASKED),
                ],
            }
        });
        self.reader.latest.send_replace(Arc::new(latest.await?));
        Ok(Vec::new())
    }
}

/// While it sends to a neighbour, the kernel confirms the MAC address or drops it within a minute.
fn resolved_neighbours(bridge: &str) -> Result<HashSet<IpAddr>, NetlinkError> {
    let mut netlink = Netlink::open()?;
    let Some(bridge) = netlink.link(bridge)? else {
        return Ok(HashSet::new());
    };
    let all = netlink.neighbours(bridge.index)?.into_iter();
    Ok(all
        .filter(|one| one.mac != Mac::ZERO)
        .map(|one| one.address)
        .collect())
}

/// Keeps the rules that log refusals, and passes on what they log.
struct RefusalLog {
    log: Readable<PacketLog>,
    bridge: String,
    group: u16,
    drops: watch::Sender<Drops>,
    changed_drops: watch::Receiver<Drops>,
    installed: Shared<InstalledTables>,
    lost_tables: watch::Receiver<()>,
    /// When the rules were last compared. `None` if that is due.
    checked: Option<Instant>,
    /// The kernel's count of refusals at the last look.
    refused: Option<u64>,
    table: Shared<Table>,
    started: Instant,
}

impl RefusalLog {
    fn open(
        bridge: &str,
        lost_tables: watch::Receiver<()>,
        drops: watch::Sender<Drops>,
        table: Shared<Table>,
        started: Instant,
    ) -> anyhow::Result<Self> {
        let bind = |group| PacketLog::bind(group, refusals::LOGGED).map(|log| (group, log));
        let mut groups = GROUPS.map(bind);
        let (group, log) = groups
            .find(Result::is_ok)
            .unwrap_or_else(|| bind(*GROUPS.start()))?;
        Ok(Self {
            log: Readable::new(log)?,
            bridge: bridge.to_owned(),
            group,
            changed_drops: drops.subscribe(),
            drops,
            installed: Shared::new(InstalledTables::open()?),
            lost_tables,
            checked: None,
            refused: None,
            table,
            started,
        })
    }

    /// The number of refusals since the last call, if it is known.
    async fn newly_refused(&mut self) -> anyhow::Result<Option<u64>> {
        let (family, name) = (nft::Family::Inet, TableKind::Refusals.name(&self.bridge));
        let read = move |installed: &mut InstalledTables| installed.nft.counters(family, &name);
        let counters = self.installed.blocking(read).await??;
        let now = counters.get(refusals::COUNTER).map(|all| all.packets);
        let before = std::mem::replace(&mut self.refused, now);
        Ok(now
            .zip(before)
            .and_then(|(now, before)| now.checked_sub(before)))
    }
}

/// Refusals of which only some were logged.
struct Sample {
    logged: u64,
    all: u64,
}

impl Sample {
    /// The number for which the next logged one stands.
    fn take(&mut self) -> u32 {
        let count = (self.all / self.logged.max(1)).max(1);
        (self.logged, self.all) = (
            self.logged.saturating_sub(1),
            self.all.saturating_sub(count),
        );
        count.try_into().unwrap_or(u32::MAX)
    }
}

impl Reconciler for RefusalLog {
    const NAME: &str = "the log of refused connections";
    const PAUSE: Duration = Duration::from_millis(250);
    const WAITS: Duration = SLOW_COMMIT;

    fn interval(&self) -> Duration {
        Duration::from_secs(60)
    }

    async fn woken(&mut self) {
        tokio::select! {
            () = self.log.wait() => {}
            () = changed(&mut self.lost_tables) => self.checked = None,
            () = changed(&mut self.changed_drops) => self.checked = None,
        }
    }

    async fn run(&mut self) -> Findings {
        let (packets, now) = (self.log.get_mut().waiting(BATCH), self.started.elapsed());
        if !packets.is_empty() {
            let logged = packets
                .iter()
                .filter(|one| refusals::is_counted(one))
                .count() as u64;
            let mut sample = Sample { logged, all: 0 };
            if logged > 0 {
                sample.all = self.newly_refused().await?.unwrap_or(0);
            }
            let name = TableKind::Refusals.name(&self.bridge);
            let read = move |all: &mut InstalledTables| Services::read(&mut all.nft, &name);
            let services = match packets.iter().any(refusals::is_translated) {
                // Without them, a refusal still has its server.
                true => self.installed.blocking(read).await?.unwrap_or_default(),
                false => Services::default(),
            };
            let log = move |table: &mut Table| {
                for packet in &packets {
                    let count = if refusals::is_counted(packet) {
                        sample.take()
                    } else {
                        1
                    };
                    Logged::read(packet, &services)
                        .into_iter()
                        .for_each(|one| table.log(one, count, now));
                }
            };
            self.table.blocking(log).await?;
        }
        if self
            .checked
            .is_none_or(|at| at.elapsed() >= self.interval() / 2)
        {
            self.checked = Some(Instant::now());
            let follows_nat = self.drops.borrow().are_recent(Instant::now());
            let tables = refusals::tables(&self.bridge, self.group, follows_nat);
            let restore = move |installed: &mut InstalledTables| installed.restore(&tables);
            self.installed.blocking(restore).await??;
            self.drops.send_if_modified(|drops| {
                drops.followed = follows_nat.then(|| drops.followed.unwrap_or_else(Instant::now));
                false
            });
        }
        Ok(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::tests::machine::{on_machine, pass};
    use crate::host::tests::shell;

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn rules_that_log_refusals_are_restored_without_delay() {
        on_machine("refusals", &[], async |mut machine| {
            let table = Shared::new(Table::new("a"));
            let log = RefusalLog::open(
                "br",
                machine.lost_tables,
                watch::Sender::default(),
                table,
                Instant::now(),
            );
            machine.bench.tasks.keep(log.unwrap());
            for _ in 0..3 {
                pass(500).await;
                assert_eq!(shell("nft list tables").matches("refusals").count(), 2);
                shell("nft flush ruleset");
            }
        });
    }
}
