//! Who talks to whom: adds up the tracked connections of pods.
//!
//! Up to two nodes track a connection, and one of them reports it (`names.rs`). So the flows of all
//! nodes can be added ([`merge`]). Attempts are counted all the time (`failures.rs`), and bytes are
//! counted only while somebody asks.

mod attempts;
mod failures;
pub(crate) mod mute;
mod names;
mod outcome;
pub mod reader;
mod replies;
mod resolutions;
mod rows;
mod stalls;
#[cfg(test)]
mod tests;
mod window;

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use control::{
    DeniedConnection, EndKind, FailedFlow, FailingServer, Flow, FlowEnd, FlowQuery, FlowVerdict,
    Flows, FlowsBy, IcmpError, OtherClient, Span, share_fairly,
};
use hostnet::nft::{Counted, Phase, TrackedConnection};
use policy::Cluster;

use crate::policies::lookups::Lookups;
use crate::rules::refusals::Logged;
use crate::rules::unconfirmed::Unconfirmed;
use crate::rules::{ICMP, ICMPV6, SCTP, TCP, UDP};
use crate::shared::Shared;
pub use attempts::KeepAllowed;
use attempts::{Found, Outcomes};
use failures::{Episode, Failures, Role};
use names::{End, Names};
pub use rows::{merge, without_port};

/// Most flows. The smallest are added up as [`OTHERS`].
const MOST_FLOWS: usize = 16_384;
/// While a list is read, there may be more for a moment. They still fit into 32,768 buckets.
const SPARE_FLOWS: usize = 8_192;
/// Most connections whose bytes are remembered, in 7 MB. As many new ones fit into 262,144 buckets,
/// which take 9 MB during a reading. The bytes of further connections are not counted.
const MOST_ENTRIES: usize = 229_376;
/// The protocol of a neighbour resolution. The client has sent no packet yet.
const RESOLUTION: u8 = 0;
/// Most clients that a node names for the servers that fail elsewhere. The busiest stay.
const MAX_OTHER_CLIENTS: usize = 32;
/// The ends of the flow that stands for the smallest ones.
const OTHERS: &str = "others";

/// The connections that this node reports, as of the last reading.
#[derive(Debug)]
pub struct Table {
    sums: Sums,
    outcomes: Outcomes,
    failures: Failures,
    /// Whether bytes are counted.
    counts: bool,
    /// The connections, sorted by a hash of their number, addresses and ports. The kernel's number
    /// alone is not unique: of 160,000 connections, some have the same. A hash table would double
    /// its size while connections come and go.
    entries: Vec<(u64, Entry)>,
    hasher: RandomState,
    /// Whether `entries` has all connections of the last reading, so that any other one is new.
    is_complete: bool,
    /// Number of readings since the counting began.
    readings: u32,
    /// Time of the last reading.
    read: Duration,
}

/// Their flows.
#[derive(Debug, Clone)]
pub struct Sums {
    names: Arc<Names>,
    lookups: Shared<Lookups>,
    /// With the address to which the clients send.
    flows: HashMap<(Key, IpAddr), Traffic>,
    /// The flows that fail, and then those that have failed.
    episodes: Vec<Arc<Episode>>,
    others: Option<Traffic>,
    /// Time between the last two readings.
    measured: Option<Duration>,
    /// Number of connections whose bytes are missing, because there are too many.
    uncounted: usize,
    /// Number of open connections whose bytes the kernel does not count.
    without_counters: usize,
}

/// A connection in the last reading.
#[derive(Debug, Clone, Copy)]
struct Entry {
    sent: u64,
    received: u64,
    reading: u32,
}

/// The connections from one address to another one on the same port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    client: IpAddr,
    server: IpAddr,
    port: u16,
    protocol: u8,
}

impl Key {
    const fn new(client: IpAddr, server: SocketAddr, protocol: u8) -> Self {
        Self {
            client,
            server: server.ip(),
            port: server.port(),
            protocol,
        }
    }

    const fn resolution(client: IpAddr, server: IpAddr) -> Self {
        Self::new(client, SocketAddr::new(server, 0), RESOLUTION)
    }

    const fn of(connection: &TrackedConnection) -> Self {
        Self {
            client: connection.client,
            server: connection.server,
            port: connection.port,
            protocol: connection.protocol,
        }
    }
}

/// What has happened since the reading before the last one.
#[derive(Debug, Clone, Copy, Default)]
struct Traffic {
    sent: u64,
    received: u64,
    opened: u32,
}

impl Table {
    /// Knows no connections yet. `node` is the name of this node.
    pub fn new(node: &str) -> Self {
        Self {
            sums: Sums {
                names: Arc::new(Names::new(node)),
                lookups: Shared::default(),
                flows: HashMap::new(),
                episodes: Vec::new(),
                others: None,
                measured: None,
                uncounted: 0,
                without_counters: 0,
            },
            outcomes: Outcomes::default(),
            failures: Failures::new(),
            counts: true,
            entries: Vec::new(),
            hasher: RandomState::new(),
            is_complete: false,
            readings: 0,
            read: Duration::ZERO,
        }
    }

    /// Starts or stops counting bytes. Stopping frees the memory.
    pub fn count(&mut self, counts: bool) {
        if std::mem::replace(&mut self.counts, counts) != counts {
            (self.entries, self.sums.flows) = Default::default();
            (self.readings, self.is_complete) = (0, false);
        }
    }

    /// Notes a logged packet that stands for `count`. It shows after the next reading.
    pub fn log(&mut self, logged: Logged, count: u32, now: Duration) {
        if !self.outcomes.log(logged, count, now) {
            self.failures.omitted += u64::from(count);
        }
    }

    /// Begins a reading. If it fails half-way, the counting has to start again.
    pub fn read(
        &mut self,
        cluster: &Cluster,
        inventory: Option<&Arc<crate::inventory::Snapshot>>,
        now: Duration,
    ) -> Reading<'_> {
        let sums = &mut self.sums;
        sums.names = Arc::new(
            sums.names
                .next(cluster, inventory, &self.failures.missed(), now),
        );
        self.failures
            .forget_replaced(&sums.names, window::secs(now));
        sums.flows.clear();
        (sums.others, sums.uncounted, sums.without_counters) = (None, 0, 0);
        self.readings += u32::from(self.counts);
        let passed = now.saturating_sub(self.read);
        sums.measured = (self.readings > 1 && !passed.is_zero()).then_some(passed);
        self.read = now;
        Reading {
            table: self,
            found: Found::at(window::secs(now)),
            new: HashMap::new(),
            is_complete: true,
        }
    }

    /// The attempts at servers that fail elsewhere, by the clients that have no problem with them.
    pub fn other_clients(&self, failing: &[FailingServer], now: Duration) -> Vec<OtherClient> {
        let of_server = |one| self.failures.other_clients(one, window::secs(now));
        let mut all = Vec::from_iter(failing.iter().flat_map(of_server));
        all.sort_by_key(|one| std::cmp::Reverse(one.attempts.all));
        share_fairly(&mut all, MAX_OTHER_CLIENTS, |one| one.server.address);
        all
    }

    /// The result of the last reading.
    pub const fn sums(&self) -> &Sums {
        &self.sums
    }
}

impl Sums {
    /// The flows that match a query. `denied` are the connections that policies have denied,
    /// with their age as [`DeniedConnection::last`].
    pub fn answer(&self, query: &FlowQuery, denied: &[DeniedConnection], now: Duration) -> Flows {
        let secs = self
            .measured
            .map_or(f64::INFINITY, |time| time.as_secs_f64());
        let row = |ends: [&End; 2],
                   key: (&str, u16, IpAddr),
                   failed: Option<(FlowVerdict, Span)>| {
            let ((protocol, port, asked), (verdict, span)) = (key, failed.unzip());
            let mut server = ends[1].clone();
            if server.domain.is_none() {
                let lookup = self.lookups.lock().behind(ends[0].address, server.address);
                server.domain = lookup.map(|lookup| lookup.name);
            }
            let ends = [ends[0], &server];
            let is_asked = span.is_none_or(|span| span.is_within(query.since_secs));
            let is_selected = is_asked && rows::selects(query, ends, asked, port, span.is_some());
            is_selected.then(|| Flow {
                ipv6: ends[1].address.is_ipv6(),
                verdict: verdict.unwrap_or(FlowVerdict::Forwarded),
                span,
                ..Flow::idle(ends.map(|end| end.shown(query.by)), protocol, port)
            })
        };
        let failed = |episode: &Episode| {
            let (span, failure) = (episode.span(now), episode.evidence.failure);
            let for_secs = span.secs();
            (FlowVerdict::Unanswered { for_secs, failure }, span)
        };
        let episodes = || self.episodes.iter();
        let present = episodes().map(|episode| (episode.key, failed(episode)));
        let present: HashMap<_, _> = present
            .filter(|(_, (_, span))| span.is_within(None))
            .collect();
        let flows = self.flows.iter().filter_map(|((key, asked), traffic)| {
            let [from, to] = [key.client, key.server].map(|address| self.names.end(address));
            let to_port = (&*protocol(key.protocol), key.port, *asked);
            let flow = row([&from, &to], to_port, present.get(key).cloned())?;
            Some(traffic.of(flow, secs))
        });
        let episodes = episodes().filter_map(|one| {
            let to_port = (
                &*protocol(one.key.protocol),
                one.key.port,
                one.evidence.asked.address,
            );
            let flow = row(
                [&one.evidence.client, &one.server],
                to_port,
                Some(failed(one)),
            )?;
            let failed_percent = Some(match query.by {
                FlowsBy::Pod => one.percent,
                FlowsBy::Workload | FlowsBy::Namespace => one.attempts.percent(),
            });
            Some(Flow {
                failed_percent,
                ..flow
            })
        });
        let denied = denied
            .iter()
            .filter(|one| !one.audited)
            .filter_map(|denied| {
                let verdict = FlowVerdict::Denied {
                    reason: denied.reason.clone(),
                    policy: denied.policy.clone(),
                    ago_secs: denied.last,
                };
                let shown = &denied.connection;
                let ends = [&shown.client, &shown.server].map(|end| self.names.end_then(end));
                let (protocol, port) = shown.protocol_and_port();
                let to_port = (&*protocol, port, shown.server.address);
                row(ends.each_ref(), to_port, Some((verdict, denied.span())))
            });
        let others = self.others.filter(|_| rows::selects_all(query));
        let others = others.map(|traffic| {
            let ends = [(); 2].map(|()| FlowEnd {
                name: OTHERS.to_owned(),
                kind: EndKind::Outside,
                node: None,
            });
            traffic.of(Flow::idle(ends, "", 0), secs)
        });
        let all = flows.chain(episodes).chain(denied).chain(others);
        let mut answer = rows::answer(all.collect(), query);
        answer.measured_secs = self.measured.map(|time| time.as_secs_f64());
        answer.problem = self.problem();
        answer
    }

    /// The flows that fail, and those that have failed within this many seconds.
    pub fn failures(&self, since_secs: Option<u64>, now: Duration) -> Vec<FailedFlow> {
        let asked = self.episodes.iter().filter(|one| one.role != Role::Probe);
        let asked = asked.filter(|episode| episode.span(now).is_within(since_secs));
        let flows = asked.map(|episode| FailedFlow {
            from: episode.evidence.client.failed(),
            to: episode.server.failed(),
            protocol: protocol(episode.key.protocol),
            port: episode.key.port,
            failure: episode.evidence.failure,
            span: episode.span(now),
            attempts: Some(episode.attempts),
            repeated_bytes: episode.evidence.repeated_bytes,
            other_failures: episode.evidence.other_failures(episode.key.protocol == TCP),
            working_servers: episode.working_servers,
            asked: Some(episode.evidence.asked.failed())
                .filter(|end| end.address != episode.key.server),
            icmp: episode
                .evidence
                .icmp
                .as_ref()
                .map(|(sender, error)| IcmpError {
                    sender: sender.failed(),
                    error: (*error).to_owned(),
                }),
        });
        flows.collect()
    }

    /// Why bytes are missing.
    fn problem(&self) -> Option<String> {
        let (count, cause) = match (self.uncounted, self.without_counters) {
            (0, 0) => return None,
            (0, count) => (
                count,
                "they began before weft first ran there, or while \
                net.netfilter.nf_conntrack_acct was 0"
                    .to_owned(),
            ),
            (count, _) => (count, format!("a node counts at most {MOST_ENTRIES}")),
        };
        let node = &self.names.here;
        Some(format!(
            "{node}: the bytes of {count} connections are missing: {cause}"
        ))
    }

    /// Adds up the smallest flows if there are more than this.
    fn shrink(&mut self, most: usize) {
        if self.flows.len() <= most {
            return;
        }
        let mut sizes: Vec<u64> = self.flows.values().map(Traffic::weight).collect();
        sizes.select_nth_unstable_by(MOST_FLOWS - 1, |a, b| b.cmp(a));
        sizes.truncate(MOST_FLOWS);
        let least = sizes.iter().copied().min().unwrap_or(0);
        let mut room = sizes.iter().filter(|size| **size == least).count();
        let others = self.others.get_or_insert_default();
        self.flows.retain(|_, traffic| {
            let mut stays = traffic.weight() > least;
            if traffic.weight() == least && room > 0 {
                room -= 1;
                stays = true;
            }
            if !stays {
                others.sent += traffic.sent;
                others.received += traffic.received;
                others.opened += traffic.opened;
            }
            stays
        });
    }
}

/// A reading of the tracked connections.
#[derive(Debug)]
pub struct Reading<'a> {
    table: &'a mut Table,
    found: Found,
    /// The connections that the table does not have yet.
    new: HashMap<u64, Entry>,
    /// Whether all connections so far are remembered.
    is_complete: bool,
}

impl Reading<'_> {
    /// Adds a connection. It may come twice.
    pub fn add(&mut self, connection: &TrackedConnection) {
        let table = &mut *self.table;
        let names = &table.sums.names;
        let last = self.found.now.saturating_sub_unsigned(connection.idle);
        if names.is_of_earlier_pod([connection.client, connection.server], last) {
            return;
        }
        let (key, found) = (Key::of(connection), &mut self.found);
        table
            .outcomes
            .add((found, &mut table.failures), names, connection);
        if !table.counts || !names.reports(key, connection.asked) {
            return;
        }
        let number = (connection.id, key, connection.client_port);
        let number = table.hasher.hash_one(number);
        table.sums.without_counters +=
            usize::from(connection.sent.is_none() && connection.phase != Phase::Closed);
        let bytes = |counted: Option<Counted>| counted.map_or(0, |all| all.bytes);
        let (sent, received) = (bytes(connection.sent), bytes(connection.received));
        // The kernel gives the number again to a connection with the same addresses and ports.
        let place = table
            .entries
            .binary_search_by_key(&number, |(number, _)| *number);
        let known = match place {
            Ok(at) => Some(table.entries[at].1),
            Err(_) => self.new.get(&number).copied(),
        };
        let before = known.filter(|before| before.sent <= sent && before.received <= received);
        let is_first = table.readings == 1;
        let is_new = before.is_none() && (table.is_complete || known.is_some());
        table.sums.uncounted += usize::from(before.is_none() && !is_new && !is_first);
        let entry = Entry {
            sent,
            received,
            reading: table.readings,
        };
        if let Ok(at) = place {
            table.entries[at].1 = entry;
        } else if known.is_some() || self.new.len() < MOST_ENTRIES {
            self.new.insert(number, entry);
        } else {
            self.is_complete = false;
        }
        let counted = match before {
            Some(before) => (before.sent, before.received),
            None if is_new => (0, 0),
            None => (sent, received),
        };
        let flow = table.sums.flows.entry((key, connection.asked)).or_default();
        flow.sent += sent - counted.0;
        flow.received += received - counted.1;
        flow.opened += u32::from(is_new);
        table.sums.shrink(MOST_FLOWS + SPARE_FLOWS);
    }

    /// Adds an attempt that this node may have dropped.
    pub fn add_unconfirmed(&mut self, attempt: &Unconfirmed) {
        let table = &mut *self.table;
        let state = (&mut self.found, &mut table.failures);
        table
            .outcomes
            .add_unconfirmed(state, &table.sums.names, attempt);
    }

    /// Calls `list` for the bridge's resolved neighbours, if an added connection needs them.
    pub fn add_neighbours(&mut self, list: impl FnOnce() -> HashSet<IpAddr>) {
        if self.found.needs_neighbours(&self.table.sums.names) {
            self.found.resolved = list();
        }
    }

    /// Ends the reading.
    pub fn end(self, keep_allowed: KeepAllowed<'_>) {
        let (table, now) = (self.table, self.found.now);
        let (names, failures) = (&table.sums.names, &mut table.failures);
        let resets = table.outcomes.resets();
        table
            .outcomes
            .end((self.found, failures), names, keep_allowed);
        failures.judge(names, now);
        // Without an episode, the flow would be listed as one that works.
        let failing = failures.failing_keys();
        for one in resets
            .iter()
            .filter(|one| table.counts && failing.contains(&one.key))
        {
            let flow = table.sums.flows.entry((one.key, one.asked)).or_default();
            flow.opened = flow.opened.saturating_add(one.count);
        }
        table.sums.episodes = table.failures.episodes();
        let reading = table.readings;
        table.entries.retain(|(_, entry)| entry.reading == reading);
        let room = MOST_ENTRIES - table.entries.len();
        table.is_complete = self.is_complete && self.new.len() <= room;
        table.entries.reserve_exact(room.min(self.new.len()));
        table.entries.extend(self.new.into_iter().take(room));
        table.entries.sort_unstable_by_key(|(number, _)| *number);
        table.sums.shrink(MOST_FLOWS);
    }
}

impl Traffic {
    /// The busiest flows stay if there are too many.
    const fn weight(&self) -> u64 {
        self.sent + self.received
    }

    /// The flow with this traffic in that time.
    fn of(&self, flow: Flow, secs: f64) -> Flow {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_precision_loss,
            clippy::cast_sign_loss,
            reason = "a rate need not be exact, and is positive"
        )]
        let rate = |bytes: u64| (bytes as f64 / secs).round() as u64;
        Flow {
            sent: rate(self.sent),
            received: rate(self.received),
            opened: f64::from(self.opened) / secs,
            ..flow
        }
    }
}

/// The packets of the client and the server.
fn packets(one: &TrackedConnection) -> [u64; 2] {
    [one.sent, one.received].map(|counted| counted.map_or(0, |all| all.packets))
}

/// The name of a transport protocol.
fn protocol(number: u8) -> String {
    match number {
        RESOLUTION => String::new(),
        ICMP | ICMPV6 => "icmp".to_owned(),
        TCP => "tcp".to_owned(),
        UDP => "udp".to_owned(),
        SCTP => "sctp".to_owned(),
        other => other.to_string(),
    }
}
