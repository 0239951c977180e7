//! Changes that a node makes to the ring. Each returns a delta for the other nodes. Every new claim
//! is greater than the claim that it replaces, so merging the delta has the same effect.

use wire::PeerName;

use super::{Claim, Delta, Ring, Segment};
use crate::node_block::NodeBlock;
use crate::range::Range;
use crate::roster::Roster;

/// The reason why an edit was refused. The ring is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    /// The node does not own the whole range.
    #[error("range {range} is not entirely owned by {by}: only the owner can give space away")]
    NotOwner {
        /// The range as text.
        range: String,
        /// The node that tried to give it away.
        by: PeerName,
    },
    /// A version or epoch is at its maximum, or the ring has too many tokens.
    #[error(
        "cannot change the claim on {range}: the ring has reached its limit of versions or tokens"
    )]
    Exhausted {
        /// The range as text.
        range: String,
    },
}

impl Ring {
    /// `from` gives a part of its pool to `to`. Only call this on the node `from`.
    pub fn give(
        &mut self,
        range: Range,
        from: &PeerName,
        to: &PeerName,
    ) -> Result<Delta, EditError> {
        self.edit_pool(range, from, |claim| {
            Some(Claim {
                version: claim.version.checked_add(1)?,
                owner: to.clone(),
                ..claim.clone()
            })
        })
    }

    /// `from` gives a part of its pool to `to` as a node block. The block's number will be greater
    /// than `above`, the number of the latest freed block of `to`. Only call this on the node
    /// `from`.
    pub fn give_block(
        &mut self,
        range: Range,
        from: &PeerName,
        to: &PeerName,
        above: u32,
    ) -> Result<Delta, EditError> {
        let number = self.next_number(range, above);
        self.edit_pool(range, from, |claim| {
            Some(Claim {
                version: claim.version.checked_add(1)?,
                block: number?,
                owner: to.clone(),
                ..claim.clone()
            })
        })
    }

    /// `me` turns a part of its pool into its node block. Other nodes may not know of it when `me`
    /// is removed, so the claim starts unconfirmed, like a take-over. Only call this on the node
    /// `me`.
    pub fn reserve_block(
        &mut self,
        range: Range,
        me: &PeerName,
        above: u32,
    ) -> Result<Delta, EditError> {
        let number = self.next_number(range, above);
        self.edit_pool(range, me, |claim| {
            Some(Claim {
                epoch: claim.epoch.checked_add(1)?,
                version: 1,
                block: number?,
                owner: me.clone(),
            })
        })
    }

    /// Confirms the take-overs of `me` in this range. Only call this on the node `me`.
    pub fn confirm(&mut self, range: Range, me: &PeerName) -> Result<Delta, EditError> {
        self.edit(|part, claim| {
            let mine = claim.owner == *me && claim.is_unconfirmed() && range.covers(&part);
            mine.then(|| {
                Some(Claim {
                    version: 2,
                    ..claim.clone()
                })
            })
        })
    }

    /// Merges neighbouring ranges that `me` owns in the same epoch into one claim, to reduce
    /// fragmentation. Only call this on the node `me`.
    ///
    /// Epochs stay unchanged: a raised epoch could override a take-over in progress.
    pub fn coalesce(&mut self, me: &PeerName) -> Result<Delta, EditError> {
        let mut runs: Vec<(Segment, usize)> = Vec::new();
        for (range, claim) in self.ranges() {
            // Raising the version of an unconfirmed claim would confirm it.
            let mine = |claim: &&Claim| {
                claim.owner == *me && !claim.is_unconfirmed() && !claim.is_node_block()
            };
            let Some(claim) = claim.filter(mine) else {
                continue;
            };
            match runs.last_mut() {
                Some((run, parts))
                    if run.range.last() + 1 == range.first() && run.claim.epoch == claim.epoch =>
                {
                    run.range = Range::new(run.range.first(), range.last()).expect("in order");
                    run.claim.version = run.claim.version.max(claim.version);
                    run.claim.block = run.claim.block.max(claim.block);
                    *parts += 1;
                }
                _ => runs.push((
                    Segment {
                        range,
                        claim: claim.clone(),
                    },
                    1,
                )),
            }
        }
        let mut segments = Vec::new();
        for (mut run, _) in runs.into_iter().filter(|(_, parts)| *parts > 1) {
            let version = run.claim.version.checked_add(1);
            run.claim.version = version.ok_or_else(|| self.exhausted(run.range))?;
            segments.push(run);
        }
        self.apply(segments)
    }

    /// `successor` takes over the pool ranges of `gone` in a new epoch, which overrides any claim
    /// that `gone` can still make. The caller must be sure that `gone` is removed and has only one
    /// successor. Node blocks are kept: `gone` may return and use them.
    pub fn take_over(&mut self, gone: &PeerName, successor: &PeerName) -> Result<Delta, EditError> {
        self.edit(|_, claim| {
            let pool = claim.owner == *gone && !claim.is_node_block();
            pool.then(|| taken_over(claim, successor, claim.block))
        })
    }

    /// Returns the node blocks of `gone` to the pool, owned by `successor`. The caller must be sure
    /// that the machine is wiped or scrapped.
    pub fn free_blocks(
        &mut self,
        gone: &PeerName,
        successor: &PeerName,
    ) -> Result<Delta, EditError> {
        self.edit(|_, claim| {
            let block = claim.owner == *gone && claim.is_node_block();
            block.then(|| taken_over(claim, successor, claim.block.checked_add(1)?))
        })
    }

    /// Like [`Self::free_blocks`], for a block from the mesh entry of its owner. Where the ring has
    /// the block as part of the pool, the claims get a number above the block's.
    pub fn free_named(
        &mut self,
        block: NodeBlock,
        successor: &PeerName,
    ) -> Result<Delta, EditError> {
        let there = self.delta_within(&[block.range]).segments;
        let due = there
            .into_iter()
            .filter(|segment| !segment.claim.is_node_block() && segment.claim.block < block.number);
        let freed = due.map(|Segment { range, claim }| {
            let claim = taken_over(&claim, successor, block.number.checked_add(1)?)?;
            Some(Segment { range, claim })
        });
        let freed: Option<Vec<Segment>> = freed.collect();
        self.apply(freed.ok_or_else(|| self.exhausted(block.range))?)
    }

    /// Repeats the unconfirmed take-overs of `me`, two epochs later. A node that was asked to
    /// confirm them may have answered with a claim in the next epoch, and the new claims must
    /// override that one.
    pub fn outbid(&mut self, me: &PeerName) -> Result<Delta, EditError> {
        self.edit(|_, claim| {
            let mine = claim.owner == *me && claim.is_unconfirmed();
            mine.then(|| {
                Some(Claim {
                    epoch: claim.epoch.checked_add(2)?,
                    ..claim.clone()
                })
            })
        })
    }

    /// Changes the claims on a range, which must belong entirely to the pool of `owner`.
    fn edit_pool(
        &mut self,
        range: Range,
        owner: &PeerName,
        change: impl Fn(&Claim) -> Option<Claim>,
    ) -> Result<Delta, EditError> {
        let mut segments = Vec::new();
        for (owned, claim) in self.ranges() {
            let Some(part) = owned.overlap(&range) else {
                continue;
            };
            let mine = |claim: &&Claim| claim.owner == *owner && !claim.is_node_block();
            let Some(claim) = claim.filter(mine) else {
                break;
            };
            let claim = change(claim).ok_or_else(|| self.exhausted(range))?;
            segments.push(Segment { range: part, claim });
        }
        let covered: u128 = segments.iter().map(|segment| segment.range.size()).sum();
        if covered != range.size() {
            return Err(EditError::NotOwner {
                range: range.text(self.universe.family()),
                by: owner.clone(),
            });
        }
        self.apply(segments)
    }

    /// Changes every claim for which `change` returns a value. An inner `None` means that a number
    /// is at its maximum.
    fn edit(
        &mut self,
        change: impl Fn(Range, &Claim) -> Option<Option<Claim>>,
    ) -> Result<Delta, EditError> {
        let mut segments = Vec::new();
        for (range, claim) in self.ranges() {
            let Some(changed) = claim.and_then(|claim| change(range, claim)) else {
                continue;
            };
            let claim = changed.ok_or_else(|| self.exhausted(range))?;
            segments.push(Segment { range, claim });
        }
        self.apply(segments)
    }

    /// The number of a new node block: odd, and above all earlier block numbers in the range.
    fn next_number(&self, range: Range, above: u32) -> Option<u32> {
        let inside = self
            .ranges()
            .filter(|(part, _)| part.overlap(&range).is_some());
        let numbers = inside.filter_map(|(_, claim)| Some(claim?.block));
        let highest = numbers.max().unwrap_or(0).max(above);
        // Freeing the block needs a greater number.
        let number = highest.checked_add(1)? | 1;
        (number < u32::MAX).then_some(number)
    }

    fn exhausted(&self, range: Range) -> EditError {
        let range = range.text(self.universe.family());
        EditError::Exhausted { range }
    }

    fn apply(&mut self, segments: Vec<Segment>) -> Result<Delta, EditError> {
        let delta = Delta {
            universe: self.universe,
            segments,
            roster: Roster::new(),
        };
        if delta.is_empty() {
            return Ok(delta);
        }
        match self.merge(&delta) {
            Ok(_) => Ok(delta),
            Err(_) => Err(self.exhausted(self.universe.range())),
        }
    }
}

/// The unconfirmed claim of a take-over.
fn taken_over(claim: &Claim, successor: &PeerName, block: u32) -> Option<Claim> {
    Some(Claim {
        epoch: claim.epoch.checked_add(1)?,
        version: 1,
        block,
        owner: successor.clone(),
    })
}
