//! The direct route to one peer.
//!
//! | state | event | next state |
//! | --- | --- | --- |
//! | `Idle` | the gateway and the endpoint are known, and both nodes are willing | `Trial` |
//! | `Trial` | all probes are answered | `Routed` |
//! | `Trial` | the gateway changes, or a node is unwilling | `Idle` |
//! | `Routed` | the peer reports its return route | `Used` |
//! | `Used` | the peer reports no return route | `Routed` |
//! | `Routed`, `Used` | the gateway changes, or a node is unwilling | `Draining` |
//! | `Routed`, `Used` | the peer does not confirm an adopted route | `Idle` |
//! | `Draining` | the peer has no return route, or [`DRAIN_TIMEOUT`] ends | `Idle` |
//! | any | probes, the kernel or a health check show a [`Fault`] | `Failed` |
//! | `Failed` | the pause ends, and the peer knows of the failure | `Idle` |
//! | `Failed` | the peer retries, its link is lost, or its network card changes | `Idle` |
//! | any | the link is encrypted | `Idle` |
//!
//! A trial waits until the peer has acknowledged the offer, or that is overdue. A route in use
//! follows a changed link only after [`LINK_GRACE_PERIOD`], the wait for its first probe, and the
//! [link's lag](crate::timing::link_lag), unless the settings demand encryption or its probes are
//! lost. An adopted route begins as `Routed` or `Used`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use wire::{NextHop, PeerId, PeerName};

use super::lookup::EndpointLookup;
use super::round::{BRIDGED_PING, KERNEL_PROBES, OFFER_PROBES, ROUTE_PROBES, ReorderFilter, Round};
use super::{Eligibility, Gateway, Route, RouteFacts, Table, Transmit};
use crate::kernel_path::offer::Offer;
use crate::kernel_path::schedule::{Cadence, ProbeSchedule};
use crate::kernel_path::{
    ADOPTED_PATH_TIMEOUT, Backoff, Fault, HEALTH_CHECK_LAG, KernelPathView, Mismatch, Reason,
    TestEndpoint,
};
use crate::timing::LINK_GRACE_PERIOD;

/// How long a route that works stays after this node stopped using it, because the peer may still
/// use its own.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// A route that the peer tries again is tried here too, after this part of a long pause.
const MIN_PAUSE_IF_PEER_RETRIES: Duration = Duration::from_secs(15);
/// Pause before a quick retry, and their number for a new route and for one that has worked. Later
/// retries back off, because each trial changes routes and rules.
const QUICK_RETRY_PAUSE: Duration = Duration::from_secs(3);
const QUICK_RETRIES_IF_NEW: u8 = 2;
const QUICK_RETRIES_IF_PROVEN: u8 = 24;

/// A gateway of `None` is that of the last run's route, which is not compared yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// There is no route. Offers take the bridge.
    Idle,
    /// Only the peer's endpoint has a route.
    Trial(Gateway),
    /// The peer's blocks have the route. Pods wait for the peer's route back.
    Routed(Option<Gateway>),
    /// Pods' packets take the route.
    Used(Option<Gateway>),
    /// The route stays until the peer has left its own.
    Draining {
        gateway: Option<Gateway>,
        until: Duration,
    },
    /// There is no route until the pause is over, and the peer answers by the bridge.
    Failed { at: Duration, until: Duration },
}

#[derive(Debug)]
pub(super) struct DirectPath {
    state: State,
    /// When pods' packets began or ceased to take the route.
    since: Duration,
    facts: RouteFacts,
    /// The MTU of this node's pods.
    pub(super) mtu: u16,
    /// How long an idle link may wait for its first probe after the peer's restart.
    pub(super) greeting_spread: Duration,
    /// Since when the link would not start the route that is in use.
    unconfirmed_since: Option<Duration>,
    lookup: EndpointLookup,
    /// The peer's last offer.
    peer_offer: Option<RouteOffer>,
    reorder_filter: ReorderFilter,
    /// The offer in this node's probes.
    announced: Option<RouteOffer>,
    pub(super) probes: ProbeSchedule,
    round: Round,
    /// Why the route failed last, until it passes a trial.
    fault: Option<Fault>,
    quick_retries: u8,
    backoff: Backoff,
}

/// The content of an [`Offer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RouteOffer {
    is_willing: bool,
    is_routed: bool,
}

impl DirectPath {
    /// A peer of which nothing is known yet.
    pub(super) fn new(name: PeerName, now: Duration) -> Self {
        Self {
            state: State::Idle,
            since: now,
            facts: RouteFacts {
                name,
                blocks: Vec::new(),
                eligibility: Eligibility::Unknown,
            },
            mtu: 0,
            greeting_spread: Duration::ZERO,
            unconfirmed_since: None,
            lookup: EndpointLookup::default(),
            peer_offer: None,
            reorder_filter: ReorderFilter::default(),
            announced: None,
            probes: ProbeSchedule::default(),
            round: Round::default(),
            fault: None,
            quick_retries: QUICK_RETRIES_IF_NEW,
            backoff: Backoff::default(),
        }
    }

    /// Takes over a route of the last run.
    pub(super) fn adopt(&mut self, selected: bool, now: Duration) {
        self.quick_retries = QUICK_RETRIES_IF_PROVEN;
        self.probes.adopt();
        match selected {
            true => self.enter(State::Used(None), now),
            false => self.enter(State::Routed(None), now),
        }
    }

    /// Replaces the facts. Without blocks, the address plan is unknown for a moment, and the peer
    /// keeps those that nobody else has `taken`.
    pub(super) fn update(&mut self, mut facts: RouteFacts, taken: &BTreeSet<IpNet>, now: Duration) {
        if facts.blocks.is_empty() {
            let blocks = self.facts.blocks.iter();
            facts.blocks = blocks.filter(|net| !taken.contains(net)).copied().collect();
        }
        // A link changes between a peer's addresses of both families. The route stays the same.
        if let (Eligibility::Allowed(new), Some(old)) = (&facts.eligibility, self.route().flatten())
            && new.interface == old.interface
            && new.address.is_ipv4() != old.address.is_ipv4()
            && !self.is_losing()
        {
            facts.eligibility = Eligibility::Allowed(old);
        }
        // While the peer's router is silent, its link is encrypted and tries other addresses.
        let is_unconfirmed = match (&facts.eligibility, self.state) {
            (Eligibility::EncryptedForNow, _) => self.is_routed(),
            (Eligibility::Allowed(_) | Eligibility::Forbidden(_), State::Used(Some(old))) => {
                facts.eligibility != Eligibility::Allowed(old) && !self.is_losing()
            }
            _ => false,
        };
        self.unconfirmed_since = is_unconfirmed.then(|| self.unconfirmed_since.unwrap_or(now));
        let limit = LINK_GRACE_PERIOD + self.greeting_spread + self.probes.link_lag();
        if self
            .unconfirmed_since
            .is_some_and(|since| now < since + limit)
        {
            facts.eligibility = Eligibility::Unknown;
        } else if facts.eligibility == Eligibility::EncryptedForNow {
            facts.eligibility = Eligibility::Encrypted;
        }
        if facts.eligibility != self.facts.eligibility && !self.is_routed() {
            self.probes.restart(now);
        }
        self.facts = facts;
        self.advance(now);
    }

    /// The peer has no link now. Returns whether there is anything to keep. Its endpoint is kept
    /// for a while, because the link may return before the mesh does.
    pub(super) fn link_lost(&mut self, taken: &BTreeSet<IpNet>, now: Duration) -> bool {
        self.facts.blocks.retain(|net| !taken.contains(net));
        (self.facts.eligibility, self.unconfirmed_since) = (Eligibility::Unknown, None);
        if !self.is_routed() {
            self.peer_offer = None;
            self.retry(now);
        }
        self.advance(now);
        !self.facts.blocks.is_empty()
            && (self.is_routed() || now < self.since + ADOPTED_PATH_TIMEOUT)
    }

    pub(super) fn found(&mut self, endpoint: TestEndpoint, now: Duration) {
        self.lookup.is_stale = false;
        if self.lookup.endpoint.replace(endpoint) != Some(endpoint) {
            self.announced = None;
        }
        self.advance(now);
    }

    pub(super) fn moved(&mut self, address: IpAddr, now: Duration) {
        if self.gateway().is_some_and(|at| at.address == address) {
            self.retry(now);
            self.advance(now);
        }
    }

    /// Handles a ping.
    pub(super) fn received(&mut self, from: IpAddr, offer: Offer, now: Duration) {
        let Offer {
            is_willing,
            is_routed,
            ..
        } = offer;
        let endpoint = self.lookup.endpoint.filter(|at| at.address == from);
        self.lookup.is_stale |= endpoint.is_none() || (is_willing && self.is_incompatible());
        if endpoint.is_none() || !self.reorder_filter.admits(offer.nonce, now) {
            return;
        }
        let offer = RouteOffer {
            is_willing,
            is_routed,
        };
        let has_changed = self.peer_offer.replace(offer) != Some(offer);
        if let State::Failed { at, until } = self.state
            && is_willing
            && (now >= at + MIN_PAUSE_IF_PEER_RETRIES
                || (has_changed && until <= at + QUICK_RETRY_PAUSE))
        {
            self.enter(State::Idle, now);
        }
        if has_changed && self.probes.is_overdue() {
            // The peer may only now accept this node's probes.
            self.probes.restart(now);
        }
        self.advance(now);
        if has_changed {
            // It may have restarted, and then lacks this node's offer.
            self.probes.hurry(now);
        } else if self.probes.is_lost() && self.probes.prompt(now) && is_willing {
            // A peer in its trial answers the first attempt by a route, and this node drops that.
            self.probes.reset_waiting_interval(now);
        }
    }

    /// Handles an answer to a probe of the last round.
    pub(super) fn answered(&mut self, nonce: u32, translated: Option<IpAddr>, now: Duration) {
        if self.probes.is_over() {
            return;
        }
        if let Some(source) = translated {
            return self.fail(Fault::Translated(source), now);
        }
        self.round.answered(nonce);
        if self.round.has(self.wanted()) {
            self.probes.answered(now);
            if let State::Trial(gateway) = self.state {
                (self.fault, self.quick_retries) = (None, QUICK_RETRIES_IF_PROVEN);
                self.enter(State::Routed(Some(gateway)), now);
            }
            self.advance(now);
        }
    }

    pub(super) fn check_failed(&mut self, now: Duration) {
        match &mut self.state {
            // If probes are lost too, they decide, and they notice the repair.
            State::Used(_) if !self.probes.is_overdue() => self.fail(Fault::CheckFailed, now),
            State::Failed { until, .. }
                if self.fault == Some(Fault::CheckFailed)
                    && now >= self.since + HEALTH_CHECK_LAG =>
            {
                *until = now + self.backoff.reset();
            }
            _ => {}
        }
    }

    pub(super) fn fail(&mut self, fault: Fault, now: Duration) {
        let pause = match self.state {
            State::Failed { .. } => return,
            _ if fault != Fault::CheckFailed && self.quick_retries > 0 => {
                self.quick_retries -= 1;
                QUICK_RETRY_PAUSE
            }
            State::Used(_) => self.backoff.next(now.saturating_sub(self.since)),
            _ => self.backoff.next(Duration::ZERO),
        };
        (self.fault, self.lookup.is_stale) = (Some(fault), true);
        if let Some(offer) = &mut self.peer_offer {
            offer.is_routed = false;
        }
        let until = now + pause;
        self.enter(State::Failed { at: now, until }, now);
        self.advance(now);
    }

    /// Forgets the failures, because they had another cause than the route.
    fn retry(&mut self, now: Duration) {
        (self.fault, self.backoff) = (None, Backoff::default());
        self.quick_retries = self.quick_retries.max(QUICK_RETRIES_IF_NEW);
        if matches!(self.state, State::Failed { .. }) {
            self.enter(State::Idle, now);
        }
    }

    /// When anything is to do. `idle` is the interval of rounds without traffic.
    pub(super) fn due(&self, idle: Duration) -> Option<Duration> {
        let until = match self.state {
            State::Draining { until, .. } => Some(until),
            State::Failed { until, .. } if self.is_offer_acknowledged() => Some(until),
            _ => None,
        };
        let times = [until, self.probe_at(idle), self.ask_at()];
        times.into_iter().flatten().min()
    }

    fn probe_at(&self, idle: Duration) -> Option<Duration> {
        let cadence = match self.state {
            State::Used(_) => Cadence::InUse,
            State::Routed(_) | State::Draining { .. } => Cadence::Waiting,
            _ if self.facts.eligibility == Eligibility::Unknown => return None,
            State::Idle | State::Trial(_) | State::Failed { .. } => Cadence::Once,
        };
        self.endpoint().map(|_| self.probes.due(cadence, idle))
    }

    fn ask_at(&self) -> Option<Duration> {
        let has_link = self.facts.eligibility != Eligibility::Unknown;
        let is_draining = matches!(self.state, State::Draining { .. });
        let is_missed = self.lookup.is_stale && (has_link || self.is_routed());
        let due = self.lookup.due(self.endpoint().is_some());
        due.filter(|_| self.gateway().is_some() || is_draining || is_missed)
    }

    /// Whether to ask for the endpoint, which then counts as done.
    pub(super) fn asks(&mut self, now: Duration) -> bool {
        let is_due = self.ask_at().is_some_and(|at| at <= now);
        if is_due {
            self.lookup.ask(now);
        }
        is_due
    }

    /// Ends what is over. Returns whether an [`attempt`](Self::attempt) is due.
    pub(super) fn handle_timeout(&mut self, idle: Duration, now: Duration) -> bool {
        let is_due = |peer: &Self| peer.probe_at(idle).is_some_and(|at| at <= now);
        if is_due(self) && !self.probes.is_over() {
            self.handle_unanswered(now);
        }
        self.advance(now);
        is_due(self)
    }

    /// Judges a round whose last attempt was not answered in time.
    fn handle_unanswered(&mut self, now: Duration) {
        let is_lost = self.probes.expire(now);
        let is_router_away = self.round.has(KERNEL_PROBES) && !self.round.has(OFFER_PROBES);
        self.lookup.is_stale |= is_lost || is_router_away;
        match (&mut self.state, self.round.fault()) {
            // The bridge fails too, so the route was not the cause.
            (State::Failed { until, .. }, _) if is_lost => *until = now,
            (State::Idle | State::Failed { .. } | State::Draining { .. }, _) => {}
            // The peer has ended its side of the last run's route, so it knows of no trial.
            (State::Routed(_) | State::Used(_), Some(_))
                if is_lost && self.peer_offer.is_none() =>
            {
                self.enter(State::Idle, now);
            }
            (_, Some(fault)) if is_lost => self.fail(fault, now),
            _ if is_lost || is_router_away => {
                self.probes.cancel();
                self.probes.busy(now);
            }
            _ => {}
        }
    }

    /// Numbers the next round's probes from `first` on. Returns the last round's first number.
    pub(super) fn renumber(&mut self, first: u32) -> u32 {
        std::mem::replace(&mut self.round, Round::new(first)).first
    }

    /// Returns the probes of the next attempt. `from` is this node.
    pub(super) fn attempt(&mut self, from: PeerId, peer: PeerId, now: Duration) -> Vec<Transmit> {
        // Only the blocks' route leads to the bridge's address.
        let RouteOffer {
            is_willing,
            is_routed,
        } = self.own_offer();
        let asks_kernel = is_routed && !self.probes.is_over();
        // A peer without a route back drops the probes, and so would never hear of the trial.
        let is_unheard = matches!(self.state, State::Trial(_))
            && !self.probes.is_over()
            && !self.round.has(OFFER_PROBES);
        self.probes.attempt(now);
        let offer = Offer {
            from,
            is_willing,
            is_routed,
            nonce: 0,
        };
        let numbers = self
            .wanted()
            .iter()
            .chain(KERNEL_PROBES.iter().filter(|_| asks_kernel));
        let probe = |number: &u32| self.round.probe(*number, self.endpoint()?, self.mtu, offer);
        let nonce = self.round.first + BRIDGED_PING;
        let bridged = self
            .endpoint()
            .filter(|_| is_unheard)
            .map(|at| Transmit::BridgedPing {
                peer,
                to: at.address,
                offer: Offer { nonce, ..offer },
            });
        numbers.filter_map(probe).chain(bridged).collect()
    }

    /// The probes that a round needs answers to.
    const fn wanted(&self) -> &'static [u32] {
        match self.state {
            State::Trial(_) | State::Routed(_) | State::Used(_) => ROUTE_PROBES,
            State::Idle | State::Draining { .. } | State::Failed { .. } => OFFER_PROBES,
        }
    }

    /// Takes the steps that follow from a change, and tells the peer.
    fn advance(&mut self, now: Duration) {
        loop {
            if self.announced.replace(self.own_offer()) != Some(self.own_offer()) {
                self.probes.restart(now);
            }
            match self.next_state(now) {
                state if state == self.state => return,
                state => self.enter(state, now),
            }
        }
    }

    fn next_state(&self, now: Duration) -> State {
        let is_agreed =
            self.own_offer().is_willing && self.peer_offer.is_none_or(|offer| offer.is_willing);
        let chosen = self.endpoint().and(self.gateway()).filter(|_| is_agreed);
        let has_return_route = self.peer_offer.map(|offer| offer.is_routed);
        match self.state {
            _ if self.facts.eligibility == Eligibility::Encrypted => State::Idle,
            // A peer that has begun its trial answers by a route, and this node drops that.
            State::Idle if self.is_offer_acknowledged() || self.probes.is_overdue() => {
                chosen.map_or(State::Idle, State::Trial)
            }
            State::Trial(gateway) if chosen != Some(gateway) => State::Idle,
            State::Routed(old) | State::Used(old) => {
                let gateway = old.or(self.gateway());
                let has_moved = self.gateway().is_some_and(|new| gateway != Some(new));
                let has_expired =
                    self.lookup.endpoint.is_none() && now >= self.since + ADOPTED_PATH_TIMEOUT;
                let until = now + DRAIN_TIMEOUT;
                // A route of the last run stays as it was until the peer says something.
                match has_return_route.unwrap_or(self.is_used()) {
                    _ if has_expired => State::Idle,
                    _ if has_moved || !is_agreed => State::Draining { gateway, until },
                    true => State::Used(gateway),
                    false => State::Routed(gateway),
                }
            }
            State::Draining { until, .. } if now >= until || has_return_route == Some(false) => {
                State::Idle
            }
            State::Failed { until, .. } if now >= until && self.is_offer_acknowledged() => {
                State::Idle
            }
            state => state,
        }
    }

    fn enter(&mut self, state: State, now: Duration) {
        let (was_used, wanted) = (self.is_used(), self.wanted());
        self.state = state;
        if self.is_used() != was_used {
            self.since = now;
        }
        if self.wanted() != wanted {
            self.probes.restart(now);
        }
    }

    /// This node's offer.
    fn own_offer(&self) -> RouteOffer {
        let is_routed = matches!(self.state, State::Routed(_) | State::Used(_));
        let is_open = self.gateway().is_some()
            || (is_routed && self.facts.eligibility == Eligibility::Unknown);
        let is_willing =
            is_open && !self.is_incompatible() && !matches!(self.state, State::Failed { .. });
        RouteOffer {
            is_willing,
            is_routed,
        }
    }

    /// Whether the peer's settings exclude a route. With two MTUs, packets would depend on ICMP.
    fn is_incompatible(&self) -> bool {
        let endpoint = self.lookup.endpoint;
        endpoint.is_some_and(|at| !at.direct || at.mtu != self.mtu)
    }

    /// Whether the peer has answered this node's current offer.
    fn is_offer_acknowledged(&self) -> bool {
        self.probes.is_over() && !self.probes.is_hurried()
    }

    /// The gateway of the blocks' route, if they have one.
    const fn route(&self) -> Option<Option<Gateway>> {
        match self.state {
            State::Routed(gateway) | State::Used(gateway) | State::Draining { gateway, .. } => {
                Some(gateway)
            }
            State::Idle | State::Trial(_) | State::Failed { .. } => None,
        }
    }

    pub(super) const fn is_routed(&self) -> bool {
        self.route().is_some()
    }

    const fn is_used(&self) -> bool {
        matches!(self.state, State::Used(_))
    }

    /// Whether there is no route, not even for a trial.
    pub(super) const fn is_idle(&self) -> bool {
        matches!(self.state, State::Idle | State::Failed { .. })
    }

    /// Whether the route in use gets no answers.
    pub(super) fn is_losing(&self) -> bool {
        self.is_used() && self.probes.is_overdue() && !self.round.has(OFFER_PROBES)
    }

    /// The next hop that the link allows.
    const fn gateway(&self) -> Option<Gateway> {
        match self.facts.eligibility {
            Eligibility::Allowed(gateway) => Some(gateway),
            _ => None,
        }
    }

    /// The peer's endpoint, if it is in one of its blocks and is to get probes. One without direct
    /// routes only has to learn that the routes end.
    fn endpoint(&self) -> Option<TestEndpoint> {
        let has = |address: IpAddr| self.facts.blocks.iter().any(|net| net.contains(&address));
        let endpoint = self.lookup.endpoint;
        endpoint.filter(|at| (at.direct || self.is_routed()) && has(at.address) && has(at.host))
    }

    /// Adds the routes to this peer.
    pub(super) fn add_routes(&self, peer: PeerId, table: &mut Table) {
        let route = |gateway| Route { peer, gateway };
        if let (State::Trial(gateway), Some(at)) = (self.state, self.lookup.endpoint) {
            table.routes.insert(at.address.into(), Some(route(gateway)));
        }
        if let Some(gateway) = self.route() {
            let blocks = self.facts.blocks.iter().copied();
            let routes = blocks.clone().map(|net| (net, gateway.map(route)));
            table.routes.extend(routes);
            table.selected.extend(blocks.filter(|_| self.is_used()));
        }
    }

    pub(super) fn view(&self, now: Duration) -> KernelPathView {
        KernelPathView {
            name: self.facts.name.clone(),
            hop: self.is_used().then_some(NextHop::Direct),
            address: None,
            reason: (!self.is_used()).then(|| self.why_not()),
            since: now.saturating_sub(self.since),
            rtt: self.probes.rtt().filter(|_| self.is_used()),
        }
    }

    /// Why pods' packets do not take the route.
    fn why_not(&self) -> Reason {
        match &self.facts.eligibility {
            Eligibility::Forbidden(reason) => return reason.clone(),
            Eligibility::Encrypted | Eligibility::EncryptedForNow => return Reason::Encrypted,
            Eligibility::Unknown => return Reason::NoLink,
            Eligibility::Allowed(_) => {}
        }
        match (self.lookup.endpoint, self.peer_offer, self.fault) {
            (None, ..) => Reason::NoEndpoint,
            (Some(endpoint), ..) if !endpoint.direct => Reason::PeerNotDirect,
            (Some(endpoint), ..) if endpoint.mtu != self.mtu => Reason::MtuMismatch(Mismatch {
                local: self.mtu,
                remote: endpoint.mtu,
            }),
            _ if self.endpoint().is_none() => Reason::EndpointOutsideBlocks,
            (_, _, Some(fault)) => Reason::Failed(fault),
            (_, Some(offer), _) if !offer.is_willing => Reason::PeerDeclines,
            _ => Reason::Untested,
        }
    }
}
