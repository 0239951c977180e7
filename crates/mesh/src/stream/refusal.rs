//! Refusals: why a node closes a connection.

use std::fmt;
use std::net::SocketAddr;

use prost::Message as _;
use wire::Trouble;

use super::{Address, kind};

/// Limit for the reason text, in bytes.
const MAX_TEXT: usize = 300;
/// Limit for the suggested addresses of other nodes.
pub(crate) const MAX_INSTEAD: usize = 8;

/// The reason as a number on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum RefusalCode {
    /// No protocol version in common.
    Version,
    /// Another VXLAN network identifier.
    Network,
    /// A node has connected to itself.
    Myself,
    /// Another node has the same identity.
    Identity,
    /// Another node has the same name.
    Name,
    /// A limit is reached.
    Busy,
    /// An invalid or unexpected message.
    Malformed,
    /// Replaced by a newer connection with the same peer.
    Replaced,
    /// Silence, or a handshake timeout.
    Silent,
    /// The node leaves the network.
    Leaving,
    /// The other side has no password, but this node has one.
    Plain,
    /// The passwords differ.
    Password,
    /// The other side's key is not on the allow list.
    NotAllowed,
    /// The other side is not a member. Its admission may be on its way.
    Outsider,
    /// The other side's token has expired, or is unknown.
    Voucher,
    /// The dialled side runs `weft join`, and cannot dial. Both go on with their roles exchanged.
    Joining,
    /// Neither side needs the connection, or the same router has a newer one.
    Spare,
    /// A code of a newer version.
    Other(u32),
}

impl RefusalCode {
    /// The number on the wire.
    pub const fn number(self) -> u32 {
        match self {
            Self::Version => 1,
            Self::Network => 2,
            Self::Myself => 3,
            Self::Identity => 4,
            Self::Name => 5,
            Self::Busy => 6,
            Self::Malformed => 7,
            Self::Replaced => 8,
            Self::Silent => 9,
            Self::Leaving => 10,
            Self::Plain => 20,
            Self::Password => 21,
            Self::NotAllowed => 22,
            Self::Outsider => 23,
            Self::Voucher => 24,
            Self::Joining => 25,
            Self::Spare => 11,
            Self::Other(number) => number,
        }
    }

    /// Converts a number from the wire.
    pub const fn from_number(number: u32) -> Self {
        match number {
            1 => Self::Version,
            2 => Self::Network,
            3 => Self::Myself,
            4 => Self::Identity,
            5 => Self::Name,
            6 => Self::Busy,
            7 => Self::Malformed,
            8 => Self::Replaced,
            9 => Self::Silent,
            10 => Self::Leaving,
            20 => Self::Plain,
            21 => Self::Password,
            22 => Self::NotAllowed,
            23 => Self::Outsider,
            24 => Self::Voucher,
            25 => Self::Joining,
            11 => Self::Spare,
            other => Self::Other(other),
        }
    }

    /// The condition to raise even if the other side has not authenticated itself.
    pub(crate) const fn condition(self) -> Option<Trouble> {
        match self {
            Self::Version => Some(Trouble::OtherVersion),
            Self::Plain | Self::Password => Some(Trouble::OtherPassword),
            Self::NotAllowed | Self::Outsider => Some(Trouble::NotAllowed),
            _ => None,
        }
    }

    /// Whether only an operator can fix the cause, so there is no point in retrying soon.
    pub const fn is_lasting(self) -> bool {
        matches!(
            self,
            Self::Version
                | Self::Network
                | Self::Identity
                | Self::Plain
                | Self::Password
                | Self::NotAllowed
        )
    }
}

/// Why a connection is closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The reason as a code.
    pub code: RefusalCode,
    /// The reason as printable text, at most 300 bytes.
    pub text: String,
    /// Addresses of other nodes to try instead, at most 8.
    pub instead: Vec<SocketAddr>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct RefusalMessage {
    #[prost(uint32, tag = "1")]
    code: u32,
    #[prost(string, tag = "2")]
    text: String,
    #[prost(message, repeated, tag = "3")]
    instead: Vec<Address>,
}

impl Refusal {
    /// Creates a refusal. Shortens the text and removes control characters, because it may come
    /// from a peer and is shown in logs and terminals.
    pub fn new(code: RefusalCode, text: &str) -> Self {
        Self {
            code,
            text: printable(text, MAX_TEXT),
            instead: Vec::new(),
        }
    }

    /// Appends kind and body.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let message = RefusalMessage {
            code: self.code.number(),
            text: self.text.clone(),
            instead: self.instead.iter().map(Address::new).collect(),
        };
        out.push(kind::REFUSE);
        out.extend_from_slice(&message.encode_to_vec());
    }

    /// Decodes a body.
    pub(crate) fn decode(body: &[u8]) -> Result<Self, prost::DecodeError> {
        let message = RefusalMessage::decode(body)?;
        let instead = message.instead.iter().filter_map(Address::read);
        Ok(Self {
            instead: instead.take(MAX_INSTEAD).collect(),
            ..Self::new(RefusalCode::from_number(message.code), &message.text)
        })
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Returns at most `max` bytes of `text`, without control characters.
pub(crate) fn printable(text: &str, max: usize) -> String {
    let mut out = String::new();
    for c in text.chars().filter(|c| !c.is_control()) {
        if out.len() + c.len_utf8() > max {
            break;
        }
        out.push(c);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_round_trip() {
        for number in 0..40 {
            assert_eq!(RefusalCode::from_number(number).number(), number);
        }
    }

    #[test]
    fn text_is_shortened_and_control_characters_are_removed() {
        let refusal = Refusal::new(RefusalCode::Busy, &format!("\x1b[31mä{}", "ä".repeat(300)));
        assert!(refusal.text.starts_with("[31mä") && refusal.text.len() <= MAX_TEXT);
    }
}
