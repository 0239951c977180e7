//! The timers on which two modules must agree. `control::timing` has those of status.
//!
//! The tests say how they depend on each other, and up to which size or delay that holds. Several
//! of those sizes are below [`mesh::MAX_PEERS`].

use std::time::Duration;

/// Interval at which the node and the kernel paths follow the host and the traffic.
pub const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the links and keys of the last router stand in for new ones.
pub const INHERITED_LINK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long its clear-text agreements last. Then those links encrypt.
pub const INHERITED_AGREEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a probe waits for a session. Then the links have sent a new one.
pub const DEFERRED_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for an updated router to regain the links of the one that it replaces. After a reload, the
/// router only has to start in this time.
pub const TRIAL_PERIOD: Duration = Duration::from_secs(20);
/// How long a kernel path outlasts a link that would not start it. A link is encrypted or relayed
/// for a moment when a router is busy or starts.
pub(crate) const LINK_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The pause between two passes over the state of all peers, which gathers their changes. So such
/// passes take the same share of a CPU in a cluster of any size. Small clusters need no pause.
pub fn pace(peers: usize) -> Duration {
    Duration::from_micros(300 * peers.saturating_sub(64) as u64)
}

/// How much longer a link needs after a router's start than on a network without delay. The mesh
/// connection, the session and the probes take eight round trips.
pub fn link_lag(round_trip: Duration) -> Duration {
    round_trip * 8
}

/// Interval at which the links learn of their traffic.
pub fn traffic_report_interval(links: usize) -> Duration {
    TICK_INTERVAL.max(pace(links) * 2)
}

/// Shortest interval between readings of the VXLAN devices' counters. Each waits for a tick.
pub(crate) fn counter_interval(pace: Duration) -> Duration {
    pace * 5
}

/// Shortest interval between reports of the sessions in use. Each waits for a tick.
pub fn session_report_interval(peers: usize) -> Duration {
    (pace(peers) * 2).min(Duration::from_millis(2500))
}

#[cfg(test)]
mod tests {
    use mesh::MAX_PEERS;
    use mesh::links::LinkTiming;
    use mesh::noise::SessionTiming;

    use super::*;

    #[track_caller]
    fn assert_up_to(size: usize, holds: impl Fn(usize) -> bool) {
        assert_eq!((1..=size).find(|size| !holds(*size)), None);
    }

    #[test]
    fn arriving_frames_hold_a_link_until_the_next_report() {
        assert_up_to(4230, |links| {
            traffic_report_interval(links) < LinkTiming::RX_HOLD_TIME
        });
    }

    #[test]
    fn a_link_stays_busy_until_the_next_report() {
        assert_up_to(2064, |nodes| {
            let interval = traffic_report_interval(nodes).max(counter_interval(pace(nodes)));
            interval <= LinkTiming::BUSY_HOLD_TIME
        });
    }

    /// A VXLAN path adds the spread to its grace period.
    #[test]
    fn a_direct_route_outlasts_the_wait_for_a_first_probe() {
        assert_up_to(1032, |links| {
            LinkTiming::greeting_spread(links) <= LINK_GRACE_PERIOD
        });
    }

    #[test]
    fn inherited_links_last_until_their_first_probe() {
        let usual = Duration::from_secs(1) / LinkTiming::default().urgent_rate;
        for (links, spacing) in [(6000, usual), (300, LinkTiming::BACKLOG_PROBE_SPACING)] {
            assert!(spacing * links <= INHERITED_LINK_TIMEOUT, "{links} links");
        }
    }

    #[test]
    fn a_trial_outlasts_the_start_of_a_slow_link() {
        assert!(link_lag(Duration::from_millis(2500)) <= TRIAL_PERIOD);
    }

    #[test]
    fn a_session_counts_as_heard_until_the_next_report() {
        assert_up_to(MAX_PEERS, |peers| {
            session_report_interval(peers) + TICK_INTERVAL < SessionTiming::RX_HOLD_TIME
        });
    }
}
