//! Link changes for the data path.

use wire::{Link, PeerId, PeerName};

/// A change of a data link. Each one describes the peer's link completely, so unprocessed earlier
/// ones can be dropped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkChange {
    /// Frames can be sent to the peer, or one of these fields changed.
    Up {
        /// Identity.
        id: PeerId,
        /// Name.
        name: PeerName,
        /// How frames reach it.
        link: Link,
        /// Links on the path: 1 if direct.
        hops: u8,
        /// Why no better path is used; None for the best kind.
        reason: Option<String>,
    },
    /// No path to the peer answers probes.
    Down {
        /// Identity.
        id: PeerId,
        /// Name.
        name: PeerName,
        /// The cause.
        reason: String,
    },
    /// The peer or this node left the network.
    Left {
        /// Identity.
        id: PeerId,
        /// Name.
        name: PeerName,
    },
}

/// Ends the reason of a link whose better path has neither passed nor failed its probes.
pub(super) const UNTESTED: &str = "is not tested yet";

impl LinkChange {
    /// Whether the link is up, and the test of a better path has no result yet.
    pub fn awaits_test(&self) -> bool {
        matches!(self, Self::Up { reason: Some(reason), .. } if reason.ends_with(UNTESTED))
    }

    /// The peer's identity.
    pub const fn id(&self) -> PeerId {
        match self {
            Self::Up { id, .. } | Self::Down { id, .. } | Self::Left { id, .. } => *id,
        }
    }
}
