//! Measures the round trip of handshakes.
//!
//! Each initiation replaces the last one at both ends, so a late answer gives no session. But it
//! tells how long the current initiation has to wait.

use std::collections::VecDeque;
use std::time::Duration;

/// Unanswered initiations that are remembered.
const REMEMBERED: usize = 16;
/// A late answer is not authenticated, so it delays an initiation by at most this.
const LONGEST: Duration = Duration::from_secs(7);
/// Initiations without any answer after which the round trip is measured again.
const TRUSTED: usize = 3;

/// The recent initiations to a peer.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    /// Index and time of those since the last answered one, the latest first.
    unanswered: VecDeque<(u32, Duration)>,
    /// Initiations since an answer has arrived.
    silent: usize,
    rtt: Duration,
}

impl Attempts {
    pub(super) fn sent(&mut self, index: u32, now: Duration) {
        self.unanswered.truncate(REMEMBERED - 1);
        self.unanswered.push_front((index, now));
        self.silent = self.silent.saturating_add(1);
    }

    /// Records an answer. Returns false if it belongs to no recent initiation.
    pub(super) fn answered(&mut self, index: u32, now: Duration) -> bool {
        let Some(at) = self.unanswered.iter().position(|(sent, _)| *sent == index) else {
            return false;
        };
        (self.rtt, self.silent) = (now.saturating_sub(self.unanswered[at].1), 0);
        self.unanswered.truncate(at);
        true
    }

    /// Until when the answer to the last initiation may be on its way.
    pub(super) fn awaited_until(&self) -> Duration {
        let last = self.unanswered.front().filter(|_| self.silent <= TRUSTED);
        last.map_or(Duration::ZERO, |(_, sent)| *sent + self.timeout())
    }

    /// How long the peer's reaction to a message may take.
    pub(super) fn timeout(&self) -> Duration {
        (self.rtt * 3 / 2).min(LONGEST)
    }
}
