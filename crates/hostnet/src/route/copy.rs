//! Copies the route to one address into another table.

use std::collections::BTreeMap;
use std::net::IpAddr;

use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteScope};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::libc;

use super::{HEADER_LEN, RTA_VIA, Route, matching, message, read};
use crate::link::ignore;
use crate::netlink::{Answer, Netlink, NetlinkError, int};

/// linux/rtnetlink.h.
const RTA_ENCAP_TYPE: u16 = 21;
const RTA_ENCAP: u16 = 22;
const RTNH_F_DEAD: u8 = 1;
const RTNH_F_ONLINK: u8 = 4;
/// The attributes that say where packets go. The ID of a nexthop object is left out, because routes
/// with one object share the cached path MTUs.
const COPIED: [u16; 7] = [
    libc::RTA_OIF,
    libc::RTA_GATEWAY,
    libc::RTA_PREFSRC,
    libc::RTA_MULTIPATH,
    RTA_VIA,
    RTA_ENCAP_TYPE,
    RTA_ENCAP,
];

/// Where a route sends packets, in the kernel's encoding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NextHops {
    mtu: Option<u32>,
    scope: Option<u8>,
    onlink: bool,
    attributes: BTreeMap<u16, Vec<u8>>,
}

impl NextHops {
    /// The index of the interface by which all packets leave, unless they take several paths or get
    /// an encapsulation.
    pub fn only_interface(&self) -> Option<u32> {
        let is_plain = !self.attributes.contains_key(&RTA_ENCAP);
        int(self.attributes.get(&libc::RTA_OIF).filter(|_| is_plain)?)
    }

    /// Replaces the MTU. `None`: that of the interface.
    #[must_use]
    pub fn with_mtu(self, mtu: Option<u32>) -> Self {
        Self { mtu, ..self }
    }
}

impl Netlink {
    /// The unicast route that this machine's packets take, and its next hops.
    pub fn next_hops(
        &mut self,
        destination: IpAddr,
        source: Option<IpAddr>,
    ) -> Result<Option<(Route, NextHops)>, NetlinkError> {
        let source = source.map(|source| RouteAttribute::Source(source.into()));
        let (flags, mut found) = (matching(destination), None);
        self.look_up(destination, flags, source.as_slice(), |answer| {
            found = read_hops(answer)?;
            Ok(())
        })?;
        Ok(found)
    }

    /// The routes of a table that has only routes to single addresses.
    pub fn host_routes(&mut self, table: u32) -> Result<BTreeMap<IpAddr, NextHops>, NetlinkError> {
        let mut routes = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut message = RouteMessage::default();
            message.header.address_family = family;
            message.attributes.push(RouteAttribute::Table(table));
            let message = RouteNetlinkMessage::GetRoute(message);
            match self.dump(format_args!("list table {table}"), &message, read_hops) {
                Err(error) if error.is_missing() => {}
                found => routes.extend(found?),
            }
        }
        let routes = routes.into_iter().filter(|(route, _)| route.table == table);
        Ok(routes.map(|(to, hops)| (to.dst.addr(), hops)).collect())
    }

    /// Adds or replaces the route to one address.
    pub fn set_host_route(
        &mut self,
        destination: IpAddr,
        hops: &NextHops,
        table: u32,
        protocol: u8,
    ) -> Result<(), NetlinkError> {
        let mut message = message(&Route {
            table,
            protocol,
            mtu: hops.mtu,
            scope: hops.scope,
            onlink: hops.onlink,
            ..Route::to(destination.into())
        });
        for (kind, value) in &hops.attributes {
            let attribute = DefaultNla::new(*kind, value.clone());
            message.attributes.push(RouteAttribute::Other(attribute));
        }
        let message = RouteNetlinkMessage::NewRoute(message);
        let operation = format_args!("set the route to {destination} in table {table}");
        self.request(operation, message, NLM_F_CREATE | NLM_F_REPLACE, ignore)
    }

    /// Deletes the route to one address. Succeeds if it does not exist.
    pub fn del_host_route(&mut self, destination: IpAddr, table: u32) -> Result<(), NetlinkError> {
        self.del_route(&Route {
            table,
            // Both match any route.
            protocol: libc::RTPROT_UNSPEC,
            scope: Some(RouteScope::Nowhere.into()),
            ..Route::to(destination.into())
        })
    }
}

fn read_hops(answer: &Answer<'_>) -> Result<Option<(Route, NextHops)>, &'static str> {
    Ok(read(answer)?.map(|route| {
        let all = answer.attributes(HEADER_LEN);
        let copied = all.filter(|(kind, _)| COPIED.contains(kind));
        let hops = NextHops {
            mtu: route.mtu,
            scope: route.scope,
            onlink: route.onlink,
            attributes: copied
                .map(|(kind, value)| match kind {
                    libc::RTA_MULTIPATH => (kind, usable_hops(value)),
                    _ => (kind, value.to_vec()),
                })
                .collect(),
        };
        (route, hops)
    }))
}

/// A list of `struct rtnexthop` without dead hops and flags of state, which the kernel refuses.
fn usable_hops(mut list: &[u8]) -> Vec<u8> {
    let mut usable = Vec::new();
    while let Some(&len) = list.first_chunk::<2>()
        && let Some((hop, rest)) = list.split_at_checked(usize::from(u16::from_ne_bytes(len)))
        && let Some((&[_, _, flags], tail)) = hop.split_first_chunk::<3>()
    {
        if flags & RTNH_F_DEAD == 0 {
            usable.extend_from_slice(&len);
            usable.push(flags & RTNH_F_ONLINK);
            usable.extend_from_slice(tail);
        }
        list = rest;
    }
    usable
}
