//! Leaves the tunnel to the kernel if the health checks lose packets on the shortcut.
//!
//! A check sends a ping and then TCP. The ping takes the kernel's path, and has the program record
//! the headers for TCP. A repeated segment passes as soon as that recording has expired. So a fault
//! shows as TCP that needs repeats again and again, while pings need none.
//! The tunnel then stops for a trial. It is a suspect if that peer's TCP passes without it, and to
//! blame if that happens again. Once is no evidence: an outage can begin between ping and TCP.

use std::collections::HashSet;
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::Instant;
use wire::PeerId;

/// Segments that are lost in a row. A fault loses seven in the second that a recording lasts.
const MAX_LOST: usize = 6;
/// Seven turns of the health checks of a link in use, in which a peer with the same card stops its own tunnel.
pub const TUNNEL_TRIAL: Duration = Duration::from_secs(21);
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
    /// The peer whose TCP has passed in a trial, and not with the tunnel since.
    suspected_by: Option<Target>,
    /// The end and the length of the last pause.
    pause: Option<(Instant, Duration)>,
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
            if is_used {
                self.suspected_by.take_if(|by| *by == peer);
            }
            if is_on_trial && has_recovered && self.suspected_by.replace(peer).is_some() {
                self.trial = None;
                self.begin_pause(now);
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

    #[test]
    fn outages_never_pause_a_tunnel_that_works() {
        let (mut fallback, mut now) = (Fallback::default(), Instant::now());
        for lost in MAX_LOST..=16 {
            for passes in 1..8 {
                assert!(fallback.checked(PEER, (lost, true), now));
                for _ in 0..passes {
                    fallback.checked(PEER, (0, false), now);
                }
                now += TUNNEL_TRIAL;
                assert_eq!(fallback.reason(now), None, "{lost} lost, {passes} passes");
                fallback.checked(PEER, (0, true), now);
            }
        }
    }

    #[test]
    fn each_pause_is_longer_unless_the_tunnel_has_worked_since() {
        let (mut fallback, mut now) = (Fallback::default(), Instant::now());
        assert!(fallback.checked(PEER, (7, true), now));
        fallback.checked(PEER, (0, false), now);
        now += TUNNEL_TRIAL;
        // Its path may differ.
        fallback.checked(OTHER, (0, true), now);
        let minutes = |minutes: u64| Duration::from_secs(60 * minutes);
        for (worked, paused) in [(0, 10), (0, 80), (59, 640), (0, 5120), (60, 10)] {
            now += minutes(worked);
            assert!(fallback.checked(PEER, (7, true), now));
            fallback.checked(PEER, (0, false), now);
            now += minutes(paused);
            assert!(fallback.reason(now - minutes(1)).is_some());
            assert_eq!(fallback.reason(now), None);
        }
    }
}
