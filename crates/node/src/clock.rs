//! The wall clock, for what has to be compared with other nodes or across restarts.

use std::time::Duration;

/// The wall clock at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Clock {
    unix_ms: u64,
    at: Duration,
}

impl Clock {
    /// It was `unix_ms` milliseconds after 1970 at the monotonic time `at`.
    pub(crate) const fn new(unix_ms: u64, at: Duration) -> Self {
        Self { unix_ms, at }
    }

    /// Milliseconds since 1970 at the monotonic time `now`.
    pub(crate) fn unix_ms(&self, now: Duration) -> u64 {
        let passed = now.saturating_sub(self.at).as_millis();
        let passed = u64::try_from(passed).unwrap_or(u64::MAX);
        self.unix_ms.saturating_add(passed)
    }
}
