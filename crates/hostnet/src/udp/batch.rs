//! The result of a batched receive: datagrams, and trains that the kernel coalesced.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};

use nix::libc;

use crate::sockaddr::{Control, SockAddr};
use crate::sys::message::{MAX_MESSAGES, Slot};

/// Reusable buffers for [`UdpSocket::recv_batch`](super::UdpSocket::recv_batch).
pub struct RecvBatch {
    slots: Vec<Slot>,
    filled: usize,
}

/// A datagram, or several datagrams of one sender that the kernel coalesced.
#[derive(Debug, Clone, Copy)]
pub struct Received<'a> {
    /// The concatenated payloads.
    pub bytes: &'a [u8],
    /// The sender. IPv4 addresses are not shown as mapped.
    pub source: SocketAddr,
    /// Length of each datagram except the last, which may be shorter. `None`: there is only one.
    pub segment: Option<u16>,
}

/// Like [`Received`], but mutable.
#[derive(Debug)]
pub struct ReceivedMut<'a> {
    /// The concatenated payloads.
    pub bytes: &'a mut [u8],
    /// This machine's address, if the socket reports it.
    pub destination: Option<IpAddr>,
    /// The sender. IPv4 addresses are not shown as mapped.
    pub source: SocketAddr,
    /// Length of each datagram except the last, which may be shorter. `None`: there is only one.
    pub segment: Option<u16>,
}

impl RecvBatch {
    /// Maximum length of a coalesced train.
    pub const SLOT_LEN: usize = 65_536;
    /// Maximum number of slots per receive.
    pub const MAX_SLOTS: usize = MAX_MESSAGES;

    /// Creates a batch with the given number of slots, limited to 1 to [`Self::MAX_SLOTS`]. Each
    /// slot has space for a whole train.
    pub fn new(slots: usize) -> Self {
        let slot = || Slot {
            buffer: vec![0; Self::SLOT_LEN].into_boxed_slice(),
            address: SockAddr::EMPTY,
            control: Control::EMPTY,
            len: 0,
            flags: 0,
        };
        Self {
            slots: (0..slots.clamp(1, Self::MAX_SLOTS))
                .map(|_| slot())
                .collect(),
            filled: 0,
        }
    }

    /// Lets `receive` fill slots and return their number.
    pub(super) fn fill(
        &mut self,
        receive: impl FnOnce(&mut [Slot]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        self.filled = 0;
        self.filled = receive(&mut self.slots)?;
        Ok(self.filled)
    }

    /// The results of the last receive, in order. Omits truncated datagrams and those without an IP
    /// source address, which do not occur on IP sockets.
    pub fn iter(&self) -> impl Iterator<Item = Received<'_>> {
        self.slots[..self.filled].iter().filter_map(|slot| {
            let (source, segment) = described(slot)?;
            Some(Received {
                bytes: &slot.buffer[..slot.len],
                source,
                segment,
            })
        })
    }

    /// Like [`Self::iter`], but mutable.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = ReceivedMut<'_>> {
        self.slots[..self.filled].iter_mut().filter_map(|slot| {
            let (source, segment) = described(slot)?;
            Some(ReceivedMut {
                destination: slot.control.destination(),
                bytes: &mut slot.buffer[..slot.len],
                source,
                segment,
            })
        })
    }

    /// Number of results of the last receive.
    pub fn len(&self) -> usize {
        self.filled
    }

    /// Whether the last receive returned nothing.
    pub fn is_empty(&self) -> bool {
        self.filled == 0
    }

    /// Maximum number of results per receive.
    pub fn capacity(&self) -> usize {
        self.slots.len()
    }
}

/// The sender and the segment length of a slot. `None` if it was truncated.
fn described(slot: &Slot) -> Option<(SocketAddr, Option<u16>)> {
    if slot.flags & libc::MSG_TRUNC != 0 {
        return None;
    }
    // The value is an int (udp(7)).
    let segment = slot
        .control
        .find(libc::SOL_UDP, libc::UDP_GRO)
        .and_then(|data| data.first_chunk())
        .and_then(|data| u16::try_from(i32::from_ne_bytes(*data)).ok())
        .filter(|segment| *segment != 0 && usize::from(*segment) < slot.len);
    Some((slot.address.to_inet()?, segment))
}

impl Received<'_> {
    /// Iterates over the datagrams.
    pub fn datagrams(&self) -> impl Iterator<Item = &[u8]> {
        let len = self.segment.map_or(self.bytes.len(), usize::from);
        // An empty payload is one datagram too.
        let empty = self.bytes.is_empty().then_some(self.bytes);
        empty.into_iter().chain(self.bytes.chunks(len.max(1)))
    }
}

impl fmt::Debug for RecvBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecvBatch")
            .field("capacity", &self.capacity())
            .field("filled", &self.filled)
            .finish_non_exhaustive()
    }
}
