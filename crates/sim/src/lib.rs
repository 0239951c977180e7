//! Simulates clusters in virtual time.
//!
//! The simulation runs the router's own state machine, [`node::Node`], many times, over a network
//! with latency, lost connections and partitions. Machines crash, stop and restart, and their disks
//! fail. Probes and pods' frames are datagrams that may be lost, duplicated, reordered, too large,
//! blocked, or translated by a NAT. A day passes within moments, and the same seed gives the same
//! day.
//!
//! With a [`Cluster::datapath`], each router also runs the controllers of [`node::kernel_path`] on a
//! model of its kernel. [`Cluster::make_star`] makes that affordable for thousands of nodes.
//!
//! A test creates faults in a [`Cluster`] and [checks](check) the invariants.
//!
//! [`run`] plays a scenario for many seeds. A failed seed is repeated with a trace, whose end is
//! printed. A scenario that exceeds its [`Budget`] has failed.

mod addresses;
mod agenda;
mod announcements;
pub mod check;
mod cluster;
mod control;
mod data;
mod disk;
mod frames;
mod handover;
mod kernel;
mod keys;
mod lifecycle;
mod machine;
mod network;
mod path_log;
mod play;
mod pods;
pub mod scale;
mod star;
mod tasks;
mod trace;
mod traffic;
mod underlay;

pub use announcements::Announced;
pub use cluster::{Budget, Cluster};
pub use frames::{Frame, Frames};
pub use keys::signer;
pub use machine::{Machine, hello};
pub use path_log::{Path, PathLog, ProbeTimes};
pub use play::run;
pub use traffic::{Peak, Traffic};
pub use underlay::Rule;
