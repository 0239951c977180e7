//! The router `weft run` and the command line around it.
//!
//! This crate connects the others: `node` decides, with the peers of `mesh` and the addresses of
//! `ipam`. `fastpath` forwards frames, and `hostnet` talks to the kernel. [`daemon`] starts
//! everything, and [`api::parts`] lists what runs then. [`io`] has the threads and sockets.
//! ARCHITECTURE.md lists all modules.

pub mod api;
pub mod cli;
pub mod cluster;
pub mod connectivity;
pub mod daemon;
pub mod dns;
pub mod docker;
pub mod endpoints;
pub mod flows;
pub mod forwarder;
pub mod host;
pub mod http;
pub mod install;
pub mod io;
pub mod kernel_path;
pub mod packet_rules;
pub mod policies;
pub mod questions;
pub mod rules;
pub mod settings;
pub mod shared;
pub mod state;
pub mod status;
pub mod survey;
pub mod targets;
pub mod ui;
pub mod views;
