//! Numbers in the kernel's tables. Each is derived from a hash of what it stands for.
//!
//! So a number keeps its meaning, even while a packet is being judged, and a router that restarts
//! finds the numbers that the kernel has. Another build of weft may hash differently. Then all
//! entries are replaced once.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};

use ring::digest::{Context, SHA256};

/// Identifies a class: addresses that the policies of a node's pods treat alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClassId(pub u32);

/// Identifies a profile: all that applies to a pod in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProfileId(pub u32);

/// Identifies a set of ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortSetId(pub u32);

/// Gives each new meaning a number.
#[derive(Default)]
pub(crate) struct Numbers(BTreeSet<u32>);

impl Numbers {
    /// The number for something that has none yet: that of its hash, or the next free one.
    pub(crate) fn assign(&mut self, meaning: &impl Hash) -> u32 {
        let mut number = number(meaning);
        while !self.0.insert(number) {
            number = number.wrapping_add(1);
        }
        number
    }
}

/// A shorter [`digest`].
pub(crate) fn number(meaning: &impl Hash) -> u32 {
    let [a, b, c, d, ..] = digest(meaning).to_be_bytes();
    u32::from_be_bytes([a, b, c, d])
}

/// Hashes with SHA-256, because users choose labels and could make others collide.
pub(crate) fn digest(meaning: &impl Hash) -> u64 {
    let mut digest = Digest(Context::new(&SHA256));
    meaning.hash(&mut digest);
    digest.finish()
}

struct Digest(Context);

impl Hasher for Digest {
    fn write(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn finish(&self) -> u64 {
        let digest = self.0.clone().finish();
        let first = digest.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
        u64::from_be_bytes(*first)
    }
}
