//! The flows that fail, and those that have failed in the last hour.
//!
//! The nodes of both ends record a failure, so the survey knows how far the packets came.
//!
//! | failure | evidence |
//! | --- | --- |
//! | refused | a logged reset or ICMP error |
//! | no answer | a connection without a packet of the server; the server's [queues](TcpQueues) may say why |
//! | stalled | one side repeats data, and the other sends nothing |
//! | hung | the server does not read its data, or has left several requests without an answer or a FIN |
//! | gone | any of these, or a search for its MAC address, after the server's pod has ended |
//!
//! A flow works again when the server answers after the last attempt that failed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use control::{Failure, Span, SurveyRequest, share_fairly};
use hostnet::nft::{Counted, Phase, TrackedConnection};
use hostnet::tcp_queues::TcpQueues;

use super::names::{End, Names};
use super::{Key, MOST_ENTRIES};
use crate::rules::TCP;
use crate::rules::refusals::Refusal;

/// Seconds on the reader's clock. They are negative before its start.
pub(super) type Secs = i32;

/// How long a server may take to answer, and a stalled connection to go on.
const PATIENCE: Secs = 3;
const STALLED: Secs = 5;
/// A client that has not tried for this long has given up.
const GIVEN_UP: Secs = 60;
/// TCP repeats data after this time at the latest (`TCP_RTO_MAX`).
const REPEATED: Secs = 125;
/// A client that sends more packets without an answer expects none.
const REQUEST: u64 = 8;
/// A server hangs if it keeps this many abandoned requests open. Fewer may be long polls.
const ABANDONED: u32 = 4;
/// Most flows that fail, of one client and of all, and most that have failed.
const MOST_OF_CLIENT: usize = 64;
const MOST: usize = 1024;
/// Most connections that are watched because they wait, and most logged packets that do.
const MOST_WAITING: usize = 16_384;
/// Pods whose queues are read in one reading.
const INSPECTED: usize = 8;

/// A flow, for as long as it has failed.
#[derive(Debug, Clone)]
pub(super) struct Episode {
    pub(super) key: Key,
    /// The client and the server.
    pub(super) ends: [End; 2],
    pub(super) sign: Sign,
    /// When it was last known to fail.
    seen: Secs,
    ended: Option<Secs>,
}

/// What shows that a flow fails.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sign {
    pub(super) failure: Failure,
    /// See [`TrackedConnection::asked`].
    pub(super) asked: IpAddr,
    began: Secs,
    /// The start of the last attempt, which a later answer outweighs. [`Secs::MAX`] for an open
    /// connection: it fails whatever others do.
    attempt: Secs,
    /// The last packet.
    last: Secs,
    /// Whether it comes from the log, so that readings do not confirm it.
    is_logged: bool,
}

impl Sign {
    fn and(self, other: Self, protocol: u8) -> Self {
        if protocol != TCP && self.is_logged != other.is_logged {
            // Datagrams may expect no answer. The refusals are over if later ones get none.
            let [silent, refused] = if self.is_logged {
                [other, self]
            } else {
                [self, other]
            };
            let began = silent.began.max(refused.last);
            return match silent.last > refused.last + STALLED {
                true => Self { began, ..silent },
                false => refused,
            };
        }
        Self {
            began: self.began.min(other.began),
            last: self.last.max(other.last),
            ..std::cmp::max_by_key(self, other, |sign| (sign.attempt, sign.is_logged))
        }
    }
}

impl Episode {
    pub(super) fn span(&self, now: Duration) -> Span {
        let age = |time: Secs| u64::try_from(secs(now).saturating_sub(time)).unwrap_or(0);
        Span {
            began_secs: age(self.sign.began),
            last_secs: age(self.sign.last),
            ended_secs: self.ended.map(age),
        }
    }
}

/// What shows that a flow works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Answer {
    /// The last attempt that it outweighs.
    at: Secs,
    /// Whether its connection is as new. An open one may be older than attempts that fail now.
    is_new: bool,
}

/// A connection that waits for an answer or an acknowledgement.
#[derive(Debug, Clone, Copy)]
struct Waiting {
    since: Secs,
    /// The packets of the client and the server then.
    packets: [u64; 2],
    /// The bytes in the server's socket then, if that is what waits.
    unread: u32,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Failures {
    present: HashMap<Key, Arc<Episode>>,
    /// The latest first.
    past: Vec<Arc<Episode>>,
    /// What was logged since the last reading.
    logged: Vec<(Refusal, Duration)>,
    /// By a hash of the connection.
    waiting: HashMap<u64, Waiting>,
    /// When flows have worked whose failed connections are still tracked.
    recovered: HashMap<Key, Answer>,
    /// This node's pods with a quiet connection, and the one that was inspected last.
    quiet: BTreeSet<IpAddr>,
    inspected: Option<IpAddr>,
    hasher: RandomState,
    /// Signs that found no room.
    pub(super) omitted: u64,
}

/// What a reading has found so far.
#[derive(Debug, Default)]
pub(super) struct Findings {
    now: Secs,
    queues: BTreeMap<IpAddr, TcpQueues>,
    signs: HashMap<Key, Sign>,
    /// The number of signs of each client.
    clients: HashMap<IpAddr, usize>,
    /// By a hash of the flow. Small, because every flow has one.
    answered: HashMap<u32, Answer>,
    waiting: HashMap<u64, Waiting>,
    /// The number of requests whose client has given up, and the time of the first.
    abandoned: HashMap<Key, (u32, Secs)>,
    /// This node's servers with an open connection of a client that has ended, and that client.
    deserted: BTreeSet<(IpAddr, IpAddr)>,
    quiet: BTreeSet<IpAddr>,
}

impl Findings {
    /// `queues` are those of [`Failures::suspects`], read just now.
    pub(super) fn new(queues: BTreeMap<IpAddr, TcpQueues>, now: Duration) -> Self {
        let now = secs(now);
        Self {
            now,
            queues,
            ..Self::default()
        }
    }
}

impl Failures {
    /// Notes a logged packet for the next reading.
    pub(super) fn log(&mut self, refusal: Refusal, now: Duration) {
        match self.logged.len() < MOST_WAITING {
            true => self.logged.push((refusal, now)),
            false => self.omitted += 1,
        }
    }

    /// This node's pods whose queues may explain a failure. With `search`, those with a quiet
    /// connection take turns, because only the queue shows that it hangs.
    pub(super) fn suspects(&mut self, names: &Names, search: bool) -> BTreeSet<IpAddr> {
        let is_unclear = |episode: &&Arc<Episode>| {
            let is_clear = matches!(episode.sign.failure, Failure::Refused | Failure::Gone);
            let server = episode.key.server;
            episode.key.protocol == TCP && !is_clear && names.runs_here(server) == Some(true)
        };
        let failing = self.present.values().filter(is_unclear);
        let failing: BTreeSet<_> = failing.map(|episode| episode.key.server).collect();
        let mut suspects: BTreeSet<_> = failing.into_iter().take(INSPECTED).collect();
        let (later, earlier): (Vec<_>, Vec<_>) = self
            .quiet
            .iter()
            .partition(|pod| Some(**pod) > self.inspected);
        let quiet = later.into_iter().chain(earlier).filter(|_| search);
        for pod in quiet.take(INSPECTED - suspects.len()) {
            suspects.insert(pod);
            self.inspected = Some(pod);
        }
        suspects
    }

    /// Looks at a tracked connection.
    pub(super) fn add(&mut self, found: &mut Findings, names: &Names, one: &TrackedConnection) {
        let is_own = |address| names.runs_here(address) == Some(true);
        let is_to_many = one.server.is_multicast() || one.server == IpAddr::V4(Ipv4Addr::BROADCAST);
        if is_to_many || !(is_own(one.client) || is_own(one.server) || names.reports(one)) {
            return;
        }
        if one.is_answered && names.has_ended(one.client) && found.deserted.len() < MOST_WAITING {
            found.deserted.insert((one.server, one.client));
        }
        let last = found.now.saturating_sub_unsigned(one.idle);
        let sign = match one.is_answered {
            false => self.unanswered(found, one, last),
            true => self.stuck(found, names, one, last),
        };
        if let Some((failure, began, attempt)) = sign {
            let sign = Sign {
                failure,
                asked: one.asked,
                began,
                attempt,
                last,
                is_logged: false,
            };
            return self.note(found, Key::of(one), sign);
        }
        let (at, is_new) = match one.phase {
            _ if !one.is_answered => return,
            Phase::Open if one.protocol != TCP => (last, true),
            // Otherwise the last packet may be the client's repeated FIN.
            Phase::Closed | Phase::Closing if !one.unacknowledged[0] => {
                (self.closed(found, one, last), true)
            }
            // A server that hangs also acknowledges a request.
            Phase::Open if only_asks(one) && packets(one)[0] <= REQUEST => return,
            Phase::Open if !one.unacknowledged[0] || one.idle == 0 => (last - STALLED, false),
            _ => return,
        };
        let answered = Answer { at, is_new };
        if found.answered.len() < MOST_ENTRIES {
            let known = found.answered.entry(self.short_hash(&Key::of(one)));
            let known = known.or_insert(answered);
            *known = answered.max(*known);
        }
    }

    /// The failure of a connection without an answer, its start, and that of the attempt.
    fn unanswered(
        &self,
        found: &mut Findings,
        one: &TrackedConnection,
        last: Secs,
    ) -> Option<(Failure, Secs, Secs)> {
        // The rest of a connection that the kernel had forgotten.
        if one.protocol == TCP && one.phase != Phase::Opening {
            return None;
        }
        // Older kernels count a repeated SYN, which follows after a second or later (RFC 6298 §2).
        let repeated = match one.sent.filter(|_| one.protocol == TCP) {
            Some(sent) => Secs::try_from(sent.packets.clamp(1, 7) - 1).unwrap_or(0),
            None => 0,
        };
        let since = self.wait(found, one, last - repeated, |_| true).since;
        let failure = match found
            .queues
            .get(&one.server)
            .filter(|_| one.protocol == TCP)
        {
            Some(queues) if queues.full.contains(&one.port) => Failure::QueueFull,
            Some(_) => Failure::Filtered,
            None => Failure::Unanswered,
        };
        (found.now - since >= PATIENCE).then_some((failure, since, since))
    }

    /// The same for a connection that got an answer.
    fn stuck(
        &self,
        found: &mut Findings,
        names: &Names,
        one: &TrackedConnection,
        last: Secs,
    ) -> Option<(Failure, Secs, Secs)> {
        let is_quiet = found.now - last >= STALLED;
        if one.protocol != TCP {
            return None;
        }
        if one.phase == Phase::Abandoned {
            if !is_quiet || !only_asks(one) || found.abandoned.len() >= MOST_WAITING {
                return None;
            }
            let (count, first) = found.abandoned.entry(Key::of(one)).or_insert((0, last));
            (*count, *first) = (*count + 1, last.min(*first));
            return (*count >= ABANDONED).then_some((Failure::Hung, *first, found.now));
        }
        if one.phase != Phase::Open {
            return None;
        }
        let Some(sender) = one.unacknowledged.iter().position(|is| *is) else {
            if !is_quiet || names.runs_here(one.server) != Some(true) {
                return None;
            }
            found.quiet.insert(one.server);
            return self
                .hangs(found, one)
                .then_some((Failure::Hung, last, Secs::MAX));
        };
        let now = packets(one);
        let is_silent = |then: &Waiting| then.packets[1 - sender] == now[1 - sender];
        let then = self.wait(found, one, last, is_silent);
        let repeats = now[sender] > then.packets[sender] && found.now - last <= REPEATED;
        let failure = match sender {
            0 => Failure::ServerStalled,
            // Clients outside the cluster often vanish.
            _ => names
                .runs_here(one.client)
                .and(Some(Failure::ClientStalled))?,
        };
        (repeats && found.now - then.since >= STALLED).then_some((failure, then.since, Secs::MAX))
    }

    /// When a connection was closed. A server that hears nothing repeats its FIN long afterwards.
    fn closed(&self, found: &mut Findings, one: &TrackedConnection, last: Secs) -> Secs {
        let key = Key::of(one);
        let has_signs = self.present.contains_key(&key) || self.recovered.contains_key(&key);
        match has_signs && found.waiting.len() < MOST_WAITING / 2 {
            true => self.wait(found, one, last, |_| true).since,
            false => last,
        }
    }

    /// Whether the server's socket has had the same unread bytes for some time.
    fn hangs(&self, found: &mut Findings, one: &TrackedConnection) -> bool {
        let number = self.number(one);
        let before = self.waiting.get(&number).filter(|then| then.unread > 0);
        let queues = found.queues.get(&one.server);
        let unread = queues.map(|queues| queues.unread.get(&(one.port, one.client_port)));
        let waiting = match (unread, before) {
            (Some(None), _) | (None, None) => return false,
            // Other pods have their turn.
            (None, Some(then)) => *then,
            (Some(Some(unread)), Some(then)) if then.unread == *unread => *then,
            (Some(Some(&unread)), _) => Waiting {
                since: found.now,
                packets: packets(one),
                unread,
            },
        };
        if found.waiting.len() < MOST_WAITING {
            found.waiting.insert(number, waiting);
        }
        unread.is_some() && found.now - waiting.since >= STALLED
    }

    fn number(&self, one: &TrackedConnection) -> u64 {
        let ends = (Key::of(one), one.client_port);
        self.hasher.hash_one((one.id, ends, one.is_answered))
    }

    /// Remembers that a connection waits. It goes on from the last reading if `is_same` says so.
    fn wait(
        &self,
        found: &mut Findings,
        one: &TrackedConnection,
        since: Secs,
        is_same: impl Fn(&Waiting) -> bool,
    ) -> Waiting {
        let number = self.number(one);
        let before = self.waiting.get(&number).copied().filter(is_same);
        let packets = packets(one);
        let waiting = before.unwrap_or(Waiting {
            since,
            packets,
            unread: 0,
        });
        if found.waiting.len() < MOST_WAITING || before.is_some() {
            found.waiting.insert(number, waiting);
        }
        waiting
    }

    fn note(&mut self, found: &mut Findings, key: Key, mut sign: Sign) {
        if self.recovered.get(&key).map(|answer| answer.at) >= Some(sign.attempt) {
            // It is left from an earlier episode.
            sign.began = found.now;
        }
        if let Some(known) = found.signs.get_mut(&key) {
            *known = known.and(sign, key.protocol);
            return;
        }
        let of_client = found.clients.entry(key.client).or_default();
        let has_room = *of_client < MOST_OF_CLIENT && found.signs.len() < MOST;
        if has_room || self.present.contains_key(&key) {
            *of_client += 1;
            found.signs.insert(key, sign);
        } else {
            self.omitted += 1;
        }
    }

    /// Ends a reading.
    pub(super) fn end(&mut self, mut found: Findings, names: &Names) {
        self.take_log(&mut found, names);
        let (now, mut recovered) = (found.now, HashMap::new());
        let mut before = std::mem::take(&mut self.present);
        let mut ended = Vec::new();
        for (key, mut sign) in found.signs {
            let answered = found.answered.get(&self.short_hash(&key));
            // Clients that are refused over IPv6 fall back to IPv4 (RFC 8305).
            let over_ipv4 = names.ipv4_of(key.client).zip(names.ipv4_of(key.server));
            let fallback = over_ipv4
                .filter(|_| sign.is_logged)
                .and_then(|(client, server)| {
                    let answer = found.answered.get(&self.short_hash(&Key {
                        client,
                        server,
                        ..key
                    }))?;
                    Some(Answer {
                        at: answer.at + STALLED + PATIENCE,
                        ..*answer
                    })
                });
            let answered = answered
                .max(self.recovered.get(&key))
                .copied()
                .max(fallback);
            recovered.extend(answered.map(|answered| (key, answered)));
            let mut known = before.remove(&key).map(Arc::unwrap_or_clone);
            let is_replaced =
                |old: &mut Episode| old.ends.iter().any(|end| names.has_replaced(end));
            if let Some(old) = known.take_if(is_replaced) {
                // The signs so far are of the pod before.
                recovered.insert(
                    key,
                    Answer {
                        at: now,
                        is_new: true,
                    },
                );
                ended.push(Episode {
                    ended: Some(old.sign.last),
                    ..old
                });
                continue;
            }
            if answered.map(|answer| answer.at) >= Some(sign.attempt) || names.has_ended(key.client)
            {
                ended.extend(known.map(|mut old| {
                    // The log also tells what has happened since the last reading.
                    if old.sign.is_logged && sign.is_logged {
                        (old.seen, old.sign.last) = (sign.last, sign.last);
                    }
                    Episode {
                        ended: Some(old.seen),
                        ..old
                    }
                }));
                continue;
            }
            let is_other = |old: &mut Episode| {
                key.protocol != TCP
                    && old.sign.is_logged != sign.is_logged
                    && old.sign.failure != Failure::Gone
            };
            if let Some(old) = known.take_if(is_other) {
                sign.began = sign.began.max(old.sign.last.min(sign.last));
                ended.push(Episode {
                    ended: Some(old.sign.last),
                    ..old
                });
            }
            let was_gone = known
                .as_ref()
                .is_some_and(|old| old.sign.failure == Failure::Gone);
            if was_gone || names.has_ended(key.server) {
                sign.failure = Failure::Gone;
            }
            // An answer in between is a new start, unless that of another open connection.
            let began = known.as_ref().map_or(sign.began, |old| old.sign.began);
            let between = answered.filter(|answer| answer.is_new && sign.attempt < Secs::MAX);
            sign.began = between.map_or(began, |answer| answer.at.max(began));
            let ends = known.map_or_else(
                || [key.client, key.server].map(|at| names.end(at)),
                |old| old.ends,
            );
            let episode = Episode {
                key,
                ends,
                sign,
                seen: if sign.is_logged { sign.last } else { now },
                ended: None,
            };
            self.present.insert(key, Arc::new(episode));
        }
        for old in before.into_values().map(Arc::unwrap_or_clone) {
            let end = if old.sign.attempt == Secs::MAX {
                old.seen
            } else {
                old.sign.last
            };
            ended.push(Episode {
                ended: Some(end),
                ..old
            });
        }
        (self.waiting, self.quiet, self.recovered) = (found.waiting, found.quiet, recovered);
        self.past.splice(..0, ended.into_iter().map(Arc::new));
        self.forget(now);
    }

    /// Turns logged packets into signs: the new ones, and those that are still recent.
    fn take_log(&mut self, found: &mut Findings, names: &Names) {
        // A search for a MAC address continues the flow to a port, if there is one.
        let is_gone = |one: &&Arc<Episode>| {
            one.sign.failure == Failure::Gone || names.has_ended(one.key.server)
        };
        let mut gone: Vec<_> = self
            .present
            .values()
            .filter(is_gone)
            .map(|one| one.key)
            .collect();
        gone.sort_by_key(|key| key.port);
        let gone: HashMap<_, _> = gone
            .into_iter()
            .map(|key| ((key.client, key.server), key))
            .collect();
        let is_recent = |Episode { key, sign, .. }: &Episode| {
            let is_continued =
                key.protocol == 0 && gone.get(&(key.client, key.server)) != Some(key);
            sign.is_logged && found.now - sign.last <= GIVEN_UP && !is_continued
        };
        let recent = self.present.values().filter(|one| is_recent(one));
        let mut signs: Vec<_> = recent.map(|one| (one.key, one.sign)).collect();
        for (refusal, logged) in std::mem::take(&mut self.logged) {
            let (
                Refusal {
                    client,
                    server,
                    port,
                },
                at,
            ) = (refusal, secs(logged));
            let (protocol, number) = port.unwrap_or_default();
            let key = Key {
                client,
                server,
                port: number,
                protocol,
            };
            let key = match (port, gone.get(&(client, server))) {
                _ if names.runs_here(client) != Some(true) => continue,
                _ if names.is_of_earlier_pod([client, server], logged) => continue,
                (Some(_), _) => key,
                (None, _) if found.deserted.contains(&(client, server)) => continue,
                (None, Some(known)) => *known,
                (None, None) if names.has_ended(server) => key,
                (None, None) => continue,
            };
            let sign = Sign {
                failure: Failure::Refused,
                asked: server,
                began: at,
                attempt: at,
                last: at,
                is_logged: true,
            };
            signs.push((key, sign));
        }
        for (key, sign) in signs {
            self.note(found, key, sign);
        }
    }

    fn forget(&mut self, now: Secs) {
        let oldest = now - secs(Duration::from_secs(SurveyRequest::HISTORY));
        self.past.retain(|episode| episode.ended >= Some(oldest));
        let before = self.past.len();
        if before > MOST {
            // Long ones stay, because a client may have many that last a moment.
            let is_short = |one: &Episode| one.ended < Some(one.sign.began + STALLED);
            self.past
                .sort_by_key(|one| (is_short(one), Reverse(one.ended)));
            share_fairly(&mut self.past, MOST, |one| one.key.client);
        }
        self.omitted += (before - self.past.len()) as u64;
    }

    /// The flows that fail, and then those that have failed.
    pub(super) fn episodes(&self) -> Vec<Arc<Episode>> {
        self.present.values().chain(&self.past).cloned().collect()
    }

    #[expect(clippy::cast_possible_truncation, reason = "a hash")]
    fn short_hash(&self, key: &Key) -> u32 {
        self.hasher.hash_one(key) as u32
    }
}

/// Whether the client has sent TCP data, and the server none.
fn only_asks(one: &TrackedConnection) -> bool {
    // The headers with timestamps, and the other options of the handshake.
    let header = if one.server.is_ipv4() { 52 } else { 72 };
    let has_data = |all: Counted| all.bytes > all.packets * header + 20;
    one.sent.is_some_and(has_data) && !one.received.is_some_and(has_data)
}

fn packets(one: &TrackedConnection) -> [u64; 2] {
    [one.sent, one.received].map(|counted| counted.map_or(0, |all| all.packets))
}

fn secs(time: Duration) -> Secs {
    Secs::try_from(time.as_secs()).unwrap_or(Secs::MAX - 1)
}
