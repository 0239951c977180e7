//! Delays sending when many small frames arrive, like the interrupt moderation of a network card.
//!
//! A worker is faster than a pod that sends small packets. Without a delay it would find few frames
//! at a time, and each time cause a wakeup, a send call, and a wakeup at the receiver. At high
//! rates it waits briefly, so that a train has more frames. Low rates and bulk data, which comes in
//! super-frames, are not delayed.

use std::time::{Duration, Instant};

/// Number of frames within [`SPAN`] from which on sending is delayed: 50,000 per second. At this
/// rate the delay is small compared to the queueing time.
const FAST: u32 = 50;
/// Period over which frames are counted.
const SPAN: Duration = Duration::from_millis(1);
/// The delay.
const HOLD: Duration = Duration::from_micros(40);

/// The frame rate of a worker's TAP queue.
#[derive(Debug)]
pub(super) struct Moderation {
    since: Instant,
    frames: u32,
    fast: bool,
}

impl Moderation {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            frames: 0,
            fast: false,
        }
    }

    /// Counts frames that were read until `now`.
    pub(super) fn count(&mut self, frames: u32, now: Instant) {
        self.frames = self.frames.saturating_add(frames);
        let elapsed = now.saturating_duration_since(self.since);
        if elapsed >= SPAN {
            // After a pause, the rate over the whole elapsed time is low.
            self.fast =
                u128::from(self.frames) * SPAN.as_nanos() >= u128::from(FAST) * elapsed.as_nanos();
            self.frames = 0;
            self.since = now;
        }
    }

    /// How long to wait before sending, if at all.
    pub(super) fn hold(&self) -> Option<Duration> {
        self.fast.then_some(HOLD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_high_rates_are_delayed() {
        let start = Instant::now();
        let mut moderation = Moderation::new(start);
        // Three frames every 10 us: 300,000 per second.
        for turn in 1..=100 {
            moderation.count(3, start + Duration::from_micros(10) * turn);
        }
        assert_eq!(moderation.hold(), Some(HOLD));
        // A super-frame every 50 us.
        let start = start + SPAN;
        for turn in 1..=20 {
            moderation.count(1, start + Duration::from_micros(50) * turn);
        }
        assert_eq!(moderation.hold(), None);
    }

    #[test]
    fn a_pause_ends_the_delay() {
        let start = Instant::now();
        let mut moderation = Moderation::new(start);
        moderation.count(FAST, start + SPAN);
        assert!(moderation.hold().is_some());
        moderation.count(FAST, start + SPAN + Duration::from_secs(1));
        assert!(moderation.hold().is_none());
    }
}
