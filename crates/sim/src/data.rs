//! Datagrams: probes and frames on the underlay, and a simplified data path.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh::links::{Activity, Arrived, LinkInput, ProbeToSend, SendError};
use mesh::noise::DirectionKey;
use node::Input;
use node::timing::traffic_report_interval;
use wire::kernel_probe::KernelProbe;
use wire::probe::{self, Probe, ProbeKind};
use wire::{Encapsulation, LocalEnd, NextHop, PathEnds, PeerId, ethernet, sleeve};

use crate::Cluster;
use crate::cluster::Event;
use crate::machine::POD_MTU;
use crate::pods::{Content, Payload};
use crate::underlay::VXLAN_PORT;

/// MTU of the machines' interfaces.
const INTERFACE_MTU: u16 = 1500;
/// Socket buffer of a stopped process, in datagrams. Further ones are lost.
const BUFFER: usize = 256;

/// The traffic of a link since the last report.
#[derive(Debug, Default)]
pub(crate) struct Crossed {
    pub(crate) sent: u64,
    pub(crate) received: u64,
    /// Whether frames have arrived at the router, and not only at the kernel.
    is_heard: bool,
}

/// A datagram on the underlay.
#[derive(Debug, Clone)]
pub(crate) struct Datagram {
    pub(crate) encapsulation: Encapsulation,
    /// Source address after NAT.
    pub(crate) from: SocketAddr,
    /// Where it arrives.
    pub(crate) local: LocalEnd,
    pub(crate) source: PeerId,
    pub(crate) destination: PeerId,
    pub(crate) hop_limit: u8,
    /// Whether this is a duplicate made by the network, which the data path does not count.
    pub(crate) double: bool,
    /// The encryption key, if any.
    pub(crate) sealed: Option<Arc<DirectionKey>>,
    pub(crate) body: Body,
}

#[derive(Debug, Clone)]
pub(crate) enum Body {
    Probe(Vec<u8>),
    /// An offer or an answer about the kernel's VXLAN devices.
    KernelProbe(KernelProbe),
    Frame(Payload),
    /// A handshake message of the sessions.
    Handshake(Vec<u8>),
    /// Confirms a key.
    Empty,
}

impl Datagram {
    /// Length of the IP packet in bytes. `sealed` adds the overhead of encryption.
    fn packet_len(&self, sealed: bool) -> u16 {
        let overhead = self.encapsulation.overhead(self.from.ip(), sealed);
        let inner = match &self.body {
            Body::Probe(frame) => frame.len() - ethernet::HEADER_LEN,
            Body::Frame(payload) => payload.len.into(),
            Body::Handshake(message) => message.len(),
            Body::KernelProbe(_) | Body::Empty => 0,
        };
        u16::try_from(inner)
            .unwrap_or(u16::MAX)
            .saturating_add(overhead)
    }
}

impl Cluster {
    /// Sends a frame from a pod to all nodes. Returns its number in [frames](Self::frames).
    pub fn broadcast(&mut self, from: usize) -> u64 {
        let to: Vec<PeerId> = self.nodes()[from].links().keys().copied().collect();
        self.send_frame(from, &to)
    }

    /// Sends a frame from a pod to a pod on another node, as large as its path allows.
    pub fn unicast(&mut self, from: usize, to: usize) -> u64 {
        let id = self.nodes()[to].hello.id;
        self.send_frame(from, &[id])
    }

    fn send_frame(&mut self, from: usize, to: &[PeerId]) -> u64 {
        let now = self.now();
        let numbers = to.iter().filter_map(|id| self.owner(*id));
        let numbers: Vec<usize> = numbers.collect();
        let number = self.frames.send(from, numbers.into_iter(), now);
        let payload = Payload {
            content: Content::Frame(number),
            len: POD_MTU,
        };
        for id in to {
            self.send_from_pod(from, *id, payload);
        }
        number
    }

    /// Sends a frame through the router, which splits it to the link's MTU.
    pub(crate) fn forward(&mut self, from: usize, id: PeerId, payload: Payload) {
        let node = &self.nodes[from];
        let Some(link) = node.link(id).filter(|_| node.router.is_some()) else {
            return;
        };
        let (ends, len) = (link.ends(), payload.len.min(link.mtu));
        let datagram = Datagram {
            encapsulation: link.encapsulation,
            ..self.datagram_for(from, id, Body::Frame(Payload { len, ..payload }))
        };
        self.crossed(from, id).sent += 1;
        self.transmit_sealed(from, ends, datagram);
    }

    /// Sends an offer or an answer to the VXLAN socket of a peer's router.
    pub(crate) fn send_kernel_probe(
        &mut self,
        from: usize,
        id: PeerId,
        router: SocketAddr,
        probe: KernelProbe,
    ) {
        let datagram = Datagram {
            encapsulation: Encapsulation::Vxlan,
            ..self.datagram_for(from, id, Body::KernelProbe(probe))
        };
        self.transmit(from, router.into(), datagram);
    }

    /// The machine that currently has an identity.
    pub(crate) fn owner(&self, id: PeerId) -> Option<usize> {
        self.identities.get(&id).copied()
    }

    pub(crate) fn send_probe(&mut self, from: usize, probe: ProbeToSend) {
        let ProbeToSend {
            encapsulation,
            to,
            endpoint,
            nonce,
            ..
        } = probe;
        let ends = probe.ends();
        let node = &mut self.nodes[from];
        node.tasks.note_link_probe(to);
        let is_vxlan = encapsulation == Encapsulation::Vxlan;
        if is_vxlan && !node.allows_vxlan(to, endpoint.ip()) {
            return;
        }
        let lacks_key = !is_vxlan && self.key_for(from, to).is_none();
        let error = if lacks_key && let Some(keys) = &mut self.nodes[from].keys {
            keys.entry(to).or_default().defer(probe, self.now);
            SendError::Other("no session with the peer yet".to_owned())
        } else {
            let datagram = Datagram {
                encapsulation,
                ..self.datagram_for(from, to, Body::Probe(probe.frame))
            };
            let len = datagram.packet_len(self.seals(from));
            if len <= INTERFACE_MTU {
                self.node(from).traffic.probe(len);
                return self.transmit_sealed(from, ends, datagram);
            }
            SendError::TooBig(Some(INTERFACE_MTU))
        };
        let failed = LinkInput::SendFailed {
            id: to,
            nonce,
            error,
        };
        self.node_input(from, Input::Link(failed));
    }

    /// Sends a datagram through NATs and the underlay.
    pub(crate) fn transmit(&mut self, from: usize, to: PathEnds, mut datagram: Datagram) {
        let now = self.now();
        let encapsulation = datagram.encapsulation;
        let Some((to, ends)) = self.underlay.route(from, encapsulation, to, now) else {
            return;
        };
        if to >= self.nodes.len() {
            return;
        }
        let rule = self.underlay.rule(from, to);
        let lost = rule.lost > 0 && self.rng.below(1000) < rule.lost;
        if !rule.lets(encapsulation)
            || datagram.packet_len(datagram.sealed.is_some()) > rule.mtu
            || lost
        {
            if matches!(datagram.body, Body::KernelProbe(_)) {
                self.path_log.note_loss(NextHop::Vxlan, from, to, self.now);
            }
            return;
        }
        (datagram.from, datagram.local) = (ends.remote, ends.local);
        if rule.twice > 0 && self.rng.below(1000) < rule.twice {
            let mut double = datagram.clone();
            double.double = true;
            self.on_its_way(from, to, rule.jitter, double);
        }
        self.on_its_way(from, to, rule.jitter, datagram);
    }

    fn on_its_way(&mut self, from: usize, to: usize, jitter: Duration, datagram: Datagram) {
        let mut at = self.now() + self.latency(from, to);
        if !jitter.is_zero() {
            at += self.rng.up_to(jitter);
        }
        let slot = self.datagrams.put(datagram);
        self.schedule(at, Event::Datagram { to, slot });
    }

    pub(crate) fn datagram(&mut self, to: usize, slot: usize) {
        let Some(datagram) = self.datagrams.take(slot) else {
            return;
        };
        let node = self.node(to);
        if node.stopped || node.awaits_successor {
            if node.buffer.len() < BUFFER {
                node.buffer.push_back(datagram);
            }
        } else if node.router.is_some() {
            self.received(to, datagram);
        }
    }

    pub(crate) fn received(&mut self, at: usize, datagram: Datagram) {
        if datagram.destination != self.nodes()[at].hello.id {
            return self.relay(at, datagram);
        }
        let datagram = if self.seals(at) {
            let Some(datagram) = self.open(at, datagram) else {
                return;
            };
            datagram
        } else {
            datagram
        };
        match datagram.body {
            Body::Probe(frame) if self.nodes()[at].probes_links => self.node_input(
                at,
                Input::Link(LinkInput::Probe(Arrived {
                    encapsulation: datagram.encapsulation,
                    from: datagram.from,
                    local: datagram.local,
                    relayed: datagram.hop_limit < sleeve::HOP_LIMIT,
                    frame,
                })),
            ),
            Body::Probe(frame) => self.answer(at, datagram.encapsulation, datagram.from, &frame),
            // The data path drops other datagrams of unknown peers.
            _ if !self.nodes[at].has_link(datagram.source) => {}
            Body::KernelProbe(probe) => self.kernel_probe_arrived(at, datagram.from.ip(), probe),
            Body::Frame(payload) => {
                let crossed = self.crossed(at, datagram.source);
                crossed.received += 1;
                crossed.is_heard = true;
                if !datagram.double {
                    self.deliver(at, datagram.source, payload);
                }
            }
            Body::Handshake(_) | Body::Empty => {}
        }
    }

    /// Answers a probe for a node whose own links are not simulated.
    fn answer(&mut self, at: usize, encapsulation: Encapsulation, from: SocketAddr, frame: &[u8]) {
        let Ok(request) = probe::parse(frame) else {
            return;
        };
        if request.kind != ProbeKind::Request {
            return;
        }
        let reply = Probe {
            kind: ProbeKind::Reply {
                observed: from,
                plain: false,
            },
            source: request.destination,
            destination: request.source,
            ..request
        };
        let endpoint = match encapsulation {
            Encapsulation::Vxlan => SocketAddr::new(from.ip(), VXLAN_PORT),
            Encapsulation::Sleeve => from,
        };
        self.send_probe(
            at,
            ProbeToSend {
                encapsulation,
                to: request.source,
                local: LocalEnd::default(),
                endpoint,
                nonce: request.nonce,
                frame: reply.frame(),
            },
        );
    }

    /// Relays a datagram like the packet engine.
    fn relay(&mut self, at: usize, mut datagram: Datagram) {
        if datagram.encapsulation == Encapsulation::Vxlan {
            return;
        }
        let Some(link) = self.nodes()[at].link(datagram.destination) else {
            return;
        };
        let further = link.relay.map(|_| link.endpoint);
        let Some(to) = link.sleeve.or(further).filter(|to| *to != datagram.from) else {
            return;
        };
        let to = PathEnds {
            local: link.local,
            remote: to,
        };
        if datagram.hop_limit <= 1 {
            let now = self.now();
            return self.frames.circulate(now, at);
        }
        datagram.hop_limit -= 1;
        self.transmit(at, to, datagram);
    }

    /// The counters for the next report.
    pub(crate) fn crossed(&mut self, at: usize, peer: PeerId) -> &mut Crossed {
        self.report_soon(at);
        self.node(at).crossed.entry(peer).or_default()
    }

    pub(crate) fn report_soon(&mut self, at: usize) {
        let now = self.now();
        let node = self.node(at);
        if !std::mem::replace(&mut node.reports, true) {
            let interval = traffic_report_interval(node.links().len());
            self.schedule(now + interval, Event::Report { node: at });
        }
    }

    /// Reports traffic to the links.
    pub(crate) fn report(&mut self, at: usize) {
        let node = self.node(at);
        node.reports = false;
        let crossed = std::mem::take(&mut node.crossed);
        self.report_sessions(at);
        let list = crossed.iter().map(|(id, crossed)| Activity {
            id: *id,
            sent: crossed.sent,
            received: crossed.received,
        });
        self.node_input(at, Input::Link(LinkInput::Activity(list.collect())));
        let heard = crossed.iter().filter(|(_, crossed)| crossed.is_heard);
        let heard = LinkInput::Heard(heard.map(|(id, _)| *id).collect());
        self.node_input(at, Input::Link(heard));
    }
}

/// Datagrams on the underlay, by slot.
#[derive(Debug, Default)]
pub(crate) struct Datagrams {
    places: Vec<Option<Datagram>>,
    free: Vec<usize>,
}

impl Datagrams {
    fn put(&mut self, datagram: Datagram) -> usize {
        match self.free.pop() {
            Some(place) => {
                self.places[place] = Some(datagram);
                place
            }
            None => {
                self.places.push(Some(datagram));
                self.places.len() - 1
            }
        }
    }

    fn take(&mut self, place: usize) -> Option<Datagram> {
        let datagram = self.places.get_mut(place)?.take()?;
        self.free.push(place);
        Some(datagram)
    }
}
