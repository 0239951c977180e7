//! The direct route to one peer.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use mesh::links::RoundTrips;
use wire::{NextHop, PeerId, PeerName};

use super::paths::{Facts, Gateway, HopState, Output, Route, Table};
use super::{
    AGREEING, BUSY, BUSY_FOR, CHECK_FAILED, DOUBT, ENCRYPTED, LOST, LOST_IN_TRIAL, NO_LINK, RETRY,
    RETRY_MAX, SETTLING, UNCLAIMED, View, backoff, patience,
};
use crate::connectivity::Ready;
use crate::connectivity::offer::{Offer, PROBES, ProbeKind};
use crate::connectivity::packet::{TRANSPORT_HEADER, ip_header};

/// How long a route that works stays after this node stopped using it, because the peer may still
/// use its own.
const LEAVING: Duration = Duration::from_secs(3);
/// A route that the peer tries again is tried here too, unless it failed a moment ago.
const JOIN: Duration = Duration::from_secs(15);
/// Pause before a silent peer is asked for its endpoint again, and one that has no direct routes.
const ASK: Duration = Duration::from_secs(5);
const ASK_AGAIN: Duration = Duration::from_secs(600);
/// A peer that starts has no endpoint yet, and is asked this often after a shorter pause. Its trial
/// fails unless this node begins its own meanwhile, because probes of other nodes are dropped.
const FIRST_ASKS: u32 = 20;
const ASK_SOON: Duration = Duration::from_secs(1);

/// Small and full-size pings to the endpoint, the same to the peer's kernel, and new connections.
const SMALL: usize = 0;
const LARGE: usize = 1;
const SMALL_OF_KERNEL: usize = 2;
const LARGE_OF_KERNEL: usize = 3;
const UDP: usize = 4;
const TCP: usize = 5;

/// Why a route does not work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Filtered,
    Cut,
    Blocked,
    Translated(IpAddr),
    Refused,
    Check,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Filtered => {
                "packets with pods' addresses do not arrive: the network may filter them"
            }
            Self::Cut => "only small packets pass",
            Self::Blocked => "pings pass, but new connections do not: a firewall may drop them",
            Self::Translated(source) => {
                return write!(f, "pods' packets arrive with the source address {source}");
            }
            Self::Refused => "the kernel refuses the route",
            Self::Check => CHECK_FAILED,
        })
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Peer {
    facts: Facts,
    /// Since when the link would not start the route that is in use.
    doubted: Option<Duration>,
    endpoint: Option<Ready>,
    /// When it was last asked for its endpoint.
    asked: Option<Duration>,
    asks: u32,
    fault: Option<Fault>,
    failures: u32,
    failed_at: Duration,
    /// Whether this node may use the route.
    is_willing: bool,
    /// The peer's last offer.
    offer: Option<Offer>,
    /// What this node told the peer last: whether it is willing, and whether it has routes.
    announced: Option<[bool; 2]>,
    trial: Trial,
    routed: Option<Routed>,
    /// Whether pods' packets take the route, and since when that holds.
    selected: bool,
    since: Duration,
    busy_until: Duration,
    rtt: RoundTrips,
}

/// The route of the peer's blocks.
#[derive(Debug, Clone, Copy)]
struct Routed {
    /// `None`: it is of the last run, and not compared yet.
    gateway: Option<Gateway>,
    since: Duration,
    /// When it is deleted, if this node does not use it any more.
    until: Option<Duration>,
}

/// The next hop that is probed.
#[derive(Debug, Default)]
struct Trial {
    /// `None`: the probes take no route of their own.
    gateway: Option<Gateway>,
    /// Whether all probes of a round have passed.
    is_proven: bool,
    /// Rounds since the last change.
    rounds: u32,
    /// Rounds in a row without any answer, without one to a large ping, without one from the peer's
    /// router, and without one to a new connection.
    lost: u32,
    cut: u32,
    silent: u32,
    blocked: u32,
    /// The number of the last round, its time, and its answers.
    first: u32,
    sent: Duration,
    answered: [bool; PROBES as usize],
    /// Whether answers to the last round may still come.
    is_open: bool,
    /// When the round is judged, or else the next one begins.
    due: Duration,
}

impl Trial {
    /// Begins anew with another next hop.
    fn restart(&mut self, gateway: Option<Gateway>, now: Duration) {
        *self = Self {
            gateway,
            first: self.first,
            due: now,
            ..Self::default()
        };
    }

    /// Begins the next round at once.
    fn hurry(&mut self, now: Duration) {
        if !self.is_open {
            self.due = self.due.min(now);
        }
    }

    /// Whether the peer's endpoint has answered all probes of the round.
    fn is_complete(&self) -> bool {
        [SMALL, LARGE, UDP, TCP].map(|probe| self.answered[probe]) == [true; 4]
    }
}

impl Peer {
    /// A peer of which nothing is known yet.
    pub(super) fn new(name: PeerName, now: Duration) -> Self {
        Self {
            facts: Facts {
                name,
                blocks: Vec::new(),
                hop: HopState::Unknown,
            },
            doubted: None,
            endpoint: None,
            asked: None,
            asks: 0,
            fault: None,
            failures: 0,
            failed_at: Duration::ZERO,
            is_willing: false,
            offer: None,
            announced: None,
            trial: Trial::default(),
            routed: None,
            selected: false,
            since: now,
            busy_until: Duration::ZERO,
            rtt: RoundTrips::default(),
        }
    }

    /// Takes over a route of the last run.
    pub(super) const fn adopt(&mut self, selected: bool, now: Duration) {
        self.routed = Some(Routed {
            gateway: None,
            since: now,
            until: None,
        });
        (self.is_willing, self.selected) = (true, selected);
    }

    /// Replaces the facts. Without blocks, the address plan is unknown for a moment, and the peer
    /// keeps those that nobody else has `taken`.
    pub(super) fn update(&mut self, mut facts: Facts, taken: &BTreeSet<IpNet>, now: Duration) {
        if facts.blocks.is_empty() {
            let blocks = self.facts.blocks.iter();
            facts.blocks = blocks.filter(|net| !taken.contains(net)).copied().collect();
        }
        // A link changes between a peer's addresses of both families. The way stays the same.
        if let (HopState::Open(new), Some(old)) =
            (&facts.hop, self.routed.and_then(|routed| routed.gateway))
            && new.interface == old.interface
            && new.address.is_ipv4() != old.address.is_ipv4()
            && !self.is_losing()
        {
            facts.hop = HopState::Open(old);
        }
        // While the peer's router is silent, its link is encrypted and tries other addresses.
        let is_doubted = match (&facts.hop, self.routed) {
            (HopState::Doubtful, Some(_)) => true,
            (
                HopState::Open(_) | HopState::Closed(_),
                Some(Routed {
                    gateway: Some(old), ..
                }),
            ) => facts.hop != HopState::Open(old) && self.selected && !self.is_losing(),
            _ => false,
        };
        self.doubted = is_doubted.then(|| self.doubted.unwrap_or(now));
        if self.doubted.is_some_and(|since| now < since + DOUBT) {
            facts.hop = HopState::Unknown;
        } else if facts.hop == HopState::Doubtful {
            facts.hop = HopState::Sealed;
        }
        if self.facts != facts {
            self.facts = facts;
            self.review(now);
        }
    }

    /// The peer has no link now.
    pub(super) fn miss(&mut self, taken: &BTreeSet<IpNet>, now: Duration) {
        self.facts.blocks.retain(|net| !taken.contains(net));
        (self.facts.hop, self.doubted) = (HopState::Unknown, None);
        if self.facts.blocks.is_empty() {
            self.routed = None;
        }
        self.review(now);
    }

    /// Whether there is anything to keep: a link, or a route.
    pub(super) fn is_needed(&self) -> bool {
        self.is_known() || self.is_routed()
    }

    pub(super) const fn is_routed(&self) -> bool {
        self.routed.is_some()
    }

    /// Whether there is no route, not even for a trial.
    pub(super) const fn is_idle(&self) -> bool {
        !self.is_routed() && self.trial.gateway.is_none()
    }

    /// Whether the path in use gets no answers.
    pub(super) const fn is_losing(&self) -> bool {
        self.trial.lost > 0 && self.selected
    }

    pub(super) fn found(&mut self, endpoint: Ready, now: Duration) {
        if self.endpoint.replace(endpoint) != Some(endpoint) {
            self.announced = None;
        }
        self.trial.silent = 0;
        if !self.is_addressed() {
            self.trial.restart(None, now);
        }
        self.review(now);
    }

    pub(super) fn moved(&mut self, address: IpAddr, now: Duration) {
        if self.gateway().is_some_and(|at| at.address == address) {
            (self.fault, self.failures) = (None, 0);
            self.review(now);
        }
    }

    pub(super) fn busy(&mut self, now: Duration) {
        self.busy_until = now + BUSY_FOR;
        self.trial.hurry(self.trial.sent + BUSY);
    }

    /// Handles a ping. Returns false if it does not fit what is known of the peer's endpoint.
    pub(super) fn received(&mut self, from: IpAddr, offer: Offer, now: Duration) -> bool {
        let Some(endpoint) = self.endpoint.filter(|endpoint| endpoint.address == from) else {
            return false;
        };
        if offer.is_willing && now >= self.failed_at + JOIN {
            self.fault = None;
        }
        let content = |offer: Offer| (offer.is_willing, offer.is_routed);
        if self.offer.replace(offer).map(content) != Some(content(offer)) {
            self.trial.rounds = 0;
            self.trial.hurry(now);
            self.review(now);
        }
        endpoint.direct || !offer.is_willing
    }

    /// Handles an answer to a probe of the round that begins with the number `first`.
    pub(super) fn answered(
        &mut self,
        first: u32,
        number: usize,
        translated: Option<IpAddr>,
        now: Duration,
    ) {
        let trial = &mut self.trial;
        if trial.first != first || !trial.is_open {
            return;
        }
        if let Some(source) = translated {
            return self.fail(Fault::Translated(source), now);
        }
        trial.answered[number] = true;
        if number == SMALL {
            self.rtt.add(now.saturating_sub(trial.sent));
        }
        if trial.is_complete() || (trial.answered[SMALL] && trial.gateway.is_none()) {
            trial.due = now;
        }
    }

    /// Whether to ask for the endpoint, which then counts as done.
    pub(super) fn may_ask(&mut self, now: Duration) -> bool {
        let may = self
            .asked
            .is_none_or(|asked| now >= asked + self.ask_pause());
        if may {
            self.asked = Some(now);
            self.asks = self.asks.saturating_add(1);
        }
        may
    }

    const fn ask_pause(&self) -> Duration {
        match self.endpoint {
            None if self.asks < FIRST_ASKS => ASK_SOON,
            // Its first offer after it got direct routes is the only one that arrives.
            Some(endpoint) if !endpoint.direct && !self.is_routed() => ASK_SOON,
            _ => ASK,
        }
    }

    pub(super) fn wants_endpoint(&self, now: Duration) -> bool {
        now >= self.ask_at()
    }

    fn ask_at(&self) -> Duration {
        let pause = match self.endpoint {
            _ if self.gateway().is_none() && !self.is_leaving() => return Duration::MAX,
            Some(_) if !self.is_addressed() => ASK_AGAIN,
            // After a failure, the peer may have other settings.
            Some(_) if self.trial.silent < LOST && self.asked >= Some(self.failed_at) => {
                return Duration::MAX;
            }
            _ => self.ask_pause(),
        };
        self.asked.map_or(Duration::ZERO, |asked| asked + pause)
    }

    /// When a route that failed is tried again.
    fn retry_at(&self) -> Duration {
        match self.fault {
            Some(_) => self.failed_at + backoff(RETRY, self.failures),
            None => Duration::MAX,
        }
    }

    /// When the route of a peer that never appeared is deleted.
    fn forget_at(&self) -> Duration {
        match self.routed {
            Some(routed) if self.endpoint.is_none() => routed.since + UNCLAIMED,
            _ => Duration::MAX,
        }
    }

    /// When anything is to do.
    pub(super) fn due(&self) -> Duration {
        let probe = match self.is_addressed() {
            true if self.has_news() && !self.trial.is_open => Duration::ZERO,
            true => self.trial.due,
            false => Duration::MAX,
        };
        let leaving = self.routed.and_then(|routed| routed.until);
        let times = [probe, self.retry_at(), self.ask_at(), self.forget_at()];
        let first = times.into_iter().chain(leaving).min();
        first.unwrap_or(Duration::MAX)
    }

    /// Ends what is over, and judges the last round. `idle` is the interval without traffic.
    pub(super) fn handle_timeout(&mut self, idle: Duration, now: Duration) {
        if now >= self.forget_at() {
            self.routed = None;
        }
        if now >= self.retry_at() {
            // If it fails again, the next pause is longer.
            (self.fault, self.failed_at) = (None, now);
        }
        self.review(now);
        if self.trial.is_open && now >= self.trial.due {
            self.trial.is_open = false;
            self.judge(idle, now);
            // The peer knows of the change by now.
            let chosen = self.chosen();
            if !self.has_news() && chosen != self.trial.gateway {
                self.trial.restart(chosen, now);
            }
        }
    }

    pub(super) fn is_round_due(&self, now: Duration) -> bool {
        let is_due = now >= self.trial.due || self.has_news();
        self.is_addressed() && !self.trial.is_open && is_due
    }

    /// The number of the last round.
    pub(super) const fn round(&self) -> u32 {
        self.trial.first
    }

    /// Begins a round. Its probes have the numbers from `first` on.
    pub(super) fn probe(&mut self, me: PeerId, first: u32, mtu: u16, now: Duration) -> Vec<Output> {
        let Some(endpoint) = self.endpoint else {
            return Vec::new();
        };
        let [is_willing, is_routed] = self.to_announce();
        self.announced = Some([is_willing, is_routed]);
        let trial = &mut self.trial;
        let is_on_trial = trial.gateway.is_some();
        // Only the blocks' route leads to the bridge's address.
        let asks_kernel = is_on_trial && self.routed.is_some() && trial.lost.max(trial.silent) > 0;
        let header = ip_header(endpoint.address) + TRANSPORT_HEADER;
        let full = usize::from(mtu.min(endpoint.mtu)).saturating_sub(header);
        let probes = [
            (endpoint.address, ProbeKind::Ping(0), true),
            (endpoint.address, ProbeKind::Ping(full), is_on_trial),
            (endpoint.host, ProbeKind::Ping(0), asks_kernel),
            (endpoint.host, ProbeKind::Ping(full), asks_kernel),
            (endpoint.address, ProbeKind::Udp, is_on_trial),
            (endpoint.address, ProbeKind::Tcp, is_on_trial),
        ];
        (trial.first, trial.sent, trial.is_open) = (first, now, true);
        trial.answered = [false; PROBES as usize];
        trial.due = now + patience(self.rtt.smoothed().filter(|_| trial.is_proven));
        let probes = (0..).zip(probes).filter(|(_, (.., wanted))| *wanted);
        let probes = probes.map(|(number, (to, kind, _))| {
            let offer = Offer {
                from: me,
                is_willing,
                is_routed,
                nonce: first + number,
            };
            Output::Probe { to, kind, offer }
        });
        probes.collect()
    }

    /// See [`Paths::sent`](super::Paths::sent).
    pub(super) fn sent(&mut self, began: Duration, now: Duration) {
        let trial = &mut self.trial;
        if trial.is_open && trial.sent == began {
            (trial.sent, trial.due) = (now, trial.due + (now - began));
        }
    }

    fn judge(&mut self, idle: Duration, now: Duration) {
        let trial = &mut self.trial;
        let answered = trial.answered;
        let count = |lost: &mut u32, passed: bool| {
            *lost = if passed { 0 } else { lost.saturating_add(1) };
        };
        let small = answered[SMALL] || answered[SMALL_OF_KERNEL];
        let large = answered[LARGE] || answered[LARGE_OF_KERNEL];
        trial.rounds = trial.rounds.saturating_add(1);
        count(&mut trial.silent, answered[SMALL]);
        count(&mut trial.lost, small || large);
        count(&mut trial.cut, large || !small);
        let connects = answered[UDP] && answered[TCP];
        count(&mut trial.blocked, connects || !answered[SMALL]);
        if trial.gateway.is_none() {
            // These probes only tell the peer what this node offers.
            trial.due = now
                + match trial.silent {
                    0 => RETRY_MAX,
                    LOST.. => RETRY,
                    _ => Duration::ZERO,
                };
            return;
        }
        if self.fault.is_some() {
            // These probes only told it to the peer.
            trial.due = now;
            return;
        }
        trial.is_proven |= trial.is_complete();
        let works = trial.is_proven || self.routed.is_some();
        let most = if works { LOST } else { LOST_IN_TRIAL };
        let faults = [
            (trial.lost, Fault::Filtered),
            (trial.cut, Fault::Cut),
            (trial.blocked, Fault::Blocked),
        ];
        if let Some((_, fault)) = faults.into_iter().find(|(rounds, _)| *rounds >= most) {
            if self.offer.is_none() && !trial.is_proven && self.routed.take().is_some() {
                // The peer has ended its side of the last run's route, so it knows of no trial.
                trial.restart(None, now);
                return self.review(now);
            }
            return self.fail(fault, now);
        }
        let is_losing = trial.lost + trial.cut + trial.silent + trial.blocked > 0;
        trial.due = match () {
            // The peer's router restarts.
            () if trial.silent > LOST => now + BUSY,
            () if is_losing || !trial.is_proven => now,
            () if !self.selected && trial.rounds < AGREEING => now + SETTLING,
            () if now < self.busy_until => trial.sent + BUSY,
            () => trial.sent + idle,
        };
        self.review(now);
    }

    pub(super) fn fail(&mut self, fault: Fault, now: Duration) {
        if self.fault.is_some() {
            return;
        }
        let routed = self.routed.take();
        if routed.is_some_and(|routed| now >= routed.since + RETRY_MAX) {
            self.failures = 0;
        }
        self.failures = self.failures.saturating_add(1);
        (self.fault, self.failed_at) = (Some(fault), now);
        self.trial.is_proven = false;
        if !self.is_known() {
            self.trial.restart(None, now);
        }
        self.review(now);
    }

    /// Decides anew after a change.
    fn review(&mut self, now: Duration) {
        let is_refused = self.endpoint.is_some_and(|endpoint| !endpoint.direct);
        if self.is_known() || is_refused || self.fault.is_some() {
            self.is_willing = self.gateway().is_some() && self.fault.is_none() && !is_refused;
        }
        if self.facts.hop == HopState::Sealed {
            self.routed = None;
            if self.trial.gateway.is_some() {
                self.trial.restart(None, now);
            }
        }
        let chosen = self.chosen();
        if chosen != self.trial.gateway {
            self.trial.hurry(now);
        }
        self.leave(now);
        if self.routed.is_none() && self.trial.is_proven && chosen == self.trial.gateway {
            self.routed = Some(Routed {
                gateway: chosen,
                since: now,
                until: None,
            });
        }
        let selected = match (self.routed, self.offer) {
            (None | Some(Routed { until: Some(_), .. }), _) => false,
            // One of the last run stays as it was until the peer says something.
            (Some(_), None) => self.selected,
            (Some(_), Some(offer)) => offer.is_routed,
        };
        if self.selected != selected {
            (self.selected, self.since) = (selected, now);
        }
    }

    /// Leaves the route if it leads to the wrong place, or if one side does not want it.
    fn leave(&mut self, now: Duration) {
        let gateway = self.gateway();
        let Some(routed) = &mut self.routed else {
            return;
        };
        let has_moved = gateway.is_some_and(|now| *routed.gateway.get_or_insert(now) != now);
        if has_moved || !self.is_willing || self.offer.is_some_and(|offer| !offer.is_willing) {
            routed.until.get_or_insert(now + LEAVING);
        }
        let has_left = self.offer.is_some_and(|offer| !offer.is_routed);
        if routed.until.is_some_and(|until| now >= until || has_left) {
            self.routed = None;
        }
    }

    /// The next hop to probe, unless one side excludes it.
    fn chosen(&self) -> Option<Gateway> {
        if !self.is_known() {
            return self.trial.gateway;
        }
        let both = self.is_willing && self.offer.is_none_or(|offer| offer.is_willing);
        self.gateway().filter(|_| both && self.is_addressed())
    }

    /// Whether the peer has a link.
    fn is_known(&self) -> bool {
        self.facts.hop != HopState::Unknown
    }

    fn is_leaving(&self) -> bool {
        self.routed.is_some_and(|routed| routed.until.is_some())
    }

    const fn gateway(&self) -> Option<Gateway> {
        match self.facts.hop {
            HopState::Open(gateway) => Some(gateway),
            _ => None,
        }
    }

    /// What the peer has to know.
    fn to_announce(&self) -> [bool; 2] {
        [self.is_willing, self.is_routed() && !self.is_leaving()]
    }

    fn has_news(&self) -> bool {
        self.is_addressed() && self.announced != Some(self.to_announce())
    }

    /// Whether the peer's endpoint is in one of its blocks, and is to get probes. One without direct
    /// routes, or of an earlier release, only has to learn that the routes end.
    fn is_addressed(&self) -> bool {
        let has = |address| self.facts.blocks.iter().any(|net| net.contains(address));
        let endpoint = self.endpoint.as_ref();
        endpoint
            .is_some_and(|at| (at.direct || self.is_routed()) && has(&at.address) && has(&at.host))
    }

    /// Adds the routes to this peer.
    pub(super) fn add_routes(&self, peer: PeerId, table: &mut Table) {
        let route = |gateway| Route { peer, gateway };
        let routed = self.routed.map(|routed| routed.gateway);
        let endpoint = self.endpoint.filter(|_| self.is_addressed());
        if let (Some(endpoint), Some(gateway)) = (endpoint, self.trial.gateway)
            && routed != Some(Some(gateway))
        {
            let endpoint = IpNet::from(endpoint.address);
            table.routes.insert(endpoint, Some(route(gateway)));
        }
        if let Some(routed) = routed {
            let blocks = self.facts.blocks.iter().copied();
            let routes = blocks.clone().map(|net| (net, routed.map(route)));
            table.routes.extend(routes);
            table.selected.extend(blocks.filter(|_| self.selected));
        }
    }

    pub(super) fn view(&self, now: Duration) -> View {
        View {
            name: self.facts.name.clone(),
            hop: self.selected.then_some(NextHop::Direct),
            reason: (!self.selected).then(|| self.why_not()),
            unanswered: false,
            since: now.saturating_sub(self.since),
            rtt: self.rtt.shortest().filter(|_| self.selected),
        }
    }

    /// Why pods' packets do not take the route.
    fn why_not(&self) -> String {
        let name = &self.facts.name;
        match &self.facts.hop {
            HopState::Closed(reason) => return reason.clone(),
            HopState::Sealed | HopState::Doubtful => return ENCRYPTED.to_owned(),
            HopState::Unknown => return NO_LINK.to_owned(),
            HopState::Open(_) => {}
        }
        match (self.endpoint, self.offer, self.fault) {
            (None, ..) => format!("{name} has not told its endpoint yet"),
            (Some(endpoint), ..) if !endpoint.direct => {
                format!("{name} does not have --datapath direct")
            }
            _ if !self.is_addressed() => {
                format!("the address of {name}'s endpoint is outside of its blocks")
            }
            (_, _, Some(fault)) => fault.to_string(),
            (_, Some(offer), _) if !offer.is_willing => {
                format!("{name} cannot use it: see weft status links there")
            }
            _ => "not tested yet".to_owned(),
        }
    }
}
