//! The state of one peer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use wire::{PeerId, PeerName};

use super::entry::EncodedEntry;

/// State of the data link to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerState {
    /// Frames can be sent to the peer.
    Up,
    /// The link has never been up.
    Connecting,
    /// The link was up and has failed.
    Down,
}

/// The status of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerView {
    /// Name.
    pub name: PeerName,
    /// Identity.
    pub id: PeerId,
    /// Where frames for it are sent, if known.
    pub endpoint: Option<SocketAddr>,
    /// Address of the other end of its control connection, or the one that would be dialled.
    pub control: Option<SocketAddr>,
    /// Whether there is an established control connection.
    pub connected: bool,
    /// Control connections that gossip for the peer crosses: 1 if connected. None if it is
    /// unreachable.
    pub hops: Option<usize>,
    /// The neighbour that gossip for the peer is forwarded to, if it is not connected itself.
    pub via: Option<PeerName>,
    /// State of the data link.
    pub state: PeerState,
    /// Why the link is not `Up`, or why the peer is unreachable.
    pub reason: Option<String>,
    /// Time since the last change of the state.
    pub since: Duration,
    /// Largest IP packet that it accepts from the overlay, in bytes.
    pub mtu: Option<u16>,
    /// UDP port of the VXLAN device on its bridge; 0 for none.
    pub kernel_port: u16,
    /// Round-trip time of the last ping on the control connection.
    pub rtt: Option<Duration>,
    /// The peer's software version.
    pub version: Option<String>,
    /// Whether it is often off.
    pub roaming: bool,
}

/// Why a peer was removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Why {
    /// It announced that it left.
    Left,
    /// Another reachable node has its name. Usually the same machine with a new key.
    Superseded,
    /// It is unreachable, and the caller says that it is no member any more.
    Expelled,
    /// It was unreachable for too long.
    Forgotten,
}

/// Marks a removed peer. It is kept for a while, so that outdated entries do not bring it back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Gone {
    pub(crate) why: Why,
    pub(crate) at: Duration,
}

/// Since when a peer has been unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lost {
    /// When this node noticed.
    pub(crate) at: Duration,
    /// How long it had been unreachable by then according to other nodes, in seconds.
    before: u32,
}

impl Lost {
    pub(crate) fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.at) + Duration::from_secs(self.before.into())
    }
}

/// An entry of the roster. Simulations have thousands of these in each of thousands of nodes, so
/// rarely used data is boxed or stored elsewhere.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) entry: Arc<EncodedEntry>,
    /// The previous node on the route from this one; None if unreachable. Maintained by
    /// `roster::tree`.
    pub(crate) parent: Option<PeerId>,
    /// Set while it is unreachable.
    pub(crate) lost: Option<Box<Lost>>,
    pub(crate) gone: Option<Box<Gone>>,
    /// The run of its entry before it restarted.
    pub(crate) replaced_run: Option<u64>,
    /// The name in that entry.
    pub(crate) replaced_name: Option<PeerName>,
    /// Whether the peer was reported as reachable.
    pub(crate) reported: bool,
    /// Whether it was unreachable for so long that its entry may be outdated.
    pub(crate) doubted: bool,
    /// Whether another reachable node with the same name takes precedence.
    pub(crate) shadowed: bool,
    /// Whether specific multicast groups were reported, instead of all.
    pub(crate) selective: bool,
    /// Where the link to it leads, or led when it was up last. [`Links`](crate::links::Links) own
    /// the state of links.
    pub(crate) endpoint: Option<SocketAddr>,
    /// Whether frames can be sent to it, and since when.
    pub(crate) up: bool,
    pub(crate) since: Duration,
    /// Why it is unreachable, or why its link is down.
    pub(crate) reason: Option<Box<str>>,
}

impl Peer {
    /// Creates a peer from another node's report. `idle` is how long it has been unreachable.
    pub(crate) fn new(entry: Arc<EncodedEntry>, idle: Duration, now: Duration) -> Self {
        Self {
            entry,
            parent: None,
            lost: Some(Box::new(Lost {
                at: now,
                before: u32::try_from(idle.as_secs()).unwrap_or(u32::MAX),
            })),
            gone: None,
            replaced_run: None,
            replaced_name: None,
            reported: false,
            doubted: false,
            shadowed: false,
            selective: false,
            endpoint: None,
            up: false,
            since: now,
            reason: None,
        }
    }

    pub(crate) const fn is_reachable(&self) -> bool {
        self.parent.is_some()
    }

    /// Whether frames can be sent to it.
    pub(crate) const fn is_up(&self) -> bool {
        self.up
    }

    /// The state of its link.
    pub(crate) const fn link_state(&self) -> PeerState {
        match (self.up, self.endpoint) {
            (true, _) => PeerState::Up,
            (false, Some(_)) => PeerState::Down,
            (false, None) => PeerState::Connecting,
        }
    }

    /// Marks the peer as reachable.
    pub(crate) fn found(&mut self) {
        self.lost = None;
        self.reason = None;
    }

    /// Marks the peer as unreachable.
    pub(crate) fn lose(&mut self, now: Duration) {
        self.lost = Some(Box::new(Lost { at: now, before: 0 }));
    }

    /// How long it has been unreachable.
    pub(crate) fn idle(&self, now: Duration) -> Duration {
        self.lost
            .as_ref()
            .map_or(Duration::ZERO, |lost| lost.age(now))
    }

    /// Forgets the data link, which was removed.
    pub(crate) fn reset_link(&mut self, now: Duration) {
        self.up = false;
        if self.endpoint.take().is_some() {
            self.since = now;
        }
    }

    /// Notes whether frames can be sent to it.
    pub(crate) fn set_up(&mut self, up: bool, now: Duration) {
        if self.up != up {
            (self.up, self.since) = (up, now);
        }
    }
}
