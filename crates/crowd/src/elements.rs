//! Counts changes of nftables set elements, as `nft monitor` shows them.

use std::os::fd::{AsRawFd, OwnedFd};

use anyhow::Context;
use hostnet::NetNs;
use nix::errno::Errno;
use nix::libc::{NFNL_SUBSYS_NFTABLES, NFNLGRP_NFTABLES, NFT_MSG_DELSETELEM, NFT_MSG_NEWSETELEM};
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, setsockopt,
    socket, sockopt,
};

/// Holds the notifications of a whole phase.
const BUFFER: usize = 512 << 20;

/// A subscription. Notifications cost the router CPU time, so it lasts only for one phase.
pub(crate) struct ElementChanges(OwnedFd);

impl ElementChanges {
    pub(crate) fn subscribe(netns: &NetNs) -> anyhow::Result<Self> {
        let (flags, protocol) = (SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkNetFilter);
        let socket =
            netns.run(|| socket(AddressFamily::Netlink, SockType::Raw, flags, protocol))??;
        setsockopt(&socket, sockopt::RcvBufForce, &BUFFER)?;
        let groups = NetlinkAddr::new(0, 1 << (NFNLGRP_NFTABLES - 1));
        bind(socket.as_raw_fd(), &groups)?;
        Ok(Self(socket))
    }

    /// The elements that were added or deleted. The kernel sends one message for each.
    pub(crate) fn count(self) -> anyhow::Result<usize> {
        let wanted =
            [NFT_MSG_NEWSETELEM, NFT_MSG_DELSETELEM].map(|it| NFNL_SUBSYS_NFTABLES << 8 | it);
        let (mut buffer, mut count) = (vec![0; 1 << 16], 0);
        loop {
            let len = match recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
                Err(Errno::EAGAIN) => return Ok(count),
                result => result.context("cannot read the notifications of nftables")?,
            };
            count += types(&buffer[..len])
                .filter(|it| wanted.contains(it))
                .count();
        }
    }
}

/// The types of the messages in a datagram (`nlmsghdr` in netlink(7)).
fn types(mut rest: &[u8]) -> impl Iterator<Item = i32> {
    std::iter::from_fn(move || {
        let (len, after) = rest.split_first_chunk()?;
        let len = usize::try_from(u32::from_ne_bytes(*len)).ok()?;
        rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
        Some(u16::from_ne_bytes(*after.first_chunk()?).into())
    })
}
