//! Extends the supervisor's time limits by the time in which the router waits for a CPU. A router
//! that hangs sleeps or runs, and one that is starved does neither.

use std::time::{Duration, Instant};

/// The current time limit, and the router's total wait when it was set.
#[derive(Debug, Default)]
pub(super) struct Deadline(Option<(Instant, Duration)>);

impl Deadline {
    /// Returns `end`, plus the wait since the first call with it, but at most `longest`.
    pub(super) fn extend(&mut self, end: Instant, longest: Duration, waited: Duration) -> Instant {
        self.0.take_if(|(known, _)| *known != end);
        let (_, before) = *self.0.get_or_insert((end, waited));
        end + waited.saturating_sub(before).min(longest)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn router_gets_its_time_on_a_cpu_and_no_more(
            earlier in 0..1000_u64,
            percent_waiting in 0..=100_u32,
        ) {
            let (limit, longest) = (Duration::from_secs(8), Duration::from_secs(60));
            let (start, earlier) = (Instant::now(), Duration::from_secs(earlier));
            let mut deadline = Deadline::default();
            deadline.extend(start, longest, Duration::ZERO);
            let waited = |time: Duration| time * percent_waiting / 100;
            let mut times = (0..).map(|tenths| Duration::from_millis(100 * tenths));
            let killed = times.find(|time| {
                start + *time >= deadline.extend(start + limit, longest, earlier + waited(*time))
            });
            let killed = killed.unwrap();
            let own_time = killed - waited(killed);
            prop_assert!(own_time >= limit || killed == limit + longest);
            prop_assert!(own_time.as_secs() <= limit.as_secs());
        }
    }
}
