//! Neighbour tables (ARP and NDP).

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::{
    NeighbourAttribute, NeighbourMessage, NeighbourState as WireState,
};
use nix::errno::Errno;
use nix::libc;
use wire::Mac;

use crate::addr::{family, ip};
use crate::link::ignore;
use crate::netlink::{Answer, Netlink, NetlinkError};
use crate::sockaddr::field;

/// An entry of the neighbour table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Neighbour {
    /// Its IP address.
    pub address: IpAddr,
    /// Its MAC. Zero if unknown.
    pub mac: Mac,
    /// The state of the entry.
    pub state: NeighbourState,
}

/// The state of a neighbour entry (RFC 4861 §7.3.2; `NUD_*` in linux/neighbour.h).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NeighbourState {
    /// A request was sent and not answered yet.
    Incomplete,
    /// Recently confirmed.
    Reachable,
    /// Not recently confirmed.
    Stale,
    /// Used while stale, waiting for a confirmation.
    Delay,
    /// A new request was sent.
    Probe,
    /// Requests were not answered.
    Failed,
    /// Configured statically.
    Permanent,
    /// No resolution needed, as on loopback.
    NoArp,
    /// An unknown state, or none.
    Other(u16),
}

impl Netlink {
    /// The neighbours of an interface, for IPv4 and IPv6.
    pub fn neighbours(&mut self, index: u32) -> Result<Vec<Neighbour>, NetlinkError> {
        let mut message = NeighbourMessage::default();
        message.attributes.push(NeighbourAttribute::IfIndex(index));
        let message = RouteNetlinkMessage::GetNeighbour(message);
        self.dump(
            format_args!("list the neighbours of interface {index}"),
            &message,
            |answer| read(answer, index),
        )
    }

    /// Adds a permanent neighbour entry to an interface.
    pub fn add_neighbour(
        &mut self,
        index: u32,
        address: IpAddr,
        mac: Mac,
    ) -> Result<(), NetlinkError> {
        let mut message = entry(index, address);
        message.header.state = WireState::Permanent;
        message
            .attributes
            .push(NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()));
        let operation = format_args!("set neighbour {address} of interface {index} to {mac}");
        let message = RouteNetlinkMessage::NewNeighbour(message);
        self.request(operation, message, NLM_F_CREATE | NLM_F_REPLACE, ignore)
    }

    /// Deletes a neighbour entry of an interface. Succeeds if it does not exist.
    pub fn del_neighbour(&mut self, index: u32, address: IpAddr) -> Result<(), NetlinkError> {
        let operation = format_args!("delete neighbour {address} of interface {index}");
        let message = RouteNetlinkMessage::DelNeighbour(entry(index, address));
        match self.request(operation, message, 0, ignore) {
            Err(e) if matches!(e.errno(), Some(Errno::ENOENT | Errno::ENODEV)) => Ok(()),
            result => result,
        }
    }
}

fn entry(index: u32, address: IpAddr) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family(address);
    message.header.ifindex = index;
    message
        .attributes
        .push(NeighbourAttribute::Destination(address.into()));
    message
}

/// Parses an `RTM_NEWNEIGH` message (`struct ndmsg` and attributes). Returns `None` for other
/// interfaces.
fn read(answer: &Answer<'_>, index: u32) -> Result<Option<Neighbour>, &'static str> {
    if answer.kind != libc::RTM_NEWNEIGH {
        return Err("message type");
    }
    if field(answer.payload, 4)
        .map(u32::from_ne_bytes)
        .ok_or("interface index")?
        != index
    {
        return Ok(None);
    }
    let state = field(answer.payload, 8)
        .map(u16::from_ne_bytes)
        .ok_or("state")?;
    let (mut address, mut mac) = (None, Mac::ZERO);
    for (kind, value) in answer.attributes(12) {
        match kind {
            libc::NDA_DST => address = ip(value),
            libc::NDA_LLADDR => mac = value.try_into().map_or(Mac::ZERO, Mac),
            _ => {}
        }
    }
    Ok(address.map(|address| Neighbour {
        address,
        mac,
        state: NeighbourState::of(state),
    }))
}

impl NeighbourState {
    fn of(bits: u16) -> Self {
        match bits {
            libc::NUD_INCOMPLETE => Self::Incomplete,
            libc::NUD_REACHABLE => Self::Reachable,
            libc::NUD_STALE => Self::Stale,
            libc::NUD_DELAY => Self::Delay,
            libc::NUD_PROBE => Self::Probe,
            libc::NUD_FAILED => Self::Failed,
            libc::NUD_PERMANENT => Self::Permanent,
            libc::NUD_NOARP => Self::NoArp,
            other => Self::Other(other),
        }
    }
}
