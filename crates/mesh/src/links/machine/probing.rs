//! Decides when to send which probe.
//!
//! The interval depends on the link's traffic. Each probe then reserves a slot in the node's
//! budget. Idle links wait for each other, links with traffic wait only for others with traffic,
//! and failing links for neither. The more idle links there are, the less often each is probed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use wire::PeerId;
use wire::probe::{self, Probe, ProbeKind};

use super::{Agreement, Links};
use crate::links::budget::Urgency;
use crate::links::config::SPARE;
use crate::links::output::{LinkOutput, ProbeToSend};
use crate::links::peer::{PathKind, Peer, Traffic};
use crate::links::probed_path::{ProbedPath, Purpose, Sent};
use crate::links::view::LinkState;

/// Addresses to probe at once on a new path, and later.
const FIRST: usize = 4;
const LATER: usize = 2;
/// A peer that went down is probed often for this long, because most come back soon.
const RESTART: Duration = Duration::from_secs(30);
/// Interval between MTU tests on a link with traffic.
const VERIFY: Duration = Duration::from_secs(2);
/// The same on an idle link, in probe intervals: ten minutes in a small network (RFC 8899 §5.1.1).
const VERIFY_IDLE: u32 = 60;
/// Interval between probes on a recovering path until it is considered reliable.
const TRUST: Duration = Duration::from_millis(500);
/// Interval between probes that find a few percent of loss within seconds.
const EXAMINE: Duration = Duration::from_millis(100);

impl Links {
    /// Sends the probes that are due for a peer. Returns when to call again.
    pub(super) fn probe(&mut self, id: PeerId, peer: &mut Peer, now: Duration) -> Option<Duration> {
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
        let better = self.ask_better(id, peer, kind, now);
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

    /// When the next probe of a path is due, and its priority.
    fn rhythm(
        &self,
        peer: &Peer,
        kind: PathKind,
        path: &ProbedPath,
        now: Duration,
    ) -> (Duration, Urgency) {
        let timing = &self.config.timing;
        let traffic = peer.traffic(now);
        let idle = self.idle_interval();
        // Among failing links, those with traffic come first. When half of all peers vanish at
        // once, the others are checked without delay.
        let trouble = match traffic {
            Traffic::BothWays | Traffic::OneWay => Urgency::Urgent,
            Traffic::None => Urgency::Idle,
        };
        let Some(last) = path.last_sent() else {
            let urgency = match kind {
                PathKind::Vxlan => Urgency::Urgent,
                PathKind::Sleeve if self.have_keys() => Urgency::Urgent,
                PathKind::Sleeve => Urgency::Busy,
                PathKind::Relay | PathKind::Trial => trouble.max(Urgency::Busy),
            };
            return (now, urgency);
        };
        if path.is_hurried() {
            return (last + timing.answer_min, Urgency::Urgent);
        }
        let after = |interval: Duration, urgency| (last + self.jitter(last, interval), urgency);
        // An agreement on unencrypted frames depends on the encrypted path, even if frames do not
        // use it.
        let agreed = kind == PathKind::Sleeve && matches!(peer.agreement, Agreement::Agreed { .. });
        let chosen = peer.chosen == Some(kind) || agreed;
        let better = peer.chosen.is_none_or(|chosen| kind < chosen) || kind == PathKind::Trial;
        match path.state() {
            LinkState::Connecting => (last + timing.answer_min, trouble.max(Urgency::Busy)),
            _ if path.is_alive() && path.is_suspect() => (last + path.patience(timing), trouble),
            _ if path.is_alive() && better && !chosen && !path.is_trusted() => {
                (last + TRUST, Urgency::Busy)
            }
            _ if path.is_alive() && chosen => {
                let (interval, urgency) = match traffic {
                    Traffic::BothWays => (timing.busy, Urgency::Busy),
                    Traffic::OneWay => (timing.busy * 2, Urgency::Busy),
                    // The remaining tenth is for jitter.
                    Traffic::None if self.is_translated(kind, path) => {
                        (idle.min(timing.keep_alive * 9 / 10), Urgency::Busy)
                    }
                    // Find out soon whether the path has recovered.
                    Traffic::None if path.state() == LinkState::Degraded => {
                        (timing.retry, Urgency::Idle)
                    }
                    Traffic::None => (idle, Urgency::Idle),
                };
                after(interval, urgency)
            }
            // The path in use is failing, so check whether this one works.
            _ if peer
                .chosen_path()
                .is_some_and(|chosen| chosen.is_suspect() && last < chosen.silent_from()) =>
            {
                (now, trouble)
            }
            LinkState::Down if better => match traffic {
                Traffic::BothWays | Traffic::OneWay => after(timing.retry, Urgency::Busy),
                Traffic::None if path.since() + RESTART > now => after(timing.retry, Urgency::Idle),
                Traffic::None => after(idle, Urgency::Idle),
            },
            _ => after(idle * SPARE, Urgency::Idle),
        }
    }

    fn idle_interval(&self) -> Duration {
        // The current peer is not in the table.
        self.config.timing.idle_interval(self.peers.len() + 1)
    }

    /// Whether the path crosses a NAT whose mapping has to be kept alive.
    fn is_translated(&self, kind: PathKind, path: &ProbedPath) -> bool {
        kind == PathKind::Sleeve && (self.translated.is_some() || path.candidates.is_learned())
    }

    /// Sends a probe if it is due and has a slot. Otherwise returns when to try again.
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
        let mut targets: Vec<(SocketAddr, Purpose)> = Vec::new();
        targets.extend(endpoint.map(|endpoint| (endpoint, Purpose::Alive)));
        if kind <= PathKind::Sleeve {
            let others = match (endpoint, path.last_sent()) {
                (Some(_), _) if path.is_suspect() => LATER,
                (Some(_), _) => 0,
                (None, None) => FIRST,
                (None, Some(_)) => LATER,
            };
            let purpose = if endpoint.is_some() {
                Purpose::Address
            } else {
                Purpose::Alive
            };
            let others = path.candidates.next(others);
            targets.extend(others.into_iter().map(|other| (other, purpose)));
        }
        let count = u32::try_from(targets.len()).unwrap_or(u32::MAX);
        if count == 0 {
            return None;
        }
        let place = match path.place {
            Some((at, sort)) if sort >= urgency => at,
            _ => self.budget.of(urgency).reserve(count, now),
        };
        if place > now {
            path.place = Some((place, urgency));
            return Some(place);
        }
        path.place = None;
        for (endpoint, purpose) in targets {
            self.ask(id, peer, kind, endpoint, purpose, now);
        }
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
        let rarely = self.idle_interval() * SPARE;
        let path = peer
            .path(kind)
            .filter(|path| kind <= PathKind::Sleeve && path.is_alive())?;
        if path.is_suspect() || !path.candidates.has_better(&facts.interfaces) {
            return None;
        }
        let (interval, urgency) = if path.candidates.is_proving(&facts.interfaces) {
            (TRUST, Urgency::Busy)
        } else if busy {
            (self.config.timing.raise, Urgency::Busy)
        } else {
            (rarely, Urgency::Idle)
        };
        let due = path.better_asked + self.jitter(path.better_asked, interval);
        if due > now {
            return Some(due);
        }
        let place = self.budget.of(urgency).take(now);
        let path = peer.path_mut(kind)?;
        path.better_asked = now;
        if place && let Some(better) = path.candidates.ask_better(&facts.interfaces) {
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
        let rarely = self.idle_interval() * VERIFY_IDLE;
        let spread = self.jitter(now, rarely);
        let path = peer
            .path_mut(kind)
            .filter(|path| path.is_alive() && !path.is_suspect())?;
        let (verify, raise) = if busy {
            (VERIFY, self.config.timing.raise)
        } else {
            (spread, spread)
        };
        if busy {
            path.pmtu.hasten(now, verify, raise);
        }
        if !path.pmtu.is_due(now) {
            return path.pmtu.due();
        }
        let first = path.pmtu.mtu().is_none();
        let sizes = path.pmtu.take(now, verify, raise);
        let due = path.pmtu.due();
        // The sizes of one round leave together and delay later probes. The first round of a new
        // path is free, so that many new paths do not delay later ones.
        if !first {
            let urgency = if busy { Urgency::Busy } else { Urgency::Idle };
            let count = u32::try_from(sizes.len()).unwrap_or(u32::MAX);
            self.budget.of(urgency).reserve(count, now);
        }
        for size in sizes {
            self.ask(id, peer, kind, endpoint, Purpose::Size(size), now);
        }
        // An additional small probe distinguishes a path MTU that is too small from a slow path.
        if peer.path(kind)?.last_sent() != Some(now) {
            self.ask(id, peer, kind, endpoint, Purpose::Alive, now);
        }
        due
    }

    /// Sends one request.
    pub(super) fn ask(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        kind: PathKind,
        endpoint: SocketAddr,
        purpose: Purpose,
        now: Duration,
    ) {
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
            endpoint,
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
            nonce,
            frame: request.frame(),
        }));
    }

    /// An interval with 10 % jitter, or 50 % if it is long, so that nodes that started together
    /// drift apart. Deterministic for the same probe.
    fn jitter(&self, last: Duration, interval: Duration) -> Duration {
        let seed = self.config.seed ^ u64::try_from(last.as_nanos()).unwrap_or(u64::MAX);
        let mut rng = crate::rng::SplitMix64::new(seed);
        if interval <= self.config.timing.idle * SPARE {
            interval * 9 / 10 + rng.up_to(interval / 5)
        } else {
            // Long intervals are for many links, which may have come up together.
            interval / 2 + rng.up_to(interval)
        }
    }
}
