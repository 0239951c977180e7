//! Finds attempts and their outcomes in conntrack entries and logged packets, each once.
//!
//! | outcome | evidence |
//! | --- | --- |
//! | answered | the server has sent a packet |
//! | refused, rejected | a logged reset or ICMP error |
//! | no answer | [`PATIENCE`] without a reply, a drop on this node, or a failed neighbour resolution |
//! | denied | no answer or an ICMP error, and the policies forbid the connection |
//! | stalled | see `stalls.rs` |
//!
//! Conntrack forgets a reset connection after 10 s, and a very large table is read less often. The
//! failing share is then overstated. Attempts that quickly reuse a source port count once.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use hostnet::nft::{Phase, TrackedConnection};
use policy::{Connection, Protocol};

use super::failures::Failures;
use super::names::Names;
use super::outcome::{Attempt, Outcome};
use super::resolutions::Resolutions;
use super::stalls::{STALL_TIMEOUT, Stalls, lacks_segments};
use super::window::{LASTING, PATIENCE, Secs, secs};
use super::{Key, MOST_ENTRIES, RESOLUTION, packets};
use crate::rules::refusals::Logged;
use crate::rules::unconfirmed::Unconfirmed;
use crate::rules::{DNS_PORT, ICMP, ICMPV6, SCTP, TCP, UDP};

/// TCP retransmits after this time at the latest (`TCP_RTO_MAX`). Conntrack keeps an attempt as long.
pub(super) const MAX_RTO: Secs = 125;
/// The capacity of each table, except those of the counted and the logged.
pub(super) const MAX_ITEMS: usize = 16_384;

/// Keeps those of the connections that policies allow.
pub type KeepAllowed<'a> = &'a dyn Fn(&mut Vec<Connection>);

/// The hash of a conntrack entry. As bytes, it needs no padding in a table.
type Hash = [u8; 4];

/// What has to be known from one reading to the next.
#[derive(Debug, Default)]
pub(super) struct Outcomes {
    counted: HashMap<Hash, Counted>,
    /// The time of the last reading.
    read: Secs,
    /// What was logged since the last reading.
    logged: Vec<Attempt>,
    /// When attempts got an ICMP error, which leaves them tracked, until a reading finds them.
    rejected: HashMap<(Key, u16), Secs>,
    /// When the counted attempts began that this node has dropped.
    dropped: HashMap<(Key, u16), Secs>,
    stalls: Stalls,
    resolutions: Resolutions,
    hasher: RandomState,
}

/// The state of a conntrack entry that has been counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Counted {
    Live,
    /// It had clearly ended before the reading.
    Ended,
    /// It has been counted as [`Outcome::Incomplete`].
    Incomplete,
}

/// What an attempt without an answer means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Silence {
    /// The protocol expects an answer.
    Fails,
    /// This node has dropped it. If a policy did, that has its own counter.
    Dropped,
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
    counted: HashMap<Hash, Counted>,
    dropped: HashMap<(Key, u16), Secs>,
    /// The number of attempts, with the asked address, the time, and what their silence means.
    unanswered: HashMap<(Key, IpAddr, Secs, Silence), u32>,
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

impl Outcomes {
    /// Notes a logged packet that stands for `count`. Returns whether there was room.
    pub(super) fn log(&mut self, logged: Logged, mut count: u32, now: Duration) -> bool {
        let (key, asked, outcome) = match logged {
            Logged::Search { client, server } => {
                if !self.resolutions.is_last_request([client, server], now) {
                    return true;
                }
                (Key::resolution(client, server), server, Outcome::Unanswered)
            }
            Logged::Refusal(refusal) => {
                let key = Key::new(refusal.client.ip(), refusal.server, refusal.protocol);
                let outcome = match refusal.icmp.filter(|_| !refusal.is_of_closed_port()) {
                    Some((sender, error)) => Outcome::Rejected(sender, error),
                    None => Outcome::Refused,
                };
                let stays_tracked = outcome != Outcome::Refused || key.protocol == UDP;
                if stays_tracked && self.rejected.len() < MAX_ITEMS {
                    self.rejected
                        .insert((key, refusal.client.port()), secs(now));
                }
                // The others that it stands for are found in conntrack, without an answer.
                if stays_tracked && expects_answer(key) {
                    count = 1;
                }
                (key, refusal.asked, outcome)
            }
        };
        let has_room = self.logged.len() < 2 * MAX_ITEMS;
        let attempt = Attempt::new(key, asked, secs(now), outcome).times(count);
        self.logged.extend(has_room.then_some(attempt));
        has_room
    }

    /// The attempts since the last reading that a reset has removed from conntrack.
    pub(super) fn resets(&self) -> Vec<Attempt> {
        let is_reset = |one: &Attempt| one.key.protocol == TCP && one.outcome == Outcome::Refused;
        self.logged.iter().copied().filter(is_reset).collect()
    }

    /// Looks at an attempt that has entered this node, and has not passed it.
    pub(super) fn add_unconfirmed(
        &self,
        (found, failures): (&mut Found, &mut Failures),
        names: &Names,
        one: &Unconfirmed,
    ) {
        let key = Key::new(one.client.ip(), one.server, one.protocol);
        let (id, at) = ((key, one.client.port()), found.now - secs(one.age));
        if found.now - at < PATIENCE
            || at < 0
            || is_to_many(key.server)
            || names.runs_here(key.client) != Some(true)
            || names.is_of_earlier_pod([key.client, key.server], at)
        {
            return;
        }
        // The kernel's set bounds this table.
        found.dropped.insert(id, at);
        if self.dropped.get(&id).is_none_or(|old| at > old + PATIENCE) {
            let is_added = increment(
                &mut found.unanswered,
                (key, one.asked, at, Silence::Dropped),
            );
            failures.omitted += u64::from(!is_added);
        }
    }

    /// Looks at a conntrack entry.
    pub(super) fn add(
        &mut self,
        (found, failures): (&mut Found, &mut Failures),
        names: &Names,
        one: &TrackedConnection,
    ) {
        let (key, now) = (Key::of(one), found.now);
        failures.omitted += u64::from(!self.resolutions.observe(names, one, now));
        // Datagrams keep their entry when the pod that has answered ends.
        let has_fallen_silent = failures.observe(names, one, now) && one.protocol != TCP;
        let is_answered = one.is_answered && !has_fallen_silent;
        let hash = self.hash(one, is_answered);
        let before = self.take_counted(hash, one, found);
        if before.is_none() && (is_to_many(one.server) || !names.reports(key, one.asked)) {
            return;
        }
        if one.protocol == TCP && is_answered {
            self.watch((names, failures), (one, hash), now);
        }
        let is_suspect = is_answered && lacks_segments(names, one);
        let outcome = outcome(one, is_answered, is_suspect);
        let state = match (outcome, before) {
            (None, None) => return,
            (Some(Outcome::Incomplete), _) => Counted::Incomplete,
            (_, Some(Counted::Incomplete)) if is_suspect => Counted::Incomplete,
            _ if one.phase == Phase::Closed && one.idle >= 2 => Counted::Ended,
            _ => Counted::Live,
        };
        if before.is_none() && self.counted.len() + found.counted.len() >= 2 * MOST_ENTRIES {
            failures.omitted += u64::from(outcome != Some(Outcome::Answered));
            return;
        }
        found.counted.insert(hash, state);
        // A reading may have found the connection answered before its data was due.
        let is_new = before.is_none_or(|before| state == Counted::Incomplete && before != state);
        let last = now.saturating_sub_unsigned(one.idle);
        match outcome.filter(|_| is_new) {
            Some(Outcome::Answered) => {
                failures.count(names, Attempt::new(key, one.asked, last, Outcome::Answered));
                failures.note_translation(one, last);
            }
            // Failures before the start outlive the connections that have ended their problem.
            _ if last < 0 => {}
            Some(Outcome::Unanswered) => self.add_unanswered((found, failures), names, one),
            Some(outcome) => failures.count(names, Attempt::new(key, one.asked, last, outcome)),
            None => {}
        }
    }

    /// Each further datagram without an answer is an attempt, and so has another hash.
    fn hash(&self, one: &TrackedConnection, is_answered: bool) -> Hash {
        let datagrams = packets(one)[0] * u64::from(one.protocol != TCP);
        let round = (!is_answered).then_some(datagrams);
        let entry = (one.id, Key::of(one), one.client_port, round);
        let [a, b, c, d, ..] = self.hasher.hash_one(entry).to_ne_bytes();
        [a, b, c, d]
    }

    /// How the entry was counted before, if it was.
    fn take_counted(
        &mut self,
        hash: Hash,
        one: &TrackedConnection,
        found: &Found,
    ) -> Option<Counted> {
        // The next connection from the same port usually gets the same ID. But one that has ended has
        // no more packets, unless it retransmits.
        let is_old = found.now.saturating_sub_unsigned(one.idle) < self.read
            || one.phase == Phase::Closed && one.unacknowledged.contains(&true);
        let before = self.counted.remove(&hash);
        let before = before.filter(|state| *state != Counted::Ended || is_old);
        before.or_else(|| found.counted.get(&hash).copied())
    }

    /// Looks for a stall of an answered TCP connection.
    fn watch(
        &mut self,
        (names, failures): (&Names, &mut Failures),
        (one, hash): (&TrackedConnection, Hash),
        now: Secs,
    ) {
        // The kernel goes on retransmitting after the client has given up a pod that has ended.
        if one.unacknowledged.contains(&true)
            && let Some(end) = names.ended(one.server)
            && failures.has_moved_on(names, one, secs(end) - LASTING)
        {
            return self.resolutions.excuse([one.client, one.server]);
        }
        let hash = u32::from_ne_bytes(hash);
        self.stalls.observe((names, failures), (one, hash), now);
    }

    /// Keeps an attempt without an answer until the policies have been asked.
    fn add_unanswered(
        &mut self,
        (found, failures): (&mut Found, &mut Failures),
        names: &Names,
        one: &TrackedConnection,
    ) {
        let key = Key::of(one);
        if self.rejected.remove(&(key, one.client_port)).is_some() {
            return;
        }
        let silence = if expects_answer(key) || one.asked_port == DNS_PORT {
            Silence::Fails
        } else if one.is_answered {
            Silence::FailsIfGone
        } else if one.asked != one.server || names.runs_here(one.client).is_none() {
            Silence::FailsIfUnresolved
        } else {
            Silence::Normal
        };
        let age = if key.protocol == TCP {
            waited(one)
        } else {
            one.idle
        };
        let at = found.now.saturating_sub_unsigned(age);
        let is_added = increment(&mut found.unanswered, (key, one.asked, at, silence));
        failures.omitted += u64::from(!is_added);
    }

    /// Ends a reading, and counts what had to wait for that.
    pub(super) fn end(
        &mut self,
        (found, failures): (Found, &mut Failures),
        names: &Names,
        keep_allowed: KeepAllowed<'_>,
    ) {
        let now = found.now;
        // During a migration, kube-router enforces the same policies with ICMP errors.
        let is_rejected = |one: &Attempt| matches!(one.outcome, Outcome::Rejected(..));
        let rejected = self.logged.iter().filter(|one| is_rejected(one));
        let silent = found.unanswered.keys().map(|(key, ..)| *key);
        let keys = silent.chain(rejected.map(|one| one.key));
        let mut allowed = Vec::from_iter(BTreeSet::from_iter(keys.map(connection)));
        keep_allowed(&mut allowed);
        let is_allowed = |key| allowed.binary_search(&connection(key)).is_ok();

        for ((key, asked, at, silence), count) in found.unanswered {
            let fails = match silence {
                Silence::Fails | Silence::Dropped => true,
                Silence::FailsIfGone => failures.is_gone(names, key.server),
                Silence::FailsIfUnresolved => {
                    failures.is_gone(names, key.server) && !found.resolved.contains(&key.server)
                }
                Silence::Normal => false,
            };
            if is_allowed(key) && fails {
                let attempt = Attempt::new(key, asked, at, Outcome::Unanswered);
                failures.count(names, attempt.times(count));
            } else if !is_allowed(key) && silence != Silence::Dropped {
                // The node that denies it has the evidence.
                failures.add_outcome("denied", count);
            }
        }
        for logged in std::mem::take(&mut self.logged) {
            let (key, ends) = (logged.key, [logged.key.client, logged.key.server]);
            let is_own = match key.protocol {
                RESOLUTION => self.resolutions.counts(names, ends),
                _ => names.reports(key, logged.asked),
            };
            if is_own && is_rejected(&logged) && !is_allowed(key) {
                failures.add_outcome("denied", logged.count);
            } else if is_own && !names.is_of_earlier_pod(ends, logged.at) {
                failures.count(names, logged);
            }
        }
        self.stalls.end(names, failures, now);
        self.resolutions.end(names, now);
        self.rejected.retain(|_, at| now - *at <= MAX_RTO);
        (self.counted, self.dropped, self.read) = (found.counted, found.dropped, now);
    }
}

/// The outcome of an entry, or `None` while it is undecided. A suspect one [`lacks_segments`].
fn outcome(one: &TrackedConnection, is_answered: bool, is_suspect: bool) -> Option<Outcome> {
    match (is_answered, one.phase) {
        (true, Phase::Opening) => None,
        (true, _) if is_suspect => {
            (one.idle >= STALL_TIMEOUT.unsigned_abs()).then_some(Outcome::Incomplete)
        }
        (true, _) => Some(Outcome::Answered),
        // The rest of a connection that the kernel had forgotten.
        (false, phase) if one.protocol == TCP && phase != Phase::Opening => None,
        (false, _) => (waited(one) >= PATIENCE.unsigned_abs()).then_some(Outcome::Unanswered),
    }
}

/// Seconds since the first packet, at least. Older kernels count a repeated SYN, which follows after
/// a second or later (RFC 6298 §2).
fn waited(one: &TrackedConnection) -> u32 {
    let repeated = packets(one)[0].clamp(1, 7) - 1;
    one.idle.saturating_add(repeated.try_into().unwrap_or(0))
}

fn connection(key: Key) -> Connection {
    Connection {
        client: key.client,
        server: key.server,
        protocol: Protocol::of_number(key.protocol),
        port: key.port,
    }
}

/// Whether silence is a failure. Much UDP traffic is one-way.
const fn expects_answer(key: Key) -> bool {
    matches!(key.protocol, ICMP | ICMPV6 | TCP | SCTP) || key.port == DNS_PORT
}

fn is_to_many(server: IpAddr) -> bool {
    server.is_multicast() || server == IpAddr::V4(Ipv4Addr::BROADCAST)
}

/// Returns whether there was room.
pub(super) fn increment<K: Eq + std::hash::Hash>(counts: &mut HashMap<K, u32>, key: K) -> bool {
    let has_room = counts.len() < MAX_ITEMS || counts.contains_key(&key);
    if has_room {
        *counts.entry(key).or_default() += 1;
    }
    has_room
}
