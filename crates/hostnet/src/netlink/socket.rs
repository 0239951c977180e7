//! The socket of all netlink protocols (netlink(7)). It splits datagrams into messages.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use netlink_sys::SocketAddr;
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};

use super::{ALIGN, Answer, TIMEOUT};
use crate::errors::ResultExt as _;

/// Larger than the 32 KiB that the kernel uses per datagram of a dump.
pub(crate) const DATAGRAM_LEN: usize = 64 * 1024;

/// A socket in the namespace of the thread that opened it. Signals do not interrupt its calls.
#[derive(Debug)]
pub(crate) struct Socket {
    inner: netlink_sys::Socket,
    datagram: Vec<u8>,
}

/// Whether to wait for a datagram.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Wait {
    Yes,
    /// Fail with `WouldBlock` if none is queued.
    No,
}

/// The reason why a request has no reply.
#[derive(Debug)]
pub(crate) enum Fault {
    /// `WouldBlock` is a timeout.
    Io(io::Error),
    /// Names the invalid part of the reply.
    Malformed(&'static str),
}

impl Socket {
    /// Opens a socket that receives datagrams of up to `len` bytes, and has no timeout.
    pub(crate) fn open(protocol: i32, len: usize) -> io::Result<Self> {
        Self::connect(netlink_sys::Socket::new(protocol)?, len)
    }

    fn connect(inner: netlink_sys::Socket, len: usize) -> io::Result<Self> {
        inner.bind_auto()?;
        // Port 0 is the kernel.
        inner.connect(&SocketAddr::new(0, 0))?;
        let datagram = vec![0; len];
        Ok(Self { inner, datagram })
    }

    /// Continues with a socket that another process has opened.
    pub(crate) fn inherit(socket: OwnedFd, len: usize) -> Self {
        let (inner, datagram) = (socket.into(), vec![0; len]);
        Self { inner, datagram }
    }

    /// Changes the length of the longest datagram that it receives.
    pub(crate) fn set_datagram_len(&mut self, len: usize) {
        self.datagram.resize(len, 0);
    }

    /// Sends a datagram that gets no reply.
    pub(crate) fn send(&self, request: &[u8]) -> io::Result<()> {
        self.inner.send(request, 0).map(drop)
    }

    /// Prepares a new socket to wait at most [`TIMEOUT`] for a reply.
    pub(crate) fn for_requests(new: OwnedFd) -> io::Result<Self> {
        let socket = Self::connect(new.into(), DATAGRAM_LEN)?;
        // Optional: errors without a copy of the request.
        socket
            .inner
            .set_cap_ack(true)
            .or_warn("cannot shorten netlink's acknowledgements");
        let timeout = TimeVal::seconds(TIMEOUT.as_secs().cast_signed());
        setsockopt(&socket, sockopt::ReceiveTimeout, &timeout)?;
        Ok(socket)
    }

    /// Asks for error messages, and for dumps that the kernel filters if it can (Linux 4.20).
    pub(super) fn set_strict(&self) -> io::Result<()> {
        self.inner
            .set_netlink_strict_chk(true)
            .or_warn("cannot have the kernel filter netlink dumps");
        self.inner.set_ext_ack(true)
    }

    /// Queues the notifications of a multicast group from now on.
    pub(crate) fn join(&self, group: u32) -> io::Result<()> {
        self.inner.add_membership(group)
    }

    /// Sends a datagram, and calls `each` for the messages that arrive until it returns a value.
    pub(crate) fn exchange<T>(
        &mut self,
        request: &[u8],
        mut each: impl FnMut(&Answer<'_>) -> Option<T>,
    ) -> Result<T, Fault> {
        self.inner.send(request, 0).map_err(Fault::Io)?;
        loop {
            for answer in self.receive(Wait::Yes).map_err(Fault::Io)? {
                if let Some(outcome) = each(&answer.map_err(Fault::Malformed)?) {
                    return Ok(outcome);
                }
            }
        }
    }

    /// Returns the messages of the next datagram. They end with an error if it is invalid.
    pub(crate) fn receive(
        &mut self,
        wait: Wait,
    ) -> io::Result<impl Iterator<Item = Result<Answer<'_>, &'static str>>> {
        let flags = match wait {
            Wait::Yes => libc::MSG_TRUNC,
            Wait::No => libc::MSG_TRUNC | libc::MSG_DONTWAIT,
        };
        let len = self.inner.recv(&mut self.datagram, flags)?;
        let mut rest = self.datagram.get(..len).ok_or("truncated");
        Ok(std::iter::from_fn(move || {
            match std::mem::replace(&mut rest, Ok(&[])) {
                Ok([]) => None,
                bytes => Some(bytes.and_then(|bytes| {
                    let answer = Answer::first(bytes).ok_or("header")?;
                    let next = answer.len.next_multiple_of(ALIGN);
                    rest = Ok(bytes.get(next..).unwrap_or_default());
                    Ok(answer)
                })),
            }
        }))
    }

    /// Discards the next datagram, or the report of an overflow. Returns the port of the socket whose
    /// request has caused it, or 0. `None` if nothing is queued.
    pub(crate) fn discard(&self) -> Option<u32> {
        // The port ends the header (netlink(7)).
        let mut header = [0; 16];
        let read = self.inner.recv(&mut header, libc::MSG_DONTWAIT);
        let [.., a, b, c, d] = header;
        read.as_ref()
            .err()
            .is_none_or(is_overflow)
            .then_some(u32::from_ne_bytes([a, b, c, d]))
    }

    /// The port, once the socket has one.
    pub(crate) fn port(&self) -> Option<u32> {
        let address = self.inner.local_addr().ok()?;
        Some(address.port_number()).filter(|port| *port != 0)
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.inner.as_fd()
    }
}

/// Whether the kernel has dropped messages because the queue was full. Earlier ones are still queued.
pub(crate) fn is_overflow(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::ENOBUFS)
}
