//! What the mesh knows of each peer, and the traffic of its link.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use wire::{PeerId, PeerName};

use crate::links::Reach;

/// A change in what the mesh knows of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerUpdate {
    /// The peer is new, or its data changed.
    Known {
        /// Identity.
        id: PeerId,
        /// The peer's data.
        facts: Arc<PeerFacts>,
    },
    /// The peer was removed.
    Gone {
        /// Identity.
        id: PeerId,
        /// The cause.
        why: Gone,
    },
    /// The peer became unreachable over control connections: probe its link at once. This alone
    /// never takes the link down (I5).
    Doubted(PeerId),
}

/// A peer as described by its entry and the control connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerFacts {
    /// Name.
    pub name: PeerName,
    /// The static public key, for the encryption sessions.
    pub public_key: [u8; 32],
    /// The peer's run ID. A restarted peer is probed at once.
    pub run: u64,
    /// Addresses of the peer, best first. At most
    /// [`LinkLimits::addresses`](super::LinkLimits::addresses) are tried.
    pub addresses: Vec<IpAddr>,
    /// Addresses of the peer's interfaces, in its order of preference. The first one that answers
    /// is used.
    pub interfaces: Vec<IpAddr>,
    /// UDP port for VXLAN.
    pub vxlan_port: u16,
    /// UDP port for sleeve; 0 for none.
    pub sleeve_port: u16,
    /// Observed address of the peer's sleeve datagrams, if a NAT translates it.
    pub sleeve_seen: Option<SocketAddr>,
    /// Largest inner IP packet that the peer accepts, in bytes.
    pub mtu: u16,
    /// The peers that it reaches over sleeve.
    pub reach: Reach,
    /// The peer is a neighbour, but its entry does not list this node yet. It may not know this
    /// node's key either.
    pub is_behind: bool,
    /// Whether the peer or this node roams, and so may pay for each byte.
    pub is_metered: bool,
}

/// Why a peer was removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Gone {
    /// The peer left the network.
    Left,
    /// It was forgotten, or another node took its name. The text is for the log.
    Removed(String),
}

/// Traffic of a peer's link, in any encapsulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Activity {
    /// The peer.
    pub id: PeerId,
    /// Frames sent since the last report, without flooded ones.
    pub sent: u64,
    /// Frames received since the last report.
    pub received: u64,
}
