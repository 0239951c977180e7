//! Back-off between dials.

use std::time::Duration;

use super::config::Timing;
use crate::rng::SplitMix64;

/// Grows by an eighth with each failure, from [`Timing::retry`] up to a ceiling. So it prolongs an
/// outage by about that share. A jitter of 50 % keeps nodes that lost a peer together from dialling
/// it together.
#[derive(Debug, Clone, Default)]
pub struct Backoff {
    failures: u32,
}

impl Backoff {
    /// The delay after another failure.
    pub fn next(&mut self, timing: &Timing, ceiling: Duration, rng: &mut SplitMix64) -> Duration {
        let mut wait = timing.retry;
        for _ in 0..self.failures {
            wait = wait * 9 / 8;
            if wait >= ceiling {
                break;
            }
        }
        self.failures = self.failures.saturating_add(1);
        rng.around(wait.min(ceiling))
    }

    /// Failures since the last success.
    pub const fn failures(&self) -> u32 {
        self.failures
    }

    /// Returns to the shortest delay.
    pub const fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grows_by_an_eighth_up_to_the_ceiling() {
        let timing = Timing::default();
        let mut rng = SplitMix64::new(7);
        let mut backoff = Backoff::default();
        let mut expected = timing.retry;
        for _ in 0..40 {
            let wait = backoff.next(&timing, timing.retry_max, &mut rng);
            assert!(
                wait >= expected / 2 && wait <= expected * 3 / 2,
                "{wait:?} of {expected:?}"
            );
            expected = (expected * 9 / 8).min(timing.retry_max);
        }
        assert_eq!(backoff.failures(), 40);
        backoff.reset();
        assert!(backoff.next(&timing, timing.retry_max, &mut rng) <= timing.retry * 3 / 2);
    }
}
