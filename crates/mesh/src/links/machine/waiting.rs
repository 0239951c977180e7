//! Unanswered probes.

use std::time::Duration;

use wire::PeerId;

use super::Links;
use crate::links::config::LinkTiming;
use crate::links::peer::{PathKind, Peer};
use crate::links::probed_path::{Change, Purpose, Sent};

impl Links {
    /// Updates a peer's paths for probes that have expired.
    pub(super) fn expire(&mut self, id: PeerId, peer: &mut Peer, now: Duration) {
        for kind in PathKind::ALL {
            let lost = peer.path_mut(kind).map(|path| path.take_expired(now));
            for sent in lost.unwrap_or_default() {
                self.counters.unanswered += 1;
                self.probe_lost(id, peer, kind, &sent, now);
            }
            if let Some(path) = peer.path_mut(kind) {
                path.judge(&self.config.timing, now);
            }
        }
    }

    fn probe_lost(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        kind: PathKind,
        sent: &Sent,
        now: Duration,
    ) {
        let reason = lost(peer, kind);
        let timing = &self.config.timing;
        let timeout = if !peer.is_untried() {
            timing.dead
        } else if peer.facts.is_behind && !peer.doubted {
            LinkTiming::MAX_FIRST_ANSWER_TIMEOUT
        } else {
            timing.first_answer_timeout(self.peers.len() + 1)
        };
        let Some(path) = peer.path_mut(kind) else {
            return;
        };
        if sent.local == path.local {
            path.candidates.missed(sent.endpoint);
        }
        // A probe to a spare address says nothing about the one in use.
        if kind <= PathKind::Sleeve && path.is_elsewhere(sent) {
            return;
        }
        match sent.purpose {
            Purpose::Address => {}
            Purpose::Loss => path.meter.overdue(false),
            Purpose::Size(size) if sent.small_answered => path.pmtu.unanswered(size, now),
            Purpose::Size(size) => path.pmtu.postpone(size),
            Purpose::Alive => {
                if path.missed(sent, &reason, timing, timeout, now) == Change::WentDown {
                    self.went_down(id, peer, kind, now);
                }
            }
        }
    }

    /// Ends a sleeve path at whose endpoint a namesake has answered since: the machine has a new
    /// identity. After slow answers, lost probes would tell that only much later.
    pub(super) fn end_if_replaced(&mut self, id: PeerId, peer: &mut Peer, now: Duration) {
        let path = &peer.sleeve;
        let Some(endpoint) = path.candidates.current().filter(|_| path.is_alive()) else {
            return;
        };
        let others = self.at.get(&endpoint.ip()).into_iter().flatten();
        let is_replaced = others.filter_map(|id| self.peers.get(id)).any(|other| {
            let is_later = |at| !path.candidates.answered_since(endpoint, at);
            other.facts.name == peer.facts.name
                && other.sleeve.candidates.current() == Some(endpoint)
                && other.sleeve.last_answered().is_some_and(is_later)
        });
        if is_replaced {
            let reason = format!("another identity answers at {endpoint}");
            peer.sleeve.fail(&reason, &self.config.timing, now);
            self.went_down(id, peer, PathKind::Sleeve, now);
        }
    }

    fn went_down(&mut self, id: PeerId, peer: &mut Peer, kind: PathKind, now: Duration) {
        self.counters.ways_lost += 1;
        match kind {
            PathKind::Vxlan => {}
            PathKind::Sleeve => {
                self.reach_changed(now);
                self.relay_changed(id, now);
                if self.observed.forget(id) {
                    self.publish_observed();
                }
            }
            PathKind::Relay | PathKind::Trial => {
                if let Some(via) = peer.via(kind) {
                    peer.avoid_relay(via, &self.config.timing, now);
                    self.counters.relays_shunned += 1;
                }
            }
        }
    }
}

/// The reason text for a path that does not answer.
pub(super) fn lost(peer: &Peer, kind: PathKind) -> String {
    match kind {
        PathKind::Vxlan => format!("no reply on UDP {}", peer.facts.vxlan_port),
        PathKind::Sleeve => format!("no reply on UDP {}", peer.facts.sleeve_port),
        PathKind::Relay | PathKind::Trial => "no reply through the relay".to_owned(),
    }
}
