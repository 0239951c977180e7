//! Inputs and outputs of the sessions.

use std::net::SocketAddr;
use std::time::Duration;

use wire::PeerId;

use crate::noise::keys::{CipherChoice, SessionKeys};
use crate::noise::secret::Psk;

/// An event for the sessions.
#[derive(Debug)]
pub enum SessionInput<'a> {
    /// A peer is known.
    Peer {
        /// Identity.
        id: PeerId,
        /// The public key, from which the identity is derived.
        public: [u8; 32],
    },
    /// A peer was removed.
    Gone(PeerId),
    /// A frame waits for a session.
    Want(PeerId),
    /// A datagram from a peer was encrypted with an unknown key, so one side has lost the session.
    Lost(PeerId),
    /// The first datagram with a new key was decrypted.
    Used {
        /// The peer.
        id: PeerId,
        /// The epoch of the key.
        epoch: u16,
    },
    /// A session carried datagrams.
    Active {
        /// The peer.
        id: PeerId,
        /// Datagrams encrypted with the current key so far.
        sealed: u64,
        /// Whether any datagram was decrypted since the last report.
        opened: bool,
    },
    /// A handshake message was received.
    Received {
        /// The sender according to the sleeve header, not authenticated.
        from: PeerId,
        /// The source address on the underlay: the peer or the last relay.
        origin: SocketAddr,
        /// The message without the sleeve header.
        message: &'a [u8],
    },
    /// The passwords were changed. Sessions that use a removed one end.
    Passwords(Vec<Psk>),
    /// This machine was restored from a snapshot. To avoid reusing nonces, all sessions end.
    Restored {
        /// The new incarnation, as in [`SessionConfig`](super::SessionConfig).
        start: u64,
        /// New random bytes from the kernel.
        seed: [u8; 32],
    },
    /// The time of [`Sessions::poll_timeout`](super::Sessions::poll_timeout) has come.
    Timeout,
}

/// Where to send a handshake message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// On the peer's link. Without a link, to all its probed addresses.
    Link,
    /// To the source address of the answered message.
    Back(SocketAddr),
}

/// An action for the caller.
#[derive(Debug, Clone)]
pub enum SessionOutput {
    /// Send a handshake message, sleeve kind 3.
    Send {
        /// The receiver.
        to: PeerId,
        /// Where to send it.
        route: Route,
        /// The message without the sleeve header.
        message: Vec<u8>,
    },
    /// A peer's keys have changed.
    Keys {
        /// The peer.
        id: PeerId,
        /// All current keys.
        keys: SessionKeys,
    },
    /// Send an empty encrypted frame, which tells the peer that this node has the key.
    Confirm(PeerId),
}

/// A session, for status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionView {
    /// The cipher for datagrams that this node sends.
    pub cipher: CipherChoice,
    /// Time since the handshake.
    pub age: Duration,
}
