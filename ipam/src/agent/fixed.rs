//! Gives a container a fixed address that this node has used before, although no other node
//! answers.
//!
//! A gift is on disk before it is sent. So only a removal takes an address from a node without its
//! knowledge, and a node that reaches nobody cannot rule that out. It first waits for peers, which
//! would tell it. If it learns of a removal later, the address has to yield.

use super::Agent;
use crate::node_block::fixed_subnet;
use crate::range::Range;
use crate::range_set::RangeSet;

/// Most addresses that are remembered. Beyond that, the unused ones are forgotten.
const MAX_REMEMBERED: u128 = 4096;

/// The fixed addresses of this node's containers. They are stored.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(super) struct Fixed {
    /// Those that it has used, and has owned ever since.
    pub(super) had: RangeSet,
    /// Those that it has handed out before its admission, and that no admission has confirmed.
    pub(super) resumed: RangeSet,
}

impl Agent {
    /// Whether this node may hand out a pool address before it is admitted.
    pub(super) fn may_resume(&self, at: u128) -> bool {
        let was_removed = self.ring().roster().get(&self.me).gone > self.answered_gone;
        let is_in_doubt = was_removed || self.contested || self.has_lost_state() || self.is_fresh();
        let is_withheld = self.is_settling()
            || self.round.ranges.contains(at)
            || self.blocked.values().any(|held| held.contains(at));
        self.fixed.had.contains(at)
            && !(self.is_admitted() || self.is_starting() || is_in_doubt || is_withheld)
    }

    /// Notes that a container has a fixed address.
    pub(super) fn remember_fixed(&mut self, at: u128) {
        if !self.settings.resumes_fixed || self.fixed.had.contains(at) {
            return;
        }
        if self.fixed.had.size() >= MAX_REMEMBERED {
            let used = self.fixed.had.iter();
            let used = used.flat_map(|run| self.allocator.used_within(run));
            self.fixed.had = used.map(Range::single).collect();
        }
        self.fixed.had.insert(Range::single(at));
        self.unsaved = true;
    }

    /// Notes the fixed addresses in use at the start. The stored state may lack them.
    pub(super) fn remember_used(&mut self) {
        let fixed = fixed_subnet(self.default_net()).map(Range::of);
        let used = fixed.into_iter();
        let used: Vec<_> = used
            .flat_map(|all| self.allocator.used_within(all))
            .collect();
        for at in used {
            self.remember_fixed(at);
        }
    }

    /// Forgets the addresses that have moved away, and the doubt about those that have stayed.
    pub(super) fn check_fixed(&mut self) {
        if self.is_admitted() && !self.fixed.resumed.is_empty() {
            let (before, owned) = (self.fixed.resumed.size(), self.plan().owned_by(&self.me));
            self.fixed.resumed.remove_all(&owned);
            self.unsaved |= self.fixed.resumed.size() != before;
        }
        if !self.fixed.had.is_empty() {
            let mut moved = self.fixed.had.clone();
            moved.remove_all(&self.plan().owned_by(&self.me));
            self.fixed.had.remove_all(&moved);
        }
    }
}
