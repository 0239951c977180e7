//! Measures round-trip time and loss of a path.
//!
//! A busy router answers late. So an overdue probe is lost only once a later one is answered in
//! time, and the round trip that is shown is the shortest of the last ones.

use std::time::Duration;

/// Number of recent probes that the loss is computed from.
const WINDOW: u32 = 32;
/// Minimum number of probes for a loss value.
const ENOUGH: u32 = 8;
/// Separate losses that are steady loss, and the least time that they span.
const STEADY: u32 = 5;
const LASTING: Duration = Duration::from_secs(5);
/// Steady loss is over after this many times its usual gap, which chance explains in 1 of 3,000
/// gaps. The number of probes is within these limits.
const GAPS: u32 = 8;
const CLEAN: (u32, u32) = (40, 300);
/// A shorter delay is no queue that matters.
const QUEUED: Duration = Duration::from_millis(10);

/// The recent round trips of a path.
#[derive(Debug, Clone, Copy, Default)]
pub struct RoundTrips {
    smoothed: Option<Duration>,
    /// The latest first, in microseconds.
    recent: [u32; 8],
    /// The shortest. It rises slowly, because a longer route is no queue.
    floor: u32,
}

impl RoundTrips {
    /// Adds one.
    pub fn add(&mut self, rtt: Duration) {
        let micros = u32::try_from(rtt.as_micros()).unwrap_or(u32::MAX);
        if self.smoothed.is_none() {
            (self.recent, self.floor) = ([micros; 8], micros);
        }
        self.floor = micros.min(self.floor + micros.saturating_sub(self.floor) / 1024);
        self.recent.rotate_right(1);
        self.recent[0] = micros;
        self.smoothed = Some(self.smoothed.map_or(rtt, |old| (old * 7 + rtt) / 8));
    }

    /// How long an answer takes, with the routers' delays (RFC 6298 §2).
    pub const fn smoothed(&self) -> Option<Duration> {
        self.smoothed
    }

    /// How long an answer may take now: the longest of the last four. It follows a queue that fills
    /// at once, where an average would lag.
    pub fn longest(&self) -> Option<Duration> {
        let micros = self.smoothed.and(self.recent.into_iter().take(4).max())?;
        Some(Duration::from_micros(micros.into()))
    }

    /// How long the network takes.
    pub fn shortest(&self) -> Option<Duration> {
        let micros = self.smoothed.and(self.recent.into_iter().min())?;
        Some(Duration::from_micros(micros.into()))
    }

    /// How much longer than once all recent ones have taken, if that is much. Queues do that.
    pub(super) fn queued(&self) -> Option<Duration> {
        let more = self
            .shortest()?
            .saturating_sub(Duration::from_micros(self.floor.into()));
        (more >= QUEUED).then_some(more)
    }
}

/// Loss that chance and a single interruption do not explain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SteadyLoss {
    /// Lost round trips since it began, in percent.
    pub percent: u8,
    /// Time from the first loss to the last answer.
    pub lasts: Duration,
}

/// Round-trip time and loss.
#[derive(Debug, Clone, Default)]
pub(super) struct Meter {
    pub(super) round_trips: RoundTrips,
    /// Recent regular probes, the latest in bit 0. A set bit means lost.
    lost: u32,
    seen: u32,
    /// Overdue probes since the last answer: the regular ones, and all.
    overdue: [u32; 2],
    run: Option<Run>,
}

/// The probes since a first loss.
#[derive(Debug, Clone, Default)]
struct Run {
    began: Duration,
    lasts: Duration,
    probes: u32,
    lost: u32,
    /// Groups of consecutive lost probes.
    losses: u32,
    /// Answers since the last one.
    clean: u32,
}

impl Meter {
    /// A probe was answered in time. Only regular ones count for [`Self::loss`], so that further
    /// ones do not shorten its window.
    pub(super) fn answered(&mut self, is_regular: bool, now: Duration) {
        let [regular, lost] = std::mem::take(&mut self.overdue);
        (0..regular.min(WINDOW)).for_each(|_| self.push(1));
        if is_regular {
            self.push(0);
        }
        if lost > 0 {
            let run = self.run.get_or_insert(Run {
                began: now,
                ..Run::default()
            });
            run.lost = run.lost.saturating_add(lost);
            (run.losses, run.clean) = (run.losses.saturating_add(1), 0);
        }
        self.run.take_if(|run| {
            run.probes = run.probes.saturating_add(lost + 1);
            (run.clean, run.lasts) = (run.clean + 1, now.saturating_sub(run.began));
            let gap = run.probes / run.losses;
            run.clean > GAPS.saturating_mul(gap).clamp(CLEAN.0, CLEAN.1)
        });
    }

    pub(super) fn overdue(&mut self, is_regular: bool) {
        let [regular, all] = &mut self.overdue;
        (*regular, *all) = (*regular + u32::from(is_regular), *all + 1);
    }

    pub(super) fn answered_late(&mut self, is_regular: bool) {
        let [regular, all] = &mut self.overdue;
        (*regular, *all) = (
            regular.saturating_sub(is_regular.into()),
            all.saturating_sub(1),
        );
        if is_regular {
            self.push(0);
        }
    }

    /// Resets the loss after the path was down, or the peer's router has restarted.
    pub(super) fn forget_loss(&mut self) {
        *self = Self {
            round_trips: self.round_trips,
            ..Self::default()
        };
    }

    /// Resets everything because the path changed.
    pub(super) fn forget(&mut self) {
        *self = Self::default();
    }

    /// Loss in percent, once there are enough probes.
    pub(super) fn loss(&self) -> Option<u8> {
        let share = (self.lost.count_ones() * 100).checked_div(self.seen)?;
        (self.seen >= ENOUGH).then(|| u8::try_from(share).unwrap_or(100))
    }

    /// Whether one of the recent probes was lost, and a later one answered.
    pub(super) const fn has_lost(&self) -> bool {
        self.lost != 0
    }

    /// Whether probes are overdue that the next answer will count as lost.
    pub(super) const fn has_overdue(&self) -> bool {
        self.overdue[0] > 0
    }

    pub(super) fn steady_loss(&self) -> Option<SteadyLoss> {
        let run = self.run.as_ref()?;
        let share = (u64::from(run.lost) * 100).div_ceil(run.probes.into());
        (run.losses >= STEADY && run.lasts >= LASTING).then_some(SteadyLoss {
            percent: u8::try_from(share).unwrap_or(100),
            lasts: run.lasts,
        })
    }

    const fn push(&mut self, lost: u32) {
        self.lost = self.lost << 1 | lost;
        if self.seen < WINDOW {
            self.seen += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::SplitMix64;

    const TENTH: Duration = Duration::from_millis(100);

    #[test]
    fn loss_covers_recent_probes_only() {
        let mut meter = Meter::default();
        (0..8).for_each(|_| meter.overdue(true));
        assert_eq!(meter.loss(), None);
        (0..24).for_each(|_| meter.answered(true, TENTH));
        assert_eq!((meter.loss(), meter.steady_loss()), (Some(25), None));
        (0..8).for_each(|_| meter.answered(true, TENTH));
        assert_eq!(meter.loss(), Some(0));
    }

    #[test]
    fn late_answers_are_no_loss() {
        let mut meter = Meter::default();
        for second in 0..100 {
            (0..3).for_each(|_| meter.overdue(true));
            (0..3).for_each(|_| meter.answered_late(true));
            meter.answered(true, TENTH * 10 * second);
        }
        assert_eq!((meter.loss(), meter.steady_loss()), (Some(0), None));
    }

    #[test]
    fn steady_loss_is_found_keeps_its_age_and_ends() {
        for (seed, percent) in (0..60).zip([6, 12, 30].into_iter().cycle()) {
            let (mut rng, mut meter) = (SplitMix64::new(seed), Meter::default());
            for number in 0..1200 {
                match number < 900 && rng.next_u64() % 100 < percent {
                    true => meter.overdue(false),
                    false => meter.answered(false, TENTH * number),
                }
                if number == 900 {
                    let loss = meter.steady_loss().unwrap();
                    let is_near = u64::from(loss.percent).abs_diff(percent) <= 2 + percent / 5;
                    assert!(is_near && loss.lasts > TENTH * 700, "{seed}: {loss:?}");
                }
            }
            assert_eq!(meter.steady_loss(), None, "{seed}");
        }
    }

    #[test]
    fn round_trip_of_the_network_ignores_delays() {
        let mut trips = RoundTrips::default();
        let ms = Duration::from_millis;
        assert_eq!(trips.shortest(), None);
        [8, 16].into_iter().for_each(|rtt| trips.add(ms(rtt)));
        assert_eq!(
            (trips.smoothed(), trips.shortest()),
            (Some(ms(9)), Some(ms(8)))
        );
        (0..7).for_each(|_| trips.add(ms(20)));
        assert_eq!(trips.shortest(), Some(ms(16)));
        assert_eq!(trips.queued(), None);
        trips.add(ms(20));
        assert!(trips.queued() > Some(ms(11)));
        (0..2000).for_each(|_| trips.add(ms(20)));
        assert_eq!(trips.queued(), None);
    }
}
