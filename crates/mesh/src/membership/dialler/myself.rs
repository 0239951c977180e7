//! Addresses that lead back to this node.
//!
//! Nodes often dial themselves: all nodes may have the same list of targets, a name may stand for
//! the whole cluster, or a target may be a loopback address. The identity in the answer shows this.
//! The address is then not dialled again for a while, for any target or peer.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

/// The oldest address is evicted.
const CAPACITY: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Myself {
    /// Addresses and when they last led here, oldest first.
    seen: VecDeque<(SocketAddr, Duration)>,
}

impl Myself {
    pub(crate) fn is_empty(&self) -> bool {
        self.seen.is_empty()
    }

    pub(crate) fn note(&mut self, address: SocketAddr, now: Duration) {
        self.seen.retain(|(known, _)| *known != address);
        if self.seen.len() >= CAPACITY {
            self.seen.pop_front();
        }
        self.seen.push_back((address, now));
    }

    /// Whether the address led to this node within the last `lasts`.
    pub(crate) fn contains(&self, address: SocketAddr, now: Duration, lasts: Duration) -> bool {
        self.seen
            .iter()
            .any(|(known, at)| *known == address && *at + lasts > now)
    }

    pub(crate) fn list(&self, now: Duration, lasts: Duration) -> Vec<SocketAddr> {
        self.seen
            .iter()
            .filter(|(_, at)| *at + lasts > now)
            .map(|(address, _)| *address)
            .collect()
    }
}
