//! Announces records of this node to all others, such as the labels of its pods.
//!
//! Each change of the records has a number, and so has each new record. A message carries the
//! records added after change N, and the numbers of older records that still exist. So it may be
//! lost or repeated: a node that missed something asks the owner for what follows the last number
//! that it has.
//!
//! Each run of a router numbers its records anew. So a set of records also has a version, a hash of
//! its content. A node that has this version, from the owner's last run or from its own disk, gets
//! only the new numbers.
//!
//! Pods outlive their router. So records stay valid until their owner replaces them, leaves the
//! network, is removed, or is lost while another node runs under its name. A router is silent until
//! it knows its records, and the caller gets only complete sets.

mod packed;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mesh::{MAX_GOSSIP, Slowdown, SplitMix64, Timers};
use prost::Message as _;
use ring::digest::{Context, SHA256};
use wire::{PeerId, PeerName};

use packed::Packed;

/// Interval at which a node repeats its last number, plus [`SHARE`] for each peer.
const REPEAT: Duration = Duration::from_secs(30);
const SHARE: Duration = Duration::from_millis(50);

/// Most of these intervals between two repetitions.
const MAX_REPEAT_INTERVALS: u32 = 64;
/// Intervals after a change in which a small, unsettled cluster gets each repetition.
const UNSETTLED_INTERVALS: u32 = 8;
/// Longest time from meeting a peer until it is asked, plus a part of [`SHARE`] for each peer.
/// Usually it announces its records first.
const FIRST: Duration = Duration::from_millis(500);
/// Longest time until a restarted peer with unknown records is asked, for each peer of this node.
const RESTART_ASK_SPACING: Duration = Duration::from_millis(5);
/// After a start, the records are broadcast once one in this many peers has asked for all of them.
const BROADCAST_PEER_RATIO: usize = 16;
/// Most bytes of records that a start broadcasts in place of their version.
const MAX_UNASKED_LEN: usize = 512;
/// Bytes of SHA-256 in a version. Users choose the labels, so collisions must be hard to find.
const VERSION_LEN: usize = 16;
/// First and longest pause before a peer is asked again.
const AGAIN: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(60)];
/// Shortest interval between two answers to a peer.
const ANSWER: Duration = Duration::from_millis(200);
/// Most peers, more than the mesh has. A new one replaces the one that has been away longest.
const MAX_PEERS: usize = mesh::MAX_PEERS + 1000;
/// Most stopped peers in one [`Output::Inquire`].
const INQUIRED: usize = 64;
/// Most records of a node, and their size in bytes. Kubernetes recommends at most 110 pods per
/// node.
const MAX_RECORDS: usize = 4096;
const MAX_BYTES: usize = 4 << 20;
/// Longest record.
const MAX_RECORD: usize = 16 << 10;
/// Room in a message for everything but its records.
const OVERHEAD: usize = 64 + 11 * MAX_RECORDS;

/// A record.
pub type Record = Arc<[u8]>;

/// The number of these records that other nodes will not know, because they are too long or too
/// many.
pub fn left_out(records: &BTreeSet<Vec<u8>>) -> usize {
    let mut bytes = 0;
    let known = records.iter().filter(|record| record.len() <= MAX_RECORD);
    let known = known.take(MAX_RECORDS).take_while(|record| {
        bytes += record.len();
        bytes <= MAX_BYTES
    });
    records.len() - known.count()
}

/// Whether a node repeats its last number after this many intervals without a change. Every node
/// verifies and forwards each repetition, so they become rarer.
pub fn repeats_announcement(intervals: u32, peers: usize) -> bool {
    peers > 0 && (intervals.is_power_of_two() || intervals.is_multiple_of(MAX_REPEAT_INTERVALS))
}

/// The version of these records, and their numbers in the order of their content.
fn version(records: &BTreeMap<u64, Record>) -> (Vec<u8>, Vec<u64>) {
    let sorted: BTreeSet<_> = records.iter().map(|(at, record)| (record, *at)).collect();
    let mut hash = Context::new(&SHA256);
    for (record, _) in &sorted {
        hash.update(&(record.len() as u64).to_be_bytes());
        hash.update(record);
    }
    let numbers = sorted.into_iter().map(|(_, number)| number).collect();
    (hash.finish().as_ref()[..VERSION_LEN].to_vec(), numbers)
}

/// An action for the caller.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// Send gossip to one peer or to all.
    Gossip {
        to: Option<PeerId>,
        payload: Vec<u8>,
    },
    /// The current records of a peer; none if they have ended.
    Announced {
        id: PeerId,
        name: PeerName,
        records: Vec<Record>,
    },
    /// A peer is away until its next [`Output::Announced`].
    Away(PeerId),
    /// The records that have just ended were those of this peer's former identity.
    Reinstalled(PeerId),
    /// Ask the mesh whether these peers have left.
    Inquire(Vec<PeerId>),
}

/// The records of all nodes.
#[derive(Debug)]
pub(crate) struct Announcements {
    /// Distinguishes this run of the router from earlier ones, which counted from 1 too.
    run: u64,
    own: BTreeMap<u64, Record>,
    /// Their [`version`].
    version: (Vec<u8>, Vec<u64>),
    /// The number of the last change. Zero until this node's records are known.
    last: u64,
    /// The number before that change.
    previous: u64,
    /// The intervals of [`REPEAT`] since that change.
    quiet: u32,
    /// Whether a peer or a connection has come or gone in this interval.
    is_unsettled: bool,
    /// The records up to this change were not broadcast at the start, only their version.
    unsent: u64,
    /// The number of questions for all records, while only their version has been broadcast.
    lacking: Option<usize>,
    /// Until then, the broadcast that they have caused answers the questions for all records.
    answered_until: Duration,
    /// The changes after this number go out again on the next connection.
    resend: Option<u64>,
    peers: BTreeMap<PeerId, Peer>,
    /// The same peers by name.
    named: BTreeSet<(PeerName, PeerId)>,
    /// Peers that were dropped because of [`MAX_PEERS`].
    evicted: u64,
    slowdown: Slowdown,
    timers: Timers<Timer>,
    random: SplitMix64,
    outputs: VecDeque<Output>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Repeat,
    /// Ask a peer for what follows the last change that this node knows.
    Ask(PeerId),
    /// Drop a peer that is away. Each peer that is not reachable has this timer.
    Forget(PeerId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Reachable,
    /// Gossip does not reach it. The mesh reports its removal.
    Unreachable,
    /// Its router has stopped, or was not met since the start. The mesh may not know it.
    Stopped,
}

#[derive(Debug)]
struct Peer {
    name: PeerName,
    presence: Presence,
    run: u64,
    /// The last change that this node knows.
    last: u64,
    /// The latest change that a message has named, if it has overtaken another.
    missed: Option<Change>,
    records: Packed,
    /// Whether these are all records.
    is_complete: bool,
    /// Whether the caller has records of the peer, perhaps older ones.
    is_held: bool,
    /// Whether the caller has `records`, and the peer was not away since.
    is_current: bool,
    /// The pause after the next question.
    pause: Duration,
    /// When this node last answered it.
    answered: Option<Duration>,
}

/// A change of a peer's records. Each run numbers them anew.
#[derive(Debug, Clone, Copy)]
struct Change {
    run: u64,
    number: u64,
}

/// The message.
#[derive(Clone, PartialEq, prost::Message)]
struct Message {
    /// The owner's run. In a question, the run that the sender knows.
    #[prost(fixed64, tag = "1")]
    run: u64,
    /// The receiver must know the changes up to this one.
    #[prost(uint64, tag = "2")]
    since: u64,
    /// Then it knows those up to this one. Zero in a question.
    #[prost(uint64, tag = "3")]
    upto: u64,
    /// The last change.
    #[prost(uint64, tag = "4")]
    last: u64,
    /// The records up to `since` that still exist. With `version`, in the order of their content.
    #[prost(uint64, repeated, tag = "5")]
    kept: Vec<u64>,
    /// The newer ones.
    #[prost(message, repeated, tag = "6")]
    new: Vec<Numbered>,
    /// The version of the owner's records, if `since` is the last change. In a question, that of
    /// the sender's copy.
    #[prost(bytes = "vec", tag = "7")]
    version: Vec<u8>,
    /// In a question, the sender's own run.
    #[prost(fixed64, tag = "8")]
    sender_run: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Numbered {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(bytes = "vec", tag = "2")]
    record: Vec<u8>,
}

impl Announcements {
    /// Starts silent, until [`Self::set_own`].
    pub(crate) fn new(seed: u64, now: Duration) -> Self {
        let mut random = SplitMix64::new(seed ^ 0x616e_6e6f);
        let mut timers = Timers::default();
        timers.set(Timer::Repeat, now + random.around(REPEAT));
        Self {
            run: random.next_u64(),
            own: BTreeMap::new(),
            version: Default::default(),
            last: 0,
            previous: 0,
            quiet: 0,
            is_unsettled: false,
            unsent: 0,
            lacking: None,
            answered_until: Duration::ZERO,
            resend: None,
            peers: BTreeMap::new(),
            named: BTreeSet::new(),
            evicted: 0,
            slowdown: Slowdown::NONE,
            timers,
            random,
            outputs: VecDeque::new(),
        }
    }

    /// Follows this node's own delay: it waits longer before it asks.
    pub(crate) const fn set_slowdown(&mut self, slowdown: Slowdown) {
        self.slowdown = slowdown;
    }

    /// Replaces this node's records. Those beyond the limits are left out.
    pub(crate) fn set_own(&mut self, mut records: BTreeSet<Vec<u8>>) {
        records.retain(|record| record.len() <= MAX_RECORD);
        let before = self.last;
        let had = self.own.len();
        self.own.retain(|_, record| records.remove(&record[..]));
        // A node without records announces that, too.
        if self.own.len() < had || before == 0 {
            self.last += 1;
        }
        let room = MAX_RECORDS - self.own.len().min(MAX_RECORDS);
        for record in records.into_iter().take(room) {
            self.last += 1;
            self.own.insert(self.last, record.into());
        }
        if self.last == before {
            return;
        }
        (self.previous, self.version) = (before, version(&self.own));
        let len: usize = self.own.values().map(|record| record.len()).sum();
        if before == 0 && len > MAX_UNASKED_LEN {
            // Peers probably have the records. They ask until they know this run, so one
            // repetition is enough.
            (self.unsent, self.lacking, self.quiet) =
                (self.last, Some(0), MAX_REPEAT_INTERVALS - 1);
            self.send(None, self.last);
        } else {
            self.quiet = 0;
            self.send(None, before);
        }
    }

    /// This node's addresses have changed. Connections from an old one lose the latest change.
    pub(crate) fn moved(&mut self) {
        self.resend.get_or_insert(self.previous);
    }

    /// There is a new connection with a peer. It may replace one that has lost messages.
    pub(crate) fn connected(&mut self, id: PeerId, now: Duration) {
        self.is_unsettled = true;
        if let Some(since) = self.resend.take().filter(|since| *since < self.last) {
            self.send(None, since.max(self.unsent));
        }
        // A new peer usually announces its records unasked. A longer pause means a lost question.
        let may_be_outdated = |peer: &Peer| peer.is_current || peer.pause > AGAIN[0];
        if self.peers.get(&id).is_some_and(may_be_outdated) {
            self.timers.bring_forward(Timer::Ask(id), now);
        }
    }

    /// The caller has records of this peer from its last run.
    pub(crate) fn recall(
        &mut self,
        id: PeerId,
        name: PeerName,
        records: Vec<Record>,
        now: Duration,
    ) {
        let peer = self.peer(id, name, now);
        peer.records = Packed::new(&(1..).zip(records).collect());
        peer.is_held = true;
    }

    /// Gossip reaches a peer from now on.
    pub(crate) fn reachable(&mut self, id: PeerId, name: PeerName, now: Duration) {
        // The mesh drops this node's gossip while another has its name, and no peer notices that.
        if self.last > 0 && self.is_isolated() {
            self.send(None, self.last);
        }
        self.is_unsettled = true;
        let wait = FIRST + SHARE * u32::try_from(self.peers.len()).unwrap_or(u32::MAX) / 20;
        let at = now + self.slowdown.scale(FIRST / 2 + self.random.up_to(wait));
        let peer = self.peer(id, name, now);
        (peer.presence, peer.pause) = (Presence::Reachable, AGAIN[0]);
        self.timers.cancel(&Timer::Forget(id));
        self.timers.bring_forward(Timer::Ask(id), at);
    }

    /// Whether gossip has reached peers before, and reaches none now.
    fn is_isolated(&self) -> bool {
        let has = |presence| self.peers.values().any(|peer| peer.presence == presence);
        !has(Presence::Reachable) && has(Presence::Unreachable)
    }

    /// Gossip does not reach a peer any more. Its records stay, because its pods may be reachable.
    pub(crate) fn unreachable(&mut self, id: PeerId, now: Duration) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        self.is_unsettled = true;
        if peer.presence == Presence::Reachable {
            (peer.presence, peer.is_current) = (Presence::Unreachable, false);
            self.outputs
                .extend(peer.is_held.then_some(Output::Away(id)));
        }
        self.timers.cancel(&Timer::Ask(id));
        self.timers
            .bring_forward(Timer::Forget(id), now + retention());
    }

    /// A peer's router has stopped. Its records stay, too.
    pub(crate) fn stopped(&mut self, id: PeerId, now: Duration) {
        self.unreachable(id, now);
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.presence = Presence::Stopped;
            let name = peer.name.clone();
            self.end_replaced(&name);
        }
    }

    /// Ends the records of a peer that has left or is forgotten.
    pub(crate) fn end(&mut self, id: PeerId) {
        self.timers.cancel(&Timer::Ask(id));
        self.timers.cancel(&Timer::Forget(id));
        let Some(peer) = self.peers.remove(&id) else {
            return;
        };
        self.named.remove(&(peer.name.clone(), id));
        if peer.is_held {
            self.outputs.push_back(Output::Announced {
                id,
                name: peer.name,
                records: Vec::new(),
            });
        }
    }

    /// Ends the records of removed nodes. One that is reachable has returned.
    pub(crate) fn end_removed(&mut self, is_removed: impl Fn(&PeerName) -> bool) {
        self.end_if(|peer| peer.presence != Presence::Reachable && is_removed(&peer.name));
    }

    /// Ends the records of all peers, because this node has left.
    pub(crate) fn end_all(&mut self) {
        self.end_if(|_| true);
    }

    /// Withdraws the records of the peers with this name that are not `running`, until they announce
    /// again. Their successor is about to give their pods' addresses to other pods.
    pub(crate) fn withdraw(&mut self, name: &PeerName, running: &[PeerId], now: Duration) {
        for id in self.namesakes(name) {
            let peer = self.peers.get_mut(&id);
            let Some(peer) = peer.filter(|peer| peer.is_held && !running.contains(&id)) else {
                continue;
            };
            (peer.is_held, peer.is_current) = (false, false);
            // The mesh does not report the return of a peer that was lost only for a moment.
            if peer.presence == Presence::Reachable {
                self.ask_soon(id, now);
            }
            self.outputs.push_back(Output::Announced {
                id,
                name: name.clone(),
                records: Vec::new(),
            });
        }
    }

    /// The mesh knows a peer. If it has never announced, and has the name of another whose records are
    /// held, it may be that machine after a reinstall. Then this withdraws those, and returns true.
    pub(crate) fn introduce(&mut self, id: PeerId, name: &PeerName, now: Duration) -> bool {
        let known = self.peers.get(&id);
        let is_new = known.is_none_or(|peer| peer.run == 0 && !peer.is_held);
        let namesakes = self.namesakes(name);
        let replaces = is_new && namesakes.iter().any(|other| self.peers[other].is_held);
        if replaces {
            self.withdraw(name, &[id], now);
            self.outputs.push_back(Output::Reinstalled(id));
        }
        replaces
    }

    fn namesakes(&self, name: &PeerName) -> Vec<PeerId> {
        let all = (name.clone(), PeerId([0; 8]))..=(name.clone(), PeerId([u8::MAX; 8]));
        self.named.range(all).map(|(_, id)| *id).collect()
    }

    /// A machine that has lost its key returns with another identity and the same name.
    fn end_replaced(&mut self, name: &PeerName) {
        let namesakes = self.namesakes(name);
        if namesakes.len() > 1 && namesakes.iter().any(|id| self.peers[id].is_current) {
            self.end_if(|peer| peer.presence == Presence::Stopped && peer.name == *name);
        }
    }

    fn end_if(&mut self, has_ended: impl Fn(&Peer) -> bool) {
        for id in self.select(has_ended) {
            self.end(id);
        }
    }

    fn select(&self, is_wanted: impl Fn(&Peer) -> bool) -> Vec<PeerId> {
        let wanted = self.peers.iter().filter(|(_, peer)| is_wanted(peer));
        wanted.map(|(id, _)| *id).collect()
    }

    /// Returns a peer, with this name from now on. Adds it if it is new.
    fn peer(&mut self, id: PeerId, name: PeerName, now: Duration) -> &mut Peer {
        if !self.peers.contains_key(&id) {
            self.make_room();
            self.named.insert((name.clone(), id));
            self.timers.set(Timer::Forget(id), now + retention());
        }
        let peer = self.peers.entry(id);
        let peer = peer.or_insert_with(|| Peer::new(name.clone()));
        if peer.name != name {
            self.named.insert((name.clone(), id));
            self.named
                .remove(&(std::mem::replace(&mut peer.name, name), id));
        }
        peer
    }

    fn make_room(&mut self) {
        if self.peers.len() < MAX_PEERS {
            return;
        }
        let away = |id: &PeerId| Some((self.timers.get(&Timer::Forget(*id))?, *id));
        if let Some((_, id)) = self.peers.keys().filter_map(away).min() {
            self.evicted += 1;
            self.end(id);
        }
    }

    /// Handles a message of a peer.
    pub(crate) fn gossip(&mut self, from: PeerId, name: PeerName, payload: &[u8], now: Duration) {
        let Ok(message) = Message::decode(payload) else {
            return;
        };
        let peer = self.peer(from, name, now);
        if message.upto == 0 {
            return self.answer(from, &message, now);
        }
        let (was_current, has_restarted) = (peer.is_current, message.run != peer.run);
        match peer.update(message) {
            Update::Missed if has_restarted => {
                let count = u32::try_from(self.peers.len()).unwrap_or(u32::MAX);
                let wait = self.random.up_to(FIRST.min(RESTART_ASK_SPACING * count));
                let at = now + self.slowdown.scale(wait);
                return self.timers.bring_forward(Timer::Ask(from), at);
            }
            Update::Missed => return self.ask_soon(from, now),
            Update::Old => return,
            Update::Done { changed } => peer.is_current &= !changed,
        }
        peer.pause = AGAIN[0];
        if !peer.is_complete {
            // The next part is on its way.
            return self.timers.set(Timer::Ask(from), now + AGAIN[0]);
        }
        let is_behind = peer.is_behind();
        if !peer.is_current {
            let is_reachable = peer.presence == Presence::Reachable;
            (peer.is_current, peer.is_held) = (is_reachable, !peer.records.is_empty());
            let name = peer.name.clone();
            let announced = Output::Announced {
                id: from,
                name: name.clone(),
                records: peer.records.unpack().into_values().collect(),
            };
            self.outputs.push_back(announced);
            // A message may arrive before its sender counts as reachable.
            if !is_reachable {
                self.outputs.push_back(Output::Away(from));
            } else if !was_current {
                self.end_replaced(&name);
            }
        }
        if !is_behind {
            self.timers.cancel(&Timer::Ask(from));
        }
    }

    fn answer(&mut self, to: PeerId, question: &Message, now: Duration) {
        let Some(peer) = self.peers.get_mut(&to) else {
            return;
        };
        let is_early = peer.answered.is_some_and(|at| now < at + ANSWER);
        if is_early || self.last == 0 {
            return;
        }
        peer.answered = Some(now);
        let knows = question.run == self.run && question.since <= self.last;
        // A router that restarts quickly stays reachable, and its first message may reach nobody.
        // A longer pause means an unanswered question. A peer that asks can answer the next one.
        let may_be_outdated = peer.is_current && question.sender_run != peer.run;
        if !knows && (may_be_outdated || peer.pause > AGAIN[0]) {
            self.ask_soon(to, now);
        }
        if question.version == self.version.0 {
            return self.send(Some(to), self.last);
        }
        if !knows && now < self.answered_until {
            return;
        }
        self.send(Some(to), if knows { question.since } else { 0 });
        if !knows && let Some(lacking) = &mut self.lacking {
            *lacking += 1;
            // An answer crosses several connections, and a broadcast one for each node.
            if *lacking > (self.peers.len() / BROADCAST_PEER_RATIO).max(1) {
                (self.lacking, self.quiet, self.answered_until) = (None, 0, now + FIRST);
                self.send(None, 0);
            }
        }
    }

    fn ask_soon(&mut self, id: PeerId, now: Duration) {
        let at = now + self.slowdown.scale(self.random.up_to(FIRST));
        self.timers.bring_forward(Timer::Ask(id), at);
    }

    /// The number of peers whose records were dropped because the table was full.
    pub(crate) const fn evicted(&self) -> u64 {
        self.evicted
    }

    pub(crate) fn timeout(&mut self, now: Duration) {
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                Timer::Repeat => self.repeat(now),
                Timer::Ask(id) => self.ask(id, now),
                Timer::Forget(id) => self.end(id),
            }
        }
    }

    fn repeat(&mut self, now: Duration) {
        (self.quiet, self.lacking) = (self.quiet.wrapping_add(1), None);
        // Gossip is lost when connections end. In a large cluster, some always do.
        let may_be_lost = std::mem::take(&mut self.is_unsettled)
            && self.quiet < UNSETTLED_INTERVALS
            && crate::pace(self.peers.len()).is_zero();
        if self.last > 0 && (may_be_lost || repeats_announcement(self.quiet, self.peers.len())) {
            self.send(None, self.last);
        }
        self.inquire();
        let count = u32::try_from(self.peers.len()).unwrap_or(u32::MAX);
        let next = now + self.random.around(REPEAT + SHARE * count);
        self.timers.set(Timer::Repeat, next);
    }

    /// A peer may have left while this router was stopped or cut off.
    fn inquire(&mut self) {
        let mut ids = self.select(|peer| peer.presence == Presence::Stopped);
        if ids.is_empty() {
            return;
        }
        let first = self.random.below(ids.len() as u64);
        ids.rotate_left(usize::try_from(first).unwrap_or(0));
        ids.truncate(INQUIRED);
        self.outputs.push_back(Output::Inquire(ids));
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.timers.next()
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn ask(&mut self, id: PeerId, now: Duration) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let question = Message {
            run: peer.run,
            since: peer.last,
            version: version(&peer.records.unpack()).0,
            sender_run: self.run,
            ..Message::default()
        };
        let pause = self.slowdown.scale(peer.pause).min(AGAIN[1]);
        let again = now + self.random.around(pause);
        peer.pause = (peer.pause * 2).min(AGAIN[1]);
        self.outputs.push_back(Output::Gossip {
            to: Some(id),
            payload: question.encode_to_vec(),
        });
        self.timers.set(Timer::Ask(id), again);
    }

    /// Sends the changes after `since`, in as many messages as they need.
    fn send(&mut self, to: Option<PeerId>, mut since: u64) {
        loop {
            let mut message = Message {
                run: self.run,
                since,
                upto: self.last,
                last: self.last,
                kept: self
                    .own
                    .range(..=since)
                    .map(|(number, _)| *number)
                    .collect(),
                ..Message::default()
            };
            if since == self.last {
                (message.version, message.kept) = self.version.clone();
            }
            let mut room = MAX_GOSSIP.saturating_sub(OVERHEAD);
            for (&number, record) in self.own.range(since + 1..) {
                let Some(rest) = room.checked_sub(record.len() + 16) else {
                    message.upto = since;
                    break;
                };
                room = rest;
                since = number;
                let record = record.to_vec();
                message.new.push(Numbered { number, record });
            }
            let is_last = message.upto == self.last;
            self.outputs.push_back(Output::Gossip {
                to,
                payload: message.encode_to_vec(),
            });
            if is_last {
                return;
            }
        }
    }
}

enum Update {
    /// An earlier message is missing.
    Missed,
    /// A later message has arrived before.
    Old,
    Done {
        changed: bool,
    },
}

impl Peer {
    fn new(name: PeerName) -> Self {
        Self {
            name,
            presence: Presence::Stopped,
            run: 0,
            last: 0,
            missed: None,
            records: Packed::default(),
            is_complete: false,
            is_held: false,
            is_current: false,
            pause: AGAIN[0],
            answered: None,
        }
    }

    fn is_behind(&self) -> bool {
        self.missed
            .is_some_and(|missed| missed.run == self.run && missed.number > self.last)
    }

    /// Takes the run and the numbers of a message, if it has the version of these records.
    fn recognise(&mut self, message: &Message) {
        let records = self.records.unpack();
        let (version, numbers) = version(&records);
        if version == message.version {
            let sorted = numbers.iter().map(|number| Arc::clone(&records[number]));
            self.records = Packed::new(&message.kept.iter().copied().zip(sorted).collect());
            (self.run, self.last) = (message.run, message.since);
        }
    }

    fn update(&mut self, message: Message) -> Update {
        if !message.version.is_empty() && (message.run != self.run || message.since > self.last) {
            self.recognise(&message);
        }
        let restarted = message.run != self.run;
        if message.since > if restarted { 0 } else { self.last } {
            let of_run = self.missed.filter(|missed| missed.run == message.run);
            let number = message.last.max(of_run.map_or(0, |missed| missed.number));
            self.missed = Some(Change {
                run: message.run,
                number,
            });
            return Update::Missed;
        }
        if !restarted && message.upto < self.last {
            return Update::Old;
        }
        // This node may know changes after `since` already, and their records may have ended.
        let new = message.new.iter().map(|new| new.number);
        let kept: BTreeSet<u64> = message.kept.into_iter().chain(new).collect();
        let mut records = self.records.unpack();
        let had = records.len();
        records.retain(|number, _| !restarted && kept.contains(number));
        let mut changed = records.len() < had;
        let mut bytes: usize = records.values().map(|record| record.len()).sum();
        for Numbered { number, record } in message.new {
            if records.contains_key(&number) {
                continue;
            }
            bytes += record.len();
            if bytes > MAX_BYTES || records.len() >= MAX_RECORDS {
                break;
            }
            changed |= records.insert(number, record.into()).is_none();
        }
        if changed {
            self.records = Packed::new(&records);
        }
        (self.run, self.last) = (message.run, message.upto);
        self.is_complete = message.upto >= message.last;
        Update::Done { changed }
    }
}

/// How long the records of a peer stay valid while it is away: as long as the mesh lists it.
fn retention() -> Duration {
    mesh::Timing::default().forget
}

#[cfg(test)]
mod tests;
