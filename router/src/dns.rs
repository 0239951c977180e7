//! The DNS server for containers (docs/internals/dns.md).
//!
//! [`rules`] redirect only queries for weft's names, so other lookups do not depend on the router.
//! The server listens on the host and inside each of Docker's [`sandboxes`], so the socket or the
//! source address tells who asks. [`Directory`] says what the name means to that client.

mod conflicts;
mod directory;
mod firewall;
pub(crate) mod follow;
mod keeper;
mod known_services;
pub mod local;
mod message;
mod redirected;
pub mod resolver;
pub mod rules;
mod sandbox;
pub mod sandboxes;
mod search;
mod server;
mod service;
#[cfg(test)]
mod tests;
mod threads;
mod transport;

pub use directory::Directory;
use directory::View;
pub use known_services::KnownServices;
