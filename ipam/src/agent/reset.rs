//! Starts the pool again after a hostile member has written into the ring.
//!
//! The new range has a greater identity than all others, so nothing of the old ring survives. The
//! nodes join it as if they had no state (`meeting`), but keep their pods and blocks. Only a node
//! itself knows which pool addresses its pods use. All nodes announce these before the pool is used
//! again.

use std::time::Duration;

use wire::PeerName;

use super::{Agent, message};
use crate::RemoveError;
use crate::range_id::{RangeId, is_set};

/// How long a node does not use the pool after a reset.
const SETTLE: Duration = Duration::from_secs(3);

/// How far a reset may be ahead of the clock, in milliseconds. Otherwise a member could prepare a
/// range that wins against all resets of the coming years.
const AHEAD: u64 = 60_000;

impl Agent {
    /// Sets the wall-clock time, in milliseconds since 1970. Call this before each input.
    pub fn set_clock(&mut self, unix_ms: u64) {
        // Without a clock, any reset is accepted.
        self.unix_ms = is_set(unix_ms).then_some(unix_ms);
    }

    /// Records the clock of a message's sender. Nodes without a clock compare none.
    pub(super) fn note_clock(&mut self, from: &PeerName, payload: &[u8]) {
        if self.unix_ms.is_some() {
            let clock = message::clock(payload).map(|unix_ms| (unix_ms, self.now));
            self.peers.entry(from.clone()).or_default().clock = clock;
        }
    }

    /// The reachable node whose clock is furthest behind `unix_ms`, and by how much, if it would
    /// ignore a reset at that time.
    fn behind(&self, unix_ms: u64, now: Duration) -> Option<(PeerName, Duration)> {
        let reachable = self.peers.iter().filter(|(_, peer)| peer.reachable);
        let behind = reachable.filter_map(|(name, peer)| {
            let (clock, told_at) = peer.clock?;
            let theirs = Duration::from_millis(clock) + now.saturating_sub(told_at);
            let behind = Duration::from_millis(unix_ms).checked_sub(theirs)?;
            (behind > Duration::from_millis(AHEAD)).then(|| (name.clone(), behind))
        });
        behind.max_by_key(|(_, behind)| *behind)
    }

    /// Replaces the range by a new one, and removes the member `gone`.
    ///
    /// # Errors
    /// If the member is still connected, if a node runs a release that would bring the old ring
    /// back, or if this node's clock is ahead of another's.
    pub fn reset_pool(
        &mut self,
        gone: &PeerName,
        unix_ms: u64,
        random: u32,
        now: Duration,
    ) -> Result<RangeId, RemoveError> {
        let name = gone.clone();
        if name == self.me {
            return Err(RemoveError::Myself { name });
        }
        if self.is_reachable(&name) {
            return Err(RemoveError::Connected { name });
        }
        let mut others = self.reachable_peers().into_iter();
        if let Some(name) = others.find(|name| !self.named.contains_key(name)) {
            return Err(RemoveError::Starting { name });
        }
        if let Some((name, by)) = self.behind(unix_ms, now) {
            // Its answer tells whether somebody has set its clock since.
            self.sync(&name);
            return Err(RemoveError::ClockAhead { name, by });
        }
        self.now = now;
        let id = RangeId {
            reset: unix_ms.max(self.range.reset.saturating_add(1)),
            ..RangeId::new(unix_ms, random)
        };
        self.join(id);
        self.start_range(id, now);
        // This fails if the member never had an address.
        let _ = self.forget(&name, now);
        self.record_absent(now);
        Ok(id)
    }

    /// Whether the range's reset is in the future.
    pub(super) fn is_ahead(&self, range: RangeId) -> bool {
        self.unix_ms
            .is_some_and(|now| range.reset > now.saturating_add(AHEAD))
    }

    /// Whether other nodes may not have announced yet which pool addresses their pods use.
    pub(super) fn is_settling(&self) -> bool {
        self.settling_until.is_some()
    }

    /// Starts using the pool when the waiting time is over. If no other node has joined the range,
    /// this node's clock is wrong, and the others still use the old pool.
    pub(super) fn settle(&mut self, now: Duration) {
        let others = || self.peers.values().filter(|peer| peer.reachable);
        let joined = || others().next().is_none() || others().any(|peer| peer.has_reset);
        if self.settling_until.is_some_and(|until| until <= now) && joined() {
            self.settling_until = None;
            self.withhold();
            self.request_reserve(now);
        }
    }

    /// Forgets the blocks of unreachable nodes if they are most of the range. Then the hostile
    /// member has invented them.
    pub(super) fn drop_invented(&mut self) {
        let is_here = |name: &PeerName| self.peers.get(name).is_some_and(|peer| peer.reachable);
        let away = self.named.iter().filter(|(name, _)| !is_here(name));
        let sizes = away
            .flat_map(|(_, blocks)| blocks)
            .map(|block| block.range.size());
        if sizes.sum::<u128>() > self.ring.universe().range().size() / 2 {
            self.named.retain(|name, _| is_here(name));
        }
    }

    /// Starts the waiting time after this node has joined or started a reset range.
    pub(super) fn start_settling(&mut self) {
        self.settling_until = Some(self.now + SETTLE);
    }
}
