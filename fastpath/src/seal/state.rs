//! The counter or the replay window of a key.

use std::fmt::Debug;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// The words in which a key counts. They are 0 for a new key. If they outlive the process, the next
/// one goes on with the key, and neither repeats a nonce nor accepts a datagram again.
#[derive(Debug)]
pub enum KeyState {
    /// Words of its own.
    Own(Box<[AtomicU64]>),
    /// Words of somebody else, which serve no other key until the lease is dropped.
    Lent(&'static [AtomicU64], Arc<dyn Debug + Send + Sync>),
}

impl KeyState {
    pub(super) fn new(words: usize) -> Self {
        Self::Own((0..words).map(|_| AtomicU64::new(0)).collect())
    }
}

impl Deref for KeyState {
    type Target = [AtomicU64];

    #[inline]
    fn deref(&self) -> &[AtomicU64] {
        match self {
            Self::Own(words) => words,
            Self::Lent(words, _) => words,
        }
    }
}
