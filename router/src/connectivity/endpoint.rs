//! The host behind a node's test TAP. It answers ARP, ping and UDP like a pod, refuses TCP
//! connections, and checks other endpoints and hosts.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use control::{TestCheck, TestResult};
use node::kernel_path::offer::{self, Offer, Ping, ProbeKind};
use wire::PeerName;

use super::checks::{Checks, ECHO_PORT, NODE_CHECK, Outcome, Probe, source_report};
use super::fragments::Fragments;
use super::message::Target;
use super::packet::{Frame, Packet, Segment, Station, Transport, answer, read};
use super::patience::TRIES;
use crate::rules::DNS_PORT;
use crate::rules::probes::{self, LEAVING_SEQUENCE};

/// Source port, destination port and sequence number of [`Endpoint::leave`]. Firewalls that let
/// pods out at all allow HTTPS.
const LEAVING: (u16, u16, u32) = (50_000, 443, u32::from_be_bytes(LEAVING_SEQUENCE));

/// Datagrams from lower ports get no answer. Otherwise two endpoints could answer each other
/// forever.
const FIRST_CLIENT_PORT: u16 = 1024;
/// Identifiers of the pings of both runs.
const IDENTIFIERS: [u16; 2] = [0x7765, 0x7766];
/// First source ports of both runs, in the dynamic range (RFC 6335 §6).
const FIRST_PORTS: [u16; 2] = [49_152, 57_344];

/// Most own addresses of a node that a test checks, in each family.
pub(super) const MAX_ADDRESSES: usize = 4;
/// A test of 100 nodes leaves this many of its ports unused.
const TEST_PORT_OFFSETS: u16 = 192;
/// Sets of flows for [`Endpoint::watch`], and the ports of each. Connection tracking forgets a flow
/// before its turn comes again.
const FLOWS: u64 = 32;
const PORTS: u16 = 16 * TRIES;

/// Whether a request is a probe of a direct route, or the first try of a permanent check. A repeated
/// one shows a loss, and counts as traffic, so that both nodes examine the link.
fn is_first_try(request: &Packet<'_>) -> bool {
    match request.transport {
        Transport::Echo {
            identifier,
            sequence,
            ..
        } => {
            let is_check = u64::from(identifier.wrapping_sub(IDENTIFIERS[1])) < FLOWS;
            identifier == probes::IDENTIFIER || (is_check && sequence % TRIES == 0)
        }
        Transport::Tcp { source, .. } => {
            offer::is_port(source) || (source >= FIRST_PORTS[1] && source % TRIES == 0)
        }
        Transport::Udp { source, .. } => offer::is_port(source) || request.data == NODE_CHECK,
    }
}

/// An endpoint with one address. Pure: frames and the time are the input, frames and results the
/// output.
#[derive(Debug)]
pub struct Endpoint {
    me: Station,
    mtu: u16,
    name: PeerName,
    /// The checks of `weft test`.
    test: Checks,
    /// The number of tests so far, modulo [`TEST_PORT_OFFSETS`].
    tests: u16,
    /// The checks that are always made.
    watch: Checks,
    /// The ones before. Their late answers tell the round trip.
    earlier: Checks,
    answers: VecDeque<Vec<u8>>,
    /// Probes of direct routes, and their answers.
    pings: VecDeque<Ping>,
    fragments: Fragments,
}

impl Endpoint {
    /// The endpoint of the node `name`.
    pub fn new(me: Station, mtu: u16, name: PeerName) -> Self {
        let [test, watch, earlier] =
            [0, 1, 1].map(|run| Checks::new(me, name.clone(), IDENTIFIERS[run], FIRST_PORTS[run]));
        Self {
            me,
            mtu,
            name,
            test,
            tests: 0,
            watch,
            earlier,
            answers: VecDeque::new(),
            pings: VecDeque::new(),
            fragments: Fragments::new(),
        }
    }

    /// Whether an address is of the endpoint's family.
    pub const fn serves(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.me.ip.is_ipv4()
    }

    /// Starts the checks of `weft test`. For its own node, only checks that the endpoint reaches
    /// the host. `rtts` are the round trips of the links.
    pub fn start(
        &mut self,
        targets: &[Target],
        rtts: &BTreeMap<PeerName, Duration>,
        now: Duration,
    ) {
        let mut probes = Vec::new();
        for Target { name, ready, .. } in targets {
            let Some(ready) = ready.for_family(self.me.ip) else {
                continue;
            };
            let mut add = |check, address| {
                probes.push(Probe {
                    mtu: ready.mtu,
                    rtt: rtts.get(name).copied().unwrap_or_default(),
                    samples: match check {
                        TestCheck::Pod => 3,
                        TestCheck::Host if *name == self.name => 3,
                        _ => 0,
                    },
                    ..Probe::new(name, check, address)
                });
            };
            if ready.has_host() {
                add(TestCheck::Host, ready.host);
            }
            if *name != self.name {
                add(TestCheck::Pod, ready.address);
                add(TestCheck::FullSize, ready.address);
                add(TestCheck::Dns, ready.address);
                add(TestCheck::Tcp, ready.address);
            }
        }
        probes.extend(self.to_nodes(targets, rtts));
        // conntrack would repeat the last test's NAT, although the rules have changed.
        self.test.first_port = FIRST_PORTS[0] + self.tests;
        self.tests = (self.tests + 1) % TEST_PORT_OFFSETS;
        self.test.start(probes, self.mtu, now);
    }

    /// Pings to the other nodes' own addresses, by way of this node's bridge.
    fn to_nodes(&self, targets: &[Target], rtts: &BTreeMap<PeerName, Duration>) -> Vec<Probe> {
        let (own, others): (Vec<_>, Vec<_>) = targets.iter().partition(|to| to.name == self.name);
        let own = own.first().and_then(|own| own.ready.for_family(self.me.ip));
        let Some(own) = own.filter(|own| own.has_host()) else {
            return Vec::new();
        };
        let probes = others.into_iter().flat_map(|to| {
            let addresses = to.addresses.iter().filter(|address| self.serves(**address));
            addresses.take(MAX_ADDRESSES).map(move |address| Probe {
                via: own.host,
                rtt: rtts.get(&to.name).copied().unwrap_or_default(),
                ..Probe::new(&to.name, TestCheck::Node, *address)
            })
        });
        probes.collect()
    }

    /// Starts other checks, which do not disturb those of `weft test`.
    pub fn watch(&mut self, probes: Vec<Probe>, now: Duration) {
        // Always other flows: a new firewall may still pass those that connection tracking knows.
        let number = u16::try_from(now.as_secs() % FLOWS).unwrap_or_default();
        let (identifier, port) = (IDENTIFIERS[1] + number, FIRST_PORTS[1] + number * PORTS);
        let next = Checks::new(self.me, self.name.clone(), identifier, port);
        self.earlier = std::mem::replace(&mut self.watch, next);
        self.watch.start_after(&self.earlier, probes, self.mtu, now);
    }

    /// Begins a TCP connection to a host outside of the overlay, by way of the bridge. The packet
    /// rules count and drop it when it leaves the node, so nobody answers.
    pub fn leave(&mut self, outside: Station) {
        let (source, destination, sequence) = LEAVING;
        let packet = Packet {
            from: self.me,
            to: outside,
            transport: Transport::Tcp {
                source,
                destination,
                sequence,
                segment: Segment::Open,
            },
            data: &[],
        };
        self.answers.push_back(packet.frame());
    }

    /// Sends a probe of a direct route, by way of the bridge.
    pub fn probe(&mut self, to: Station, kind: ProbeKind, offer: Offer) {
        let (source, destination) = (offer.port(), ECHO_PORT);
        let (transport, data) = match kind {
            ProbeKind::Ping(len) => {
                let ping = Transport::Echo {
                    reply: false,
                    identifier: probes::IDENTIFIER,
                    sequence: 0,
                };
                (ping, offer.encode(len))
            }
            ProbeKind::Udp => (
                Transport::Udp {
                    source,
                    destination,
                },
                offer.encode(0),
            ),
            ProbeKind::Tcp => {
                let open = Transport::Tcp {
                    source,
                    destination,
                    sequence: offer.nonce,
                    segment: Segment::Open,
                };
                (open, Vec::new())
            }
        };
        let packet = Packet {
            from: self.me,
            to,
            transport,
            data: &data,
        };
        self.answers.push_back(packet.frame());
    }

    /// The next probe of a direct route, or answer to one.
    pub fn poll_ping(&mut self) -> Option<Ping> {
        self.pings.pop_front()
    }

    /// Handles a frame from the bridge. Returns its source if it has answered a check's first try.
    pub fn receive(&mut self, frame: &[u8], now: Duration) -> Option<IpAddr> {
        let whole = self.fragments.join(frame);
        match read(whole.as_deref().unwrap_or(frame)) {
            // Duplicate address detection of an IPv6 host.
            Some(Frame::Request { from, .. }) if from.ip == Ipv6Addr::UNSPECIFIED => {}
            Some(Frame::Request { from, target }) if target == self.me.ip => {
                self.answers.push_back(answer(self.me, from));
                return Some(from.ip);
            }
            Some(Frame::Neighbour(station)) => {
                self.test.found(station, now);
                self.watch.found(station, now);
            }
            Some(Frame::Packet(packet)) if packet.to == self.me => {
                let answers = self.answers.len();
                self.handle_packet(&packet, now);
                let is_answered = self.answers.len() > answers;
                return (is_answered && is_first_try(&packet)).then_some(packet.from.ip);
            }
            Some(Frame::Refused { by, transport, mtu }) if self.serves(by) => {
                self.test.refused(by, transport, mtu, now);
                self.watch.refused(by, transport, mtu, now);
            }
            _ => {}
        }
        None
    }

    /// Repeats unanswered packets, or gives them up.
    pub fn handle_timeout(&mut self, now: Duration) {
        self.test.handle_timeout(now);
        self.watch.handle_timeout(now);
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub fn poll_timeout(&self) -> Option<Duration> {
        let runs = [&self.test, &self.watch].into_iter();
        runs.filter_map(Checks::poll_timeout).min()
    }

    /// The next frame for the bridge.
    pub fn poll_frame(&mut self) -> Option<Vec<u8>> {
        let answer = self.answers.pop_front();
        let answer = answer.or_else(|| self.test.frames.pop_front());
        answer.or_else(|| self.watch.frames.pop_front())
    }

    /// The next frame whose checksum is to be left to the network card, as pods do.
    pub fn poll_offloaded(&mut self) -> Option<Vec<u8>> {
        let frame = self.test.offloaded.pop_front();
        frame.or_else(|| self.watch.offloaded.pop_front())
    }

    /// Returns the results of `weft test` once, when all checks are decided.
    pub fn take_results(&mut self) -> Option<Vec<TestResult>> {
        let outcomes = self.test.outcomes.take()?.into_iter();
        let all = outcomes.map(|outcome| outcome.result);
        // The checks of nodes are reported as part of their host's result.
        let (nodes, mut results): (Vec<_>, Vec<_>) =
            all.partition(|one| one.check == TestCheck::Node);
        for host in results
            .iter_mut()
            .filter(|one| one.check == TestCheck::Host)
        {
            let of_node = nodes.iter().filter(|one| one.to == host.to);
            host.missed = of_node.flat_map(|one| one.missed.clone()).collect();
        }
        Some(results)
    }

    /// Returns the results of [`watch`](Self::watch) once, when all checks are decided.
    pub fn take_watched(&mut self) -> Option<Vec<Outcome>> {
        self.watch.outcomes.take()
    }

    /// What a packet means for direct routes.
    fn ping_in(&self, packet: &Packet<'_>) -> Option<Ping> {
        let from = packet.from.ip;
        let (nonce, observed) = match packet.transport {
            Transport::Echo {
                reply,
                identifier: probes::IDENTIFIER,
                ..
            } => match (Offer::decode(packet.data)?, reply) {
                (offer, false) => return Some(Ping::Offer(from, offer)),
                (offer, true) => (offer.nonce, None),
            },
            Transport::Udp {
                source: ECHO_PORT, ..
            } => {
                let observed = offer::observed(packet.data)?;
                (Offer::decode(packet.data)?.nonce, Some(observed))
            }
            Transport::Tcp {
                source: ECHO_PORT,
                destination,
                segment: Segment::Refuse { acknowledged },
                ..
            } if offer::is_port(destination) => (acknowledged.wrapping_sub(1), None),
            _ => return None,
        };
        let translated = observed.filter(|observed| *observed != self.me.ip);
        Some(Ping::Answer {
            from,
            nonce,
            translated,
        })
    }

    /// Answers requests and records answers.
    fn handle_packet(&mut self, packet: &Packet<'_>, now: Duration) {
        self.pings.extend(self.ping_in(packet));
        let reply = match packet.transport {
            Transport::Echo {
                reply: false,
                identifier,
                sequence,
            } => Transport::Echo {
                reply: true,
                identifier,
                sequence,
            },
            Transport::Udp {
                source: client @ FIRST_CLIENT_PORT..,
                destination: port @ (DNS_PORT | ECHO_PORT),
            } => Transport::Udp {
                source: port,
                destination: client,
            },
            Transport::Tcp {
                source,
                destination,
                sequence,
                segment: Segment::Open,
            } => Transport::Tcp {
                source: destination,
                destination: source,
                sequence: 0,
                segment: Segment::Refuse {
                    acknowledged: sequence.wrapping_add(1),
                },
            },
            _ => {
                self.test.compare_source(packet);
                self.test.answered(packet, now);
                self.watch.answered(packet, now);
                if let Some((node, rtt)) = self.earlier.answered(packet, now) {
                    self.watch.expect(&node, rtt);
                }
                return;
            }
        };
        let observed = Offer::decode(packet.data).map(|offer| offer.answer(packet.from.ip));
        let observed = observed.or_else(|| source_report(packet));
        let data = match reply {
            Transport::Tcp { .. } => &[],
            Transport::Udp { .. } if let Some(observed) = &observed => &observed[..],
            Transport::Echo { .. } | Transport::Udp { .. } => packet.data,
        };
        let answer = Packet {
            from: self.me,
            to: packet.from,
            transport: reply,
            data,
        };
        self.answers.push_back(answer.frame());
    }
}

#[cfg(test)]
mod tests;
