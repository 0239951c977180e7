//! Decides from the settings, the links and the underlay whether a direct route may be tried.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use ipam::Family;
use ipnet::IpNet;
use wire::{Link, Owner, PeerId, PeerName};

use super::Gateway;
use crate::LinkedPeers;
use crate::kernel_path::{Reason, is_encrypted};

/// What this node knows of a direct route without probes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Eligibility {
    /// Nothing is known at the moment, as while the peer restarts. What works stays.
    Unknown,
    /// It can be tried.
    Allowed(Gateway),
    /// It cannot be tried, for this reason. A route in use has a grace period.
    Forbidden(Reason),
    /// The link is encrypted, perhaps only because a router is busy. What works stays for a while.
    EncryptedForNow,
    /// Packets must not leave this node unencrypted. Routes are deleted at once.
    Encrypted,
}

/// What this node knows of a peer without probes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RouteFacts {
    /// Its name.
    pub(super) name: PeerName,
    /// The blocks of addresses that only this peer uses.
    pub(super) blocks: Vec<IpNet>,
    /// Whether a route is allowed.
    pub(super) eligibility: Eligibility,
}

/// How the kernel reaches the links' addresses.
pub type Gateways = BTreeMap<IpAddr, Result<Gateway, Reason>>;

/// The settings and the state of this node that concern direct routes.
#[derive(Debug, Clone, Default)]
pub struct HostState {
    /// Whether it has `--datapath direct`.
    pub is_direct: bool,
    /// Whether it has `--encryption off`.
    pub is_encryption_off: bool,
    /// Whether the nftables rules are in place.
    pub has_rules: bool,
    /// Why the kernel supports no route at all.
    pub unsupported: Option<String>,
    /// The blocks of all nodes, in all families.
    pub blocks: HashMap<Owner, Vec<IpNet>>,
    /// The first and last address of each range that is known to be no member's block.
    pub released: BTreeMap<IpAddr, IpAddr>,
    /// The IPv6 range of a dual-stack node.
    pub ipv6_range: Option<IpNet>,
    /// Whether each peer has that range too, once it has announced its bridge's addresses.
    pub has_ipv6_range: BTreeMap<PeerId, bool>,
}

impl HostState {
    /// Returns a node's blocks in the family of `range`.
    pub(super) fn blocks_of(&self, owner: Owner, range: IpNet) -> Vec<IpNet> {
        let family = |net: &IpNet| Family::of(net.addr());
        let blocks = self.blocks.get(&owner).into_iter().flatten().copied();
        blocks.filter(|net| family(net) == family(&range)).collect()
    }

    /// Whether a former block has returned to the pool, or its node was removed.
    pub(super) fn is_released(&self, block: IpNet) -> bool {
        let before = self.released.range(..=block.broadcast()).next_back();
        before.is_some_and(|(_, last)| *last >= block.network())
    }

    /// Judges the route to each linked peer's part of `range`.
    pub(super) fn facts(
        &self,
        range: IpNet,
        view: &LinkedPeers,
        gateways: &Gateways,
    ) -> BTreeMap<PeerId, RouteFacts> {
        let encrypting = view.peers.iter().filter(|peer| peer.kernel_port == 0);
        let encrypting: BTreeSet<_> = encrypting.map(|peer| peer.id).collect();
        let known = view.links.iter().map(|(id, (name, link))| {
            let eligibility = if !is_encrypted(link) {
                self.eligibility(range, *id, link, gateways)
            } else if self.is_encryption_off && !encrypting.contains(id) {
                Eligibility::EncryptedForNow
            } else {
                Eligibility::Encrypted
            };
            let (name, blocks) = (name.clone(), self.blocks_of(Owner::Peer(*id), range));
            (
                *id,
                RouteFacts {
                    name,
                    blocks,
                    eligibility,
                },
            )
        });
        known.collect()
    }

    fn eligibility(
        &self,
        range: IpNet,
        id: PeerId,
        link: &Link,
        gateways: &Gateways,
    ) -> Eligibility {
        if !self.is_direct {
            return Eligibility::Forbidden(Reason::NotDirect);
        }
        if link.relay.is_some() {
            return Eligibility::Forbidden(Reason::Relayed);
        }
        if let Some(cause) = &self.unsupported {
            return Eligibility::Forbidden(Reason::Host(cause.clone()));
        }
        if !self.has_rules {
            return Eligibility::Forbidden(Reason::NoRules);
        }
        if self.ipv6_range == Some(range) {
            match self.has_ipv6_range.get(&id) {
                Some(true) => {}
                Some(false) => return Eligibility::Forbidden(Reason::PeerLacksRange),
                None => return Eligibility::Unknown,
            }
        }
        match gateways.get(&link.endpoint.ip()) {
            Some(Ok(gateway)) => Eligibility::Allowed(*gateway),
            Some(Err(reason)) => Eligibility::Forbidden(reason.clone()),
            None => Eligibility::Unknown,
        }
    }
}
