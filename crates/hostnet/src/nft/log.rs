//! Receives the packets that rules log (linux/netfilter/nfnetlink_log.h).

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use netlink_packet_core::NLM_F_ACK;
use nix::errno::Errno;
use nix::libc::NETLINK_NETFILTER;

use super::message::{Kind, Messages};
use super::socket::{NFGENMSG, NftError};
use crate::buffers;
use crate::netlink::socket::{Socket, Wait, is_overflow};
use crate::netlink::text;

/// The packets of a group. There can be one reader in a network namespace. It can be polled.
#[derive(Debug)]
pub struct PacketLog {
    socket: Socket,
    /// How often [`Self::waiting`] has found that the kernel has lost packets.
    pub overflows: u64,
}

/// A packet that [`Expr::Log`](super::Expr::Log) has sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedPacket {
    /// The rule's text.
    pub prefix: String,
    /// The start of the packet, from its IP header on.
    pub bytes: Vec<u8>,
    /// Its Ethernet header, if it arrived with one.
    pub header: Vec<u8>,
}

const BUFFER: usize = 128 * 1024;
/// Bytes of packets that the kernel keeps until they are read.
const BACKLOG: usize = 8 << 20;
/// `NFULNL_CFG_CMD_BIND` and `NFULNL_COPY_PACKET`.
const BIND: u8 = 1;
const COPY_PACKET: u8 = 2;

impl PacketLog {
    /// Reads a group in the calling thread's namespace. At most `len` bytes of each packet are
    /// copied.
    ///
    /// # Errors
    /// Another program reads the group (`EPERM`), or the kernel lacks `nfnetlink_log`.
    pub fn bind(group: u16, len: u32) -> Result<Self, NftError> {
        let mut messages = Messages::starting_at(1);
        messages.header(Kind::ConfigureLog as u16, NLM_F_ACK, 0, group, |a| {
            a.bytes(1, &[BIND])
        });
        messages.header(Kind::ConfigureLog as u16, NLM_F_ACK, 0, group, |a| {
            let mut mode = len.to_be_bytes().to_vec();
            mode.extend([COPY_PACKET, 0]);
            a.bytes(2, &mode);
        });
        // By default, the kernel gathers packets for a second.
        messages.header(Kind::ConfigureLog as u16, NLM_F_ACK, 0, group, |a| {
            a.be32(5, 1);
        });
        let socket = subscribe("read logged packets", &messages, BUFFER)?;
        Ok(Self {
            socket,
            overflows: 0,
        })
    }

    /// Continues with the descriptor of another process's log.
    pub fn inherit(socket: OwnedFd) -> Self {
        let socket = Socket::inherit(socket, BUFFER);
        Self {
            socket,
            overflows: 0,
        }
    }

    /// Waits for packets.
    ///
    /// # Errors
    /// Some were lost, because there are too many (ENOBUFS), or the kernel fails.
    pub fn recv(&mut self) -> io::Result<Vec<LoggedPacket>> {
        self.receive(Wait::Yes)
    }

    /// The packets that wait, up to about this number. Those that the kernel has lost are skipped.
    pub fn waiting(&mut self, most: usize) -> Vec<LoggedPacket> {
        let mut packets = Vec::new();
        while packets.len() < most {
            match self.receive(Wait::No) {
                Ok(more) => packets.extend(more),
                Err(error) if is_overflow(&error) => self.overflows += 1,
                // The queue is empty.
                Err(_) => break,
            }
        }
        packets
    }

    fn receive(&mut self, wait: Wait) -> io::Result<Vec<LoggedPacket>> {
        let mut packets = Vec::new();
        for answer in self.socket.receive(wait)?.flatten() {
            if answer.kind == Kind::LoggedPacket as u16 {
                let all: BTreeMap<u16, &[u8]> = answer.attributes(NFGENMSG).collect();
                let part = |kind| all.get(&kind).copied().unwrap_or_default();
                packets.push(LoggedPacket {
                    prefix: text(part(10)),
                    bytes: part(9).to_vec(),
                    header: part(16).to_vec(),
                });
            }
        }
        Ok(packets)
    }
}

/// Opens a socket for datagrams of up to `len` bytes, and sends it these requests.
pub(super) fn subscribe(
    operation: &'static str,
    messages: &Messages,
    len: usize,
) -> Result<Socket, NftError> {
    let open = || {
        let socket = Socket::open(NETLINK_NETFILTER, len)?;
        buffers::set_receive(&socket, BACKLOG)?;
        Ok(socket)
    };
    let mut socket = open().map_err(|source| NftError::Open { source })?;
    let outcome = socket.exchange(&messages.bytes, |answer| match answer.error()? {
        0 => (answer.sequence == messages.sequence()).then_some(Ok(())),
        code => Some(Err(NftError::Refused {
            operation,
            errno: Errno::from_raw(-code),
        })),
    });
    outcome.map_err(|fault| NftError::of(operation, fault))??;
    Ok(socket)
}

impl AsFd for PacketLog {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl AsRawFd for PacketLog {
    fn as_raw_fd(&self) -> RawFd {
        self.as_fd().as_raw_fd()
    }
}
