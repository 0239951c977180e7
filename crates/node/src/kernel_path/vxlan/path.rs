//! The path to one peer's VXLAN device.
//!
//! | state | event | next state |
//! | --- | --- | --- |
//! | `Closed` | the link allows a path | `AwaitingOffer` |
//! | `AwaitingOffer` | the peer's first offer arrives | `Testing` |
//! | `Testing` | a request is answered | `Passing` |
//! | `Passing` | the peer's requests are answered too, and the path is not suspended | `Used` |
//! | `Used` | the peer's requests fail, or the path is suspended | `Passing` |
//! | `Used` | a health check fails | `HeldDown` |
//! | `Used` | there is no link, and [`NO_ANSWER_TIMEOUT`] or [`NO_LINK_TIMEOUT`] ends | `Closed` |
//! | `HeldDown` | the hold-down ends | `Testing` |
//! | `Passing`, `Used`, `HeldDown` | a round is lost, or the link changes its address | `Testing` |
//! | any | the link does not allow a path, or an unused path has no link | `Closed` |
//!
//! A path in use follows a changed link only after a grace period: [`LINK_GRACE_PERIOD`], the
//! [link's lag](crate::timing::link_lag), and in a large cluster the wait for its first probe. There
//! is none if the path is [forbidden](Eligibility::Forbidden), or if the address changes while
//! probes are overdue. An adopted path begins as `Used`.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use wire::kernel_probe::Offer;
use wire::{NextHop, PeerId, PeerName};

use super::{Eligibility, Transmit, Vtep};
use crate::kernel_path::schedule::{Cadence, ProbeSchedule};
use crate::kernel_path::{Backoff, Fault, HEALTH_CHECK_LAG, KernelPathView, Reason};
use crate::timing::LINK_GRACE_PERIOD;

/// Time after which a peer without an offer evidently refuses the path.
const OFFER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a path without a link stays without an answer. Nothing else could carry its frames.
pub(super) const NO_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a path stays whose router runs but gets no link. It may have lost its membership.
/// Counts from the link's first probe, which is late in a large cluster.
pub(super) const NO_LINK_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// The peer is not admitted.
    #[default]
    Closed,
    /// The peer has sent no offer yet, so it would drop a request as a stranger's.
    AwaitingOffer,
    /// This node's requests are not answered.
    Testing,
    /// This node's requests are answered. The peer's are not, or the path is suspended.
    Passing,
    /// Frames take the path.
    Used,
    /// Pods' packets were lost although requests are answered.
    HeldDown { until: Duration },
}

#[derive(Debug, Default)]
pub(super) struct VxlanPath {
    /// `None` for a path of the last run, until the mesh knows the peer.
    pub(super) name: Option<PeerName>,
    pub(super) probes: ProbeSchedule,
    /// How long an idle link may wait for its first probe after the peer's restart. It is encrypted
    /// until then.
    pub(super) greeting_spread: Duration,
    state: State,
    /// When frames began or ceased to take the path.
    since: Duration,
    eligibility: Eligibility,
    /// When a path in use ends on a network without delay, unless `eligibility` confirms it.
    deadline: Option<Duration>,
    /// Where the peer is admitted, or was last.
    vtep: Option<Vtep>,
    /// The source of its answers, if that is not its router's address.
    source: Option<IpAddr>,
    /// Whether the peer's requests are answered, by its last offer.
    peer_passes: bool,
    is_suspended: bool,
    /// Since when the peer lacks this node's current offer.
    offer_due: Option<Duration>,
    backoff: Backoff,
}

impl VxlanPath {
    pub(super) fn new(is_suspended: bool, now: Duration) -> Self {
        Self {
            is_suspended,
            since: now,
            ..Self::default()
        }
    }

    /// A path that the last run has used.
    pub(super) fn adopted(vtep: Vtep) -> Self {
        let mut path = Self {
            state: State::Used,
            vtep: Some(vtep),
            peer_passes: true,
            ..Self::default()
        };
        path.probes.adopt();
        path.probes.restart(Duration::ZERO);
        path
    }

    pub(super) fn admitted(&self) -> Option<&Vtep> {
        self.vtep.as_ref().filter(|_| self.state != State::Closed)
    }

    pub(super) fn is_used(&self) -> bool {
        self.state == State::Used
    }

    pub(super) fn is_unconfirmed(&self) -> bool {
        self.is_used() && (self.deadline.is_some() || !self.has_link())
    }

    /// The address of its link, if that allows a path.
    pub(super) const fn linked_at(&self) -> Option<IpAddr> {
        match &self.eligibility {
            Eligibility::Allowed(vtep) => Some(vtep.router.ip()),
            _ => None,
        }
    }

    pub(super) const fn has_link(&self) -> bool {
        self.eligibility.has_link()
    }

    /// Whether the peer is admitted, or has yet to learn that it is not.
    pub(super) fn is_needed(&self) -> bool {
        self.state != State::Closed || self.offer_due.is_some()
    }

    const fn passes(&self) -> bool {
        matches!(self.state, State::Passing | State::Used) && !self.is_suspended
    }

    fn router(&self) -> Option<SocketAddr> {
        Some(self.admitted()?.router)
    }

    fn device(&self) -> Option<IpAddr> {
        let vtep = self.admitted()?;
        let source = self.source.filter(|source| vtep.sources.contains(source));
        Some(source.unwrap_or(vtep.router.ip()))
    }

    fn enter(&mut self, state: State, now: Duration) {
        let (passed, was_used) = (self.passes(), self.is_used());
        if std::mem::replace(&mut self.state, state) != state {
            self.probes.reset_waiting_interval(now);
        }
        if self.is_used() != was_used {
            self.since = now;
        }
        if self.passes() != passed {
            self.offer_due.get_or_insert(now);
        }
    }

    /// Enters the state of a path whose requests are answered.
    fn pass(&mut self, now: Duration) {
        match self.peer_passes && !self.is_suspended {
            true => self.enter(State::Used, now),
            false => self.enter(State::Passing, now),
        }
    }

    pub(super) fn suspend(&mut self, is_suspended: bool, now: Duration) {
        self.is_suspended = is_suspended;
        if matches!(self.state, State::Passing | State::Used) {
            self.offer_due.get_or_insert(now);
            self.pass(now);
        }
    }

    /// Follows the link.
    pub(super) fn update(&mut self, eligibility: Eligibility, now: Duration) {
        if self.has_link() != eligibility.has_link() {
            self.deadline = None;
        }
        match &eligibility {
            Eligibility::Allowed(vtep) if self.router() == Some(vtep.router) => {
                self.deadline = None;
                // Shared addresses are compared faster.
                if self.vtep.as_ref() != Some(vtep) {
                    self.vtep = Some(vtep.clone());
                }
            }
            // The link tries the peer's other addresses while its router is silent.
            Eligibility::Allowed(vtep)
                if !self.probes.is_overdue() && self.is_in_grace_period(now) =>
            {
                if let Some(old) = &mut self.vtep {
                    Arc::make_mut(&mut old.sources).extend(vtep.sources.iter());
                }
            }
            Eligibility::Allowed(vtep) => {
                (self.vtep, self.deadline) = (Some(vtep.clone()), None);
                match self.state {
                    State::Closed | State::AwaitingOffer => self.enter(State::AwaitingOffer, now),
                    _ => self.enter(State::Testing, now),
                }
                self.probes.restart(now);
            }
            Eligibility::LinkUnprobed if self.is_used() => self.deadline = None,
            Eligibility::NoLink if self.is_used() => self.probes.busy(now),
            Eligibility::KeepOnly(_)
                if self.awaits_first_probe(now) || self.is_in_grace_period(now) => {}
            _ => self.enter(State::Closed, now),
        }
        self.eligibility = eligibility;
    }

    /// Whether the path stays in use for now, although the link would not start it.
    fn is_in_grace_period(&mut self, now: Duration) -> bool {
        self.probes.busy(now);
        self.is_used() && self.awaits_link(LINK_GRACE_PERIOD, now)
    }

    /// Whether the link still has time to settle. The first call starts `limit`.
    fn awaits_link(&mut self, limit: Duration, now: Duration) -> bool {
        now < *self.deadline.get_or_insert(now + limit) + self.probes.link_lag()
    }

    /// Whether [`LINK_GRACE_PERIOD`] has passed, but `greeting_spread` has not. The path is not
    /// marked busy meanwhile, because the whole cluster would probe one starting router.
    fn awaits_first_probe(&self, now: Duration) -> bool {
        let wait = self.greeting_spread + self.probes.link_lag();
        let is_waiting = |end| (end..end + wait).contains(&now);
        self.is_used() && self.deadline.is_some_and(is_waiting)
    }

    pub(super) fn answered(&mut self, source: IpAddr, now: Duration) {
        if self.device() != Some(source) {
            if self.source.replace(source).is_none() && self.probes.is_lost() {
                self.probes.hurry(now);
            }
            return;
        }
        self.probes.answered(now);
        if self.state == State::Testing {
            self.pass(now);
        }
    }

    pub(super) fn offered(&mut self, offer: Offer, now: Duration) {
        if self.eligibility == Eligibility::NoLink && !self.awaits_link(NO_LINK_TIMEOUT, now) {
            return self.enter(State::Closed, now);
        }
        let has_changed = std::mem::replace(&mut self.peer_passes, offer.passes) != offer.passes;
        match self.state {
            State::AwaitingOffer => {
                self.enter(State::Testing, now);
                self.probes.restart(now);
            }
            State::Testing if has_changed && offer.passes => self.probes.restart(now),
            State::Passing | State::Used => self.pass(now),
            State::Closed | State::Testing | State::HeldDown { .. } => {}
        }
        if !self.is_used() {
            if self.probes.prompt(now) && self.probes.is_lost() {
                self.source = None;
            }
        } else if !offer.uses {
            // It may have missed an offer.
            self.offer_due.get_or_insert(now);
        }
    }

    pub(super) fn check_failed(&mut self, now: Duration) {
        let pause = match self.state {
            // If probes are lost too, they decide, and they notice the repair.
            State::Used if !self.probes.is_overdue() => self.backoff.next(now - self.since),
            State::HeldDown { .. } if now >= self.since + HEALTH_CHECK_LAG => self.backoff.reset(),
            _ => return,
        };
        self.enter(State::HeldDown { until: now + pause }, now);
    }

    /// When the next attempt is due. `idle` is the interval without traffic.
    fn probe_at(&self, idle: Duration) -> Option<Duration> {
        Some(match self.state {
            State::Closed => return None,
            State::Used => self.probes.due(Cadence::InUse, idle),
            State::HeldDown { until } => self.probes.due(Cadence::Waiting, idle).min(until),
            _ => self.probes.due(Cadence::Waiting, idle),
        })
    }

    /// When [`poll`](Self::poll) is due.
    pub(super) fn due(&self, idle: Duration) -> Option<Duration> {
        self.offer_due.or_else(|| self.probe_at(idle))
    }

    /// Returns the frames that are due.
    pub(super) fn poll(
        &mut self,
        from: PeerId,
        to: PeerId,
        idle: Duration,
        now: Duration,
    ) -> Option<Transmit> {
        let is_due = self.probe_at(idle).is_some_and(|at| at <= now);
        let device = is_due.then(|| self.attempt(now)).flatten();
        self.offer_due = None;
        let (passes, uses) = (self.passes(), self.is_used());
        Some(Transmit {
            to,
            router: self.vtep.as_ref()?.router,
            offer: Offer { from, passes, uses },
            device,
        })
    }

    /// Judges the attempts so far. Returns the address for the next request.
    fn attempt(&mut self, now: Duration) -> Option<IpAddr> {
        self.probes.expire(now);
        let (is_lost, is_regular) = (self.probes.is_lost(), !self.probes.is_hurried());
        if is_lost && !self.has_link() {
            if now >= self.probes.began() + NO_ANSWER_TIMEOUT {
                self.enter(State::Closed, now);
            }
        } else if is_lost || matches!(self.state, State::HeldDown { until } if now >= until) {
            self.enter(State::Testing, now);
        }
        self.probes.attempt(now);
        if self.state == State::AwaitingOffer {
            self.probes.cancel();
            return None;
        }
        if is_lost && is_regular {
            // That address may have moved to another machine.
            self.source = None;
        }
        self.device()
    }

    /// `suspended` is the reason against all paths.
    pub(super) fn view(
        &self,
        port: u16,
        suspended: Option<&str>,
        now: Duration,
    ) -> Option<KernelPathView> {
        let name = self.name.clone()?;
        let reason = match (self.state, &self.eligibility) {
            (State::Used, _) => None,
            (_, Eligibility::Forbidden(reason) | Eligibility::KeepOnly(reason)) => {
                Some(reason.clone())
            }
            (_, Eligibility::NoLink) => Some(Reason::NoLink),
            (_, Eligibility::LinkUnprobed) => Some(Reason::Untested),
            _ if self.is_suspended => suspended.map(|cause| Reason::Host(cause.to_owned())),
            (State::HeldDown { .. }, _) => Some(Reason::Failed(Fault::CheckFailed)),
            (State::Testing, _) if self.probes.is_lost() => Some(Reason::NoAnswer(port)),
            (State::Testing, _) => Some(Reason::Untested),
            (State::Passing, _) => Some(Reason::PeerDeclines),
            _ if self.probes.waited() >= OFFER_TIMEOUT => Some(Reason::PeerDeclines),
            _ => Some(Reason::Untested),
        };
        let device = self.device().filter(|_| self.is_used());
        Some(KernelPathView {
            name,
            hop: self.is_used().then_some(NextHop::Vxlan),
            address: device.map(|ip| SocketAddr::new(ip, port)),
            reason,
            since: now.saturating_sub(self.since),
            rtt: self.probes.rtt().filter(|_| self.is_used()),
        })
    }
}
