//! When a path is probed next, and in which class of the node's budget.

use std::time::Duration;

use wire::probe::UNUSED_PATH_FACTOR;

use super::{Agreement, Links, Timer};
use crate::links::budget::Urgency;
use crate::links::peer::{PathKind, Peer, Traffic};
use crate::links::probed_path::ProbedPath;
use crate::links::view::LinkState;

/// Interval between probes on a recovering path until it is considered reliable.
pub(super) const TRUST: Duration = Duration::from_millis(500);
/// Interval between probes that tell loss from failure within a second, and that find a few percent
/// of loss within seconds.
pub(super) const EXAMINE: Duration = Duration::from_millis(100);
/// Longest interval between probes on a link that is down, unless its peer is absent.
const DOWN: Duration = Duration::from_secs(4);
/// How long all absent peers are expected back after one of them has answered.
const REPAIR: Duration = Duration::from_secs(10);

/// Encrypted probes that are further apart than this need a handshake each.
const SESSION: Duration = Duration::from_secs(60);

/// Shortest interval between probes on an idle link of a roaming host, unless a NAT needs more.
const METERED: Duration = Duration::from_secs(45);

impl Links {
    /// When the next probe of a path is due, and its class.
    pub(super) fn rhythm(
        &self,
        peer: &Peer,
        kind: PathKind,
        path: &ProbedPath,
        now: Duration,
    ) -> (Duration, Urgency) {
        let timing = &self.config.timing;
        let trouble = self.urgency_of_trouble(peer, now);
        let Some(last) = path.last_sent() else {
            let first = match path.is_hurried() || peer.traffic(now) != Traffic::None {
                true => Urgency::Urgent,
                false => Urgency::New,
            };
            let urgency = match kind {
                PathKind::Vxlan => first,
                PathKind::Sleeve if self.have_keys() => first,
                PathKind::Sleeve | PathKind::Relay | PathKind::Trial => trouble,
            };
            return (now, urgency);
        };
        if path.is_alive() && path.is_suspect() {
            let least = if path.is_silent() {
                timing.answer_min
            } else {
                EXAMINE
            };
            return (last + least.max(path.patience(timing) / 8), trouble);
        }
        if path.is_hurried() {
            return (last + timing.answer_min, Urgency::Urgent);
        }
        // An agreement on unencrypted frames depends on the encrypted path, even if frames do not
        // use it.
        let agreed = kind == PathKind::Sleeve && matches!(peer.agreement, Agreement::Agreed { .. });
        let chosen = peer.chosen == Some(kind) || agreed;
        let better = peer.chosen.is_none_or(|chosen| kind < chosen) || kind == PathKind::Trial;
        let may_fail = |in_use: &ProbedPath| in_use.wants_substitute(last);
        let (interval, urgency) = match path.state() {
            LinkState::Connecting => {
                let backoff = last.saturating_sub(path.since().max(peer.since)) / 10;
                return (last + timing.answer_min.max(backoff), trouble);
            }
            _ if path.is_alive() && chosen => self.while_in_use(peer, kind, path, now),
            _ if path.is_alive() && better && !path.is_trusted() => (TRUST, Urgency::Repair),
            // Frames may need this path in a moment.
            _ if peer.chosen_path().is_some_and(may_fail) => return (now, trouble),
            LinkState::Down => {
                let longest = match (trouble, peer.chosen) {
                    _ if !better => self.idle_interval() * UNUSED_PATH_FACTOR,
                    (Urgency::Urgent, _) => timing.retry,
                    (Urgency::Repair, None) => DOWN,
                    (_, Some(_)) if peer.facts.is_metered => self.idle_interval_of(peer),
                    _ => self.idle_interval() / 2,
                };
                // Most outages are short.
                let backoff = last.saturating_sub(path.since().max(peer.since)) / 8;
                let urgency = if trouble == Urgency::Urgent {
                    Urgency::Repair
                } else {
                    trouble
                };
                // The first probe after the failure is the first one from a spare port.
                let is_first = kind == PathKind::Sleeve && better && last < path.since();
                let shortest = if is_first {
                    timing.answer_min
                } else {
                    timing.retry
                };
                (backoff.min(longest).max(shortest), urgency)
            }
            _ => (
                self.idle_interval_of(peer) * UNUSED_PATH_FACTOR,
                Urgency::Idle,
            ),
        };
        let due = last + self.jitter(last, interval);
        match (kind, path.state()) {
            (PathKind::Sleeve, LinkState::Down) => (self.after_rest(peer, due), urgency),
            _ => (due, urgency),
        }
    }

    /// The interval and class for the path that frames take, while it answers.
    fn while_in_use(
        &self,
        peer: &Peer,
        kind: PathKind,
        path: &ProbedPath,
        now: Duration,
    ) -> (Duration, Urgency) {
        let (timing, idle) = (&self.config.timing, self.idle_interval_of(peer));
        // The remaining tenth is for jitter.
        let keep_alive = idle.min(timing.keep_alive * 9 / 10);
        let (interval, urgency) = match peer.traffic(now) {
            Traffic::BothWays => (timing.busy, Urgency::Busy),
            Traffic::OneWay => (timing.busy * 2, Urgency::Busy),
            Traffic::None if self.is_translated(kind, path) => (keep_alive, Urgency::Busy),
            // After an outage, these may be all links. They must not delay those with traffic.
            Traffic::None if kind == PathKind::Sleeve && now < peer.keep_alive_until => {
                (keep_alive, Urgency::Idle)
            }
            // Only an agreement needs this path, and new traffic checks it at once.
            Traffic::None if peer.chosen != Some(kind) && idle > SESSION => {
                (idle * UNUSED_PATH_FACTOR, Urgency::Idle)
            }
            Traffic::None => (idle, Urgency::Idle),
        };
        if path.is_recovering() {
            (EXAMINE, Urgency::Repair)
        } else if path.state() == LinkState::Degraded || path.meter.has_overdue() {
            (interval.min(timing.retry), Urgency::Repair)
        } else {
            (interval, urgency)
        }
    }

    /// The class for a peer's failing paths. When half of all peers vanish at once, links with
    /// traffic are still checked without delay.
    fn urgency_of_trouble(&self, peer: &Peer, now: Duration) -> Urgency {
        if peer.traffic(now) != Traffic::None {
            Urgency::Urgent
        } else if peer.is_absent() && self.repaired_until <= now {
            Urgency::Absent
        } else {
            Urgency::Repair
        }
    }

    /// An absent peer has answered. If an outage has ended, the others will too.
    pub(super) fn expect_absent_peers(&mut self, now: Duration) {
        if std::mem::replace(&mut self.repaired_until, now + REPAIR) <= now {
            for (id, _) in self.peers.iter().filter(|(_, peer)| peer.is_absent()) {
                self.timers.set(Timer::Peer(*id), now);
            }
        }
    }

    pub(super) fn idle_interval(&self) -> Duration {
        // The current peer is not in the table.
        self.config.timing.idle_interval(self.peers.len() + 1)
    }

    fn idle_interval_of(&self, peer: &Peer) -> Duration {
        match peer.facts.is_metered {
            true => self.idle_interval().max(METERED),
            false => self.idle_interval(),
        }
    }

    /// Whether the path crosses a NAT whose mapping has to be kept alive.
    fn is_translated(&self, kind: PathKind, path: &ProbedPath) -> bool {
        kind == PathKind::Sleeve
            && (self.translated.is_some()
                || path.candidates.is_learned()
                || !path.local.is_default())
    }

    /// An interval with 10 % jitter, or 50 % if it is long, so that nodes that started together
    /// drift apart. Deterministic for the same probe.
    pub(super) fn jitter(&self, last: Duration, interval: Duration) -> Duration {
        let seed = self.config.seed ^ u64::try_from(last.as_nanos()).unwrap_or(u64::MAX);
        let mut rng = crate::rng::SplitMix64::new(seed);
        if interval <= self.config.timing.idle * UNUSED_PATH_FACTOR {
            interval * 9 / 10 + rng.up_to(interval / 5)
        } else {
            // Long intervals are for many links, which may have come up together.
            interval / 2 + rng.up_to(interval)
        }
    }
}
