//! Network policies, enforced by the kernel on frames that are sent by hand.

#![expect(clippy::unwrap_used, reason = "any unexpected result fails the test")]

#[path = "../../../crates/policy/cases/reader.rs"]
mod cases;
mod changes;
mod frames;
mod node;
mod strays;
mod verdicts;
