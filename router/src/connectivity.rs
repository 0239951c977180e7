//! Each node has an endpoint on its bridge that behaves like a pod. `weft test` lets all endpoints
//! check each other. Between tests, each one checks what pods need ([`watch`]).
//!
//! ```text
//! node that was asked                  every node, itself included
//!   Begin ──────────────────────────▶  tell the endpoint; attach one if there is none
//!         ◀───────── Ready or Refused
//!   Start (all addresses) ──────────▶  send the checks, answer those of others
//!         ◀────────────────── Results
//!   End ────────────────────────────▶  forget the test
//! ```
//!
//! Pure: [`Tester`] decides the steps of a test, and [`Watch`] those between tests. [`Endpoint`] is
//! the host behind the TAP, [`checks`] are its packets that need an answer, and [`packet`] reads
//! and writes its frames. `task` does the I/O.

pub mod checks;
pub mod endpoint;
mod fragments;
pub mod message;
pub mod packet;
pub mod patience;
pub mod tap;
pub(crate) mod task;
pub mod tester;
pub mod watch;

pub use endpoint::Endpoint;
pub use message::{Message, Target};
pub use tap::{first_port, twin_mac};
pub use tester::Tester;
pub use watch::Watch;
