//! Spreads the entries of all nodes.
//!
//! A node sends its own entry to its neighbours. It announces changed entries of other nodes by
//! identity and version, batched into one message. A neighbour that lacks a version requests it
//! from one of the nodes that announced it. Announcements skip the neighbour that the entry came
//! from, neighbours that announced the same version, and connections that are about to be closed as
//! unneeded. So each node receives an entry once, and 16 bytes for it from each of its other
//! neighbours.
//!
//! Lost entries are found by comparing digests with a neighbour: one number if the rosters are
//! equal, otherwise two more steps that narrow down the difference.

use std::collections::BTreeMap;
use std::time::Duration;

use wire::PeerId;

use super::config::Config;
use super::connection::{ConnId, Connection};
use super::core::{Core, Timer};
use super::message::{EntryUpdate, MAX_IDS, Message};
use super::pending::PendingRequests;
use super::roster::{BUCKETS, Roster, bucket};

/// Size at which a message of entries is sent, in bytes. Its last entry may exceed it.
const PART: usize = 64 << 10;
/// Bytes sent at once on one connection, well below its queue limit. The rest follows later.
const BURST: usize = 512 << 10;

/// What this node has to announce and to request.
#[derive(Debug)]
pub(crate) struct Exchange {
    /// Changed entries to announce, and the connections whose peers already have them.
    news: BTreeMap<PeerId, Vec<ConnId>>,
    pub(crate) requests: PendingRequests<PeerId>,
}

impl Exchange {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            news: BTreeMap::new(),
            requests: PendingRequests::new(config.limits.peers, config.timing.ask),
        }
    }

    /// Drops everything, because all connections are closed.
    pub(crate) fn clear(&mut self) {
        self.news.clear();
        self.requests.clear();
    }

    /// A connection was closed: requests the missing answers from other neighbours.
    pub(crate) fn closed(&mut self, core: &mut Core, conn: ConnId, now: Duration) {
        self.requests.closed(conn, now);
        self.wait_for_answers(core);
    }

    /// An entry arrived.
    pub(crate) fn arrived(&mut self, id: PeerId, version: u64) {
        self.requests.arrived(id, version);
    }

    /// Notes that a neighbour has the current version, so that it is not announced to it.
    pub(crate) fn note_known_to(&mut self, conn: ConnId, id: PeerId) {
        if let Some(conns) = self.news.get_mut(&id)
            && !conns.contains(&conn)
        {
            conns.push(conn);
        }
    }

    /// Announces an entry to all neighbours except the one it came from. This node's own entry is
    /// sent in full, because no neighbour can have it.
    pub(crate) fn announce(
        &mut self,
        core: &mut Core,
        id: PeerId,
        from: Option<ConnId>,
        now: Duration,
    ) {
        if id == core.me() {
            for conn in core.neighbours.matching(|connection| !connection.quiet) {
                Self::send_entry(core, conn, id, now);
            }
        } else {
            self.news.insert(id, from.into_iter().collect());
            let wait = flush_delay(core);
            core.timers.bring_forward(Timer::Flush, now + wait);
        }
    }

    /// Queues an entry for one connection.
    pub(crate) fn send_entry(core: &mut Core, conn: ConnId, id: PeerId, now: Duration) {
        let wait = flush_delay(core);
        queue_entry(core, conn, id, now + wait);
    }

    /// Takes the versions to announce on each of these connections. The owner of an entry is told
    /// too: a copy of it may have published this version.
    fn take_news(
        &mut self,
        roster: &Roster,
        to: impl Iterator<Item = ConnId>,
    ) -> Vec<(ConnId, Vec<(PeerId, u64)>)> {
        let news = std::mem::take(&mut self.news);
        let version = |(id, known_to)| Some((id, roster.entry(id)?.version, known_to));
        let news: Vec<(PeerId, u64, Vec<ConnId>)> = news.into_iter().filter_map(version).collect();
        let unknown = |conn: ConnId| {
            let unknown = news
                .iter()
                .filter(|(_, _, known_to)| !known_to.contains(&conn));
            let versions = unknown.map(|(id, version, _)| (*id, *version));
            (conn, versions.collect())
        };
        to.map(unknown).collect()
    }

    /// Announces changed entries.
    pub(crate) fn flush(&mut self, core: &mut Core, now: Duration) {
        let listening = |conn| core.neighbours.get(conn).is_some_and(|c| !c.quiet);
        let to = core.neighbours.iter().map(|(_, conn)| conn);
        let to = to.filter(|conn| listening(*conn));
        for (conn, known) in self.take_news(&core.roster, to) {
            for part in known.chunks(MAX_IDS) {
                let (buckets, known) = (0, part.to_vec());
                core.send(conn, &Message::Versions { buckets, known });
            }
        }
        Self::send_queued(core, now);
    }

    /// Sends the entries that neighbours requested or lack.
    pub(crate) fn send_queued(core: &mut Core, now: Duration) {
        let mut rest = false;
        let waiting = |connection: &Connection| !connection.queued_entries.is_empty();
        for conn in core.neighbours.matching(waiting) {
            let Some(connection) = core.neighbours.get_mut(conn) else {
                continue;
            };
            let mut queued_entries = std::mem::take(&mut connection.queued_entries);
            let mut sent = 0;
            let mut part = Vec::new();
            let mut parts = Vec::new();
            let mut size = 0;
            while sent < BURST {
                let Some(id) = queued_entries.pop_first() else {
                    break;
                };
                let Some(update) = entry_update(core, id, now) else {
                    continue;
                };
                size += update.bytes.len();
                sent += update.bytes.len();
                part.push(update);
                if size >= PART {
                    parts.push(std::mem::take(&mut part));
                    size = 0;
                }
            }
            if !part.is_empty() {
                parts.push(part);
            }
            rest |= !queued_entries.is_empty();
            if let Some(connection) = core.neighbours.get_mut(conn) {
                connection.queued_entries = queued_entries;
            }
            for part in parts {
                core.counters.entries_sent += part.len() as u64;
                core.send(conn, &Message::Entries(part));
            }
        }
        if rest {
            let wait = core.config.timing.flush;
            core.timers.bring_forward(Timer::Answer, now + wait);
        }
    }

    pub(crate) fn schedule_digest(core: &mut Core, now: Duration) {
        let wait = core.rng.around(core.config.timing.digest);
        core.timers.set(Timer::Digest, now + wait);
    }

    /// Compares digests with a random neighbour.
    pub(crate) fn compare_digests(core: &mut Core, now: Duration) {
        if let Some(conn) = random_neighbour(core) {
            core.send_digest(conn);
        }
        Self::schedule_digest(core, now);
    }

    /// Requests entries from a random neighbour.
    pub(crate) fn inquire(core: &mut Core, ids: &[PeerId]) {
        if let Some(conn) = random_neighbour(core) {
            for part in ids.chunks(MAX_IDS) {
                core.send(conn, &Message::Ask(part.to_vec()));
            }
        }
    }

    /// Compares the roster's digest with a neighbour's.
    pub(crate) fn digest(core: &mut Core, conn: ConnId, total: u64) {
        if total != core.roster.total() {
            core.counters.repairs += 1;
            let sums = Box::new(*core.roster.buckets());
            core.send(conn, &Message::Buckets(sums));
        }
    }

    /// Compares a neighbour's bucket digests, and sends the versions in each bucket that differs.
    pub(crate) fn buckets(core: &mut Core, conn: ConnId, sums: &[u64; BUCKETS]) {
        let mine = core.roster.buckets();
        let differ = (0..BUCKETS).filter(|at| mine[*at] != sums[*at]);
        let mask = differ.fold(0u64, |mask, at| mask | 1 << at);
        // Put as many buckets into one message as fit.
        let mut sorted = core.roster.versions(mask);
        sorted.sort_unstable_by_key(|(id, _)| bucket(*id));
        let mut parts = vec![(0u64, Vec::new())];
        let mut rest = sorted.as_slice();
        for at in (0..BUCKETS).filter(|at| mask & (1 << at) != 0) {
            let count = rest.iter().take_while(|(id, _)| bucket(*id) == at).count();
            let (known, others) = rest.split_at(count);
            rest = others;
            if parts
                .last()
                .is_some_and(|(_, list)| list.len() + count > MAX_IDS)
            {
                parts.push((0, Vec::new()));
            }
            if let Some((buckets, list)) = parts.last_mut() {
                *buckets |= 1 << at;
                list.extend(known.iter().copied().take(MAX_IDS));
            }
        }
        for (buckets, known) in parts.into_iter().filter(|(buckets, _)| *buckets != 0) {
            core.send(conn, &Message::Versions { buckets, known });
        }
    }

    /// Handles the versions in some buckets of a neighbour's roster, or, with no bucket, an
    /// announcement of changed entries.
    pub(crate) fn versions(
        &mut self,
        core: &mut Core,
        conn: ConnId,
        buckets: u64,
        mut known: Vec<(PeerId, u64)>,
        now: Duration,
    ) {
        if buckets != 0 {
            known.sort_unstable();
            send_newer_entries(core, conn, buckets, &known, now);
        }
        let mut wanted = Vec::new();
        for (id, version) in known {
            let mine = core.roster.entry(id).map(|entry| entry.stamp());
            if mine.is_none_or(|mine| mine.version < version) {
                if self.requests.announced(conn, id, version, now) {
                    wanted.push(id);
                }
                continue;
            }
            if buckets == 0 {
                core.counters.announced_known += 1;
            }
            if mine.is_some_and(|mine| mine.version == version) {
                self.note_known_to(conn, id);
            }
        }
        if !wanted.is_empty() {
            core.send(conn, &Message::Ask(wanted));
            self.wait_for_answers(core);
        }
    }

    /// Queues the entries that a neighbour requested.
    pub(crate) fn entries_requested(
        core: &mut Core,
        conn: ConnId,
        ids: Vec<PeerId>,
        now: Duration,
    ) {
        let at = now + core.scaled(core.config.timing.answer);
        for id in ids {
            if core.roster.entry(id).is_some() {
                queue_entry(core, conn, id, at);
            }
        }
    }

    /// Sets the timer for requests that are not answered in time.
    fn wait_for_answers(&mut self, core: &mut Core) {
        match self.requests.next() {
            Some(at) => core.timers.set(Timer::Request, at),
            None => core.timers.cancel(&Timer::Request),
        }
    }

    /// Repeats overdue requests to other neighbours.
    pub(crate) fn ask_others(&mut self, core: &mut Core, now: Duration) {
        for (conn, ids) in self.requests.overdue(now) {
            core.counters.entries_late += ids.len() as u64;
            for part in ids.chunks(MAX_IDS) {
                core.send(conn, &Message::Ask(part.to_vec()));
            }
        }
        self.wait_for_answers(core);
    }

    /// Starts the exchange with a new neighbour: both send their own entry, and one of them a
    /// digest.
    pub(crate) fn begin(core: &mut Core, conn: ConnId, i_choose: bool, now: Duration) {
        if let Some(update) = entry_update(core, core.me(), now) {
            core.send(conn, &Message::Entries(vec![update]));
        }
        if i_choose {
            core.send_digest(conn);
        }
    }
}

fn queue_entry(core: &mut Core, conn: ConnId, id: PeerId, at: Duration) {
    if let Some(connection) = core.neighbours.get_mut(conn) {
        connection.queued_entries.insert(id);
        core.timers.bring_forward(Timer::Answer, at);
    }
}

/// How long changes are gathered into one message.
fn flush_delay(core: &mut Core) -> Duration {
    let span = core.scaled(core.config.timing.flush);
    span / 2 + core.rng.up_to(span / 2)
}

/// An entry in the form that is sent to neighbours.
fn entry_update(core: &Core, id: PeerId, now: Duration) -> Option<EntryUpdate> {
    let entry = core.roster.entry(id)?;
    let idle = core
        .roster
        .get(id)
        .map_or(Duration::ZERO, |peer| peer.idle(now));
    Some(EntryUpdate {
        idle: u32::try_from(idle.as_secs()).unwrap_or(u32::MAX),
        bytes: entry.bytes().to_vec(),
    })
}

/// Sends entries that are newer than a neighbour's or missing there, for some buckets. `known`
/// is in ascending order.
fn send_newer_entries(
    core: &mut Core,
    conn: ConnId,
    buckets: u64,
    known: &[(PeerId, u64)],
    now: Duration,
) {
    let theirs = |id: PeerId| {
        let at = known.binary_search_by_key(&id, |(id, _)| *id).ok()?;
        known.get(at).map(|(_, version)| *version)
    };
    // Do not tell a neighbour about removed nodes that it never knew.
    let gone = |id: PeerId| core.roster.get(id).is_some_and(|peer| peer.gone.is_some());
    let mine = core.roster.versions(buckets);
    let older: Vec<PeerId> = mine
        .iter()
        .filter(|(id, version)| match theirs(*id) {
            Some(theirs) => theirs < *version,
            None => !gone(*id),
        })
        .map(|(id, _)| *id)
        .collect();
    for id in older {
        Exchange::send_entry(core, conn, id, now);
    }
}

#[cfg(test)]
impl Exchange {
    pub(crate) fn has_news(&self) -> bool {
        !self.news.is_empty()
    }
}

fn random_neighbour(core: &mut Core) -> Option<ConnId> {
    let chosen = core.rng.below(core.neighbours.len() as u64);
    let chosen = usize::try_from(chosen).unwrap_or(0);
    core.neighbours.iter().nth(chosen).map(|(_, conn)| conn)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::entry::tests::{encode, entry, id, node, signer};

    const S: fn(u64) -> Duration = Duration::from_secs;
    const A: ConnId = ConnId::Dialled(1);
    const B: ConnId = ConnId::Dialled(2);
    const C: ConnId = ConnId::Accepted(1);

    #[test]
    fn entries_are_announced_only_to_neighbours_without_them() {
        let mut roster = Roster::new(encode(entry(5)));
        for number in [7, 20] {
            roster.apply(encode(entry(number)), S(0), S(0));
        }
        let mut exchange = Exchange::new(&Config::new(node(5, 1), signer(5), 1));
        exchange.news.insert(id(7), vec![C]);
        exchange.news.insert(id(20), vec![A]);
        exchange.note_known_to(B, id(20));
        exchange.news.insert(id(99), vec![]);
        let versions = |numbers: &[u8]| {
            let version = |number: &u8| (id(*number), entry(*number).version);
            numbers.iter().map(version).collect::<Vec<_>>()
        };
        assert_eq!(
            exchange.take_news(&roster, [A, B, C].into_iter()),
            [
                (A, versions(&[7])),
                (B, versions(&[7])),
                (C, versions(&[20]))
            ]
        );
        assert!(!exchange.has_news());
    }
}
