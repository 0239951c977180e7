//! Session keys.

use std::fmt;
use std::sync::Arc;

use zeroize::{Zeroize, ZeroizeOnDrop};

/// An AEAD cipher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum CipherChoice {
    /// AES-256-GCM.
    Aes256Gcm,
    /// ChaCha20-Poly1305.
    ChaCha20Poly1305,
}

impl CipherChoice {
    /// The name in status.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Aes256Gcm => "aes-256-gcm",
            Self::ChaCha20Poly1305 => "chacha20-poly1305",
        }
    }

    /// The bit in an initiation's cipher set, which is also the number in the response.
    pub(crate) const fn bit(self) -> u8 {
        match self {
            Self::Aes256Gcm => 1,
            Self::ChaCha20Poly1305 => 2,
        }
    }

    pub(crate) const fn of_bit(bit: u8) -> Option<Self> {
        match bit {
            1 => Some(Self::Aes256Gcm),
            2 => Some(Self::ChaCha20Poly1305),
            _ => None,
        }
    }
}

/// Bit beside the ciphers in an offer and its answer: the sender accepts several frames in one
/// datagram.
pub(crate) const AGGREGATES: u8 = 4;
/// Likewise: the sender accepts lanes.
pub(crate) const LANES: u8 = 8;
/// All bits that are not ciphers.
pub(crate) const FEATURES: u8 = AGGREGATES | LANES;

/// A key for one direction.
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop)]
pub struct DirectionKey {
    /// The epoch in the sleeve header; never 0.
    pub epoch: u16,
    /// The cipher.
    #[zeroize(skip)]
    pub cipher: CipherChoice,
    /// Whether the receiver accepts several frames in one datagram.
    #[zeroize(skip)]
    pub aggregates: bool,
    /// Whether the receiver accepts [lanes](wire::sleeve::Lane).
    #[zeroize(skip)]
    pub lanes: bool,
    /// The key.
    pub key: [u8; 32],
}

impl fmt::Debug for DirectionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DirectionKey")
            .field("epoch", &self.epoch)
            .field("cipher", &self.cipher)
            .finish_non_exhaustive()
    }
}

/// The current keys for one peer. A key in use is never moved in memory, so two values can be
/// compared by pointer.
#[derive(Debug, Clone, Default)]
pub struct SessionKeys {
    /// For encryption; None without a session.
    pub sealing: Option<Arc<DirectionKey>>,
    /// For decryption; at most three.
    pub opening: Vec<Arc<DirectionKey>>,
}
