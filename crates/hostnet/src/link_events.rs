//! The kernel's notifications about interfaces and their addresses.

mod configuration;

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};

use nix::libc;
use nix::libc::NETLINK_ROUTE;

use crate::Netlink;
use crate::netlink::socket::Socket;
pub use configuration::ConfigurationEvents;

/// Most notifications that are read at once. The others stay queued.
const BATCH: usize = 10_000;

/// Becomes readable when an interface or an address changes in the namespace of the thread that
/// opened it. The kernel queues a notification before it acknowledges the change. Two
/// notifications come later, from a work queue: a change of the carrier, and a new IPv6 address
/// without duplicate address detection.
#[derive(Debug)]
pub struct LinkEvents(Socket);

impl LinkEvents {
    /// Opens a socket, which queues notifications from now on.
    pub fn open() -> io::Result<Self> {
        let socket = Socket::open(NETLINK_ROUTE, 0)?;
        socket.join(libc::RTNLGRP_LINK)?;
        socket.join(libc::RTNLGRP_IPV4_IFADDR)?;
        socket.join(libc::RTNLGRP_IPV6_IFADDR)?;
        Ok(Self(socket))
    }

    /// The same, and also for routes, routing rules, neighbours and the FDBs.
    pub fn with_paths() -> io::Result<Self> {
        let events = Self::open()?;
        events.0.join(libc::RTNLGRP_NEIGH)?;
        events.with_routes()
    }

    /// Adds qdiscs and their filters.
    pub fn with_qdiscs(self) -> io::Result<Self> {
        self.0.join(libc::RTNLGRP_TC)?;
        Ok(self)
    }

    /// Only for routes and routing rules.
    pub fn of_routes() -> io::Result<Self> {
        Self(Socket::open(NETLINK_ROUTE, 0)?).with_routes()
    }

    /// Adds routes and routing rules.
    pub fn with_routes(self) -> io::Result<Self> {
        for group in [
            libc::RTNLGRP_IPV4_ROUTE,
            libc::RTNLGRP_IPV6_ROUTE,
            libc::RTNLGRP_IPV4_RULE,
            libc::RTNLGRP_IPV6_RULE,
        ] {
            self.0.join(group)?;
        }
        Ok(self)
    }

    /// Discards the queued notifications. Returns whether there were any, or may have been: the
    /// kernel drops them if the queue is full.
    pub fn take(&self) -> bool {
        self.take_except(None)
    }

    /// Like [`Self::take`], but the routes and rules that `own` has changed do not count.
    pub fn take_of_others(&self, own: &Netlink) -> bool {
        self.take_except(own.socket.port())
    }

    fn take_except(&self, port: Option<u32>) -> bool {
        let causes = (0..BATCH).map_while(|_| self.0.discard());
        causes.filter(|cause| Some(*cause) != port).count() > 0
    }
}

impl AsRawFd for LinkEvents {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}
