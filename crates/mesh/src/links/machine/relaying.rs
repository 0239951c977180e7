//! Paths through other nodes, for peers that cannot be reached directly.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wire::PeerId;

use super::{Links, Timer};
use crate::links::peer::{PathKind, Peer, Relay, Traffic};
use crate::links::probed_path::ProbedPath;
use crate::links::route::{Graph, Reach, Route};
use crate::links::view::LinkState;

/// Minimum interval between searches for a relay for one peer. Each search reads all nodes.
const SEARCH: Duration = Duration::from_secs(1);
/// A peer that no relay reaches is probably down, so the interval doubles up to 32 seconds.
const MAX_DOUBLINGS: u32 = 5;
/// Interval between searches for a shorter path than the current one.
const SHORTEN: Duration = Duration::from_secs(10);

impl Links {
    /// Finds, replaces or drops a peer's relay.
    pub(super) fn relay(&mut self, id: PeerId, peer: &mut Peer, now: Duration) {
        peer.avoided.retain(|(_, until)| *until > now);
        for kind in [PathKind::Relay, PathKind::Trial] {
            if let Some(via) = peer.via(kind)
                && (self.sleeve_of(via).is_none() || failed(peer, kind))
            {
                *slot(peer, kind) = None;
                if !peer.is_absent() {
                    peer.search_at = now;
                }
            }
        }
        if !self.wants_relay(peer) {
            // The relay carries frames until the direct path is considered reliable.
            if peer.chosen != Some(PathKind::Relay) {
                peer.relay = None;
            }
            peer.trial = None;
            // The next failure starts searching at once.
            peer.search_at = now;
            return;
        }
        if peer
            .trial
            .as_ref()
            .is_some_and(|trial| trial.path.is_trusted())
        {
            peer.relay = peer.trial.take();
        }
        if peer.trial.is_some() || peer.search_at > now {
            return;
        }
        if peer.traffic(now) == Traffic::None && !self.searches.take(now) {
            peer.search_at = now + self.rng.around(SEARCH);
            return;
        }
        let (mut route, hops) = self.routes(id, peer);
        if route.is_none() && peer.relay.is_none() && !peer.avoided.is_empty() {
            // All relays have failed. The first of them may work again.
            peer.avoided.remove(0);
            (route, _) = self.routes(id, peer);
        }
        if let (Some(relay), Some(hops)) = (&mut peer.relay, hops) {
            relay.route.hops = hops;
        }
        let hops = peer.relay.as_ref().map(|relay| relay.route.hops);
        let doublings = peer.searches.min(MAX_DOUBLINGS);
        let wait = if hops.is_some() {
            SHORTEN
        } else {
            SEARCH * (1 << doublings)
        };
        peer.search_at = now + wait;
        peer.searches = peer.searches.saturating_add(1);
        let shorter = route.filter(|route| hops.is_none_or(|hops| route.hops < hops));
        if let Some(route) = shorter {
            // Spare paths are probed rarely. What broke the direct path may have broken the one to
            // the relay too.
            self.hurry_sleeve(route.via, now);
            let path = self.through(&route, peer, now);
            let relay = Some(Box::new(Relay { route, path }));
            if hops.is_some() {
                peer.trial = relay;
            } else {
                peer.relay = relay;
            }
        }
    }

    /// Probes the sleeve path to a peer at once.
    fn hurry_sleeve(&mut self, id: PeerId, now: Duration) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.sleeve.hurry();
            self.timers.set(Timer::Peer(id), now);
        }
    }

    /// When to search for a relay again, if one is wanted.
    pub(super) fn next_search(&self, peer: &Peer) -> Option<Duration> {
        let wanted = peer.trial.is_none() && self.wants_relay(peer);
        wanted.then_some(peer.search_at)
    }

    /// Schedules [`Self::search_again`] for all sleeve paths that come up together.
    pub(super) fn relay_appeared(&mut self, now: Duration) {
        self.timers.bring_forward(Timer::Relays, now + SEARCH);
    }

    /// Searches again for peers without a direct path, because another node may now reach them.
    /// Those that wait for their first probe are not woken, since they may be thousands.
    pub(super) fn search_again(&mut self, now: Duration) {
        let wanting = self.peers.iter_mut().filter(|(_, peer)| {
            (peer.chosen.is_none() && !peer.is_unprobed()) || peer.relay.is_some()
        });
        for (id, peer) in wanting {
            // A relay that failed may have found a path meanwhile.
            if peer.chosen.is_none() {
                peer.avoided.clear();
            }
            peer.search_at = peer.search_at.min(now + SEARCH);
            self.timers.bring_forward(Timer::Peer(*id), peer.search_at);
        }
    }

    /// Whether no direct path is known to work. A new one gets time to answer, also at full size.
    fn wants_relay(&self, peer: &Peer) -> bool {
        let untried = |path: &ProbedPath| {
            let awaits_mtu = path.is_alive() && path.pmtu.is_untested();
            (path.state() == LinkState::Connecting || awaits_mtu)
                && path.misses() == 0
                && !path.candidates.is_empty()
        };
        !peer.is_well()
            && !untried(&peer.sleeve)
            && (self.is_vxlan_disabled(peer) || !untried(&peer.vxlan))
    }

    /// Rechecks the paths through a peer whose own sleeve path changed.
    pub(super) fn relay_changed(&mut self, id: PeerId, now: Duration) {
        for (other, relays) in &self.relayed {
            if relays.contains(&Some(id)) {
                self.timers.set(Timer::Peer(*other), now);
            }
        }
    }

    /// The shortest path to a peer, and the current number of links on the path in use.
    ///
    /// One relay is usually enough, and a pass over the peers finds it. Only otherwise the whole
    /// graph is searched.
    fn routes(&self, id: PeerId, peer: &Peer) -> (Option<Route>, Option<u8>) {
        let me = self.config.me;
        let reaches = |relay: &Peer, by: PeerId| {
            peer.facts.reach.contains(by) && relay.facts.reach.contains(id)
        };
        let is_avoided = |by: PeerId| peer.avoided.iter().any(|(relay, _)| *relay == by);
        let relays = self
            .direct()
            .filter(|(by, relay)| reaches(relay, *by) && !is_avoided(*by));
        let shortest = Route::through_one(me, id, relays.map(|(by, _)| by))
            .or_else(|| self.search(id, peer, &self.direct().map(|(by, _)| by).collect(), true));

        let present = peer.via(PathKind::Relay).and_then(|by| {
            let relay = self.peers.get(&by)?;
            if reaches(relay, by) {
                return Some(2);
            }
            let route = self.search(id, peer, &BTreeSet::from([by]), false)?;
            Some(route.hops)
        });
        (shortest, present)
    }

    /// Peers that reach this node directly over sleeve, and the reverse.
    fn direct(&self) -> impl Iterator<Item = (PeerId, &Peer)> {
        let me = self.config.me;
        let peers = self.peers.iter().map(|(id, peer)| (*id, &**peer));
        peers.filter(move |(_, peer)| peer.sleeve.is_alive() && peer.facts.reach.contains(me))
    }

    /// The shortest path to a peer that starts with one of `direct`.
    fn search(
        &self,
        id: PeerId,
        peer: &Peer,
        direct: &BTreeSet<PeerId>,
        avoid: bool,
    ) -> Option<Route> {
        if direct.is_empty() {
            return None;
        }
        let others = self.peers.iter().map(|(id, peer)| (*id, &peer.facts.reach));
        let mut reach: BTreeMap<PeerId, &Reach> = others.collect();
        reach.insert(id, &peer.facts.reach);
        let graph = Graph {
            me: self.config.me,
            direct,
            reach: &reach,
        };
        let avoided = peer.avoided.iter().filter(|_| avoid);
        let avoided: Vec<PeerId> = avoided.map(|(relay, _)| *relay).collect();
        graph.route(id, &avoided)
    }

    /// A new path along a route.
    fn through(&self, route: &Route, peer: &Peer, now: Duration) -> ProbedPath {
        let endpoint = self.sleeve_of(route.via);
        let overhead = self.overhead(PathKind::Relay.encapsulation(), endpoint);
        ProbedPath::new(self.ceiling(overhead, peer), overhead, now)
    }
}

fn failed(peer: &Peer, kind: PathKind) -> bool {
    peer.path(kind)
        .is_some_and(|path| path.state() == LinkState::Down)
}

const fn slot(peer: &mut Peer, kind: PathKind) -> &mut Option<Box<Relay>> {
    if matches!(kind, PathKind::Trial) {
        &mut peer.trial
    } else {
        &mut peer.relay
    }
}
