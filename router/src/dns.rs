//! The DNS server for containers (docs/internals/dns.md).
//!
//! [`rules`] redirect only queries for weft's names, so other lookups do not depend on the router.
//! [`resolver`] finds out who asks, and [`Directory`] says what the name means to that client.

mod activity;
pub mod askers;
mod conflicts;
mod directory;
mod firewall;
pub(crate) mod follow;
pub mod keeper;
mod message;
pub mod resolver;
pub mod rules;
mod server;
#[cfg(test)]
mod tests;

pub use directory::{Directory, View};
