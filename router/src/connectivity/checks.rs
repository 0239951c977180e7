//! Checks that an endpoint makes at the same time. Each repeats its packet until any copy is
//! answered, or its [`patience`](super::patience) ends.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use control::{TestCheck, TestResult};
use node::kernel_path::offer::{TRANSPORT_HEADER, ip_header};
use wire::{Mac, PeerName};

use super::packet::{Packet, Segment, Station, Transport, request};
use super::patience::{TRIES, pause};
use crate::rules::DNS_PORT;

/// After the bridge has answered a broadcast, it is asked directly for this time. A broadcast costs
/// each pod of the node some work.
const DIRECTLY: Duration = Duration::from_secs(15);
/// Longer round trips are not measured again.
const SAMPLED: Duration = Duration::from_millis(500);

/// Data of a small ping, as ping(8) sends it.
const PING_DATA: usize = 56;
/// Data of a DNS message over UDP without EDNS (RFC 1035 §2.3.4).
const DNS_DATA: usize = 512;
/// UDP port where endpoints return what they get (RFC 862). Firewalls and VPN clients often
/// redirect DNS, so their node checks them on this port.
pub const ECHO_PORT: u16 = 7;
/// The data with which a node checks an endpoint or a host.
pub const NODE_CHECK: &[u8] = b"weft";
/// UDP port at which hosts answer "port unreachable". traceroute(8) uses it for the same reason.
pub const CLOSED_PORT: u16 = 33_434;

/// Begins the answer to [`TestCheck::Dns`], before the source address that has arrived.
const SOURCE_TAG: &[u8] = b"source";

/// The data of the answer, if this is a packet of [`TestCheck::Dns`].
pub(super) fn source_report(request: &Packet<'_>) -> Option<Vec<u8>> {
    let source = match request.from.ip {
        IpAddr::V4(v4) => v4.to_ipv6_mapped(),
        IpAddr::V6(v6) => v6,
    };
    let is_check = matches!(
        request.transport,
        Transport::Udp {
            destination: DNS_PORT,
            ..
        }
    );
    (is_check && request.data.len() == DNS_DATA).then(|| {
        let mut data = [SOURCE_TAG, &source.octets()].concat();
        data.resize(DNS_DATA, 0);
        data
    })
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
    /// The MTU of the receiver. A full-size packet has this size or the sender's MTU.
    pub mtu: u16,
    /// The expected round trip.
    pub rtt: Duration,
    /// Further packets after the first answer, one after the other. The fastest has waited least
    /// for the routers, which send and answer it.
    pub samples: u8,
}

impl Probe {
    /// A check of a neighbour that answers at once.
    pub fn new(to: &PeerName, check: TestCheck, address: IpAddr) -> Self {
        Self {
            to: to.clone(),
            check,
            address,
            via: address,
            mac: None,
            tcp: check == TestCheck::Tcp,
            mtu: u16::MAX,
            rtt: Duration::ZERO,
            samples: 0,
        }
    }
}

/// The end of a check.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The round trip or the error.
    pub result: TestResult,
    /// Packets that were lost before the one that was answered.
    pub lost: usize,
}

impl Outcome {
    /// Whether there was an answer.
    pub const fn passed(&self) -> bool {
        self.result.error.is_none()
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Checks {
    me: Station,
    name: PeerName,
    identifier: u16,
    pub(super) first_port: u16,
    checks: Vec<Check>,
    neighbours: BTreeMap<IpAddr, Neighbour>,
    /// This node's bridge, and until when it is asked [`DIRECTLY`].
    bridge: Option<(Station, Duration)>,
    is_running: bool,
    pub(super) frames: VecDeque<Vec<u8>>,
    /// The frames of [`TestCheck::Tcp`].
    pub(super) offloaded: VecDeque<Vec<u8>>,
    pub(super) outcomes: Option<Vec<Outcome>>,
}

#[derive(Debug)]
struct Check {
    probe: Probe,
    /// The UDP or TCP port; `None` for a ping.
    port: Option<u16>,
    /// Bytes of data in the packet.
    data: usize,
    tries: Tries,
    /// The first try that was answered, and the shortest round trip.
    answer: Option<(usize, Duration)>,
    /// The text of an ICMP error.
    refused: Option<String>,
    /// The source address that has arrived instead of the endpoint's.
    translated: Option<IpAddr>,
}

#[derive(Debug)]
struct Neighbour {
    mac: Option<Mac>,
    tries: Tries,
    /// The time of the oldest request without an answer.
    asked: Duration,
}

/// The copies of one packet.
#[derive(Debug)]
struct Tries {
    sent: Vec<Duration>,
    /// The expected round trip.
    rtt: Duration,
    is_over: bool,
    /// Whether the next copy need not wait.
    is_due: bool,
}

impl Tries {
    const fn new(rtt: Duration) -> Self {
        Self {
            sent: Vec::new(),
            rtt,
            is_over: false,
            is_due: false,
        }
    }

    /// The end of the current wait.
    fn due(&self) -> Option<Duration> {
        let last = self.sent.last().filter(|_| !self.is_over)?;
        Some(*last + pause(self.sent.len(), self.rtt))
    }

    /// The number of the copy to send now, if any.
    fn take(&mut self, now: Duration) -> Option<usize> {
        let is_due = std::mem::take(&mut self.is_due);
        if self.is_over || !is_due && self.due().is_some_and(|due| now < due) {
            return None;
        }
        let number = self.sent.len();
        self.is_over = number == usize::from(TRIES);
        if self.is_over {
            return None;
        }
        self.sent.push(now);
        Some(number)
    }

    fn expect(&mut self, rtt: Duration) {
        self.rtt = self.rtt.max(rtt);
    }
}

impl Check {
    fn new(probe: Probe, own_mtu: u16) -> Self {
        let header = ip_header(probe.address) + TRANSPORT_HEADER;
        Self {
            port: match probe.check {
                TestCheck::Dns => Some(DNS_PORT),
                TestCheck::Node => None,
                _ if probe.via != probe.address => Some(CLOSED_PORT),
                _ if probe.tcp => Some(ECHO_PORT),
                _ => None,
            },
            data: match probe.check {
                _ if probe.tcp => 0,
                TestCheck::Dns => DNS_DATA,
                TestCheck::FullSize => usize::from(own_mtu.min(probe.mtu)).saturating_sub(header),
                _ => PING_DATA,
            },
            tries: Tries::new(probe.rtt),
            probe,
            answer: None,
            refused: None,
            translated: None,
        }
    }

    /// Records the answer to a try. Returns the round trip if the check has waited for it.
    fn answered(&mut self, number: usize, now: Duration) -> Option<Duration> {
        let waits = self.answer.is_none() || !self.tries.is_over;
        let rtt = now.saturating_sub(*self.tries.sent.get(number).filter(|_| waits)?);
        let (first, shortest) = self.answer.unwrap_or((number, rtt));
        self.answer = Some((first, shortest.min(rtt)));
        self.tries.is_due = self.probe.samples > 0 && rtt < SAMPLED;
        self.tries.is_over = !self.tries.is_due;
        self.probe.samples = self.probe.samples.saturating_sub(1);
        Some(rtt)
    }

    /// The round trip, unless the check has failed.
    fn passed(&self) -> Option<Duration> {
        Some(self.answer.filter(|_| self.translated.is_none())?.1)
    }

    fn error(&self) -> String {
        if let Some(source) = self.translated {
            return format!(
                "NAT changes the source address to {source}, so policies cannot identify clients: \
                 look for masquerading in nft list ruleset and iptables-legacy-save"
            );
        }
        let via = self.probe.via;
        match (&self.refused, self.probe.check) {
            _ if self.tries.sent.is_empty() && via.is_ipv4() => {
                format!("no answer to ARP for {via}")
            }
            _ if self.tries.sent.is_empty() => format!("no neighbour has {via}"),
            (Some(refused), _) => refused.clone(),
            (None, _) if self.probe.tcp => format!("no answer to {TRIES} TCP segments"),
            (None, _) if self.port.is_some() => format!("no answer to {TRIES} UDP datagrams"),
            (None, TestCheck::FullSize) => {
                let bytes = self.data + ip_header(via) + TRANSPORT_HEADER;
                format!("no answer to {TRIES} pings of {bytes} bytes")
            }
            (None, _) => format!("no answer to {TRIES} pings"),
        }
    }
}

impl Checks {
    /// Its pings have this identifier, and its source ports begin at `first_port`.
    pub(super) const fn new(me: Station, name: PeerName, identifier: u16, first_port: u16) -> Self {
        Self {
            me,
            name,
            identifier,
            first_port,
            checks: Vec::new(),
            neighbours: BTreeMap::new(),
            bridge: None,
            is_running: false,
            frames: VecDeque::new(),
            offloaded: VecDeque::new(),
            outcomes: None,
        }
    }

    /// Starts these checks instead of the last ones.
    pub(super) fn start(&mut self, mut probes: Vec<Probe>, own_mtu: u16, now: Duration) {
        let v4 = self.me.ip.is_ipv4();
        probes.retain(|probe| probe.address.is_ipv4() == v4 && probe.via.is_ipv4() == v4);
        self.checks.clear();
        self.neighbours.clear();
        for probe in probes {
            let (mac, tries) = (probe.mac, Tries::new(probe.rtt));
            self.neighbours.entry(probe.via).or_insert(Neighbour {
                mac,
                tries,
                asked: now,
            });
            self.checks.push(Check::new(probe, own_mtu));
        }
        self.is_running = true;
        self.handle_timeout(now);
    }

    /// Starts these checks with the knowledge of earlier ones.
    pub(super) fn start_after(
        &mut self,
        earlier: &Self,
        probes: Vec<Probe>,
        own_mtu: u16,
        now: Duration,
    ) {
        self.bridge = earlier.bridge;
        self.start(probes, own_mtu, now);
        for check in &earlier.checks {
            if let Some((_, rtt)) = check.answer {
                self.expect(&check.probe.to, rtt);
            }
        }
        // The next answer may be a late one to those requests.
        for (ip, old) in earlier
            .neighbours
            .iter()
            .filter(|(_, old)| old.mac.is_none())
        {
            if let Some(neighbour) = self.neighbours.get_mut(ip) {
                neighbour.asked = old.asked;
            }
        }
    }

    /// Waits for at least this round trip in the checks of a node.
    pub(super) fn expect(&mut self, node: &PeerName, rtt: Duration) {
        for check in self
            .checks
            .iter_mut()
            .filter(|check| check.probe.to == *node)
        {
            check.tries.expect(rtt);
            if let Some(neighbour) = self.neighbours.get_mut(&check.probe.address) {
                neighbour.tries.expect(rtt);
            }
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        let requests = self.neighbours.values().map(|neighbour| &neighbour.tries);
        let packets = self.checks.iter().map(|check| &check.tries);
        requests.chain(packets).filter_map(Tries::due).min()
    }

    pub(super) fn handle_timeout(&mut self, now: Duration) {
        if !self.is_running {
            return;
        }
        for (ip, neighbour) in &mut self.neighbours {
            if neighbour.mac.is_none()
                && let Some(number) = neighbour.tries.take(now)
            {
                self.bridge
                    .take_if(|(bridge, end)| bridge.ip == *ip && (number > 0 || now >= *end));
                let mut question = request(self.me, *ip);
                if let Some((bridge, _)) = self.bridge.filter(|(bridge, _)| bridge.ip == *ip) {
                    question.splice(..bridge.mac.0.len(), bridge.mac.0);
                }
                self.frames.push_back(question);
            }
        }
        for number in 0..self.checks.len() {
            self.send(number, now);
        }
        self.finish_if_decided();
    }

    /// Sends the packet of a check, if it is due and its neighbour is known.
    fn send(&mut self, number: usize, now: Duration) {
        let check = &mut self.checks[number];
        let Some(mac) = self
            .neighbours
            .get(&check.probe.via)
            .and_then(|via| via.mac)
        else {
            return;
        };
        let token = |copy| u16::try_from(number * usize::from(TRIES) + copy).ok();
        let Some(token) = check.tries.take(now).and_then(token) else {
            return;
        };
        let source = self.first_port.saturating_add(token);
        let transport = match check.port {
            Some(destination) if check.probe.tcp => Transport::Tcp {
                source,
                destination,
                sequence: 0,
                segment: Segment::Open,
            },
            Some(destination) => Transport::Udp {
                source,
                destination,
            },
            None => Transport::Echo {
                reply: false,
                identifier: self.identifier,
                sequence: token,
            },
        };
        let data: Vec<u8> = (0..=u8::MAX).cycle().take(check.data).collect();
        let ip = check.probe.address;
        let packet = Packet {
            from: self.me,
            to: Station { mac, ip },
            transport,
            data: &data,
        };
        match check.probe.check {
            TestCheck::Tcp => self.offloaded.push_back(packet.frame()),
            _ => self.frames.push_back(packet.frame()),
        }
    }

    /// Records a neighbour's MAC address, and sends the packets that have waited for it.
    pub(super) fn found(&mut self, station: Station, now: Duration) {
        let neighbour = self.neighbours.get_mut(&station.ip);
        let Some(neighbour) = neighbour.filter(|it| self.is_running && it.mac.is_none()) else {
            return;
        };
        (neighbour.mac, neighbour.tries.is_over) = (Some(station.mac), true);
        // An answer does not tell its request, so the round trip is at most this.
        let rtt = now.saturating_sub(neighbour.asked);
        for number in 0..self.checks.len() {
            let Check { probe, tries, .. } = &mut self.checks[number];
            if probe.via == station.ip {
                if probe.to == self.name {
                    self.bridge.get_or_insert((station, now + DIRECTLY));
                } else if probe.address == station.ip {
                    tries.expect(rtt);
                }
                self.send(number, now);
            }
        }
    }

    /// Fails a check whose answer reports another source address than the endpoint's.
    pub(super) fn compare_source(&mut self, answer: &Packet<'_>) {
        let reported = answer
            .data
            .strip_prefix(SOURCE_TAG)
            .and_then(<[u8]>::first_chunk::<16>);
        let source = reported.map(|octets| IpAddr::from(*octets).to_canonical());
        if let Some(source) = source.filter(|source| *source != self.me.ip)
            && let Some((check, _)) = self.check_of(answer.transport, true)
            && check.probe.address == answer.from.ip
        {
            check.translated = Some(source);
        }
    }

    /// Records the answer to a check, however late. Returns the node and the round trip.
    pub(super) fn answered(
        &mut self,
        packet: &Packet<'_>,
        now: Duration,
    ) -> Option<(PeerName, Duration)> {
        let (check, number) = self.check_of(packet.transport, true)?;
        if check.probe.address != packet.from.ip || check.data != packet.data.len() {
            return None;
        }
        let (rtt, node) = (check.answered(number, now)?, check.probe.to.clone());
        self.expect(&node, rtt);
        if let Some(sampling) = self.checks.iter().position(|check| check.tries.is_due) {
            self.send(sampling, now);
        }
        self.finish_if_decided();
        Some((node, rtt))
    }

    /// Records an ICMP error. From the checked host itself it is the answer of a closed port.
    pub(super) fn refused(
        &mut self,
        by: IpAddr,
        transport: Transport,
        mtu: Option<u16>,
        now: Duration,
    ) {
        let Some((check, number)) = self.check_of(transport, false) else {
            return;
        };
        if check.port == Some(CLOSED_PORT) && check.probe.address == by {
            check.answered(number, now);
            return self.finish_if_decided();
        }
        // The packet keeps its size: a pod behind a Service's NAT may never get this error.
        check.refused = Some(match mtu {
            Some(mtu) => format!("too big for the link, whose MTU is {mtu}"),
            None => "answered with the ICMP error \"unreachable\"".to_owned(),
        });
    }

    /// Finds the check and the try of a packet or its answer.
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
        let check = self.checks.get_mut(usize::from(token / TRIES))?;
        let is_tcp = matches!(transport, Transport::Tcp { .. });
        (check.port == port && check.probe.tcp == is_tcp)
            .then_some((check, usize::from(token % TRIES)))
    }

    fn finish_if_decided(&mut self) {
        if !self.is_running || self.poll_timeout().is_some() {
            return;
        }
        self.is_running = false;
        let micros = |rtt: Duration| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX).max(1);
        let outcomes = self.checks.iter().map(|check| Outcome {
            result: TestResult {
                from: self.name.clone(),
                to: check.probe.to.clone(),
                check: check.probe.check,
                ipv6: self.me.ip.is_ipv6(),
                rtt_us: check.passed().map(micros),
                error: check.passed().is_none().then(|| check.error()),
                missed: match (check.probe.check, check.passed()) {
                    (TestCheck::Node, None) => vec![check.probe.address],
                    _ => Vec::new(),
                },
            },
            lost: check.answer.map_or(0, |(number, _)| number),
        });
        self.outcomes = Some(outcomes.collect());
    }
}
