//! The timing of links, as health and problems assume it.
//!
//! This crate may not import `mesh`, so the tests of `router::driver::mesh_config` compare the two.

/// The rate at which a starting router probes its peers.
pub const FIRST_PROBES_PER_SECOND: u64 = 200;
/// A peer is unreachable after this time without a first answer.
pub const CONNECT_TIMEOUT_SECS: u64 = 10;
