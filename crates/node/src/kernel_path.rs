//! Decides which peers the kernel reaches without the router.
//!
//! There are two kernel paths: the [`vxlan`] device, and [`direct`] routes. Each has the same parts:
//!
//! | module | decides |
//! | --- | --- |
//! | `eligibility` | whether the settings and a peer's link allow a path |
//! | `path` | whether the path to one peer is used, by probes that `schedule` times |
//! | `controller` | when the caller reads its inputs, changes the kernel and sends probes |
//!
//! The controllers are no part of [`Node`](crate::Node). Each has its own task, because a slow
//! nftables commit must not stop the links.

pub mod direct;
mod endpoint;
pub mod offer;
mod reason;
mod schedule;
pub mod vxlan;

use std::net::SocketAddr;
use std::time::Duration;

use wire::{Link, NextHop, PeerName};

pub use endpoint::{Counterparts, TestEndpoint};
pub use reason::{Fault, Mismatch, Reason};

/// One of this many ticks is a *refresh*, which also does the expensive checks.
const TICKS_PER_REFRESH: u32 = 5;
/// Paths of the last run end if the mesh does not know their peer after this time.
const ADOPTED_PATH_TIMEOUT: Duration = Duration::from_secs(600);
/// First and longest pause before a path is tried again on which pods' packets were lost.
const MIN_HOLD_DOWN: Duration = Duration::from_secs(30);
const MAX_HOLD_DOWN: Duration = Duration::from_secs(600);
/// Losses count against a kernel path that is this old. Before, they may be those of the last path.
const HEALTH_CHECK_LAG: Duration = Duration::from_secs(5);

fn is_encrypted(link: &Link) -> bool {
    !link.protection.allows_clear(link.endpoint.ip())
}

/// The pauses of a path that fails again and again.
#[derive(Debug, Default)]
struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Returns the pause after a failure of a path that was in use for this time.
    fn next(&mut self, used_for: Duration) -> Duration {
        let before = if used_for < MAX_HOLD_DOWN {
            self.failures
        } else {
            0
        };
        self.failures = (before + 1).min(10);
        (MIN_HOLD_DOWN * (1 << before)).min(MAX_HOLD_DOWN)
    }

    /// The path was not the cause. Returns a pause that lasts until the checks report again.
    const fn reset(&mut self) -> Duration {
        self.failures = 0;
        HEALTH_CHECK_LAG
    }
}

/// A path to a peer, for status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelPathView {
    /// The peer's name.
    pub name: PeerName,
    /// The next hop that pods' packets take. `None`: the router.
    pub hop: Option<NextHop>,
    /// Where they go, if the next hop is the peer's VXLAN device.
    pub address: Option<SocketAddr>,
    /// Why not a better one.
    pub reason: Option<Reason>,
    /// Time since the last change of the next hop.
    pub since: Duration,
    /// Round-trip time of the probes.
    pub rtt: Option<Duration>,
}

impl KernelPathView {
    /// Returns the reason as a sentence.
    pub fn explain(&self) -> Option<String> {
        Some(self.reason.as_ref()?.describe(&self.name))
    }

    /// Whether a failed health check has sent its packets by this next hop, or by the router in its
    /// place.
    pub fn was_checked(&self, hop: NextHop) -> bool {
        self.hop.is_none_or(|used| used == hop) && self.since >= HEALTH_CHECK_LAG
    }
}
