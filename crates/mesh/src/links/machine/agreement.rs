//! Unencrypted frames between two addresses that both sides trust.
//!
//! Each side declares its trust in the encrypted answers to direct probes. The declaration is about
//! the source address that it observed, so it covers the addresses in use, even behind a NAT.
//!
//! The agreement depends on the encrypted path. It ends when that path fails or moves, when this
//! node loses the address, when the peer restarts, and when an answer revokes it. Then frames are
//! encrypted, which is possible at any moment.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;

use super::confinement::why_confined;
use super::{Links, Timer};
use crate::links::candidates::Candidates;
use crate::links::peer::Peer;
use crate::links::probed_path::Sent;

/// Status text for a peer that this node trusts, but not the reverse.
pub(super) const UNTRUSTED: &str =
    "frames are encrypted: the peer does not trust this node's address";

/// Status text for a peer without an agreement.
pub(super) fn why_sealed(peer: &Peer) -> String {
    match peer.refused_address {
        Some(address) => format!("frames are encrypted: {}", why_confined(address)),
        None => "frames are encrypted".to_owned(),
    }
}

/// Whether frames to and from a peer may be unencrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Agreement {
    /// No: this node does not trust the peer's address, or the peer has not answered yet.
    None,
    /// No: the peer does not trust the address that it observes for this node.
    Refused,
    /// Yes.
    Agreed {
        /// The peer's address.
        there: IpAddr,
        /// This node's address as the peer observes it.
        here: IpAddr,
    },
}

impl Links {
    /// The trusted subnet that contains an address. None if frames are never encrypted.
    pub(super) fn trusts(&self, address: IpAddr) -> Option<IpNet> {
        let address = address.to_canonical();
        let mut trusted = self.config.trusted.iter().filter(|_| self.config.sealed);
        trusted.find(|subnet| subnet.contains(&address)).copied()
    }

    /// Whether an address is trusted only because all are, as with `--encryption off`. Then it does
    /// not matter where a failing route leads.
    pub(super) fn trusts_all(&self, address: IpAddr) -> bool {
        self.trusts(address)
            .is_some_and(|subnet| subnet.prefix_len() == 0)
    }

    /// The peer's address for unencrypted frames, if frames are otherwise encrypted.
    pub(super) fn plain_at(&self, peer: &Peer) -> Option<IpAddr> {
        match peer.agreement {
            Agreement::Agreed { there, .. } if self.config.sealed && peer.conflict.is_none() => {
                Some(there)
            }
            _ => None,
        }
    }

    /// Whether VXLAN is disabled for a peer. VXLAN is unencrypted and has no sender field.
    pub(super) fn is_vxlan_disabled(&self, peer: &Peer) -> bool {
        peer.conflict.is_some() || (self.config.sealed && self.plain_at(peer).is_none())
    }

    /// Candidate addresses for VXLAN: those in the peer's entry, or only the agreed one.
    pub(super) fn vxlan_addresses(&self, peer: &Peer) -> Vec<SocketAddr> {
        let agreed = match peer.agreement {
            Agreement::Agreed { there, .. } => Some(there),
            Agreement::None | Agreement::Refused => None,
        };
        let named = peer.facts.addresses.iter().copied();
        let addresses: Vec<IpAddr> = match self.config.sealed {
            true => agreed.into_iter().collect(),
            false => named.collect(),
        };
        let at = |ip: IpAddr| SocketAddr::new(ip.to_canonical(), peer.facts.vxlan_port);
        addresses.into_iter().map(at).collect()
    }

    /// Handles the declaration in an encrypted answer that came directly from the sleeve address in
    /// use. `observed` is the source address of this node's probe, and `plain` whether the peer
    /// trusts it.
    pub(super) fn agreement_received(
        &self,
        peer: &mut Peer,
        sent: &Sent,
        observed: SocketAddr,
        plain: bool,
        now: Duration,
    ) {
        let elsewhere = peer.sleeve.is_elsewhere(sent);
        // A later answer overtook this one.
        if !self.config.sealed || elsewhere || sent.at < peer.agreement_asked {
            return;
        }
        peer.agreement_asked = sent.at;
        let there = sent.endpoint.ip().to_canonical();
        let here = observed.ip().to_canonical();
        // Only a source address that the routes have selected shows the network that frames take.
        let is_route_known = sent.local.address.is_none() || self.trusts_all(there);
        let agreement = match (
            self.trusts(there)
                .filter(|_| is_route_known && peer.refused_address != Some(there)),
            plain,
        ) {
            (None, _) => Agreement::None,
            (Some(_), false) => Agreement::Refused,
            (Some(_), true) => Agreement::Agreed { there, here },
        };
        self.set_agreement(peer, agreement, now);
    }

    /// Ends the agreement if the encrypted path has failed or moved.
    pub(super) fn review_agreement(&self, peer: &mut Peer, now: Duration) {
        let Agreement::Agreed { there, .. } = peer.agreement else {
            return;
        };
        let current = peer.sleeve.candidates.current();
        let stands = peer.sleeve.is_alive()
            && (!peer.sleeve.is_failing() || self.trusts_all(there))
            && current.is_some_and(|current| current.ip().to_canonical() == there);
        if !stands {
            self.set_agreement(peer, Agreement::None, now);
        }
    }

    /// Stores the agreement and resets the VXLAN path.
    pub(super) fn set_agreement(&self, peer: &mut Peer, agreement: Agreement, now: Duration) {
        let before = std::mem::replace(&mut peer.agreement, agreement);
        if before == agreement {
            return;
        }
        if matches!(before, Agreement::Agreed { .. }) {
            peer.vxlan
                .fail("frames are encrypted", &self.config.timing, now);
            peer.vxlan.abandon();
            peer.vxlan.candidates = Candidates::default();
        }
        if matches!(agreement, Agreement::Agreed { .. }) {
            let endpoints = self.vxlan_addresses(peer);
            let capacity = self.config.limits.addresses;
            peer.vxlan.candidates.tell(endpoints, capacity);
            peer.vxlan.reconnect(now);
        }
    }

    /// Updates this node's addresses. If one is lost, checks all links, and ends agreements that
    /// relied on it.
    pub(super) fn addresses(&mut self, addresses: Vec<IpAddr>, now: Duration) {
        let old = std::mem::replace(&mut self.config.addresses, addresses);
        if self.config.addresses.iter().any(|new| !old.contains(new)) {
            for (id, peer) in &mut self.peers {
                peer.addresses_changed(now);
                self.timers.set(Timer::Peer(*id), now);
            }
        }
        let mut lost = old.iter().map(IpAddr::to_canonical).collect::<Vec<_>>();
        lost.retain(|old| {
            !self
                .config
                .addresses
                .iter()
                .any(|new| new.to_canonical() == *old)
        });
        self.observed.forget_addresses(|ip| lost.contains(ip));
        self.publish_observed();
        if !lost.is_empty() {
            // A network interface failed, and perhaps the links that used it.
            for (id, peer) in &mut self.peers {
                if let Some(path) = peer.chosen.and_then(|kind| peer.path_mut(kind)) {
                    path.hurry();
                    self.timers.set(Timer::Peer(*id), now);
                }
            }
        }
        let rests = |peer: &Peer| matches!(peer.agreement, Agreement::Agreed { here, .. } if lost.contains(&here));
        let ids = self.peers.iter().filter(|(_, peer)| rests(peer));
        for id in ids.map(|(id, _)| *id).collect::<Vec<_>>() {
            if let Some(mut peer) = self.peers.remove(&id) {
                self.set_agreement(&mut peer, Agreement::None, now);
                // Answers in flight are about the old address.
                peer.agreement_asked = now;
                self.peers.insert(id, peer);
                self.timers.set(Timer::Peer(id), now);
            }
        }
    }
}
