//! Limits rates.

use std::time::Duration;

/// A rate limit with a burst, by the generic cell rate algorithm (ITU-T I.371 §A).
#[derive(Debug, Clone)]
pub(crate) struct Bucket {
    interval: Duration,
    burst: Duration,
    /// The theoretical arrival time.
    due: Duration,
}

impl Bucket {
    /// Allows `rate` events per second, and up to `burst` at once.
    pub(crate) fn new(rate: u32, burst: u32) -> Self {
        let interval = Duration::from_secs(1) / rate.max(1);
        Self {
            interval,
            burst: interval * burst.saturating_sub(1),
            due: Duration::ZERO,
        }
    }

    /// Takes a slot if one is free now.
    pub(crate) fn take(&mut self, now: Duration) -> bool {
        let free = self.free_at() <= now;
        if free {
            self.charge(1, now);
        }
        free
    }

    pub(crate) const fn free_at(&self) -> Duration {
        self.due.saturating_sub(self.burst)
    }

    /// Keeps only the unused slots that became free after this time.
    pub(crate) fn forfeit_before(&mut self, time: Duration) {
        self.due = self.due.max(time + self.burst);
    }

    /// Gives slots back.
    pub(crate) fn refund(&mut self, count: u32) {
        self.due = self.due.saturating_sub(self.interval * count);
    }

    pub(crate) fn charge(&mut self, count: u32, now: Duration) {
        self.due = self.due.max(now) + self.interval * count;
    }
}
