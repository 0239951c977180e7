//! Multicast group membership messages: IGMP for IPv4 (RFC 1112, RFC 2236, RFC 3376) and MLD for
//! IPv6 (RFC 2710, RFC 3810).
//!
//! The parser extracts what a snooping switch needs (RFC 4541): the groups that a station joins or
//! leaves, and the presence of a multicast router. Source filters are ignored. This module also
//! creates general queries, which make stations repeat their reports.

mod groups;
mod igmp;
mod mld;

use std::net::IpAddr;

pub use groups::{Groups, is_selective};
pub use igmp::general_query as igmp_general_query;
pub use mld::general_query as mld_general_query;

use crate::Mac;
use crate::ethernet::{self, ETHERTYPE_IPV4, ETHERTYPE_IPV6};

/// Protocol number of PIM (RFC 7761 §4.9), which only multicast routers send.
const PROTOCOL_PIM: u8 = 103;

/// A group membership message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message<'a> {
    /// The sender joins or leaves groups.
    Report(Report<'a>),
    /// The sender is a multicast router: it sent a query or a PIM message.
    Router,
}

/// The groups in a report. Implements [`Iterator`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Report<'a>(Records<'a>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Records<'a> {
    /// The single group of an older protocol version.
    One(Option<MembershipChange>),
    Igmp(igmp::Records<'a>),
    Mld(mld::Records<'a>),
}

/// A group that the sender joins or leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MembershipChange {
    /// The group.
    pub group: IpAddr,
    /// Whether the sender is a member of the group.
    pub wanted: bool,
}

/// Parses a frame with or without VLAN tags. Returns `None` for other, damaged and truncated
/// messages.
pub fn parse(frame: &[u8]) -> Option<Message<'_>> {
    let (ethertype, at) = ethernet::ethertype(frame)?;
    let packet = frame.get(at..)?;
    match ethertype {
        ETHERTYPE_IPV4 => igmp::parse(packet),
        ETHERTYPE_IPV6 => mld::parse(packet),
        _ => None,
    }
}

/// The Ethernet address of a group (RFC 1112 §6.4, RFC 2464 §7). Several groups share an address.
/// Returns `None` for other addresses.
pub fn group_mac(group: IpAddr) -> Option<Mac> {
    if !group.is_multicast() {
        return None;
    }
    Some(match group {
        IpAddr::V4(group) => {
            let [_, b, c, d] = group.octets();
            Mac([0x01, 0x00, 0x5e, b & 0x7f, c, d])
        }
        IpAddr::V6(group) => {
            let [.., a, b, c, d] = group.octets();
            Mac([0x33, 0x33, a, b, c, d])
        }
    })
}

impl Iterator for Report<'_> {
    type Item = MembershipChange;

    fn next(&mut self) -> Option<MembershipChange> {
        match &mut self.0 {
            Records::One(interest) => interest.take(),
            Records::Igmp(records) => records.next(),
            Records::Mld(records) => records.next(),
        }
    }
}

impl<'a> Message<'a> {
    fn one(group: impl Into<IpAddr>, wanted: bool) -> Option<Self> {
        let group = group.into();
        let interest = MembershipChange { group, wanted };
        group
            .is_multicast()
            .then_some(Self::Report(Report(Records::One(Some(interest)))))
    }

    fn igmp(records: igmp::Records<'a>) -> Self {
        Self::Report(Report(Records::Igmp(records)))
    }

    fn mld(records: mld::Records<'a>) -> Self {
        Self::Report(Report(Records::Mld(records)))
    }
}

/// Whether an IGMPv3 or MLDv2 record of this type, with this number of sources, means membership
/// (RFC 3376 §4.2.12, RFC 3810 §5.2.12). `None` if it does not change the membership.
fn wanted(kind: u8, sources: u16) -> Option<bool> {
    match (kind, sources) {
        // INCLUDE without sources.
        (1 | 3, 0) => Some(false),
        // INCLUDE with sources, EXCLUDE, or additional sources.
        (1..=5, _) => Some(true),
        // Fewer sources, or an unknown type.
        _ => None,
    }
}

#[cfg(test)]
mod tests;
