//! Keeps nodes that are often off from blocking the others.
//!
//! A *stationary* node does not wait for a *roaming* one that is unreachable, neither for its own
//! admission nor for a take-over. A roaming node may therefore have missed a take-over. So it admits
//! no returning node, and waits for all nodes itself.

use std::collections::BTreeSet;
use std::time::Duration;

use wire::PeerName;

use super::Agent;
use crate::node_block::fixed_subnet;
use crate::range::Range;
use crate::range_set::RangeSet;
use crate::roster::NAMED;

impl Agent {
    /// Sets the other nodes that roam, from their mesh entries.
    pub fn set_roaming(&mut self, names: BTreeSet<PeerName>) {
        self.roaming = names;
    }

    /// Whether this node goes on without an answer from that one.
    pub(super) fn is_excused(&self, name: &PeerName) -> bool {
        !self.settings.roaming && self.roaming.contains(name) && !self.is_reachable(name)
    }

    /// Whether this node's answer admits a node with this incarnation. In its first incarnation, a
    /// node has nothing that could have been taken over.
    pub(super) fn may_admit(&self, incarnation: u32) -> bool {
        let mut others = self.ring().roster().alive_except(&self.me);
        let may_be_excused =
            self.settings.roaming && others.any(|name| !self.roaming.contains(name));
        self.is_admitted() && (!may_be_excused || incarnation <= NAMED + 1)
    }

    /// A roaming node gives the fixed addresses that it has never used to stationary nodes. Only the
    /// owner can hand out an address, and the first node owns all of them.
    pub(super) fn hand_over_fixed(&mut self, now: Duration) {
        let is_due = self.settings.roaming && self.is_admitted() && !self.is_settling();
        let fixed = fixed_subnet(self.default_net()).filter(|_| is_due && self.wants.is_empty());
        if let Some(fixed) = fixed {
            let mut unused: RangeSet = self.idle_pool().within(Range::of(fixed)).collect();
            unused.remove_all(&self.fixed.had);
            self.give_away(&unused, now);
        }
    }
}
