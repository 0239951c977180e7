//! Notices that the router waits for a processor again and again.

use std::collections::VecDeque;
use std::time::Duration;

/// A shorter delay does no harm.
const LATE: Duration = Duration::from_millis(500);
/// The router is busy after this many delays within this time. One may be a paused machine.
const OFTEN: usize = 3;
const RECENT: Duration = Duration::from_secs(20);

/// The last delays, each with the time of its end.
#[derive(Debug, Default)]
pub(super) struct Lateness(VecDeque<(Duration, Duration)>);

impl Lateness {
    /// A timer was handled this late.
    pub(super) fn note(&mut self, delay: Duration, now: Duration) {
        if delay >= LATE {
            self.0.push_front((delay, now));
            self.0.truncate(OFTEN);
        }
    }

    /// The longest of the last delays, if the router is busy.
    pub(super) fn longest(&self, now: Duration) -> Option<Duration> {
        let (_, first) = self.0.get(OFTEN - 1)?;
        let delays = self.0.iter().map(|(delay, _)| *delay);
        delays.max().filter(|_| now < *first + RECENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_delays_count() {
        let (mut lateness, secs) = (Lateness::default(), Duration::from_secs);
        for (at, delay, is_busy) in [
            (9, 9, false),
            (10, 0, false),
            (12, 1, false),
            (14, 1, true),
            (29, 0, false),
        ] {
            lateness.note(secs(delay), secs(at));
            assert_eq!(
                lateness.longest(secs(at)),
                is_busy.then_some(secs(9)),
                "{at}"
            );
        }
    }
}
