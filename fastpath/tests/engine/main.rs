//! Tests of the engine through its public API: TAP reads to trains, and received datagrams to
//! frames.

#![expect(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    reason = "an unexpected value fails the test"
)]

mod aggregate;
mod allocation;
mod frames;
mod groups;
mod offload;
mod resolving;
mod sealed;
mod sleeve;
mod source_ports;
mod switching;
mod too_big;
