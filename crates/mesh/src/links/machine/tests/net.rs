//! Simulated nodes and their data paths.

mod underlay;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use wire::{Encapsulation, Link, PeerId, Protection, ethernet, sleeve};

use super::super::Links;
use crate::links::Reach;
use crate::links::change::LinkChange;
use crate::links::config::LinkConfig;
use crate::links::facts::{Activity, PeerFacts, PeerUpdate};
use crate::links::input::{Arrived, LinkInput, SendError};
use crate::links::output::{LinkOutput, ProbeToSend};
use crate::rng::SplitMix64;
use crate::timers::Timers;

/// How long a node's entry takes to reach the others.
const GOSSIP: Duration = Duration::from_millis(50);
/// Interval between frames of a flow.
const FLOW: Duration = Duration::from_millis(50);
/// Interval between traffic reports.
const REPORT: Duration = Duration::from_secs(1);
/// How long a NAT keeps an unused mapping.
const MAPPING: Duration = Duration::from_secs(30);

/// What happens to datagrams from one node to another.
#[derive(Debug, Clone)]
pub(super) struct Rule {
    pub(super) vxlan: bool,
    pub(super) sleeve: bool,
    /// Whether probes pass, and not only frames.
    pub(super) probes: bool,
    /// Loss in per mille.
    pub(super) lost: u64,
    pub(super) delay: Duration,
    /// Random additional delay, which reorders datagrams.
    pub(super) jitter: Duration,
    /// Larger IP packets are dropped.
    pub(super) mtu: u16,
    /// Whether the sender's kernel has no route.
    pub(super) unroutable: bool,
}

impl Default for Rule {
    fn default() -> Self {
        Self {
            vxlan: true,
            sleeve: true,
            probes: true,
            lost: 0,
            delay: Duration::from_micros(500),
            jitter: Duration::ZERO,
            mtu: 1500,
            unroutable: false,
        }
    }
}

/// Translates the addresses and ports of the node behind it.
#[derive(Debug, Default)]
pub(super) struct Nat {
    outside: Option<IpAddr>,
    /// By inner port: the outer port, and the destinations that it is open to.
    mappings: BTreeMap<u16, Mapping>,
    next: u16,
}

#[derive(Debug, Default)]
struct Mapping {
    port: u16,
    open: BTreeMap<SocketAddr, Duration>,
}

pub(super) struct Node {
    pub(super) id: PeerId,
    pub(super) links: Links,
    pub(super) facts: PeerFacts,
    ip: IpAddr,
    /// Additional addresses on other networks.
    others: Vec<IpAddr>,
    nat: Nat,
    running: bool,
    /// Datagrams that arrived while it was stopped.
    waiting: Vec<Datagram>,
    /// Links as reported to the data path.
    pub(super) table: BTreeMap<PeerId, Reported>,
    /// Source addresses from which VXLAN of each peer is accepted.
    pub(super) sources: BTreeMap<PeerId, Vec<IpAddr>>,
    pub(super) changes: Vec<(Duration, LinkChange)>,
    /// Requests and answers sent, by second.
    pub(super) probes: BTreeMap<u64, u64>,
    pub(super) probe_bytes: u64,
    crossed: BTreeMap<PeerId, (u64, u64)>,
}

/// The link to a peer, its number of hops, and why no better path is used.
type Reported = (Link, u8, Option<String>);

#[derive(Debug, Clone)]
struct Datagram {
    encapsulation: Encapsulation,
    from: SocketAddr,
    to: SocketAddr,
    source: PeerId,
    destination: PeerId,
    hop_limit: u8,
    body: Body,
}

#[derive(Debug, Clone)]
enum Body {
    Probe(Vec<u8>),
    /// A frame of a flow: its number, the inner packet's length, and whether to echo it.
    Frame(u64, u16, bool),
}

enum Event {
    Datagram(usize, Datagram),
    News(usize, PeerId, Arc<PeerFacts>),
    Flow(usize, usize),
    Report(usize),
}

pub(super) struct Net {
    pub(super) now: Duration,
    pub(super) nodes: Vec<Node>,
    rng: SplitMix64,
    events: BTreeMap<(Duration, u64), Event>,
    sequence: u64,
    /// The timeouts of the nodes that run.
    timers: Timers<usize>,
    /// So many nodes know all others. The rest knows only these.
    pub(super) hubs: usize,
    rules: BTreeMap<(usize, usize), Rule>,
    default_rule: Rule,
    /// Addresses of broken interfaces.
    pub(super) broken: BTreeSet<IpAddr>,
    /// An address that all nodes publish, and the node that it leads to.
    pub(super) shared: Option<(IpAddr, usize)>,
    flows: BTreeSet<(usize, usize)>,
    next_frame: u64,
    /// Frames in flight or lost, and when they were sent.
    pub(super) pending: BTreeMap<u64, Duration>,
    /// How often each frame arrived.
    arrivals: BTreeMap<u64, u32>,
    /// How often each frame was relayed.
    hops: BTreeMap<u64, u32>,
    pub(super) relayed: u64,
    /// Largest packet that a flow sends, if it fits the path.
    pub(super) flow_size: u16,
    /// Number of unencrypted datagrams that nodes with a password sent, and descriptions of those
    /// that one side did not trust.
    pub(super) plain: u64,
    pub(super) exposed: Vec<String>,
}

/// The index of a node.
fn number(id: PeerId) -> usize {
    usize::try_from(u64::from_be_bytes(id.0) - 1).unwrap()
}

impl Node {
    /// The node's address as peers observe it.
    pub(super) fn seen_at(&self) -> IpAddr {
        self.nat.outside.unwrap_or(self.ip)
    }
}

impl Net {
    /// Creates nodes that know each other.
    pub(super) fn new(count: usize, seed: u64) -> Self {
        Self::with(count, seed, |_, _| {})
    }

    pub(super) fn with(
        count: usize,
        seed: u64,
        mut configure: impl FnMut(usize, &mut LinkConfig),
    ) -> Self {
        let mut net = Self {
            now: Duration::from_secs(1000),
            nodes: Vec::new(),
            rng: SplitMix64::new(seed),
            events: BTreeMap::new(),
            sequence: 0,
            timers: Timers::default(),
            hubs: count,
            rules: BTreeMap::new(),
            default_rule: Rule::default(),
            broken: BTreeSet::new(),
            shared: None,
            flows: BTreeSet::new(),
            next_frame: 0,
            pending: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            hops: BTreeMap::new(),
            relayed: 0,
            flow_size: 1400,
            plain: 0,
            exposed: Vec::new(),
        };
        for number in 0..count {
            let id = PeerId(u64::try_from(number + 1).unwrap().to_be_bytes());
            let [.., high, low] = (number + 1).to_be_bytes();
            let ip = IpAddr::from([10, 0, high, low]);
            let mut config = LinkConfig::new(id, 7, seed ^ u64::from(low));
            config.addresses = vec![ip];
            configure(number, &mut config);
            let facts = PeerFacts {
                name: format!("n{}", number + 1).parse().unwrap(),
                public_key: [0; 32],
                run: config.run,
                addresses: vec![ip],
                interfaces: Vec::new(),
                vxlan_port: 6784,
                sleeve_port: 6783,
                sleeve_seen: None,
                mtu: config.mtu,
                reach: Reach::default(),
                is_behind: false,
                is_metered: false,
            };
            net.nodes.push(Node {
                id,
                links: Links::new(config),
                facts,
                ip,
                others: Vec::new(),
                nat: Nat::default(),
                running: true,
                waiting: Vec::new(),
                table: BTreeMap::new(),
                sources: BTreeMap::new(),
                changes: Vec::new(),
                probes: BTreeMap::new(),
                probe_bytes: 0,
                crossed: BTreeMap::new(),
            });
            let at = net.now + REPORT;
            net.at(at, Event::Report(number));
        }
        net
    }

    /// Gives each node an address on `count` more networks.
    pub(super) fn further_networks(&mut self, count: u8) {
        for number in 0..self.nodes.len() {
            let node = &mut self.nodes[number];
            let [.., high, low] = (number + 1).to_be_bytes();
            let others = (1..=count).map(|network| IpAddr::from([10, network, high, low]));
            node.others = others.collect();
            node.facts.addresses.extend(&node.others);
            node.facts.interfaces = node.facts.addresses.clone();
            let own = node.facts.addresses.clone();
            self.input(number, LinkInput::Addresses(own));
        }
    }

    /// Removes a node's addresses on all networks but the first.
    pub(super) fn only_first_network(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        node.others.clear();
        node.facts.addresses.truncate(1);
        node.facts.interfaces.truncate(1);
    }

    /// The nodes that one knows.
    pub(super) fn peers_of(&self, node: usize) -> impl Iterator<Item = usize> + use<> {
        let known = if node < self.hubs {
            self.nodes.len()
        } else {
            self.hubs
        };
        (0..known).filter(move |other| *other != node)
    }

    /// Gives each node a public address after its private one.
    pub(super) fn public_network(&mut self) {
        for (node, number) in self.nodes.iter_mut().zip(1..) {
            node.others = vec![[198, 51, 100, number].into()];
            node.facts.addresses.extend(&node.others);
            node.facts.interfaces.clone_from(&node.facts.addresses);
            node.links
                .config
                .addresses
                .clone_from(&node.facts.addresses);
        }
    }

    /// Replaces a router by one that has its links, but no mesh.
    pub(super) fn hand_over(&mut self, node: usize) {
        let mut config = self.nodes[node].links.config.clone();
        config.run += 1;
        let mut links = Links::new(config);
        for (id, (link, ..)) in std::mem::take(&mut self.nodes[node].table) {
            let stored = PeerFacts {
                sleeve_seen: None,
                ..self.nodes[number(id)].facts.clone()
            };
            links.inherit(id, stored, Some(&link), self.now);
        }
        (self.nodes[node].links, self.hubs) = (links, 0);
        self.carry_out(node);
    }

    /// Publishes the data of all nodes.
    pub(super) fn join(&mut self) {
        for number in 0..self.nodes.len() {
            self.gossip(number);
        }
    }

    /// Changes the rule for both directions.
    pub(super) fn rule(&mut self, a: usize, b: usize, change: impl Fn(&mut Rule)) {
        self.one_way(a, b, &change);
        self.one_way(b, a, &change);
    }

    pub(super) fn one_way(&mut self, a: usize, b: usize, change: impl Fn(&mut Rule)) {
        let default = self.default_rule.clone();
        change(self.rules.entry((a, b)).or_insert(default));
    }

    pub(super) fn all(&mut self, change: impl Fn(&mut Rule)) {
        change(&mut self.default_rule);
        self.rules.values_mut().for_each(change);
    }

    pub(super) fn cut(&mut self, a: usize, b: usize, cut: bool) {
        self.rule(a, b, |rule| (rule.vxlan, rule.sleeve) = (!cut, !cut));
    }

    /// Blocks or unblocks a path: both directions or one, all or one of the encapsulations.
    pub(super) fn disturb(&mut self, which: u64, a: usize, b: usize) {
        match which {
            0 => self.cut(a, b, true),
            1 => self.cut(a, b, false),
            2 => self.one_way(a, b, |rule| rule.sleeve = !rule.sleeve),
            _ => self.one_way(a, b, |rule| rule.vxlan = !rule.vxlan),
        }
    }

    /// Removes all faults.
    pub(super) fn calm(&mut self) {
        self.rules.clear();
    }

    /// Puts a node behind its own or a shared NAT.
    pub(super) fn behind_nat(&mut self, node: usize, outside: [u8; 4]) {
        let shared = self.nodes.iter().filter(|node| node.nat.outside.is_some());
        let first = 20_000 + 100 * u16::try_from(shared.count()).unwrap();
        let nat = &mut self.nodes[node].nat;
        nat.outside = Some(IpAddr::from(outside));
        nat.next = first;
    }

    /// Puts a node behind a stateful firewall: a NAT that changes neither address nor sleeve port.
    pub(super) fn behind_firewall(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        let mapping = Mapping {
            port: node.facts.sleeve_port,
            open: BTreeMap::new(),
        };
        node.nat = Nat {
            outside: Some(node.ip),
            mappings: BTreeMap::from([(mapping.port, mapping)]),
            next: 20_000,
        };
    }

    /// Gives a node another address and publishes it.
    pub(super) fn renumber(&mut self, node: usize, ip: IpAddr) {
        self.move_silently(node, ip);
        self.nodes[node].facts.addresses = vec![ip];
        self.input(node, LinkInput::Addresses(vec![ip]));
    }

    pub(super) fn move_silently(&mut self, node: usize, ip: IpAddr) {
        self.nodes[node].ip = ip;
    }

    /// Restarts a node with a modified configuration.
    pub(super) fn restart(&mut self, node: usize, configure: impl Fn(&mut LinkConfig)) {
        let old = &mut self.nodes[node];
        let mut config = old.links.config.clone();
        config.run += 1;
        configure(&mut config);
        old.facts.run = config.run;
        old.facts.sleeve_seen = None;
        old.links = Links::new(config);
        old.table.clear();
        for other in self.peers_of(node) {
            let facts = Arc::new(self.nodes[other].facts.clone());
            let id = self.nodes[other].id;
            self.at(self.now + GOSSIP, Event::News(node, id, facts));
        }
        self.gossip(node);
    }

    /// Drops all mappings, as in a restart. New ones get other ports.
    pub(super) fn restart_nat(&mut self, node: usize) {
        self.nodes[node].nat.mappings.clear();
    }

    /// Stops a node like SIGSTOP, or continues it.
    pub(super) fn run_node(&mut self, node: usize, running: bool) {
        self.nodes[node].running = running;
        if running {
            self.input(node, LinkInput::Timeout);
            for datagram in std::mem::take(&mut self.nodes[node].waiting) {
                self.receive(node, datagram);
            }
        }
    }

    pub(super) fn flow(&mut self, a: usize, b: usize) {
        self.flows.insert((a, b));
        self.at(self.now, Event::Flow(a, b));
    }

    pub(super) fn end_flow(&mut self, a: usize, b: usize) {
        self.flows.remove(&(a, b));
    }

    /// The path that frames take, as text.
    pub(super) fn path(&self, a: usize, b: usize) -> String {
        let to = self.nodes[b].id;
        let Some((link, hops, _)) = self.nodes[a].table.get(&to) else {
            let view = self.nodes[a].links.view(to, self.now);
            let state = view.map(|view| (view.state.as_str(), view.reason.unwrap_or_default()));
            return state.map_or_else(
                || "none".into(),
                |(state, reason)| format!("{state}: {reason}"),
            );
        };
        let route = match link.relay {
            None => format!("direct {}", link.endpoint),
            Some(relay) => {
                let mut nodes = self.nodes.iter();
                let relay = nodes.find(|node| node.id == relay).unwrap();
                format!("via {}", relay.facts.name)
            }
        };
        format!("{} {route} {hops} {}", link.encapsulation, link.mtu)
    }

    pub(super) fn reason(&self, a: usize, b: usize) -> Option<String> {
        let (.., reason) = self.nodes[a].table.get(&self.nodes[b].id)?;
        reason.clone()
    }

    pub(super) fn mtu(&self, a: usize, b: usize) -> Option<u16> {
        let (link, ..) = self.nodes[a].table.get(&self.nodes[b].id)?;
        Some(link.mtu)
    }

    /// Whether every node has a path to every other.
    pub(super) fn is_whole(&self) -> bool {
        let all = self.nodes.len() - 1;
        self.nodes.iter().all(|node| node.table.len() == all)
    }

    /// Number of lost frames sent within `since`, without the last 200 ms.
    pub(super) fn lost_since(&self, since: Duration) -> usize {
        let settled = self.now.saturating_sub(Duration::from_millis(200));
        self.pending
            .values()
            .filter(|at| **at >= since && **at < settled)
            .count()
    }

    pub(super) fn input(&mut self, node: usize, input: LinkInput) {
        let now = self.now;
        self.nodes[node].links.handle(input, now);
        self.carry_out(node);
    }

    pub(super) fn update_peer(&mut self, node: usize, update: PeerUpdate) {
        let now = self.now;
        self.nodes[node].links.update_peer(update, now);
        self.carry_out(node);
    }

    fn carry_out(&mut self, node: usize) {
        let now = self.now;
        while let Some(output) = self.nodes[node].links.poll_output() {
            match output {
                LinkOutput::Probe(probe) => self.send_probe(node, probe),
                LinkOutput::Link(change) => {
                    let entry = &mut self.nodes[node];
                    match &change {
                        LinkChange::Up {
                            id,
                            link,
                            hops,
                            reason,
                            ..
                        } => {
                            // I4
                            let address = link.endpoint.ip();
                            let clear = link.encapsulation == Encapsulation::Vxlan;
                            assert!(!clear || link.protection.allows_clear(address), "{link:?}");
                            entry.sources.insert(*id, link.sources.clone());
                            let reported = (
                                link.clone(),
                                *hops,
                                reason.as_ref().map(ToString::to_string),
                            );
                            entry.table.insert(*id, reported);
                        }
                        LinkChange::Down { id, .. } | LinkChange::Left { id, .. } => {
                            entry.table.remove(id);
                        }
                    }
                    entry.changes.push((now, change));
                }
                LinkOutput::Reach(reach) => {
                    self.nodes[node].facts.reach = reach;
                    self.gossip(node);
                }
                LinkOutput::SleeveSeen(seen) => {
                    self.nodes[node].facts.sleeve_seen = seen;
                    self.gossip(node);
                }
            }
        }
        if let Some(at) = self.nodes[node].links.poll_timeout() {
            self.timers.set(node, at);
        }
    }

    /// Lets time pass.
    pub(super) fn run(&mut self, span: Duration) {
        let end = self.now + span;
        self.run_until(end, |_| false);
    }

    /// Runs until a condition holds. Returns how long that took, or None if it took longer than
    /// `span`.
    pub(super) fn until(
        &mut self,
        span: Duration,
        holds: impl Fn(&Self) -> bool,
    ) -> Option<Duration> {
        let start = self.now;
        self.run_until(start + span, &holds);
        holds(self).then(|| self.now - start)
    }

    fn run_until(&mut self, end: Duration, holds: impl Fn(&Self) -> bool) {
        let mut steps = 0_u64;
        while !holds(self) {
            steps += 1;
            assert!(steps < 20_000_000, "endless loop");
            let timer = self.timers.next();
            let event = self.events.first_key_value().map(|(key, _)| key.0);
            match (timer, event) {
                (Some(at), event) if event.is_none_or(|event| at <= event) => {
                    if at > end {
                        break;
                    }
                    self.now = self.now.max(at);
                    let node = self.timers.pop_due(at).unwrap();
                    if self.nodes[node].running {
                        assert!(at + MAPPING > self.now, "a timer is far in the past");
                        self.input(node, LinkInput::Timeout);
                    }
                }
                (_, Some(at)) if at <= end => {
                    self.now = self.now.max(at);
                    let (_, event) = self.events.pop_first().unwrap();
                    self.happen(event);
                }
                _ => break,
            }
        }
        if !holds(self) {
            self.now = end;
        }
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Datagram(node, datagram) => self.receive(node, datagram),
            Event::News(node, id, facts) => {
                if self.nodes[node].running {
                    self.update_peer(node, PeerUpdate::Known { id, facts });
                } else {
                    // Control messages wait in a socket.
                    self.at(self.now + GOSSIP, Event::News(node, id, facts));
                }
            }
            Event::Flow(a, b) => {
                if self.flows.contains(&(a, b)) {
                    self.send_frame(a, b, true);
                    self.at(self.now + FLOW, Event::Flow(a, b));
                }
            }
            Event::Report(node) => {
                let crossed = std::mem::take(&mut self.nodes[node].crossed);
                let heard = crossed.iter().filter(|(_, (_, received))| *received > 0);
                let heard = heard.map(|(id, _)| *id).collect();
                let list = crossed.into_iter().map(|(id, (sent, received))| Activity {
                    id,
                    sent,
                    received,
                });
                if self.nodes[node].running {
                    self.input(node, LinkInput::Activity(list.collect()));
                    self.input(node, LinkInput::Heard(heard));
                }
                self.at(self.now + REPORT, Event::Report(node));
            }
        }
    }

    fn at(&mut self, at: Duration, event: Event) {
        self.sequence += 1;
        self.events.insert((at, self.sequence), event);
    }

    fn gossip(&mut self, node: usize) {
        let facts = Arc::new(self.nodes[node].facts.clone());
        let id = self.nodes[node].id;
        for other in self.peers_of(node) {
            self.at(
                self.now + GOSSIP,
                Event::News(other, id, Arc::clone(&facts)),
            );
        }
    }

    /// Sends one frame of a flow according to the data path's table.
    pub(super) fn send_frame(&mut self, a: usize, b: usize, echo: bool) {
        let number = self.next_frame;
        self.next_frame += 1;
        self.pending.insert(number, self.now);
        let to = self.nodes[b].id;
        let Some((link, ..)) = self.nodes[a]
            .table
            .get(&to)
            .filter(|_| self.nodes[a].running)
            .cloned()
        else {
            return;
        };
        self.nodes[a].crossed.entry(to).or_default().0 += 1;
        let size = link.mtu.min(self.flow_size);
        let datagram = self.datagram(a, to, &link, Body::Frame(number, size, echo));
        self.transmit(a, datagram);
    }

    fn send_probe(&mut self, node: usize, probe: ProbeToSend) {
        let second = self.now.as_secs();
        *self.nodes[node].probes.entry(second).or_default() += 1;
        self.nodes[node].probe_bytes += u64::try_from(probe.frame.len()).unwrap() + 50;
        let link = Link {
            encapsulation: probe.encapsulation,
            ..Link::vxlan(Some(probe.to), probe.endpoint, 0)
        };
        let nonce = probe.nonce;
        let vxlan = probe.encapsulation == Encapsulation::Vxlan;
        if vxlan && !self.may_be_plain(node, probe.to, probe.endpoint.ip()) {
            return;
        }
        let datagram = self.datagram(node, probe.to, &link, Body::Probe(probe.frame));
        if self.packet_len(node, &datagram) > self.nodes[node].links.config.underlay_mtu {
            let mtu = self.nodes[node].links.config.underlay_mtu;
            let error = SendError::TooBig(Some(mtu));
            let id = probe.to;
            return self.input(node, LinkInput::SendFailed { id, nonce, error });
        }
        let rule = self.rules.get(&(node, number(probe.to)));
        if rule.is_some_and(|rule| rule.unroutable) {
            let error = SendError::Other("No route to host".to_owned());
            let id = probe.to;
            return self.input(node, LinkInput::SendFailed { id, nonce, error });
        }
        self.transmit(node, datagram);
    }

    /// Delivers a forged datagram.
    pub(super) fn forge(&mut self, node: usize, from: SocketAddr, frame: Vec<u8>) {
        let arrived = Arrived {
            local: wire::LocalEnd::default(),
            encapsulation: Encapsulation::Sleeve,
            from,
            relayed: false,
            frame,
        };
        self.input(node, LinkInput::Probe(arrived));
    }

    /// I3: no frame arrived twice or was relayed beyond its hop limit.
    pub(super) fn assert_i3(&self) {
        let twice: VecDeque<_> = self
            .arrivals
            .iter()
            .filter(|(_, times)| **times > 1)
            .collect();
        assert!(twice.is_empty(), "arrived twice: {twice:?}");
        let circling = self
            .hops
            .iter()
            .find(|(_, hops)| **hops > u32::from(sleeve::HOP_LIMIT));
        assert!(circling.is_none(), "circulates: {circling:?}");
    }

    /// Changes of a link after `since`, as text.
    pub(super) fn changes(&self, a: usize, b: usize, since: Duration) -> Vec<String> {
        let to = self.nodes[b].id;
        let changes = self.nodes[a].changes.iter();
        let changes = changes.filter(|(at, change)| *at >= since && change.id() == to);
        let words = changes.map(|(_, change)| match change {
            LinkChange::Up { link, .. } if link.relay.is_none() => link.encapsulation.to_string(),
            LinkChange::Up { .. } => "relay".to_owned(),
            LinkChange::Down { reason, .. } => format!("down: {reason}"),
            LinkChange::Left { .. } => "left".to_owned(),
        });
        let mut words: Vec<String> = words.collect();
        words.dedup();
        words
    }
}
