//! Decides when a peer is asked for its test endpoint.

use std::time::Duration;

use crate::kernel_path::Ready;

/// Pause before a silent peer is asked again, and one whose endpoint cannot be probed.
const ASK: Duration = Duration::from_secs(5);
const ASK_AGAIN: Duration = Duration::from_secs(600);
/// A peer that starts has no endpoint yet, and is asked this often after a shorter pause. Its trial
/// fails unless this node begins its own meanwhile, because probes of other nodes are dropped.
const FIRST_ASKS: u32 = 20;
const ASK_SOON: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Lookup {
    pub(super) endpoint: Option<Ready>,
    /// Whether the peer may have restarted since, with another endpoint or other settings.
    pub(super) is_stale: bool,
    asked: Option<Duration>,
    asks: u32,
}

impl Lookup {
    /// When to ask next. `is_usable`: the endpoint can be probed.
    pub(super) fn due(&self, is_usable: bool) -> Option<Duration> {
        let pause = match self.endpoint {
            None if self.asks < FIRST_ASKS => ASK_SOON,
            None => ASK,
            // It offers a route, and so it is about to begin a trial.
            Some(endpoint) if self.is_stale && !endpoint.direct => ASK_SOON,
            Some(_) if self.is_stale => ASK,
            Some(_) if is_usable => return None,
            // Its addresses are about to move into its blocks.
            Some(endpoint) if endpoint.direct && self.asks < FIRST_ASKS => ASK,
            Some(_) => ASK_AGAIN,
        };
        Some(self.asked.map_or(Duration::ZERO, |asked| asked + pause))
    }

    pub(super) const fn ask(&mut self, now: Duration) {
        (self.asked, self.asks) = (Some(now), self.asks.saturating_add(1));
    }
}
