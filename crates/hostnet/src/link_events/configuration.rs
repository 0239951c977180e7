//! The notifications that change the configuration of the network.
//!
//! Each router advertisement and each DHCP renewal announces an address or route again, with a new
//! lifetime. Some networks do that every few seconds.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, RawFd};

use nix::libc;
use socket2::{SockFilter, SockRef};

use super::{BATCH, LinkEvents};
use crate::netlink::Answer;
use crate::netlink::socket::{Wait, is_overflow};

/// A longer notification counts as a change.
const NOTIFICATION_LEN: usize = 4096;
/// Most addresses and routes that are remembered. One more clears them all, and counts as a change.
const MAX_CACHED_NOTIFICATIONS: usize = 256;
/// The lifetime that a request gives to a route (linux/rtnetlink.h).
const RTA_EXPIRES: u16 = 23;

/// Becomes readable for interfaces, addresses, routes, routing rules, permanent neighbours, and the
/// settings that the kernel announces, such as forwarding. Traffic causes none of these.
#[derive(Debug)]
pub struct ConfigurationEvents {
    events: LinkEvents,
    /// The last notification about each address and route, without the lifetimes.
    last: BTreeMap<Vec<u8>, Vec<u8>>,
    /// How often the socket's queue or the cache of notifications was full.
    pub overflows: u64,
}

impl ConfigurationEvents {
    /// Opens a socket, which queues notifications from now on.
    pub fn open() -> io::Result<Self> {
        // Classic BPF, which loads in network byte order (linux/filter.h).
        const LOAD_HALF: u16 = 0x28;
        const JUMP_IF_EQUAL: u16 = 0x15;
        const RETURN: u16 = 0x06;
        let jump = |value: u16, equal, other| {
            SockFilter::new(JUMP_IF_EQUAL, equal, other, value.to_be().into())
        };
        let mut events = LinkEvents::with_paths()?;
        events.0.set_datagram_len(NOTIFICATION_LEN);
        SockRef::from(&events.0).attach_filter(&[
            // `nlmsg_type`.
            SockFilter::new(LOAD_HALF, 0, 0, 4),
            jump(libc::RTM_NEWNEIGH, 1, 0),
            jump(libc::RTM_DELNEIGH, 0, 2),
            // `ndm_state`.
            SockFilter::new(LOAD_HALF, 0, 0, 24),
            jump(libc::NUD_PERMANENT, 0, 1),
            SockFilter::new(RETURN, 0, 0, u32::MAX),
            SockFilter::new(RETURN, 0, 0, 0),
        ])?;
        events.0.join(libc::RTNLGRP_IPV4_NETCONF)?;
        events.0.join(libc::RTNLGRP_IPV6_NETCONF)?;
        Ok(Self {
            events,
            last: BTreeMap::new(),
            overflows: 0,
        })
    }

    /// Discards the queued notifications. Returns whether more than a lifetime may have changed.
    pub fn take(&mut self) -> bool {
        let mut has_changed = false;
        for _ in 0..BATCH {
            let announced = match self.events.0.receive(Wait::No) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return has_changed,
                Err(error) => {
                    self.overflows += u64::from(is_overflow(&error));
                    None
                }
                Ok(mut messages) => match (messages.next(), messages.next()) {
                    (Some(Ok(only)), None) => address_or_route(&only),
                    _ => None,
                },
            };
            match announced {
                Some((key, value)) if self.last.get(&key) == Some(&value) => {}
                Some((key, value)) if self.last.len() < MAX_CACHED_NOTIFICATIONS => {
                    self.last.insert(key, value);
                    has_changed = true;
                }
                Some(_) => {
                    self.overflows += 1;
                    break;
                }
                None => break,
            }
        }
        // The cache may be stale: routes vanish without a notification when their interface goes
        // down. The queue must not refill it, because an overflow loses the newest notifications.
        self.events.take();
        self.last.clear();
        true
    }
}

/// The identity and the content of a new or renewed address or route. Two that can replace each
/// other have the same identity.
fn address_or_route(message: &Answer<'_>) -> Option<(Vec<u8>, Vec<u8>)> {
    let (header_len, identifying, lifetimes): (_, &[u16], &[u16]) = match message.kind {
        // `struct ifaddrmsg`.
        libc::RTM_NEWADDR => (8, &[libc::IFA_ADDRESS], &[libc::IFA_CACHEINFO]),
        // `struct rtmsg`.
        libc::RTM_NEWROUTE => (
            12,
            &[libc::RTA_DST, libc::RTA_TABLE, libc::RTA_PRIORITY],
            &[libc::RTA_CACHEINFO, RTA_EXPIRES],
        ),
        _ => return None,
    };
    let mut value = message.payload.get(..header_len)?.to_vec();
    // Both headers begin with the family and the prefix length.
    let mut key = [&message.kind.to_ne_bytes(), &value[..2]].concat();
    for (kind, bytes) in message.attributes(header_len) {
        let attribute = [&kind.to_ne_bytes(), bytes].concat();
        if identifying.contains(&kind) {
            key.extend(attribute);
        } else if !lifetimes.contains(&kind) {
            value.extend(attribute);
        }
    }
    Some((key, value))
}

impl AsRawFd for ConfigurationEvents {
    fn as_raw_fd(&self) -> RawFd {
        self.events.as_raw_fd()
    }
}
