//! Node blocks from mesh entries. Only a node itself can write its mesh entry, but any member can
//! write to the ring. The blocks in mesh entries therefore take precedence, and no member can take
//! another's block.
//!
//! The *plan* is the ring with all announced blocks applied, this node's own ones last. The
//! allocator, gifts and address queries use the plan. Agents exchange the plain ring. It records
//! the blocks too, for releases that do not announce them, and for nodes that join while the owner
//! of a block is away.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use foldhash::fast::FixedState;
use wire::PeerName;

use super::Agent;
use crate::node_block::{MAX_BLOCKS, NodeBlock};
use crate::range::Range;
use crate::range_set::RangeSet;
use crate::ring::{Claim, Ring};
use crate::roster::MAX_MEMBERS;

/// A restart takes less than this.
const AWAY: Duration = Duration::from_secs(600);

impl Agent {
    /// The ring with all announced blocks applied: it decides which node may use which addresses.
    /// Addresses that two other nodes announce have no owner.
    pub fn plan(&self) -> &Ring {
        self.allocator.ring()
    }

    /// The blocks for this node's mesh entry. `None` until it is known whether they were freed.
    pub fn own_blocks(&self) -> Option<Vec<NodeBlock>> {
        (!self.awaits_record).then(|| self.blocks.clone())
    }

    /// Records the blocks from other nodes' mesh entries. They are kept when the entries expire.
    pub fn note_blocks(
        &mut self,
        news: impl IntoIterator<Item = (PeerName, Vec<NodeBlock>)>,
        now: Duration,
    ) {
        self.now = now;
        let universe = self.ring.universe().range();
        let mut changed = false;
        for (name, mut blocks) in news {
            let has_place = self.named.len() < MAX_MEMBERS || self.named.contains_key(&name);
            if name == self.me || !has_place {
                continue;
            }
            // A node that takes the name of another displaces none of its blocks.
            let known = self.named.get(&name).map_or(&[][..], Vec::as_slice);
            let is_new = |block: &NodeBlock| known.iter().all(|known| known.range != block.range);
            blocks.retain(|block| block.is_possible(universe));
            blocks.sort_by_key(|block| (is_new(block), block.range, Reverse(block.number)));
            blocks.dedup_by_key(|block| block.range);
            blocks.truncate(MAX_BLOCKS);
            let peer = self.peers.entry(name.clone()).or_default();
            if !peer.reachable {
                peer.lost_at.get_or_insert(now);
            }
            changed |= self.named.get(&name) != Some(&blocks);
            self.named.insert(name, blocks);
        }
        if changed {
            self.unsaved = true;
            self.update_plan();
            self.ring_changed(now);
        }
    }

    /// Moves the recorded blocks of other nodes out, for a new agent.
    pub fn take_named(&mut self) -> BTreeMap<PeerName, Vec<NodeBlock>> {
        std::mem::take(&mut self.named)
    }

    /// The number of each node's latest block in the ring or in a mesh entry.
    pub fn block_numbers(&self) -> HashMap<PeerName, u32, FixedState> {
        let claims = self.ring.ranges().filter_map(|(_, claim)| claim);
        let recorded = claims.filter(|claim| claim.is_node_block());
        let recorded = recorded.map(|claim| (&claim.owner, claim.block));
        let named = self
            .named_blocks()
            .map(|(name, block)| (name, block.number));
        let mut numbers =
            HashMap::with_capacity_and_hasher(self.named.len(), FixedState::default());
        for (name, number) in recorded.chain(named) {
            let latest = numbers.entry(name.clone()).or_insert(number);
            *latest = number.max(*latest);
        }
        numbers
    }

    /// The blocks that other nodes announce.
    pub(super) fn named_blocks(&self) -> impl Iterator<Item = (&PeerName, NodeBlock)> {
        let all = self.named.iter();
        all.flat_map(|(name, blocks)| blocks.iter().map(move |block| (name, *block)))
    }

    /// Whether another node announces any of these addresses.
    pub(super) fn is_named(&self, place: Range) -> bool {
        self.named_blocks()
            .any(|(_, block)| block.range.overlap(&place).is_some())
    }

    /// Whether `node` announces all of these addresses.
    pub(super) fn names(&self, node: &PeerName, place: Range) -> bool {
        let blocks = self.named.get(node);
        blocks.is_some_and(|blocks| blocks.iter().any(|block| block.range.covers(&place)))
    }

    /// Recomputes the plan after a change of the ring or of a block.
    pub(super) fn update_plan(&mut self) {
        self.allocator.set_ring(self.with_named_blocks());
        let ranges = self.plan().ranges_within(Range::of(self.default_net()));
        let blocks = ranges.filter(|(_, claim)| claim.is_some_and(Claim::is_node_block));
        self.in_blocks = blocks.map(|(range, _)| range.size()).sum();
    }

    fn with_named_blocks(&self) -> Ring {
        if self.ring.is_undecided() {
            return self.ring.clone();
        }
        let mut named: Vec<_> = self.named_blocks().collect();
        named.sort_unstable_by_key(|(_, block)| block.range);
        let (mut end, mut disputed) = (None::<u128>, RangeSet::new());
        for (_, NodeBlock { range, .. }) in &named {
            disputed.extend(end.and_then(|end| Range::new(range.first(), range.last().min(end))));
            end = end.max(Some(range.last()));
        }
        let claim = |owner: &PeerName, block: NodeBlock| Claim {
            epoch: 0,
            version: 1,
            block: block.number,
            owner: owner.clone(),
        };
        let mut parts = Vec::with_capacity(named.len() + MAX_BLOCKS);
        for (name, block) in named {
            if disputed.is_empty()
                && self
                    .own_ranges()
                    .all(|own| own.overlap(&block.range).is_none())
            {
                parts.push((block.range, Some(claim(name, block))));
                continue;
            }
            let mut clear = RangeSet::from_iter([block.range]);
            let others: Vec<Range> = disputed.within(block.range).collect();
            for part in others.into_iter().chain(self.own_ranges()) {
                clear.remove(part);
            }
            parts.extend(clear.iter().map(|part| (part, Some(claim(name, block)))));
        }
        for own in &self.blocks {
            disputed.remove(own.range);
            parts.push((own.range, Some(claim(&self.me, *own))));
        }
        parts.extend(disputed.iter().map(|part| (part, None)));
        parts.sort_by_key(|(part, _)| *part);
        self.ring.replaced(&parts)
    }

    /// Whether the ring has a greater number at a node's block: in the pool, or already in the block
    /// of another node.
    pub(super) fn is_freed(&self, name: &PeerName, block: NodeBlock) -> bool {
        let is_later = |claim: &Claim| {
            claim.block > block.number
                && (!claim.is_node_block() || (claim.owner != *name && !self.is_reachable(name)))
        };
        self.ring
            .claims_within(block.range)
            .all(|claim| claim.is_some_and(is_later))
    }

    /// Forgets blocks of unreachable nodes that were freed. Any member can write that, so it does not
    /// count while a node restarts.
    pub(super) fn forget_freed(&mut self) {
        let lost = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.lost_at.is_some_and(|lost| lost + AWAY <= self.now));
        let away = lost.map(|(name, _)| name).chain(&self.forgetting);
        let blocks = away.flat_map(|name| {
            self.named
                .get(name)
                .into_iter()
                .flatten()
                .map(move |block| (name, *block))
        });
        let freed = blocks.filter(|(name, block)| self.is_freed(name, *block));
        let freed: Vec<_> = freed.map(|(name, block)| (name.clone(), block)).collect();
        for (name, block) in &freed {
            self.named
                .entry(name.clone())
                .or_default()
                .retain(|other| other != block);
        }
        if !freed.is_empty() {
            self.unsaved = true;
            self.update_plan();
        }
    }

    /// Records the blocks of unreachable nodes that lie in this node's own part of the pool.
    /// Reachable nodes request that themselves, and get a share of the pool with it.
    pub(super) fn record_absent(&mut self, now: Duration) {
        let away = self
            .in_own_pool()
            .filter(|(name, _)| !self.is_reachable(name));
        let away: Vec<_> = away.map(|(name, block)| (name.clone(), block)).collect();
        if away.is_empty() {
            return;
        }
        let mut ring = self.ring.clone();
        let mut recorded = Vec::new();
        for (name, block) in away {
            // On error the ring is at its limit and stays unchanged.
            let given = ring.give_block(block.range, &self.me, &name, block.number);
            recorded.extend(given.is_ok().then_some(block.range));
        }
        recorded.sort_unstable();
        let news = ring.delta_within(&recorded);
        self.set_ring(ring, now);
        self.send_update(None, &news);
    }

    /// Announced blocks of other nodes that the ring has as parts of this node's pool.
    pub(super) fn in_own_pool(&self) -> impl Iterator<Item = (&PeerName, NodeBlock)> {
        self.named_blocks()
            .filter(|(_, block)| self.ring.pool_owner(block.range) == Some(&self.me))
    }
}
