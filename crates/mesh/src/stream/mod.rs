//! How control connections begin, encrypted or not.
//!
//! Each side sends eight bytes once, then messages with a length prefix:
//!
//! ```text
//! 'w' 'e' 'f' 't' | oldest version u16 | newest version u16      once
//! length u32 | kind u8 | body, length - 1 bytes                  each message
//! ```
//!
//! Numbers are big-endian. The preamble, the framing and the [`Refusal`] are the same in all
//! versions, so that incompatible nodes can report their versions to each other.

mod address;
mod refusal;

pub(crate) use address::Address;
pub(crate) use refusal::{MAX_INSTEAD, printable};
pub use refusal::{Refusal, RefusalCode};

/// Protocol version of this release.
pub const VERSION: u16 = 2;
/// Length of the preamble, in bytes.
pub const PREAMBLE_LEN: usize = 8;

const MAGIC: [u8; 4] = *b"weft";

/// Message kinds: the byte after the length. Numbers are never reused.
pub(crate) mod kind {
    pub(crate) const HELLO: u8 = 1;
    pub(crate) const REFUSE: u8 = 2;
    pub(crate) const READY: u8 = 3;
    pub(crate) const WELCOME: u8 = 4;
    // Version 1 used 5 and 6 for lists of peers and leaving nodes, and 9 for gossip.
    pub(crate) const PING: u8 = 7;
    pub(crate) const PONG: u8 = 8;
    pub(crate) const ENTRIES: u8 = 10;
    pub(crate) const DIGEST: u8 = 11;
    pub(crate) const BUCKETS: u8 = 12;
    pub(crate) const VERSIONS: u8 = 13;
    pub(crate) const ASK: u8 = 14;
    pub(crate) const NEED: u8 = 15;
    pub(crate) const PARCEL: u8 = 16;
    pub(crate) const BROADCAST: u8 = 17;
    pub(crate) const DOUBT: u8 = 18;
    pub(crate) const CREDENTIALS: u8 = 19;
    pub(crate) const OFFER: u8 = 20;
    pub(crate) const FETCH: u8 = 21;
    pub(crate) const POLICIES: u8 = 22;
    /// Handshake of a [`Channel`](crate::noise::Channel), before any other message. A node without
    /// a password ignores it and waits for the refusal that follows.
    pub(crate) const NOISE: u8 = 32;
    /// The [validity](crate::noise::Validity) of a token, before the dialling side's `NOISE`.
    pub(crate) const VOUCHER: u8 = 33;
}

/// Why no message can be read from the other side.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PreambleError {
    /// The other side uses another protocol.
    #[error("the other side does not speak weft's control protocol (it began with {0:02x?})")]
    NotWeft(Vec<u8>),
    /// The two sides have no protocol version in common.
    #[error(
        "the other side speaks versions {oldest} to {newest} of the control protocol, this node speaks {VERSION}: upgrade the older one"
    )]
    Version {
        /// The other side's oldest version.
        oldest: u16,
        /// The other side's newest version.
        newest: u16,
    },
}

/// The bytes that each side sends first.
pub const fn preamble() -> [u8; PREAMBLE_LEN] {
    let [a, b] = VERSION.to_be_bytes();
    let [w, e, f, t] = MAGIC;
    [w, e, f, t, a, b, a, b]
}

/// Checks the other side's preamble. Returns whether it is complete.
pub(crate) fn check_preamble(received: &[u8]) -> Result<bool, PreambleError> {
    let begun = received.len().min(MAGIC.len());
    if received[..begun] != MAGIC[..begun] {
        return Err(PreambleError::NotWeft(received[..begun].to_vec()));
    }
    let Some(&[_, _, _, _, a, b, c, d]) = received.first_chunk::<PREAMBLE_LEN>() else {
        return Ok(false);
    };
    let (oldest, newest) = (u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]));
    if !(oldest..=newest).contains(&VERSION) {
        return Err(PreambleError::Version { oldest, newest });
    }
    Ok(true)
}

/// Appends a message, whose kind and body `encode` writes, with its length.
pub(crate) fn frame(out: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    encode(out);
    let length = u32::try_from(out.len() - start - 4).expect("messages are at most 1 MiB");
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}
