//! The router's HTTP servers: the API on a unix socket, metrics and health on TCP.
//!
//! Both limit the number and the lifetime of connections. On the API socket, further connections
//! wait in the backlog. On TCP, a new connection replaces the oldest.

pub mod bounded;
pub mod creds;
pub mod json;
pub mod socket;
pub mod tcp;
