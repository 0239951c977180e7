//! Finds attempts and their outcomes in tracked connections and logged packets, each once.
//!
//! | outcome | evidence |
//! | --- | --- |
//! | answered | the server has sent a packet |
//! | refused, rejected | a logged reset or ICMP error |
//! | no answer | no packet of the server for [`PATIENCE`], or three searches for its MAC address |
//! | denied | no answer or an ICMP error, and the policies forbid the connection |
//! | stalled | one side of an open connection repeats data, and the other sends nothing |
//!
//! Conntrack forgets a reset connection after 10 s, and a very large table is read less often. The
//! failing share is then overstated. Attempts that quickly reuse a source port count once.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use control::Failure;
use hostnet::nft::{Phase, TrackedConnection};
use policy::{Connection, Protocol};

use super::failures::{Attempt, Failures};
use super::names::Names;
use super::window::{LASTING, PATIENCE, Secs, secs};
use super::{Key, MOST_ENTRIES, SEARCH, packets};
use crate::connectivity::DNS_PORT;
use crate::rules::refusals::{Logged, Refusal};
use crate::rules::{ICMP, ICMPV6, SCTP, TCP, UDP};

/// How long an open connection may wait for an acknowledgement.
const STALLED: Secs = 5;
/// TCP repeats data after this time at the latest (`TCP_RTO_MAX`). Conntrack keeps an attempt as long.
const REPEATED: Secs = 125;
/// The kernel repeats a search for a MAC address after a second, and gives up after three.
const REQUESTS: (Duration, u32) = (Duration::from_millis(1600), 3);
/// Most items of each list and table, except those of the counted and the logged.
const MOST: usize = 16_384;
/// Marks the hash of a connection that had clearly ended before the reading.
const ENDED: u32 = 1;

/// Keeps those of the connections that policies allow.
pub type KeepAllowed<'a> = &'a dyn Fn(&mut Vec<Connection>);

/// What has to be known from one reading to the next.
#[derive(Debug, Default)]
pub(super) struct Outcomes {
    /// Hashes of the connections that are counted.
    counted: HashSet<u32>,
    /// The time of the last reading.
    read: Secs,
    /// By a hash of the connection.
    waiting: HashMap<u32, Waiting>,
    /// What was logged since the last reading.
    logged: Vec<Attempt>,
    /// When attempts got an ICMP error, which leaves them tracked, until a reading finds them.
    rejected: HashMap<(Key, u16), Secs>,
    /// The last request of each search, and their number.
    searches: HashMap<[IpAddr; 2], (Duration, u32)>,
    hasher: RandomState,
}

/// An open connection with data that is not acknowledged.
#[derive(Debug, Clone, Copy)]
struct Waiting {
    since: Secs,
    /// The packets of the client and the server then.
    packets: [u64; 2],
    /// The bytes of the side that waits.
    bytes: u64,
    has_stalled: bool,
}

/// Whether an attempt without an answer has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Silence {
    /// The protocol expects one.
    Fails,
    /// Earlier datagrams were answered.
    FailsIfGone,
    /// One-way traffic that this node routes, so its neighbour table has the evidence.
    FailsIfUnresolved,
    /// One-way traffic between pods. A failed neighbour resolution of the client is logged.
    Normal,
}

/// What a reading has found so far.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) now: Secs,
    counted: HashSet<u32>,
    waiting: HashMap<u32, Waiting>,
    /// The number of attempts, with the asked address, the time, and what their silence means.
    unanswered: HashMap<(Key, IpAddr, Secs, Silence), u32>,
    /// The number of open connections with traffic, with the asked address.
    active: HashMap<(Key, IpAddr), u32>,
    /// Who only has the rest of a connection for which address.
    left_over: HashSet<[IpAddr; 2]>,
    /// The addresses for which this node has a MAC address. Empty unless they are needed.
    pub(super) resolved: HashSet<IpAddr>,
}

impl Found {
    /// Whether an outcome depends on [`Self::resolved`].
    pub(super) fn needs_neighbours(&self, names: &Names) -> bool {
        self.unanswered.keys().any(|(key, .., silence)| {
            *silence == Silence::FailsIfUnresolved && names.ended(key.server).is_some()
        })
    }

    pub(super) fn at(now: Secs) -> Self {
        Self {
            now,
            ..Self::default()
        }
    }
}

const fn attempt(key: Key, asked: IpAddr, at: Secs, failure: Option<Failure>) -> Attempt {
    Attempt {
        key,
        asked,
        at,
        count: 1,
        is_open: false,
        failure,
        began: at,
        icmp: None,
        repeated_bytes: None,
    }
}

impl Outcomes {
    /// Notes a logged packet that stands for `count`. Returns whether there was room.
    pub(super) fn log(&mut self, logged: Logged, count: u32, now: Duration) -> bool {
        let (key, asked, client_port, failure, icmp) = match logged {
            Logged::Search { client, server } => {
                if !self.is_in_vain([client, server], now) {
                    return true;
                }
                let (port, protocol) = (0, SEARCH);
                let key = Key {
                    client,
                    server,
                    port,
                    protocol,
                };
                (key, server, 0, Failure::Unanswered, None)
            }
            Logged::Refusal(refusal) => {
                let Refusal { client, server, .. } = refusal;
                let key = Key {
                    client: client.ip(),
                    server: server.ip(),
                    port: server.port(),
                    protocol: refusal.protocol,
                };
                match refusal.icmp.filter(|_| !refusal.is_of_closed_port()) {
                    Some(icmp) => (
                        key,
                        refusal.asked,
                        client.port(),
                        Failure::Rejected,
                        Some(icmp),
                    ),
                    None => (key, refusal.asked, client.port(), Failure::Refused, None),
                }
            }
        };
        let stays_tracked = icmp.is_some() || key.protocol == UDP;
        if stays_tracked && self.rejected.len() < MOST {
            self.rejected.insert((key, client_port), secs(now));
        }
        // The others that it stands for are found in conntrack, without an answer.
        let count = if stays_tracked && expects_answer(key) {
            1
        } else {
            count
        };
        let has_room = self.logged.len() < 2 * MOST;
        let attempt = attempt(key, asked, secs(now), Some(failure));
        let attempt = Attempt {
            count,
            icmp,
            ..attempt
        };
        self.logged.extend(has_room.then_some(attempt));
        has_room
    }

    /// The attempts since the last reading that a reset has removed from conntrack.
    pub(super) fn resets(&self) -> Vec<Attempt> {
        let logged = self.logged.iter().copied();
        Vec::from_iter(logged.filter(|one| one.key.protocol == TCP && one.icmp.is_none()))
    }

    /// Whether this request is the last one of a search.
    fn is_in_vain(&mut self, ends: [IpAddr; 2], now: Duration) -> bool {
        let before = self.searches.remove(&ends);
        let before = before.filter(|(last, _)| now <= *last + REQUESTS.0);
        let requests = before.map_or(0, |(_, requests)| requests) + 1;
        if requests < REQUESTS.1 && self.searches.len() < MOST {
            self.searches.insert(ends, (now, requests));
        }
        requests == REQUESTS.1
    }

    /// Looks at a tracked connection.
    pub(super) fn add(
        &mut self,
        (found, failures): (&mut Found, &mut Failures),
        names: &Names,
        one: &TrackedConnection,
    ) {
        let (key, is_tcp) = (Key::of(one), one.protocol == TCP);
        let last = found.now.saturating_sub_unsigned(one.idle);
        let sent = packets(one)[0];
        let has_fallen_silent = failures.observe_replies(names, one, found.now);
        // Datagrams keep their entry when the pod that has answered ends.
        let is_lost = has_fallen_silent && !is_tcp;
        let is_answered = one.is_answered && !is_lost;
        // Each further datagram without an answer is an attempt.
        let round = (!is_answered).then_some(if is_tcp { 0 } else { sent });
        #[expect(clippy::cast_possible_truncation, reason = "a hash")]
        let hash = self.hasher.hash_one((one.id, key, one.client_port, round)) as u32;
        // The next connection from the same port usually gets the same ID. But one that has ended has
        // no more packets, unless it repeats some.
        let is_closed = one.phase == Phase::Closed;
        let number = hash & !ENDED | u32::from(is_closed && one.idle >= 2);
        let is_old = last < self.read || is_closed && one.unacknowledged.contains(&true);
        let is_known = self.counted.remove(&(hash | ENDED)) && is_old
            || self.counted.remove(&(hash & !ENDED))
            || found.counted.contains(&number);
        if is_known {
            found.counted.insert(number);
        } else if !is_relevant(names, one) {
            return;
        }
        if is_tcp && is_answered {
            self.watch((found, failures), names, one, number);
        }
        // Older kernels count a repeated SYN, which follows after a second or later (RFC 6298 §2).
        let repeated = Secs::try_from(sent.clamp(1, 7) - 1).unwrap_or(0);
        let is_decided = match (is_answered, one.phase) {
            (true, phase) => phase != Phase::Opening,
            // Otherwise it is the rest of a connection that the kernel had forgotten.
            (false, phase) if is_tcp && phase != Phase::Opening => false,
            (false, _) => found.now - last + repeated >= PATIENCE,
        };
        if is_known || !is_decided {
            return;
        }
        if self.counted.len() + found.counted.len() >= 2 * MOST_ENTRIES {
            failures.omitted += u64::from(!is_answered);
            return;
        }
        found.counted.insert(number);
        if is_answered {
            failures.count(names, attempt(key, one.asked, last, None));
        } else if last >= 0 && self.rejected.remove(&(key, one.client_port)).is_none() {
            // Earlier attempts outlive the connections that have ended their failure.
            let at = if is_tcp { last - repeated } else { last };
            let silence = if expects_answer(key) || one.asked_port == DNS_PORT {
                Silence::Fails
            } else if is_lost {
                Silence::FailsIfGone
            } else if one.asked != one.server || names.runs_here(one.client).is_none() {
                Silence::FailsIfUnresolved
            } else {
                Silence::Normal
            };
            let is_added = increment(&mut found.unanswered, (key, one.asked, at, silence));
            failures.omitted += u64::from(!is_added);
        }
    }

    /// Looks for a stall of a TCP connection with an answer.
    fn watch(
        &self,
        (found, failures): (&mut Found, &mut Failures),
        names: &Names,
        one: &TrackedConnection,
        number: u32,
    ) {
        let (key, now) = (Key::of(one), found.now);
        let last = now.saturating_sub_unsigned(one.idle);
        let sender = one.unacknowledged.iter().position(|is| *is);
        if sender.is_some() && found.left_over.len() < MOST {
            if names.ended(one.client).is_some() {
                found.left_over.insert([one.server, one.client]);
            } else if one.phase == Phase::Closed {
                found.left_over.insert([one.client, one.server]);
            }
        }
        // The kernel goes on repeating data after the client has given up a pod that has ended.
        if let Some(end) = names.ended(one.server).filter(|_| sender.is_some())
            && failures.has_moved_on(names, &attempt(key, one.asked, secs(end) - LASTING, None))
        {
            let has_room = found.left_over.len() < MOST;
            found
                .left_over
                .extend(has_room.then_some([one.client, one.server]));
            return;
        }
        let is_of_pod = || names.runs_here(one.client).is_some();
        let (sender, failure) = match (one.phase, sender) {
            (Phase::Open, Some(0)) => (0, Failure::ServerStalled),
            // Clients outside the cluster often vanish. One that gives up is still there.
            (Phase::Open, Some(1)) if is_of_pod() => (1, Failure::ClientStalled),
            (Phase::Abandoned, Some(1)) => (1, Failure::ClientStalled),
            // A few customers with bad lines are no problem beside many short connections.
            (phase, None)
                if now - last <= LASTING
                    && (phase == Phase::Open || phase == Phase::Closed && !is_of_pod()) =>
            {
                increment(&mut found.active, (key, one.asked));
                return;
            }
            _ => return,
        };
        let packets = packets(one);
        let bytes = [one.sent, one.received][sender].map_or(0, |all| all.bytes);
        let is_silent = |then: &&Waiting| then.packets[1 - sender] == packets[1 - sender];
        let before = self.waiting.get(&number).filter(is_silent).copied();
        let mut then = before.unwrap_or(Waiting {
            since: last,
            packets,
            bytes,
            has_stalled: false,
        });
        let repeats = packets[sender] > then.packets[sender] && now - last <= REPEATED;
        if repeats && now - then.since >= STALLED {
            let is_new = !std::mem::replace(&mut then.has_stalled, true);
            failures.add_outcome("stalled", (is_new && names.reports(key, one.asked)).into());
            let stalled = Attempt {
                is_open: true,
                began: then.since,
                repeated_bytes: Some(
                    bytes.saturating_sub(then.bytes) / (packets[sender] - then.packets[sender]),
                ),
                ..attempt(key, one.asked, now, Some(failure))
            };
            failures.count(names, stalled);
        } else if before.is_none() && one.phase == Phase::Open && self.waiting.contains_key(&number)
        {
            // The other side has sent something since the last reading, and has not given up.
            increment(&mut found.active, (key, one.asked));
        }
        if found.waiting.len() < MOST || before.is_some() {
            found.waiting.insert(number, then);
        }
    }

    /// Ends a reading, and counts what had to wait for that.
    pub(super) fn end(
        &mut self,
        (found, failures): (Found, &mut Failures),
        names: &Names,
        keep_allowed: KeepAllowed<'_>,
    ) {
        let now = found.now;
        let connection = |key: &Key| Connection {
            client: key.client,
            server: key.server,
            protocol: Protocol::of_number(key.protocol),
            port: key.port,
        };
        let silent = found.unanswered.keys().map(|(key, ..)| connection(key));
        // During a migration, kube-router enforces the same policies with ICMP errors.
        let is_rejected = |logged: &Attempt| logged.failure == Some(Failure::Rejected);
        let rejected = self
            .logged
            .iter()
            .filter(|one| is_rejected(one))
            .map(|one| connection(&one.key));
        let mut allowed = Vec::from_iter(BTreeSet::from_iter(silent.chain(rejected)));
        keep_allowed(&mut allowed);
        for ((key, asked, at, silence), count) in found.unanswered {
            let fails = match silence {
                Silence::Fails => true,
                Silence::FailsIfGone => failures.is_gone(names, key.server),
                Silence::FailsIfUnresolved => {
                    failures.is_gone(names, key.server) && !found.resolved.contains(&key.server)
                }
                Silence::Normal => false,
            };
            let is_allowed = allowed.binary_search(&connection(&key)).is_ok();
            if is_allowed && fails {
                let silent = attempt(key, asked, at, Some(Failure::Unanswered));
                failures.count(names, Attempt { count, ..silent });
            } else if !is_allowed && names.reports(key, asked) {
                // The node that denies it has the evidence.
                failures.add_outcome("denied", count);
            }
        }
        for logged in std::mem::take(&mut self.logged) {
            let (key, ends) = (logged.key, [logged.key.client, logged.key.server]);
            let is_own = match key.protocol {
                SEARCH => {
                    names.runs_here(key.client) == Some(true) && !found.left_over.contains(&ends)
                }
                _ => names.reports(key, logged.asked),
            };
            if is_own && is_rejected(&logged) && allowed.binary_search(&connection(&key)).is_err() {
                failures.add_outcome("denied", logged.count);
            } else if is_own && !names.is_of_earlier_pod(ends, logged.at) {
                failures.count(names, logged);
            }
        }
        let has_stalls = found.waiting.values().any(|one| one.has_stalled);
        for ((key, asked), count) in found.active.into_iter().filter(|_| has_stalls) {
            let (is_open, works) = (true, attempt(key, asked, now, None));
            let works = Attempt {
                count,
                is_open,
                ..works
            };
            failures.count(names, works);
        }
        self.rejected.retain(|_, at| now - *at <= REPEATED);
        self.searches
            .retain(|_, (at, _)| now - secs(*at) <= PATIENCE);
        (self.counted, self.waiting, self.read) = (found.counted, found.waiting, now);
    }
}

/// Whether silence is a failure. Much UDP traffic is one-way.
const fn expects_answer(key: Key) -> bool {
    matches!(key.protocol, ICMP | ICMPV6 | TCP | SCTP) || key.port == DNS_PORT
}

/// The nodes of both ends look, so that a survey knows how far the packets have come.
fn is_relevant(names: &Names, one: &TrackedConnection) -> bool {
    let is_to_many = one.server.is_multicast() || one.server == IpAddr::V4(Ipv4Addr::BROADCAST);
    !is_to_many
        && (names.runs_here(one.server) == Some(true) || names.reports(Key::of(one), one.asked))
}

/// Returns whether there was room.
fn increment<K: Eq + std::hash::Hash>(counts: &mut HashMap<K, u32>, key: K) -> bool {
    let has_room = counts.len() < MOST || counts.contains_key(&key);
    if has_room {
        *counts.entry(key).or_default() += 1;
    }
    has_room
}
