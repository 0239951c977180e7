//! Link changes for the data path.

use std::fmt;

use wire::{Encapsulation, Link, PeerId, PeerName};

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
        reason: Option<LinkReason>,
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

/// Why a link takes no better path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkReason {
    /// The direct path with this encapsulation has neither passed nor failed its probes.
    BetterPathUntested(Encapsulation),
    /// It has failed, and has not answered often enough since.
    BetterPathRecovering(Encapsulation),
    /// It is down or not allowed, with the cause for people.
    BetterPathUnusable(String),
}

impl fmt::Display for LinkReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |encapsulation: &Encapsulation| match encapsulation {
            Encapsulation::Vxlan => "VXLAN",
            Encapsulation::Sleeve => "sleeve",
        };
        match self {
            Self::BetterPathUntested(path) => write!(f, "{} is not tested yet", name(path)),
            Self::BetterPathRecovering(path) => write!(f, "{} recovered recently", name(path)),
            Self::BetterPathUnusable(cause) => f.write_str(cause),
        }
    }
}

impl LinkChange {
    /// Whether the link is up, and the test of a better path has no result yet.
    pub const fn awaits_test(&self) -> bool {
        matches!(
            self,
            Self::Up {
                reason: Some(LinkReason::BetterPathUntested(_)),
                ..
            }
        )
    }

    /// The peer's identity.
    pub const fn id(&self) -> PeerId {
        match self {
            Self::Up { id, .. } | Self::Down { id, .. } | Self::Left { id, .. } => *id,
        }
    }
}
