//! Membership: who is in the network, and how messages reach them.
//!
//! [`Mesh`] is the state machine. Each node publishes an [`Entry`] about itself, and the entries of
//! all nodes form the roster. Control connections carry entries and gossip.

mod backoff;
mod census;
mod choice;
mod condition;
mod config;
mod connection;
mod connection_slots;
mod core;
mod counters;
mod dedup;
mod dial;
mod dialler;
mod entry;
mod entry_cache;
mod exchange;
mod frame;
mod hello;
mod member_list;
mod members;
mod mesh;
mod message;
mod names;
mod needs;
mod neighbours;
mod observed;
mod offers;
mod own_entry;
mod pace;
mod peer;
mod pending;
mod proto;
mod refusals;
mod reports;
mod roster;
mod signature;
pub mod stand_in;
mod statement;
mod target;
mod transport;

pub use backoff::Backoff;
pub use census::Census;
pub use choice::FULL_MESH;
pub use condition::Condition;
pub use config::{Config, KnownNode, Limits, Timing};
pub use connection::ConnId;
pub use connection_slots::ConnectionSlots;
pub use counters::Counters;
pub use dial::{DialError, TargetState, TargetView};
pub use entry::{EncodedEntry, Entry, EntryError, MAX_ENTRY, Stamp};
pub use entry_cache::EntryCache;
pub use frame::{Deframer, FrameError, MAX_MESSAGE, Stage};
pub use hello::{Hello, HelloError};
pub use member_list::{Admission, Invitation, MemberList};
pub use members::{Access, Ages, Credentials, Members};
pub use mesh::{ConditionChange, Input, MAX_POLICIES, MemberChange, MemberError, Mesh, Output};
pub use message::{
    Broadcast, BroadcastId, Doubt, EntryUpdate, MAX_GOSSIP, Message, MessageError, Parcel,
};
pub use peer::{PeerState, PeerView};
pub use signature::Signer;
pub use statement::{Edition, Statement, Topic};
pub use target::{DEFAULT_PORT, ParseTargetError, Target};
