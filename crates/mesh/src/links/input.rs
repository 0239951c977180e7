//! Inputs of the links.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use wire::{Encapsulation, LocalEnd, PeerId};

use super::facts::Activity;

/// An event of the data path or the underlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkInput {
    /// A probe arrived.
    Probe(Arrived),
    /// A probe could not be sent.
    SendFailed {
        /// The peer that it was for.
        id: PeerId,
        /// The nonce of [`ProbeToSend`](crate::links::ProbeToSend).
        nonce: u64,
        /// The error.
        error: SendError,
    },
    /// Traffic since the last report. Links without traffic may be omitted.
    Activity(Vec<Activity>),
    /// The peers whose routers have sent frames since the last report. Frames between two kernels
    /// do not count, because they go on without a router.
    Heard(Vec<PeerId>),
    /// The kernel rejected a datagram to this peer as too long (EMSGSIZE).
    TooBig {
        /// The peer.
        id: PeerId,
        /// The datagram's encapsulation.
        encapsulation: Encapsulation,
    },
    /// Current MTU of the underlay interface.
    UnderlayMtu(u16),
    /// Current addresses of this node.
    Addresses(Vec<IpAddr>),
    /// Current [`LinkConfig::tunnels`](super::LinkConfig::tunnels).
    Tunnels(Vec<IpNet>),
    /// Somebody looks: measure the loss of links with traffic more closely for this time.
    Examine(Duration),
    /// Whether this node has input that it has not read yet. Meanwhile, it begins few handshakes.
    Backlog(bool),
    /// The time of `poll_timeout` has come.
    Timeout,
}

/// A probe that arrived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arrived {
    /// The encapsulation.
    pub encapsulation: Encapsulation,
    /// Source address and port on the underlay: those of the last relay, if any.
    pub from: SocketAddr,
    /// Where sleeve has arrived.
    pub local: LocalEnd,
    /// Whether it was relayed, which its hop limit shows.
    pub relayed: bool,
    /// The inner frame, for which `wire::probe::is_probe` holds.
    pub frame: Vec<u8>,
}

/// Why a probe could not be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SendError {
    /// Longer than the path MTU (EMSGSIZE), with the kernel's value for it in bytes.
    TooBig(Option<u16>),
    /// Another error.
    Other(String),
}
