//! The timers on which two modules must agree. `control::timing` has those of status.
//!
//! The tests say how they depend on each other, with up to [`mesh::MAX_PEERS`] peers.

use std::time::Duration;

use mesh::links::LinkTiming;

/// Interval at which the node and the kernel paths follow the host and the traffic.
pub const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of that tick while nothing happens, and of the health checks of idle links.
pub const IDLE_TICK_INTERVAL: Duration = Duration::from_secs(15);
/// How long the keys of the last router stand in for new ones. Links with traffic renew them at once.
pub const INHERITED_KEY_TIMEOUT: Duration = Duration::from_secs(30);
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

/// How long the links of the last router stand in for new ones: until a router with a backlog has
/// probed them all.
pub fn inherited_link_timeout(links: usize) -> Duration {
    let links = u32::try_from(links).unwrap_or(u32::MAX);
    INHERITED_KEY_TIMEOUT + LinkTiming::BACKLOG_PROBE_SPACING * links
}

/// Interval at which the links learn of their traffic.
pub fn traffic_report_interval(links: usize) -> Duration {
    TICK_INTERVAL.max(pace(links) * 2)
}

/// Shortest interval between readings of the VXLAN devices' counters. Each waits for a tick.
pub(crate) fn counter_interval(pace: Duration) -> Duration {
    pace * 5
}

/// Longest time until the links learn of a frame on the kernel path. The first report after the
/// reading may come before its result.
pub fn counting_delay(links: usize) -> Duration {
    counter_interval(pace(links)) + traffic_report_interval(links) * 2 + TICK_INTERVAL * 2
}

/// Shortest interval between reports of the sessions in use. Each waits for a tick.
pub fn session_report_interval(peers: usize) -> Duration {
    (pace(peers) * 8).min(Duration::from_millis(2500))
}

#[cfg(test)]
mod tests {
    use mesh::MAX_PEERS;
    use mesh::noise::SessionTiming;

    use super::*;

    #[track_caller]
    fn assert_at_each_size(holds: impl Fn(usize) -> bool) {
        assert_eq!((1..=MAX_PEERS).find(|size| !holds(*size)), None);
    }

    #[test]
    fn arriving_frames_hold_a_link_until_the_next_report() {
        assert_at_each_size(|links| {
            traffic_report_interval(links) < LinkTiming::rx_hold_time(links)
        });
    }

    #[test]
    fn a_link_stays_busy_until_the_next_report() {
        assert_at_each_size(|nodes| {
            // The kernel's counters are read at a tick, and wait for the next report.
            let reading = counter_interval(pace(nodes))
                .as_millis()
                .next_multiple_of(TICK_INTERVAL.as_millis());
            let interval = reading.next_multiple_of(traffic_report_interval(nodes).as_millis());
            interval <= LinkTiming::busy_hold_time(nodes).as_millis()
        });
    }

    #[test]
    fn a_frame_of_a_check_is_counted_while_its_note_lasts() {
        assert_at_each_size(|nodes| {
            let reading = counter_interval(pace(nodes)) + TICK_INTERVAL;
            reading + traffic_report_interval(nodes) < counting_delay(nodes)
        });
    }

    #[test]
    fn a_trial_outlasts_the_start_of_a_slow_link() {
        assert!(link_lag(Duration::from_millis(2500)) <= TRIAL_PERIOD);
    }

    #[test]
    fn a_session_counts_as_heard_until_the_next_report() {
        assert_at_each_size(|peers| {
            session_report_interval(peers) + TICK_INTERVAL < SessionTiming::RX_HOLD_TIME
        });
    }
}
