//! Gives away this node's space before it leaves.
//!
//! Unused pool addresses go to reachable nodes. Each run goes to the owner of a neighbouring range
//! if possible, so that the claims can be merged. The node keeps its blocks and the addresses that
//! containers use. It requests no more space until it has lost contact with all other nodes.

use std::time::Duration;

use wire::PeerName;

use super::Agent;
use crate::range::Range;
use crate::range_set::RangeSet;

/// The result of [`Agent::hand_over`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HandedOver {
    /// Number of addresses given to other nodes.
    pub given: u128,
    /// Number of addresses that this node still owns: its blocks, addresses that containers here or
    /// elsewhere use, unconfirmed take-overs, and all if no other node is reachable.
    pub kept: u128,
}

impl Agent {
    /// Gives all unused space to reachable nodes. Call this before the node leaves.
    pub fn hand_over(&mut self, now: Duration) -> HandedOver {
        self.leaving = true;
        self.wants = super::Wants::default();
        let given = match self.is_admitted() {
            true => self.give_away(&self.idle_pool(), now),
            false => 0,
        };
        let kept = self.ring().owned_by(&self.me).size();
        HandedOver { given, kept }
    }

    /// This node's confirmed part of the pool, without the addresses that any container uses.
    pub(super) fn idle_pool(&self) -> RangeSet {
        let mut idle = self.plan().pool_of(&self.me);
        for (_, net) in self.allocator.allocations() {
            if let Some(at) = self.allocator.universe().number(net.addr()) {
                idle.remove(Range::single(at));
            }
        }
        for block in &self.blocks {
            idle.remove(block.range);
        }
        idle.remove_all(&self.round.ranges);
        for held in self.blocked.values() {
            idle.remove_all(held);
        }
        idle
    }

    /// Gives addresses to reachable nodes, and returns how many. Only a node that leaves gives any
    /// to roaming nodes, if it reaches no others.
    pub(super) fn give_away(&mut self, idle: &RangeSet, now: Duration) -> u128 {
        let mut given = 0;
        for run in idle.iter() {
            let stationary = self.successor(run, |name| !self.roaming.contains(name));
            let Some(to) = stationary.or_else(|| self.successor(run, |_| self.leaving)) else {
                break;
            };
            let mut ring = self.ring().clone();
            let Ok(gift) = ring.give(run, &self.me, &to) else {
                continue;
            };
            given += run.size();
            self.set_ring(ring, now);
            self.send_update(None, &gift);
        }
        given
    }

    /// The node that gets a run: the owner of a neighbouring range, or else the one with the fewest
    /// free addresses.
    fn successor(&self, run: Range, may: impl Fn(&PeerName) -> bool) -> Option<PeerName> {
        let ring = self.ring();
        let able = |name: &PeerName| self.can_be_asked(name) && may(name);
        let beside = [run.first().checked_sub(1), run.last().checked_add(1)];
        let beside = beside.into_iter().flatten();
        let mut beside = beside.filter_map(|at| ring.owner_of(at));
        if let Some(owner) = beside.find(|owner| able(owner)) {
            return Some(owner.clone());
        }
        let able = self.peers.iter().filter(|(name, _)| able(name));
        able.min_by_key(|(_, peer)| peer.free.unwrap_or(0))
            .map(|(name, _)| name.clone())
    }
}
