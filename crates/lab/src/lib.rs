//! `weft lab`: a whole cluster on one machine, in network namespaces. It only needs this
//! executable.
//!
//! [`World`](world::World) builds and removes the cluster, [`examine`] tests it and creates a
//! [`Report`](report::Report), and [`page`] prints that. The lab does not change the caller's
//! network namespace, and only executes `weft run` and `weft-cni`.

#![cfg_attr(
    not(test),
    warn(clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

pub mod cleanup;
mod command;
pub mod decode;
pub mod examine;
pub mod format;
pub mod inside;
pub mod interrupt;
pub mod layout;
pub mod page;
pub mod plugin;
pub mod policies;
pub mod preflight;
pub mod probe;
pub mod process;
pub mod progress;
pub mod report;
mod rootless;
pub mod router;
pub mod state;
mod status;
pub mod table;
pub mod torture;
mod ui;
pub mod world;

pub use command::{Args, run};
pub use rootless::replace_run;
