//! Packets of pods and test endpoints, and the path that each takes.
//!
//! Each machine has a fixed block, so that a star of thousands needs no address pools.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use node::kernel_path::offer::{Offer, Ping, ProbeKind, TRANSPORT_HEADER, ip_header};
use node::kernel_path::{TestEndpoint, direct};
use wire::{NextHop, PeerId};

use crate::Cluster;
use crate::machine::POD_MTU;

const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 0);
/// The range of all blocks.
pub(crate) const RANGE: IpNet = IpNet::new_assert(IpAddr::V4(FIRST_ADDRESS), 10);

/// An IP packet of the overlay.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Payload {
    pub(crate) content: Content,
    pub(crate) len: u16,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Content {
    /// A pod's frame with this number.
    Frame(u64),
    /// A probe of a direct route, for a test endpoint or a bridge.
    Probe {
        to: IpAddr,
        kind: ProbeKind,
        offer: Offer,
    },
    /// The answer to it.
    Answer { from: IpAddr, nonce: u32 },
}

impl Payload {
    pub(crate) fn probe(to: IpAddr, kind: ProbeKind, offer: Offer) -> Self {
        let data = match kind {
            ProbeKind::Ping(len) => len,
            ProbeKind::Udp | ProbeKind::Tcp => 0,
        };
        Self {
            content: Content::Probe { to, kind, offer },
            len: u16::try_from(ip_header(to) + TRANSPORT_HEADER + data).expect("at most an MTU"),
        }
    }
}

fn address(machine: usize, host: u32) -> IpAddr {
    let machine = u32::try_from(machine).expect("fewer machines than blocks");
    Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + (machine << 8) + host).into()
}

pub(crate) fn block(machine: usize) -> IpNet {
    IpNet::new_assert(address(machine, 0), 24)
}

/// The machine whose block has this address.
pub(crate) fn block_owner(address: IpAddr) -> usize {
    let IpAddr::V4(address) = address else {
        panic!("{address} is outside of {RANGE}");
    };
    ((address.to_bits() - FIRST_ADDRESS.to_bits()) >> 8) as usize
}

pub(crate) fn endpoint(machine: usize) -> TestEndpoint {
    TestEndpoint {
        address: address(machine, 9),
        host: address(machine, 1),
        mtu: POD_MTU,
        direct: true,
        counterparts: None,
    }
}

impl Cluster {
    /// Sends a pod's packet, which takes only a selected route.
    pub(crate) fn send_from_pod(&mut self, from: usize, id: PeerId, payload: Payload) {
        match self
            .owner(id)
            .filter(|to| self.uses(NextHop::Direct, from, *to))
        {
            Some(to) => self.send_from_host(from, block(to).addr(), payload),
            None => self.bridge(from, id, payload),
        }
    }

    /// Sends a packet by the host's routes. Without a direct one, they lead to the bridge.
    pub(crate) fn send_from_host(&mut self, from: usize, to: IpAddr, payload: Payload) {
        let id = self.nodes[block_owner(to)].hello.id;
        match self.nodes[from].kernel.gateway_to(to) {
            Some(gateway) => self.send_by_kernel(from, NextHop::Direct, gateway, Some(payload)),
            None => self.bridge(from, id, payload),
        }
    }

    /// Passes a frame to the VXLAN device, or else to the router.
    pub(crate) fn bridge(&mut self, from: usize, id: PeerId, payload: Payload) {
        match self.nodes[from].kernel.device_of(id) {
            Some(device) => self.send_by_kernel(from, NextHop::Vxlan, device, Some(payload)),
            None => self.forward(from, id, payload),
        }
    }

    pub(crate) fn deliver(&mut self, at: usize, source: PeerId, payload: Payload) {
        match payload.content {
            Content::Frame(number) => self.frames.arrive(number, at, self.now),
            Content::Probe { to, kind, offer } => {
                let Some(sender) = self.owner(source).map(|sender| endpoint(sender).address) else {
                    return;
                };
                // The kernel answers for the bridge, also without a router.
                if to != endpoint(at).host {
                    if !self.nodes[at].has_endpoint(self.now) {
                        return;
                    }
                    if matches!(kind, ProbeKind::Ping(_)) {
                        self.tell_direct(at, direct::Event::Ping(Ping::Offer(sender, offer)));
                    }
                }
                let content = Content::Answer {
                    from: to,
                    nonce: offer.nonce,
                };
                self.send_from_host(at, sender, Payload { content, ..payload });
            }
            Content::Answer { from, nonce } => {
                let answer = Ping::Answer {
                    from,
                    nonce,
                    translated: None,
                };
                self.tell_direct(at, direct::Event::Ping(answer));
            }
        }
    }
}
