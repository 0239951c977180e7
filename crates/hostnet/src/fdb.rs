//! The forwarding databases (FDB) of bridges and VXLAN devices.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::libc;
use nix::libc::NETLINK_ROUTE;
use wire::Mac;

use crate::addr::ip;
use crate::buffers;
use crate::link::ignore;
use crate::netlink::socket::{Socket, Wait, is_overflow};
use crate::netlink::{Answer, Netlink, NetlinkError};
use crate::sockaddr::field;

/// Receive buffer of an [`FdbMonitor`] in bytes: about 5,000 notifications.
const QUEUE: usize = 2 << 20;
/// Most changes that it returns at once.
const BATCH: usize = 1000;
/// `NDA_MASTER` (linux/neighbour.h).
const NDA_MASTER: u16 = 9;

/// An entry of an FDB.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FdbEntry {
    /// Index of the bridge's port, or of the VXLAN device.
    pub index: u32,
    /// The MAC address. A VXLAN device sends frames without an entry to all remotes of
    /// [`Mac::ZERO`].
    pub mac: Mac,
    /// Where a VXLAN device sends the frames. `None`: the entry is the bridge's.
    pub remote: Option<IpAddr>,
    /// The remote's UDP port, if it is not that of the device.
    pub port: Option<u16>,
    /// Whether the entry neither ages nor moves.
    pub is_static: bool,
}

impl FdbEntry {
    /// An entry like those that the kernel learns.
    pub const fn learned(index: u32, mac: Mac, remote: Option<IpAddr>) -> Self {
        Self {
            index,
            mac,
            remote,
            port: None,
            is_static: false,
        }
    }

    fn message(&self) -> NeighbourMessage {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Bridge;
        message.header.ifindex = self.index;
        message.header.state = match self.is_static {
            true => NeighbourState::Permanent,
            false => NeighbourState::Reachable,
        };
        message.header.flags = match self.remote {
            Some(_) => NeighbourFlags::Own,
            None => NeighbourFlags::Controller,
        };
        let mac = NeighbourAttribute::LinkLayerAddress(self.mac.0.to_vec());
        let remote = self.remote.map(Into::into);
        let remote = remote.map(NeighbourAttribute::Destination);
        let port = self.port.map(NeighbourAttribute::Port);
        message.attributes = [Some(mac), remote, port].into_iter().flatten().collect();
        message
    }
}

/// A change of an FDB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FdbChange {
    /// The entry is new, or replaces that of its MAC address. [`Mac::ZERO`] keeps its other remotes.
    Add(FdbEntry),
    /// The entry is gone.
    Delete(FdbEntry),
}

impl Netlink {
    /// The entries of the bridge for this port, and those of the port itself if it is a VXLAN
    /// device. This takes seconds for 100,000 entries. If the kernel deletes one meanwhile, the list
    /// can lack another.
    pub fn fdb(&mut self, index: u32) -> Result<Vec<FdbEntry>, NetlinkError> {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Bridge;
        message.header.ifindex = index;
        self.dump(
            format_args!("list the FDB of interface {index}"),
            &RouteNetlinkMessage::GetNeighbour(message),
            |answer| Ok(read(answer).filter(|entry| entry.index == index)),
        )
    }

    /// The port at which a bridge has learned a MAC address. `None`: it floods frames for it.
    pub fn port_of(&mut self, bridge: u32, mac: Mac) -> Result<Option<u32>, NetlinkError> {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Bridge;
        message.attributes = vec![
            NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()),
            NeighbourAttribute::Controller(bridge),
        ];
        let mut port = None;
        let each = |answer: &Answer<'_>| {
            port = read(answer).map(|entry| entry.index);
            Ok(())
        };
        let operation = format_args!("find {mac} in the FDB of interface {bridge}");
        match self.request(
            operation,
            RouteNetlinkMessage::GetNeighbour(message),
            0,
            each,
        ) {
            Err(error) if !error.is_missing() => Err(error),
            _ => Ok(port),
        }
    }

    /// Changes an FDB. Deleting succeeds if the entry is gone, or has another port or remote.
    pub fn change_fdb(&mut self, change: &FdbChange) -> Result<(), NetlinkError> {
        match change {
            FdbChange::Add(entry @ FdbEntry { index, mac, .. }) => {
                let flags = match *mac {
                    Mac::ZERO => NLM_F_CREATE | NLM_F_APPEND,
                    _ => NLM_F_CREATE | NLM_F_REPLACE,
                };
                let operation = format_args!("add {mac} to the FDB of interface {index}");
                let message = RouteNetlinkMessage::NewNeighbour(entry.message());
                self.request(operation, message, flags, ignore)
            }
            FdbChange::Delete(entry @ FdbEntry { index, mac, .. }) => {
                let operation = format_args!("delete {mac} from the FDB of interface {index}");
                let message = RouteNetlinkMessage::DelNeighbour(entry.message());
                match self.request(operation, message, 0, ignore) {
                    Err(error) if error.is_missing() => Ok(()),
                    result => result,
                }
            }
        }
    }
}

/// Receives the changes of all FDBs in the namespace of the thread that opened it.
#[derive(Debug)]
pub struct FdbMonitor {
    socket: Socket,
}

impl FdbMonitor {
    /// Opens a socket, which queues changes from now on.
    pub fn open() -> io::Result<Self> {
        let socket = Socket::open(NETLINK_ROUTE, 8192)?;
        socket.join(libc::RTNLGRP_NEIGH)?;
        buffers::set_receive(&socket, QUEUE)?;
        Ok(Self { socket })
    }

    /// Waits for changes, and returns those that are queued. `None`: the kernel has dropped some,
    /// because the queue was full.
    pub fn receive(&mut self) -> io::Result<Option<Vec<FdbChange>>> {
        let mut changes = Vec::new();
        while changes.len() < BATCH {
            let wait = if changes.is_empty() {
                Wait::Yes
            } else {
                Wait::No
            };
            let answers = match self.socket.receive(wait) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if is_overflow(&error) => return Ok(None),
                received => received?,
            };
            for answer in answers.flatten() {
                changes.extend(read(&answer).map(match answer.kind {
                    libc::RTM_DELNEIGH => FdbChange::Delete,
                    _ => FdbChange::Add,
                }));
            }
        }
        Ok(Some(changes))
    }
}

/// Parses a `struct ndmsg` with its attributes. `None` for IP neighbours, and for the address
/// filters of interfaces.
fn read(answer: &Answer<'_>) -> Option<FdbEntry> {
    let is_neighbour = matches!(answer.kind, libc::RTM_NEWNEIGH | libc::RTM_DELNEIGH);
    if !is_neighbour || libc::c_int::from(*answer.payload.first()?) != libc::AF_BRIDGE {
        return None;
    }
    let index = u32::from_ne_bytes(field(answer.payload, 4)?);
    let state = u16::from_ne_bytes(field(answer.payload, 8)?);
    let (mut mac, mut remote, mut port, mut has_bridge) = (None, None, None, false);
    for (kind, value) in answer.attributes(12) {
        match kind {
            libc::NDA_LLADDR => mac = value.try_into().ok().map(Mac),
            libc::NDA_DST => remote = ip(value),
            libc::NDA_PORT => port = field(value, 0).map(u16::from_be_bytes),
            NDA_MASTER => has_bridge = true,
            _ => {}
        }
    }
    (has_bridge || remote.is_some()).then_some(FdbEntry {
        index,
        mac: mac?,
        remote,
        port,
        is_static: state & (libc::NUD_PERMANENT | libc::NUD_NOARP) != 0,
    })
}
