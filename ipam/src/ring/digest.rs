//! Digests find the differences between two rings. A digest has a hash for each 64th of the
//! universe and for each 16th of the roster: 0.7 KB for a ring of any size. Only the differing
//! parts are then sent.

use wire::PeerName;

use super::{Delta, MergeError, Ring};
use crate::range::{Range, Universe};
use crate::roster::Roster;

/// Number of parts of a universe. Each costs 8 bytes in the digest.
const PARTS: u128 = 64;

/// Number of parts of the roster. A node belongs to one by the hash of its name.
const ROSTER_PARTS: usize = 16;

/// Hashes of the parts of a ring. Different rings can have equal digests with a probability of
/// 2^-64 per part. That only delays a repair until the next change there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Digest {
    pub(crate) universe: Universe,
    pub(crate) roster: Vec<u64>,
    pub(crate) parts: Vec<u64>,
}

impl Ring {
    /// Computes the digest of this ring.
    pub fn digest(&self) -> Digest {
        let windows = windows(self.universe);
        let mut hashes = vec![Hash::new(); windows.len()];
        let mut at = 0;
        for (range, claim) in self.ranges() {
            while let Some(window) = windows.get(at) {
                if let (Some(part), Some(claim)) = (range.overlap(window), claim) {
                    hashes[at]
                        .add(&part.first().to_be_bytes())
                        .add(&part.last().to_be_bytes())
                        .add(&claim.epoch.to_be_bytes())
                        .add(&claim.version.to_be_bytes())
                        .add_text(claim.owner.as_str());
                    // Zero is skipped, as all releases do: they compare these hashes.
                    if claim.block > 0 {
                        hashes[at].add(&claim.block.to_be_bytes());
                    }
                }
                if window.last() > range.last() {
                    break;
                }
                at += 1;
            }
        }
        Digest {
            universe: self.universe,
            roster: self.roster.hashes(),
            parts: hashes.into_iter().map(|hash| hash.0).collect(),
        }
    }

    /// Answers a digest with the claims of this ring in the parts that differ. Empty if the rings
    /// are equal.
    pub fn answer(&self, theirs: &Digest) -> Result<Delta, MergeError> {
        if theirs.universe != self.universe {
            return Err(MergeError::OtherUniverse {
                mine: self.universe,
                theirs: theirs.universe,
            });
        }
        let mine = self.digest();
        let differing: Vec<Range> = windows(self.universe)
            .into_iter()
            .zip(mine.parts)
            .enumerate()
            .filter(|(i, (_, hash))| theirs.parts.get(*i) != Some(hash))
            .map(|(_, (window, _))| window)
            .collect();
        let mut delta = self.delta_within(&differing);
        delta.roster = self.roster.differing(&theirs.roster);
        Ok(delta)
    }
}

impl Roster {
    /// The hashes of its parts.
    pub(crate) fn hashes(&self) -> Vec<u64> {
        self.hashes.get_or_init(|| self.hash_parts()).clone()
    }

    fn hash_parts(&self) -> Vec<u64> {
        let mut hashes = vec![Hash::new(); ROSTER_PARTS];
        for (name, member) in self.iter() {
            hashes[part_of(name)]
                .add_text(name.as_str())
                .add(&member.incarnation.to_be_bytes())
                .add(&member.gone.to_be_bytes());
        }
        hashes.into_iter().map(|hash| hash.0).collect()
    }

    /// The entries in the parts that differ from those with these hashes. Without hashes, all.
    pub(crate) fn differing(&self, theirs: &[u64]) -> Self {
        let mine = self.hashes();
        if mine == theirs {
            return Self::new();
        }
        self.only(|name, _, _| {
            let part = part_of(name);
            theirs.get(part) != mine.get(part)
        })
    }
}

/// The part of the roster that a node belongs to.
fn part_of(name: &PeerName) -> usize {
    let hash = Hash::new().add_text(name.as_str()).0 % ROSTER_PARTS as u64;
    usize::try_from(hash).expect("below 16")
}

/// The parts in order: 64, or one per address in a smaller universe.
fn windows(universe: Universe) -> Vec<Range> {
    let whole = universe.range();
    // The universe is a network, so its size is a power of two, like PARTS.
    let parts = whole.size().min(PARTS);
    let width = whole.size() / parts;
    (0..parts)
        .map(|i| {
            let first = whole.first() + i * width;
            Range::new(first, first + (width - 1)).expect("a part has at least one address")
        })
        .collect()
}

/// FNV-1a with 64 bits (draft-eastlake-fnv §2). Unlike the standard library's hashers, it gives the
/// same result on every machine and in every release.
#[derive(Clone)]
pub(crate) struct Hash(pub(crate) u64);

impl Hash {
    pub(crate) fn new() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) -> &mut Self {
        for &byte in bytes {
            self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        self
    }

    /// Adds text with an end mark, so that "ab","c" and "a","bc" differ.
    pub(crate) fn add_text(&mut self, text: &str) -> &mut Self {
        self.add(text.as_bytes()).add(&[0xff])
    }
}
