//! Handles ranges that were started independently and meet. The one with the greater identity wins.
//! The nodes of the other drop their ring and join it as if they had no state, but keep their pods
//! and blocks.

use std::time::Duration;

use wire::PeerName;

use super::message::Message;
use super::{Agent, Inquiry, Wants};
use crate::range::Universe;
use crate::range_id::RangeId;
use crate::ring::{Delta, Ring};

impl Agent {
    /// The identity of this node's range, if it has one.
    pub fn range(&self) -> Option<RangeId> {
        (self.range != RangeId::NONE).then_some(self.range)
    }

    /// Reachable nodes that reported that they have no range.
    pub fn without_range(&self) -> impl Iterator<Item = &PeerName> + '_ {
        let lacking = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.reachable && peer.lacks_range);
        lacking.map(|(name, _)| name)
    }

    /// Handles a message if it is from this node's range. Otherwise, the node in the lesser range
    /// is told of the greater one.
    pub(super) fn receive(
        &mut self,
        from: &PeerName,
        theirs: RangeId,
        message: Message,
        now: Duration,
    ) {
        let mine = self.allocator.universe();
        let other = message.universe().filter(|other| *other != mine);
        let peer = self.peers.entry(from.clone()).or_default();
        peer.lacks_range = theirs == RangeId::NONE;
        peer.has_reset = theirs == self.range && theirs.reset > 0;
        if message.universe().is_some() {
            peer.other_range = other.map(|other| (other, theirs));
        }
        if peer.other_range.is_some() {
            // The peer learns the difference from the answer.
            if let Message::Sync { .. } = message {
                self.send_range(from);
            }
            return;
        }
        if theirs == self.range {
            return self.take(from, message, now);
        }
        let has_claims = |delta: &Delta| !delta.segments().is_empty();
        // A reset in the future was made by a wrong clock, or by an attacker.
        let is_greater = theirs > self.range || self.is_ahead(self.range);
        let is_greater = is_greater && !self.is_ahead(theirs);
        if is_greater && message.delta().is_some_and(has_claims) {
            self.join(theirs);
            return self.take(from, message, now);
        }
        match message {
            Message::Sync { .. } if !is_greater => {
                // The peer will drop its ring, so it needs the whole of this one. Incarnations are
                // counted per range.
                let nothing = Ring::undecided(mine).digest();
                self.answer(from, &nothing, 0, now);
            }
            // Answering an answer would never end.
            Message::Answer { .. } => {}
            _ => self.sync(from),
        }
    }

    /// A reachable node in a greater range, if it has a different `--range`.
    pub(super) fn other_range(&self) -> Option<(&PeerName, Universe)> {
        let mut others = self.peers_in_other_ranges();
        others.find_map(|(name, universe, range)| (range > self.range).then_some((name, universe)))
    }

    /// Reachable nodes with a different `--range`, and their ranges.
    pub(super) fn peers_in_other_ranges(
        &self,
    ) -> impl Iterator<Item = (&PeerName, Universe, RangeId)> + '_ {
        let reachable = self.peers.iter().filter(|(_, peer)| peer.reachable);
        reachable.filter_map(|(name, peer)| {
            let (universe, range) = peer.other_range?;
            Some((name, universe, range))
        })
    }

    /// Drops the ring and joins another range. The next message brings its ring.
    pub(super) fn join(&mut self, range: RangeId) {
        if range.reset > self.range.reset {
            self.drop_invented();
            self.start_settling();
        } else {
            self.block_from_other_range = !self.blocks.is_empty();
        }
        self.range = range;
        self.admission = super::Admission::Listening;
        self.ring = Ring::undecided(self.allocator.universe());
        self.update_plan();
        self.round = super::Round::default();
        self.removing.clear();
        self.forgetting.clear();
        self.blocked.clear();
        self.announced_held = None;
        self.contested = false;
        self.answered_gone = 0;
        self.wants = Wants::default();
        self.search = super::Search::default();
        self.inquiry = Inquiry::default();
        self.unsaved = true;
    }
}
