//! Chooses the few nodes that this node contacts on its own initiative, however large the cluster
//! is.
//!
//! Messages can be sent to every *reachable* node. Digests are only exchanged with *neighbours*,
//! the nodes at the other end of a control connection. An exchange makes two rings equal, so
//! changes spread from neighbour to neighbour, and the idle traffic does not grow with the number
//! of nodes.
//!
//! When two admitted neighbours connect, the one with the lower name starts the exchange. A node
//! that is not admitted asks one neighbour after the other. If it has no ring, the first answer is
//! the whole ring and the next ones are short.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wire::PeerName;

use super::{Agent, REPEAT};
use crate::range::Universe;
use crate::range_id::RangeId;

/// How many nodes a node asks at a time to be admitted, if it has a ring.
const FANOUT: usize = 3;

/// When no node is admitted, the one with the lowest name asks all others. The others start to ask
/// after this time.
const ASK_ALL_AFTER: Duration = Duration::from_secs(10);

/// State of another node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(super) struct Peer {
    /// Messages can be sent to it.
    pub(super) reachable: bool,
    /// It is, or was, at the other end of a control connection.
    pub(super) neighbour: bool,
    /// Number of free addresses in its last message.
    pub(super) free: Option<u64>,
    /// It refused a request, and is not asked again before this time.
    pub(super) denied_until: Option<Duration>,
    /// It reported that it has no range.
    pub(super) lacks_range: bool,
    /// The range that it uses, if its `--range` differs.
    pub(super) other_range: Option<(Universe, RangeId)>,
    /// Its last message was for this node's range, after a reset.
    pub(super) has_reset: bool,
    /// When it became unreachable.
    pub(super) lost_at: Option<Duration>,
    /// Its clock, in milliseconds since 1970, and when it told it.
    pub(super) clock: Option<(u64, Duration)>,
}

/// The nodes that this node has asked for its admission, and those that answered.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(super) struct Inquiry {
    /// Asked in the last second.
    asked: BTreeMap<PeerName, Asked>,
    /// Answered, and recorded this node's incarnation.
    heard: BTreeSet<PeerName>,
    /// When the search started.
    since: Option<Duration>,
    /// The recipient of the last digest.
    last: Option<PeerName>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Asked {
    /// When it may be asked again.
    until: Duration,
    answered: bool,
}

impl Inquiry {
    /// Discards all questions and answers, because this node has a new incarnation.
    pub(super) fn start_over(&mut self) {
        self.asked.clear();
        self.heard.clear();
    }

    pub(super) fn heard(&mut self, from: &PeerName) {
        self.heard.insert(from.clone());
    }

    pub(super) fn has_heard(&self, name: &PeerName) -> bool {
        self.heard.contains(name)
    }

    pub(super) fn answered(&mut self, by: &PeerName) {
        if let Some(asked) = self.asked.get_mut(by) {
            asked.answered = true;
        }
    }

    fn waiting(&self) -> usize {
        self.asked.values().filter(|asked| !asked.answered).count()
    }
}

impl Agent {
    pub(super) fn reachable(&mut self, peer: &PeerName, now: Duration) {
        // A node that had lost contact with all others and reaches one again has come back.
        self.leaving = self.leaving && self.peers.values().any(|peer| peer.reachable);
        self.peers.entry(peer.clone()).or_default().reachable = true;
        self.ask_to_confirm(peer);
        self.compare_held(peer);
        self.resume_search(peer);
        self.seek_admission(now);
        self.ask(now);
        self.schedule(now);
    }

    pub(super) fn unreachable(&mut self, peer: PeerName, now: Duration) {
        self.inquiry.asked.remove(&peer);
        let peer = self.peers.entry(peer).or_default();
        if peer.reachable {
            peer.lost_at = Some(now);
        }
        peer.reachable = false;
        // Others may be lost by the thousand, and each question costs a digest.
        if std::mem::take(&mut peer.neighbour) {
            self.seek_admission(now);
        }
        self.ask(now);
    }

    pub(super) fn neighbour(&mut self, peer: &PeerName, now: Duration) {
        let known = self.peers.entry(peer.clone()).or_default();
        known.neighbour = true;
        // An earlier question may have been lost.
        self.inquiry.asked.remove(peer);
        if self.is_admitted() && self.me < *peer {
            self.sync(peer);
        }
        self.reachable(peer, now);
    }

    /// Asks the next nodes for admission.
    pub(super) fn seek_admission(&mut self, now: Duration) {
        if self.is_admitted() {
            return;
        }
        self.inquiry.asked.retain(|_, asked| asked.until > now);
        self.inquiry.since.get_or_insert(now);
        let limit = if self.is_fresh() { 1 } else { FANOUT };
        for _ in 0..limit.saturating_sub(self.inquiry.waiting()) {
            let Some(next) = self.next_to_ask(now) else {
                return;
            };
            self.sync(&next);
            let until = now + REPEAT * self.slowdown;
            let asked = Asked {
                until,
                answered: false,
            };
            self.inquiry.asked.insert(next.clone(), asked);
            self.inquiry.last = Some(next);
        }
    }

    /// The next node to ask that may admit this one and was not asked just now: a neighbour, or any
    /// live node if no neighbour seems to be admitted.
    fn next_to_ask(&self, now: Duration) -> Option<PeerName> {
        let one_of = |may: &dyn Fn(&PeerName, &Peer) -> bool| {
            let able = self.peers.iter().filter(|(name, peer)| {
                peer.reachable && may(name, peer) && !self.inquiry.asked.contains_key(*name)
            });
            next_after(able.map(|(name, _)| name), self.inquiry.last.as_ref()).cloned()
        };
        let near = one_of(&|_, peer| peer.neighbour);
        if near.is_some() {
            return near;
        }
        let lost = !self
            .peers
            .values()
            .any(|peer| peer.reachable && peer.neighbour);
        if self.is_fresh() {
            return one_of(&|_, _| lost);
        }
        let waited = self
            .inquiry
            .since
            .is_some_and(|since| now >= since + ASK_ALL_AFTER);
        let roster = self.ring().roster();
        let calls = waited || lost || {
            let mut others = self.peers.iter().filter(|(_, peer)| peer.reachable);
            others.all(|(name, _)| self.me < *name)
        };
        one_of(&|name, _| calls && !self.inquiry.has_heard(name) && roster.is_alive(name))
    }

    /// Sends a digest to the next neighbour.
    pub(super) fn sync_next(&mut self) {
        let neighbours = self.peers.iter().filter(|(_, peer)| peer.neighbour);
        let neighbours: Vec<&PeerName> = neighbours.map(|(name, _)| name).collect();
        let last = self.inquiry.last.as_ref();
        if let Some(next) = next_after(neighbours, last).cloned() {
            self.sync(&next);
            self.inquiry.last = Some(next);
        }
    }

    pub(super) fn reachable_peers(&self) -> Vec<PeerName> {
        let reachable = self.peers.iter().filter(|(_, peer)| peer.reachable);
        reachable.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn is_reachable(&self, name: &PeerName) -> bool {
        self.peers.get(name).is_some_and(|peer| peer.reachable)
    }
}

/// The first of these sorted names after `last`, wrapping around.
pub(super) fn next_after<'a>(
    names: impl IntoIterator<Item = &'a PeerName>,
    last: Option<&PeerName>,
) -> Option<&'a PeerName> {
    let mut names = names.into_iter().peekable();
    let first = names.peek().copied();
    names
        .find(|name| last.is_none_or(|last| *name > last))
        .or(first)
}
