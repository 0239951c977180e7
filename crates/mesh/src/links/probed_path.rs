//! One path to a peer, an encapsulation directly or through a relay, and the state of its probes.

use std::net::SocketAddr;
use std::time::Duration;

use wire::LocalEnd;

use super::budget::Urgency;
use super::candidates::Candidates;
use super::config::LinkTiming;
use super::meter::Meter;
use super::pmtu::Pmtu;
use super::view::{LinkState, Quality};
use crate::slowdown::Slowdown;

/// Pending and recently expired probes kept. The oldest that no MTU test waits for is evicted.
const OUTSTANDING: usize = 96;
/// Longest wait for an answer. For as long again, a late one is still recognised.
const LATE: Duration = Duration::from_secs(8);
/// Consecutive lost probes before a path that has not answered yet is down. No more than these count
/// as loss: the rest is an interruption.
const MISSES: u32 = 3;
/// Consecutive lost probes after which frames leave a path. After twice as many, it is down.
const FAILING: u32 = 5;
/// The same on a path that has lost probes by chance.
const FAILING_LOSSY: u32 = 15;
/// How long such a loss counts. An idle path would need minutes to fill the meter with new probes.
const LOSS_MEMORY: Duration = Duration::from_secs(30);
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
    /// Whether the peer answers at this address, or from another local end.
    Address,
    /// Whether the path loses small packets. A lost one changes no state.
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
    /// Whether a small probe that left with it was answered.
    pub(super) small_answered: bool,
    pub(super) endpoint: SocketAddr,
    pub(super) local: LocalEnd,
    pub(super) purpose: Purpose,
}

#[derive(Debug, Clone)]
pub(super) struct ProbedPath {
    pub(super) candidates: Candidates,
    /// The local end in use. Only direct sleeve has another one than the default.
    pub(super) local: LocalEnd,
    /// When either end, or the addresses of either node, have last changed.
    pub(super) moved_at: Duration,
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
    /// When the first of them was sent, and the one with which it began to fail.
    silent_from: Duration,
    failing_from: Duration,
    /// When a probe was last lost, and whether that was recent when the current misses began.
    lost_at: Duration,
    is_loss_recent: bool,
    /// Consecutive answers.
    streak: u32,
    last_answer: Option<Duration>,
    /// When the last answered probe was sent.
    last_answered: Option<Duration>,
    /// Until when the frames that have arrived keep it up, and whether only they do.
    pub(super) heard_until: Duration,
    held: bool,
    last_sent: Option<Duration>,
    /// Recent failures, and the time of the last one.
    failures: u32,
    failed: Duration,
    /// When the path came up.
    alive_since: Duration,
    /// The kernel's last error, until an answer arrives or a probe is lost without an error.
    error: Option<String>,
    /// The slots that an answer gives back to the probe budget.
    pub(super) refundable: Option<(Urgency, u32)>,
    /// Whether the next probe is due at once.
    hurried: bool,
    /// When an observed address was last probed.
    pub(super) learned: Option<Duration>,
    /// When an address preferred to the one in use was last probed.
    pub(super) better_asked: Duration,
    /// While the path has another local end: since when the default one has answered each probe.
    pub(super) default_works_since: Duration,
    /// Whether it has answered the last one.
    pub(super) default_answered: bool,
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
            local: LocalEnd::default(),
            moved_at: now,
            pmtu: Pmtu::new(ceiling, overhead),
            meter: Meter::default(),
            state: LinkState::Connecting,
            since: now,
            reason: None,
            unanswered: false,
            outstanding: Vec::new(),
            misses: 0,
            silent_from: now,
            failing_from: now,
            lost_at: now,
            is_loss_recent: false,
            streak: 0,
            last_answer: None,
            last_answered: None,
            heard_until: Duration::ZERO,
            held: false,
            last_sent: None,
            failures: 0,
            failed: now,
            alive_since: now,
            error: None,
            refundable: None,
            hurried: false,
            learned: None,
            better_asked: now,
            default_works_since: now,
            default_answered: false,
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

    /// Whether frames should leave it for a path that has answered a probe of this time. An earlier
    /// probe proves nothing: a queue may be delaying both paths.
    pub(super) fn yields_to(&self, answered: Duration) -> bool {
        self.is_failing() && answered >= self.failing_from
    }

    /// When the last answered probe was sent, unless later ones are lost.
    pub(super) fn last_answered(&self) -> Option<Duration> {
        self.last_answered.filter(|_| !self.is_suspect())
    }

    /// Whether more probes in a row are lost than chance explains.
    pub(super) const fn is_failing(&self) -> bool {
        self.misses >= self.tolerance()
    }

    /// Whether so many are lost that further ones would tell nothing new.
    pub(super) const fn is_silent(&self) -> bool {
        self.misses
            >= if self.is_alive() {
                2 * self.tolerance()
            } else {
                MISSES
            }
    }

    const fn tolerance(&self) -> u32 {
        if self.meter.has_lost() && self.is_loss_recent {
            FAILING_LOSSY
        } else {
            FAILING
        }
    }

    /// Whether it is degraded by loss that may be over.
    pub(super) fn is_recovering(&self) -> bool {
        self.streak > 0 && self.meter.loss() >= Some(LOSSY)
    }

    /// Whether another path, which was last probed at this time, should be checked as a substitute.
    pub(super) fn wants_substitute(&self, probed: Duration) -> bool {
        let from = if self.is_failing() {
            self.failing_from
        } else {
            self.silent_from
        };
        self.is_suspect() && probed < from
    }

    pub(super) const fn last_sent(&self) -> Option<Duration> {
        self.last_sent
    }

    pub(super) fn quality(&self) -> Quality {
        Quality {
            rtt: self.meter.round_trips.shortest(),
            delay: self.meter.round_trips.longest(),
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
        let rtt = self.meter.round_trips.longest();
        rtt.map_or(timing.answer, |rtt| {
            (rtt * 2).clamp(timing.answer_min, LATE)
        })
    }

    /// Records a probe that is being sent.
    pub(super) fn send(&mut self, sent: Sent) {
        if self.outstanding.len() >= OUTSTANDING {
            let is_spare = |sent: &Sent| sent.expired || !matches!(sent.purpose, Purpose::Size(_));
            let oldest = self.outstanding.iter().position(is_spare);
            self.outstanding.remove(oldest.unwrap_or(0));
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

    /// The request that an answer belongs to.
    pub(super) fn pending(&self, nonce: u64) -> Option<Sent> {
        self.outstanding
            .iter()
            .find(|sent| sent.nonce == nonce)
            .copied()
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
        self.outstanding
            .retain(|sent| !sent.expired || sent.expires + LATE > now);
        if self.outstanding.is_empty() {
            self.outstanding.shrink_to(4);
        }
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

    /// Probes it like a new path, because it may be used again.
    pub(super) fn reconnect(&mut self, now: Duration) {
        self.enter(LinkState::Connecting, None, now);
        (self.misses, self.hurried) = (0, true);
    }

    /// Drops all pending probes.
    pub(super) fn abandon(&mut self) {
        self.outstanding.clear();
    }

    /// Handles an answer from the address in use.
    pub(super) fn answered(&mut self, sent: &Sent, now: Duration) -> Change {
        self.meter.round_trips.add(now.saturating_sub(sent.at));
        // With many silent peers, too few probes may have left to end the path. That is no loss.
        if self.misses > 0 && now > self.silent_from + LOSS_MEMORY {
            self.meter.forget_loss();
        }
        let is_regular = sent.purpose == Purpose::Alive;
        match sent.purpose {
            Purpose::Size(_) | Purpose::Address => {}
            _ if sent.expired => self.meter.answered_late(is_regular),
            _ => self.meter.answered(is_regular, now),
        }
        (self.misses, self.held) = (0, false);
        self.error = None;
        self.last_answer = Some(now);
        self.last_answered = self.last_answered.max(Some(sent.at));
        if !matches!(sent.purpose, Purpose::Size(_)) {
            self.streak = self.streak.saturating_add(1);
            for other in &mut self.outstanding {
                other.small_answered |= other.at == sent.at;
            }
        }
        if self.is_alive() {
            return Change::None;
        }
        self.meter.forget_loss();
        self.enter(LinkState::Up, None, now);
        self.alive_since = now;
        self.streak = 1;
        Change::CameUp
    }

    /// Handles a lost probe. `lost` is the reason if the path goes down, after a silence of
    /// `timeout`.
    pub(super) fn missed(
        &mut self,
        sent: &Sent,
        lost: &str,
        timing: &LinkTiming,
        timeout: Duration,
        now: Duration,
    ) -> Change {
        // A late node loses probes itself.
        if self.misses < MISSES && timing.slowdown == Slowdown::NONE {
            self.meter.overdue(true);
        }
        self.streak = 0;
        let lost_before = std::mem::replace(&mut self.lost_at, now);
        // Later probes were answered, so this is ordinary loss.
        if self.last_answer.is_some_and(|at| at >= sent.at) {
            return Change::None;
        }
        if self.misses == 0 {
            self.silent_from = sent.at;
            self.is_loss_recent = now < lost_before + LOSS_MEMORY;
        }
        if !self.is_failing() {
            self.failing_from = sent.at;
        }
        self.misses = self.misses.saturating_add(1);
        let silent = now.saturating_sub(self.silent_from);
        if self.state == LinkState::Down {
            // The kernel stopped reporting its error.
            self.unanswered = self.error.is_none();
            self.reason = Some(self.error.take().unwrap_or_else(|| lost.to_owned()));
            return Change::None;
        }
        if !self.is_silent() || silent < timeout {
            return Change::None;
        }
        self.held = self.is_alive() && self.heard_until > now;
        if self.held {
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
        self.pmtu.begin();
        self.candidates.deselect();
        self.local = LocalEnd::default();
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
    pub(super) fn fail_over_to(&mut self, answered: &Sent, timing: &LinkTiming, now: Duration) {
        self.candidates.failed(timing.settled, now);
        self.move_to(answered, now);
    }

    /// Whether a probe of a direct path has other ends than those in use.
    pub(super) fn is_elsewhere(&self, sent: &Sent) -> bool {
        let current = self.candidates.current();
        current.is_some_and(|current| current != sent.endpoint) || self.local != sent.local
    }

    /// Switches to the ends of a probe.
    pub(super) fn move_to(&mut self, answered: &Sent, now: Duration) {
        self.candidates.select(answered.endpoint);
        (self.local, self.moved_at) = (answered.local, now);
        (self.default_works_since, self.default_answered) = (now, false);
        self.meter.forget();
        // Those that are still pending were lost before, and would count against the new path.
        self.outstanding
            .iter_mut()
            .for_each(|sent| sent.expired = true);
        self.pmtu.begin();
        self.misses = 0;
    }

    /// Sets the state to up or degraded according to the measurements.
    pub(super) fn judge(&mut self, timing: &LinkTiming, now: Duration) {
        if !self.is_alive() {
            return;
        }
        let loss = self.meter.loss().filter(|loss| *loss >= LOSSY);
        if self.held {
            let reason = "frames arrive, but probes get no reply".to_owned();
            self.enter(LinkState::Degraded, Some(reason), now);
        } else if let Some(loss) = loss {
            // Loss also explains missing large packets.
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
