//! Decides when a kernel path is probed, and when its probes count as lost.
//!
//! A *round* repeats its probes until they are answered. An answer to any attempt ends the round,
//! however late it is. The round is lost after more attempts than random loss explains. A lost
//! round goes on slowly, so its answer shows the repair.
//!
//! | round | event | next state |
//! | --- | --- | --- |
//! | `Over` | an attempt is due, by the path's [`Cadence`] | `Open` |
//! | `Open` | [`MAX_ATTEMPTS`] have had time for an answer | `Lost` |
//! | `Open`, `Lost` | an answer arrives, or the path cancels or restarts the round | `Over` |

use std::time::Duration;

use mesh::Timers;
use mesh::links::RoundTrips;
use wire::PeerId;

/// Attempts after which a round is lost. With 30 % loss each way, that is one round in 180,000.
const MAX_ATTEMPTS: u32 = 18;
/// Attempts after which a round is overdue.
const OVERDUE_ATTEMPTS: u32 = 3;
/// Limits of the wait after the first attempt.
const MIN_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
const MAX_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Limits of the wait after each further attempt.
const MIN_RETRANSMIT_INTERVAL: Duration = Duration::from_millis(100);
const MAX_RETRANSMIT_INTERVAL: Duration = Duration::from_millis(200);
/// Limits of the interval of [`Cadence::Waiting`].
const MIN_WAITING_INTERVAL: Duration = Duration::from_millis(250);
const MAX_WAITING_INTERVAL: Duration = Duration::from_secs(4);
/// A path that has waited for this long counts as idle.
pub(super) const WAITING_PERIOD: Duration = Duration::from_secs(600);
/// Interval of rounds with traffic, and how long it outlasts the traffic.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_HOLD_TIME: Duration = Duration::from_secs(3);
/// Shortest interval of rounds without traffic.
const MIN_IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Mean pause between two such rounds in a large cluster.
const IDLE_ROUND_SPACING: Duration = Duration::from_millis(250);
/// Peers that are handled at once, and the pause before the next ones.
pub(super) const BATCH_SIZE: usize = 100;
const BATCH_PAUSE: Duration = Duration::from_millis(50);

/// How often a path needs a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cadence {
    /// It waits for the peer or for a repair. The interval grows with the wait.
    Waiting,
    /// It is in use. The interval depends on the traffic.
    InUse,
    /// It needs one answer, soon: the peer may be waiting, and may have dropped the first attempt.
    Once,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Round {
    /// No answer is expected.
    #[default]
    Over,
    /// The probes were sent this often.
    Open { attempts: u32 },
    /// No attempt was answered.
    Lost,
}

/// The rounds of one path.
#[derive(Debug, Default)]
pub(super) struct ProbeSchedule {
    round: Round,
    /// The times of the round's first and last attempts.
    began: Duration,
    sent: Duration,
    /// Since when an attempt is due out of turn.
    hurried: Option<Duration>,
    /// The start of [`Cadence::Waiting`].
    changed: Duration,
    busy_until: Duration,
    /// The time from the start of the last answered round to its last answer. It falls by half at
    /// most, because a quick answer may be that of an earlier round.
    answer_delay: Duration,
    rtt: RoundTrips,
    /// Until this time, an adopted path collects the answers to its first round. It is the maximum
    /// before the first answer.
    collects_until: Option<Duration>,
}

impl ProbeSchedule {
    /// When the next attempt is due. `idle` is the interval without traffic.
    pub(super) fn due(&self, cadence: Cadence, idle: Duration) -> Duration {
        let rtt = self.rtt.smoothed().unwrap_or_default();
        let waited = self.waited();
        let waiting = match waited < WAITING_PERIOD {
            true => (waited / 2).clamp(MIN_WAITING_INTERVAL, MAX_WAITING_INTERVAL),
            // Its traffic takes the router, so the path may be needed.
            false => idle.min(MIN_IDLE_INTERVAL.max(idle / 5)),
        };
        // An ARP reply names no request. So a round waits until the last one's replies are in.
        let drained = (self.answer_delay * 3 / 2).min(MAX_PROBE_TIMEOUT);
        let busy = match self.collects_until {
            None | Some(Duration::MAX) => BUSY_INTERVAL,
            Some(until) => BUSY_INTERVAL.max(until.saturating_sub(self.sent)),
        };
        let pause = match (self.round, cadence) {
            (Round::Open { attempts: 1 }, Cadence::Once) => MIN_PROBE_TIMEOUT,
            (Round::Open { attempts: 1 }, _) => drained
                .max(rtt * 2)
                .clamp(MIN_PROBE_TIMEOUT, MAX_PROBE_TIMEOUT),
            (Round::Open { .. }, _) => self.retransmit_interval(),
            (Round::Lost, _) => waiting,
            (Round::Over, Cadence::Waiting) => waiting.max(drained),
            (Round::Over, Cadence::InUse) if self.sent < self.busy_until => busy.max(drained),
            (Round::Over, Cadence::InUse) => idle,
            (Round::Over, Cadence::Once) => WAITING_PERIOD,
        };
        self.hurried.unwrap_or(self.sent + pause)
    }

    /// How long an answer may take, by the recent ones.
    fn expected(&self) -> Duration {
        match self.collects_until {
            // All collected answers may be those to the last run's probes. So the round that
            // follows at once is the first that measures the delay.
            Some(until) if self.began < until.saturating_add(BUSY_INTERVAL) => MAX_PROBE_TIMEOUT,
            _ => self.measured(),
        }
    }

    fn measured(&self) -> Duration {
        let rtt = self.rtt.smoothed().unwrap_or_default();
        rtt.max(self.answer_delay).min(MAX_PROBE_TIMEOUT)
    }

    /// How much longer the peer's link needs to settle than on a network without delay.
    pub(super) fn link_lag(&self) -> Duration {
        crate::timing::link_lag(self.measured())
    }

    fn retransmit_interval(&self) -> Duration {
        (self.expected() / 4).clamp(MIN_RETRANSMIT_INTERVAL, MAX_RETRANSMIT_INTERVAL)
    }

    /// Called when an attempt is due. Returns true, once, if the round has no attempts left.
    pub(super) fn expire(&mut self, now: Duration) -> bool {
        // Attempts whose answers may be on their way do not count.
        let is_spent = |attempts: u32| {
            self.retransmit_interval() * (attempts + 1).saturating_sub(MAX_ATTEMPTS)
                > self.expected()
        };
        let is_lost = matches!(self.round, Round::Open { attempts } if is_spent(attempts));
        if is_lost {
            (self.round, self.changed) = (Round::Lost, now);
        }
        is_lost
    }

    /// Records an attempt, which begins a round if the last one is over.
    pub(super) fn attempt(&mut self, now: Duration) {
        (self.sent, self.hurried) = (now, None);
        match &mut self.round {
            Round::Over => (self.round, self.began) = (Round::Open { attempts: 1 }, now),
            Round::Open { attempts } => *attempts += 1,
            Round::Lost => {}
        }
    }

    /// An attempt that was recorded at `planned` has only left now.
    pub(super) fn delay(&mut self, planned: Duration, now: Duration) {
        for time in [&mut self.began, &mut self.sent] {
            if *time == planned {
                *time = now;
            }
        }
    }

    /// Ends the round with an answer.
    pub(super) fn answered(&mut self, now: Duration) {
        // The first answers on an adopted path may be those to the last run's probes.
        if let Some(until) = &mut self.collects_until {
            *until = (*until).min(now + MAX_PROBE_TIMEOUT);
        }
        let took = now.saturating_sub(self.began);
        match std::mem::take(&mut self.round) {
            // Only this round trip is certain (Karn's algorithm, RFC 6298 §3).
            Round::Open { attempts: 1 } => self.rtt.add(took),
            // That was an outage, not a delay.
            Round::Lost if took > MAX_PROBE_TIMEOUT * 2 => return,
            Round::Over | Round::Open { .. } | Round::Lost => {}
        }
        self.answer_delay = took.min(MAX_PROBE_TIMEOUT).max(self.answer_delay / 2);
    }

    /// Expects the longest delay until answers show a shorter one. The last run knew the real one.
    pub(super) const fn adopt(&mut self) {
        self.collects_until = Some(Duration::MAX);
    }

    /// Ends the round without an answer.
    pub(super) const fn cancel(&mut self) {
        self.round = Round::Over;
    }

    /// Makes a new round due.
    pub(super) fn restart(&mut self, now: Duration) {
        (self.round, self.changed) = (Round::Over, now);
        self.hurry(now);
    }

    /// Makes an attempt due.
    pub(super) fn hurry(&mut self, now: Duration) {
        self.hurried.get_or_insert(now);
    }

    /// Starts [`Cadence::Waiting`] at its shortest interval.
    pub(super) const fn reset_waiting_interval(&mut self, now: Duration) {
        self.changed = now;
    }

    /// Makes an attempt due because the peer was heard, unless it may have reacted to the last one.
    /// Returns whether it did.
    pub(super) fn prompt(&mut self, now: Duration) -> bool {
        let is_open = matches!(self.round, Round::Open { .. });
        let is_due = !is_open && now >= self.sent + BUSY_INTERVAL + self.rtt().unwrap_or_default();
        if is_due {
            self.hurry(now);
        }
        is_due
    }

    /// The path has traffic, or needs watching as if it had.
    pub(super) fn busy(&mut self, now: Duration) {
        self.busy_until = now + BUSY_HOLD_TIME;
    }

    /// The time from the path's last change to the last attempt.
    pub(super) const fn waited(&self) -> Duration {
        self.sent.saturating_sub(self.changed)
    }

    pub(super) const fn is_hurried(&self) -> bool {
        self.hurried.is_some()
    }

    pub(super) fn is_over(&self) -> bool {
        self.round == Round::Over
    }

    /// Whether several attempts are unanswered.
    pub(super) const fn is_overdue(&self) -> bool {
        match self.round {
            Round::Over => false,
            Round::Open { attempts } => attempts >= OVERDUE_ATTEMPTS,
            Round::Lost => true,
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.round == Round::Lost
    }

    /// The time of the round's first attempt.
    pub(super) const fn began(&self) -> Duration {
        self.began
    }

    /// The round-trip time of the network.
    pub(super) fn rtt(&self) -> Option<Duration> {
        self.rtt.shortest()
    }
}

/// Interval of rounds without traffic, if there are this many paths. Together they send at most one
/// round in each [`IDLE_ROUND_SPACING`].
pub(super) fn idle_interval(paths: usize) -> Duration {
    (IDLE_ROUND_SPACING * u32::try_from(paths).unwrap_or(u32::MAX)).max(MIN_IDLE_INTERVAL)
}

/// When a peer needs attention. Ordered by that time.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DuePeer {
    pub(super) at: Duration,
    pub(super) id: PeerId,
}

/// Hands out few peers at once, so that thousands do not cause a burst.
#[derive(Debug, Default)]
pub(super) struct Batches {
    paused_until: Duration,
}

impl Batches {
    /// The peers to handle now, out of all with their due times. The longest wait comes first.
    pub(super) fn take(&mut self, mut due: Vec<DuePeer>, now: Duration) -> Vec<PeerId> {
        due.retain(|peer| self.paused_until.max(peer.at) <= now);
        due.sort_unstable();
        due.truncate(BATCH_SIZE);
        if !due.is_empty() {
            self.paused_until = now + BATCH_PAUSE.mul_f64(due.len() as f64 / BATCH_SIZE as f64);
        }
        due.into_iter().map(|peer| peer.id).collect()
    }

    /// The same for peers whose due times are kept in order. Cancels their timers.
    pub(super) fn pop(&mut self, timers: &mut Timers<PeerId>, now: Duration) -> Vec<PeerId> {
        let room = if self.paused_until <= now {
            BATCH_SIZE
        } else {
            0
        };
        let due = std::iter::from_fn(|| {
            Some(DuePeer {
                at: timers.next()?,
                id: timers.pop_due(now)?,
            })
        });
        self.take(due.take(room).collect(), now)
    }

    /// When a peer that is due at this time is handled at the earliest.
    pub(super) fn earliest(&self, due: Duration) -> Duration {
        self.paused_until.max(due)
    }

    /// When the next batch is due.
    pub(super) fn next(&self, due: &[DuePeer]) -> Option<Duration> {
        due.iter().min().map(|peer| self.paused_until.max(peer.at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_adopted_path_outlasts_any_queue_that_a_known_one_does() {
        for delay in (0..=30).map(|step| MAX_PROBE_TIMEOUT * step / 30) {
            let mut probes = ProbeSchedule::default();
            probes.adopt();
            probes.restart(Duration::ZERO);
            for _ in 0..10 {
                let answer = probes.due(Cadence::InUse, MIN_IDLE_INTERVAL) + delay;
                while let now = probes.due(Cadence::InUse, MIN_IDLE_INTERVAL)
                    && now <= answer
                {
                    assert!(!probes.expire(now), "{delay:?}");
                    probes.attempt(now);
                }
                probes.answered(answer);
            }
            assert!(
                probes.expected().abs_diff(delay) < MIN_RETRANSMIT_INTERVAL,
                "{delay:?}"
            );
        }
    }

    /// The last run's probe is answered, and the first probe of this run is lost.
    #[test]
    fn a_stale_answer_does_not_hide_the_delay_of_a_busy_adopted_path() {
        let delays = || (0..=30).map(|step| MAX_PROBE_TIMEOUT * step / 30);
        for (stale, delay) in delays().flat_map(|stale| delays().map(move |delay| (stale, delay))) {
            let mut probes = ProbeSchedule::default();
            probes.adopt();
            probes.restart(Duration::ZERO);
            for delay in [stale, delay] {
                probes.busy(probes.sent);
                let answer = probes.due(Cadence::InUse, MIN_IDLE_INTERVAL) + delay;
                while let now = probes.due(Cadence::InUse, MIN_IDLE_INTERVAL)
                    && now <= answer
                {
                    assert!(!probes.expire(now), "{stale:?}, then {delay:?}");
                    probes.attempt(now);
                }
                probes.answered(answer);
            }
        }
    }

    /// A direct route's rounds end like this while only the peer's kernel answers.
    #[test]
    fn a_cancelled_round_does_not_slow_an_adopted_path() {
        let mut probes = ProbeSchedule::default();
        probes.adopt();
        probes.attempt(MIN_IDLE_INTERVAL);
        probes.cancel();
        probes.busy(MIN_IDLE_INTERVAL);
        assert_eq!(
            probes.due(Cadence::InUse, MIN_IDLE_INTERVAL),
            MIN_IDLE_INTERVAL + BUSY_INTERVAL
        );
    }

    #[test]
    fn an_idle_adopted_path_fails_as_fast_as_others_after_one_answer() {
        for idle in [
            MIN_IDLE_INTERVAL,
            MIN_IDLE_INTERVAL * 25,
            MIN_IDLE_INTERVAL * 125,
        ] {
            let [mut adopted, known] = <[ProbeSchedule; 2]>::default();
            adopted.adopt();
            let [adopted, known] = [adopted, known].map(|mut probes| {
                probes.attempt(Duration::ZERO);
                probes.answered(Duration::from_millis(1));
                loop {
                    let now = probes.due(Cadence::InUse, idle);
                    if probes.expire(now) {
                        break now;
                    }
                    probes.attempt(now);
                }
            });
            assert_eq!(adopted, known);
        }
    }
}
