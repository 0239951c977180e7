//! Interface addresses.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::address::{
    AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::errno::Errno;
use nix::libc;

use crate::link::{Link, ignore};
use crate::netlink::{Answer, Netlink, NetlinkError};
use crate::sockaddr::field;

impl Netlink {
    /// The addresses of an interface with their prefix lengths, including link-local ones.
    pub fn addresses(&mut self, index: u32) -> Result<Vec<IpNet>, NetlinkError> {
        let mut message = AddressMessage::default();
        message.header.index = index;
        let message = RouteNetlinkMessage::GetAddress(message);
        match self.dump(
            format_args!("list the addresses of interface {index}"),
            &message,
            |answer| read(answer, index),
        ) {
            Err(e) if e.errno() == Some(Errno::ENODEV) => Ok(Vec::new()),
            result => result,
        }
    }

    /// The addresses of a veth's peer. This does not enter its namespace (`IFA_TARGET_NETNSID`,
    /// Linux 4.20). Returns an empty list if the interface has no peer.
    pub fn peer_addresses(&mut self, link: &Link) -> Result<Vec<IpNet>, NetlinkError> {
        let Some(index) = link.peer_index else {
            return Ok(Vec::new());
        };
        let mut message = AddressMessage::default();
        message.header.index = index;
        if let Some(netns) = link.peer_netns {
            let target = AddressAttribute::TargetNetNsId(netns);
            message.attributes.push(target);
        }
        let message = RouteNetlinkMessage::GetAddress(message);
        let operation = format_args!("list the addresses of the peer of interface {}", link.name);
        match self.dump(operation, &message, |answer| read(answer, index)) {
            // The pod was deleted.
            Err(e) if e.is_missing() => Ok(Vec::new()),
            result => result,
        }
    }

    /// The global addresses of all interfaces, in this namespace or in a [`Link::peer_netns`]. This
    /// does not enter it. Returns an empty list if it is gone.
    pub fn global_addresses(&mut self, netns: Option<i32>) -> Result<Vec<IpNet>, NetlinkError> {
        let all = self.indexed_addresses(netns)?.into_iter();
        Ok(all.map(|(_, address)| address).collect())
    }

    /// The same, each with the index of its interface.
    pub fn indexed_addresses(
        &mut self,
        netns: Option<i32>,
    ) -> Result<Vec<(u32, IpNet)>, NetlinkError> {
        let mut message = AddressMessage::default();
        let target = netns.map(AddressAttribute::TargetNetNsId);
        message.attributes.extend(target);
        let message = RouteNetlinkMessage::GetAddress(message);
        let operation = format_args!("list the addresses of a namespace");
        let global = |answer: &Answer<'_>| {
            let index = field(answer.payload, 4).map_or(0, u32::from_ne_bytes);
            let is_global = answer.payload.get(3) == Some(&libc::RT_SCOPE_UNIVERSE);
            Ok(read(answer, index)?
                .filter(|_| is_global)
                .map(|address| (index, address)))
        };
        match self.dump(operation, &message, global) {
            Err(e) if e.is_missing() || e.errno() == Some(Errno::EINVAL) => Ok(Vec::new()),
            result => result,
        }
    }

    /// Adds an address to an interface. IPv4 addresses get the network's broadcast address. IPv6
    /// addresses can be used at once, without duplicate address detection. Succeeds if the address
    /// exists.
    pub fn add_address(&mut self, index: u32, address: IpNet) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::NewAddress(message(index, address));
        let operation = format_args!("add address {address} to interface {index}");
        match self.request(operation, message, NLM_F_CREATE | NLM_F_EXCL, ignore) {
            // An IPv6 address can exist with another prefix length.
            Err(e) if e.is_exists() && self.addresses(index)?.contains(&address) => Ok(()),
            result => result,
        }
    }

    /// Deletes an address from an interface. Succeeds if it does not exist.
    pub fn del_address(&mut self, index: u32, address: IpNet) -> Result<(), NetlinkError> {
        let message = RouteNetlinkMessage::DelAddress(message(index, address));
        let operation = format_args!("delete address {address} from interface {index}");
        match self.request(operation, message, 0, ignore) {
            Err(e) if matches!(e.errno(), Some(Errno::EADDRNOTAVAIL | Errno::ENODEV)) => Ok(()),
            result => result,
        }
    }
}

fn message(index: u32, address: IpNet) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.index = index;
    message.header.prefix_len = address.prefix_len();
    message
        .attributes
        .push(AddressAttribute::Local(address.addr()));
    message
        .attributes
        .push(AddressAttribute::Address(address.addr()));
    match address {
        IpNet::V4(v4) => {
            message.header.family = AddressFamily::Inet;
            // Otherwise packets that leave by other interfaces could get it as their source.
            if v4.addr().is_link_local() && v4.prefix_len() == 32 {
                message.header.scope = AddressScope::Link;
            }
            // A network with two addresses has no broadcast address (RFC 3021).
            if v4.prefix_len() < 31 {
                message
                    .attributes
                    .push(AddressAttribute::Broadcast(v4.broadcast()));
            }
        }
        IpNet::V6(_) => {
            message.header.family = AddressFamily::Inet6;
            message.header.flags = AddressHeaderFlags::NoDad;
        }
    }
    message
}

/// Parses an `RTM_NEWADDR` message (`struct ifaddrmsg` and attributes). Returns `None` for other
/// interfaces.
fn read(answer: &Answer<'_>, index: u32) -> Result<Option<IpNet>, &'static str> {
    let header = answer.payload;
    if answer.kind != libc::RTM_NEWADDR {
        return Err("message type");
    }
    if field(header, 4)
        .map(u32::from_ne_bytes)
        .ok_or("interface index")?
        != index
    {
        return Ok(None);
    }
    let prefix_len = *header.get(1).ok_or("prefix length")?;
    let (mut address, mut local) = (None, None);
    for (kind, value) in answer.attributes(8) {
        match kind {
            libc::IFA_ADDRESS => address = ip(value),
            libc::IFA_LOCAL => local = ip(value),
            _ => {}
        }
    }
    // On a point-to-point interface, IFA_ADDRESS is the remote address.
    match local.or(address) {
        Some(ip) => IpNet::new(ip, prefix_len)
            .map(Some)
            .map_err(|_| "prefix length"),
        None => Ok(None),
    }
}

pub(crate) const fn family(address: IpAddr) -> AddressFamily {
    match address {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    }
}

/// Converts an address of 4 or 16 bytes.
pub(crate) fn ip(value: &[u8]) -> Option<IpAddr> {
    match value.len() {
        4 => field::<4>(value, 0).map(IpAddr::from),
        16 => field::<16>(value, 0).map(IpAddr::from),
        _ => None,
    }
}
