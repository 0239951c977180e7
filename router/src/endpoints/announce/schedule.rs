//! Decides which pods are announced again, and to which peers. Pure.
//!
//! | pod | to a peer whose link has changed | to other peers |
//! | --- | --- | --- |
//! | new | at each tick of [`CHANGE_PERIOD`] | every [`REPEAT_INTERVAL`], to [`REPEAT_PEERS`] in turn |
//! | older | the same, within [`CLUSTER_BUDGET`] | never |
//!
//! The last column is for outages that are too short to change a link.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wire::{Mac, PeerId};

/// How long a pod is new. By then, Linux checks a former entry within 8 s of its next use.
const NEW_POD_PERIOD: Duration = Duration::from_secs(50);
/// The peer's side of a link may come up this much later.
const CHANGE_PERIOD: Duration = Duration::from_secs(3);
const REPEAT_INTERVAL: Duration = Duration::from_secs(4);
const REPEAT_PEERS: usize = 16;
/// Older pods that a restarted node hears of in one tick, from all its peers together.
const CLUSTER_BUDGET: usize = 512;
/// Most announcements of one tick. The newest pods come first.
const TICK_BUDGET: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// Until when each pod is new.
    pods: BTreeMap<Mac, Duration>,
    peers: BTreeSet<PeerId>,
    /// When links have last changed, within [`CHANGE_PERIOD`].
    changed: BTreeMap<PeerId, Duration>,
    repeated_at: Duration,
    /// The index of the next peer to get a repetition.
    turn: usize,
    /// Announcements so far. A tick goes on where the budget of the last one has ended.
    served: usize,
}

impl Schedule {
    /// Begins with the pods of the last run.
    pub(super) fn new(pods: impl Iterator<Item = Mac>) -> Self {
        let pods = pods.map(|mac| (mac, Duration::ZERO)).collect();
        Self {
            pods,
            ..Self::default()
        }
    }

    /// These links have come up or changed, and those in `down` have ended. `None`: all others.
    pub(super) fn links_changed(
        &mut self,
        up: BTreeSet<PeerId>,
        down: Option<&BTreeSet<PeerId>>,
        now: Duration,
    ) {
        match down {
            Some(down) => down.iter().for_each(|id| _ = self.peers.remove(id)),
            None => self.peers.clear(),
        }
        self.changed.extend(up.iter().map(|id| (*id, now)));
        self.peers.extend(up);
    }

    /// Follows the pods. Returns those to announce now, each with its recipients.
    pub(super) fn tick(&mut self, pods: &BTreeSet<Mac>, now: Duration) -> Vec<(Mac, Vec<PeerId>)> {
        self.pods.retain(|mac, _| pods.contains(mac));
        for mac in pods {
            self.pods.entry(*mac).or_insert(now + NEW_POD_PERIOD);
        }
        self.changed
            .retain(|id, at| now < *at + CHANGE_PERIOD && self.peers.contains(id));
        let changed = BTreeSet::from_iter(self.changed.keys().copied());
        let of_new = &changed | &self.next_in_turn(now);

        let mut newest = Vec::from_iter(&self.pods);
        newest.sort_by_key(|(_, until)| Reverse(*until));
        let share = CLUSTER_BUDGET / self.peers.len().max(1);
        let mut budget = TICK_BUDGET;
        let due = newest
            .into_iter()
            .enumerate()
            .map_while(|(rank, (mac, until))| {
                let peers = if now < *until {
                    &of_new
                } else {
                    (rank < share).then_some(&changed)?
                };
                let in_turn = peers.iter().cycle().skip(self.served % peers.len().max(1));
                let peers = Vec::from_iter(in_turn.copied().take(budget.min(peers.len())));
                budget -= peers.len();
                (!peers.is_empty()).then_some((*mac, peers))
            });
        let due = due.collect();
        self.served = self.served.wrapping_add(TICK_BUDGET - budget);
        due
    }

    /// Whether nothing is due before a pod or a link changes.
    pub(super) fn is_idle(&self, now: Duration) -> bool {
        self.changed.is_empty() && self.pods.values().all(|until| now >= *until)
    }

    fn next_in_turn(&mut self, now: Duration) -> BTreeSet<PeerId> {
        if now < self.repeated_at + REPEAT_INTERVAL {
            return BTreeSet::new();
        }
        self.repeated_at = now;
        self.turn = (self.turn + REPEAT_PEERS) % self.peers.len().max(1);
        self.peers
            .iter()
            .cycle()
            .skip(self.turn)
            .take(REPEAT_PEERS)
            .copied()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    fn peers(count: u64) -> BTreeSet<PeerId> {
        (0..count)
            .map(|number| PeerId(number.to_be_bytes()))
            .collect()
    }

    fn pods(count: u8) -> BTreeSet<Mac> {
        (0..count).map(|number| Mac([number; 6])).collect()
    }

    #[test]
    fn a_new_pod_is_announced_soon_after_an_outage_of_any_length() {
        for outage in 0..200 {
            let mut schedule = Schedule::new(pods(20).into_iter());
            schedule.links_changed(peers(9), None, S(0));
            let repaired = 100 + outage;
            let heard = (100..repaired + 5).any(|second| {
                // Only a longer outage is sure to change an idle link.
                if second == repaired && outage > 15 {
                    schedule.links_changed(peers(1), Some(&BTreeSet::new()), S(second));
                }
                let mut due = schedule.tick(&pods(21), S(second)).into_iter();
                second >= repaired
                    && due.any(|(mac, to)| mac == Mac([20; 6]) && to.contains(&PeerId([0; 8])))
            });
            assert!(heard, "{outage} s");
        }
    }

    #[test]
    fn announcements_are_bounded_and_end() {
        for size in [1, 30, 500, 5000] {
            let mut schedule = Schedule::default();
            let sent = |schedule: &mut Schedule, second| -> usize {
                schedule
                    .tick(&pods(110), S(second))
                    .iter()
                    .map(|(_, to)| to.len())
                    .sum()
            };
            schedule.links_changed(peers(size), None, S(0));
            assert!((0..50).all(|second| sent(&mut schedule, second) <= TICK_BUDGET));
            assert!((50..60).all(|second| sent(&mut schedule, second) == 0));
            schedule.links_changed(peers(1), Some(&BTreeSet::new()), S(60));
            assert!(sent(&mut schedule, 60) * peers(size).len() <= CLUSTER_BUDGET);
        }
    }
}
