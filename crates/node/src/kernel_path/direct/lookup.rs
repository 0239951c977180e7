//! Decides when a peer is asked for its test endpoint.

use std::time::Duration;

use crate::kernel_path::TestEndpoint;

/// Pause before a silent peer is asked again, and one whose endpoint cannot be probed.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
const SLOW_LOOKUP_INTERVAL: Duration = Duration::from_secs(600);
/// A peer that starts has no endpoint yet, and is asked this often after a shorter pause. Its trial
/// fails unless this node begins its own meanwhile, because probes of other nodes are dropped.
const QUICK_LOOKUPS: u32 = 20;
const QUICK_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct EndpointLookup {
    pub(super) endpoint: Option<TestEndpoint>,
    /// Whether the peer may have restarted since, with another endpoint or other settings.
    pub(super) is_stale: bool,
    asked: Option<Duration>,
    asks: u32,
}

impl EndpointLookup {
    /// When to ask next. `is_usable`: the endpoint can be probed.
    pub(super) fn due(&self, is_usable: bool) -> Option<Duration> {
        let pause = match self.endpoint {
            None if self.asks < QUICK_LOOKUPS => QUICK_LOOKUP_INTERVAL,
            None => LOOKUP_INTERVAL,
            // It offers a route, and so it is about to begin a trial.
            Some(endpoint) if self.is_stale && !endpoint.direct => QUICK_LOOKUP_INTERVAL,
            Some(_) if self.is_stale => LOOKUP_INTERVAL,
            Some(_) if is_usable => return None,
            // Its addresses are about to move into its blocks.
            Some(endpoint) if endpoint.direct && self.asks < QUICK_LOOKUPS => LOOKUP_INTERVAL,
            Some(_) => SLOW_LOOKUP_INTERVAL,
        };
        Some(self.asked.map_or(Duration::ZERO, |asked| asked + pause))
    }

    pub(super) const fn ask(&mut self, now: Duration) {
        (self.asked, self.asks) = (Some(now), self.asks.saturating_add(1));
    }
}
