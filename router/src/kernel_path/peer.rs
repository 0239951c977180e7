//! The kernel path to one peer.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use wire::{NextHop, PeerId, PeerName};

use super::Offer;
use super::paths::{Facts, Gateway, HopState, Output, Route, Table, UNCLAIMED, View};
use crate::connectivity::Ready;
use crate::connectivity::packet::{TRANSPORT_HEADER, ip_header};

/// Time for an answer on a path that has not worked yet, and limits otherwise.
const PATIENCE: Duration = Duration::from_millis(500);
const SHORTEST: Duration = Duration::from_millis(300);
const LONGEST: Duration = Duration::from_secs(1);
/// Unanswered rounds in a row that end a path, and that end the trial of a new one.
const LOST: u32 = 3;
const LOST_IN_TRIAL: u32 = 6;
/// Interval of rounds while the two ends agree, and with traffic.
const SETTLING: Duration = Duration::from_millis(250);
const BUSY: Duration = Duration::from_secs(1);
/// Rounds for two ends to agree. A peer that needs longer is probed like any other.
const AGREEING: u32 = 40;
/// A path counts as busy for this time after the last traffic.
const BUSY_FOR: Duration = Duration::from_secs(3);
/// How long a route that works stays after this node stopped using it, because the peer may still
/// use its own.
const LEAVING: Duration = Duration::from_secs(3);
/// First and longest pause before a next hop that failed is tried again.
const RETRY: Duration = Duration::from_secs(30);
const RETRY_MAX: Duration = Duration::from_secs(600);
/// A next hop that the peer tries again is tried here too, unless it failed a moment ago.
const JOIN: Duration = Duration::from_secs(15);
/// Pause before a silent peer is asked for its endpoint again, and one that has no kernel path.
const ASK: Duration = Duration::from_secs(5);
const ASK_AGAIN: Duration = Duration::from_secs(600);
/// A peer that starts has no endpoint yet, and is asked this often after a shorter pause. Its trial
/// fails unless this node begins its own meanwhile, because probes of other nodes are dropped.
const FIRST_ASKS: u32 = 20;
const ASK_SOON: Duration = Duration::from_secs(1);

/// Probes of a round: small and full-size to the endpoint, and the same to the peer's kernel. Their
/// numbers follow each other.
pub(super) const PROBES: u32 = 4;
const SMALL: usize = 0;
const LARGE: usize = 1;
const SMALL_OF_KERNEL: usize = 2;
const LARGE_OF_KERNEL: usize = 3;

/// Why a next hop fails, by [`NextHop`].
pub(super) const FILTERED: [&str; 2] = [
    "packets with pods' addresses do not arrive: the network may filter them",
    "packets of the kernel's VXLAN device do not arrive: the network may filter its UDP port",
];
pub(super) const CUT: &str = "only small packets pass";
const REFUSED: &str = "the kernel refuses the route";

/// See the module.
#[derive(Debug)]
pub(super) struct Peer {
    facts: Facts,
    endpoint: Option<Ready>,
    /// When it was last asked for its endpoint.
    asked: Option<Duration>,
    asks: u32,
    /// Why a next hop does not work.
    failed: [Option<&'static str>; 2],
    failures: u32,
    failed_at: Duration,
    /// The best next hop that this node may use.
    best: Option<NextHop>,
    /// The peer's last offer.
    offer: Option<Offer>,
    /// What this node told the peer last: its best next hop, and that of its routes.
    announced: Option<[Option<NextHop>; 2]>,
    trial: Trial,
    routed: Option<Routed>,
    /// Whether pods' packets take the route.
    selected: bool,
    /// The next hop that pods' packets take, and since when.
    used: Option<NextHop>,
    since: Duration,
    busy_until: Duration,
    rtt: Option<Duration>,
}

/// The route of the peer's blocks.
#[derive(Debug, Clone, Copy)]
struct Routed {
    hop: NextHop,
    /// `None`: it is of the last run, and not compared yet.
    gateway: Option<Gateway>,
    since: Duration,
    /// When it is deleted, if this node does not use it any more.
    until: Option<Duration>,
}

/// The next hop that is probed.
#[derive(Debug)]
struct Trial {
    /// `None`: the router.
    hop: Option<(NextHop, Gateway)>,
    /// Whether small and full-size probes have passed.
    is_proven: bool,
    /// Rounds since the last change.
    rounds: u32,
    /// Rounds in a row without any answer, without one to a large probe, and without one from the
    /// peer's router.
    lost: u32,
    cut: u32,
    silent: u32,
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
    const fn new(hop: Option<(NextHop, Gateway)>, first: u32, now: Duration) -> Self {
        Self {
            hop,
            is_proven: false,
            rounds: 0,
            lost: 0,
            cut: 0,
            silent: 0,
            first,
            sent: Duration::ZERO,
            answered: [false; PROBES as usize],
            is_open: false,
            due: now,
        }
    }

    /// Begins the next round at once.
    fn hurry(&mut self, now: Duration) {
        if !self.is_open {
            self.due = self.due.min(now);
        }
    }
}

impl Peer {
    /// A peer of which nothing is known yet.
    pub(super) const fn new(name: PeerName, now: Duration) -> Self {
        Self {
            facts: Facts {
                name,
                blocks: Vec::new(),
                hops: [HopState::Unknown, HopState::Unknown],
            },
            endpoint: None,
            asked: None,
            asks: 0,
            failed: [None; 2],
            failures: 0,
            failed_at: Duration::ZERO,
            best: None,
            offer: None,
            announced: None,
            trial: Trial::new(None, 0, now),
            routed: None,
            selected: false,
            used: None,
            since: now,
            busy_until: Duration::ZERO,
            rtt: None,
        }
    }

    /// Takes over a route of the last run.
    pub(super) const fn adopt(&mut self, hop: NextHop, selected: bool, now: Duration) {
        self.routed = Some(Routed {
            hop,
            gateway: None,
            since: now,
            until: None,
        });
        self.selected = selected;
    }

    /// Replaces the facts. Without blocks, the address plan is unknown for a moment, and the peer
    /// keeps those that nobody else has `taken`.
    pub(super) fn update(&mut self, mut facts: Facts, taken: &BTreeSet<IpNet>, now: Duration) {
        if facts.blocks.is_empty() {
            let blocks = self.facts.blocks.iter();
            facts.blocks = blocks.filter(|net| !taken.contains(net)).copied().collect();
        }
        if self.facts != facts {
            self.facts = facts;
            self.review(now);
        }
    }

    /// The peer has no link now.
    pub(super) fn miss(&mut self, taken: &BTreeSet<IpNet>, now: Duration) {
        self.facts.blocks.retain(|net| !taken.contains(net));
        self.facts.hops = [HopState::Unknown, HopState::Unknown];
        if self.facts.blocks.is_empty() {
            self.routed = None;
        }
        self.review(now);
    }

    /// Whether there is anything to keep: a link, or a route.
    pub(super) fn is_needed(&self) -> bool {
        self.is_known() || self.routed.is_some()
    }

    pub(super) const fn is_routed(&self) -> bool {
        self.routed.is_some()
    }

    /// Whether the path in use gets no answers.
    pub(super) fn is_losing(&self) -> bool {
        self.trial.lost > 0 && self.hop().is_some()
    }

    pub(super) fn found(&mut self, endpoint: Ready, now: Duration) {
        if self.endpoint.replace(endpoint) != Some(endpoint) {
            self.announced = None;
        }
        self.trial.silent = 0;
        if !self.is_addressed() {
            self.trial = Trial::new(None, self.trial.first, now);
        }
        self.review(now);
    }

    pub(super) fn moved(&mut self, address: IpAddr, now: Duration) {
        let is_there = |hop: &HopState| matches!(hop, HopState::Open(at) if at.address == address);
        if self.facts.hops.iter().any(is_there) {
            self.failed = [None; 2];
            self.failures = 0;
            self.review(now);
        }
    }

    pub(super) fn refused(&mut self, hop: NextHop, now: Duration) {
        if self.may_work(hop) {
            self.fail(hop, REFUSED, now);
        }
    }

    pub(super) fn busy(&mut self, now: Duration) {
        self.busy_until = now + BUSY_FOR;
        if !self.trial.is_open {
            self.trial.due = self.trial.due.min(self.trial.sent + BUSY);
        }
    }

    /// Handles a ping. Returns false if it comes from another endpoint than the known one.
    pub(super) fn received(&mut self, from: IpAddr, offer: Offer, now: Duration) -> bool {
        if self
            .endpoint
            .is_none_or(|endpoint| endpoint.address != from)
        {
            return false;
        }
        if let Some(hop) = offer.best
            && now >= self.failed_at + JOIN
        {
            self.failed[hop as usize] = None;
        }
        let before = self.offer.replace(offer);
        if before.is_none_or(|old| (old.best, old.routed) != (offer.best, offer.routed)) {
            self.trial.rounds = 0;
            self.trial.hurry(now);
            self.review(now);
        }
        true
    }

    /// Handles an answer to a probe of the round that begins with the number `first`.
    pub(super) fn answered(&mut self, first: u32, number: usize, now: Duration) {
        let trial = &mut self.trial;
        if trial.first != first || !trial.is_open {
            return;
        }
        trial.answered[number] = true;
        if number == SMALL {
            let new = now.saturating_sub(trial.sent);
            self.rtt = Some(self.rtt.map_or(new, |rtt| (rtt * 7 + new) / 8));
        }
        if trial.answered[SMALL] && (trial.answered[LARGE] || trial.hop.is_none()) {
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
        match self.endpoint.is_none() && self.asks < FIRST_ASKS {
            true => ASK_SOON,
            false => ASK,
        }
    }

    pub(super) fn wants_endpoint(&self, now: Duration) -> bool {
        now >= self.ask_at()
    }

    fn ask_at(&self) -> Duration {
        let pause = match self.endpoint {
            _ if !self.has_gateway() => return Duration::MAX,
            Some(_) if !self.is_addressed() => ASK_AGAIN,
            // After a failure, the peer may have other settings.
            Some(_) if self.trial.silent < LOST && self.asked >= Some(self.failed_at) => {
                return Duration::MAX;
            }
            _ => self.ask_pause(),
        };
        self.asked.map_or(Duration::ZERO, |asked| asked + pause)
    }

    /// When a next hop that failed is tried again.
    fn retry_at(&self) -> Duration {
        if self.failed == [None; 2] {
            return Duration::MAX;
        }
        let doublings = self.failures.saturating_sub(1).min(8);
        self.failed_at + (RETRY * (1 << doublings)).min(RETRY_MAX)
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
            self.failed = [None; 2];
            // If it fails again, the next pause is longer.
            self.failed_at = now;
        }
        self.review(now);
        if self.trial.is_open && now >= self.trial.due {
            self.trial.is_open = false;
            self.judge(idle, now);
            // The peer knows by now that another next hop is better.
            let chosen = self.chosen();
            if !self.has_news() && chosen != self.trial.hop {
                self.trial = Trial::new(chosen, self.trial.first, now);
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
        let [best, routed] = self.to_announce();
        self.announced = Some([best, routed]);
        let on_trial = self.trial.hop.map(|(hop, _)| hop);
        // Only the blocks' route leads to the bridge's address.
        let is_routed = self
            .routed
            .is_some_and(|routed| Some(routed.hop) == on_trial);
        let trial = &mut self.trial;
        let asks_kernel = is_routed && trial.lost.max(trial.silent) > 0;
        let header = ip_header(endpoint.address) + TRANSPORT_HEADER;
        let full = usize::from(mtu.min(endpoint.mtu)).saturating_sub(header);
        let probes = [
            (endpoint.address, 0, true),
            (endpoint.address, full, on_trial.is_some()),
            (endpoint.host, 0, asks_kernel),
            (endpoint.host, full, asks_kernel),
        ];
        trial.first = first;
        trial.sent = now;
        trial.answered = [false; PROBES as usize];
        trial.is_open = true;
        trial.due = now
            + match (trial.is_proven, self.rtt) {
                (true, Some(rtt)) => (rtt * 3).clamp(SHORTEST, LONGEST),
                _ => PATIENCE,
            };
        let probes = (first..).zip(probes).filter(|(_, (.., wanted))| *wanted);
        let probes = probes.map(|(nonce, (to, len, _))| {
            let offer = Offer {
                from: me,
                best,
                routed,
                nonce,
            };
            let data = offer.encode(len);
            Output::Probe { to, data }
        });
        probes.collect()
    }

    fn judge(&mut self, idle: Duration, now: Duration) {
        let used = self.hop();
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
        let Some((hop, _)) = trial.hop else {
            // The router carries the probes. They only tell the peer what this node offers.
            trial.due = now
                + match trial.silent {
                    0 => RETRY_MAX,
                    LOST.. => RETRY,
                    _ => Duration::ZERO,
                };
            return;
        };
        if self.failed[hop as usize].is_some() {
            // These probes only told it to the peer.
            trial.due = now;
            return;
        }
        trial.is_proven |= answered[SMALL] && answered[LARGE];
        let works = trial.is_proven || self.routed.is_some_and(|routed| routed.hop == hop);
        let most = if works { LOST } else { LOST_IN_TRIAL };
        let lost = (trial.lost >= most).then_some(FILTERED[hop as usize]);
        if let Some(fault) = lost.or((trial.cut >= most).then_some(CUT)) {
            return self.fail(hop, fault, now);
        }
        trial.due = match () {
            // The peer's router restarts.
            () if trial.silent > LOST => now + BUSY,
            () if trial.lost + trial.cut + trial.silent > 0 || !trial.is_proven => now,
            () if used != Some(hop) && trial.rounds < AGREEING => now + SETTLING,
            () if now < self.busy_until => trial.sent + BUSY,
            () => trial.sent + idle,
        };
        self.review(now);
    }

    fn fail(&mut self, hop: NextHop, fault: &'static str, now: Duration) {
        if let Some(routed) = self.routed.take_if(|routed| routed.hop == hop)
            && now >= routed.since + RETRY_MAX
        {
            self.failures = 0;
        }
        self.failures = self.failures.saturating_add(1);
        self.failed[hop as usize] = Some(fault);
        self.failed_at = now;
        self.trial.is_proven = false;
        if !self.is_known() {
            // The route that is left may still work.
            let left = self
                .routed
                .and_then(|routed| Some((routed.hop, routed.gateway?)));
            self.trial = Trial::new(left, self.trial.first, now);
        }
        self.review(now);
    }

    /// Decides anew after a change.
    fn review(&mut self, now: Duration) {
        if self.is_known() {
            let mut all = NextHop::ALL.into_iter();
            self.best = all.find(|hop| self.gateway(*hop).is_some() && self.may_work(*hop));
        }
        if self.facts.hops.contains(&HopState::Sealed) {
            self.routed = None;
            if self.trial.hop.is_some() {
                self.trial = Trial::new(None, self.trial.first, now);
            }
        }
        if self.chosen() != self.trial.hop {
            self.trial.hurry(now);
        }
        self.leave(now);
        if self.routed.is_none() && self.trial.is_proven {
            self.routed = self.trial.hop.map(|(hop, gateway)| Routed {
                hop,
                gateway: Some(gateway),
                since: now,
                until: None,
            });
        }
        let back = self.offer.map(|offer| offer.routed);
        self.selected = match (self.routed, back) {
            (None, _) | (Some(Routed { until: Some(_), .. }), _) => false,
            // One of the last run stays as it was until the peer says something.
            (Some(_), None) => self.selected,
            (Some(routed), Some(back)) => back == Some(routed.hop),
        };
        if self.hop() != self.used {
            self.used = self.hop();
            self.since = now;
        }
    }

    /// Leaves the route if another one is better, or if the peer does not want it.
    fn leave(&mut self, now: Duration) {
        let is_refused = self.endpoint.is_some_and(|endpoint| !endpoint.kernel_path)
            || self.offer.is_some_and(|offer| offer.best.is_none());
        let proven = self.trial.hop.filter(|_| self.trial.is_proven);
        let back = self.offer.and_then(|offer| offer.routed);
        let Some(routed) = &mut self.routed else {
            return;
        };
        let has_moved = match &self.facts.hops[routed.hop as usize] {
            HopState::Open(gateway) => *routed.gateway.get_or_insert(*gateway) != *gateway,
            HopState::Closed(_) => true,
            HopState::Unknown | HopState::Sealed => false,
        };
        let is_better = proven.is_some_and(|(hop, _)| hop != routed.hop);
        if has_moved || is_better || is_refused {
            routed.until.get_or_insert(now + LEAVING);
        }
        let is_over = |until| now >= until || back != Some(routed.hop);
        if routed.until.is_some_and(is_over) {
            self.routed = None;
        }
    }

    /// The next hop to probe: the best one that neither side excludes.
    fn chosen(&self) -> Option<(NextHop, Gateway)> {
        if !self.is_known() {
            return self.trial.hop;
        }
        let both = match (self.best.filter(|_| self.is_addressed()), self.offer) {
            (Some(own), Some(offer)) => offer.best.map(|best| best.max(own)),
            (own, _) => own,
        };
        both.and_then(|hop| Some((hop, self.gateway(hop)?)))
    }

    /// Whether the peer has a link.
    fn is_known(&self) -> bool {
        !self.facts.hops.contains(&HopState::Unknown)
    }

    fn may_work(&self, hop: NextHop) -> bool {
        self.failed[hop as usize].is_none()
    }

    fn has_gateway(&self) -> bool {
        let mut all = NextHop::ALL.into_iter();
        all.any(|hop| self.gateway(hop).is_some())
    }

    fn gateway(&self, hop: NextHop) -> Option<Gateway> {
        match &self.facts.hops[hop as usize] {
            HopState::Open(gateway) => Some(*gateway),
            HopState::Unknown | HopState::Closed(_) | HopState::Sealed => None,
        }
    }

    /// The next hop that pods' packets take.
    fn hop(&self) -> Option<NextHop> {
        let routed = self.routed.filter(|_| self.selected);
        routed.map(|routed| routed.hop)
    }

    /// What the peer has to know.
    fn to_announce(&self) -> [Option<NextHop>; 2] {
        let routed = self.routed.filter(|routed| routed.until.is_none());
        [self.best, routed.map(|routed| routed.hop)]
    }

    fn has_news(&self) -> bool {
        self.is_addressed() && self.announced != Some(self.to_announce())
    }

    /// Whether the peer's endpoint understands probes, and is in one of its blocks.
    fn is_addressed(&self) -> bool {
        let has = |address| self.facts.blocks.iter().any(|net| net.contains(address));
        let endpoint = self.endpoint.as_ref();
        endpoint.is_some_and(|at| at.kernel_path && has(&at.address) && has(&at.host))
    }

    /// Adds the routes to this peer.
    pub(super) fn add_routes(&self, peer: PeerId, table: &mut Table) {
        let route = |(hop, gateway)| Route { peer, hop, gateway };
        let routed = self
            .routed
            .map(|routed| Some((routed.hop, routed.gateway?)));
        let endpoint = self.endpoint.filter(|_| self.is_addressed());
        if let (Some(endpoint), Some(hop)) = (endpoint, self.trial.hop)
            && routed != Some(Some(hop))
        {
            let endpoint = IpNet::from(endpoint.address);
            table.routes.insert(endpoint, Some(route(hop)));
        }
        if let Some(routed) = routed {
            let blocks = self.facts.blocks.iter().copied();
            let routes = blocks.clone().map(|net| (net, routed.map(route)));
            table.routes.extend(routes);
            table.selected.extend(blocks.filter(|_| self.selected));
        }
    }

    pub(super) fn view(&self, now: Duration) -> View {
        let hop = self.hop();
        let better = NextHop::ALL.into_iter();
        let better = better.filter(|better| hop.is_none_or(|hop| *better < hop));
        let mut reasons: Vec<_> = better.map(|better| self.why_not(better)).collect();
        reasons.dedup();
        View {
            name: self.facts.name.clone(),
            hop,
            reason: (!reasons.is_empty()).then(|| reasons.join("; ")),
            since: now.saturating_sub(self.since),
            rtt: self.rtt.filter(|_| hop.is_some()),
        }
    }

    /// Why pods' packets do not take this next hop.
    fn why_not(&self, hop: NextHop) -> String {
        let name = &self.facts.name;
        match &self.facts.hops[hop as usize] {
            HopState::Closed(reason) => return reason.clone(),
            HopState::Sealed => return "frames are encrypted".to_owned(),
            HopState::Unknown => return "the link is down".to_owned(),
            HopState::Open(_) => {}
        }
        match (self.endpoint, self.offer, self.failed[hop as usize]) {
            (None, ..) => format!("{name} has not told its endpoint yet"),
            (Some(endpoint), ..) if !endpoint.kernel_path => {
                format!("{name} has --datapath userspace, or an earlier release")
            }
            _ if !self.is_addressed() => {
                format!("the address of {name}'s endpoint is outside of its blocks")
            }
            (_, _, Some(fault)) => fault.to_owned(),
            (_, Some(offer), _) if offer.best.is_none_or(|best| best > hop) => {
                format!("{name} cannot use it: see weft status links there")
            }
            _ => "not tested yet".to_owned(),
        }
    }
}
