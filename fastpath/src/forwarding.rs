//! The forwarding state: an immutable snapshot that the control plane publishes and all workers
//! read without a lock.

mod index;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use wire::{Encapsulation, Link, PeerId, Protection, Vni, sleeve, vxlan};

use crate::counters::LinkCounters;
use crate::groups::GroupTable;
use crate::resolver::Resolver;
use crate::seal::Sealer;
use index::Index;

/// The bridge's addresses in the overlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnAddress {
    /// Its IPv4 address, if any.
    pub v4: Option<Ipv4Addr>,
    /// Its IPv6 address, if any.
    pub v6: Option<Ipv6Addr>,
}

/// Index of a link, stable for the link's lifetime. Learned MACs refer to it.
pub type Slot = u16;

/// A link in the forwarding state. Its frames are attributed to its slot, whatever their
/// encapsulation.
#[derive(Debug, Clone)]
pub struct LinkEntry {
    /// The link. A sleeve link without a peer is ignored.
    pub link: Link,
    /// A second address of the peer for VXLAN in the clear. A link has to test a new address while
    /// its kernel path still uses the old one.
    pub also_trusted: Option<IpAddr>,
    /// Keys for sleeve frames. Without a sealer or a key, frames are sent in the clear, if the
    /// link's protection allows that.
    pub sealer: Option<Arc<Sealer>>,
    /// Traffic counters, shared by successive snapshots.
    pub counters: Arc<LinkCounters>,
    /// The headers of its frames in each encapsulation, set by [`Forwarding::new`]. That of sleeve
    /// is meaningless without a peer.
    pub(crate) vxlan: [u8; vxlan::HEADER_LEN],
    pub(crate) sleeve: [u8; sleeve::HEADER_LEN],
}

impl LinkEntry {
    /// Creates an entry for [`Forwarding::new`].
    pub const fn new(link: Link, sealer: Option<Arc<Sealer>>, counters: Arc<LinkCounters>) -> Self {
        Self {
            link,
            also_trusted: None,
            sealer,
            counters,
            vxlan: [0; vxlan::HEADER_LEN],
            sleeve: [0; sleeve::HEADER_LEN],
        }
    }

    /// The maximum frame length on the link, including the Ethernet header.
    pub(crate) fn longest_frame(&self) -> usize {
        usize::from(self.link.mtu) + wire::ethernet::HEADER_LEN
    }
}

/// A link without keys.
impl From<Link> for LinkEntry {
    fn from(link: Link) -> Self {
        Self::new(link, None, Arc::default())
    }
}

/// A snapshot of the forwarding state.
#[derive(Debug, Clone)]
pub struct Forwarding {
    vni: Vni,
    me: PeerId,
    sealed: bool,
    own: Option<OwnAddress>,
    /// Successive snapshots share the links that stay.
    links: Vec<Option<Arc<LinkEntry>>>,
    index: Index,
    resolver: Resolver,
    groups: Arc<GroupTable>,
}

impl Forwarding {
    /// Creates a snapshot for the node `me` with these links. `own` is the overlay address of this
    /// node. `sealed` requires encryption, except where a link trusts the peer's address.
    ///
    /// If two links have the same address, received VXLAN datagrams are attributed to the lower
    /// slot. The source port cannot distinguish them, because it is a hash of the flow.
    pub fn new(
        vni: Vni,
        me: PeerId,
        own: Option<OwnAddress>,
        sealed: bool,
        links: impl IntoIterator<Item = (Slot, impl Into<LinkEntry>)>,
    ) -> Self {
        let snapshot = Self {
            vni,
            me,
            sealed,
            own,
            links: Vec::new(),
            index: Index::default(),
            resolver: Resolver::default(),
            groups: Arc::default(),
        };
        snapshot.with_links(
            links
                .into_iter()
                .map(|(slot, entry)| (slot, Some(entry.into()))),
        )
    }

    /// Sets or removes the links of these slots.
    #[must_use]
    pub fn with_links(
        mut self,
        changes: impl IntoIterator<Item = (Slot, Option<LinkEntry>)>,
    ) -> Self {
        let mut is_indexed = true;
        for (slot, entry) in changes {
            let index = usize::from(slot);
            if self.links.len() <= index {
                self.links.resize(index + 1, None);
            }
            let entry = entry.and_then(|entry| self.prepared(entry)).map(Arc::new);
            let old = std::mem::replace(&mut self.links[index], entry.clone());
            is_indexed = is_indexed
                && entry.is_some_and(|new| self.index.try_extend(slot, old.as_deref(), &new));
        }
        if !is_indexed {
            let links = (0..).zip(&self.links);
            self.index =
                Index::new(links.filter_map(|(slot, entry)| Some((slot, entry.as_deref()?))));
        }
        self
    }

    fn prepared(&self, mut entry: LinkEntry) -> Option<LinkEntry> {
        let link = &mut entry.link;
        if link.encapsulation == Encapsulation::Sleeve && link.peer.is_none() {
            return None;
        }
        if self.sealed && link.protection == Protection::Clear {
            link.protection = Protection::Sealed;
        }
        entry.vxlan = vxlan::header(self.vni);
        entry.sleeve = sleeve::Header::plain(self.me, link.peer.unwrap_or(self.me)).bytes();
        Some(entry)
    }

    /// Sets the bridge's addresses.
    #[must_use]
    pub fn with_own(self, own: OwnAddress) -> Self {
        Self {
            own: Some(own),
            ..self
        }
    }

    /// Whether encryption is required, except where a link trusts the peer's address.
    pub fn is_sealed(&self) -> bool {
        self.sealed
    }

    /// Sets the resolver for address queries.
    #[must_use]
    pub fn with_resolver(self, resolver: Resolver) -> Self {
        Self { resolver, ..self }
    }

    /// Sets the multicast groups.
    #[must_use]
    pub fn with_groups(self, groups: Arc<GroupTable>) -> Self {
        Self { groups, ..self }
    }

    /// The VXLAN network identifier.
    pub fn vni(&self) -> Vni {
        self.vni
    }

    /// The ID of this node.
    pub fn me(&self) -> PeerId {
        self.me
    }

    /// The bridge's addresses, once it has any.
    pub fn own(&self) -> Option<&OwnAddress> {
        self.own.as_ref()
    }

    /// The resolver for address queries.
    pub fn resolver(&self) -> &Resolver {
        &self.resolver
    }

    /// The multicast groups.
    pub(crate) fn groups(&self) -> &GroupTable {
        &self.groups
    }

    /// The link at a slot, if it exists.
    pub fn link(&self, slot: Slot) -> Option<&LinkEntry> {
        self.links.get(usize::from(slot))?.as_deref()
    }

    /// All links, for broadcasts.
    pub fn flood(&self) -> &[Slot] {
        &self.index.flood
    }

    /// The link for VXLAN datagrams from this address, if they are allowed.
    pub fn source(&self, address: IpAddr) -> Option<Slot> {
        self.index.by_source.get(&address.to_canonical()).copied()
    }

    /// Whether VXLAN may be sent to this address of a peer.
    pub fn allows_vxlan(&self, peer: PeerId, address: IpAddr) -> bool {
        let link = self.peer(peer).and_then(|slot| self.link(slot));
        link.map_or(!self.sealed, |entry| {
            entry.link.protection.allows_clear(address)
                || entry.also_trusted == Some(address.to_canonical())
        })
    }

    /// The link to a peer.
    pub fn peer(&self, peer: PeerId) -> Option<Slot> {
        self.index.by_peer.get(&peer).copied()
    }

    /// The link and address for relaying a sleeve datagram to a peer.
    pub fn relay(&self, peer: PeerId) -> Option<(Slot, SocketAddr)> {
        let slot = self.peer(peer)?;
        let link = &self.link(slot)?.link;
        let own = (link.encapsulation == Encapsulation::Sleeve).then_some(link.endpoint);
        Some((slot, link.sleeve.or(own)?))
    }

    /// Whether this address belongs to a peer or a relay.
    pub fn is_neighbour(&self, address: IpAddr) -> bool {
        self.index.neighbours.contains(&address.to_canonical())
    }
}
