//! Link status.

use std::net::SocketAddr;
use std::time::Duration;

use ipnet::IpNet;
use wire::{Encapsulation, PeerId, PeerName};

use super::meter::SteadyLoss;

/// State of a link or of one path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkState {
    /// Not probed yet, or no answer yet.
    Connecting,
    /// Probes are answered, including those of full size.
    Up,
    /// Many probes are lost, or only small ones pass.
    Degraded,
    /// No probe is answered.
    Down,
}

impl LinkState {
    /// The name in status and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Connecting => "connecting",
            Self::Up => "up",
            Self::Degraded => "degraded",
            Self::Down => "down",
        }
    }
}

/// The status of the link to a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkView {
    /// Identity.
    pub id: PeerId,
    /// Name.
    pub name: PeerName,
    /// Links on the path that frames take, if any.
    pub hops: Option<u8>,
    /// State of that path, or of the link if there is none.
    pub state: LinkState,
    /// Why the state is not `Up`, or else why no better path is used.
    pub reason: Option<String>,
    /// Time since the last change of the state. For a new link, it starts with the first probe.
    pub since: Duration,
    /// Measurements of that path.
    pub quality: Quality,
    /// All known paths, including the one in use.
    pub paths: Vec<PathView>,
}

/// One path to a peer: an encapsulation, directly or through a relay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathView {
    /// The encapsulation.
    pub encapsulation: Encapsulation,
    /// The relay; None if direct.
    pub relay: Option<PeerId>,
    /// Whether frames take this path.
    pub chosen: bool,
    /// The subnet trusted by both sides, if frames on this path are unencrypted while others are
    /// encrypted.
    pub plain: Option<IpNet>,
    /// Where datagrams go, if known.
    pub endpoint: Option<SocketAddr>,
    /// State of the path.
    pub state: LinkState,
    /// The cause if the state is not `Up`.
    pub reason: Option<String>,
    /// Whether the cause is that probes leave and get no answer.
    pub unanswered: bool,
    /// Time since the last change of the state.
    pub since: Duration,
    /// Measurements.
    pub quality: Quality,
}

/// Measurements of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Quality {
    /// Shortest of the last round trips.
    pub rtt: Option<Duration>,
    /// Longest of them.
    pub delay: Option<Duration>,
    /// How much longer they take than they once did, if that is much.
    pub queued: Option<Duration>,
    /// Loss of recent probes, in percent.
    pub loss: Option<u8>,
    /// Loss that lasts.
    pub steady_loss: Option<SteadyLoss>,
    /// Largest inner IP packet that fits, in bytes.
    pub mtu: Option<u16>,
}
