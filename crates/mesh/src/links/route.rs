//! Relay routes, computed from which nodes reach each other directly.

mod reach;
mod search;

pub use reach::{MAX_REACH, Reach};
pub(super) use search::{Graph, Route};
