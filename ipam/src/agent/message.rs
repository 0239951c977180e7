//! The messages between agents, encoded with Protocol Buffers.

use std::cmp::Reverse;

use prost::Message as _;
use wire::PeerName;

use crate::encoding::DecodeError;
use crate::range::{Range, Universe};
use crate::range_id::RangeId;
use crate::range_set::RangeSet;
use crate::ring::{Delta, Digest};

/// Maximum number of address runs in a message. More come from a bug or an attack.
const MAX_RUNS: usize = 1 << 16;

/// A message between agents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Message {
    /// Asks for everything that the sender's digest lacks.
    Sync {
        digest: Digest,
        /// The sender's incarnation. 0: not chosen yet.
        incarnation: u32,
        free: u64,
    },
    /// The answer to `Sync`.
    Answer {
        delta: Delta,
        digest: Digest,
        /// The latest incarnation of the recipient that the sender knows.
        incarnation: u32,
        /// The sender had no ring when it started, and is not admitted yet.
        fresh: bool,
        /// The sender is admitted.
        admitted: bool,
        free: u64,
    },
    /// Changed claims and roster entries.
    Update { delta: Delta, free: u64 },
    /// Asks for space.
    Request(Request),
    /// Refuses a request.
    Denied { window: Range, free: u64 },
    /// Asks to confirm take-overs.
    Confirm {
        round: u64,
        delta: Delta,
        /// The hashes of the sender's roster.
        roster: Vec<u64>,
    },
    /// Confirms take-overs, with everything that the sender knows about these ranges, the parts of
    /// its roster that differ from the recipient's, and the addresses of other nodes that its
    /// containers use.
    Ack {
        round: u64,
        delta: Delta,
        held: RangeSet,
        /// See `Confirm`.
        roster: Vec<u64>,
    },
    /// Addresses of other nodes that the sender's containers use.
    Held {
        held: RangeSet,
        /// The sender's incarnation.
        incarnation: u32,
    },
    /// Asks whether the recipient's containers still use addresses of the sender.
    Recall,
}

/// A request for space.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Request {
    /// Where the space is needed.
    pub(super) window: Range,
    /// Maximum number of addresses.
    pub(super) size: u64,
    /// A container is waiting for an address.
    pub(super) urgent: bool,
    /// The sender's incarnation.
    pub(super) incarnation: u32,
    /// If set, the whole window is to become the sender's node block, with a number above this one.
    pub(super) block_above: Option<u32>,
}

impl Message {
    /// The universe of the sender's ring, if the message has one.
    pub(super) fn universe(&self) -> Option<Universe> {
        match self {
            Self::Sync { digest, .. } => Some(digest.universe),
            _ => self.delta().map(Delta::universe),
        }
    }

    /// The ring data of the message.
    pub(super) fn delta(&self) -> Option<&Delta> {
        match self {
            Self::Answer { delta, .. }
            | Self::Update { delta, .. }
            | Self::Confirm { delta, .. }
            | Self::Ack { delta, .. } => Some(delta),
            Self::Sync { .. }
            | Self::Request(_)
            | Self::Denied { .. }
            | Self::Held { .. }
            | Self::Recall => None,
        }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct Envelope {
    #[prost(oneof = "Body", tags = "1, 2, 3, 4, 5, 6, 7, 8, 10")]
    body: Option<Body>,
    #[prost(message, optional, tag = "11")]
    range: Option<RangeMessage>,
}

/// The sender's clock, in milliseconds since 1970. It is appended to an [`Envelope`], whose decoder
/// ignores it.
#[derive(Clone, PartialEq, prost::Message)]
struct ClockMessage {
    #[prost(uint64, tag = "12")]
    unix_ms: u64,
}

/// Appends the sender's clock to an encoded message.
pub(super) fn append_clock(payload: &mut Vec<u8>, unix_ms: u64) {
    payload.extend(ClockMessage { unix_ms }.encode_to_vec());
}

/// The sender's clock, if it is set.
pub(super) fn clock(payload: &[u8]) -> Option<u64> {
    let clock = ClockMessage::decode(payload).ok()?.unix_ms;
    (clock > 0).then_some(clock)
}

/// The range identity of a message.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RangeMessage {
    #[prost(uint64, tag = "1")]
    reset: u64,
    #[prost(uint64, tag = "2")]
    started: u64,
    #[prost(fixed32, tag = "3")]
    random: u32,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Body {
    #[prost(message, tag = "1")]
    Sync(SyncMessage),
    #[prost(message, tag = "2")]
    Answer(AnswerMessage),
    #[prost(message, tag = "3")]
    Update(UpdateMessage),
    #[prost(message, tag = "4")]
    Request(RequestMessage),
    #[prost(message, tag = "5")]
    Denied(DeniedMessage),
    #[prost(message, tag = "6")]
    Confirm(ConfirmMessage),
    #[prost(message, tag = "7")]
    Ack(AckMessage),
    #[prost(message, tag = "8")]
    Held(HeldMessage),
    // 9 is reserved.
    #[prost(message, tag = "10")]
    Recall(RecallMessage),
}

#[derive(Clone, PartialEq, prost::Message)]
struct SyncMessage {
    #[prost(bytes = "vec", tag = "1")]
    digest: Vec<u8>,
    #[prost(uint32, tag = "2")]
    incarnation: u32,
    #[prost(uint64, tag = "4")]
    free: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AnswerMessage {
    #[prost(bytes = "vec", tag = "1")]
    delta: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    digest: Vec<u8>,
    #[prost(uint32, tag = "3")]
    incarnation: u32,
    #[prost(bool, tag = "4")]
    fresh: bool,
    #[prost(uint64, tag = "6")]
    free: u64,
    #[prost(bool, tag = "7")]
    admitted: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UpdateMessage {
    #[prost(bytes = "vec", tag = "1")]
    delta: Vec<u8>,
    #[prost(uint64, tag = "2")]
    free: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RequestMessage {
    #[prost(message, optional, tag = "1")]
    window: Option<Run>,
    #[prost(uint64, tag = "2")]
    size: u64,
    #[prost(bool, tag = "3")]
    urgent: bool,
    #[prost(uint32, tag = "4")]
    incarnation: u32,
    #[prost(uint32, optional, tag = "5")]
    block_above: Option<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct DeniedMessage {
    #[prost(message, optional, tag = "1")]
    window: Option<Run>,
    #[prost(uint64, tag = "2")]
    free: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ConfirmMessage {
    #[prost(uint64, tag = "1")]
    round: u64,
    #[prost(bytes = "vec", tag = "2")]
    delta: Vec<u8>,
    #[prost(fixed64, repeated, tag = "3")]
    roster: Vec<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AckMessage {
    #[prost(uint64, tag = "1")]
    round: u64,
    #[prost(bytes = "vec", tag = "2")]
    delta: Vec<u8>,
    #[prost(message, repeated, tag = "3")]
    held: Vec<Run>,
    #[prost(fixed64, repeated, tag = "4")]
    roster: Vec<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HeldMessage {
    #[prost(message, repeated, tag = "1")]
    held: Vec<Run>,
    #[prost(uint32, tag = "2")]
    incarnation: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RecallMessage {}

/// First and last address, 16 bytes each, big-endian.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Run {
    #[prost(bytes = "vec", tag = "1")]
    first: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    last: Vec<u8>,
}

impl Message {
    pub(super) fn encode(&self, range: RangeId) -> Vec<u8> {
        let body = match self {
            Self::Sync {
                digest,
                incarnation,
                free,
            } => Body::Sync(SyncMessage {
                digest: digest.encode(),
                incarnation: *incarnation,
                free: *free,
            }),
            Self::Answer {
                delta,
                digest,
                incarnation,
                fresh,
                admitted,
                free,
            } => Body::Answer(AnswerMessage {
                delta: delta.encode(),
                digest: digest.encode(),
                incarnation: *incarnation,
                fresh: *fresh,
                admitted: *admitted,
                free: *free,
            }),
            Self::Update { delta, free } => Body::Update(UpdateMessage {
                delta: delta.encode(),
                free: *free,
            }),
            Self::Request(request) => Body::Request(RequestMessage {
                window: Some(write_run(request.window)),
                size: request.size,
                urgent: request.urgent,
                incarnation: request.incarnation,
                block_above: request.block_above,
            }),
            Self::Denied { window, free } => Body::Denied(DeniedMessage {
                window: Some(write_run(*window)),
                free: *free,
            }),
            Self::Confirm {
                round,
                delta,
                roster,
            } => Body::Confirm(ConfirmMessage {
                round: *round,
                delta: delta.encode(),
                roster: roster.clone(),
            }),
            Self::Ack {
                round,
                delta,
                held,
                roster,
            } => Body::Ack(AckMessage {
                round: *round,
                delta: delta.encode(),
                held: write_runs(held),
                roster: roster.clone(),
            }),
            Self::Held { held, incarnation } => Body::Held(HeldMessage {
                held: write_runs(held),
                incarnation: *incarnation,
            }),
            Self::Recall => Body::Recall(RecallMessage {}),
        };
        Envelope {
            body: Some(body),
            range: Some(write_range_id(range)),
        }
        .encode_to_vec()
    }

    /// Decodes a message and its range identity. Unknown message types decode to `None`.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Option<RangeId>, Option<Self>), DecodeError> {
        let envelope =
            Envelope::decode(bytes).map_err(|e| DecodeError::Malformed(e.to_string()))?;
        let range = envelope.range.as_ref().map(read_range_id);
        let message = envelope.body.map(Self::read).transpose()?;
        Ok((range, message))
    }

    fn read(body: Body) -> Result<Self, DecodeError> {
        Ok(match body {
            Body::Sync(m) => Self::Sync {
                digest: Digest::decode(&m.digest)?,
                incarnation: m.incarnation,
                free: m.free,
            },
            Body::Answer(m) => Self::Answer {
                delta: Delta::decode(&m.delta)?,
                digest: Digest::decode(&m.digest)?,
                incarnation: m.incarnation,
                fresh: m.fresh,
                admitted: m.admitted,
                free: m.free,
            },
            Body::Update(m) => Self::Update {
                delta: Delta::decode(&m.delta)?,
                free: m.free,
            },
            Body::Request(m) => Self::Request(Request {
                window: read_run(&m.window.unwrap_or_default())?,
                size: m.size,
                urgent: m.urgent,
                incarnation: m.incarnation,
                block_above: m.block_above,
            }),
            Body::Denied(m) => Self::Denied {
                window: read_run(&m.window.unwrap_or_default())?,
                free: m.free,
            },
            Body::Confirm(m) => Self::Confirm {
                round: m.round,
                delta: Delta::decode(&m.delta)?,
                roster: m.roster,
            },
            Body::Ack(m) => Self::Ack {
                round: m.round,
                delta: Delta::decode(&m.delta)?,
                held: read_runs(&m.held)?,
                roster: m.roster,
            },
            Body::Held(m) => Self::Held {
                held: read_runs(&m.held)?,
                incarnation: m.incarnation,
            },
            Body::Recall(RecallMessage {}) => Self::Recall,
        })
    }
}

pub(super) fn write_range_id(id: RangeId) -> RangeMessage {
    RangeMessage {
        reset: id.reset,
        started: id.started.0,
        random: id.random.0,
    }
}

pub(super) fn read_range_id(m: &RangeMessage) -> RangeId {
    RangeId {
        reset: m.reset,
        started: Reverse(m.started),
        random: Reverse(m.random),
    }
}

pub(super) fn read_name(name: &str) -> Result<PeerName, DecodeError> {
    name.parse()
        .map_err(|e: wire::peer::ParsePeerNameError| bad("peer", e.to_string()))
}

pub(super) fn write_runs(set: &RangeSet) -> Vec<Run> {
    set.iter().take(MAX_RUNS).map(write_run).collect()
}

pub(super) fn read_runs(runs: &[Run]) -> Result<RangeSet, DecodeError> {
    if runs.len() > MAX_RUNS {
        return Err(bad("runs", format!("{}, more than {MAX_RUNS}", runs.len())));
    }
    runs.iter().map(read_run).collect()
}

pub(super) fn write_run(range: Range) -> Run {
    Run {
        first: range.first().to_be_bytes().to_vec(),
        last: range.last().to_be_bytes().to_vec(),
    }
}

pub(super) fn read_run(run: &Run) -> Result<Range, DecodeError> {
    let number = |bytes: &[u8]| <[u8; 16]>::try_from(bytes).map(u128::from_be_bytes).ok();
    number(&run.first)
        .zip(number(&run.last))
        .and_then(|(first, last)| Range::new(first, last))
        .ok_or_else(|| bad("run", "is not a run of addresses".to_owned()))
}

fn bad(field: &'static str, value: String) -> DecodeError {
    DecodeError::BadField { field, value }
}
