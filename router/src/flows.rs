//! Who talks to whom: adds up the tracked connections of pods.
//!
//! Up to two nodes track a connection, and one of them reports it (`names.rs`). So the flows of all
//! nodes can be added ([`merge`]).

mod names;
pub mod reader;
mod rows;
#[cfg(test)]
mod tests;
mod workload;

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use control::{DeniedConnection, EndKind, Flow, FlowEnd, FlowQuery, FlowVerdict, Flows};
use hostnet::nft::{Counted, TrackedConnection};
use policy::Cluster;

use crate::rules::TCP;
use names::Names;
pub use rows::merge;
pub use workload::workload;

/// Most flows. The smallest are added up as [`OTHERS`].
const MOST_FLOWS: usize = 16_384;
/// While a list is read, there may be more for a moment. They still fit into 32,768 buckets.
const SPARE_FLOWS: usize = 8_192;
/// Most connections whose bytes are remembered, in 7 MB. As many new ones fit into 262,144 buckets,
/// which take 9 MB during a reading.
const MOST_ENTRIES: usize = 229_376;
/// How long a denied connection is reported, in seconds.
const DENIED_SECS: u64 = 60;
/// How long a server may take to answer.
const PATIENCE: Tenths = 30;
/// The ends of the flow that stands for the smallest ones.
const OTHERS: &str = "others";

/// The connections that this node reports, as of the last reading.
#[derive(Debug)]
pub struct Table {
    sums: Sums,
    /// The connections, sorted by a hash of their number, addresses and ports. The kernel's number
    /// alone is not unique: of 160,000 connections, some have the same. A hash table would double
    /// its size while connections come and go.
    entries: Vec<(u64, Entry)>,
    hasher: RandomState,
    /// Whether `entries` has all connections of the last reading, so that any other one is new.
    is_complete: bool,
    /// Number of readings.
    readings: u32,
    /// Time of the last reading.
    read: Duration,
}

/// Their flows.
#[derive(Debug, Clone)]
pub struct Sums {
    names: Names,
    flows: HashMap<Key, Traffic>,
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
    opened: Tenths,
    reading: u32,
}

/// Tenths of a second. Small, because there are many entries.
type Tenths = u32;

/// The connections from one address to another one on the same port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    client: IpAddr,
    server: IpAddr,
    port: u16,
    protocol: u8,
}

/// What has happened since the reading before the last one.
#[derive(Debug, Clone, Copy, Default)]
struct Traffic {
    sent: u64,
    received: u64,
    opened: u32,
    /// When the newest connection with an answer was opened; 0 if that was before the first
    /// reading.
    answered: Tenths,
    /// When the oldest and the newest connection were opened that get no answer.
    waiting: Option<(Tenths, Tenths)>,
}

impl Table {
    /// Knows no connections yet. `node` is the name of this node.
    pub fn new(node: &str) -> Self {
        Self {
            sums: Sums {
                names: Names::new(node),
                flows: HashMap::new(),
                others: None,
                measured: None,
                uncounted: 0,
                without_counters: 0,
            },
            entries: Vec::new(),
            hasher: RandomState::new(),
            is_complete: false,
            readings: 0,
            read: Duration::ZERO,
        }
    }

    /// Begins a reading. If it fails half-way, the table has to be replaced.
    pub fn read(&mut self, cluster: &Cluster, now: Duration) -> Reading<'_> {
        let sums = &mut self.sums;
        sums.names.update(cluster, now);
        sums.flows.clear();
        (sums.others, sums.uncounted, sums.without_counters) = (None, 0, 0);
        self.readings += 1;
        let passed = now.saturating_sub(self.read);
        sums.measured = (self.readings > 1 && !passed.is_zero()).then_some(passed);
        self.read = now;
        Reading {
            table: self,
            now: tenths(now),
            new: HashMap::new(),
            is_complete: true,
        }
    }

    /// Whether there was a reading. Rates are known after the second one.
    pub const fn has_read(&self) -> bool {
        self.readings > 0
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
        let flows = self.flows.iter().filter_map(|(key, traffic)| {
            let verdict = traffic.verdict(now);
            let [from, to] = [key.client, key.server].map(|address| self.names.end(address));
            if !rows::selects(query, [from, to], key.port, &verdict) {
                return None;
            }
            let ends = [from, to].map(|end| end.shown(query.by));
            Some(Flow {
                ipv6: key.server.is_ipv6(),
                ..traffic.flow(ends, protocol(key.protocol), key.port, verdict, secs)
            })
        });
        let is_recent = |one: &&DeniedConnection| !one.audited && one.last <= DENIED_SECS;
        let denied = denied.iter().filter(is_recent).filter_map(|denied| {
            let verdict = FlowVerdict::Denied {
                reason: denied.reason.clone(),
                ago_secs: denied.last,
            };
            let shown = &denied.connection;
            let ends = [&shown.client, &shown.server].map(|end| self.names.end(end.address));
            let (protocol, port) = shown.port.split_once(' ').unwrap_or((&shown.port, "0"));
            let port = port.parse().unwrap_or(0);
            if !rows::selects(query, ends, port, &verdict) {
                return None;
            }
            let ends = ends.map(|end| end.shown(query.by));
            let protocol = protocol.to_lowercase();
            Some(Flow {
                ipv6: shown.server.address.is_ipv6(),
                ..Traffic::default().flow(ends, protocol, port, verdict, secs)
            })
        });
        let others = self.others.filter(|_| rows::selects_all(query));
        let others = others.map(|traffic| {
            let ends = [(); 2].map(|()| FlowEnd {
                name: OTHERS.to_owned(),
                kind: EndKind::Outside,
                node: None,
            });
            traffic.flow(ends, String::new(), 0, FlowVerdict::Forwarded, secs)
        });
        let mut answer = rows::answer(flows.chain(denied).chain(others).collect(), query);
        answer.measured_secs = self.measured.map(|time| time.as_secs_f64());
        answer.problem = self.problem();
        answer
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
    now: Tenths,
    /// The connections that the table does not have yet.
    new: HashMap<u64, Entry>,
    /// Whether all connections so far are remembered.
    is_complete: bool,
}

impl Reading<'_> {
    /// Adds a connection. It may come twice.
    pub fn add(&mut self, connection: &TrackedConnection) {
        let table = &mut *self.table;
        if !table.sums.names.reports(connection) {
            return;
        }
        let TrackedConnection {
            client,
            server,
            port,
            protocol,
            ..
        } = *connection;
        let ends = (client, connection.client_port, server, port);
        let number = table.hasher.hash_one((connection.id, ends, protocol));
        table.sums.without_counters +=
            usize::from(connection.sent.is_none() && !connection.is_closed);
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
        let opened = match before {
            Some(before) => before.opened,
            None if is_first && connection.is_answered => 0,
            None => opened(connection, self.now),
        };
        let entry = Entry {
            sent,
            received,
            opened,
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
        let key = Key {
            client,
            server,
            port,
            protocol,
        };
        let flow = table.sums.flows.entry(key).or_default();
        flow.sent += sent - counted.0;
        flow.received += received - counted.1;
        flow.opened += u32::from(is_new);
        let is_to_many = server.is_multicast() || server == IpAddr::V4(Ipv4Addr::BROADCAST);
        if connection.is_answered || is_to_many {
            flow.answered = flow.answered.max(opened);
        } else if self.now - opened >= PATIENCE {
            let (oldest, newest) = flow.waiting.unwrap_or((opened, opened));
            flow.waiting = Some((oldest.min(opened), newest.max(opened)));
        }
        table.sums.shrink(MOST_FLOWS + SPARE_FLOWS);
    }

    /// Ends the reading.
    pub fn end(self) {
        let table = self.table;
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
    /// Which flows stay if there are too many: those that fail, and then the busiest.
    fn weight(&self) -> u64 {
        match self.waiting {
            Some((_, newest)) if newest > self.answered => u64::MAX,
            _ => self.sent + self.received,
        }
    }

    /// A flow works if a newer connection has got an answer. So a single lost datagram is no
    /// failure.
    fn verdict(&self, now: Duration) -> FlowVerdict {
        match self.waiting {
            Some((oldest, newest)) if newest > self.answered => FlowVerdict::Unanswered {
                for_secs: u64::from(tenths(now).saturating_sub(oldest.max(self.answered)) / 10),
            },
            _ => FlowVerdict::Forwarded,
        }
    }

    fn flow(
        &self,
        [from, to]: [FlowEnd; 2],
        protocol: String,
        port: u16,
        verdict: FlowVerdict,
        secs: f64,
    ) -> Flow {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_precision_loss,
            clippy::cast_sign_loss,
            reason = "a rate need not be exact, and is positive"
        )]
        let rate = |bytes: u64| (bytes as f64 / secs).round() as u64;
        Flow {
            from,
            to,
            protocol,
            port,
            ipv6: false,
            sent: rate(self.sent),
            received: rate(self.received),
            opened: f64::from(self.opened) / secs,
            verdict,
        }
    }
}

/// So that there is a time before the first reading.
const EARLIER: Tenths = 1200;

fn tenths(time: Duration) -> Tenths {
    let tenths = u32::try_from(time.as_millis() / 100).unwrap_or(Tenths::MAX);
    tenths.saturating_add(EARLIER)
}

/// When a new entry was opened. A client without an answer repeats its first packet after a second
/// or later (RFC 6298 §2), up to six times on Linux. Newer kernels do not count these packets, but
/// leave the entry's timer running.
fn opened(connection: &TrackedConnection, now: Tenths) -> Tenths {
    let packets = connection.sent.map_or(1, |sent| sent.packets);
    let repeated = match connection.protocol {
        TCP if !connection.is_answered => packets.clamp(1, 7) - 1,
        _ => 0,
    };
    let secs = u32::try_from(repeated).unwrap_or(0).max(connection.waited);
    now - secs.saturating_mul(10).min(EARLIER - 1)
}

/// The name of a transport protocol.
fn protocol(number: u8) -> String {
    match number {
        1 | 58 => "icmp".to_owned(),
        TCP => "tcp".to_owned(),
        17 => "udp".to_owned(),
        132 => "sctp".to_owned(),
        other => other.to_string(),
    }
}
