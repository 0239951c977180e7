//! The state directory: its small files, its lock and the node's identity.

pub mod copied;
mod defaults;
mod dir;
pub mod durable;
mod file;
pub mod identity;
pub mod lock;
pub mod named_file;
#[cfg(test)]
pub(crate) mod small_disk;

use std::time::Duration;

pub use defaults::Defaults;
pub use dir::StateDir;
pub use file::StateFile;

/// A disk that takes longer for one write hangs. A new pod waits longer, so it gets this reason.
pub const PATIENCE: Duration = Duration::from_secs(6);
