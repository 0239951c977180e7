//! Sends the probes that are due, as the node's budget allows.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use wire::probe::{self, Probe, ProbeKind, UNUSED_PATH_FACTOR};
use wire::{PathEnds, PeerId};

use super::Links;
use super::rhythm::{EXAMINE, TRUST};
use crate::links::budget::Urgency;
use crate::links::output::{LinkOutput, ProbeToSend};
use crate::links::peer::{PathKind, Peer, Traffic};
use crate::links::pmtu::VERIFY;
use crate::links::probed_path::{ProbedPath, Purpose, Sent};
use crate::links::view::LinkState;

/// Addresses to probe at once on a new path, and later.
const FIRST: usize = 4;
const LATER: usize = 2;
/// Interval between MTU tests on an idle link, in probe intervals: ten minutes in a small network
/// (RFC 8899 §5.1.1).
const VERIFY_IDLE: u32 = 60;

impl Links {
    /// Sends the probes that are due for a peer. Returns when to call again.
    pub(super) fn probe(&mut self, id: PeerId, peer: &mut Peer, now: Duration) -> Option<Duration> {
        if now < peer.spared_until && peer.traffic(now) == Traffic::None {
            return Some(peer.spared_until);
        }
        let mut next = peer.conflict.as_ref().map(|conflict| conflict.until);
        for kind in PathKind::ALL {
            let due = self.probe_path(id, peer, kind, now);
            let expiry = peer.path(kind).and_then(ProbedPath::next_expiry);
            next = [next, due, expiry].into_iter().flatten().min();
        }
        next
    }

    fn probe_path(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        kind: PathKind,
        now: Duration,
    ) -> Option<Duration> {
        if kind == PathKind::Vxlan && self.is_vxlan_disabled(peer) {
            return None;
        }
        let path = peer.path(kind)?;
        let wait = if kind <= PathKind::Sleeve && path.candidates.is_empty() {
            None
        } else {
            let (due, urgency) = self.rhythm(peer, kind, path, now);
            self.wait_or_send(id, peer, kind, due, urgency, now)
        };
        let size = self.test_size(id, peer, kind, now);
        let better = match kind == PathKind::Sleeve && !peer.sleeve.local.is_default() {
            true => self.ask_from_default(id, peer, now),
            false => self.ask_better(id, peer, kind, now),
        };
        let loss = self.test_loss(id, peer, kind, now);
        [wait, size, better, loss].into_iter().flatten().min()
    }

    /// Probes a path with traffic more often while somebody looks. Returns when the next is due.
    fn test_loss(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        kind: PathKind,
        now: Duration,
    ) -> Option<Duration> {
        let is_looked_at = now < self.examined_until && peer.chosen == Some(kind);
        if !is_looked_at || peer.traffic(now) == Traffic::None {
            return None;
        }
        let endpoint = self.endpoint(peer, kind)?;
        let path = peer.path_mut(kind).filter(|path| !path.is_suspect())?;
        if now < path.examined + EXAMINE {
            return Some(path.examined + EXAMINE);
        }
        path.examined = now;
        if self.examining.take(now) {
            self.ask(id, peer, kind, endpoint, Purpose::Loss, now);
        }
        Some(now + EXAMINE)
    }

    /// Sends a probe if it is due and has a slot. Returns when the next is due, or None while it
    /// waits for the budget.
    fn wait_or_send(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        kind: PathKind,
        due: Duration,
        urgency: Urgency,
        now: Duration,
    ) -> Option<Duration> {
        if due > now {
            return Some(due);
        }
        let endpoint = self.endpoint(peer, kind);
        let path = peer.path_mut(kind)?;
        let others = path
            .candidates
            .others()
            .min(match (endpoint, path.last_sent()) {
                (Some(_), _) if !path.is_suspect() => 0,
                (None, None) => FIRST,
                _ => LATER,
            });
        let count = u32::try_from(others + usize::from(endpoint.is_some())).ok()?;
        if count == 0 || !self.budget.admit(urgency, id, count, now) {
            return None;
        }
        // The limits are for probes that go nowhere. So each path that is back makes room for the
        // next, and a repair takes about as long with any number of peers.
        let is_doubted = path.state() == LinkState::Down || path.is_suspect() || path.is_hurried();
        path.refundable = (is_doubted || urgency == Urgency::Repair).then_some((urgency, count));
        let targets = Vec::from_iter(endpoint.into_iter().chain(path.candidates.next(others)));
        for &target in &targets {
            match endpoint {
                Some(current) if current != target => {
                    self.ask_between(id, peer, kind, target.into(), Purpose::Address, now)
                }
                _ => self.ask(id, peer, kind, target, Purpose::Alive, now),
            }
        }
        self.ask_from_other_ends(id, peer, kind, &targets, now);
        // The answer or its timeout decides what comes next.
        let (due, _) = self.rhythm(peer, kind, peer.path(kind)?, now);
        Some(due)
    }

    /// Probes an address that the peer prefers to the one in use, for example after its interface
    /// was down. One at a time. Returns when the next is due.
    fn ask_better(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        kind: PathKind,
        now: Duration,
    ) -> Option<Duration> {
        let facts = Arc::clone(&peer.facts);
        let busy = peer.chosen == Some(kind) && peer.traffic(now) != Traffic::None;
        let rarely = self.idle_interval() * UNUSED_PATH_FACTOR;
        let path = peer
            .path(kind)
            .filter(|path| kind <= PathKind::Sleeve && path.is_alive())?;
        if path.is_suspect() || !path.candidates.has_better(&facts.interfaces) {
            return None;
        }
        let (interval, urgency) = if path.candidates.is_proving(&facts.interfaces) {
            (TRUST, Urgency::Busy)
        } else if busy {
            (self.config.timing.prefer, Urgency::Busy)
        } else {
            (rarely, Urgency::Idle)
        };
        // What has made the link take another address is often over soon.
        let shortest = if busy {
            TRUST * 2
        } else {
            self.idle_interval() / 10
        };
        let interval = interval.min(shortest + path.better_asked.saturating_sub(path.moved_at) / 2);
        let due = path.better_asked + self.jitter(path.better_asked, interval);
        if due > now {
            return Some(due);
        }
        if !self.budget.admit(urgency, id, 1, now) {
            return None;
        }
        let path = peer.path_mut(kind)?;
        path.better_asked = now;
        if let Some(better) = path.candidates.ask_better(&facts.interfaces) {
            self.ask(id, peer, kind, better, Purpose::Address, now);
        }
        Some(now + TRUST)
    }

    /// Tests the path MTU if that is due.
    fn test_size(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        kind: PathKind,
        now: Duration,
    ) -> Option<Duration> {
        let busy = peer.chosen == Some(kind) && peer.traffic(now) != Traffic::None;
        let endpoint = self.endpoint(peer, kind)?;
        let path = peer
            .path_mut(kind)
            .filter(|path| path.is_alive() && !path.is_suspect())?;
        let (interval, urgency) = match busy {
            true => (VERIFY, Urgency::Busy),
            false => (
                self.jitter(path.since(), self.idle_interval() * VERIFY_IDLE),
                Urgency::Idle,
            ),
        };
        // Only the beginning of a test waits for the budget. Pods may be waiting for its end.
        match path.pmtu.next_test(interval) {
            Some(due) if due > now => return Some(due),
            Some(_) if self.budget.admit(urgency, id, 2, now) => path.pmtu.begin(),
            _ => {}
        }
        let (sizes, due) = (path.pmtu.take(now), path.pmtu.due());
        if sizes.is_empty() {
            return due;
        }
        // A small probe follows, which tells a narrow path from a slow or lossy one.
        let small = match path.last_sent() {
            Some(last) if now < last + self.config.timing.answer_min => Purpose::Loss,
            _ => Purpose::Alive,
        };
        for purpose in sizes.into_iter().map(Purpose::Size).chain([small]) {
            self.ask(id, peer, kind, endpoint, purpose, now);
        }
        due
    }

    /// Sends one request from the path's local end.
    pub(super) fn ask(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        kind: PathKind,
        endpoint: SocketAddr,
        purpose: Purpose,
        now: Duration,
    ) {
        let ends = PathEnds {
            local: self.local_end(peer, kind),
            remote: endpoint,
        };
        self.ask_between(id, peer, kind, ends, purpose, now);
    }

    /// Sends one request.
    pub(super) fn ask_between(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        kind: PathKind,
        ends: PathEnds,
        purpose: Purpose,
        now: Duration,
    ) {
        let PathEnds {
            local,
            remote: endpoint,
        } = ends;
        if peer.is_unprobed() {
            peer.since = now;
        }
        let nonce = self.rng.next_u64();
        let Some(path) = peer.path_mut(kind) else {
            return;
        };
        let small = u16::try_from(probe::MIN_LEN).unwrap_or(u16::MAX);
        let header = u16::try_from(wire::ethernet::HEADER_LEN).unwrap_or(u16::MAX);
        let size = match purpose {
            Purpose::Size(size) => size.saturating_add(header).max(small),
            Purpose::Alive | Purpose::Address | Purpose::Loss => small,
        };
        let expires = now + path.patience(&self.config.timing);
        path.send(Sent {
            nonce,
            at: now,
            expires,
            expired: false,
            small_answered: false,
            endpoint,
            local,
            purpose,
        });
        let request = Probe {
            kind: ProbeKind::Request,
            size,
            source: self.config.me,
            destination: id,
            run: self.config.run,
            nonce,
        };
        self.counters.requests_sent += 1;
        self.outputs.push_back(LinkOutput::Probe(ProbeToSend {
            encapsulation: kind.encapsulation(),
            to: id,
            endpoint,
            local,
            nonce,
            frame: request.frame(),
        }));
    }
}
