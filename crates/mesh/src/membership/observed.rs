//! The addresses that a node publishes in its entry: observed ones and those of its interfaces.
//!
//! A node does not know under which address others reach it, especially behind a NAT. A peer that
//! dialled this node reports the address that it dialled, which is proof. A peer that this node
//! dialled reports the source address, which is a hint. The other interface addresses are
//! alternatives if the first one fails.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::entry::MAX_ADDRESSES;

/// Lost addresses that are remembered. Reports are late by seconds, so older ones do not matter.
const MAX_LOST: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct ObservedAddresses {
    /// In the order of their first observation.
    seen: Vec<Observation>,
    /// Addresses of this node's interfaces, best first.
    own: Vec<IpAddr>,
    /// Those that the interfaces have lost, latest first. A slow peer may still report one.
    lost: Vec<IpAddr>,
    /// Those in the network that the operator has chosen, if that is known.
    pub(crate) preferred: Vec<IpAddr>,
    /// This node's address on the first connection to a target, whichever side has dialled.
    at_target: Option<IpAddr>,
}

#[derive(Debug)]
struct Observation {
    address: SocketAddr,
    /// Whether a peer has dialled this address successfully.
    reached: bool,
    /// Whether an interface of this node has or had the address.
    own: bool,
    last: Duration,
}

impl ObservedAddresses {
    /// Updates the interface addresses. Returns whether they changed.
    pub(crate) fn set_own(&mut self, own: Vec<IpAddr>) -> bool {
        let changed = self.own != own;
        let mut lost = std::mem::replace(&mut self.own, own);
        lost.append(&mut self.lost);
        lost.retain(|ip| !self.is_own(*ip));
        lost.truncate(MAX_LOST);
        self.lost = lost;
        for seen in &mut self.seen {
            seen.own |= self.own.contains(&seen.address.ip());
        }
        changed
    }

    /// Whether an interface of this node has the address.
    pub(crate) fn is_own(&self, ip: IpAddr) -> bool {
        self.own.contains(&ip)
    }

    /// Records this node's address on a connection to a target. Returns whether it is the first.
    pub(crate) fn note_target(&mut self, ip: IpAddr) -> bool {
        let is_first = self.at_target.is_none() && !is_local(ip);
        if is_first {
            self.at_target = Some(ip);
        }
        is_first
    }

    /// Interface addresses for control connections on `port`, with the preferred ones first. Then
    /// comes the family of the targets, because peers that redial a node try all its addresses.
    /// Observed addresses count more than the default route. Empty until an address was observed,
    /// and if the only address was observed.
    pub(crate) fn interfaces(&self, port: u16) -> Vec<SocketAddr> {
        if self.seen.is_empty() || port == 0 {
            return Vec::new();
        }
        let seen = self.seen.iter().map(|seen| seen.address);
        let mut all: Vec<_> = seen.filter(|seen| self.is_own(seen.ip())).collect();
        let known = all.len();
        for ip in self.own.iter().filter(|ip| !is_local(**ip)) {
            if !all.iter().any(|address| address.ip() == *ip) {
                all.push(SocketAddr::new(*ip, port));
            }
        }
        if all.len() == 1 && known == 1 {
            return Vec::new();
        }
        // Routers of 0.3 do not say what they have dialled.
        let first = self.at_target.unwrap_or(self.seen[0].address.ip());
        all.sort_by_key(|address| {
            (
                !self.preferred.contains(&address.ip()),
                address.is_ipv4() != first.is_ipv4(),
            )
        });
        all.truncate(MAX_ADDRESSES);
        all
    }

    /// Records an observed address. Returns whether [`Self::list`] changed.
    pub(crate) fn note(&mut self, address: SocketAddr, reached: bool, now: Duration) -> bool {
        let before = self.list();
        if let Some(known) = self.seen.iter_mut().find(|known| known.address == address) {
            known.last = now;
            known.reached |= reached;
        } else {
            if self.seen.len() >= MAX_ADDRESSES {
                // Evict a merely observed address before one that was dialled.
                let rank = |at: &usize| (self.seen[*at].reached, self.seen[*at].last);
                if let Some(least) = (0..self.seen.len()).min_by_key(rank) {
                    self.seen.remove(least);
                }
            }
            self.seen.push(Observation {
                address,
                reached,
                own: self.is_own(address.ip()) || self.lost.contains(&address.ip()),
                last: now,
            });
        }
        before != self.list()
    }

    /// The observed addresses, best first: those that were dialled, and local ones last. Without
    /// those that this node's interfaces have lost, because another node may have them now.
    pub(crate) fn list(&self) -> Vec<SocketAddr> {
        let kept = |seen: &&Observation| !seen.own || self.is_own(seen.address.ip());
        let mut order: Vec<&Observation> = self.seen.iter().filter(kept).collect();
        order.sort_by_key(|seen| (is_local(seen.address.ip()), !seen.reached));
        order.into_iter().map(|seen| seen.address).collect()
    }

    /// Whether this node was observed at a local address.
    pub(crate) fn any_local(&self) -> bool {
        self.seen.iter().any(|seen| is_local(seen.address.ip()))
    }
}

/// Whether an address is valid on one machine or one network segment only.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: fn(u64) -> Duration = Duration::from_secs;

    fn at(number: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, number], 6783))
    }

    #[test]
    fn dialled_addresses_come_first() {
        let mut observed = ObservedAddresses::default();
        let local = SocketAddr::from(([127, 0, 0, 1], 6783));
        assert!(observed.note(local, true, S(0)));
        assert!(observed.note(at(1), false, S(1)));
        assert!(observed.note(at(2), true, S(2)));
        assert_eq!(observed.list(), [at(2), at(1), local]);
        assert!(!observed.note(at(2), false, S(3)));
        assert!(observed.note(at(1), true, S(4)));
        assert_eq!(observed.list(), [at(1), at(2), local]);
        assert!(observed.any_local());
    }

    #[test]
    fn a_late_report_of_a_lost_address_is_not_taken_for_a_nat() {
        for current in 2..10 {
            let mut observed = ObservedAddresses::default();
            for number in 1..=current {
                observed.set_own(vec![]);
                observed.set_own(vec![at(number).ip()]);
            }
            for lost in 1..current {
                observed.note(at(lost), true, S(0));
            }
            observed.note(at(current), false, S(1));
            assert_eq!(observed.list(), [at(current)]);
        }
    }

    #[test]
    fn the_first_observed_network_stays_first() {
        let own = |numbers: &[u8]| numbers.iter().map(|n| at(*n).ip()).collect::<Vec<_>>();
        let mut observed = ObservedAddresses::default();
        observed.set_own(own(&[1, 2, 3]));
        assert_eq!(observed.interfaces(6783), [], "not observed yet");
        // Behind a NAT, the observed address is not one of the interfaces.
        observed.note(at(99), true, S(0));
        observed.note(at(2), false, S(1));
        assert_eq!(observed.interfaces(6783), [at(2), at(1), at(3)]);
        observed.note(at(3), true, S(2));
        assert_eq!(observed.interfaces(6783), [at(2), at(3), at(1)]);
        assert_eq!(observed.list(), [at(99), at(3), at(2)]);
        // While the interface is down, and after it is back.
        assert!(observed.set_own(own(&[1, 3])));
        assert_eq!(observed.interfaces(6783), [at(3), at(1)]);
        assert_eq!(observed.list(), [at(99), at(3)]);
        assert!(observed.set_own(own(&[1, 2, 3])));
        assert_eq!(observed.list(), [at(99), at(3), at(2)]);
        assert_eq!(observed.interfaces(6783), [at(2), at(3), at(1)]);
        assert!(!observed.set_own(own(&[1, 2, 3])));
        observed.set_own(own(&[2]));
        assert_eq!(observed.interfaces(6783), [], "already observed");
        observed.set_own((1..100).map(|n| at(n).ip()).collect());
        assert_eq!(observed.interfaces(6783).len(), MAX_ADDRESSES);
    }

    #[test]
    fn i6_the_list_is_bounded_and_keeps_dialled_addresses() {
        let mut observed = ObservedAddresses::default();
        observed.note(at(0), true, S(0));
        for number in 1..100 {
            observed.note(at(number), false, S(number.into()));
        }
        let list = observed.list();
        assert_eq!((list.len(), list[0]), (MAX_ADDRESSES, at(0)));
        assert!(list.contains(&at(99)));
    }

    #[test]
    fn the_preferred_address_comes_first_in_any_order_of_events() {
        let own: [IpAddr; 3] = ["192.0.2.1", "fd00::1", "10.8.0.1"].map(|ip| ip.parse().unwrap());
        for (preferred, first) in own.iter().flat_map(|a| own.map(|b| (*a, b))) {
            let mut observed = ObservedAddresses::default();
            observed.set_own(vec![first]);
            observed.note(SocketAddr::new(first, 6783), true, Duration::ZERO);
            observed.set_own(own.to_vec());
            observed.preferred = vec![preferred];
            assert_eq!(observed.interfaces(6783)[0].ip(), preferred);
        }
    }
}
