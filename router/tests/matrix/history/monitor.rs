//! Traffic between all running pods. Heartbeats run throughout, and a round tries each kind of
//! packet once. A datagram starts with its round, kind, sender and receiver, and is echoed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use hostnet::netns::NetNs;
use hostnet::packet::PacketSocket;
use lab::probe::{neighbours, port};
use lab::world::Pod;
use nix::sys::socket::{setsockopt, sockopt};

use super::seams::{JAILED, TRUSTED};
use super::story::Finding;
use super::{History, OUTSIDE, lock};
use crate::cluster::{Cluster, THIRD, address};
use crate::probe::{Ends, MARK, capture, carries};
use crate::values::Carrier;

pub(super) const SEND_INTERVAL: Duration = Duration::from_millis(250);
pub(super) const RECEIVE_INTERVAL: Duration = Duration::from_millis(25);
/// 5 s. Unlike a clock, a count stands still while the test gets no CPU.
const MAX_MISSED_HEARTBEATS: u32 = 20;
/// 1 s.
const REPLY_POLLS: u32 = 40;
/// In a plaintext frame, [`MARK`] ends within this many bytes.
const SNAP_LENGTH: usize = 256;
const TCP_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const PORT: u16 = 7000;
/// The same in all pods, so that the pod with a reused address continues its predecessor's flows.
const CLIENT_PORT: u16 = 7001;
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 7, 7, 7);
/// Bytes of a small datagram, and of one that needs fragments.
pub(super) const SMALL: usize = 100;
const LARGE: usize = 3000;
/// The round of all heartbeats.
const HEARTBEAT: u32 = 0;

/// A pod with dual-stack sockets. They stay open, so that events hit established flows.
pub(super) struct Endpoint {
    pub(super) pod: Pod,
    pub(super) mtu: usize,
    client: UdpSocket,
    server: UdpSocket,
}

pub(super) struct Monitor {
    round: AtomicU32,
    /// Arrivals in this round, by label.
    arrivals: Mutex<BTreeMap<String, u32>>,
    /// Heartbeats since the last echo, by label.
    missed: Mutex<BTreeMap<String, u32>>,
    /// From then on, datagrams contain [`MARK`], and the switch must not see it.
    encrypted_from: Mutex<Option<Instant>>,
    captures: Mutex<Vec<PacketSocket>>,
}

/// The labels of a round's failed probes.
pub(super) struct Round {
    pub(super) lost: BTreeSet<String>,
    pub(super) doubled: BTreeSet<String>,
}

struct Pair {
    from: Arc<Endpoint>,
    to: Arc<Endpoint>,
    family: usize,
}

impl Endpoint {
    pub(super) fn open(pod: Pod) -> Result<Arc<Self>> {
        let open = |number| -> Result<_> {
            let socket = port::udp(&pod.netns, (Ipv6Addr::UNSPECIFIED, number))?;
            socket.set_nonblocking(true)?;
            setsockopt(&socket, sockopt::RcvBufForce, &(2 << 20))?;
            Ok(socket)
        };
        let (client, server) = (open(CLIENT_PORT)?, open(PORT)?);
        server.join_multicast_v4(&GROUP, &Ipv4Addr::UNSPECIFIED)?;
        let mtu = neighbours::mtu(&pod)?.into();
        Ok(Arc::new(Self {
            pod,
            mtu,
            client,
            server,
        }))
    }

    pub(super) fn node(&self) -> usize {
        usize::from(self.pod.layout.node) - 1
    }

    fn name(&self) -> &str {
        &self.pod.layout.name
    }
}

impl Pair {
    fn label(&self, kind: &str) -> String {
        format!(
            "{kind}{} {} {}",
            [4, 6][self.family],
            self.from.name(),
            self.to.name()
        )
    }

    /// True for one of the two directions between two pods.
    fn is_forward(&self) -> bool {
        self.from.name() < self.to.name()
    }
}

impl Monitor {
    pub(super) fn new(cluster: &Cluster, switch: &NetNs) -> Result<Self> {
        let nodes = cluster
            .world
            .nodes
            .iter()
            .filter(|_| cluster.case.has_password());
        let captures = nodes.map(|node| capture(switch, &node.layout.name));
        Ok(Self {
            round: AtomicU32::new(HEARTBEAT),
            arrivals: Mutex::default(),
            missed: Mutex::default(),
            encrypted_from: Mutex::new(cluster.encrypts.then(Instant::now)),
            captures: Mutex::new(captures.collect::<Result<_>>()?),
        })
    }

    /// Forbids plaintext after a delay. `None` allows it.
    pub(super) fn expect_encryption(&self, delay: Option<Duration>) {
        let mut from = lock(&self.encrypted_from);
        *from = delay.map(|delay| from.unwrap_or_else(|| Instant::now() + delay));
    }

    fn is_encrypted(&self) -> bool {
        lock(&self.encrypted_from).is_some_and(|from| from <= Instant::now())
    }

    fn send_to(&self, from: &Endpoint, to: IpAddr, header: &str, size: usize) {
        let mark = if self.is_encrypted() { MARK } else { &[] };
        let mut payload = [header.as_bytes(), b" ", mark].concat();
        payload.resize(size, 0);
        // A datagram that cannot be sent shows as lost.
        let _ = from.client.send_to(&payload, (to, PORT));
    }

    /// Returns the datagram's label.
    fn send(&self, round: u32, kind: &str, pair: &Pair, size: usize) -> String {
        let (label, to) = (pair.label(kind), address(&pair.to.pod, pair.family));
        self.send_to(&pair.from, to, &format!("{round} {label}"), size);
        label
    }

    pub(super) fn send_outside(&self, from: &Endpoint, to: IpAddr) {
        let mut payload = format!("{HEARTBEAT} heartbeat {} outside ", from.name()).into_bytes();
        payload.resize(SMALL, 0);
        // A closed pod cannot send.
        let _ = from.client.send_to(&payload, (to, PORT));
    }

    fn record(&self, round: &str, label: String) {
        if round.parse() == Ok(HEARTBEAT) {
            lock(&self.missed).insert(label, 0);
        } else if round.parse() == Ok(self.round.load(Relaxed)) {
            *lock(&self.arrivals).entry(label).or_default() += 1;
        }
    }
}

impl History {
    fn pairs(&self) -> Vec<Pair> {
        let (pods, mut pairs) = (self.running_pods(), Vec::new());
        for from in &pods {
            for to in pods.iter().filter(|to| to.name() != from.name()) {
                let families = 0..=usize::from(self.case.settings.dual);
                pairs.extend(families.map(|family| Pair {
                    from: Arc::clone(from),
                    to: Arc::clone(to),
                    family,
                }));
            }
        }
        pairs
    }

    pub(super) fn is_jailed(&self, name: &str) -> bool {
        self.seams.is_some() && name.ends_with(&format!("-pod{JAILED}"))
    }

    fn is_isolated(&self, end: &Endpoint) -> bool {
        self.case.settings.guarded && end.name() == "node3-pod1" || self.is_jailed(end.name())
    }

    fn is_denied(&self, from: &str, to: &Endpoint) -> bool {
        let trusted = &TRUSTED[..=usize::from(self.seams.is_some())];
        let is_stranger = self.is_isolated(to) && !trusted.contains(&from);
        is_stranger || self.is_jailed(from) || self.is_jailed(to.name())
    }

    pub(super) fn send_denied(&self) {
        for pair in self.pairs() {
            if self.is_denied(pair.from.name(), &pair.to) {
                self.monitor.send(HEARTBEAT, "denied", &pair, SMALL);
            }
        }
    }

    pub(super) fn send_heartbeats(&self) {
        let is_disturbed = |node: usize| self.machines[node].is_disturbed.load(Relaxed);
        let lacks_relay = self.case.path.carrier == Carrier::Relay && is_disturbed(THIRD);
        let mut watched = BTreeSet::new();
        for pair in self.pairs() {
            if pair.is_forward() || self.is_isolated(&pair.to) {
                let label = self.monitor.send(HEARTBEAT, "heartbeat", &pair, SMALL);
                if !(lacks_relay || is_disturbed(pair.from.node()) || is_disturbed(pair.to.node()))
                {
                    watched.insert(label);
                }
            }
        }
        let mut missed = lock(&self.monitor.missed);
        missed.retain(|label, _| watched.contains(label));
        for (label, count) in missed.iter_mut() {
            *count += 1;
            if *count == MAX_MISSED_HEARTBEATS {
                self.story.report(Finding::Bystander, label);
            }
        }
    }

    /// Empties all sockets.
    pub(super) fn receive(&self) {
        let mut buffer = [0; LARGE];
        for end in self.running_pods() {
            while let Ok((len, source)) = end.server.recv_from(&mut buffer) {
                let [round, kind, from, to] = header(&buffer);
                if self.is_denied(from, &end) {
                    let datagram = format!("{kind} {from} {to} from {source}");
                    self.story.report(Finding::Denied, &datagram);
                } else if to == "group" {
                    self.monitor
                        .record(round, format!("{kind} {from} {}", end.name()));
                } else if to == end.name() {
                    let _ = end.server.send_to(&buffer[..len], source);
                }
            }
            while end.client.recv(&mut buffer).is_ok() {
                let [round, label @ ..] = header(&buffer);
                self.monitor.record(round, label.join(" "));
            }
        }
    }

    pub(super) fn check_captures(&self) {
        for capture in lock(&self.monitor.captures).iter_mut() {
            // Reading fails once when the port goes down.
            while let Ok(Some(packet)) = capture.recv(Duration::ZERO) {
                let start = &packet.bytes[..packet.bytes.len().min(SNAP_LENGTH)];
                if self.monitor.is_encrypted() && start.windows(MARK.len()).any(|one| one == MARK) {
                    self.story
                        .report(Finding::Plaintext, &start.escape_ascii().to_string());
                }
            }
        }
    }

    /// Returns the labels that do not arrive. It polls by itself, so a starved thread is no loss.
    fn wait_for(&self, mut labels: BTreeSet<String>) -> BTreeSet<String> {
        for _ in 0..REPLY_POLLS {
            sleep(RECEIVE_INTERVAL);
            self.receive();
            labels.retain(|label| !lock(&self.monitor.arrivals).contains_key(label));
            if labels.is_empty() {
                break;
            }
        }
        labels
    }

    /// Stops after the first stage that loses packets. The first stage uses one direction, because
    /// the other would repair stale neighbour entries. TCP is last, because weft reports its failures.
    pub(super) fn round(&self) -> Result<Round> {
        let monitor = &self.monitor;
        let round = monitor.round.fetch_add(1, Relaxed) + 1;
        lock(&monitor.arrivals).clear();
        let mut pairs = self.pairs();
        pairs.retain(|pair| !self.is_denied(pair.from.name(), &pair.to));
        let forward = pairs.iter().filter(|pair| pair.is_forward());
        let mut lost = self.wait_for(
            forward
                .map(|pair| monitor.send(round, "small", pair, SMALL))
                .collect(),
        );
        if lost.is_empty() {
            let mut sent = self.send_multicast(round);
            for pair in &pairs {
                let full = pair.from.mtu.min(pair.to.mtu) - [20 + 8, 40 + 8][pair.family];
                sent.insert(match pair.is_forward() {
                    true => monitor.send(round, "fragments", pair, LARGE),
                    false => monitor.send(round, "full", pair, full),
                });
            }
            lost = self.wait_for(sent);
        }
        if lost.is_empty() {
            lost.extend(self.first_failed_connection(&pairs)?);
        }
        let arrivals = lock(&monitor.arrivals);
        let doubled = arrivals.iter().filter(|(_, count)| **count > 1);
        Ok(Round {
            lost,
            doubled: doubled.map(|(label, _)| label.clone()).collect(),
        })
    }

    /// Returns the labels to expect. Isolated pods get no multicast.
    fn send_multicast(&self, round: u32) -> BTreeSet<String> {
        let (mut pods, mut labels) = (self.running_pods(), BTreeSet::new());
        pods.retain(|end| !self.is_isolated(end));
        for from in &pods {
            let label = format!("multicast {}", from.name());
            self.monitor
                .send_to(from, GROUP.into(), &format!("{round} {label} group"), SMALL);
            labels.extend(pods.iter().map(|to| format!("{label} {}", to.name())));
        }
        labels
    }

    /// Connects pods to each other and to the outside, and nodes to pods.
    fn first_failed_connection(&self, pairs: &[Pair]) -> Result<Option<String>> {
        for pair in pairs.iter().filter(|pair| pair.is_forward()) {
            if !connects(Ends::of(&pair.from.pod, &pair.to.pod, pair.family))? {
                return Ok(Some(pair.label("tcp")));
            }
        }
        let mut pods = self.running_pods();
        pods.retain(|end| !self.is_jailed(end.name()));
        for end in pods {
            let ends = Ends::of(&end.pod, &end.pod, 0);
            if !connects(ends.with_receiver(&self.switch, OUTSIDE.parse()?))? {
                return Ok(Some(format!("tcp4 {} outside", end.name())));
            }
            for machine in self.machines.iter().filter(|_| !self.is_isolated(&end)) {
                let from = &machine.netns()?;
                if !connects(Ends { from, ..ends })? {
                    return Ok(Some(format!("tcp4 {} {}", machine.layout.name, end.name())));
                }
            }
        }
        Ok(None)
    }
}

pub(super) fn header(datagram: &[u8]) -> [&str; 4] {
    let mut words = str::from_utf8(&datagram[..SMALL])
        .unwrap_or_default()
        .split(' ');
    std::array::from_fn(|_| words.next().unwrap_or_default())
}

fn connects(ends: Ends<'_>) -> Result<bool> {
    let Some([near, far]) = ends.tcp(TCP_TIMEOUT)? else {
        return Ok(false);
    };
    near.set_read_timeout(Some(TCP_TIMEOUT))?;
    far.set_read_timeout(Some(TCP_TIMEOUT))?;
    Ok(carries(&near, &far, &[7; 2 * LARGE]) && carries(&far, &near, &[7; 2 * LARGE]))
}
