//! Sends address queries (ARP requests and neighbour solicitations) to one node instead of flooding
//! them.
//!
//! The address plan maps each address to the node that owns it. A pod's query is sent only to that
//! node. A query for an address of this node is not forwarded, because the bridge has already
//! delivered it to all local pods. A link-local address that is derived from a MAC address is
//! where that was learned.
//!
//! An address can also be on another node than its owner, for example if it was configured manually
//! or its pod moved. A repeated query without an answer is therefore flooded. Kernels repeat
//! queries after a second. If the answer comes from another node than the owner, queries for this
//! address are flooded at once from then on. If several floods get no answer, further ones are
//! rate-limited. The owner still receives every query.
//!
//! Announcements, duplicate address detection and queries from newly learned stations are always
//! flooded, since they tell the other nodes where the sender is.

mod owners;
mod pending;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, HEADER_LEN};
use wire::{LinkKey, Mac, Owner, arp, ndp};

pub use owners::OwnerMap;
pub use pending::PendingQueries;
use pending::Verdict;

use crate::forwarding::{Forwarding, Slot};
use crate::mac_table::{MacTable, Port};

/// The address plan and the pending queries. Without a plan, all queries are flooded.
#[derive(Debug, Clone, Default)]
pub struct Resolver(Option<Plan>);

#[derive(Debug, Clone)]
struct Plan {
    owners: Arc<OwnerMap>,
    /// Shared by successive snapshots.
    pending: Arc<PendingQueries>,
    failed: BTreeSet<LinkKey>,
}

/// The destination of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    /// The owner of the address.
    Owner(Slot),
    /// No other node: the address belongs to this node, and its pods have received the query.
    Here,
    /// All nodes, because the owner has not answered or the address is elsewhere.
    All,
}

impl Resolver {
    /// Creates a resolver for this plan.
    pub fn new(owners: Arc<OwnerMap>, pending: Arc<PendingQueries>) -> Self {
        let known = !owners.is_empty();
        Self(known.then_some(Plan {
            owners,
            pending,
            failed: BTreeSet::new(),
        }))
    }

    /// Adds the links that have worked and are gone.
    #[must_use]
    pub fn with_failed(self, failed: BTreeSet<LinkKey>) -> Self {
        Self(self.0.map(|plan| Plan { failed, ..plan }))
    }

    /// The destination of a frame from the TAP if it is a query. Returns `None` for other frames
    /// and for addresses outside the plan. `now` is in seconds.
    pub(crate) fn destination(
        &self,
        frame: &[u8],
        forwarding: &Forwarding,
        macs: &MacTable,
        now: u32,
    ) -> Option<Destination> {
        let plan = self.0.as_ref()?;
        let target = query_target(frame)?;
        let asker = wire::ethernet::src(frame)?;
        let to = match plan.owners.owner(target) {
            // The bridge's own address cannot be on another node.
            Some(Owner::Me) if is_own(target, forwarding) => return Some(Destination::Here),
            Some(Owner::Me) => Destination::Here,
            Some(Owner::Peer(peer)) => Destination::Owner(forwarding.peer(peer)?),
            None => match macs.lookup(mac_of(target)?)? {
                Port::Local => Destination::Here,
                Port::Link(slot) => Destination::Owner(slot),
            },
        };
        plan.pending.set_links(forwarding.flood().len());
        Some(match plan.pending.ask(asker, target, now) {
            Verdict::Owner => to,
            Verdict::All => Destination::All,
        })
    }

    /// Whether a frame is an IP packet for an address of a peer whose link has failed. An owner that
    /// never had a link may only have taken another node's name.
    pub(crate) fn is_cut_off(&self, frame: &[u8]) -> bool {
        self.0.as_ref().is_some_and(|plan| {
            let owner = ip_destination(frame).and_then(|to| plan.owners.owner(to));
            matches!(owner, Some(Owner::Peer(peer)) if plan.failed.contains(&LinkKey::Peer(peer)))
        })
    }

    /// Checks whether a frame that a local station has received answers its query. The router sees
    /// no answers on the kernel path, and would flood the next query for that address.
    pub fn observe_delivered(&self, frame: &[u8]) {
        if let Some(plan) = &self.0
            && let Some((asker, target)) = wire::ethernet::dst(frame).zip(answer_target(frame))
        {
            plan.pending.end(asker, target);
        }
    }

    /// Checks whether a frame received on a link answers a query.
    #[inline]
    pub(crate) fn observe(&self, frame: &[u8], slot: Slot, forwarding: &Forwarding, now: u32) {
        if let Some(plan) = &self.0
            && may_be_answer(frame)
        {
            plan.answered(frame, slot, forwarding, now);
        }
    }
}

impl Plan {
    fn answered(&self, frame: &[u8], slot: Slot, forwarding: &Forwarding, now: u32) {
        let sender = arp::parse(frame).ok().map(|packet| packet.sender_ip.into());
        if let Some(address) = sender.or_else(|| answer_target(frame)) {
            self.pending.announced(address);
        }
        let Some(target) = answer_target(frame) else {
            return;
        };
        let Some(asker) = wire::ethernet::dst(frame).filter(|asker| asker.is_unicast()) else {
            return;
        };
        let by_owner = match self.owners.owner(target) {
            Some(Owner::Peer(peer)) => forwarding.peer(peer) == Some(slot),
            Some(Owner::Me) => false,
            None => mac_of(target).is_some(),
        };
        self.pending.answered(asker, target, by_owner, now);
    }
}

/// The address that a frame queries, if its sender has an address itself. Tagged frames are
/// ignored, because they belong to other networks.
fn query_target(frame: &[u8]) -> Option<IpAddr> {
    match ethertype(frame)? {
        ETHERTYPE_ARP => {
            let asked = arp::parse_packet(&frame[HEADER_LEN..]).ok()?;
            let asks = asked.operation == arp::Operation::Request
                && !asked.sender_ip.is_unspecified()
                && asked.sender_ip != asked.target_ip
                && Some(asked.sender_mac) == wire::ethernet::src(frame);
            asks.then_some(asked.target_ip.into())
        }
        ETHERTYPE_IPV6 => {
            let asked = ndp::solicitation(frame)?;
            let asks = !asked.source.is_unspecified() && asked.source != asked.target;
            asks.then_some(asked.target.into())
        }
        _ => None,
    }
}

/// The address for which a frame gives the MAC.
fn answer_target(frame: &[u8]) -> Option<IpAddr> {
    match ethertype(frame)? {
        ETHERTYPE_ARP => {
            let told = arp::parse_packet(&frame[HEADER_LEN..]).ok()?;
            (told.operation == arp::Operation::Reply).then_some(told.sender_ip.into())
        }
        ETHERTYPE_IPV6 => ndp::advertisement(frame).map(IpAddr::from),
        _ => None,
    }
}

fn ip_destination(frame: &[u8]) -> Option<IpAddr> {
    match ethertype(frame)? {
        ETHERTYPE_IPV4 => Some((*frame.get(HEADER_LEN + 16..)?.first_chunk::<4>()?).into()),
        ETHERTYPE_IPV6 if !is_neighbour_discovery(frame) => {
            Some((*frame.get(HEADER_LEN + 24..)?.first_chunk::<16>()?).into())
        }
        _ => None,
    }
}

/// Like ARP, it must find an address that has left its owner.
fn is_neighbour_discovery(frame: &[u8]) -> bool {
    ndp::solicitation(frame).is_some() || ndp::advertisement(frame).is_some()
}

/// A cheap check that excludes most frames.
#[inline]
fn may_be_answer(frame: &[u8]) -> bool {
    match ethertype(frame) {
        Some(ETHERTYPE_ARP) => true,
        Some(ETHERTYPE_IPV6) => frame.get(HEADER_LEN + 6) == Some(&wire::checksum::PROTOCOL_ICMPV6),
        _ => false,
    }
}

#[inline]
fn ethertype(frame: &[u8]) -> Option<u16> {
    let header = frame.first_chunk::<HEADER_LEN>()?;
    Some(u16::from_be_bytes([header[12], header[13]]))
}

fn is_own(target: IpAddr, forwarding: &Forwarding) -> bool {
    forwarding.own().is_some_and(|own| match target {
        IpAddr::V4(v4) => own.v4 == Some(v4),
        IpAddr::V6(v6) => own.v6 == Some(v6),
    })
}

/// The MAC address from which a link-local address is derived.
fn mac_of(address: IpAddr) -> Option<Mac> {
    match address {
        IpAddr::V4(_) => None,
        IpAddr::V6(v6) => Mac::of_ipv6_link_local(v6),
    }
}

/// Whether a frame to this address can be a query: a broadcast, or a solicited-node address
/// (`33:33:ff`, RFC 4291 §2.7.1, RFC 2464 §7).
pub(crate) fn may_be_query(dst: Mac) -> bool {
    dst.is_broadcast() || dst.0[..3] == [0x33, 0x33, 0xff]
}
