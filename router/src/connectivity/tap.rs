//! The TAP of a node's test endpoint: a port of the bridge like a pod's veth, but connected to this
//! process. It only needs CAP_NET_ADMIN. It is removed when it is dropped or the process ends.

use anyhow::Context as _;
use control::AttachmentRef;
use fastpath::VnetHdr;
use hostnet::errors::ResultExt as _;
use hostnet::netlink::Netlink;
use hostnet::sysctl::{self, Family};
use hostnet::tap::{Offloads, Tap, TapOptions, TapQueue};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::coop;
use wire::{Mac, PeerId};

use super::packet::offload_checksum;
use crate::rules::stamp::inherit_stamp;

/// Longest frame that is read, with its header. Any MTU fits.
const MAX_FRAME: usize = VnetHdr::LEN + wire::ethernet::HEADER_LEN + u16::MAX as usize;
/// A TAP whose interface is gone reports an error.
const READY: Interest = Interest::READABLE.add(Interest::ERROR);

/// The owner of the address of a node's endpoint. The colon distinguishes it from containers.
pub fn holder(node: PeerId) -> String {
    format!("weft:test:{node}")
}

/// The first port of a node's endpoint. It is unique in the cluster, and so is its MAC address.
pub fn first_port(node: PeerId, bridge: &str) -> AttachmentRef {
    AttachmentRef::new(holder(node), bridge)
}

/// The second port of a node's endpoint. It has the same IP address as the first.
pub fn twin(node: PeerId) -> AttachmentRef {
    AttachmentRef::new(holder(node), "twin")
}

/// The MAC address of a node's [`twin`].
pub fn twin_mac(node: PeerId) -> Mac {
    twin(node).mac()
}

/// A port of the bridge.
#[derive(Debug)]
pub struct EndpointTap {
    queue: AsyncFd<TapQueue>,
    frame: Vec<u8>,
}

impl EndpointTap {
    /// Creates the port of an attachment. It has the name that the attachment's veth would have, so
    /// the packet rules treat it like a pod.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn open(attachment: &AttachmentRef, bridge: &str, mtu: u16) -> anyhow::Result<Self> {
        let name = attachment.host_veth();
        let mut tap = Tap::open(&TapOptions {
            name: &name,
            queues: 1,
            vnet_hdr: true,
            offloads: Offloads::NONE,
        })?;
        let queue = tap.take_queues().pop();
        let queue = queue.context("the kernel did not create a queue")?;
        // Only the endpoint may send on this port, not the kernel.
        if sysctl::has_ipv6() {
            sysctl::write(&sysctl::interface(Family::V6, &name, "disable_ipv6"), "1")
                .ignore("the kernel's own frames are harmless");
        }
        let mut netlink = Netlink::open()?;
        let index = |netlink: &mut Netlink, name: &str| -> anyhow::Result<u32> {
            let link = netlink.link(name)?;
            Ok(link
                .with_context(|| format!("{name} does not exist"))?
                .index)
        };
        let (port, bridge) = (index(&mut netlink, &name)?, index(&mut netlink, bridge)?);
        netlink.set_no_link_local(port)?;
        netlink.set_alias(port, &attachment.alias())?;
        // Before it joins the bridge, so that the bridge never has a port with a smaller MTU.
        netlink.set_mtu(port, mtu)?;
        inherit_stamp(&mut netlink, bridge, port);
        netlink.set_master(port, Some(bridge))?;
        netlink.set_up(port)?;

        #[expect(
            deprecated,
            reason = "its successor is unsafe only if the queue is replaced"
        )]
        let queue = AsyncFd::with_interest(queue, READY)?;
        let frame = vec![0; MAX_FRAME];
        Ok(Self { queue, frame })
    }

    /// The next frame from the bridge; `None` if the interface is gone. The kernel drops frames that
    /// do not fit its queue, as a network card does.
    pub async fn receive(&mut self) -> Option<&[u8]> {
        loop {
            // A flood must not hold up other tasks.
            coop::consume_budget().await;
            let mut ready = self.queue.ready(READY).await.ok()?;
            if ready.ready().is_error() {
                return None;
            }
            match self.queue.get_ref().read(&mut self.frame) {
                Ok(length) => return self.frame.get(VnetHdr::LEN..length),
                Err(_) => ready.clear_ready(),
            }
        }
    }

    /// Sends a frame to the bridge. It may be lost, as on any network.
    pub fn send(&self, frame: &[u8]) {
        self.write(VnetHdr::PLAIN, frame);
    }

    /// Sends a TCP segment as a pod does, with the checksum left to the network card.
    pub fn send_offloaded(&self, mut frame: Vec<u8>) {
        let header = offload_checksum(&mut frame);
        self.write(header.unwrap_or(VnetHdr::PLAIN), &frame);
    }

    fn write(&self, header: VnetHdr, frame: &[u8]) {
        let bytes = [&header.bytes()[..], frame].concat();
        if let Err(error) = self.queue.get_ref().write(&bytes) {
            tracing::debug!(%error, "cannot send a frame of the test endpoint");
        }
    }
}
