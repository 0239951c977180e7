//! The server behind `weft ui`: one document, and the answers of the API as views for it.
//!
//! It listens on the loopback address of a machine that other users and programs share, and its
//! reader is a browser that other websites use, too. `docs/security.md` lists what keeps them out.

#![cfg_attr(
    not(test),
    warn(clippy::let_underscore_must_use, clippy::unused_result_ok)
)]

mod answers;
mod cached;
mod page;
mod server;
pub mod views;

pub use answers::Answers;
pub use page::Page;
pub use server::app;
