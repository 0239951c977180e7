//! Notices a firewall that drops containers' queries. The rules count them before and after it.

use std::time::{Duration, Instant};

/// Without further queries, the loss is forgotten after this time.
const REMEMBERED: Duration = Duration::from_secs(600);

/// The counters of one protocol.
#[derive(Debug, Clone, Copy)]
pub(super) struct Queries {
    pub(super) arrived: u64,
    pub(super) admitted: u64,
}

/// Follows the counters of one protocol.
#[derive(Debug, Default)]
pub(super) struct Losses {
    last: Option<Queries>,
    /// The difference that two readings in a row have shown. One alone may count a query that is
    /// between the counters.
    lost: u64,
    since: Option<Instant>,
}

impl Losses {
    /// Takes a reading.
    pub(super) fn record(&mut self, queries: Queries, now: Instant) {
        let difference = |one: Queries| one.arrived.saturating_sub(one.admitted);
        match self.last.replace(queries) {
            Some(last) if last.arrived <= queries.arrived => {
                let lost = difference(last).min(difference(queries));
                if lost > self.lost {
                    (self.lost, self.since) = (lost, Some(now));
                } else if queries.admitted > last.admitted && difference(queries) <= self.lost {
                    self.forget();
                }
            }
            // The counters are those of the last router, or new.
            _ => self.lost = difference(queries),
        }
    }

    /// The firewall has changed.
    pub(super) const fn forget(&mut self) {
        self.since = None;
    }

    /// Whether queries are dropped.
    pub(super) fn is_dropping(&self, now: Instant) -> bool {
        self.since.is_some_and(|since| now < since + REMEMBERED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_lasts_until_queries_pass_again() {
        let (mut losses, now) = (Losses::default(), Instant::now());
        for ([arrived, admitted], is_dropping) in [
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
            losses.record(Queries { arrived, admitted }, now);
            assert_eq!(losses.is_dropping(now), is_dropping, "{losses:?}");
        }
        assert!(!losses.is_dropping(now + REMEMBERED));
    }
}
