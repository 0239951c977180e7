//! The dialling state of targets and peers.

use std::fmt;
use std::time::Duration;

use wire::PeerId;

use super::backoff::Backoff;
use super::connection::ConnId;
use super::target::Target;

/// What a connection is dialled for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Candidate {
    /// A target whose peer is not known.
    Target(Target),
    /// A known peer, at one of its addresses.
    Peer(PeerId),
}

/// The dialling state of one candidate.
#[derive(Debug, Default)]
pub(crate) struct Dialling {
    pub(crate) backoff: Backoff,
    /// The dial or handshake in progress.
    pub(crate) conn: Option<ConnId>,
    /// Whether it waits in the queue.
    pub(crate) queued: bool,
    /// Why the last attempt failed.
    pub(crate) failure: Option<String>,
    /// Whether a node answered the last attempt, even if it refused the connection.
    pub(crate) answered: bool,
    /// Whether the last attempt failed because the passwords differ.
    pub(crate) other_password: bool,
    /// Whether it was ever dialled.
    pub(crate) attempted: bool,
    /// Attempts since the last success. Selects the next address.
    pub(crate) turn: usize,
}

impl Dialling {
    /// Whether a dial is in progress or queued.
    pub(crate) const fn is_busy(&self) -> bool {
        self.conn.is_some() || self.queued
    }

    /// Whether to replace this peer by another one for now.
    pub(crate) const fn has_failed(&self) -> bool {
        self.backoff.failures() >= ENOUGH
    }
}

/// Failed attempts after which a peer is replaced.
const ENOUGH: u32 = 2;

/// A target: an address from the operator or a remembered one.
#[derive(Debug, Default)]
pub(crate) struct TargetEntry {
    pub(crate) dialling: Dialling,
    /// The peer that answered there last. While it is reachable, the target is not dialled.
    pub(crate) peer: Option<PeerId>,
    /// Whether the target is this node itself.
    pub(crate) myself: bool,
    /// Whether it is a remembered address: from before the restart, or suggested by a full node.
    pub(crate) remembered: bool,
    /// Whether this remembered address is dialled one last time, because another connection was
    /// established.
    pub(crate) once_more: bool,
}

/// Why a dial failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DialError {
    /// The name resolves to addresses of this node only.
    OnlyMyself,
    /// `weft join` has answered, and waits for the next dial. The text names the address.
    Joining(String),
    /// A node answered, but the passwords differ. Contains the reason and the address.
    OtherPassword(String),
    /// A node answered, but one side refused the other for another reason. Contains the reason and
    /// the address.
    Refused(String),
    /// The system's error, with the address.
    Failed(String),
}

impl fmt::Display for DialError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OnlyMyself => f.write_str("resolves to this node only"),
            Self::Joining(text)
            | Self::OtherPassword(text)
            | Self::Refused(text)
            | Self::Failed(text) => f.write_str(text),
        }
    }
}

/// State of a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetState {
    /// Waiting for the next dial.
    Waiting,
    /// Being dialled.
    Connecting,
    /// The address of this known peer.
    Peer(PeerId),
    /// The address of this node itself.
    Myself,
}

/// The status of a target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetView {
    /// The target.
    pub target: Target,
    /// Its state.
    pub state: TargetState,
    /// The node that has answered there last, also before the restart.
    pub peer: Option<PeerId>,
    /// Why the last dial failed.
    pub reason: Option<String>,
    /// Time until the next dial.
    pub retry_in: Option<Duration>,
}
