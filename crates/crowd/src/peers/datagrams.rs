//! The peers' data path: relaying, decryption, and the probes of links and kernel paths.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use mesh::links::{Activity, Arrived, LinkInput};
use wire::kernel_probe::{self, KernelProbe, Offer};
use wire::sleeve::{self, Kind};
use wire::{Encapsulation, arp, ethernet, vxlan};

use super::link::{DIRECT, Link};
use super::underlay::Port;
use super::{Peers, Timer};
use crate::cluster::{ROUTER, UNDERLAY_MTU, peer_index};

/// A peer probes the kernel path whenever the router does. This pause keeps the two from looping.
const OFFER_PAUSE: Duration = Duration::from_millis(100);
/// Datagrams that a late peer holds. Like a socket, it drops further ones.
const MAX_DELAYED: usize = 1024;

impl Peers {
    /// Makes a peer's router read each datagram this late. Its kernel stays on time.
    pub(crate) fn set_delay(&mut self, index: usize, delay: Duration) {
        self.all[index].delay = delay;
    }

    /// Handles a datagram now, or after the delay of its first hop.
    pub(super) fn receive_datagram(&mut self, to: Ipv4Addr, port: Port, datagram: &mut [u8]) {
        let is_late = |index: &usize| self.all.get(*index).is_some_and(|it| !it.delay.is_zero());
        let Some(index) = peer_index(to).filter(|it| port != Port::Kernel && is_late(it)) else {
            self.handle_datagram(to, port, datagram);
            return;
        };
        let due = self.now() + self.all[index].delay;
        let peer = &mut self.all[index];
        if peer.is_up && peer.delayed.len() < MAX_DELAYED {
            peer.delayed.push_back((due, port, datagram.to_vec()));
            self.timers.bring_forward(Timer::Delayed(index), due);
        }
    }

    pub(super) fn read_delayed(&mut self, index: usize) {
        let now = self.now();
        let peer = &mut self.all[index];
        let next = peer.delayed.pop_front_if(|(due, ..)| *due <= now);
        if let Some((due, ..)) = peer.delayed.front() {
            self.timers.set(Timer::Delayed(index), *due);
        }
        if let Some((_, port, mut datagram)) = next {
            self.handle_datagram(self.all[index].address, port, &mut datagram);
        }
    }

    /// The pods' MTU.
    pub(super) fn mtu(&self) -> u16 {
        let seal = u16::try_from(sleeve::SEAL_LEN).expect("a few bytes");
        match self.options.encryption {
            true => UNDERLAY_MTU - sleeve::OVERHEAD_IPV4 - seal,
            false => UNDERLAY_MTU - vxlan::OVERHEAD_IPV4,
        }
    }

    /// Lets a peer learn of the router's current incarnation.
    pub(super) fn meet(&mut self, index: usize) {
        let (nodes, now) = (self.options.nodes, self.now());
        let peer = &mut self.all[index];
        let run = peer.link.as_ref().and_then(|link| link.run);
        let Some(router) = self
            .router
            .as_ref()
            .filter(|it| peer.is_up && !self.has_router_stopped && run != Some(it.run))
        else {
            return;
        };
        let known = peer.link.take();
        let mut link =
            known.unwrap_or_else(|| Link::new(peer, router, &self.options, &mut self.random, now));
        // A peer that joins later has no links yet, so it does not wait.
        let spread = match index < nodes {
            true => mesh::links::LinkTiming::greeting_spread(nodes),
            false => Duration::ZERO,
        };
        link.plan_greeting(router, now + spread.mul_f64(self.random.f64()));
        peer.link = Some(link);
        self.flush(index);
        self.schedule_announcements(index);
    }

    pub(super) fn link_timeout(&mut self, index: usize) {
        let now = self.now();
        if let Some(link) = &mut self.all[index].link {
            link.handle_timeout(now);
        }
        self.flush(index);
    }

    /// Returns `None` if the datagram is for no running peer.
    fn handle_datagram(&mut self, to: Ipv4Addr, port: Port, datagram: &mut [u8]) -> Option<()> {
        let first_hop = peer_index(to)?;
        let index = match port {
            Port::Sleeve => *self
                .by_id
                .get(&sleeve::parse(datagram).ok()?.0.destination)?,
            Port::Vxlan | Port::Kernel => first_hop,
        };
        if !self.all.get(first_hop)?.is_up || !self.all[index].is_up {
            self.counts.to_dead += 1;
            return None;
        }
        let from = SocketAddr::from((if index == first_hop { ROUTER } else { to }, port.number()));
        // One thread cannot start all links as fast as separate machines do.
        self.meet(index);
        let frame = match port {
            Port::Sleeve => self.open_sleeve(index, from, datagram),
            Port::Vxlan | Port::Kernel => datagram.get(vxlan::HEADER_LEN..),
        };
        if let Some(frame) = frame {
            self.dispatch(index, port, from, frame);
        }
        self.flush(index);
        Some(())
    }

    /// Sends a pod's frame on the best path.
    pub(super) fn send_frame(&mut self, index: usize, frame: &[u8]) {
        let now = self.now();
        let peer = &mut self.all[index];
        let Some(link) = &mut peer.link else {
            return;
        };
        if self.options.encryption {
            link.seal(DIRECT, frame.to_vec(), now);
        } else {
            let port = if link.uses_kernel {
                Port::Kernel
            } else {
                Port::Vxlan
            };
            self.underlay.send_vxlan(peer.address, port, frame);
        }
        if ethernet::dst(frame) != Some(wire::Mac::BROADCAST) {
            let activity = Activity {
                id: link.router,
                sent: 1,
                received: 1,
            };
            link.links.handle(LinkInput::Activity(vec![activity]), now);
        }
        self.flush(index);
    }

    fn open_sleeve<'a>(
        &mut self,
        index: usize,
        from: SocketAddr,
        datagram: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        let now = self.now();
        let link = self.all[index].link.as_mut()?;
        let (header, body) = sleeve::parse(datagram).ok()?;
        if header.kind == Kind::HANDSHAKE {
            self.counts.handshakes_received += 1;
            link.handshake(from, body, now);
            return None;
        }
        link.open(header.epoch, datagram, now)
    }

    fn dispatch(&mut self, index: usize, port: Port, from: SocketAddr, frame: &[u8]) {
        let (mtu, now) = (self.mtu(), self.now());
        let peer = &mut self.all[index];
        let Some(link) = &mut peer.link else {
            return;
        };
        let send = |port, frame: &[u8]| self.underlay.send_vxlan(peer.address, port, frame);
        if wire::probe::is_probe(frame) {
            let arrived = Arrived {
                local: wire::LocalEnd::default(),
                encapsulation: match port {
                    Port::Sleeve => Encapsulation::Sleeve,
                    Port::Vxlan | Port::Kernel => Encapsulation::Vxlan,
                },
                from,
                relayed: from.ip() != ROUTER,
                frame: frame.to_vec(),
            };
            link.greet(now);
            link.links.handle(LinkInput::Probe(arrived), now);
        } else if let Some(KernelProbe::Offer(offer)) = kernel_probe::parse(frame, peer.id) {
            link.uses_kernel = offer.passes;
            if now >= link.offered + OFFER_PAUSE {
                link.offered = now;
                let offer = Offer {
                    from: peer.id,
                    passes: true,
                    uses: true,
                };
                send(Port::Vxlan, &offer.frame());
                send(Port::Kernel, &kernel_probe::request(peer.id, mtu));
            }
        } else if let Ok(request) = arp::parse(frame)
            && request.target_ip == kernel_probe::ADDRESS
        {
            let reply = request.reply(kernel_probe::device_mac(peer.id));
            send(Port::Vxlan, &reply.frame(request.sender_mac));
        } else {
            self.handle_frame(index, frame);
        }
    }

    fn flush(&mut self, index: usize) {
        let now = self.now();
        if let Some(link) = &mut self.all[index].link {
            link.flush(&self.underlay, &mut self.counts, now);
            if let Some(due) = link.poll_timeout() {
                self.timers.set(Timer::Link(index), due);
            }
        }
    }
}
