//! Messages on control connections.

mod bulk;

use prost::Message as _;
use wire::PeerId;

use super::frame::MAX_MESSAGE;
use super::hello::{Hello, HelloError};
use super::members::Credentials;
use super::proto;
use super::roster::BUCKETS;
use crate::stream::{Refusal, kind};

/// Largest gossip payload, in bytes: a full message less its header and signature.
pub const MAX_GOSSIP: usize = MAX_MESSAGE - 128;
/// Limit for the identities in one message. With versions they take 64 KiB.
pub(crate) const MAX_IDS: usize = 4096;

/// A message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// Each side introduces itself.
    Hello(Box<Hello>),
    /// The sender's member list and admissions: before the Hello, and after each change.
    Credentials(Box<Credentials>),
    /// The admin's policies as an encoded [`Statement`](super::Statement), for a peer that lacks them.
    Policies(Vec<u8>),
    /// Why the sender closes the connection.
    Refuse(Refusal),
    /// The node with the larger identity accepts the connection.
    Ready,
    /// The node with the smaller identity establishes the connection.
    Welcome,
    /// Request for a pong with the same number.
    Ping(u64),
    /// Answer to a ping.
    Pong(u64),
    /// Entries that the receiver lacks, as far as the sender knows.
    Entries(Vec<EntryUpdate>),
    /// Digest of the sender's roster. If the receiver's differs, it answers with `Buckets`.
    Digest(u64),
    /// Digests of all buckets of the sender's roster. The receiver answers with `Versions` for
    /// those that differ.
    Buckets(Box<[u64; BUCKETS]>),
    /// All versions in some buckets of the sender's roster, or changed ones. The receiver sends
    /// entries that are older or missing here, and requests newer ones.
    Versions {
        /// Bit set of complete buckets. Zero for an announcement of changed entries.
        buckets: u64,
        /// Identities and versions.
        known: Vec<(PeerId, u64)>,
    },
    /// Request for the entries of these nodes.
    Ask(Vec<PeerId>),
    /// Whether the sender needs this connection. Initially it does.
    Need(bool),
    /// Gossip for one node, forwarded hop by hop.
    Parcel(Parcel),
    /// Gossip for all nodes.
    Broadcast(Broadcast),
    /// Large broadcasts that the receiver may fetch. An empty list says that the sender takes
    /// offers.
    Offer(Vec<BroadcastId>),
    /// Request for offered broadcasts.
    Fetch(Vec<BroadcastId>),
    /// Request to check whether a neighbour is still running.
    Doubt(Doubt),
    /// A kind of a newer version, to be ignored.
    Unknown(u8),
}

/// An encoded entry in a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryUpdate {
    /// Seconds since the sender lost contact with the owner.
    pub idle: u32,
    /// The owner's encoding.
    pub bytes: Vec<u8>,
}

/// Gossip for one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parcel {
    /// The sender.
    pub from: PeerId,
    /// The receiver.
    pub to: PeerId,
    /// Remaining hops.
    pub hops: u8,
    /// The component that the payload belongs to.
    pub channel: u8,
    /// The payload and the sender's signature.
    pub payload: Vec<u8>,
}

/// Gossip for all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Broadcast {
    /// The sender.
    pub origin: PeerId,
    /// Sequence number, which keeps growing when the sender restarts.
    pub sequence: u64,
    /// Remaining hops.
    pub hops: u8,
    /// The component that the payload belongs to.
    pub channel: u8,
    /// The payload and the sender's signature.
    pub payload: Vec<u8>,
}

/// The origin and the sequence number of a broadcast.
pub type BroadcastId = (PeerId, u64);

impl Broadcast {
    pub(crate) const fn id(&self) -> BroadcastId {
        (self.origin, self.sequence)
    }
}

/// A request to a neighbour of a node that may have failed, forwarded hop by hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Doubt {
    /// The neighbour.
    pub to: PeerId,
    /// Remaining hops.
    pub hops: u8,
    /// The node that may have failed.
    pub about: PeerId,
}

/// Why a message is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The body is not valid Protocol Buffers.
    #[error("the body is not valid Protocol Buffers")]
    Body(#[from] prost::DecodeError),
    /// A field is out of range.
    #[error("the message has an invalid field")]
    Value(#[from] HelloError),
    /// The body is too short for its kind.
    #[error("the body is too short")]
    Short,
}

impl Message {
    /// The name of the message kind.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Hello(_) => "hello",
            Self::Credentials(_) => "credentials",
            Self::Policies(_) => "policies",
            Self::Refuse(_) => "refuse",
            Self::Ready => "ready",
            Self::Welcome => "welcome",
            Self::Ping(_) => "ping",
            Self::Pong(_) => "pong",
            Self::Entries(_) => "entries",
            Self::Digest(_) => "digest",
            Self::Buckets(_) => "buckets",
            Self::Versions { .. } => "versions",
            Self::Ask(_) => "ask",
            Self::Need(_) => "need",
            Self::Parcel(_) => "parcel",
            Self::Broadcast(_) => "broadcast",
            Self::Offer(_) => "offer",
            Self::Fetch(_) => "fetch",
            Self::Doubt(_) => "doubt",
            Self::Unknown(_) => "unknown",
        }
    }

    /// Whether it is gossip, whose senders repair losses.
    pub(crate) const fn is_cargo(&self) -> bool {
        matches!(self, Self::Parcel(_) | Self::Broadcast(_) | Self::Fetch(_))
            || matches!(self, Self::Offer(ids) if !ids.is_empty())
    }

    /// Encodes kind and body, without the length.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Hello(hello) => put(out, kind::HELLO, &hello.to_proto()),
            Self::Credentials(credentials) => put(out, kind::CREDENTIALS, &credentials.to_proto()),
            Self::Policies(bytes) => {
                out.push(kind::POLICIES);
                out.extend_from_slice(bytes);
            }
            Self::Refuse(refusal) => refusal.encode(out),
            Self::Ready => out.push(kind::READY),
            Self::Welcome => out.push(kind::WELCOME),
            Self::Ping(nonce) => put(out, kind::PING, &proto::Ping { nonce: *nonce }),
            Self::Pong(nonce) => put(out, kind::PONG, &proto::Ping { nonce: *nonce }),
            Self::Unknown(kind) => out.push(*kind),
            Self::Entries(_)
            | Self::Digest(_)
            | Self::Buckets(_)
            | Self::Versions { .. }
            | Self::Ask(_)
            | Self::Need(_)
            | Self::Parcel(_)
            | Self::Broadcast(_)
            | Self::Offer(_)
            | Self::Fetch(_)
            | Self::Doubt(_) => self.encode_bulk(out),
        }
    }

    /// Decodes a body.
    pub(crate) fn decode(kind: u8, body: &[u8]) -> Result<Self, MessageError> {
        Ok(match kind {
            kind::HELLO => Self::Hello(Box::new(Hello::from_proto(&proto::Hello::decode(body)?)?)),
            kind::CREDENTIALS => {
                let body = proto::Credentials::decode(body)?;
                Self::Credentials(Box::new(Credentials::from_proto(body)))
            }
            kind::POLICIES => Self::Policies(body.to_vec()),
            kind::REFUSE => Self::Refuse(Refusal::decode(body)?),
            kind::READY => Self::Ready,
            kind::WELCOME => Self::Welcome,
            kind::PING => Self::Ping(proto::Ping::decode(body)?.nonce),
            kind::PONG => Self::Pong(proto::Ping::decode(body)?.nonce),
            other => Self::decode_bulk(other, body)?,
        })
    }
}

fn put(out: &mut Vec<u8>, kind: u8, body: &impl prost::Message) {
    out.push(kind);
    out.extend_from_slice(&body.encode_to_vec());
}
