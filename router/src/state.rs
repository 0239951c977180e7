//! What a node keeps on disk: its identity, the cluster's password, and files that survive a crash.
//! With the random numbers and the time that these need.

pub mod clock;
pub mod copied;
pub mod docker;
pub mod durable;
pub mod files;
pub mod identity;
pub mod lock;
pub mod named_file;
pub mod password;
pub mod random;
