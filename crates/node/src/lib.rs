//! What a node decides, as one state machine without I/O.
//!
//! [`Node`] joins the mesh, its links, the address pool and the encryption sessions.
//! [`Node::handle`] takes an input and the current time, a monotonic duration since a start that
//! the caller chose. [`Node::poll_output`] returns what to do: bytes to send, links and keys for
//! the data path, changes to write to disk. There are no sockets, files, clocks or threads here, so
//! the router and the simulator run the same code.
//!
//! [`kernel_path`] has two further state machines, which read the node.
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
pub mod timing;

pub use addresses::{AddressConfig, Addresses, Answer, RangeStart, Request, Ticket};
pub use announcements::{Record, left_out, repeats_announcement};
pub use error::RequestError;
pub use joining::JoinRequest;
pub use node::{ADDRESS_CHANNEL, ANNOUNCEMENT_CHANNEL, Config, Input, Node, Output};
pub use peer_reader::{ChangedPeers, PeerReader, STORE_DELAY_PAUSES};
pub use peers::{LinkedPeers, Membership, Scope};
pub use revisions::Revisions;
pub use sessions::{ActiveSession, PeerSessions, SessionEvent};
pub use targets::{TargetChanges, Targets};
pub use timing::pace;
