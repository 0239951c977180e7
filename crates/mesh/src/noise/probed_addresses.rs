//! Addresses being probed, where handshake messages can reach peers without a link.

use std::collections::HashMap;
use std::time::Duration;

use wire::{PathEnds, PeerId};

/// Addresses per peer: those probed at once, from all local ends, and a relay's.
/// The oldest is evicted.
const ADDRESSES: usize = 6;
/// How long an address stays after its last probe. Paths that are down are probed every few
/// seconds.
const FRESH: Duration = Duration::from_secs(15);

/// Addresses with the time of their last probe, by peer. Bounded by the number of probed peers.
#[derive(Debug, Default)]
pub struct ProbedAddresses(HashMap<PeerId, Vec<(PathEnds, Duration)>>);

impl ProbedAddresses {
    /// Records that a probe is sent to an address.
    pub fn note(&mut self, peer: PeerId, at: PathEnds, now: Duration) {
        let known = self.0.entry(peer).or_default();
        known.retain(|(known, _)| *known != at);
        if known.len() >= ADDRESSES {
            known.remove(0);
        }
        known.push((at, now));
    }

    /// The recently probed addresses of a peer.
    pub fn of(&self, peer: PeerId, now: Duration) -> Vec<PathEnds> {
        let known = self.0.get(&peer).into_iter().flatten();
        let fresh = known.filter(|(_, since)| since.saturating_add(FRESH) > now);
        fresh.map(|(at, _)| *at).collect()
    }

    /// Whether there is any such address.
    pub fn knows(&self, peer: PeerId, now: Duration) -> bool {
        !self.of(peer, now).is_empty()
    }

    /// Removes a peer.
    pub fn forget(&mut self, peer: PeerId) {
        self.0.remove(&peer);
    }

    /// Removes expired addresses.
    pub fn tidy(&mut self, now: Duration) {
        self.0.retain(|_, known| {
            known.retain(|(_, since)| since.saturating_add(FRESH) > now);
            !known.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_addresses_expire() {
        let mut probed_addresses = ProbedAddresses::default();
        let (peer, at) = (PeerId([1; 8]), |port| {
            PathEnds::from(std::net::SocketAddr::from(([192, 0, 2, 1], port)))
        });
        for port in 1..=7 {
            probed_addresses.note(peer, at(port), Duration::from_secs(port.into()));
        }
        probed_addresses.note(peer, at(4), Duration::from_secs(8));
        let now = Duration::from_secs(9);
        assert_eq!(
            probed_addresses.of(peer, now),
            [at(2), at(3), at(5), at(6), at(7), at(4)]
        );
        let now = Duration::from_secs(22);
        assert_eq!(probed_addresses.of(peer, now), [at(4)]);
        probed_addresses.tidy(Duration::from_secs(30));
        assert!(probed_addresses.0.is_empty());
        assert!(!probed_addresses.knows(peer, now));
    }
}
