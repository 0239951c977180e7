//! Selects the path that frames take: the best reliable one, and no other while it works.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use wire::{Link, PeerId, Protection};

use super::agreement::{UNTRUSTED, why_sealed};
use super::confinement::why_confined;
use super::waiting::lost;
use super::{Agreement, Links, Timer};
use crate::links::change::{LinkChange, LinkReason};
use crate::links::peer::{AddressConflict, PathKind, Peer, Reported, Traffic};
use crate::links::probed_path::ProbedPath;
use crate::links::view::LinkState;

/// Time without VXLAN after two peers have last answered at one address.
const CONFLICT_TIME: Duration = Duration::from_secs(60);
/// How long a path gets keepalives after it has failed while idle. It is limited, because an outage
/// causes the same failure.
const FIREWALL_KEEP_ALIVE_DURATION: Duration = Duration::from_secs(24 * 3600);

impl Links {
    /// Selects a peer's path and reports changes.
    pub(super) fn choose(&mut self, id: PeerId, peer: &mut Peer, now: Duration) {
        let best = self.best(peer);
        if let (Some(old), Some(new)) = (peer.chosen, best)
            && new > old
        {
            if let Some(left) = peer.path_mut(old).filter(|left| left.is_alive()) {
                left.distrust(&self.config.timing, now);
            }
            // Spare paths are probed rarely. This one may have failed for the same reason since.
            if let Some(taken) = peer.path_mut(new) {
                taken.hurry();
            }
        }
        // A stateful firewall forgets idle flows like a NAT, but no address reveals it.
        let is_lost =
            peer.chosen == Some(PathKind::Sleeve) && best.is_none_or(|new| new > PathKind::Sleeve);
        if is_lost && !peer.doubted && peer.traffic(now) == Traffic::None {
            peer.keep_alive_until = now + FIREWALL_KEEP_ALIVE_DURATION;
        }
        if best.is_some() {
            if peer.is_absent() {
                self.expect_absent_peers(now);
            }
            peer.searches = 0;
        }
        if best.is_some() != peer.chosen.is_some() {
            self.reach_changed(now);
        }
        peer.chosen = best;
        let (state, reported) = match peer.chosen {
            Some(kind) => {
                let state = peer.path(kind).map_or(LinkState::Down, ProbedPath::state);
                match self.link_in_use(id, peer, kind) {
                    Some(up) => (state, up),
                    None => return,
                }
            }
            None if self.may_come_up(peer) => (LinkState::Connecting, Reported::Nothing),
            None => (LinkState::Down, Reported::Down(self.why_down(peer))),
        };
        if peer.state != state && !(reported == Reported::Nothing && peer.state == LinkState::Down)
        {
            peer.state = state;
            peer.since = now;
        }
        // Once reported as up or down, a link is never reported as unknown.
        if reported == peer.reported || reported == Reported::Nothing {
            return;
        }
        let reworded = matches!(
            (&reported, &peer.reported),
            (Reported::Down(_), Reported::Down(_))
        );
        peer.reported = reported.clone();
        let name = peer.facts.name.clone();
        match reported {
            Reported::Up { link, hops, reason } => self.link(LinkChange::Up {
                id,
                name,
                link,
                hops,
                reason,
            }),
            Reported::Down(reason) if !reworded => self.link(LinkChange::Down { id, name, reason }),
            Reported::Down(_) | Reported::Nothing => {}
        }
    }

    fn best(&self, peer: &Peer) -> Option<PathKind> {
        let kinds = [PathKind::Vxlan, PathKind::Sleeve, PathKind::Relay];
        let usable = |kind: &PathKind| {
            let disabled = *kind == PathKind::Vxlan && self.is_vxlan_disabled(peer);
            !disabled && peer.path(*kind).is_some_and(ProbedPath::is_usable)
        };
        let trusted = kinds
            .iter()
            .copied()
            .find(|kind| usable(kind) && peer.path(*kind).is_some_and(ProbedPath::is_trusted));
        if let Some(current) = peer.chosen.filter(usable) {
            let path = peer.path(current)?;
            let better = trusted.filter(|kind| *kind < current);
            let instead = kinds.iter().copied().filter(usable).find(|kind| {
                let answered = peer.path(*kind).and_then(ProbedPath::last_answered);
                answered.is_some_and(|at| path.yields_to(at))
            });
            return better.or(instead).or(Some(current));
        }
        let first = trusted.or_else(|| kinds.iter().copied().find(usable))?;
        // All paths are tried at once at first contact. Give a better one time to answer.
        let answering = |path: &ProbedPath| {
            let pending = path.state() == LinkState::Connecting && !path.candidates.is_empty();
            (pending && path.misses() == 0) || (path.is_alive() && !path.is_usable())
        };
        // Unencrypted frames are agreed on over a link that is up.
        let disabled = self.config.sealed || peer.conflict.is_some();
        let wait = peer.reported == Reported::Nothing
            && ((first > PathKind::Vxlan && !disabled && answering(&peer.vxlan))
                || (first > PathKind::Sleeve && answering(&peer.sleeve)));
        (!wait).then_some(first)
    }

    fn link_in_use(&self, id: PeerId, peer: &Peer, kind: PathKind) -> Option<Reported> {
        let path = peer.path(kind)?;
        let relay = peer.relay.as_ref().filter(|_| kind == PathKind::Relay);
        let link = Link {
            peer: Some(id),
            endpoint: self.endpoint(peer, kind)?,
            // A VXLAN link has sleeve too, for the datagrams that it relays.
            local: self.local_end(peer, kind.max(PathKind::Sleeve)),
            relay: relay.map(|relay| relay.route.via),
            encapsulation: kind.encapsulation(),
            protection: match self.plain_at(peer) {
                Some(address) => Protection::Trusted(address),
                None if self.config.sealed => Protection::Sealed,
                None => Protection::Clear,
            },
            mtu: path.pmtu.mtu()?,
            sleeve: self.sleeve_if_alive(peer),
            sources: sources(peer),
        };
        Some(Reported::Up {
            link,
            hops: relay.map_or(1, |relay| relay.route.hops),
            reason: self.why_not_better(peer, kind),
        })
    }

    /// Why a better path is not used.
    fn why_not_better(&self, peer: &Peer, kind: PathKind) -> Option<LinkReason> {
        let unusable = LinkReason::BetterPathUnusable;
        match kind {
            PathKind::Vxlan => None,
            PathKind::Sleeve => Some(match (&peer.conflict, peer.agreement) {
                (_, Agreement::None) if self.config.sealed => unusable(why_sealed(peer)),
                (_, Agreement::Refused) => unusable(UNTRUSTED.to_owned()),
                (Some(conflict), _) => unusable(conflict.why.clone()),
                (None, _) => why_not(peer, PathKind::Vxlan),
            }),
            PathKind::Relay | PathKind::Trial => Some(why_not(peer, PathKind::Sleeve)),
        }
    }

    fn sleeve_if_alive(&self, peer: &Peer) -> Option<SocketAddr> {
        self.endpoint(peer, PathKind::Sleeve)
            .filter(|_| peer.sleeve.is_alive())
    }

    /// Whether a path still has time to answer.
    fn may_come_up(&self, peer: &Peer) -> bool {
        let vxlan_disabled = self.is_vxlan_disabled(peer);
        let may = |path: &ProbedPath| {
            let pending = path.state() == LinkState::Connecting && !path.candidates.is_empty();
            pending || (path.is_alive() && !path.is_usable())
        };
        (!vxlan_disabled && may(&peer.vxlan))
            || may(&peer.sleeve)
            || peer
                .relay
                .as_ref()
                .is_some_and(|relay| relay.path.is_alive())
    }

    fn why_down(&self, peer: &Peer) -> String {
        let vxlan_disabled = self.is_vxlan_disabled(peer);
        let sleeve = why_not(peer, PathKind::Sleeve).to_string();
        if vxlan_disabled {
            return sleeve;
        }
        let vxlan = why_not(peer, PathKind::Vxlan).to_string();
        let is_silent = |path: &ProbedPath| {
            let is_new = path.state() == LinkState::Connecting;
            !path.candidates.is_empty() && (is_new || path.is_unanswered())
        };
        if vxlan == sleeve {
            vxlan
        } else if is_silent(&peer.vxlan) && is_silent(&peer.sleeve) {
            format!("{vxlan} and {}", peer.facts.sleeve_port)
        } else {
            format!("{vxlan}; {sleeve}")
        }
    }

    /// Disables VXLAN for peers that share an address, because their frames cannot be told apart.
    pub(super) fn check_conflict(&mut self, id: PeerId, peer: &mut Peer, now: Duration) {
        let shared = addresses(peer).into_iter().find_map(|ip| {
            let others = self.at.get(&ip)?;
            let other = others.iter().find(|other| **other != id)?;
            let name = &self.peers.get(other)?.facts.name;
            Some(AddressConflict {
                why: format!("{ip} is also an address of {name}"),
                address: ip,
                other: *other,
                until: now + CONFLICT_TIME,
            })
        });
        let over = |conflict: &AddressConflict| {
            let has_address = |peer: &Peer| {
                let mut paths = [&peer.vxlan, &peer.sleeve].into_iter();
                paths.any(|path| path.candidates.contains(conflict.address))
            };
            let other = self.peers.get(&conflict.other).map(Box::as_ref);
            conflict.until <= now || !has_address(peer) || !other.is_some_and(has_address)
        };
        if let Some(conflict) = shared {
            if peer.conflict.is_none() {
                peer.vxlan.fail(&conflict.why, &self.config.timing, now);
                peer.vxlan.abandon();
            }
            peer.conflict = Some(conflict);
        } else if peer.conflict.as_ref().is_some_and(over) {
            peer.conflict = None;
            peer.vxlan.hurry();
        }
    }

    /// Updates the index of peers by address. Schedules a check of peers that now share an address.
    pub(super) fn index(&mut self, id: PeerId, old: &[IpAddr], new: &[IpAddr], now: Duration) {
        for ip in old.iter().filter(|ip| !new.contains(ip)) {
            if let Some(peers) = self.at.get_mut(ip) {
                peers.remove(&id);
                if peers.is_empty() {
                    self.at.remove(ip);
                }
            }
        }
        for ip in new.iter().filter(|ip| !old.contains(ip)) {
            let peers = self.at.entry(*ip).or_default();
            if peers.insert(id) && peers.len() > 1 {
                for peer in peers.iter() {
                    self.timers.set(Timer::Peer(*peer), now);
                }
            }
        }
    }
}

/// Addresses of a peer's working direct paths.
pub(super) fn addresses(peer: &Peer) -> Vec<IpAddr> {
    let paths = [&peer.vxlan, &peer.sleeve].into_iter();
    let alive = paths.filter(|path| path.is_alive());
    let mut addresses: Vec<IpAddr> = alive
        .filter_map(|path| path.candidates.current())
        .map(|endpoint| endpoint.ip())
        .collect();
    addresses.dedup();
    addresses
}

/// Addresses at which a peer has answered, in ascending order.
fn sources(peer: &Peer) -> Vec<IpAddr> {
    let paths = [&peer.vxlan, &peer.sleeve].into_iter();
    let mut sources: Vec<IpAddr> = paths.flat_map(|path| path.candidates.proven()).collect();
    sources.sort_unstable();
    sources.dedup();
    sources
}

/// Why a direct path is not used.
fn why_not(peer: &Peer, kind: PathKind) -> LinkReason {
    let unusable = LinkReason::BetterPathUnusable;
    let Some(path) = peer.path(kind) else {
        return unusable(String::new());
    };
    if path.candidates.is_empty() {
        return unusable("no known address".to_owned());
    }
    if let Some(address) = peer.refused_address.filter(|_| !path.is_alive()) {
        return unusable(why_confined(address));
    }
    let untested = LinkReason::BetterPathUntested(kind.encapsulation());
    match path.reason() {
        _ if path.is_usable() => LinkReason::BetterPathRecovering(kind.encapsulation()),
        _ if path.is_alive() => untested,
        Some(reason) => unusable(reason.to_owned()),
        None if path.state() == LinkState::Connecting && path.misses() == 0 => untested,
        None => unusable(lost(peer, kind)),
    }
}
