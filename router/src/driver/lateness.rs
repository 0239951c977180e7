//! Notices that the router waits for a CPU again and again.

use std::collections::VecDeque;
use std::time::Duration;

use mesh::Slowdown;

/// A router with shorter delays is not shown as busy.
const BUSY_DELAY: Duration = Duration::from_millis(500);
/// A delay counts if it has occurred this often within [`DELAY_MEMORY`]. One may be a paused machine.
const MIN_DELAYS: usize = 3;
/// Longer than the tick of a node at rest, so that one late tick counts with the next.
const DELAY_MEMORY: Duration = Duration::from_secs(20);
/// Most delays that are kept. A new one replaces the shortest.
const MAX_DELAYS: usize = 16;

/// The recent delays, longest first, each with the time of its end.
#[derive(Debug, Default)]
pub(super) struct Lateness(VecDeque<(Duration, Duration)>);

impl Lateness {
    /// A timer was handled this late.
    pub(super) fn note(&mut self, delay: Duration, now: Duration) {
        self.0.retain(|(_, at)| now < *at + DELAY_MEMORY);
        if Slowdown::for_delay(delay) > Slowdown::NONE {
            let place = self.0.partition_point(|(other, _)| *other > delay);
            self.0.insert(place, (delay, now));
            self.0.truncate(MAX_DELAYS);
        }
    }

    /// The longest of the recent delays, if the router is busy.
    pub(super) fn longest(&self, now: Duration) -> Option<Duration> {
        let is_busy = self.repeated(now) >= BUSY_DELAY;
        self.recent(now).next().filter(|_| is_busy)
    }

    /// How much longer the node has to wait for its peers.
    pub(super) fn slowdown(&self, now: Duration) -> Slowdown {
        Slowdown::for_delay(self.repeated(now))
    }

    /// Whether a delay is recent enough to count with later ones.
    pub(super) fn has_recent(&self, now: Duration) -> bool {
        self.recent(now).next().is_some()
    }

    fn repeated(&self, now: Duration) -> Duration {
        self.recent(now).nth(MIN_DELAYS - 1).unwrap_or_default()
    }

    fn recent(&self, now: Duration) -> impl Iterator<Item = Duration> {
        let recent = self
            .0
            .iter()
            .filter(move |(_, at)| now < *at + DELAY_MEMORY);
        recent.map(|(delay, _)| *delay)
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
            assert_eq!(
                lateness.slowdown(secs(at)) > Slowdown::NONE,
                is_busy,
                "{at}"
            );
        }
    }

    #[test]
    fn short_delays_slow_the_node_before_it_is_shown_as_busy() {
        let (mut lateness, ms) = (Lateness::default(), Duration::from_millis);
        for at in 0..100 {
            lateness.note(ms(250), ms(100 * at));
        }
        assert_eq!(lateness.longest(ms(10_000)), None);
        assert_eq!(lateness.slowdown(ms(10_000)), Slowdown::for_delay(ms(250)));
        assert_eq!(lateness.slowdown(ms(10_000) + DELAY_MEMORY), Slowdown::NONE);
    }
}
