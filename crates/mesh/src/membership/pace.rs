//! Limits how often a node publishes its entry.
//!
//! Each version goes to all nodes, so the total traffic grows with the square of their number. A
//! node whose neighbours change constantly, as in a network that is forming, therefore publishes
//! less often the more nodes there are. Changes that affect reachability are not delayed.

use std::time::Duration;

/// Versions that may be published early, and the minimum interval between them as a fraction of the
/// regular one. A new node finds its neighbours one after the other within a moment.
const BURST: u32 = 2;
const APART: u32 = 5;

/// The generic cell rate algorithm (ITU-T I.371 §A), and the time of the last version.
#[derive(Debug)]
pub(crate) struct Pace {
    written: Duration,
    /// The theoretical arrival time.
    due: Duration,
}

impl Pace {
    pub(crate) const fn new(now: Duration) -> Self {
        Self {
            written: now,
            due: now,
        }
    }

    /// The earliest time for an urgent version: `least` after the last one.
    pub(crate) fn soon(&self, least: Duration) -> Duration {
        self.written + least
    }

    /// The earliest time for a regular version. On average there is one per `interval`.
    pub(crate) fn in_turn(&self, least: Duration, interval: Duration) -> Duration {
        let early = interval * (BURST - 1);
        let least = least.max(interval / APART);
        self.soon(least).max(self.due.saturating_sub(early))
    }

    /// Records that a version was published.
    pub(crate) fn written(&mut self, interval: Duration, now: Duration) {
        self.written = now;
        self.due = self.due.max(now) + interval;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_followed_by_one_version_per_interval() {
        let (least, interval) = (Duration::from_secs(1), Duration::from_secs(10));
        let mut now = Duration::from_secs(100);
        let mut pace = Pace::new(Duration::ZERO);
        let mut times = Vec::new();
        for _ in 0..8 {
            now = now.max(pace.in_turn(least, interval));
            times.push(now.as_secs());
            pace.written(interval, now);
        }
        assert_eq!(times, [100, 102, 110, 120, 130, 140, 150, 160]);
        assert_eq!(
            pace.soon(least),
            now + least,
            "urgent versions are not delayed"
        );
        // After a pause the burst is available again, and no more than the burst.
        now += Duration::from_secs(1000);
        let times = [(); 5].map(|()| {
            now = now.max(pace.in_turn(least, interval));
            pace.written(interval, now);
            now.as_secs()
        });
        assert_eq!(times, [1160, 1162, 1170, 1180, 1190]);
    }

    #[test]
    fn a_small_network_uses_the_minimum_interval() {
        let span = Duration::from_secs(1);
        let mut pace = Pace::new(Duration::ZERO);
        for second in 1..20 {
            let now = Duration::from_secs(second);
            assert_eq!(pace.in_turn(span, span), now);
            pace.written(span, now);
        }
    }
}
