//! This node's sleeve address as peers observe it. A NAT translates the address or port.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use wire::PeerId;

/// Peers whose observation counts. More would not improve the result.
const WITNESSES: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Observed {
    by: BTreeMap<PeerId, SocketAddr>,
    /// The address that most peers observe.
    agreed: Option<SocketAddr>,
}

impl Observed {
    /// Records the source address that a peer observes. Returns whether the common one changed.
    ///
    /// A NAT with a mapping per destination (RFC 4787 §4.1) shows each peer another port. The
    /// common address then stays as long as any peer observes it.
    pub(super) fn note(&mut self, peer: PeerId, address: SocketAddr) -> bool {
        if !self.by.contains_key(&peer) && self.by.len() >= WITNESSES {
            return false;
        }
        self.by.insert(peer, address);
        self.agree()
    }

    /// Drops the observation of a peer that is no longer reached directly.
    pub(super) fn forget(&mut self, peer: PeerId) -> bool {
        self.by.remove(&peer).is_some() && self.agree()
    }

    /// Drops the observations of addresses that this node has lost. They would look like a NAT's.
    pub(super) fn forget_addresses(&mut self, is_lost: impl Fn(&IpAddr) -> bool) {
        self.by
            .retain(|_, seen| !is_lost(&seen.ip().to_canonical()));
        self.agree();
    }

    /// The common address, if it differs from this node's own.
    pub(super) fn translated(&self, own: &[IpAddr], port: u16) -> Option<SocketAddr> {
        self.agreed.filter(|seen| {
            let ip = seen.ip().to_canonical();
            seen.port() != port || !(own.is_empty() || own.contains(&ip))
        })
    }

    fn agree(&mut self) -> bool {
        let mut votes: BTreeMap<SocketAddr, usize> = BTreeMap::new();
        for address in self.by.values() {
            *votes.entry(*address).or_default() += 1;
        }
        let held = self.agreed.and_then(|address| votes.get(&address)).copied();
        let best = votes.iter().max_by_key(|(_, votes)| **votes);
        let agreed = match (best, held) {
            (Some((_, votes)), Some(held)) if *votes <= held => self.agreed,
            (Some((address, _)), _) => Some(*address),
            (None, _) => None,
        };
        std::mem::replace(&mut self.agreed, agreed) != agreed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(n: u8) -> PeerId {
        PeerId([n; 8])
    }

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from(([203, 0, 113, 1], port))
    }

    #[test]
    fn the_majority_wins_and_a_tie_changes_nothing() {
        let mut seen = Observed::default();
        assert!(seen.note(peer(1), at(1)));
        assert!(!seen.note(peer(2), at(2)));
        assert_eq!(seen.translated(&[], 6783), Some(at(1)));
        assert!(seen.note(peer(3), at(2)));
        assert_eq!(seen.translated(&[], 6783), Some(at(2)));
        assert!(!seen.forget(peer(3)));
        assert!(seen.forget(peer(2)));
        assert!(seen.forget(peer(1)));
        assert_eq!(seen.translated(&[], 6783), None);
    }

    #[test]
    fn its_own_address_is_not_a_translation() {
        let mut seen = Observed::default();
        seen.note(peer(1), at(6783));
        assert_eq!(seen.translated(&[], 6783), None);
        assert_eq!(seen.translated(&[at(0).ip()], 6783), None);
        let inside = IpAddr::from([192, 168, 1, 2]);
        assert_eq!(seen.translated(&[inside], 6783), Some(at(6783)));
    }

    #[test]
    fn i6_observations_are_bounded() {
        let mut seen = Observed::default();
        for n in 0..=255 {
            seen.note(peer(n), at(n.into()));
        }
        assert_eq!(seen.by.len(), WITNESSES);
    }
}
