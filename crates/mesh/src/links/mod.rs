//! Data links: probes every path to each peer and selects the one that frames take.
//!
//! [`Links`] is a state machine beside [`Mesh`](crate::Mesh), which says what it knows of each peer
//! ([`PeerUpdate`]). It sends probes in the same encapsulations as frames and rates each path by
//! the replies. Its outputs are probes to send, link changes for the data path and the mesh, and
//! what this node publishes in its entry: the peers it reaches and its address as peers observe it.

mod budget;
mod candidates;
mod change;
mod config;
mod counters;
mod facts;
mod input;
mod machine;
mod meter;
mod observed;
mod output;
mod peer;
mod pmtu;
mod probed_path;
mod route;
mod view;

pub use change::{LinkChange, LinkReason};
pub use config::{LinkConfig, LinkLimits, LinkTiming};
pub use counters::LinkCounters;
pub use facts::{Activity, Gone, PeerFacts, PeerUpdate};
pub use input::{Arrived, LinkInput, SendError};
pub use machine::{Links, PRIVATE};
pub use meter::{RoundTrips, SteadyLoss};
pub use output::{LinkOutput, ProbeToSend};
pub use route::{MAX_REACH, Reach};
pub use view::{LinkState, LinkView, PathView, Quality};
