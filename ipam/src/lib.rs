//! IP address management. The [`Ring`] is a CRDT that records which node owns which addresses. An
//! [`Allocator`] hands out single addresses from the ranges that its node owns, without a network
//! round trip.
//!
//! The overlay's range (10.32.0.0/12 by default) is a [`Universe`]. Every node keeps a copy of the
//! ring. Copies can be merged in any order, any number of times, and converge to the same value.
//!
//! This crate does no I/O and reads no clock. Callers pass `now`, a monotonic time since an
//! arbitrary start, and persist the returned [`Change`]s. Addresses are 128-bit numbers, so IPv4
//! and IPv6 share the code. `docs/internals/ipam.md` explains the algorithm and its invariants.

mod agent;
mod allocator;
mod encoding;
mod node_block;
mod range;
mod range_id;
mod range_set;
mod ring;
mod roster;
mod space;

pub use agent::stand_in::StandIns;
pub use agent::{
    Agent, AgentSettings, AgentView, HandedOver, Input, Notice, Outgoing, PeerSpace, RemoveError,
    Removed,
};
pub use allocator::{
    AllocateError, Allocation, AllocationKey, Allocator, Change, KeyError, RestoreError, Usage,
};
pub use encoding::DecodeError;
pub use node_block::{NodeBlock, block_capacity, fixed_subnet};
pub use range::{Family, Range, Universe, UniverseError};
pub use range_id::{ParseRangeIdError, RangeId};
pub use range_set::RangeSet;
pub use ring::{Claim, Delta, Digest, EditError, MergeError, Reassigned, Ring, Segment};
pub use roster::{Member, Roster};
