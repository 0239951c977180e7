//! Decides from the settings, the mesh and the links whether a peer's VXLAN device may be used.

use std::collections::BTreeMap;
use std::sync::Arc;

use ipam::Family;
use mesh::PeerView;
use wire::{Encapsulation, Link, NextHop, PeerId, PeerName};

use super::Vtep;
use crate::kernel_path::{Mismatch, Reason, is_encrypted};
use crate::{LinkedPeers, Membership};

/// Whether the settings and the link allow a path to a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Eligibility {
    /// The link allows a path.
    Allowed(Vtep),
    /// There is no link, as while the peer's router is away.
    #[default]
    NoLink,
    /// There is no link, because this router has not tried one yet.
    LinkUnprobed,
    /// The link allows no new path. One in use has a grace period.
    KeepOnly(Reason),
    /// There must be no path, for this reason.
    Forbidden(Reason),
}

impl Eligibility {
    pub(super) const fn has_link(&self) -> bool {
        !matches!(self, Self::NoLink | Self::LinkUnprobed)
    }
}

/// What this node knows of a peer without probes.
#[derive(Debug, Clone)]
pub(super) struct PeerFacts {
    pub(super) name: PeerName,
    pub(super) eligibility: Eligibility,
}

/// The settings and the state of this node's VXLAN devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostState {
    /// `None` with `--datapath userspace`.
    pub datapath: Option<NextHop>,
    /// Whether there are devices. A node that encrypts all frames has none.
    pub has_devices: bool,
    /// Their UDP port.
    pub port: u16,
    /// Their MTU.
    pub mtu: u16,
    /// Whether the nftables rules are in place.
    pub has_rules: bool,
    /// Why a device cannot be used, by the family of its underlay.
    pub faults: BTreeMap<Family, String>,
}

impl HostState {
    /// Judges each peer of the mesh, those whose link has outlasted a reload, and the `unlinked`
    /// ones.
    pub(super) fn eligibilities(
        &self,
        view: &LinkedPeers,
        unlinked: Vec<Membership>,
    ) -> BTreeMap<PeerId, PeerFacts> {
        let linked = view.links.iter().map(|(id, (name, _))| (*id, (name, None)));
        let mut peers: BTreeMap<_, _> = linked.collect();
        for peer in &view.peers {
            peers.insert(peer.id, (&peer.name, Some(peer)));
        }
        let known = peers.into_iter().map(|(id, (name, peer))| {
            let link = view.links.get(&id).map(|(_, link)| link);
            let eligibility = match (self.prohibition(peer, link), link) {
                (Some(reason), _) => Eligibility::Forbidden(reason),
                (None, Some(link)) => self.eligibility(peer, link),
                (None, None) if view.unprobed.contains(&id) => Eligibility::LinkUnprobed,
                (None, None) => Eligibility::NoLink,
            };
            let name = name.clone();
            (id, PeerFacts { name, eligibility })
        });
        let mut known: BTreeMap<_, _> = known.collect();
        for peer in unlinked {
            let eligibility = match peer.has_departed {
                true => Eligibility::Forbidden(Reason::PeerDeparted),
                false if known.contains_key(&peer.id) => continue,
                false => Eligibility::NoLink,
            };
            let name = peer.name;
            known.insert(peer.id, PeerFacts { name, eligibility });
        }
        known
    }

    /// Returns a reason that holds whatever path the link takes.
    fn prohibition(&self, peer: Option<&PeerView>, link: Option<&Link>) -> Option<Reason> {
        if self.datapath.is_none() {
            return Some(Reason::Userspace);
        }
        if !self.has_devices {
            return Some(Reason::Encrypted);
        }
        if !self.has_rules {
            return Some(Reason::NoRules);
        }
        // The entry of a peer that is away may be older than its device.
        let peer = peer.filter(|peer| peer.hops.is_some() || link.is_some())?;
        let local = self.port;
        match peer.kernel_port {
            remote if remote == local => None,
            0 if link.is_some_and(is_encrypted) => Some(Reason::Encrypted),
            0 => Some(Reason::PeerUserspace),
            remote => Some(Reason::PortMismatch(Mismatch { local, remote })),
        }
    }

    fn eligibility(&self, peer: Option<&PeerView>, link: &Link) -> Eligibility {
        let address = link.endpoint.ip();
        if let Some(fault) = self.faults.get(&Family::of(address)) {
            return Eligibility::Forbidden(Reason::Host(fault.clone()));
        }
        let too_small = Reason::LinkMtuTooSmall {
            link: link.mtu,
            pods: self.mtu,
        };
        // The peer's device answers requests that are too large for its pods.
        let has_smaller_pods = peer
            .and_then(|peer| peer.mtu)
            .is_some_and(|mtu| mtu < self.mtu);
        if has_smaller_pods && link.mtu < self.mtu && !is_encrypted(link) {
            return Eligibility::Forbidden(too_small);
        }
        match link.encapsulation {
            _ if link.relay.is_some() => Eligibility::KeepOnly(Reason::Relayed),
            _ if is_encrypted(link) => Eligibility::KeepOnly(Reason::Encrypted),
            Encapsulation::Sleeve => Eligibility::KeepOnly(Reason::Sleeve),
            // The router splits larger packets, which the device cannot.
            Encapsulation::Vxlan if link.mtu < self.mtu => Eligibility::KeepOnly(too_small),
            Encapsulation::Vxlan => {
                let sources = link.sources.iter().map(|source| source.to_canonical());
                let sources = sources.filter(|source| link.protection.allows_clear(*source));
                Eligibility::Allowed(Vtep {
                    router: link.endpoint,
                    sources: Arc::new(sources.chain([address]).collect()),
                })
            }
        }
    }
}
