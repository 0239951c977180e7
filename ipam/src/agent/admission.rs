//! Decides when a node may use its part of the pool after a start. The part may have been taken
//! over while the node was away, so it must first hear from another node.
//!
//! A node that starts chooses a new incarnation and sends it with its digest. A peer that answers
//! has persisted this incarnation and has sent everything it knows. The answer of one admitted peer
//! is enough: either that peer knew of a take-over, and now this node does too, or the take-over
//! will not be confirmed without asking this node (`removal`).
//!
//! If no node is admitted, as after a power cut, all live nodes must answer, because any of them
//! may have taken over from all others. A node that stays away blocks this until it is removed,
//! unless it roams (`roaming`).
//!
//! A node without a ring first learns from others whether it had earlier incarnations. If it had,
//! it has lost its state and does not know what it gave away. It then claims its part of the pool
//! again by a take-over from itself.
//!
//! A node whose roster has no other live node admits itself. So does one that learns from the
//! cluster's record that it was not removed.

use std::time::Duration;

use wire::PeerName;

use super::{Agent, START_GRACE_PERIOD};
use crate::allocator::AllocateError;
use crate::range_id::RangeId;
use crate::ring::Ring;
use crate::roster::{Member, NAMED};

/// The progress of a node since its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Admission {
    /// It has no ring yet.
    Listening,
    /// It has chosen an incarnation and waits for answers.
    Asking {
        incarnation: u32,
        /// It had no ring when it started.
        fresh: bool,
        /// It had earlier incarnations but lost its state.
        lost_state: bool,
    },
    /// It may allocate.
    Admitted { incarnation: u32 },
}

impl Agent {
    /// Whether this node may allocate.
    pub fn is_admitted(&self) -> bool {
        matches!(self.admission, Admission::Admitted { .. })
    }

    /// This node's incarnation. 0 before it has chosen one.
    pub(super) fn incarnation(&self) -> u32 {
        match self.admission {
            Admission::Listening => 0,
            Admission::Asking { incarnation, .. } | Admission::Admitted { incarnation } => {
                incarnation
            }
        }
    }

    pub(super) fn is_fresh(&self) -> bool {
        matches!(
            self.admission,
            Admission::Listening | Admission::Asking { fresh: true, .. }
        )
    }

    /// Whether peers that run may not have answered yet.
    pub(super) fn is_starting(&self) -> bool {
        self.now < self.started + START_GRACE_PERIOD
    }

    /// Whether it has lost its state and has not been admitted since.
    pub(super) fn has_lost_state(&self) -> bool {
        matches!(
            self.admission,
            Admission::Asking {
                lost_state: true,
                ..
            }
        )
    }

    pub(super) fn admitted(&self) -> Result<(), AllocateError> {
        if self.is_admitted() {
            return Ok(());
        }
        if self.ring().is_undecided() {
            let range = self.allocator.universe();
            return Err(match self.other_range() {
                Some((node, theirs)) => AllocateError::OtherRange {
                    range,
                    theirs,
                    node: node.clone(),
                },
                None => AllocateError::Undecided { range },
            });
        }
        Err(AllocateError::NotAdmitted {
            waiting: self.unheard(),
        })
    }

    /// Chooses a new incarnation at the start.
    pub(super) fn begin_incarnation(&mut self) {
        let mut ring = self.ring().clone();
        let before = ring.roster().get(&self.me);
        if before.incarnation > NAMED {
            let incarnation = before.incarnation.max(before.gone).saturating_add(1);
            ring.note(
                &self.me,
                Member {
                    incarnation,
                    gone: 0,
                },
            );
            self.unsaved = true;
            self.announced_held = None;
            self.admission = Admission::Asking {
                incarnation,
                fresh: false,
                lost_state: false,
            };
        }
        self.ring = ring;
        self.update_plan();
    }

    /// Starts a range that this node owns entirely. Does nothing if the ring already has owners.
    pub fn start_range(&mut self, id: RangeId, now: Duration) {
        if !self.ring().is_undecided() {
            return;
        }
        let mut ring = Ring::owned(self.ring().universe(), self.me.clone());
        let incarnation = NAMED + 1;
        ring.note(
            &self.me,
            Member {
                incarnation,
                gone: 0,
            },
        );
        self.range = id;
        self.admission = Admission::Admitted { incarnation };
        self.mark_first_block(&mut ring);
        self.set_ring(ring, now);
        let all = self.ring().delta();
        self.send_update(None, &all);
    }

    /// Handles a peer's answer. `incarnation` is the incarnation of this node that the peer has
    /// recorded, and `admitted` says whether the peer is admitted.
    pub(super) fn heard(
        &mut self,
        from: &PeerName,
        incarnation: u32,
        admitted: bool,
        now: Duration,
    ) {
        match self.admission {
            Admission::Listening => {
                if self.ring().is_undecided() {
                    return;
                }
                let known = self.ring().roster().get(&self.me);
                let latest = known.incarnation.max(known.gone);
                let next = latest.max(NAMED).saturating_add(1);
                self.choose(next, true, latest > NAMED, now);
            }
            Admission::Asking {
                incarnation: mine, ..
            } if incarnation == mine => {
                self.inquiry.heard(from);
                if admitted || self.unheard().is_empty() {
                    self.admit(now);
                }
            }
            Admission::Asking { .. } | Admission::Admitted { .. } => {}
        }
    }

    /// Live nodes that have not answered this incarnation.
    pub(super) fn unheard(&self) -> Vec<PeerName> {
        let alive = self.ring().roster().alive_except(&self.me);
        alive
            .filter(|name| !self.inquiry.has_heard(name))
            .filter(|name| self.is_starting() || !self.is_excused(name))
            .cloned()
            .collect()
    }

    fn choose(&mut self, incarnation: u32, fresh: bool, lost_state: bool, now: Duration) {
        self.admission = Admission::Asking {
            incarnation,
            fresh,
            lost_state,
        };
        let mut ring = self.ring().clone();
        ring.note(
            &self.me,
            Member {
                incarnation,
                gone: 0,
            },
        );
        // Other nodes forgot this node's used addresses if it was removed, so they are announced
        // again.
        self.announced_held = None;
        self.set_ring(ring, now);
        // Earlier questions had another incarnation.
        self.inquiry.start_over();
        self.seek_admission(now);
    }

    fn admit(&mut self, now: Duration) {
        let Admission::Asking {
            incarnation,
            lost_state,
            ..
        } = self.admission
        else {
            return;
        };
        self.admission = Admission::Admitted { incarnation };
        let news = self.roster_entry_of(&self.me.clone());
        self.send_update(None, &news);
        self.contested |= lost_state;
        self.ring_changed(now);
        self.take_over_removed(now);
        self.request_reserve(now);
    }

    /// Chooses a new incarnation if others know a later one, or if this one was removed. The node
    /// was removed while it ran, or its disk has an old state.
    pub(super) fn check_incarnation(&mut self, now: Duration) {
        let incarnation = self.incarnation();
        let known = self.ring().roster().get(&self.me);
        if incarnation == 0 || (known.incarnation <= incarnation && known.gone < incarnation) {
            return;
        }
        let lost_state = known.incarnation > incarnation || self.has_lost_state();
        let next = known.incarnation.max(known.gone).saturating_add(1);
        if next > incarnation {
            self.choose(next, false, lost_state, now);
        }
    }

    /// Admits this node without an answer. The caller knows that no node has removed it since it was
    /// last admitted. Every confirmed take-over then has its acknowledgement, and is on its disk.
    pub fn confirm_membership(&mut self, now: Duration) {
        if !self.is_fresh() && !self.has_lost_state() {
            self.admit(now);
        }
    }

    /// Admits a node that knows of no other live node.
    pub(super) fn check_alone(&mut self, now: Duration) {
        if !matches!(self.admission, Admission::Asking { .. }) {
            return;
        }
        // When a node is removed, all remaining ones may already have answered.
        let others = !self.unheard().is_empty();
        #[cfg(test)]
        let others = others && self.without != Some(super::tests::Without::Admission);
        if !others {
            self.admit(now);
        }
    }
}
