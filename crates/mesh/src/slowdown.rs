//! Lengthens the timeouts of a node that is late itself, so that it does not blame its peers.
//!
//! This is the local health multiplier of Lifeguard (Dadgar, Phillips and Currey, 2018). It follows
//! from the node's measured delay instead of lost probes, so a real fault does not raise it.

use std::time::Duration;

/// A shorter delay does no harm: it is a third of the shortest wait for an answer.
const MIN_DELAY: Duration = Duration::from_millis(100);
/// The delay that adds one to the factor. A probe and its answer pass the scheduler six times.
const DELAY_STEP: Duration = Duration::from_millis(50);
/// Lifeguard's limit.
const MAX_FACTOR: u32 = 9;

/// The factor for the waits for peers, and for the intervals of probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slowdown(u32);

impl Default for Slowdown {
    fn default() -> Self {
        Self::NONE
    }
}

impl Slowdown {
    /// The node is on time.
    pub const NONE: Self = Self(1);

    /// Returns the slowdown of a node that handles its timers this late.
    pub fn for_delay(delay: Duration) -> Self {
        if delay < MIN_DELAY {
            return Self::NONE;
        }
        let steps = u32::try_from(delay.as_millis() / DELAY_STEP.as_millis());
        Self(steps.map_or(MAX_FACTOR, |steps| steps.min(MAX_FACTOR - 1) + 1))
    }

    /// Multiplies a time by the factor.
    pub fn scale(self, time: Duration) -> Duration {
        time * self.0
    }

    /// The factor, from 1.
    pub const fn factor(self) -> u32 {
        self.0
    }
}
