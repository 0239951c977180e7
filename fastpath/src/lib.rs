//! The packet engine: forwards frames between the TAP and the underlay.
//!
//! The engine is pure. [`Egress`] takes frames as the TAP delivers them: up to 64 KB, with a
//! [`VnetHdr`] that describes pending offloads. It chooses the destinations, splits the frames into
//! segments of the inner MTU, encapsulates them and emits *trains*: datagrams of equal size to one
//! endpoint, which one system call can send. [`Ingress`] takes received datagrams, decapsulates
//! them and coalesces consecutive segments of a flow into frames that are written to the TAP at
//! once. The caller provides the sockets, the clock and the threads.
//!
//! A frame never causes an error. It is forwarded, or dropped with a [`DropReason`], which is
//! counted. For known flows the engine neither allocates memory nor takes a lock.

mod aggregate;
mod batch;
mod coalesce;
mod counters;
mod dissect;
mod egress;
mod forwarding;
mod fragments;
mod group_messages;
mod groups;
mod ingress;
mod mac_table;
mod oversized;
mod recipients;
mod relay;
mod resolver;
mod seal;
mod segment;
mod source_ports;
mod train;
mod vnet;

pub use batch::{BatchContext, FrameSink};
pub use coalesce::MAX_PARTS;
pub use counters::{Counters, DropReason, LinkCounters, LinkTotals};
pub use egress::{Egress, EgressBatch};
pub use forwarding::{Forwarding, LinkEntry, OwnAddress, Slot};
pub use groups::GroupTable;
pub use ingress::{Arrival, BatchOutputs, ControlSink, Datagram, Ingress, KeyEvent, TapOffloads};
pub use mac_table::{MacCache, MacEntry, MacTable, Port};
pub use resolver::{OwnerMap, PendingQueries, Resolver};
pub use seal::{Cipher, Claim, KeyState, MAX_COUNTER, OPEN_KEYS, OpenKey, Opened, SealKey, Sealer};
pub use source_ports::SourcePort;
pub use train::{Train, TrainLimits, TrainSink};
pub use vnet::{GsoType, VnetHdr};
