//! Messages on the [stream](crate::stream) of a control connection.
//!
//! The length is checked before any part of the body is stored: at most 4 KiB for most kinds,
//! 128 KiB for entries and lists of identities, and 1 MiB for gossip.

use super::message::{Message, MessageError};
use crate::stream::{PREAMBLE_LEN, PreambleError, check_preamble, frame, kind};

/// Largest message, including its kind, in bytes.
pub const MAX_MESSAGE: usize = 1 << 20;

/// Length and kind.
const HEADER_LEN: usize = 5;
/// Limit for small kinds, and for all but the member list during the handshake.
const MAX_SMALL: usize = 4 << 10;
/// Limit for lists. Entries are sent in parts of 64 KiB plus at most one entry of 8 KiB, and 4,096
/// identities with versions take 64 KiB.
const MAX_LIST: usize = 128 << 10;
/// Capacity that an empty receive buffer may keep, in bytes.
const KEPT: usize = 4 << 10;

/// Whether the handshake is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// In progress. The other side may be anyone.
    Handshake,
    /// Complete.
    Established,
}

/// Why a received stream is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The stream does not begin with a preamble of this protocol and version.
    #[error(transparent)]
    Preamble(#[from] PreambleError),
    /// The message exceeds the limit for its kind.
    #[error("message of kind {kind} too long: {length} bytes, limit {limit}")]
    TooLarge {
        /// Kind of the message.
        kind: u8,
        /// Length announced.
        length: u32,
        /// The limit for this kind.
        limit: usize,
    },
    /// The message has no kind.
    #[error("empty message without a kind")]
    Empty,
    /// The message could not be parsed. The next one may be valid.
    #[error("invalid message of kind {kind}: {source}")]
    Message {
        /// Kind of the message.
        kind: u8,
        /// The cause.
        source: MessageError,
    },
}

/// Appends a message with its length.
///
/// The caller has to respect [`MAX_GOSSIP`](crate::MAX_GOSSIP) and split long lists.
pub(crate) fn emit(message: &Message, out: &mut Vec<u8>) {
    frame(out, |out| message.encode(out));
}

/// Splits received bytes into messages.
///
/// Stores at most one incomplete message and the bytes pushed after it. An announced length
/// reserves no memory.
#[derive(Debug, Default)]
pub struct Deframer {
    buffer: Vec<u8>,
    /// Bytes at the start of the buffer that have been consumed.
    read: usize,
    preamble_read: bool,
}

impl Deframer {
    /// A deframer at the start of a connection.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds received bytes, in chunks of any size.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.read);
        self.read = 0;
        if self.buffer.is_empty() && self.buffer.capacity() > KEPT {
            // Large messages are rare, but there may be many connections.
            self.buffer = Vec::new();
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// Number of bytes stored.
    pub fn held(&self) -> usize {
        self.buffer.len() - self.read
    }

    /// The next complete message, if any.
    ///
    /// # Errors
    /// After [`FrameError::Message`], call again for the following message. After any other error
    /// the stream is corrupt and the connection must be closed.
    pub fn next_message(&mut self, stage: Stage) -> Result<Option<Message>, FrameError> {
        if !self.preamble_read && !self.read_preamble()? {
            return Ok(None);
        }
        let rest = &self.buffer[self.read..];
        let Some((header, rest)) = rest.split_first_chunk::<HEADER_LEN>() else {
            // An empty message can be rejected without waiting for the kind.
            return if rest.starts_with(&[0; 4]) {
                Err(FrameError::Empty)
            } else {
                Ok(None)
            };
        };
        let [a, b, c, d, kind] = *header;
        let length = u32::from_be_bytes([a, b, c, d]);
        let limit = limit(kind, stage);
        let size = match usize::try_from(length) {
            Ok(0) => return Err(FrameError::Empty),
            Ok(size) if size <= limit => size,
            _ => {
                return Err(FrameError::TooLarge {
                    kind,
                    length,
                    limit,
                });
            }
        };
        let Some(body) = rest.get(..size - 1) else {
            return Ok(None);
        };
        let message = Message::decode(kind, body);
        self.read += 4 + size;
        message
            .map(Some)
            .map_err(|source| FrameError::Message { kind, source })
    }

    /// Reads the preamble. Returns whether it was complete.
    fn read_preamble(&mut self) -> Result<bool, FrameError> {
        self.preamble_read = check_preamble(&self.buffer[self.read..])?;
        if self.preamble_read {
            self.read += PREAMBLE_LEN;
        }
        Ok(self.preamble_read)
    }
}

/// Size limit for a kind, including the kind itself.
const fn limit(kind: u8, stage: Stage) -> usize {
    match (stage, kind) {
        (_, kind::CREDENTIALS) => MAX_LIST,
        (Stage::Handshake, _) => MAX_SMALL,
        (Stage::Established, kind::ENTRIES | kind::VERSIONS | kind::ASK) => MAX_LIST,
        (
            Stage::Established,
            kind::HELLO
            | kind::REFUSE
            | kind::READY
            | kind::WELCOME
            | kind::PING
            | kind::PONG
            | kind::DIGEST
            | kind::BUCKETS
            | kind::NEED
            | kind::DOUBT
            | kind::OFFER
            | kind::FETCH,
        ) => MAX_SMALL,
        // Gossip, policies, and kinds of newer versions, which are skipped.
        (Stage::Established, _) => MAX_MESSAGE,
    }
}

#[cfg(test)]
mod tests;
