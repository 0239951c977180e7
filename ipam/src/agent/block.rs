//! Acquires and keeps this node's blocks.
//!
//! The owner of a block's place in the pool gives it to this node. From then on the node stores the
//! block in its own state and uses it without asking, whatever other nodes say. The ring has to
//! record the block as well, or other nodes would treat it as part of the pool. Until it is
//! recorded, this node announces that it uses all of its addresses (`quarantine`), so that their
//! owner does not hand them out.
//!
//! A node whose blocks are almost full gets another one in the same way.

use std::time::Duration;

use wire::PeerName;

use super::Agent;
use super::donation::LOW_WATER;
use super::message::Request;
use crate::node_block::{NodeBlock, around, limit, places, places_starting_in, size};
use crate::range::Range;
use crate::range_set::RangeSet;
use crate::ring::{Claim, Ring};

/// Number of candidate places per attempt. If this node can get blocks in a sixteenth of the range,
/// 64 candidates fail once in 60 times.
const TRIES: usize = 64;
/// Requests per round after all hashed places were unavailable. Requests for pool space wait
/// behind them.
const FALLBACK_REQUESTS: u32 = 3;
/// After this many refusals the search pauses, because the range is almost full.
const REFUSALS: u32 = 16;
/// After this many refusals the search starts over.
const MOST_REFUSALS: u32 = 64 * REFUSALS;
/// Length of the pause.
const PAUSE: Duration = Duration::from_secs(30);

/// State of the search for a block.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(super) struct Search {
    /// Number of places that were refused or whose owner did not answer.
    refused: u32,
    paused_until: Option<Duration>,
}

impl Search {
    /// Pauses the search. The next round gets all of its attempts.
    fn pause(&mut self, now: Duration) {
        self.refused = self.refused.next_multiple_of(REFUSALS) % MOST_REFUSALS;
        self.paused_until = Some(now + PAUSE);
    }
}

impl Agent {
    /// This node's blocks, oldest first. Persisted with [`Agent::state`].
    pub fn blocks(&self) -> &[NodeBlock] {
        &self.blocks
    }

    /// The addresses of its blocks.
    pub(super) fn own_ranges(&self) -> impl Iterator<Item = Range> + '_ {
        self.blocks.iter().map(|block| block.range)
    }

    /// Reports the latest block number of this node that was freed while it was away, from the
    /// cluster's record. 0: none was freed. `None`: the record does not know this node. Then the
    /// ring decides which blocks are still its own, once this node is admitted.
    pub fn freed_up_to(&mut self, number: Option<u32>, now: Duration) {
        let awaited = std::mem::take(&mut self.awaits_record);
        let is_known = number.is_some() || !awaited;
        let number = number.unwrap_or(0);
        if number > self.freed {
            self.freed = number;
            self.unsaved = true;
            // It may have paused because nobody records a freed block.
            self.search = Search::default();
            self.wants.drop_request();
        }
        let mut blocks = self.blocks.clone();
        blocks.retain(|block| is_known && block.number > self.freed);
        self.set_blocks(blocks);
        self.ring_changed(now);
    }

    /// Restores the blocks at the start. If none is in the state, they come from the kernel.
    pub(super) fn restore_blocks(&mut self) {
        let stored = std::mem::take(&mut self.blocks);
        if stored.is_empty() {
            self.add_blocks(self.settings.blocks.clone());
        } else {
            self.set_blocks(stored);
        }
    }

    /// Adds those of these blocks that are valid and that no node has yet.
    fn add_blocks(&mut self, mut found: Vec<NodeBlock>) {
        let universe = self.ring().universe().range();
        let whole = size(Range::of(self.default_net()));
        found.sort_by_key(|block| block.number);
        let mut blocks = self.blocks.clone();
        for block in found {
            let is_own = |own: &NodeBlock| own.range.overlap(&block.range).is_some();
            let is_free = !blocks.iter().any(is_own) && !self.is_named(block.range);
            let is_valid = block.is_possible(universe) && block.number > self.freed;
            // Otherwise a hostile member could assign tiny blocks until the limit is reached.
            let is_whole = blocks.is_empty() || block.range.size() == whole;
            if is_free && is_valid && is_whole && blocks.len() < self.block_limit() {
                blocks.push(block);
            }
        }
        self.set_blocks(blocks);
    }

    fn block_limit(&self) -> usize {
        #[cfg(test)]
        if let Some(limit) = self.block_limit {
            return limit;
        }
        limit(Range::of(self.default_net()))
    }

    /// Adopts the blocks that the ring assigns to this node.
    pub(super) fn adopt_blocks(&mut self) {
        // The persisted ring may be out of date.
        let up_to_date = self.is_admitted() || self.is_fresh();
        // A member could give this node all that it can have.
        if !self.needs_block() || !up_to_date {
            return;
        }
        let mine = |claim: &Claim| {
            claim.owner == self.me && claim.is_node_block() && !claim.is_unconfirmed()
        };
        let default_net = Range::of(self.default_net());
        let mut named: Vec<NodeBlock> = Vec::new();
        for (range, claim) in self.ring().ranges() {
            let Some(number) = claim.filter(|claim| mine(claim)).map(|claim| claim.block) else {
                continue;
            };
            // A block given out of several claims consists of several ranges.
            let whole = |last: &NodeBlock| {
                let joined = Range::new(last.range.first(), range.last())?;
                let next = last.number == number && last.range.last() + 1 == range.first();
                let one = default_net.covers(&joined)
                    && around(joined.first(), default_net).covers(&joined);
                (next && one).then_some(joined)
            };
            match named.last_mut().and_then(|last| Some((whole(last)?, last))) {
                Some((joined, last)) => last.range = joined,
                None => named.push(NodeBlock { range, number }),
            }
        }
        self.add_blocks(named);
    }

    /// Gives up the blocks from another range that a node of this one has too. Both would have one
    /// gateway. This node's pods keep their addresses, and it asks for another block.
    ///
    /// Only a node that has just changed its range does this. Otherwise a member could take
    /// another's block by writing its own name into the ring.
    pub(super) fn release_duplicate_blocks(&mut self) {
        if !self.block_from_other_range || !self.is_admitted() {
            return;
        }
        let mut blocks = self.blocks.clone();
        blocks.retain(|block| !self.is_taken(block));
        self.set_blocks(blocks);
        if self.unrecorded().is_empty() {
            self.block_from_other_range = false;
            self.unsaved = true;
        }
    }

    /// Whether the ring gives a block of this node to another one, which names it too.
    pub(super) fn is_taken(&self, block: &NodeBlock) -> bool {
        self.ring.ranges().any(|(range, claim)| {
            let claim = claim.filter(|claim| claim.is_node_block() && claim.owner != self.me);
            let both = range.overlap(&block.range);
            claim.is_some_and(|claim| both.is_some_and(|both| self.names(&claim.owner, both)))
        })
    }

    fn set_blocks(&mut self, blocks: Vec<NodeBlock>) {
        let ranges = blocks.iter().map(|block| block.range);
        self.allocator.set_blocks(ranges.collect());
        if blocks != self.blocks {
            self.blocks = blocks;
            self.unsaved = true;
            self.update_plan();
        }
    }

    /// The parts of this node's blocks that the ring assigns to other nodes.
    pub(super) fn unrecorded(&self) -> RangeSet {
        let foreign = |claim: &Claim| claim.owner != self.me;
        let ranges = self
            .own_ranges()
            .flat_map(|own| self.ring().ranges_within(own));
        let foreign = ranges.filter(|(_, claim)| claim.is_some_and(foreign));
        foreign.map(|(range, _)| range).collect()
    }

    /// Records the blocks in the ring where they lie in this node's own part of the pool. Otherwise
    /// they could be taken over or given away. The number in the ring is greater than the block's
    /// own, which does not change.
    pub(super) fn mark_blocks(&mut self, now: Duration) {
        if !self.is_admitted() || self.awaits_record {
            return;
        }
        let mine = |claim: &Claim| {
            claim.owner == self.me && !claim.is_node_block() && !claim.is_unconfirmed()
        };
        let lacks = |block: &&NodeBlock| {
            let mut claims = self.ring().claims_within(block.range).flatten();
            claims.any(mine)
        };
        let blocks: Vec<&NodeBlock> = self.blocks.iter().filter(lacks).collect();
        if blocks.is_empty() {
            return;
        }
        let mut marked = self.ring().clone();
        let mut parts = Vec::new();
        for block in blocks {
            let ranges = self.ring().ranges();
            let ranges = ranges.filter(|(_, claim)| claim.is_some_and(mine));
            let within = ranges.filter_map(|(range, _)| range.overlap(&block.range));
            // All parts get the same number.
            let there = self.ring().claims_within(block.range).flatten();
            let above = there.map(|claim| claim.block).max().unwrap_or(0);
            for part in within {
                // On error the ring is at its limit and stays unchanged.
                let _ = marked.give_block(part, &self.me, &self.me, above.max(block.number));
                parts.push(part);
            }
        }
        if marked != *self.ring() {
            parts.sort_unstable();
            let news = marked.delta_within(&parts);
            self.set_ring(marked, now);
            self.send_update(None, &news);
        }
    }

    /// Gives a block to the node that starts a range, unless it has one. No other node knows the
    /// ring yet.
    pub(super) fn mark_first_block(&mut self, ring: &mut Ring) {
        let mut places = places(&self.me, Range::of(self.default_net())).take(TRIES);
        let free = places.find(|place| !self.is_named(*place));
        if let Some(place) = free.filter(|_| self.blocks.is_empty()) {
            // On error the ring is at its limit, and the node uses the pool.
            let _ = ring.give_block(place, &self.me, &self.me, self.latest_number());
        }
    }

    /// Number of this node's latest block, freed or not.
    fn latest_number(&self) -> u32 {
        let numbers = self.blocks.iter().map(|block| block.number);
        numbers.max().unwrap_or(0).max(self.freed)
    }

    /// Whether this node has no block, or few free addresses in its blocks.
    pub(super) fn needs_block(&self) -> bool {
        let window = Range::of(self.default_net());
        self.blocks.is_empty()
            || (self.blocks.len() < self.block_limit()
                && self.allocator.free_in_blocks(window) < LOW_WATER)
    }

    /// Whether this node needs a block and leaves enough to others. A node never gives a block back.
    /// So half of the range stays with the pool, which moves to the nodes that need it.
    fn may_take_block(&self) -> bool {
        let half = Range::of(self.default_net()).size() / 2;
        self.needs_block() && (self.blocks.is_empty() || self.in_blocks < half)
    }

    /// Whether a request for this place is settled: the place is a block of this node that the ring
    /// records, or this node needs no other.
    pub(super) fn has_block(&self, place: Range) -> bool {
        let is_own = self.own_ranges().any(|own| own.covers(&place));
        (is_own || !self.needs_block()) && self.unrecorded().size_within(place) == 0
    }

    /// Whether this node needs a block, or another node that records one of its blocks.
    pub(super) fn seeks_block(&self, now: Duration) -> bool {
        let paused = self.search.paused_until.is_some_and(|until| until > now);
        let free_to = self.is_admitted() && !self.leaving && !self.awaits_record;
        free_to
            && !paused
            && (self.needs_block() || !self.unrecorded().is_empty())
            && !self.reserves_block()
    }

    /// Whether this node has claimed a part of its pool as its block, and not all others have
    /// confirmed it.
    fn reserves_block(&self) -> bool {
        let mine = |claim: &Claim| {
            claim.owner == self.me && claim.is_node_block() && claim.is_unconfirmed()
        };
        let mut claims = self.ring().ranges().filter_map(|(_, claim)| claim);
        claims.any(mine)
    }

    /// Requests a block from the owner of the next candidate place. Returns whether a request was
    /// sent.
    pub(super) fn ask_for_block(&mut self, now: Duration) -> bool {
        if !self.seeks_block(now) {
            return false;
        }
        if self.blocks.is_empty()
            && let Some(place) = self.place_with_pods()
        {
            self.reserve_block(place, now);
            return false;
        }
        let Some((place, owner)) = self.place_of_others() else {
            match self.place_in_own_pool() {
                Some(place) => self.reserve_block(place, now),
                None => self.search.pause(now),
            }
            return false;
        };
        self.request(
            &owner,
            Request {
                window: place,
                size: u64::try_from(place.size()).unwrap_or(u64::MAX),
                urgent: false,
                incarnation: self.incarnation(),
                block_above: Some(self.latest_number()),
            },
            now,
        );
        true
    }

    /// Turns the requested place into the block, if it has come as a part of the pool.
    pub(super) fn reserve_given(&mut self, now: Duration) {
        let asked = self.wants.asked_for_block();
        if let Some(place) = asked.filter(|place| self.is_own_pool(*place)) {
            self.wants.drop_request();
            self.reserve_block(place, now);
        }
    }

    /// Handles a refused or unanswered request for a block at this place, or for its record.
    pub(super) fn block_refused(&mut self, place: Range, now: Duration) {
        let is_own = self.own_ranges().any(|own| own.covers(&place));
        self.search.refused = (self.search.refused + 1) % MOST_REFUSALS;
        if is_own || self.search.refused.is_multiple_of(REFUSALS) {
            self.search.pause(now);
        }
    }

    /// The next candidate place whose owner can be asked, with that owner. Places of blocks that the
    /// ring does not record come first.
    fn place_of_others(&self) -> Option<(Range, PeerName)> {
        let with_owner = |ring: &Ring, place: Range| {
            let owner = ring.pool_owner(place)?;
            let able = *owner != self.me && self.can_be_asked(owner);
            able.then(|| (place, owner.clone()))
        };
        let unrecorded = self.unrecorded();
        let mut own = self.own_ranges().flat_map(|own| unrecorded.within(own));
        let found = own.find_map(|place| with_owner(self.ring(), place));
        if found.is_some() || !self.may_take_block() {
            return found;
        }
        let refused = usize::try_from(self.search.refused).unwrap_or(usize::MAX);
        let mut places = places(&self.me, Range::of(self.default_net()))
            .skip(refused)
            .take(TRIES)
            .peekable();
        let offered = |place| with_owner(self.plan(), place);
        let preferred = *places.peek()?;
        let found = places.find_map(offered);
        if found.is_some() || self.search.refused % REFUSALS >= FALLBACK_REQUESTS {
            return found;
        }
        // Few places are free, or this node reaches few owners yet. The hash still spreads nodes
        // and attempts over them.
        let all: Vec<_> = self.pool_places().filter_map(offered).collect();
        let chosen = (preferred.first() / preferred.size()).checked_rem(all.len() as u128)?;
        all.into_iter().nth(chosen.try_into().ok()?)
    }

    /// Up to [`TRIES`] places from each pool range whose owner can be asked.
    fn pool_places(&self) -> impl Iterator<Item = Range> {
        let default_net = Range::of(self.default_net());
        let is_pool = |claim: &Claim| !claim.is_node_block() && self.can_be_asked(&claim.owner);
        let ranges = self.plan().ranges_within(self.reserve_window());
        let pools = ranges.filter(move |(_, claim)| claim.is_some_and(is_pool));
        pools.flat_map(move |(pool, _)| places_starting_in(pool, default_net).take(TRIES))
    }

    /// Resumes the search if this node has no block, and would ask this peer for pool space.
    pub(super) fn resume_search(&mut self, peer: &PeerName) {
        let has_pool = || self.plan().pool_of(peer).size_within(self.reserve_window()) > 0;
        if self.blocks.is_empty() && !self.wants.is_empty() && has_pool() {
            self.search.paused_until = None;
        }
    }

    /// A candidate place in this node's own part of the pool. All other nodes have to confirm it,
    /// and until then this node requests no space. So it takes a further block only if they can.
    fn place_in_own_pool(&self) -> Option<Range> {
        let mut others = self.ring().roster().alive_except(&self.me);
        let able = self.blocks.is_empty()
            || others.all(|name| self.is_reachable(name) || self.is_excused(name));
        let mut places = places(&self.me, Range::of(self.default_net())).take(TRIES);
        let free = places.find(|place| self.is_own_pool(*place));
        free.filter(|_| able && self.may_take_block())
    }

    fn is_own_pool(&self, place: Range) -> bool {
        let held = |held: &RangeSet| held.size_within(place) > 0;
        self.plan().pool_owner(place) == Some(&self.me) && !self.blocked.values().any(held)
    }

    /// The place in this node's pool with most of its containers. They were started by a release
    /// without blocks, or before this node got one.
    fn place_with_pods(&self) -> Option<Range> {
        let default_net = Range::of(self.default_net());
        let mut places = std::collections::BTreeMap::new();
        for (_, net) in self.allocator.allocations() {
            let at = self.allocator.universe().number(net.addr())?;
            if default_net.contains(at) {
                *places.entry(around(at, default_net)).or_insert(0) += 1;
            }
        }
        let own = places
            .into_iter()
            .filter(|(place, _)| self.is_own_pool(*place));
        own.max_by_key(|(_, pods)| *pods).map(|(place, _)| place)
    }

    /// Claims a part of the own pool as the block. It can be used once all others have confirmed.
    fn reserve_block(&mut self, place: Range, now: Duration) {
        let mut ring = self.ring().clone();
        match ring.reserve_block(place, &self.me, self.latest_number()) {
            Ok(_) => self.set_ring(ring, now),
            Err(_) => self.search.pause(now),
        }
    }
}

impl Agent {
    /// Gives a block to a peer, or records the one that it has. A peer without a part of the pool
    /// also gets a share, so that the next node that joins has another donor.
    pub(super) fn give_block(
        &self,
        ring: &mut Ring,
        to: &PeerName,
        place: Range,
        above: u32,
    ) -> Option<crate::ring::Delta> {
        let held = |by: &PeerName| {
            self.blocked
                .get(by)
                .map_or(0, |held| held.size_within(place))
        };
        let in_use = self.allocator.is_used_within(place)
            || self.blocked.keys().any(|by| by != to && held(by) > 0);
        // A block that the peer already has stays its own. The peer learns which of its addresses
        // others use.
        let has_it = self.names(to, place) || held(to) == place.size();
        let by = if has_it { self.ring() } else { self.plan() };
        let own_block = self.own_ranges().any(|own| own.overlap(&place).is_some());
        if own_block || (in_use && !has_it) || by.pool_owner(place) != Some(&self.me) {
            return None;
        }
        let has_pool = !ring.pool_of(to).is_empty();
        let mut given = vec![place];
        ring.give_block(place, &self.me, to, above).ok()?;
        if !has_pool && let Some(share) = self.share_beside(place) {
            // On error the peer gets no share and requests space when it needs it.
            given.extend(ring.give(share, &self.me, to).is_ok().then_some(share));
        }
        given.sort_unstable();
        Some(ring.delta_within(&given))
    }
}
