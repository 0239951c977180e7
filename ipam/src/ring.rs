//! The ring: a CRDT that maps every address of the universe to its owner.
//!
//! # State
//!
//! A ring maps addresses to claims. It is stored as sorted *tokens*: a token's claim applies from
//! its start up to the next token. The first token is at the universe's first address, so the ring
//! covers each address exactly once. Neighbouring tokens have different claims, so equal rings are
//! equal values.
//!
//! # Merge
//!
//! Claims are totally ordered by epoch, version, block and owner. Undecided addresses are below all
//! claims. A merge keeps the greater claim at each address. It is therefore commutative,
//! associative and idempotent for any two rings, even corrupt ones. Claims are only replaced, never
//! deleted, so there are no tombstones.
//!
//! # Who may write
//!
//! Within an epoch only the owner of a range replaces its claim, with a higher version. It does so
//! to give the range away or to coalesce it. Only a take-over raises the epoch. The functions in
//! `edit` follow these rules.

mod digest;
mod edit;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use wire::PeerName;

pub use self::digest::Digest;
pub(crate) use self::digest::Hash;
pub use self::edit::EditError;
use crate::range::{Range, Universe};
use crate::range_set::RangeSet;
use crate::roster::{MAX_MEMBERS, Member, Roster};

/// Maximum number of tokens. A cluster of 1,000 nodes with blocks of 256 addresses has 4,096 tokens
/// in a /12. More than 64 Ki tokens come from a bug or an attack, and would use memory on every
/// node.
pub(crate) const MAX_TOKENS: usize = 1 << 16;

/// Ownership of a range. Claims are compared in the order of the fields.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Claim {
    /// Raised when a successor takes over the range from a removed owner.
    pub epoch: u32,
    /// Raised when the owner changes the claim. Starts at 1.
    pub version: u64,
    /// Odd: the range is the owner's node block. Even: it is part of the pool.
    pub block: u32,
    /// The node that may allocate from the range.
    pub owner: PeerName,
}

impl Claim {
    /// Whether the range is a node block. Only pods of its owner get addresses there, and it is not
    /// taken over with the pool.
    pub fn is_node_block(&self) -> bool {
        self.block % 2 == 1
    }

    /// Whether this is a take-over that not all other nodes have acknowledged.
    pub fn is_unconfirmed(&self) -> bool {
        self.epoch > 0 && self.version == 1
    }
}

/// Start of a range with one claim on it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Token {
    start: u128,
    /// `None`: undecided.
    claim: Option<Claim>,
}

/// A range of the ring with its claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    /// The addresses.
    pub range: Range,
    /// The claim on all of them.
    pub claim: Claim,
}

/// A range whose claim changed in a merge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reassigned {
    /// The addresses.
    pub range: Range,
    /// The previous claim.
    pub before: Option<Claim>,
    /// The new claim.
    pub after: Claim,
}

/// A set of claims that one node sends to another: the whole ring, the result of an edit, or the
/// parts where two digests differ.
///
/// Segments are sorted, disjoint and inside the universe. Addresses without a segment count as
/// undecided, so merging a delta follows the same laws as merging a ring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delta {
    pub(crate) universe: Universe,
    pub(crate) segments: Vec<Segment>,
    pub(crate) roster: Roster,
}

impl Delta {
    /// The universe of the ring.
    pub fn universe(&self) -> Universe {
        self.universe
    }

    /// The claims, ordered by address.
    pub fn segments(&self) -> &[Segment] {
        &self.segments
    }

    /// Whether it has neither claims nor roster entries.
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty() && self.roster.is_empty()
    }
}

/// The reason why a delta was not merged. The ring is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MergeError {
    /// The other ring has a different universe.
    #[error(
        "peer uses the range {theirs}, this node {mine}: start all nodes with the same --range"
    )]
    OtherUniverse {
        /// The universe of this ring.
        mine: Universe,
        /// The universe of the delta.
        theirs: Universe,
    },
    /// The merged ring would have more than 65,536 tokens.
    #[error(
        "merged ring would have {tokens} tokens, more than {MAX_TOKENS}: the update is ignored"
    )]
    TooFragmented {
        /// Number of tokens after the merge.
        tokens: usize,
    },
    /// The merged roster would have more than 16,384 nodes.
    #[error(
        "merged roster would have {members} nodes, more than {MAX_MEMBERS}: the update is ignored"
    )]
    TooManyMembers {
        /// Number of nodes after the merge.
        members: usize,
    },
}

/// The owners of all addresses of a universe.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Ring {
    universe: Universe,
    /// Clones share them.
    tokens: Arc<Vec<Token>>,
    roster: Roster,
}

impl Ring {
    /// A ring without owners.
    pub fn undecided(universe: Universe) -> Self {
        let start = universe.range().first();
        Self {
            universe,
            tokens: vec![Token { start, claim: None }].into(),
            roster: Roster::new(),
        }
    }

    /// A ring that one node owns entirely. Every range starts this way.
    pub fn owned(universe: Universe, owner: PeerName) -> Self {
        let mut ring = Self::undecided(universe);
        Arc::make_mut(&mut ring.tokens)[0].claim = Some(Claim {
            epoch: 0,
            version: 1,
            block: 0,
            owner,
        });
        ring
    }

    /// The range that the ring divides.
    pub fn universe(&self) -> Universe {
        self.universe
    }

    /// Whether no address has an owner.
    pub fn is_undecided(&self) -> bool {
        self.tokens.iter().all(|token| token.claim.is_none())
    }

    /// The nodes that take part.
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Updates a roster entry. Returns whether it changed.
    pub(crate) fn note(&mut self, name: &PeerName, member: Member) -> bool {
        self.roster.note(name, member)
    }

    pub(crate) fn roster_mut(&mut self) -> &mut Roster {
        &mut self.roster
    }

    /// Whether merging the delta would succeed and change nothing.
    pub(crate) fn includes(&self, delta: &Delta) -> bool {
        let has = |segment: &Segment| {
            self.claims_within(segment.range)
                .all(|mine| mine >= Some(&segment.claim))
        };
        delta.universe == self.universe
            && delta.segments.iter().all(has)
            && !delta
                .roster
                .iter()
                .any(|(name, member)| self.roster.lacks(name, member))
    }

    /// Number of tokens. Memory and message size grow with it.
    pub fn tokens(&self) -> usize {
        self.tokens.len()
    }

    /// All ranges with their claims, in order. They cover the whole universe.
    pub fn ranges(&self) -> impl Iterator<Item = (Range, Option<&Claim>)> + '_ {
        self.ranges_from(0)
    }

    fn ranges_from(&self, token: usize) -> impl Iterator<Item = (Range, Option<&Claim>)> + '_ {
        let (tokens, end) = (&self.tokens[token..], self.universe.range().last());
        let lasts = tokens
            .iter()
            .skip(1)
            .map(|next| next.start - 1)
            .chain([end]);
        tokens.iter().zip(lasts).map(|(token, last)| {
            let range = Range::new(token.start, last).expect("tokens are sorted and unique");
            (range, token.claim.as_ref())
        })
    }

    /// The parts of a window with their claims, in order.
    pub(crate) fn ranges_within(
        &self,
        window: Range,
    ) -> impl Iterator<Item = (Range, Option<&Claim>)> + '_ {
        let behind = self
            .tokens
            .partition_point(|token| token.start <= window.first());
        let ranges = self.ranges_from(behind.saturating_sub(1));
        ranges.map_while(move |(range, claim)| Some((range.overlap(&window)?, claim)))
    }

    /// The claim on an address of the universe.
    pub fn claim(&self, address: u128) -> Option<&Claim> {
        if !self.universe.range().contains(address) {
            return None;
        }
        let behind = self.tokens.partition_point(|token| token.start <= address);
        self.tokens[behind - 1].claim.as_ref()
    }

    /// The claims on a range of the universe, in order.
    pub(crate) fn claims_within(&self, range: Range) -> impl Iterator<Item = Option<&Claim>> + '_ {
        let behind = self
            .tokens
            .partition_point(|token| token.start <= range.first());
        let from = self.tokens[behind.saturating_sub(1)..].iter();
        let within = from.take_while(move |token| token.start <= range.last());
        within.map(|token| token.claim.as_ref())
    }

    /// The owner of this range, if it belongs entirely to one node's confirmed part of the pool.
    pub(crate) fn pool_owner(&self, range: Range) -> Option<&PeerName> {
        let mut claims = self.claims_within(range);
        let first = claims.next()??;
        let pool = |claim: &Claim| {
            claim.owner == first.owner && !claim.is_node_block() && !claim.is_unconfirmed()
        };
        let whole = pool(first) && claims.all(|claim| claim.is_some_and(pool));
        whole.then_some(&first.owner)
    }

    /// The owner of an address.
    pub fn owner_of(&self, address: u128) -> Option<&PeerName> {
        self.claim(address).map(|claim| &claim.owner)
    }

    /// All addresses that a node owns.
    pub fn owned_by(&self, peer: &PeerName) -> RangeSet {
        self.ranges()
            .filter(|(_, claim)| claim.is_some_and(|claim| claim.owner == *peer))
            .map(|(range, _)| range)
            .collect()
    }

    /// The part of the pool that a node owns: all its addresses except node blocks.
    pub(crate) fn pool_of(&self, peer: &PeerName) -> RangeSet {
        let pool = |claim: &Claim| claim.owner == *peer && !claim.is_node_block();
        self.ranges()
            .filter(|(_, claim)| claim.is_some_and(pool))
            .map(|(range, _)| range)
            .collect()
    }

    /// All owners with the number of addresses that they own.
    pub fn owners(&self) -> BTreeMap<&PeerName, u128> {
        self.owners_within(self.universe.range())
    }

    /// All owners in a window, with the number of addresses that they own there.
    pub(crate) fn owners_within(&self, window: Range) -> BTreeMap<&PeerName, u128> {
        self.sizes_within(window, |_| true)
    }

    /// Like [`Self::owners_within`], without node blocks.
    pub(crate) fn pools_within(&self, window: Range) -> BTreeMap<&PeerName, u128> {
        self.sizes_within(window, |claim| !claim.is_node_block())
    }

    fn sizes_within(&self, window: Range, counts: fn(&Claim) -> bool) -> BTreeMap<&PeerName, u128> {
        let mut owners = BTreeMap::new();
        for (part, claim) in self.ranges_within(window) {
            if let Some(claim) = claim.filter(|claim| counts(claim)) {
                *owners.entry(&claim.owner).or_insert(0) += part.size();
            }
        }
        owners
    }

    /// The whole ring as a delta.
    pub fn delta(&self) -> Delta {
        Delta {
            roster: self.roster.clone(),
            ..self.delta_within(&[self.universe.range()])
        }
    }

    /// The claims within some windows, without roster entries. The windows must be sorted.
    pub(crate) fn delta_within(&self, windows: &[Range]) -> Delta {
        let parts = windows
            .iter()
            .flat_map(|window| self.ranges_within(*window));
        let segments = parts
            .filter_map(|(range, claim)| {
                Some(Segment {
                    range,
                    claim: claim?.clone(),
                })
            })
            .collect();
        Delta {
            universe: self.universe,
            segments,
            roster: Roster::new(),
        }
    }

    /// Merges a delta: the greater claim at each address wins. Returns the ranges whose claims
    /// changed, in order. Takes one pass over both.
    pub fn merge(&mut self, delta: &Delta) -> Result<Vec<Reassigned>, MergeError> {
        if delta.universe != self.universe {
            return Err(MergeError::OtherUniverse {
                mine: self.universe,
                theirs: delta.universe,
            });
        }
        let (tokens, reassigned) = self.overlaid(&delta.segments);
        if tokens.len() > MAX_TOKENS && tokens.len() > self.tokens.len() {
            return Err(MergeError::TooFragmented {
                tokens: tokens.len(),
            });
        }
        let members = self.roster.len_with(&delta.roster);
        if members > MAX_MEMBERS && members > self.roster.len() {
            return Err(MergeError::TooManyMembers { members });
        }
        self.tokens = tokens.into();
        self.roster.merge(&delta.roster);
        Ok(reassigned)
    }

    /// This ring with the claims of some ranges replaced, even by lesser ones. The ranges must be
    /// sorted, disjoint and inside the universe.
    pub(crate) fn replaced(&self, parts: &[(Range, Option<Claim>)]) -> Self {
        let mut tokens = Tokens(Vec::with_capacity(self.tokens.len() + 2 * parts.len()));
        let mut parts = parts.iter().peekable();
        for (range, claim) in self.ranges() {
            tokens.push(range.first(), claim);
            while let Some((part, instead)) = parts.peek() {
                let Some(both) = range.overlap(part) else {
                    break; // it starts after this range
                };
                tokens.push(both.first(), instead.as_ref());
                if both.last() < range.last() {
                    tokens.push(both.last() + 1, claim);
                }
                if part.last() > range.last() {
                    break; // it continues in the next range
                }
                parts.next();
            }
        }
        Self {
            universe: self.universe,
            tokens: tokens.0.into(),
            roster: self.roster.clone(),
        }
    }

    /// The tokens of this ring merged with `segments`, which must be sorted, disjoint and inside
    /// the universe.
    fn overlaid(&self, segments: &[Segment]) -> (Vec<Token>, Vec<Reassigned>) {
        let mut tokens = Tokens(Vec::with_capacity(self.tokens.len() + 2));
        let mut reassigned = Vec::new();
        let mut theirs = segments.iter().peekable();
        for (range, mine) in self.ranges() {
            tokens.push(range.first(), mine);
            while let Some(segment) = theirs.peek() {
                let Some(both) = range.overlap(&segment.range) else {
                    break; // it starts after this range
                };
                if Some(&segment.claim) > mine {
                    tokens.push(both.first(), Some(&segment.claim));
                    if both.last() < range.last() {
                        tokens.push(both.last() + 1, mine);
                    }
                    reassigned.push(Reassigned {
                        range: both,
                        before: mine.cloned(),
                        after: segment.claim.clone(),
                    });
                }
                if segment.range.last() > range.last() {
                    break; // it continues in the next range
                }
                theirs.next();
            }
        }
        (tokens.0, reassigned)
    }
}

impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "ring of {}", self.universe)?;
        let family = self.universe.family();
        for (range, claim) in self.ranges() {
            match claim {
                Some(Claim {
                    epoch,
                    version,
                    block,
                    owner,
                }) => {
                    writeln!(
                        f,
                        "  {} {owner} epoch {epoch} version {version} block {block}",
                        range.text(family)
                    )?;
                }
                None => writeln!(f, "  {} undecided", range.text(family))?,
            }
        }
        Ok(())
    }
}

/// Builds a sorted token list. Skips a token with the same claim as its predecessor, and replaces a
/// token at the same address.
struct Tokens(Vec<Token>);

impl Tokens {
    fn push(&mut self, start: u128, claim: Option<&Claim>) {
        if self.0.last().is_some_and(|last| last.start == start) {
            self.0.pop();
        }
        if self
            .0
            .last()
            .is_none_or(|last| last.claim.as_ref() != claim)
        {
            self.0.push(Token {
                start,
                claim: claim.cloned(),
            });
        }
    }
}
