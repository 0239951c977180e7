//! Kernel interfaces: network namespaces, netlink, TAP devices, UDP batches and packet sockets.
//!
//! This crate only wraps system calls. It does not use tokio and makes no forwarding decisions. A
//! handle belongs to the network namespace of the thread that opened it, whichever thread uses it
//! later. To open one in another namespace, use [`netns::NetNs::run`] or an `open_in` function.
//!
//! - [`netns`] creates, opens and enters network namespaces.
//! - [`netlink`] manages links, addresses, routes, rules and neighbours, with the requests in [`link`],
//!   [`addr`], [`route`], [`rule`] and [`neigh`].
//! - [`plan`] computes and applies the steps that bring the node's bridge into a wanted state.
//! - [`nft`] manages nftables tables, and [`tc`] and [`tcx`] BPF programs of interfaces.
//! - [`steady`] finds other programs' rules that must see each packet, and [`ipsec`] their policies.
//! - [`tap`], [`udp`] and [`poll`] are for the data path. They do not allocate per call.
//! - [`buffers`] enlarges the buffers of sockets, also in a user namespace.
//! - [`packet`] sends and receives raw frames, for announcements and captures.
//! - [`environment`] removes secrets from the environment, and [`memory`] returns freed pages.
//! - [`errors`] logs the errors that a caller can go on with.
//! - [`kernel`] lists and probes the features that a kernel may lack.
//! - [`nss`] keeps name lookups from loading plugins.
//! - [`affinity`] pins threads to CPUs, and [`schedule`] sets their scheduling policy.
//! - [`signal`] sets signal actions, and [`process`] duplicates the process. [`sharing`] passes
//!   memory and descriptors to the next one.
//! - [`sysctl`] and [`caps`] read and set what netlink does not cover. [`conntrack`] says how full the
//!   table of tracked connections is.
//!
//! Deleting a missing object succeeds, and so does adding an address or route that already exists.
//! Any other conflict is an error. Errors name the operation, the object and the kernel's message.
//!
//! `unsafe` code is only in the private module `sys`, with one operation per block.

#![cfg_attr(
    not(test),
    warn(clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

pub mod addr;
pub mod affinity;
pub mod boot;
pub mod buffers;
pub mod caps;
pub mod conntrack;
pub mod environment;
pub mod errors;
pub mod ethtool;
pub mod fdb;
pub mod ipsec;
pub mod iptables;
pub mod kernel;
pub mod link;
mod link_events;
pub mod memory;
pub mod neigh;
mod neigh_table;
pub mod netlink;
pub mod netns;
pub mod nft;
pub mod nss;
pub mod packet;
pub mod plan;
pub mod poll;
pub mod process;
mod resource;
pub mod route;
pub mod rule;
pub mod schedule;
pub mod sharing;
pub mod signal;
mod sockaddr;
pub mod stamp;
pub mod steady;
mod sys;
pub mod sysctl;
pub mod tap;
pub mod tc;
pub mod tcx;
pub mod udp;

pub use conntrack::Conntrack;
pub use link::{BridgeOptions, Link, LinkKind, LinkStats, VethPair, VethRequest, VxlanOptions};
pub use link_events::{ConfigurationEvents, LinkEvents};
pub use neigh::{Neighbour, NeighbourState};
pub use neigh_table::NeighbourTable;
pub use netlink::{Netlink, NetlinkError};
pub use netns::{NetNs, NetNsError};
pub use packet::{Packet, PacketSocket};
pub use poll::Waker;
pub use resource::Resource;
pub use route::{Route, RouteTo};
pub use rule::Rule;
pub use tap::{Offloads, Tap, TapCapabilities, TapError, TapOptions, TapQueue};
pub use udp::{BindError, Datagram, Received, RecvBatch, UdpCapabilities, UdpOptions, UdpSocket};
