//! Received probes: answers requests and matches answers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use wire::probe::{self, Probe, ProbeKind};
use wire::{Encapsulation, PathEnds, PeerId};

use super::Links;
use super::Timer;
use super::local_end::RETURN_HOLD_DOWN;
use crate::links::budget::Urgency;
use crate::links::input::{Arrived, SendError};
use crate::links::output::{LinkOutput, ProbeToSend};
use crate::links::peer::{PathKind, Peer};
use crate::links::probed_path::{Change, Purpose, Sent};

/// Minimum interval between probes to observed addresses of a peer, so that forged sources cannot
/// cause a flood.
const LEARN_INTERVAL: Duration = Duration::from_millis(500);
/// How long an address that answered is not probed again while another one is in use.
const PROVEN: Duration = Duration::from_secs(5);

impl Links {
    pub(super) fn arrived(&mut self, arrived: &Arrived, now: Duration) {
        let probe = match probe::parse(&arrived.frame) {
            Ok(probe) if probe.destination == self.config.me => probe,
            Ok(_) | Err(_) => {
                self.counters.malformed += 1;
                return;
            }
        };
        let id = probe.source;
        let Some(mut peer) = self.peers.remove(&id) else {
            self.counters.unknown_peer += 1;
            return;
        };
        peer.spared_until = Duration::ZERO;
        let from = SocketAddr::new(arrived.from.ip().to_canonical(), arrived.from.port());
        match probe.kind {
            ProbeKind::Request => self.request(&mut peer, &probe, from, arrived, now),
            ProbeKind::Reply { observed, plain } => {
                self.reply(&mut peer, &probe, (observed, plain), arrived, now);
            }
        }
        self.peers.insert(id, peer);
        self.timers.set(Timer::Peer(id), now);
    }

    /// Answers a request and notes its source address.
    fn request(
        &mut self,
        peer: &mut Peer,
        probe: &Probe,
        from: SocketAddr,
        arrived: &Arrived,
        now: Duration,
    ) {
        let encapsulation = arrived.encapsulation;
        let vxlan = encapsulation == Encapsulation::Vxlan;
        let elsewhere = self.config.sealed && self.plain_at(peer) != Some(from.ip());
        let exposes = self.exposes(probe.source, from.ip());
        // While the private path works, a public source is only a NAT or an asymmetric route.
        let is_outside = exposes && !peer.is_well();
        if is_outside && !arrived.relayed {
            peer.refused_address = Some(from.ip());
        }
        // Otherwise the peer would stay at a port that no next router has.
        let is_abandoned = arrived.local.spare_port.is_some()
            && !arrived.relayed
            && peer.sleeve.is_alive()
            && peer.sleeve.local != arrived.local;
        if is_abandoned
            || (is_outside && !self.config.sealed)
            || (vxlan && (self.is_vxlan_disabled(peer) || elsewhere))
        {
            self.counters.answers_barred += 1;
            return;
        }
        if !peer.answers.take(now) || !self.answers.take(now) {
            self.counters.answers_limited += 1;
            return;
        }
        // The source port of VXLAN depends on the flow and receives nothing, so answer to the
        // peer's VXLAN port.
        let endpoint = if vxlan {
            SocketAddr::new(from.ip(), peer.facts.vxlan_port)
        } else {
            from
        };
        let answer = Probe {
            kind: ProbeKind::Reply {
                observed: from,
                // The source address of a relayed request is the relay's.
                plain: !vxlan && !arrived.relayed && !exposes && self.trusts(from.ip()).is_some(),
            },
            source: self.config.me,
            destination: probe.source,
            ..*probe
        };
        self.counters.answers_sent += 1;
        self.outputs.push_back(LinkOutput::Probe(ProbeToSend {
            encapsulation,
            to: probe.source,
            endpoint,
            local: arrived.local,
            nonce: probe.nonce,
            frame: answer.frame(),
        }));
        let kind = match (arrived.relayed, vxlan) {
            (true, _) => PathKind::Relay,
            (false, true) => PathKind::Vxlan,
            (false, false) => PathKind::Sleeve,
        };
        // The peer looks for a substitute, and this end may be idle because its frames are lost.
        if let Some(chosen) = peer.chosen.filter(|chosen| *chosen < kind)
            && let Some(path) = peer.path_mut(chosen)
            && path.last_sent() < now.checked_sub(self.config.timing.busy)
        {
            path.hurry();
        }
        if !arrived.relayed {
            let ends = PathEnds {
                local: arrived.local,
                remote: from,
            };
            if vxlan {
                self.learn(probe.source, peer, PathKind::Vxlan, endpoint, now);
            } else {
                self.note_arrival(peer, ends);
                self.learn(probe.source, peer, PathKind::Sleeve, endpoint, now);
                Self::follow_peer(peer, ends, now);
            }
        } else if peer.chosen.is_none() {
            // The peer has found a relay.
            self.relay_appeared(now);
        }
    }

    /// Probes an address from which the peer was heard, unless it is the one in use.
    fn learn(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        kind: PathKind,
        address: SocketAddr,
        now: Duration,
    ) {
        let capacity = self.config.limits.addresses;
        let Some(path) = peer.path_mut(kind) else {
            return;
        };
        path.candidates.note_request(address);
        if path.candidates.current() == Some(address) {
            return;
        }
        let since = now.saturating_sub(PROVEN);
        if !path.is_suspect() && path.candidates.answered_since(address, since) {
            return;
        }
        let (_, evicted) = path.candidates.learn(address, capacity);
        self.counters.addresses_evicted += u64::from(evicted);
        // Limit each path by itself: behind a NAT, the first one heard may be the one that does not
        // work.
        if path.learned.is_some_and(|at| at + LEARN_INTERVAL > now) {
            return;
        }
        path.learned = Some(now);
        let (purpose, urgency) = match path.candidates.current() {
            Some(_) => (Purpose::Address, Urgency::Busy),
            None => (Purpose::Alive, Urgency::Urgent),
        };
        if self.budget.admit(urgency, id, 1, now) {
            self.ask(id, peer, kind, address, purpose, now);
            return self.ask_from_other_ends(id, peer, kind, &[address], now);
        }
        path.candidates.try_next(address);
        if purpose == Purpose::Alive {
            // The peer may not send again for a long time.
            path.hurry();
        }
    }

    /// Matches an answer with its request.
    fn reply(
        &mut self,
        peer: &mut Peer,
        probe: &Probe,
        (observed, plain): (SocketAddr, bool),
        arrived: &Arrived,
        now: Duration,
    ) {
        // A relayed answer comes from the relay's address. It does not prove a direct path.
        let fits = |kind: &PathKind| {
            kind.encapsulation() == arrived.encapsulation
                && (*kind > PathKind::Sleeve || !arrived.relayed)
        };
        let mut kinds = PathKind::ALL.into_iter().filter(fits);
        let found = kinds.find_map(|kind| Some((kind, peer.path(kind)?.pending(probe.nonce)?)));
        let Some((kind, sent)) = found.filter(|_| probe.run == self.config.run) else {
            self.counters.stray_answers += 1;
            return;
        };
        self.counters.answers_received += 1;
        if !self.check_confinement(probe.source, peer, kind, &sent, observed) {
            // The probe expires like a lost one.
            return;
        }
        if kind == PathKind::Sleeve
            && sent.local.is_default()
            && self.observed.note(probe.source, observed)
        {
            self.publish_observed();
        }
        self.path_answered(probe.source, peer, kind, &sent, now);
        if kind == PathKind::Sleeve {
            self.agreement_received(peer, &sent, observed, plain, now);
        }
    }

    /// Updates a path after an answer.
    fn path_answered(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        kind: PathKind,
        sent: &Sent,
        now: Duration,
    ) {
        let direct = kind <= PathKind::Sleeve;
        let mut moved = false;
        let facts = Arc::clone(&peer.facts);
        let Some(path) = peer.path_mut(kind) else {
            return;
        };
        path.take(sent.nonce);
        if direct {
            path.candidates.answered(sent.endpoint, now);
            let is_preferred = sent.local.is_default()
                && if path.local.is_default() {
                    path.candidates.may_return(sent.endpoint, &facts.interfaces)
                        || path.candidates.may_follow(sent.endpoint, &facts.interfaces)
                } else {
                    sent.at >= path.default_works_since + RETURN_HOLD_DOWN
                };
            if sent.local.is_default() && !path.local.is_default() {
                path.default_answered = true;
                path.candidates.try_next(sent.endpoint);
            }
            match path.candidates.current() {
                None => path.move_to(sent, now),
                Some(_) if !path.is_elsewhere(sent) => {}
                // The address in use fails and this one works.
                Some(_) if path.yields_to(sent.at) => {
                    path.fail_over_to(sent, &self.config.timing, now);
                    self.counters.moved += 1;
                    moved = true;
                }
                // The preferred ends work again, or were slower at first contact.
                Some(_) if is_preferred => {
                    path.move_to(sent, now);
                    self.counters.moved += 1;
                    moved = true;
                }
                // Both may work. Find out whether the one in use does.
                Some(_) => {
                    path.hurry();
                    return;
                }
            }
        }
        if let Some((urgency, count)) = path.refundable.take() {
            self.budget.refund(urgency, count);
        }
        let change = path.answered(sent, now);
        if let Purpose::Size(size) = sent.purpose {
            path.pmtu.answered(size, now);
        }
        if let Some(other) = peer.other_direct(kind)
            && (moved || (change == Change::CameUp && !other.is_alive()))
        {
            // Whatever blocked one encapsulation probably blocked the other.
            other.hurry();
        }
        if kind == PathKind::Sleeve && (change == Change::CameUp || moved) {
            self.reach_changed(now);
            self.relay_changed(id, now);
            self.relay_appeared(now);
        }
    }

    /// Handles an error from the kernel for a probe.
    pub(super) fn send_failed(&mut self, id: PeerId, nonce: u64, error: SendError, now: Duration) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        for kind in PathKind::ALL {
            let Some(path) = peer.path_mut(kind) else {
                continue;
            };
            let Some(sent) = path.take(nonce) else {
                continue;
            };
            match (sent.purpose, error) {
                (Purpose::Size(size), SendError::TooBig(mtu)) => path.pmtu.refused(size, mtu, now),
                (_, SendError::TooBig(_)) => {}
                (purpose, SendError::Other(text)) => {
                    // This node may have lost the address, which says nothing about the path.
                    if purpose != Purpose::Address || sent.local.is_default() {
                        path.failed_to_send(text);
                    }
                    // It counts as lost only when it expires. It may still leave with a new session,
                    // and ENOBUFS can mean that it is too large for a nearby device.
                    path.send(sent);
                }
            }
            break;
        }
        self.timers.set(Timer::Peer(id), now);
    }
}
