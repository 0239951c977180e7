//! What a node decides, as one state machine without I/O.
//!
//! [`Node`] joins the mesh, its links, the address pool and the encryption sessions.
//! [`Node::handle`] takes an input and the current time, a monotonic duration since a start that
//! the caller chose. [`Node::poll_output`] returns what to do: bytes to send, links and keys for
//! the data path, changes to write to disk. There are no sockets, files, clocks or threads here, so
//! the router and the simulator run the same code.
//!
//! Answers and messages about addresses leave only after the state that they rest on is on disk.
//! The mesh, its links and the sessions never wait for the disk.

pub mod addresses;
mod announcements;
mod clock;
mod error;
mod groups;
mod joining;
pub mod kernel_path;
pub mod links;
mod node;
mod peer_reader;
mod peers;
mod revisions;
mod sessions;
mod targets;

pub use addresses::{AddressConfig, Addresses, Answer, RangeStart, Request, Ticket};
pub use announcements::{Record, left_out, repeats_announcement};
pub use error::RequestError;
pub use joining::JoinRequest;
pub use node::{ADDRESS_CHANNEL, ANNOUNCEMENT_CHANNEL, Config, Input, Node, Output};
pub use peer_reader::{ChangedPeers, PAUSES_FOR_RECORDS, PeerReader};
pub use peers::{LinkedPeers, Membership, Scope};
pub use revisions::Revisions;
pub use sessions::{ActiveSession, PeerSessions, SessionEvent};
pub use targets::{TargetChanges, Targets};

/// The pause between two passes over the state of all peers, which gathers their changes. So such
/// passes take the same share of a CPU in a cluster of any size. Small clusters need no pause.
pub fn pace(peers: usize) -> std::time::Duration {
    std::time::Duration::from_micros(300 * peers.saturating_sub(64) as u64)
}
