//! The link state machine.
//!
//! The rules are in the submodules: `arrival` (received probes), `rhythm` (when a path is probed),
//! `probing` (sending probes), `waiting` (unanswered probes), `relaying` (paths through other
//! nodes), `choice` (which path frames take), `agreement` (unencrypted frames in trusted subnets),
//! `confinement` (unencrypted frames in private networks), `inheritance` (the last router's links),
//! `local_end` (other source addresses and ports) and `published` (what this node's entry says about
//! its links).

mod agreement;
mod arrival;
mod choice;
mod confinement;
mod inheritance;
mod local_end;
mod probing;
mod published;
mod relaying;
mod rhythm;
mod waiting;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use wire::{Encapsulation, LocalEnd, PeerId, vxlan};

pub(crate) use self::agreement::Agreement;
use self::agreement::{UNTRUSTED, why_sealed};
use self::choice::addresses;
pub use self::confinement::PRIVATE;
use super::budget::Budget;
use super::change::LinkChange;
use super::config::{LinkConfig, LinkTiming};
use super::counters::LinkCounters;
use super::facts::{Activity, Gone, PeerFacts, PeerUpdate};
use super::input::LinkInput;
use super::observed::Observed;
use super::output::LinkOutput;
use super::peer::{PathKind, Peer, Reported, Traffic};
use super::probed_path::ProbedPath;
use super::view::{LinkState, LinkView, PathView, Quality};
use crate::bucket::Bucket;
use crate::links::Reach;
use crate::rng::SplitMix64;
use crate::slowdown::Slowdown;
use crate::timers::Timers;

/// If a timer is handled this late, the router was not running, and pending probes are not lost.
const STALL: Duration = Duration::from_millis(500);

/// Minimum interval between two passes over one peer.
const TICK: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Peer(PeerId),
    Reach,
    /// Sleeve paths have come up, whose peers may relay.
    Relays,
}

/// The links as one node sees them, and the only owner of their states.
///
/// ```text
///                a path works          ┌──────────────────┐
/// Connecting ────────────────────────▶ │ Up ◀──▶ Degraded │
///     │      ◀──────────────────────── └──────────────────┘
///     │       none works, but one may      ▲          │
///     │       still answer          a path │          │ no path
///     │ no path                      works │          │ answers
///     │ answers                            │          │
///     └─────────────────────────────────▶ Down ◀──────┘
/// ```
///
/// A path works if it answers probes and its MTU is known. A link that is up has the state of the
/// path that frames take: `Degraded` if many probes are lost, or if only small ones pass.
///
/// Call [`Links::poll_output`] after each [`Links::handle`] and [`Links::update_peer`] until it
/// returns None.
#[derive(Debug)]
pub struct Links {
    config: LinkConfig,
    rng: SplitMix64,
    /// The timing without a slowdown.
    usual_timing: LinkTiming,
    timers: Timers<Timer>,
    peers: BTreeMap<PeerId, Box<Peer>>,
    /// Peers with a relayed path, in use or on trial, and these relays.
    relayed: BTreeMap<PeerId, [Option<PeerId>; 2]>,
    /// The limit for searches for relays of idle links. Each reads all peers.
    searches: Bucket,
    /// Peers by the addresses of their working paths.
    at: BTreeMap<IpAddr, BTreeSet<PeerId>>,
    /// The tunnel or private address at which a peer was last reached. It outlasts the peer's
    /// restart, and has room for [`LinkLimits::peers`](super::LinkLimits::peers).
    confined: BTreeMap<PeerId, IpAddr>,
    budget: Budget,
    /// Until when absent peers are probed like others, because one of them has answered.
    repaired_until: Duration,
    answers: Bucket,
    /// The limit for the further probes of [`LinkInput::Examine`], and their end.
    examining: Bucket,
    examined_until: Duration,
    /// The limit for probes from spare ports.
    spare_probes: Bucket,
    observed: Observed,
    /// This node's sleeve address as peers observe it, in the last output.
    translated: Option<SocketAddr>,
    /// The peers that this node reaches, in the last output, and its time.
    reach: Reach,
    reach_published: Option<Duration>,
    counters: LinkCounters,
    outputs: VecDeque<LinkOutput>,
}

impl Links {
    /// Creates a state machine without links.
    pub fn new(mut config: LinkConfig) -> Self {
        let mut confined = std::mem::take(&mut config.last_addresses);
        confined.retain(|_, address| config.is_private(*address));
        let timing = &config.timing;
        Self {
            rng: SplitMix64::new(config.seed),
            usual_timing: timing.clone(),
            timers: Timers::default(),
            peers: BTreeMap::new(),
            relayed: BTreeMap::new(),
            searches: Bucket::new(timing.urgent_rate, timing.urgent_rate),
            at: BTreeMap::new(),
            confined,
            budget: Budget::new(timing),
            repaired_until: Duration::ZERO,
            answers: Bucket::new(config.limits.answers, config.limits.answers),
            examining: Bucket::new(timing.busy_rate, timing.busy_rate),
            examined_until: Duration::ZERO,
            spare_probes: Bucket::new(timing.idle_rate, timing.idle_rate),
            observed: Observed::default(),
            translated: None,
            reach: Reach::default(),
            reach_published: None,
            counters: LinkCounters::default(),
            outputs: VecDeque::new(),
            config,
        }
    }

    /// Handles an input and all timers that are due.
    pub fn handle(&mut self, input: LinkInput, now: Duration) {
        self.extend_pending(now);
        match input {
            LinkInput::Probe(arrived) => self.arrived(&arrived, now),
            LinkInput::SendFailed { id, nonce, error } => self.send_failed(id, nonce, error, now),
            LinkInput::Activity(list) => self.activity(&list, now),
            LinkInput::Heard(ids) => self.heard(&ids, now),
            LinkInput::Tunnels(tunnels) => self.config.tunnels = tunnels,
            LinkInput::TooBig { id, encapsulation } => self.too_big(id, encapsulation, now),
            LinkInput::UnderlayMtu(mtu) => self.underlay_mtu(mtu, now),
            LinkInput::Addresses(addresses) => self.addresses(addresses, now),
            LinkInput::Examine(span) => self.examined_until = now + span,
            LinkInput::Backlog(has_backlog) => self.budget.set_backlog(has_backlog, now),
            LinkInput::Timeout => {}
        }
        self.run_timers(now);
    }

    /// Follows this node's own delay.
    pub fn set_slowdown(&mut self, slowdown: Slowdown) {
        self.config.timing = self.usual_timing.slowed(slowdown);
    }

    /// Follows the mesh, and handles all timers that are due.
    pub fn update_peer(&mut self, update: PeerUpdate, now: Duration) {
        self.extend_pending(now);
        match update {
            PeerUpdate::Known { id, facts } => self.set_facts(id, facts, now),
            PeerUpdate::Gone { id, why } => self.remove_peer(id, why, now),
            PeerUpdate::Doubted(id) => self.doubt(id, now),
        }
        self.run_timers(now);
    }

    fn run_timers(&mut self, now: Duration) {
        loop {
            let timer = self.timers.pop_due(now);
            match timer.or_else(|| self.budget.next_turn(now).map(Timer::Peer)) {
                Some(Timer::Peer(id)) => self.peer_timer(id, now),
                Some(Timer::Reach) => self.publish_reach(now),
                Some(Timer::Relays) => self.search_again(now),
                None => return,
            }
        }
    }

    /// The next action.
    pub fn poll_output(&mut self) -> Option<LinkOutput> {
        self.outputs.pop_front()
    }

    /// When [`LinkInput::Timeout`] is due.
    pub fn poll_timeout(&self) -> Option<Duration> {
        let due = [self.timers.next(), self.budget.poll_timeout()];
        due.into_iter().flatten().min()
    }

    /// Whether frames are encrypted, or can be.
    const fn have_keys(&self) -> bool {
        self.config.sealed || self.config.seals_on_demand
    }

    /// The link to a peer.
    pub fn view(&self, id: PeerId, now: Duration) -> Option<LinkView> {
        let peer = self.peers.get(&id)?;
        let path_view = |kind| {
            let path = peer.path(kind)?;
            let via = peer.via(kind);
            let endpoint = match via {
                Some(via) => self.sleeve_of(via),
                None => path
                    .candidates
                    .current()
                    .or_else(|| path.candidates.first()),
            };
            let clear = kind == PathKind::Vxlan && self.config.sealed;
            let (plain, sealed) = match (clear, peer.agreement) {
                (false, _) => (None, None),
                (true, Agreement::Agreed { there, .. }) => (self.trusts(there), None),
                (true, Agreement::None) => (None, Some(format!("not used: {}", why_sealed(peer)))),
                (true, Agreement::Refused) => (None, Some(format!("not used: {UNTRUSTED}"))),
            };
            let unanswered =
                sealed.is_none() && peer.refused_address.is_none() && path.is_unanswered();
            let (state, reason) = match sealed {
                Some(reason) => (LinkState::Down, Some(reason)),
                None => (path.state(), path.reason().map(str::to_owned)),
            };
            Some(PathView {
                encapsulation: kind.encapsulation(),
                relay: via,
                chosen: peer.chosen == Some(kind),
                plain,
                endpoint,
                state,
                reason,
                unanswered,
                since: now.saturating_sub(path.since()),
                quality: path.quality(),
            })
        };
        let chosen = peer.chosen_path();
        let why = chosen.and_then(ProbedPath::reason).map(str::to_owned);
        let (hops, reason) = match &peer.reported {
            Reported::Nothing => (None, why),
            Reported::Up { hops, reason, .. } => (
                Some(*hops),
                why.or_else(|| reason.as_ref().map(ToString::to_string)),
            ),
            Reported::Down(reason) => (None, Some(reason.clone())),
        };
        Some(LinkView {
            id,
            name: peer.facts.name.clone(),
            hops,
            state: peer.state,
            reason,
            since: match peer.is_unprobed() {
                true => Duration::ZERO,
                false => now.saturating_sub(peer.since),
            },
            quality: chosen.map_or_else(Quality::default, ProbedPath::quality),
            paths: PathKind::ALL.into_iter().filter_map(path_view).collect(),
        })
    }

    /// All links, by identity.
    pub fn views(&self, now: Duration) -> Vec<LinkView> {
        let ids = self.peers.keys();
        ids.filter_map(|id| self.view(*id, now)).collect()
    }

    /// The peers in ring order after `id`, each with the state of its link.
    pub fn after(&self, id: PeerId) -> impl Iterator<Item = (PeerId, LinkState)> {
        use std::ops::Bound::{Excluded, Unbounded};
        let peers = self
            .peers
            .range((Excluded(id), Unbounded))
            .chain(self.peers.range(..=id));
        peers.map(|(id, peer)| (*id, peer.state))
    }

    /// Whether pods send frames to a peer.
    pub fn is_in_use(&self, id: PeerId, now: Duration) -> bool {
        let traffic = self.peers.get(&id).map(|peer| peer.traffic(now));
        traffic.is_some_and(|traffic| traffic != Traffic::None)
    }

    /// The state of each link. Cheaper than [`Self::views`].
    pub fn states(&self) -> impl Iterator<Item = (PeerId, LinkState)> {
        self.peers.iter().map(|(id, peer)| (*id, peer.state))
    }

    /// Whether the link to a peer still waits for the first probe of its best path.
    pub fn is_best_path_unprobed(&self, id: PeerId) -> bool {
        self.peers.get(&id).is_some_and(|peer| {
            let best = if self.is_vxlan_disabled(peer) {
                &peer.sleeve
            } else {
                &peer.vxlan
            };
            peer.state == LinkState::Connecting && best.last_sent().is_none()
        })
    }

    /// Whether direct sleeve to a peer has lost more probes in a row than chance explains.
    pub fn is_sleeve_silent(&self, id: PeerId) -> bool {
        self.peers
            .get(&id)
            .is_some_and(|peer| peer.sleeve.is_failing())
    }

    /// Counts since the start.
    pub const fn counters(&self) -> LinkCounters {
        self.counters
    }

    /// Adds a peer or updates its data.
    fn set_facts(&mut self, id: PeerId, mut facts: Arc<PeerFacts>, now: Duration) {
        if id == self.config.me {
            return;
        }
        if !self.peers.contains_key(&id) && self.peers.len() >= self.config.limits.peers {
            self.counters.peers_full += 1;
            return;
        }
        self.prefer_private(id, &mut facts);
        // A change in what it reaches may open relayed paths.
        let old = self.peers.get(&id).map(|peer| &peer.facts.reach);
        if old.unwrap_or(&Reach::default()) != &facts.reach {
            self.search_again(now);
        }
        let is_new = !self.peers.contains_key(&id);
        // The run that was stored may be an earlier one.
        let knows_run = !self.end_inheritance(id);
        let peer = self.peers.entry(id).or_insert_with(|| {
            let path = || ProbedPath::new(facts.mtu, vxlan::OVERHEAD_IPV4, now);
            let peer = Peer::new(Arc::clone(&facts), path(), path(), &self.config.limits, now);
            Box::new(peer)
        });
        let restarted = knows_run && peer.facts.run != facts.run;
        let spread = LinkTiming::greeting_spread(self.at.len());
        if (is_new || restarted) && !spread.is_zero() {
            peer.spared_until = now + self.rng.up_to(spread);
        }
        let back = std::mem::take(&mut peer.doubted);
        // A restart or outage explains a failure of the idle link, so no firewall is assumed.
        if restarted || back {
            peer.keep_alive_until = Duration::ZERO;
        }
        let has_caught_up = peer.facts.is_behind && !facts.is_behind && peer.is_untried();
        for kind in PathKind::ALL {
            let Some(path) = peer.path_mut(kind) else {
                continue;
            };
            if restarted {
                path.forget_failures();
            }
            if has_caught_up && path.state() == LinkState::Connecting && path.is_suspect() {
                path.reconnect(now);
            }
            // The peer is back on the control path. Idle paths that are down are probed rarely, so
            // probe them now.
            if restarted || (back && path.state() == LinkState::Down) {
                path.hurry();
            }
        }
        if peer.facts.interfaces != facts.interfaces {
            peer.addresses_changed(now);
        }
        if peer.facts.name != facts.name {
            // Report the link again, with the new name.
            peer.reported = Reported::Nothing;
        }
        peer.facts = facts;
        let Some(mut peer) = self.peers.remove(&id) else {
            return;
        };
        if restarted {
            // A restarted peer has to agree again.
            self.set_agreement(&mut peer, Agreement::None, now);
        }
        let capacity = self.config.limits.addresses;
        let vxlan = self.vxlan_addresses(&peer);
        peer.vxlan.candidates.tell(vxlan, capacity);
        let facts = &peer.facts;
        let own = facts.addresses.iter().map(|ip| ip.to_canonical());
        let own = own.map(|ip| SocketAddr::new(ip, facts.sleeve_port));
        let sleeve = facts.sleeve_seen.into_iter().chain(own);
        let sleeve = sleeve.filter(|address| address.port() != 0);
        peer.sleeve.candidates.tell(sleeve, capacity);
        self.peers.insert(id, peer);
        self.timers.set(Timer::Peer(id), now);
    }

    /// Removes a peer.
    fn remove_peer(&mut self, id: PeerId, why: Gone, now: Duration) {
        let Some(peer) = self.peers.remove(&id) else {
            return;
        };
        self.timers.cancel(&Timer::Peer(id));
        self.relayed.remove(&id);
        self.index(id, &peer.at, &[], now);
        for (other, kept) in &self.peers {
            if kept
                .conflict
                .as_ref()
                .is_some_and(|conflict| conflict.other == id)
            {
                self.timers.set(Timer::Peer(*other), now);
            }
        }
        if self.observed.forget(id) {
            self.publish_observed();
        }
        self.reach_changed(now);
        let name = peer.facts.name.clone();
        match (why, peer.reported) {
            (Gone::Left, _) => self.link(LinkChange::Left { id, name }),
            (Gone::Removed(reason), Reported::Up { .. }) => {
                self.link(LinkChange::Down { id, name, reason });
            }
            (Gone::Removed(_), Reported::Nothing | Reported::Down(_)) => {}
        }
        self.relay_changed(id, now);
    }

    fn doubt(&mut self, id: PeerId, now: Duration) {
        self.end_inheritance(id);
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.doubted = true;
            if let Some(path) = peer.chosen.and_then(|kind| peer.path_mut(kind)) {
                path.hurry();
            }
            peer.hurry_agreement();
            self.timers.set(Timer::Peer(id), now);
        }
    }

    fn activity(&mut self, list: &[Activity], now: Duration) {
        let hold_time = LinkTiming::busy_hold_time(self.peers.len());
        for activity in list {
            if let Some(peer) = self.peers.get_mut(&activity.id) {
                peer.note_traffic(activity.sent, activity.received, hold_time, now);
                self.timers.set(Timer::Peer(activity.id), now);
            }
        }
    }

    /// Frames keep a direct path up. A relay must answer, or no other one would be tried.
    fn heard(&mut self, ids: &[PeerId], now: Duration) {
        let until = now + LinkTiming::rx_hold_time(self.peers.len());
        for id in ids {
            if let Some(peer) = self.peers.get_mut(id)
                && let Some(kind @ (PathKind::Vxlan | PathKind::Sleeve)) = peer.chosen
                && let Some(path) = peer.path_mut(kind)
            {
                path.heard_until = until;
                if matches!(peer.agreement, Agreement::Agreed { .. }) {
                    peer.sleeve.heard_until = until;
                }
            }
        }
    }

    /// The kernel rejected a frame that should fit.
    fn too_big(&mut self, id: PeerId, encapsulation: Encapsulation, now: Duration) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let chosen = peer
            .chosen
            .filter(|kind| kind.encapsulation() == encapsulation);
        if let Some(path) = chosen.and_then(|kind| peer.path_mut(kind)) {
            path.pmtu.doubt();
            self.timers.set(Timer::Peer(id), now);
        }
    }

    fn underlay_mtu(&mut self, mtu: u16, now: Duration) {
        if std::mem::replace(&mut self.config.underlay_mtu, mtu) == mtu {
            return;
        }
        let ids: Vec<PeerId> = self.peers.keys().copied().collect();
        for id in ids {
            self.timers.set(Timer::Peer(id), now);
        }
    }

    /// Extends pending probes after this node did not run for a while.
    fn extend_pending(&mut self, now: Duration) {
        let Some(late) = self.timers.next().and_then(|due| now.checked_sub(due)) else {
            return;
        };
        if late > STALL {
            for peer in self.peers.values_mut() {
                for kind in PathKind::ALL {
                    if let Some(path) = peer.path_mut(kind) {
                        path.extend_pending(late);
                    }
                }
            }
        }
    }

    /// Updates the range of the path MTU searches.
    fn update_ceilings(&self, peer: &mut Peer) {
        for kind in PathKind::ALL {
            let endpoint = self.endpoint(peer, kind);
            let Some(path) = peer.path(kind) else {
                continue;
            };
            let endpoint = endpoint.or_else(|| path.candidates.first());
            let overhead = self.overhead(kind.encapsulation(), endpoint);
            let ceiling = self.ceiling(overhead, peer);
            if let Some(path) = peer.path_mut(kind) {
                path.pmtu.set_ceiling(ceiling, overhead);
            }
        }
    }

    /// Largest inner packet for the underlay interface and both sides.
    fn ceiling(&self, overhead: u16, peer: &Peer) -> u16 {
        let room = self.config.underlay_mtu.saturating_sub(overhead);
        room.min(self.config.mtu).min(peer.facts.mtu)
    }

    /// Bytes that an encapsulation needs on the path to an endpoint.
    fn overhead(&self, encapsulation: Encapsulation, endpoint: Option<SocketAddr>) -> u16 {
        let to = endpoint.map_or(Ipv4Addr::UNSPECIFIED.into(), |endpoint| endpoint.ip());
        encapsulation.overhead(to, self.have_keys())
    }

    /// Where datagrams for a working path go.
    fn endpoint(&self, peer: &Peer, kind: PathKind) -> Option<SocketAddr> {
        match kind {
            PathKind::Vxlan => peer.vxlan.candidates.current(),
            PathKind::Sleeve => peer.sleeve.candidates.current(),
            PathKind::Relay | PathKind::Trial => self.sleeve_of(peer.via(kind)?),
        }
    }

    /// From where datagrams for a working path leave.
    fn local_end(&self, peer: &Peer, kind: PathKind) -> LocalEnd {
        let path = match peer.via(kind) {
            Some(relay) => self.peers.get(&relay).map(|relay| &relay.sleeve),
            None => peer.path(kind),
        };
        path.map(|path| path.local).unwrap_or_default()
    }

    /// Where sleeve reaches a peer directly.
    fn sleeve_of(&self, id: PeerId) -> Option<SocketAddr> {
        let sleeve = &self.peers.get(&id)?.sleeve;
        sleeve.candidates.current().filter(|_| sleeve.is_alive())
    }

    /// Does everything that is due for a peer.
    fn peer_timer(&mut self, id: PeerId, now: Duration) {
        // Removed from the table meanwhile, because other peers are read.
        let Some(mut peer) = self.peers.remove(&id) else {
            return;
        };
        self.expire(id, &mut peer, now);
        self.review_agreement(&mut peer, now);
        self.update_ceilings(&mut peer);
        self.check_conflict(id, &mut peer, now);
        self.end_if_replaced(id, &mut peer, now);
        self.relay(id, &mut peer, now);
        let chosen = peer.chosen;
        let mut next = self.probe(id, &mut peer, now);
        self.choose(id, &mut peer, now);
        if peer.chosen != chosen {
            // `next` was computed for the previous path.
            next = Some(now);
        }
        let at = addresses(&peer);
        let before = std::mem::replace(&mut peer.at, at.clone());
        self.index(id, &before, &at, now);
        if peer.relay.is_some() || peer.trial.is_some() {
            self.relayed.insert(
                id,
                [PathKind::Relay, PathKind::Trial].map(|kind| peer.via(kind)),
            );
        } else {
            self.relayed.remove(&id);
        }
        let search = self.next_search(&peer);
        self.peers.insert(id, peer);
        if let Some(next) = [next, search].into_iter().flatten().min() {
            let next = next.max(now + TICK);
            self.timers.bring_forward(Timer::Peer(id), next);
        }
    }

    fn link(&mut self, change: LinkChange) {
        self.outputs.push_back(LinkOutput::Link(change));
    }
}

#[cfg(test)]
mod tests;
