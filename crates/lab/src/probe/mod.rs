//! The lab's tests. They use their own sockets and no other programs. A socket belongs to the
//! namespace in which it was created, so only its creation has to happen inside the pod.

pub(crate) mod arrivals;
pub mod capture;
pub mod neighbours;
pub mod ping;
pub mod port;
pub mod reach;
pub mod throughput;
mod wait;

pub use wait::{PATIENCE, eventually};

#[cfg(test)]
mod tests;
