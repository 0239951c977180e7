//! Leaves the tunnel to the kernel if the health checks lose packets on the shortcut.
//!
//! A check sends a ping and then TCP. The ping takes the kernel's path, and has the program record
//! the headers for TCP. A repeated segment passes as soon as that recording has expired. So a fault
//! shows as TCP that needs repeats again and again, while pings need none.
//! The tunnel then stops for a trial, and fails the trial if that peer's TCP passes meanwhile. A
//! pause needs several failed trials, because an outage can begin between ping and TCP.

use std::collections::HashSet;
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::Instant;
use wire::PeerId;

/// Segments that are lost in a row. A fault loses seven in the second that a recording lasts.
const MAX_LOST: usize = 6;
/// Seven turns of the health checks of a link in use, in which a peer with the same card stops its own tunnel.
pub const TUNNEL_TRIAL: Duration = Duration::from_secs(21);
/// Failed trials that are further apart count together only if one peer has both in a row.
const MAX_TRIAL_GAP: Duration = Duration::from_secs(600);
/// Failed trials that pause a tunnel although it works in between.
const MAX_TRIALS: u32 = 5;
/// The first pause. Each later one is longer, because an attempt costs pods some seconds.
const FIRST_PAUSE: Duration = Duration::from_secs(600);
const GROWTH: u32 = 8;
const MAX_PAUSE: Duration = Duration::from_secs(30 * 24 * 3600);
/// A pause that has ended this long ago does not lengthen the next one.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);
/// The size of [`Fallback::unrelated`] at which it starts anew.
const MAX_UNRELATED: usize = 8192;

/// A peer's pods in one range. Its firewall may treat the other family differently.
pub(super) type Target = (PeerId, IpNet);

#[derive(Debug, Default)]
pub(super) struct Fallback {
    lost: usize,
    /// The peer of the last trial, and its end.
    trial: Option<(Target, Instant)>,
    /// The peers whose TCP has not passed since a trial began.
    unrelated: HashSet<Target>,
    last_failure: Option<FailedTrial>,
    /// The end and the length of the last pause.
    pause: Option<(Instant, Duration)>,
}

/// A trial in which TCP has passed without the tunnel.
#[derive(Debug, Clone, Copy)]
struct FailedTrial {
    /// The trial's peer, until its TCP passes with the tunnel.
    peer: Option<Target>,
    /// The length of its series of failed trials. A gap of [`MAX_TRIAL_GAP`] ends a series.
    count: u32,
    at: Instant,
}

impl Fallback {
    /// Counts the lost segments of a check whose pings have passed at once, with or without the
    /// tunnel. Returns whether the tunnel has to stop.
    pub(super) fn checked(
        &mut self,
        peer: Target,
        (lost, is_used): (usize, bool),
        now: Instant,
    ) -> bool {
        if lost == 0 {
            self.lost = 0;
            let is_on_trial = self.trial.is_some_and(|(of, end)| of == peer && now < end);
            let has_recovered = self.unrelated.remove(&peer);
            if is_used && let Some(failure) = &mut self.last_failure {
                failure.peer.take_if(|of| *of == peer);
            }
            if is_on_trial && has_recovered {
                self.count_failure(peer, now);
            }
        } else if is_used && !self.unrelated.contains(&peer) {
            self.lost += lost;
        }
        let begins = self.lost >= MAX_LOST;
        if begins {
            if self.unrelated.len() >= MAX_UNRELATED {
                self.unrelated.clear();
            }
            self.unrelated.insert(peer);
            (self.lost, self.trial) = (0, Some((peer, now + TUNNEL_TRIAL)));
        }
        begins
    }

    /// Counts a failed trial, and pauses the tunnel if it is to blame.
    fn count_failure(&mut self, peer: Target, now: Instant) {
        let last = self.last_failure;
        let recent = last.filter(|last| now < last.at + MAX_TRIAL_GAP);
        // In a large cluster, two checks of one peer can be an hour apart.
        let is_in_a_row = last.is_some_and(|last| last.peer == Some(peer))
            || recent.is_some_and(|last| last.peer.is_some());
        let count = recent.map_or(0, |last| last.count) + 1;
        self.last_failure = Some(FailedTrial {
            peer: Some(peer),
            count,
            at: now,
        });
        if is_in_a_row || count >= MAX_TRIALS {
            self.trial = None;
            self.begin_pause(now);
        }
    }

    fn begin_pause(&mut self, now: Instant) {
        let last = self.pause.filter(|(end, _)| now < *end + FORGOTTEN_AFTER);
        let length = last.map_or(FIRST_PAUSE, |(_, last)| MAX_PAUSE.min(last * GROWTH));
        tracing::warn!(
            reason = "TCP passes only without it",
            ?length,
            "shortcut's tunnel paused"
        );
        self.pause = Some((now + length, length));
    }

    /// Why the tunnel has stopped, if it has.
    pub(super) fn reason(&self, now: Instant) -> Option<String> {
        if self.trial.is_some_and(|(_, end)| now < end) {
            return Some("paused for a trial, because a health check has lost TCP".to_owned());
        }
        let (_, length) = self.pause.filter(|(end, _)| now < *end)?;
        let length = humantime::format_duration(length);
        Some(format!(
            "paused for {length}, because health checks passed only without it"
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    const V4: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
    const V6: IpNet = IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0);
    const PEER: Target = (PeerId([1; 8]), V6);
    const OTHER: Target = (PeerId([2; 8]), V6);

    #[test]
    fn only_losses_in_a_row_begin_a_trial() {
        let (mut fallback, now) = (Fallback::default(), Instant::now());
        assert!(!fallback.checked(PEER, (16, false), now));
        for lost in [3, 2, 0, 5, 0, 1, 1, 1, 1, 1] {
            assert!(!fallback.checked(PEER, (lost, true), now));
        }
        assert_eq!(fallback.reason(now), None);
        assert!(fallback.checked(PEER, (1, true), now));
        assert!(fallback.reason(now).is_some());
    }

    #[test]
    fn peer_that_also_fails_without_the_tunnel_costs_one_trial() {
        let (mut fallback, start) = (Fallback::default(), Instant::now());
        assert!(fallback.checked(PEER, (16, true), start));
        fallback.checked(PEER, (16, false), start);
        fallback.checked(OTHER, (0, false), start);
        fallback.checked((PEER.0, V4), (0, false), start);
        let now = start + TUNNEL_TRIAL;
        assert!(!fallback.checked(PEER, (16, true), now));
        fallback.checked(PEER, (0, true), now);
        assert_eq!(fallback.reason(now), None);
        assert!(fallback.checked(PEER, (16, true), now));
    }

    /// A check loses TCP, and the next one passes in the trial. Returns the end of the trial.
    fn fail_trial(fallback: &mut Fallback, peer: Target, now: Instant) -> Instant {
        assert!(fallback.checked(peer, (MAX_LOST, true), now));
        fallback.checked(peer, (0, false), now);
        now + TUNNEL_TRIAL
    }

    proptest! {
        /// A peer may leave after its outage, or be checked only much later.
        #[test]
        fn rare_outages_never_pause_the_tunnel(outages in vec((0..3600u64, any::<bool>()), 1..20)) {
            let (mut fallback, mut now) = (Fallback::default(), Instant::now());
            let mut peers = [PEER, OTHER];
            for (secs, is_checked_again) in outages {
                now = fail_trial(&mut fallback, peers[0], now);
                prop_assert_eq!(fallback.reason(now), None);
                if is_checked_again {
                    fallback.checked(peers[0], (0, true), now);
                } else {
                    peers.reverse();
                }
                now += MAX_TRIAL_GAP + Duration::from_secs(secs);
            }
        }

        #[test]
        fn second_failure_in_a_row_pauses_the_tunnel(
            (second, secs) in prop_oneof![(Just(PEER), 0..36_000u64), (Just(OTHER), 0..570u64)],
        ) {
            let mut fallback = Fallback::default();
            let end = fail_trial(&mut fallback, PEER, Instant::now());
            let end = fail_trial(&mut fallback, second, end + Duration::from_secs(secs));
            prop_assert!(fallback.reason(end).is_some());
        }

        #[test]
        fn tunnel_that_works_between_trials_is_paused_only_after_many(
            trials in vec((select(&[PEER, OTHER]), 0..570u64, 1..8), MAX_TRIALS as usize),
            lost in MAX_LOST..=16,
        ) {
            let (mut fallback, mut now) = (Fallback::default(), Instant::now());
            for (number, (peer, secs, passes)) in (1..).zip(trials) {
                prop_assert!(fallback.checked(peer, (lost, true), now));
                for _ in 0..passes {
                    fallback.checked(peer, (0, false), now);
                }
                let end = now + TUNNEL_TRIAL;
                prop_assert_eq!(fallback.reason(end).is_some(), number == MAX_TRIALS);
                fallback.checked(peer, (0, true), end);
                now = end + Duration::from_secs(secs);
            }
        }
    }

    #[test]
    fn each_pause_is_longer_unless_the_tunnel_has_worked_since() {
        let mut fallback = Fallback::default();
        let mut now = fail_trial(&mut fallback, PEER, Instant::now());
        // Its path may differ.
        fallback.checked(OTHER, (0, true), now);
        let minutes = |minutes: u64| Duration::from_secs(60 * minutes);
        for (worked, paused) in [(0, 10), (0, 80), (59, 640), (0, 5120), (60, 10)] {
            now += minutes(worked);
            fail_trial(&mut fallback, PEER, now);
            now += minutes(paused);
            assert!(fallback.reason(now - minutes(1)).is_some());
            assert_eq!(fallback.reason(now), None);
        }
    }
}
