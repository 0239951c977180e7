//! Notices a firewall that drops containers' queries. The rules count them before and after it.

use std::time::{Duration, Instant};

/// Without further queries, the loss is forgotten after this time.
const REMEMBERED: Duration = Duration::from_secs(600);

/// The numbers of queries that have arrived at the host's firewall, and that it has admitted.
pub(super) type Queries = [u64; 2];

/// Follows the two counters.
#[derive(Debug, Default)]
pub(super) struct Losses {
    last: Option<Queries>,
    /// The difference that two readings in a row have shown. One alone may count a query that is
    /// between the counters.
    lost: u64,
    since: Option<Instant>,
}

impl Losses {
    /// Takes a reading. Returns whether queries are dropped.
    pub(super) fn record(&mut self, queries: Queries, now: Instant) -> bool {
        let difference = |[arrived, admitted]: Queries| arrived.saturating_sub(admitted);
        match self.last.replace(queries) {
            Some(last) if last[0] <= queries[0] => {
                let lost = difference(last).min(difference(queries));
                if lost > self.lost {
                    (self.lost, self.since) = (lost, Some(now));
                } else if queries[1] > last[1] && difference(queries) <= self.lost {
                    self.since = None;
                }
            }
            // The counters are those of the last router, or new.
            _ => self.lost = difference(queries),
        }
        self.since.is_some_and(|since| now < since + REMEMBERED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_lasts_until_queries_pass_again() {
        let (mut losses, now) = (Losses::default(), Instant::now());
        for (queries, is_dropping) in [
            ([9, 2], false),
            ([20, 12], false),
            ([30, 23], false),
            ([32, 23], false),
            ([32, 23], true),
            ([32, 23], true),
            ([34, 25], false),
            ([2, 0], false),
            ([4, 0], false),
            ([4, 0], true),
        ] {
            assert_eq!(losses.record(queries, now), is_dropping, "{queries:?}");
        }
        assert!(!losses.record([4, 0], now + REMEMBERED));
    }
}
