//! The host behind a node's test TAP. It answers ARP, ping and UDP like a pod, refuses TCP
//! connections, and checks other endpoints and hosts.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use control::{TestCheck, TestResult};
use wire::{Mac, PeerName};

use super::fragments::Fragments;
use super::message::Target;
use super::offer::{self, Offer, Ping, ProbeKind};
use super::packet::{
    Frame, Packet, Segment, Station, TRANSPORT_HEADER, Transport, answer, ip_header, read, request,
};
use crate::rules::probes::{self, LEAVING_SEQUENCE};

/// How often an unanswered packet is sent. A loss of a few percent is not a failure.
pub const ROUNDS: u16 = 5;
/// Duration of a round.
pub const ROUND: Duration = Duration::from_millis(500);

/// After the bridge has answered a broadcast, it is asked directly for this time. A broadcast costs
/// each pod of the node some work.
const DIRECTLY: Duration = Duration::from_secs(15);

/// Data of a small ping, as ping(8) sends it.
const PING_DATA: usize = 56;
/// Data of a DNS message over UDP without EDNS (RFC 1035 §2.3.4).
const DNS_DATA: usize = 512;
const DNS_PORT: u16 = 53;
/// UDP port where endpoints return what they get (RFC 862). Firewalls and VPN clients often
/// redirect DNS, so their node checks them on this port.
pub const ECHO_PORT: u16 = 7;
/// UDP port at which hosts answer "port unreachable". traceroute(8) uses it for the same reason.
pub const CLOSED_PORT: u16 = 33_434;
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

/// Sets of flows for [`Endpoint::watch`], and the ports of each. Connection tracking forgets a flow
/// before its turn comes again.
const FLOWS: u64 = 136;
const PORTS: u16 = 60;

/// An endpoint with one address. Pure: frames and the time are the input, frames and results the
/// output.
#[derive(Debug)]
pub struct Endpoint {
    me: Station,
    mtu: u16,
    name: PeerName,
    /// The checks of `weft test`.
    test: Run,
    /// The checks that are always made.
    watch: Run,
    answers: VecDeque<Vec<u8>>,
    /// Probes of direct routes, and their answers.
    pings: VecDeque<Ping>,
    fragments: Fragments,
}

/// A check to make.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// The node that is checked.
    pub to: PeerName,
    /// The kind of the check.
    pub check: TestCheck,
    /// The checked address.
    pub address: IpAddr,
    /// The neighbour that gets the packets: the address itself, or the bridge if the address is
    /// outside of the overlay.
    pub via: IpAddr,
    /// The neighbour's MAC address, if it does not need to be asked.
    pub mac: Option<Mac>,
    /// Whether to open a TCP connection. The refusal is the answer.
    pub tcp: bool,
}

/// Checks that are made at the same time.
#[derive(Debug)]
struct Run {
    me: Station,
    name: PeerName,
    identifier: u16,
    first_port: u16,
    checks: Vec<Check>,
    /// MAC addresses of the checked neighbours; `None` until known.
    neighbours: HashMap<IpAddr, Option<Mac>>,
    /// This node's bridge, and until when it is asked [`DIRECTLY`].
    bridge: Option<(Station, Duration)>,
    /// The current round and its end; `None` if no check is running.
    round: Option<(u16, Duration)>,
    frames: VecDeque<Vec<u8>>,
    results: Option<Vec<TestResult>>,
}

/// A check, over all rounds.
#[derive(Debug)]
struct Check {
    probe: Probe,
    /// The UDP or TCP port; `None` for a ping.
    port: Option<u16>,
    /// Bytes of data in the packet.
    data: usize,
    /// Time of sending, for each round.
    sent: [Option<Duration>; ROUNDS as usize],
    rtt: Option<Duration>,
    /// The text of an ICMP error.
    refused: Option<String>,
}

impl Endpoint {
    /// The endpoint of the node `name`.
    pub fn new(me: Station, mtu: u16, name: PeerName) -> Self {
        let [test, watch] = [0, 1].map(|number| Run {
            me,
            name: name.clone(),
            identifier: IDENTIFIERS[number],
            first_port: FIRST_PORTS[number],
            checks: Vec::new(),
            neighbours: HashMap::new(),
            bridge: None,
            round: None,
            frames: VecDeque::new(),
            results: None,
        });
        Self {
            me,
            mtu,
            name,
            test,
            watch,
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
    /// the host.
    pub fn start(&mut self, targets: &[Target], now: Duration) {
        let mut probes = Vec::new();
        for Target { name, ready } in targets {
            let Some(ready) = ready.for_family(self.me.ip) else {
                continue;
            };
            let mut add = |check, address| {
                let probe = Probe {
                    to: name.clone(),
                    check,
                    address,
                    via: address,
                    mac: None,
                    tcp: false,
                };
                probes.push((probe, ready.mtu));
            };
            add(TestCheck::Host, ready.host);
            if *name != self.name {
                add(TestCheck::Pod, ready.address);
                add(TestCheck::FullSize, ready.address);
                add(TestCheck::Dns, ready.address);
            }
        }
        self.test.start(probes, self.mtu, now);
    }

    /// Starts other checks, which do not disturb those of `weft test`. Packets are at most as long
    /// as `mtu` and this node's MTU allow.
    pub fn watch(&mut self, probes: Vec<(Probe, u16)>, now: Duration) {
        // Always other flows: a new firewall may still pass those that connection tracking knows.
        let number = u16::try_from(now.as_secs() % FLOWS).unwrap_or_default();
        self.watch.identifier = IDENTIFIERS[1] + number;
        self.watch.first_port = FIRST_PORTS[1] + number * PORTS;
        self.watch.start(probes, self.mtu, now);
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

    /// Handles a frame from the bridge.
    pub fn receive(&mut self, frame: &[u8], now: Duration) {
        let whole = self.fragments.join(frame);
        match read(whole.as_deref().unwrap_or(frame)) {
            // Duplicate address detection of an IPv6 host.
            Some(Frame::Request { from, .. }) if from.ip == Ipv6Addr::UNSPECIFIED => {}
            Some(Frame::Request { from, target }) if target == self.me.ip => {
                self.answers.push_back(answer(self.me, from));
            }
            Some(Frame::Neighbour(station)) => {
                self.test.found(station, now);
                self.watch.found(station, now);
            }
            Some(Frame::Packet(packet)) if packet.to == self.me => self.handle_packet(&packet, now),
            Some(Frame::Refused { by, transport, mtu }) if self.serves(by) => {
                self.test.refused(by, transport, mtu, now);
                self.watch.refused(by, transport, mtu, now);
            }
            _ => {}
        }
    }

    /// Starts the next round when the current one is over.
    pub fn handle_timeout(&mut self, now: Duration) {
        self.test.handle_timeout(now);
        self.watch.handle_timeout(now);
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub fn poll_timeout(&self) -> Option<Duration> {
        let rounds = [&self.test, &self.watch].into_iter();
        rounds.filter_map(|run| Some(run.round?.1)).min()
    }

    /// The next frame for the bridge.
    pub fn poll_frame(&mut self) -> Option<Vec<u8>> {
        let answer = self.answers.pop_front();
        let answer = answer.or_else(|| self.test.frames.pop_front());
        answer.or_else(|| self.watch.frames.pop_front())
    }

    /// Returns the results of `weft test` once, when all checks are decided.
    pub fn take_results(&mut self) -> Option<Vec<TestResult>> {
        self.test.results.take()
    }

    /// Returns the results of [`watch`](Self::watch) once, when all checks are decided.
    pub fn take_watched(&mut self) -> Option<Vec<TestResult>> {
        self.watch.results.take()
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
                self.test.answered(packet, now);
                self.watch.answered(packet, now);
                return;
            }
        };
        let observed = Offer::decode(packet.data).map(|offer| offer.answer(packet.from.ip));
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

impl Run {
    /// Starts these checks instead of the last ones. Each has the MTU of the receiver.
    fn start(&mut self, probes: Vec<(Probe, u16)>, own_mtu: u16, now: Duration) {
        let header = ip_header(self.me.ip) + TRANSPORT_HEADER;
        self.checks.clear();
        self.neighbours.clear();
        for (probe, mtu) in probes {
            let Probe {
                check,
                address,
                via,
                mac,
                tcp,
                ..
            } = probe;
            if [address, via]
                .iter()
                .any(|ip| ip.is_ipv4() != self.me.ip.is_ipv4())
            {
                continue;
            }
            self.neighbours.insert(via, mac);
            self.checks.push(Check {
                port: match check {
                    TestCheck::Dns => Some(DNS_PORT),
                    _ if via != address => Some(CLOSED_PORT),
                    _ if tcp => Some(ECHO_PORT),
                    _ => None,
                },
                data: match check {
                    _ if tcp => 0,
                    TestCheck::Dns => DNS_DATA,
                    TestCheck::FullSize => usize::from(own_mtu.min(mtu)).saturating_sub(header),
                    TestCheck::Host | TestCheck::Pod | TestCheck::Other => PING_DATA,
                },
                probe,
                sent: [None; ROUNDS as usize],
                rtt: None,
                refused: None,
            });
        }
        self.begin_round(0, now);
    }

    fn handle_timeout(&mut self, now: Duration) {
        match self.round {
            Some((round, end)) if now >= end => {
                if round + 1 < ROUNDS {
                    self.begin_round(round + 1, now);
                } else {
                    self.finish();
                }
            }
            _ => {}
        }
    }

    fn begin_round(&mut self, round: u16, now: Duration) {
        self.round = Some((round, now + ROUND));
        let mut asked: Vec<_> = self.neighbours.iter().collect();
        asked.retain(|(_, mac)| mac.is_none());
        self.bridge.take_if(|(_, end)| round > 0 || now >= *end);
        for (ip, _) in asked {
            let mut question = request(self.me, *ip);
            if let Some((bridge, _)) = self.bridge.filter(|(bridge, _)| bridge.ip == *ip) {
                question.splice(..bridge.mac.0.len(), bridge.mac.0);
            }
            self.frames.push_back(question);
        }
        for number in 0..self.checks.len() {
            self.send(number, round, now);
        }
        self.finish_if_decided();
    }

    /// Sends the packet of a check, if it has no answer yet and its neighbour is known.
    fn send(&mut self, number: usize, round: u16, now: Duration) {
        let check = &mut self.checks[number];
        let mac = self.neighbours.get(&check.probe.via).copied().flatten();
        let (Some(mac), None) = (mac, check.rtt) else {
            return;
        };
        let Some(token) = u16::try_from(number)
            .ok()
            .and_then(|number| number.checked_mul(ROUNDS)?.checked_add(round))
        else {
            return;
        };
        let transport = match check.port {
            Some(destination) if check.probe.tcp => Transport::Tcp {
                source: self.first_port.saturating_add(token),
                destination,
                sequence: 0,
                segment: Segment::Open,
            },
            Some(destination) => Transport::Udp {
                source: self.first_port.saturating_add(token),
                destination,
            },
            None => Transport::Echo {
                reply: false,
                identifier: self.identifier,
                sequence: token,
            },
        };
        let data: Vec<u8> = (0..=u8::MAX).cycle().take(check.data).collect();
        let to = Station {
            mac,
            ip: check.probe.address,
        };
        let packet = Packet {
            from: self.me,
            to,
            transport,
            data: &data,
        };
        check.sent[usize::from(round)] = Some(now);
        self.frames.push_back(packet.frame());
    }

    fn found(&mut self, station: Station, now: Duration) {
        let (Some((round, _)), Some(mac @ None)) =
            (self.round, self.neighbours.get_mut(&station.ip))
        else {
            return;
        };
        *mac = Some(station.mac);
        for number in 0..self.checks.len() {
            let probe = &self.checks[number].probe;
            if probe.via == station.ip {
                if probe.to == self.name {
                    self.bridge.get_or_insert((station, now + DIRECTLY));
                }
                self.send(number, round, now);
            }
        }
    }

    /// Records the answer to a check.
    fn answered(&mut self, packet: &Packet<'_>, now: Duration) {
        if let Some((check, round)) = self.check_of(packet.transport, true)
            && check.probe.address == packet.from.ip
            && check.data == packet.data.len()
            && let (None, Some(sent)) = (check.rtt, check.sent[round])
        {
            check.rtt = Some(now.saturating_sub(sent));
            self.finish_if_decided();
        }
    }

    /// Records an ICMP error. From the checked host itself it is the answer of a closed port.
    fn refused(&mut self, by: IpAddr, transport: Transport, mtu: Option<u16>, now: Duration) {
        let header = ip_header(self.me.ip) + TRANSPORT_HEADER;
        let Some((check, round)) = self.check_of(transport, false) else {
            return;
        };
        if check.port == Some(CLOSED_PORT)
            && check.probe.address == by
            && let (None, Some(sent)) = (check.rtt, check.sent[round])
        {
            check.rtt = Some(now.saturating_sub(sent));
            return self.finish_if_decided();
        }
        let fits = mtu.and_then(|mtu| usize::from(mtu).checked_sub(header));
        match (fits, mtu) {
            // Like a pod's kernel, sends smaller packets.
            (Some(fits), _) if (PING_DATA..check.data).contains(&fits) => check.data = fits,
            (_, Some(mtu)) => {
                check.refused = Some(format!("too big for the link, whose MTU is {mtu}"));
            }
            (_, None) => {
                check.refused = Some("answered with the ICMP error \"unreachable\"".to_owned());
            }
        }
    }

    /// Finds the check and the round of a packet or its answer.
    fn check_of(&mut self, transport: Transport, answer: bool) -> Option<(&mut Check, usize)> {
        let (token, port) = match transport {
            Transport::Echo {
                reply,
                identifier,
                sequence,
            } if reply == answer && identifier == self.identifier => (sequence, None),
            Transport::Udp {
                source,
                destination,
            }
            | Transport::Tcp {
                source,
                destination,
                ..
            } => {
                let (mine, other) = if answer {
                    (destination, source)
                } else {
                    (source, destination)
                };
                (mine.checked_sub(self.first_port)?, Some(other))
            }
            Transport::Echo { .. } => return None,
        };
        let check = self.checks.get_mut(usize::from(token / ROUNDS))?;
        let is_tcp = matches!(transport, Transport::Tcp { .. });
        (check.port == port && check.probe.tcp == is_tcp)
            .then_some((check, usize::from(token % ROUNDS)))
    }

    fn finish_if_decided(&mut self) {
        if self.round.is_some() && self.checks.iter().all(|check| check.rtt.is_some()) {
            self.finish();
        }
    }

    fn finish(&mut self) {
        self.round = None;
        let header = ip_header(self.me.ip) + TRANSPORT_HEADER;
        let results = self.checks.iter().map(|check| {
            let Probe {
                to,
                via,
                check: kind,
                ..
            } = &check.probe;
            let known = self.neighbours.get(via).copied().flatten();
            let rtt_us = check.rtt.map(|rtt| {
                let rtt = u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX);
                rtt.max(1)
            });
            let error = match (&check.refused, kind) {
                _ if rtt_us.is_some() => None,
                _ if known.is_none() && via.is_ipv4() => {
                    Some(format!("no answer to ARP for {via}"))
                }
                _ if known.is_none() => Some(format!("no neighbour has {via}")),
                (Some(refused), _) => Some(refused.clone()),
                (None, _) if check.probe.tcp => Some("no answer to TCP".to_owned()),
                (None, _) if check.port.is_some() => {
                    Some(format!("no answer to {ROUNDS} UDP datagrams"))
                }
                (None, TestCheck::FullSize) => {
                    let bytes = check.data + header;
                    Some(format!("no answer to {ROUNDS} pings of {bytes} bytes"))
                }
                (None, _) => Some(format!("no answer to {ROUNDS} pings")),
            };
            TestResult {
                from: self.name.clone(),
                to: to.clone(),
                check: *kind,
                ipv6: self.me.ip.is_ipv6(),
                rtt_us,
                error,
            }
        });
        self.results = Some(results.collect());
    }
}

#[cfg(test)]
mod tests;
