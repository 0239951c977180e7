//! Keeps unencrypted frames in the VPN or private network in which their link has run.
//!
//! Without a password, answers from a public address then count for nothing, also those of a relay.
//! While the private path fails, requests from there get no answer, so a peer that does not know
//! this rule cannot stay there either. With a password, the link may move, and is encrypted while
//! it is there.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use wire::PeerId;

use super::Links;
use crate::links::peer::{PathKind, Peer};
use crate::links::probed_path::Sent;
use crate::links::view::LinkState;
use crate::links::{LinkConfig, PeerFacts};

/// The networks that are not routed on the internet. VPNs such as Tailscale use 100.64.0.0/10 (RFC
/// 6598).
pub const PRIVATE: [IpNet; 7] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 7),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10),
];

/// Status text for a peer that is heard only at a public address.
pub(super) fn why_confined(address: IpAddr) -> String {
    format!(
        "no reply in the private network, and unencrypted frames move to {address} only with \
         --public-failover on"
    )
}

impl LinkConfig {
    /// Whether an address is in a tunnel's subnet, or is not routed on the internet.
    pub(super) fn is_private(&self, address: IpAddr) -> bool {
        let mut networks = PRIVATE.iter().chain(&self.tunnels);
        networks.any(|net| net.contains(&address))
    }
}

impl Links {
    /// Whether the rule applies to an address: it is public, and frames to it would be unencrypted
    /// although no trusted subnet names it.
    fn is_unprotected(&self, address: IpAddr) -> bool {
        let is_clear = !self.config.sealed || self.trusts_all(address);
        is_clear && !self.config.public_failover && !self.config.is_private(address)
    }

    /// Whether a peer's frames would leave their private network by way of this address.
    pub(super) fn exposes(&self, id: PeerId, address: IpAddr) -> bool {
        let home = self.confined.get(&id);
        home.is_some_and(|home| *home != address) && self.is_unprotected(address)
    }

    /// Puts a confined peer's public addresses last, so that its link returns from them. The peer
    /// itself prefers the address to which its control connections have moved.
    pub(super) fn prefer_private(&self, id: PeerId, facts: &mut Arc<PeerFacts>) {
        let exposes = |address: &IpAddr| self.exposes(id, *address);
        if !facts.interfaces.iter().is_sorted_by_key(exposes) {
            Arc::make_mut(facts).interfaces.sort_by_key(exposes);
        }
    }

    /// Remembers that a peer's link runs in a private network.
    fn confine(&mut self, id: PeerId, address: IpAddr) {
        if self.confined.len() > self.config.limits.peers {
            self.confined.retain(|id, _| self.peers.contains_key(id));
        }
        self.confined.insert(id, address);
    }

    /// Applies the rule to the answer to a probe that came from `here`. Returns whether it counts.
    pub(super) fn check_confinement(
        &mut self,
        id: PeerId,
        peer: &mut Peer,
        kind: PathKind,
        sent: &Sent,
        here: SocketAddr,
    ) -> bool {
        let Some(path) = peer.path(kind) else {
            return false;
        };
        let there = sent.endpoint;
        let (address, is_direct) = (there.ip(), kind <= PathKind::Sleeve);
        let is_used = is_direct && path.candidates.current().is_none_or(|used| used == there);
        // The first address is that of the control connection, or where others reach the peer.
        let met_privately = peer
            .facts
            .addresses
            .first()
            .is_some_and(|first| self.config.is_private(*first));
        // Only a source address that the routes have selected shows the interface.
        let is_tunnelled = sent.local.address.is_none()
            && self
                .config
                .tunnels
                .iter()
                .any(|net| net.addr() == here.ip());
        if is_tunnelled || self.config.is_private(address) {
            // A link that is only passing through on its way to the preferred address stays free.
            let stays = path.is_alive() && !path.candidates.has_better(&peer.facts.interfaces);
            if is_used && (met_privately || stays) {
                self.confine(id, address);
                peer.refused_address = None;
            }
            return true;
        }
        // It may be the same address as before, if its route has left the tunnel.
        if self.confined.contains_key(&id) && self.is_unprotected(address) {
            if is_direct && (is_used || path.is_failing()) {
                peer.refused_address = Some(address);
            }
            return self.config.sealed;
        }
        // At first contact, a VPN is slower than the network beneath it.
        let is_early = path.state() == LinkState::Connecting && !path.is_silent();
        !(is_direct && is_early && met_privately && self.is_unprotected(address))
    }
}
