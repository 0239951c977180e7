//! The router `weft run` and the command line around it.
//!
//! This crate connects the others: `node` decides, with the peers of `mesh` and the addresses of
//! `ipam`. `fastpath` forwards frames, and `hostnet` talks to the kernel. [`daemon`] starts
//! everything. Each feature is one module, and ARCHITECTURE.md lists them.

#![cfg_attr(
    not(test),
    warn(clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

pub mod api;
pub mod cli;
pub mod conditions;
pub mod connectivity;
pub mod daemon;
pub mod dns;
pub mod docker;
pub mod driver;
pub mod egress;
pub mod endpoints;
pub mod flows;
pub mod handover;
pub mod host;
pub mod http;
pub mod install;
pub mod inventory;
pub mod kernel_path;
pub mod kube;
pub mod kubernetes;
pub mod log;
mod migration;
mod old_networks;
pub mod password;
pub mod policies;
pub mod reconcile;
pub mod rules;
pub mod settings;
pub mod shared;
pub mod shortcuts;
pub mod state;
pub mod status;
pub mod supervisor;
pub mod survey;
pub mod trace;
