//! Limits the rate of probes for the whole node, whatever the number of peers.

use std::time::Duration;

/// Priority of a probe. Each priority has its own rate limit, so low ones cannot delay high ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// Idle links, in turn.
    Idle,
    /// Links with traffic, and path MTU searches.
    Busy,
    /// New or failing links.
    Urgent,
}

/// A rate limit with a burst, by the generic cell rate algorithm (ITU-T I.371 §A).
#[derive(Debug, Clone)]
pub(super) struct Bucket {
    interval: Duration,
    burst: Duration,
    /// The theoretical arrival time.
    due: Duration,
}

impl Bucket {
    /// Allows `rate` probes per second, and up to `burst` at once.
    pub(super) fn new(rate: u32, burst: u32) -> Self {
        let interval = Duration::from_secs(1) / rate.max(1);
        Self {
            interval,
            burst: interval * burst.saturating_sub(1),
            due: Duration::ZERO,
        }
    }

    /// Reserves the next slot and returns its time, which may be now. Slots are given in order.
    pub(super) fn reserve(&mut self, count: u32, now: Duration) -> Duration {
        let at = self.due.saturating_sub(self.burst).max(now);
        self.due = self.due.max(now) + self.interval * count;
        at
    }

    /// Takes a slot if one is free now.
    pub(super) fn take(&mut self, now: Duration) -> bool {
        let free = self.due <= now + self.burst;
        if free {
            self.reserve(1, now);
        }
        free
    }
}

/// The rate limits of all priorities.
#[derive(Debug)]
pub(super) struct Budget {
    idle: Bucket,
    busy: Bucket,
    urgent: Bucket,
}

impl Budget {
    pub(super) fn new(idle_rate: u32, busy_rate: u32, urgent_rate: u32) -> Self {
        Self {
            idle: Bucket::new(idle_rate, idle_rate),
            busy: Bucket::new(busy_rate, busy_rate),
            urgent: Bucket::new(urgent_rate, urgent_rate),
        }
    }

    pub(super) fn of(&mut self, urgency: Urgency) -> &mut Bucket {
        match urgency {
            Urgency::Idle => &mut self.idle,
            Urgency::Busy => &mut self.busy,
            Urgency::Urgent => &mut self.urgent,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_reserved_in_order_at_the_configured_rate() {
        let mut bucket = Bucket::new(10, 3);
        let now = Duration::from_secs(100);
        let places: Vec<_> = (0..6).map(|_| bucket.reserve(1, now) - now).collect();
        assert_eq!(places.map_millis(), [0, 0, 0, 100, 200, 300]);
        // After a pause the burst is available again, and no more than the burst.
        let later = now + Duration::from_secs(60);
        let places: Vec<_> = (0..4).map(|_| bucket.reserve(1, later) - later).collect();
        assert_eq!(places.map_millis(), [0, 0, 0, 100]);
    }

    #[test]
    fn take_fails_without_a_free_slot() {
        let mut bucket = Bucket::new(10, 2);
        let ms = Duration::from_millis;
        let taken: Vec<_> = [0, 0, 0, 50, 100, 150, 200]
            .map(|at| bucket.take(ms(at)))
            .into();
        assert_eq!(taken, [true, true, false, false, true, false, true]);
    }

    trait MapMillis {
        fn map_millis(&self) -> Vec<u128>;
    }

    impl MapMillis for Vec<Duration> {
        fn map_millis(&self) -> Vec<u128> {
            self.iter().map(Duration::as_millis).collect()
        }
    }
}
