//! Keeps the rings of all nodes equal, with updates and digests, and handles changes of the ring.

use std::time::Duration;

use wire::PeerName;

use super::message::Message;
use super::{Agent, PART};
use crate::range_set::RangeSet;
use crate::ring::{Claim, Delta, Digest, Reassigned, Ring, Segment};
use crate::roster::{Member, Roster};

impl Agent {
    /// Sends this node's digest to a peer, which answers with the differences.
    pub(super) fn sync(&mut self, peer: &PeerName) {
        let message = Message::Sync {
            digest: self.ring().digest(),
            incarnation: self.incarnation(),
            free: self.free(),
        };
        self.send(Some(peer), &message);
    }

    /// Answers a peer's digest. The peer's incarnation is recorded first, so that the next
    /// successor knows of it.
    pub(super) fn answer(
        &mut self,
        from: &PeerName,
        digest: &Digest,
        incarnation: u32,
        now: Duration,
    ) {
        self.note_incarnation(from, incarnation, now);
        let delta = match self.ring().answer(digest) {
            Ok(delta) => delta,
            Err(error) => return self.refuse(from, error.to_string()),
        };
        let mut parts = parts(&delta);
        let own = delta.roster.get(from);
        let mut last = parts.pop().unwrap_or(delta);
        // The other parts may be lost, and the peer must learn if it was removed.
        last.roster.note(from, own);
        let free = self.free();
        for part in parts {
            self.send(Some(from), &Message::Update { delta: part, free });
        }
        let message = Message::Answer {
            delta: last,
            digest: self.ring().digest(),
            incarnation: self.ring().roster().get(from).incarnation,
            fresh: self.is_fresh(),
            admitted: self.may_admit(incarnation),
            free,
        };
        self.send(Some(from), &message);
    }

    /// Tells a peer which range this node's ring divides, without any claims.
    pub(super) fn send_range(&mut self, to: &PeerName) {
        let message = Message::Answer {
            delta: self.only(Vec::new()),
            digest: self.ring().digest(),
            incarnation: 0,
            fresh: self.is_fresh(),
            admitted: false,
            free: 0,
        };
        self.send(Some(to), &message);
    }

    /// Records a peer's incarnation. If it is new, this node tells all others before it answers the
    /// peer. The next successor then asks the peer, even if this node is gone by that time.
    pub(super) fn note_incarnation(&mut self, peer: &PeerName, incarnation: u32, now: Duration) {
        let member = Member {
            incarnation,
            gone: 0,
        };
        if self.ring().roster().lacks(peer, member) {
            let mut ring = self.ring().clone();
            ring.note(peer, member);
            self.set_ring(ring, now);
            let news = self.roster_entry_of(peer);
            self.send_update(None, &news);
        }
    }

    /// Sends a peer what its digest lacks.
    pub(super) fn repair(&mut self, to: &PeerName, theirs: &Digest) {
        if let Ok(delta) = self.ring().answer(theirs)
            && !delta.is_empty()
        {
            self.send_update(Some(to), &delta);
        }
    }

    /// Merges a delta from a peer. Returns false if that fails.
    pub(super) fn merge(&mut self, from: &PeerName, delta: &Delta, now: Duration) -> bool {
        if self.ring().includes(delta) {
            return true;
        }
        let mut ring = self.ring().clone();
        let reassigned = match ring.merge(delta) {
            Ok(reassigned) => reassigned,
            Err(error) => {
                self.refuse(from, error.to_string());
                return false;
            }
        };

        let defence = self.defence(&ring, &reassigned);
        if !defence.segments().is_empty() && ring.merge(&defence).is_ok() {
            self.set_ring(ring, now);
            self.send_update(None, &defence);
        } else {
            self.set_ring(ring, now);
        }
        true
    }

    /// Claims that defend this node's space against an unconfirmed take-over: the successor did not
    /// know that this node owns and uses it. A node that was itself removed, or does not know
    /// whether it was, defends nothing.
    fn defence(&self, merged: &Ring, reassigned: &[Reassigned]) -> Delta {
        let declared_gone = merged.roster().get(&self.me).gone >= self.incarnation();
        let mut segments = Vec::new();
        for Reassigned {
            range,
            before,
            after,
        } in reassigned
        {
            let mine = before.as_ref().filter(|before| before.owner == self.me);
            let Some(before) = mine.filter(|_| after.owner != self.me) else {
                continue;
            };
            let unconfirmed = after.epoch > before.epoch && after.is_unconfirmed();
            // Skip ranges where another node's block was freed.
            let mut planned = self.plan().claims_within(*range);
            let uses = planned.any(|claim| claim.is_some_and(|claim| claim.owner == self.me));
            if unconfirmed
                && uses
                && !before.is_unconfirmed()
                && self.is_admitted()
                && !declared_gone
                && let Some(epoch) = after.epoch.checked_add(1)
            {
                segments.push(Segment {
                    range: *range,
                    claim: Claim {
                        epoch,
                        // The range is already in use and needs no confirmation.
                        version: 2,
                        // Keep the record that a block was freed there.
                        block: match before.is_node_block() {
                            true => before.block,
                            false => before.block.max(after.block & !1),
                        },
                        owner: self.me.clone(),
                    },
                });
            }
        }
        self.only(segments)
    }

    /// A delta of these claims, without roster entries.
    pub(super) fn only(&self, segments: Vec<Segment>) -> Delta {
        Delta {
            universe: self.ring().universe(),
            segments,
            roster: Roster::new(),
        }
    }

    /// A delta of one node's roster entry.
    pub(super) fn roster_entry_of(&self, name: &PeerName) -> Delta {
        let mut delta = self.only(Vec::new());
        delta.roster.note(name, self.ring().roster().get(name));
        delta
    }

    pub(super) fn set_ring(&mut self, ring: Ring, now: Duration) {
        self.ring = ring;
        self.update_plan();
        self.unsaved = true;
        self.ring_changed(now);
    }

    /// Updates everything that depends on the ring.
    pub(super) fn ring_changed(&mut self, now: Duration) {
        self.forget_freed();
        self.release_duplicate_blocks();
        self.adopt_blocks();
        self.check_incarnation(now);
        self.check_alone(now);
        self.mark_blocks(now);
        self.reclaim_contested(now);
        self.check_round(now);
        self.forget_gone_holders();
        self.check_fixed();
        self.withhold();
        self.held_changed();
        self.check_wants(now);
        // A take-over by another node can leave this one without addresses.
        self.request_reserve(now);
        self.schedule(now);
    }

    /// Updates the owned addresses that must not be handed out. Other nodes cannot block addresses
    /// of this node's blocks.
    pub(super) fn withhold(&mut self) {
        let held: RangeSet = self.blocked.values().flat_map(RangeSet::iter).collect();
        let mut withheld: RangeSet = self.round.ranges.iter().chain(held.iter()).collect();
        if !self.is_admitted() || self.is_settling() {
            withheld.insert(self.allocator.universe().range());
        }
        let mut disputed = RangeSet::new();
        for block in &self.blocks {
            if self.awaits_record {
                // The block may have been freed and given to another node.
                withheld.insert(block.range);
            } else {
                withheld.remove(block.range);
                disputed.extend(held.within(block.range));
            }
        }
        self.allocator.set_withheld(withheld, disputed);
    }
}

/// Splits a delta into parts that fit into one message each, the claims first. Returns at least one.
pub(super) fn parts(delta: &Delta) -> Vec<Delta> {
    if delta.encode().len() <= PART {
        return vec![delta.clone()];
    }
    let Delta {
        segments, roster, ..
    } = delta;
    let half = (segments.len() + roster.len()) / 2;
    let (first, second) = segments.split_at(half.min(segments.len()));
    let middle = roster.iter().nth(half - first.len()).map(|(name, _)| name);
    let halves = [(first, true), (second, false)].map(|(segments, is_first)| Delta {
        universe: delta.universe,
        segments: segments.to_vec(),
        roster: roster.only(|name, _, _| (Some(name) < middle) == is_first),
    });
    halves.iter().flat_map(parts).collect()
}
