//! One path to a peer, an encapsulation directly or through a relay, and the state of its probes.

use std::net::SocketAddr;
use std::time::Duration;

use super::budget::Urgency;
use super::candidates::Candidates;
use super::config::LinkTiming;
use super::meter::Meter;
use super::pmtu::Pmtu;
use super::view::{LinkState, Quality};

/// Pending and recently expired probes kept. The oldest is evicted.
const OUTSTANDING: usize = 24;
/// How long a late answer is still recognised. It shows that the path is slow but not down.
const LATE: Duration = Duration::from_secs(5);
/// Minimum number of consecutive lost probes before a path is down.
const MISSES: u32 = 3;
/// Loss in percent from which a path is degraded. TCP slows down at much lower loss (RFC 3649 §1),
/// but a few percent can be chance.
const LOSSY: u8 = 20;
/// Consecutive answers that a path needs after a failure before it replaces another one. Each
/// further failure within [`LinkTiming::settled`] adds one.
const TRUST: u32 = 2;
/// Upper limit of that number.
const TRUST_MAX: u32 = 8;

/// What a probe tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Whether the path works. A small packet.
    Alive,
    /// Whether an inner packet of this size fits.
    Size(u16),
    /// Whether the peer has this address.
    Address,
    /// How much the path loses, while somebody looks. A lost one changes no state.
    Loss,
}

/// A request that was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sent {
    pub(super) nonce: u64,
    pub(super) at: Duration,
    /// When the probe counts as lost.
    pub(super) expires: Duration,
    pub(super) expired: bool,
    pub(super) endpoint: SocketAddr,
    pub(super) purpose: Purpose,
}

#[derive(Debug, Clone)]
pub(super) struct ProbedPath {
    pub(super) candidates: Candidates,
    pub(super) pmtu: Pmtu,
    pub(super) meter: Meter,
    state: LinkState,
    since: Duration,
    /// Why the path is not up.
    reason: Option<String>,
    /// Whether `reason` is that probes leave and get no answer.
    unanswered: bool,
    outstanding: Vec<Sent>,
    /// Consecutive lost probes.
    misses: u32,
    /// When the first of them was sent.
    silent_from: Duration,
    /// Consecutive answers.
    streak: u32,
    last_answer: Option<Duration>,
    /// When the last answered probe was sent.
    last_answered: Option<Duration>,
    last_sent: Option<Duration>,
    /// Recent failures, and the time of the last one.
    failures: u32,
    failed: Duration,
    /// When the path came up.
    alive_since: Duration,
    /// The kernel's last error, until an answer arrives or a probe is lost without an error.
    error: Option<String>,
    /// A reserved slot in the probe budget, and its priority.
    pub(super) place: Option<(Duration, Urgency)>,
    /// Whether the next probe is due at once.
    hurried: bool,
    /// When an observed address was last probed.
    pub(super) learned: Option<Duration>,
    /// When an address preferred to the one in use was last probed.
    pub(super) better_asked: Duration,
    /// When the last probe for [`Purpose::Loss`] was due.
    pub(super) examined: Duration,
}

/// Consecutive answers that a path or address needs after this many failures.
pub(super) fn required_answers(failures: u32) -> u32 {
    match failures {
        0 => 1,
        failures => (TRUST + failures - 1).min(TRUST_MAX),
    }
}

/// How a path's state changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// Not up or down.
    None,
    CameUp,
    WentDown,
}

impl ProbedPath {
    pub(super) fn new(ceiling: u16, overhead: u16, now: Duration) -> Self {
        Self {
            candidates: Candidates::default(),
            pmtu: Pmtu::new(ceiling, overhead),
            meter: Meter::default(),
            state: LinkState::Connecting,
            since: now,
            reason: None,
            unanswered: false,
            outstanding: Vec::new(),
            misses: 0,
            silent_from: now,
            streak: 0,
            last_answer: None,
            last_answered: None,
            last_sent: None,
            failures: 0,
            failed: now,
            alive_since: now,
            error: None,
            place: None,
            hurried: false,
            learned: None,
            better_asked: now,
            examined: now,
        }
    }

    pub(super) const fn state(&self) -> LinkState {
        self.state
    }

    pub(super) const fn since(&self) -> Duration {
        self.since
    }

    pub(super) fn reason(&self) -> Option<&str> {
        self.reason.as_deref()
    }

    /// Whether the path is down because its probes leave and get no answer.
    pub(super) const fn is_unanswered(&self) -> bool {
        self.unanswered
    }

    pub(super) const fn misses(&self) -> u32 {
        self.misses
    }

    /// Whether probes are answered.
    pub(super) const fn is_alive(&self) -> bool {
        matches!(self.state, LinkState::Up | LinkState::Degraded)
    }

    /// Whether frames can take this path: it answers probes, and its MTU is known.
    pub(super) const fn is_usable(&self) -> bool {
        self.is_alive() && self.pmtu.mtu().is_some()
    }

    /// Whether it has been reliable for long enough to replace another path.
    pub(super) fn is_trusted(&self) -> bool {
        self.is_usable() && self.misses == 0 && self.streak >= required_answers(self.failures)
    }

    /// Whether it may be failing. Then the next probe does not wait for its turn.
    pub(super) const fn is_suspect(&self) -> bool {
        self.misses > 0
    }

    /// Whether an answer arrived after `time`.
    pub(super) fn heard_after(&self, time: Duration) -> bool {
        self.last_answer.is_some_and(|at| at > time)
    }

    /// Whether a probe that was sent at or after `time` was answered. Then larger ones sent at that
    /// time were lost because of their size.
    pub(super) fn answers_what_is_sent_at(&self, time: Duration) -> bool {
        self.last_answered.is_some_and(|at| at >= time)
    }

    /// When the first of the consecutive lost probes was sent.
    pub(super) const fn silent_from(&self) -> Duration {
        self.silent_from
    }

    pub(super) const fn last_sent(&self) -> Option<Duration> {
        self.last_sent
    }

    pub(super) fn quality(&self) -> Quality {
        Quality {
            rtt: self.meter.round_trips.shortest(),
            queued: self.meter.round_trips.queued(),
            loss: self.meter.loss(),
            steady_loss: self.meter.steady_loss(),
            mtu: self.pmtu.mtu(),
        }
    }

    /// Makes the next probe due at once.
    pub(super) const fn hurry(&mut self) {
        self.hurried = true;
    }

    pub(super) const fn is_hurried(&self) -> bool {
        self.hurried
    }

    /// How long to wait for an answer.
    pub(super) fn patience(&self, timing: &LinkTiming) -> Duration {
        self.meter
            .round_trips
            .smoothed()
            .map_or(timing.answer, |rtt| {
                (rtt * 3).clamp(timing.answer_min, timing.answer)
            })
    }

    /// Records a probe that is being sent.
    pub(super) fn send(&mut self, sent: Sent) {
        if self.outstanding.len() >= OUTSTANDING {
            self.outstanding.remove(0);
        }
        if !matches!(sent.purpose, Purpose::Size(_) | Purpose::Loss) {
            self.last_sent = Some(sent.at);
            self.hurried = false;
        }
        self.outstanding.push(sent);
    }

    /// When the next probe expires.
    pub(super) fn next_expiry(&self) -> Option<Duration> {
        let open = self.outstanding.iter().filter(|sent| !sent.expired);
        open.map(|sent| sent.expires).min()
    }

    /// Removes and returns the request that an answer belongs to.
    pub(super) fn take(&mut self, nonce: u64) -> Option<Sent> {
        let at = self
            .outstanding
            .iter()
            .position(|sent| sent.nonce == nonce)?;
        Some(self.outstanding.remove(at))
    }

    /// Probes that have expired.
    pub(super) fn take_expired(&mut self, now: Duration) -> Vec<Sent> {
        self.outstanding.retain(|sent| sent.at + LATE > now);
        let mut lost = Vec::new();
        for sent in &mut self.outstanding {
            if !sent.expired && sent.expires <= now {
                sent.expired = true;
                lost.push(*sent);
            }
        }
        lost
    }

    /// Extends pending probes after this node did not run for `span`.
    pub(super) fn extend_pending(&mut self, span: Duration) {
        for sent in &mut self.outstanding {
            sent.at += span;
            sent.expires += span;
        }
    }

    /// Drops all pending probes.
    pub(super) fn abandon(&mut self) {
        self.outstanding.clear();
        self.place = None;
    }

    /// Handles an answer from the address in use.
    pub(super) fn answered(&mut self, sent: &Sent, now: Duration) -> Change {
        self.meter.round_trips.add(now.saturating_sub(sent.at));
        let is_regular = sent.purpose == Purpose::Alive;
        match sent.purpose {
            Purpose::Size(_) | Purpose::Address => {}
            _ if sent.expired => self.meter.answered_late(is_regular),
            _ => self.meter.answered(is_regular, now),
        }
        self.misses = 0;
        self.error = None;
        self.last_answer = Some(now);
        self.last_answered = self.last_answered.max(Some(sent.at));
        if !matches!(sent.purpose, Purpose::Size(_)) {
            self.streak = self.streak.saturating_add(1);
        }
        if self.is_alive() {
            return Change::None;
        }
        if self.state == LinkState::Down {
            self.meter.forget_loss();
        }
        self.enter(LinkState::Up, None, now);
        self.alive_since = now;
        self.streak = 1;
        Change::CameUp
    }

    /// Handles a lost probe. `lost` is the reason if the path goes down.
    pub(super) fn missed(
        &mut self,
        sent: &Sent,
        lost: &str,
        dead: Duration,
        timing: &LinkTiming,
        now: Duration,
    ) -> Change {
        // Later probes were answered, so this is ordinary loss.
        let late = self.last_answer.is_some_and(|at| at >= sent.at);
        self.meter.overdue(true);
        if late {
            return Change::None;
        }
        if self.misses == 0 {
            self.silent_from = sent.at;
        }
        self.misses = self.misses.saturating_add(1);
        self.streak = 0;
        let silent = now.saturating_sub(self.silent_from);
        if self.state == LinkState::Down {
            // The kernel stopped reporting its error.
            self.unanswered = self.error.is_none();
            self.reason = Some(self.error.take().unwrap_or_else(|| lost.to_owned()));
            return Change::None;
        }
        if self.misses < MISSES || silent < dead {
            return Change::None;
        }
        self.fail(lost, timing, now);
        self.unanswered = self.error.is_none();
        Change::WentDown
    }

    /// Records a kernel error for this path.
    pub(super) fn failed_to_send(&mut self, error: String) {
        self.error = Some(error);
    }

    /// Takes the path down, because it does not answer or may not be used.
    pub(super) fn fail(&mut self, lost: &str, timing: &LinkTiming, now: Duration) {
        if self.is_alive() {
            self.distrust(timing, now);
        } else {
            self.failures = self.failures.max(1);
        }
        let reason = self.error.clone().unwrap_or_else(|| lost.to_owned());
        self.enter(LinkState::Down, Some(reason), now);
        self.streak = 0;
        self.meter.forget_loss();
        self.pmtu.interrupt(now);
        self.candidates.deselect();
    }

    /// Records a failure. The path has to answer reliably before it replaces another one again.
    pub(super) fn distrust(&mut self, timing: &LinkTiming, now: Duration) {
        self.forget_old_failures(timing, now);
        self.failures = self.failures.saturating_add(1);
        self.failed = now;
    }

    fn forget_old_failures(&mut self, timing: &LinkTiming, now: Duration) {
        if self.is_alive() && self.failed.max(self.alive_since) + timing.settled <= now {
            self.failures = 0;
        }
    }

    /// Forgets failures, because the peer restarted.
    pub(super) fn forget_failures(&mut self) {
        self.failures = 0;
        self.meter.forget_loss();
    }

    /// Leaves a failing address for another one.
    pub(super) fn fail_over_to(
        &mut self,
        endpoint: SocketAddr,
        timing: &LinkTiming,
        now: Duration,
    ) {
        self.candidates.failed(timing.settled, now);
        self.move_to(endpoint, now);
    }

    /// Switches to another address of the peer.
    pub(super) fn move_to(&mut self, endpoint: SocketAddr, now: Duration) {
        self.candidates.select(endpoint);
        self.meter.forget();
        self.pmtu.interrupt(now);
        self.misses = 0;
    }

    /// Sets the state to up or degraded according to the measurements.
    pub(super) fn judge(&mut self, timing: &LinkTiming, now: Duration) {
        if !self.is_alive() {
            return;
        }
        let loss = self.meter.loss().filter(|loss| *loss >= LOSSY);
        // Loss also explains missing large packets, so check it first.
        if let Some(loss) = loss {
            let reason = format!("{loss} % of probes are lost");
            self.enter(LinkState::Degraded, Some(reason), now);
        } else if self.pmtu.is_failing() {
            let reason = "only small packets pass".to_owned();
            self.enter(LinkState::Degraded, Some(reason), now);
        } else {
            self.enter(LinkState::Up, None, now);
        }
        self.forget_old_failures(timing, now);
    }

    fn enter(&mut self, state: LinkState, reason: Option<String>, now: Duration) {
        if self.state != state {
            self.state = state;
            self.since = now;
        }
        self.reason = reason;
        self.unanswered = false;
    }
}
