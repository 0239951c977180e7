//! Tests with the running kernel, in separate namespaces.
#![expect(
    clippy::unwrap_used,
    clippy::unwrap_in_result,
    reason = "a failing helper fails the test"
)]

mod connections;
mod events;
mod links;
mod namespaces;
mod nft;
mod packets;
mod plans;
mod routes;
mod stages;
mod steady;
mod taps;
mod udp;
mod world;
