//! Mesh membership, gossip and link selection as a state machine without I/O.
//!
//! Given the address of one node, this crate keeps control connections through which every node can
//! be reached. It says which peers exist, and selects the path that frames to each of them take. It
//! also carries gossip for other crates, such as the address ring, without reading it.
//!
//! [`Mesh::handle`] takes an input and the current time: a monotonic duration since a start that
//! the caller chose. [`Mesh::poll_output`] returns connections to open and close, bytes to send,
//! what is known of each peer, received gossip and conditions for the operator.
//! [`Mesh::poll_timeout`] says when to call again. There are no sockets, clocks, threads or globals
//! here.
//!
//! The names at the top are those of the mesh itself. [`links`] selects a path to each peer, and
//! [`noise`] authenticates nodes and negotiates keys. Both are state machines of their own and use
//! nothing of the mesh.
//!
//! **Invariants.** The numbers are those of ARCHITECTURE.md.
//!
//! - I5: a failure on a control connection never takes a working data link down. A link ends only
//!   when its probes fail or the peer itself announces that it leaves.
//! - A node's entry and gossip are accepted only with its signature.
//! - I6: every table has a bound ([`Limits`]), a policy when full, and a counter ([`Counters`]). No
//!   input from a peer can cause a panic or an allocation larger than the input.
//! - Two peers use at most one control connection with each other. The node with the smaller
//!   identity chooses it, so both sides agree in whatever order messages arrive.

mod bucket;
pub mod links;
mod membership;
pub mod noise;
mod rng;
mod slowdown;
mod stream;
mod timers;

pub use membership::*;
pub use rng::SplitMix64;
pub use slowdown::Slowdown;
pub use stream::{PREAMBLE_LEN, PreambleError, Refusal, RefusalCode, VERSION, preamble};
pub use timers::Timers;

/// Most peers of a node, including those that are down.
pub const MAX_PEERS: usize = 12_000;
