//! Limits the rate of probes for the whole node, whatever the number of peers.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use wire::PeerId;

use super::config::LinkTiming;
use crate::bucket::Bucket;

/// How much of a backlog is made up for. A larger burst would cause the next one.
const CATCH_UP: Duration = Duration::from_millis(200);

/// The class of a probe. Each has its own rate limit and queue, so none can delay another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// Idle links that work.
    Idle,
    /// Links with traffic that work.
    Busy,
    /// The first probe of an idle link. After a start, all peers wait for it.
    New,
    /// New and failing paths that traffic or the peer waits for.
    Urgent,
    /// Other paths that fail, are down or recover.
    Repair,
    /// Peers that neither probes nor the mesh reach.
    Absent,
}

/// A rate limit, and the peers that wait for it. Each waits at most once.
#[derive(Debug)]
struct Class {
    bucket: Bucket,
    queue: VecDeque<PeerId>,
    queued: BTreeSet<PeerId>,
    /// The peer that has just left the queue, and when. It may probe all its paths then.
    turn: Option<(PeerId, Duration)>,
    /// When the last probe was admitted.
    admitted: Duration,
    is_slowed: bool,
}

impl Class {
    fn free_at(&self) -> Duration {
        match self.is_slowed {
            true => self
                .bucket
                .free_at()
                .max(self.admitted + LinkTiming::BACKLOG_PROBE_SPACING),
            false => self.bucket.free_at(),
        }
    }
}

/// The rate limits of all classes. Probes are charged when they leave, so the debt is never more
/// than one peer's turn.
#[derive(Debug)]
pub(super) struct Budget([Class; 6]);

impl Budget {
    pub(super) fn new(timing: &LinkTiming) -> Self {
        let (idle, busy, urgent) = (timing.idle_rate, timing.busy_rate, timing.urgent_rate);
        // In the order of `Urgency`.
        Self(
            [idle, busy, urgent, urgent, urgent, idle].map(|rate| Class {
                bucket: Bucket::new(rate, rate),
                queue: VecDeque::new(),
                queued: BTreeSet::new(),
                turn: None,
                admitted: Duration::ZERO,
                is_slowed: false,
            }),
        )
    }

    /// Whether `count` probes may leave now. If not, the peer waits for [`Self::next_turn`].
    pub(super) fn admit(
        &mut self,
        urgency: Urgency,
        id: PeerId,
        count: u32,
        now: Duration,
    ) -> bool {
        let class = &mut self.0[urgency as usize];
        let is_free = class.queue.is_empty() && class.free_at() <= now;
        if is_free || class.turn == Some((id, now)) {
            class.bucket.charge(count, now);
            class.admitted = now;
            return true;
        }
        if class.queued.insert(id) {
            class.queue.push_back(id);
        }
        false
    }

    /// Slows [`Urgency::New`] down. Each new link costs a handshake and signed messages, which
    /// a node with a backlog would answer so late that working links and connections time out.
    pub(super) fn set_backlog(&mut self, has_backlog: bool, now: Duration) {
        let class = &mut self.0[Urgency::New as usize];
        if class.is_slowed && !class.queue.is_empty() {
            class.bucket.forfeit_before(now.saturating_sub(CATCH_UP));
        }
        class.is_slowed = has_backlog;
    }

    /// Gives back the slots of probes that were answered.
    pub(super) fn refund(&mut self, urgency: Urgency, count: u32) {
        self.0[urgency as usize].bucket.refund(count);
    }

    /// A peer whose wait is over.
    pub(super) fn next_turn(&mut self, now: Duration) -> Option<PeerId> {
        self.0.iter_mut().find_map(|class| {
            let is_free = class.free_at() <= now;
            let id = is_free.then(|| class.queue.pop_front())??;
            class.queued.remove(&id);
            class.turn = Some((id, now));
            Some(id)
        })
    }

    /// When the next wait is over.
    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        let waiting = self.0.iter().filter(|class| !class.queue.is_empty());
        waiting.map(Class::free_at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    /// Ten peers have used up the idle class, and five more wait.
    fn exhausted() -> Budget {
        let mut budget = Budget::new(&LinkTiming::default());
        for number in (0..15).chain(10..15) {
            let admitted = budget.admit(Urgency::Idle, PeerId([number; 8]), 1, MS(0));
            assert_eq!(admitted, number < 10);
        }
        budget
    }

    #[test]
    fn peers_are_served_once_and_in_order_at_the_configured_rate() {
        let (mut budget, mut served) = (exhausted(), Vec::new());
        while let Some(now) = budget.poll_timeout() {
            let id = budget.next_turn(now).unwrap();
            assert!(budget.admit(Urgency::Idle, id, 1, now));
            served.push((id.0[0], now.as_millis()));
        }
        assert_eq!(
            served,
            [(10, 100), (11, 200), (12, 300), (13, 400), (14, 500)]
        );
    }

    #[test]
    fn an_unused_turn_and_a_refunded_one_cost_nothing() {
        let mut budget = exhausted();
        assert_eq!(budget.next_turn(MS(0)), None);
        budget.refund(Urgency::Idle, 1);
        assert_eq!(std::iter::from_fn(|| budget.next_turn(MS(0))).count(), 5);
    }

    #[test]
    fn a_backlog_delays_only_new_idle_links_and_ends_with_a_small_burst() {
        use Urgency::{Absent, Busy, Idle, New, Repair, Urgent};
        for (peers, pause) in [(1, 200), (41, 900), (42, 5_000), (5_000, 60_000)] {
            let mut budget = Budget::new(&LinkTiming::default());
            let ids: Vec<_> = (0..peers).map(u64::to_be_bytes).map(PeerId).collect();
            budget.set_backlog(true, MS(0));
            assert!(ids.iter().all(|id| !budget.admit(New, *id, 1, MS(0))));
            for urgency in [Idle, Busy, Urgent, Repair, Absent] {
                assert!(budget.admit(urgency, ids[0], 1, MS(0)));
            }
            assert_eq!(
                budget.poll_timeout(),
                Some(LinkTiming::BACKLOG_PROBE_SPACING)
            );
            assert_eq!(
                budget.next_turn(LinkTiming::BACKLOG_PROBE_SPACING - MS(1)),
                None
            );

            budget.set_backlog(false, MS(pause));
            for (place, id) in (0u64..).zip(ids) {
                let now = budget.poll_timeout().unwrap().max(MS(pause));
                assert_eq!(now, MS(pause + 5 * place.saturating_sub(40)));
                assert_eq!(budget.next_turn(now), Some(id));
                assert!(budget.admit(New, id, 1, now));
            }
        }
    }

    #[test]
    fn take_fails_without_a_free_slot() {
        let mut bucket = Bucket::new(10, 2);
        let taken = [0, 0, 0, 50, 100, 150, 200].map(|at| bucket.take(MS(at)));
        assert_eq!(taken, [true, true, false, false, true, false, true]);
    }
}
