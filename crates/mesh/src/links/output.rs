//! Outputs of the links.

use std::net::SocketAddr;

use wire::{Encapsulation, LocalEnd, PathEnds, PeerId};

use super::change::LinkChange;
use crate::links::Reach;

/// An action, or what the mesh and the data path must know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkOutput {
    /// Send a probe.
    Probe(ProbeToSend),
    /// A link changed.
    Link(LinkChange),
    /// The peers that this node reaches, for its entry.
    Reach(Reach),
    /// This node's sleeve address as peers observe it, for its entry. None if it is unknown or not
    /// translated.
    SleeveSeen(Option<SocketAddr>),
}

/// A probe to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeToSend {
    /// The encapsulation. Encrypted if frames are.
    pub encapsulation: Encapsulation,
    /// The destination peer in the sleeve header.
    pub to: PeerId,
    /// Where to send the datagram: the address of the peer or a relay.
    pub endpoint: SocketAddr,
    /// From where to send sleeve.
    pub local: LocalEnd,
    /// Identifies the probe in [`LinkInput::SendFailed`](crate::links::LinkInput::SendFailed).
    pub nonce: u64,
    /// The inner Ethernet frame.
    pub frame: Vec<u8>,
}

impl ProbeToSend {
    /// Both ends of its path.
    pub const fn ends(&self) -> PathEnds {
        PathEnds {
            local: self.local,
            remote: self.endpoint,
        }
    }
}
