//! Follows each packet through one node, by the events of nftrace. Pure.
//!
//! The kernel's ID of a packet changes when the bridge passes it to the IP layer or copies it, and is
//! soon reused. So the header fields that NAT keeps link the IDs. Packets with equal fields may be in
//! the node at once, on two CPUs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use hostnet::nft::{ChainRef, TraceEvent, TraceVerdict, TracedPacket};

use super::gaps::Gaps;
use super::{Ends, Kind, MAX_PASSES};
use crate::rules::refusals::meaning;
use crate::rules::trace::{Direction, Filter, Stage};
use crate::rules::{ICMP, ICMPV6, RST, SYN, TCP};

/// A packet has left the node after this time. The kernel waits 3 s for a MAC address.
const MAX_PASS_MILLIS: u32 = 3500;
/// A pass keeps this many times, with this distance.
const MAX_TIMES: usize = 6;
const TIME_STEP_MILLIS: u32 = 400;
/// Most packets with the same header fields that are followed at once.
const MAX_TWINS: usize = 16;
/// Smaller payloads fit nearly all links, in bytes.
const LARGE_PAYLOAD: u16 = 1000;
const FIN: u8 = 1;

/// An interface of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Port {
    /// weft's bridge.
    Bridge,
    /// The TAP or a VXLAN device.
    Tunnel,
    /// The veth of the pod with these addresses.
    Pod(Vec<IpAddr>),
}

impl Port {
    pub(super) fn has_pod(&self, address: IpAddr) -> bool {
        matches!(self, Self::Pod(addresses) if addresses.contains(&address))
    }
}

/// weft's interfaces by index.
type Ports = HashMap<u32, Port>;
/// The header fields that NAT keeps: protocol, IP identification, numbers and flags.
type Identity = (u8, u32, [u32; 2], [u8; 2]);

/// Where a packet was last seen.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End {
    /// `None` for the chain's policy.
    Dropped(ChainRef, Option<u64>),
    Queued(ChainRef, Option<u64>),
    /// Routed to the bridge, which has not got it.
    Unresolved,
    /// Between two stages, after it has come in by this interface.
    Vanished(Stage, Option<u32>),
    Left(u32),
    Tunnelled,
    Delivered,
}

impl End {
    /// Whether it follows from the absence of later events.
    pub(super) const fn is_open(&self) -> bool {
        matches!(self, Self::Unresolved | Self::Vanished(..))
    }
}

/// What the packets of a [`Pass`](super::Pass) have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PassKey {
    pub(super) direction: Direction,
    pub(super) kind: Kind,
    pub(super) entered: Ends,
    pub(super) left: Ends,
    /// Whether they were marked only after destination NAT, so that `entered` may be translated.
    pub(super) is_marked_late: bool,
    /// The last rule that has accepted them before their destination changed.
    pub(super) last_rule_before_nat: Option<(ChainRef, u64)>,
    pub(super) end: End,
}

impl PassKey {
    /// The ends on the client's side of the node.
    const fn at_client(&self) -> Ends {
        match self.direction {
            Direction::Request => self.entered,
            Direction::Answer => self.left,
        }
    }
}

/// A packet in the node.
#[derive(Debug)]
struct Packet {
    ids: Vec<u32>,
    first: TracedPacket,
    last: TracedPacket,
    /// The last one that has accepted it with its first destination.
    last_rule: Option<(ChainRef, u64)>,
    millis: u32,
    stages: Vec<Stage>,
    /// By the bridge's port, because each gets a copy of a flooded frame. `None`: any other place.
    ends: BTreeMap<Option<u32>, End>,
}

/// The packet that an event is about, among those with its header fields.
fn find(twins: &[Packet], id: u32, stage: Option<Stage>) -> Option<usize> {
    let may_go_on = |one: &Packet| match stage {
        // Each copy of a flooded frame leaves the bridge.
        None | Some(Stage::BridgeOut) => true,
        Some(stage) if stage.marks() => one.stages.last() < Some(&stage) && one.ends.is_empty(),
        Some(stage) => !one.stages.contains(&stage) || one.ends.keys().any(Option::is_some),
    };
    let candidates = || twins.iter().enumerate().filter(|(_, one)| may_go_on(one));
    let with_id = candidates().rfind(|(_, one)| one.ids.contains(&id));
    let on_its_way = || {
        let unfinished = candidates().filter(|(_, one)| one.ends.is_empty());
        unfinished.min_by_key(|(index, one)| (Reverse(one.millis), one.ids.len(), *index))
    };
    let found = with_id
        .or_else(on_its_way)
        .or_else(|| candidates().next_back());
    found.map(|(index, _)| index)
}

/// See the module.
#[derive(Debug)]
pub(super) struct Passes<'a> {
    table: &'a str,
    filter: &'a Filter,
    /// The node's addresses.
    own: &'a BTreeSet<IpAddr>,
    /// Whether the kernel has `bridge` tables. Otherwise no packet is seen at a port.
    sees_ports: bool,
    gaps: Gaps,
    /// The oldest of each first.
    packets: HashMap<Identity, Vec<Packet>>,
    passes: BTreeMap<PassKey, Vec<u32>>,
    is_full: bool,
}

impl<'a> Passes<'a> {
    pub(super) fn new(
        table: &'a str,
        filter: &'a Filter,
        own: &'a BTreeSet<IpAddr>,
        sees_ports: bool,
    ) -> Self {
        Self {
            table,
            filter,
            own,
            sees_ports,
            gaps: Gaps::default(),
            packets: HashMap::new(),
            passes: BTreeMap::new(),
            is_full: false,
        }
    }

    pub(super) fn add(&mut self, event: TraceEvent, millis: u32, ports: &Ports) {
        let (packet, is_own) = (event.packet, event.chain.table == self.table);
        let stage = Stage::named(&event.chain.chain).filter(|_| is_own && event.handle.is_none());
        let key = (packet.protocol, packet.ip_id, packet.numbers, packet.flags);
        if let Some(all) = self.packets.get_mut(&key)
            && all.len() > MAX_TWINS
        {
            let oldest = all.remove(0);
            self.finish(&oldest, ports);
        }
        let twins = self.packets.entry(key).or_default();
        let index = find(twins, event.id, stage).or_else(|| {
            stage.filter(|stage| stage.marks())?;
            twins.push(Packet {
                ids: Vec::new(),
                first: packet,
                last: packet,
                last_rule: None,
                millis,
                stages: Vec::new(),
                ends: BTreeMap::new(),
            });
            Some(twins.len() - 1)
        });
        let Some(known) = index.map(|index| &mut twins[index]) else {
            return;
        };
        if !known.ids.contains(&event.id) {
            known.ids.push(event.id);
        }
        match (event.verdict, event.handle) {
            (TraceVerdict::Accept, Some(handle))
                if packet.destination == known.first.destination =>
            {
                known.last_rule = Some((event.chain.clone(), handle));
            }
            (TraceVerdict::Accept | TraceVerdict::Continue, _) if stage.is_none() => {}
            _ => known.last = packet,
        }
        known.stages.extend(stage);
        let port = packet.oif.and_then(|oif| ports.get(&oif));
        let end = match (event.verdict, stage, port) {
            (TraceVerdict::Drop, ..) => End::Dropped(event.chain, event.handle),
            (TraceVerdict::Queue, ..) => End::Queued(event.chain, event.handle),
            (_, Some(Stage::Input), _) => End::Delivered,
            (_, Some(Stage::Postrouting), Some(Port::Bridge)) if self.sees_ports => End::Unresolved,
            (_, Some(Stage::BridgeOut), Some(Port::Tunnel)) => End::Tunnelled,
            (_, Some(Stage::BridgeOut), Some(port)) if port.has_pod(packet.destination.ip()) => {
                End::Delivered
            }
            // The port of another bridge says less than that bridge's name.
            (_, Some(Stage::BridgeOut), None)
                if matches!(known.ends.get(&None), Some(End::Left(_))) =>
            {
                return;
            }
            (_, Some(Stage::Postrouting | Stage::BridgeOut), _) => {
                End::Left(packet.oif.unwrap_or(0))
            }
            (_, Some(_), _) => {
                known.ends.remove(&None);
                return;
            }
            (_, None, _) => return,
        };
        let of_port = packet
            .oif
            .filter(|_| port.is_some_and(|it| *it != Port::Bridge));
        known.ends.insert(of_port, end);
    }

    /// Ends the packets that came before this time.
    pub(super) fn expire(&mut self, millis: u32, ports: &Ports) {
        let is_over = |packet: &mut Packet| packet.millis + MAX_PASS_MILLIS < millis;
        let all = self.packets.values_mut();
        let over = Vec::from_iter(all.flat_map(|twins| twins.extract_if(.., is_over)));
        self.packets.retain(|_, twins| !twins.is_empty());
        over.iter().for_each(|packet| self.finish(packet, ports));
    }

    /// All passes with their times, and whether some have found no room.
    pub(super) fn end(mut self, ports: &Ports) -> (BTreeMap<PassKey, Vec<u32>>, bool) {
        self.expire(u32::MAX, ports);
        // If others of its kind have an end, a packet without one was mistaken for them, or was too
        // large once.
        let kind = |key: &PassKey| (key.direction, key.kind.clone(), key.entered);
        let ended = self.passes.keys().filter(|key| !key.end.is_open());
        let ended = BTreeSet::from_iter(ended.map(kind));
        self.passes
            .retain(|key, _| !key.end.is_open() || !ended.contains(&kind(key)));
        let with_gaps = self.passes.into_iter().map(|(mut key, times)| {
            let is_answer = (key.direction, &key.kind) == (Direction::Answer, &Kind::Data);
            if is_answer && self.gaps.has_gap(key.at_client()) {
                key.kind = Kind::AfterGap;
            }
            (key, times)
        });
        (with_gaps.collect(), self.is_full)
    }

    fn finish(&mut self, packet: &Packet, ports: &Ports) {
        let Packet { first, last, .. } = packet;
        let Some((direction, kind)) = self.classify(packet) else {
            return;
        };
        let key = PassKey {
            direction,
            kind,
            entered: Ends::of(direction, first.source, first.destination),
            left: Ends::of(direction, last.source, last.destination),
            is_marked_late: matches!(
                packet.stages.first(),
                Some(Stage::Translated | Stage::OutputTranslated)
            ),
            last_rule_before_nat: packet
                .last_rule
                .clone()
                .filter(|_| first.destination != last.destination),
            end: end_of(packet, ports),
        };
        if first.protocol == TCP {
            self.gaps.add(key.at_client(), direction, first);
        }
        if self.passes.len() >= MAX_PASSES && !self.passes.contains_key(&key) {
            self.is_full = true;
            return;
        }
        let times = self.passes.entry(key).or_default();
        let is_new = |time: &u32| time.abs_diff(packet.millis) >= TIME_STEP_MILLIS;
        if times.len() < MAX_TIMES && times.iter().all(is_new) {
            times.push(packet.millis);
        }
    }

    /// `None` if another trace has marked the packet.
    fn classify(&self, Packet { first, last, .. }: &Packet) -> Option<(Direction, Kind)> {
        let is_icmp = matches!(first.protocol, ICMP | ICMPV6);
        let [flags, code] = first.flags;
        if is_icmp && (first.source.port(), first.destination.port()) == (0, 0) {
            let meaning = meaning(first.protocol, flags, code)?.to_owned();
            let is_for_client = self.filter.has_client(last.destination.ip());
            return is_for_client.then_some((Direction::Answer, Kind::Error(meaning)));
        }
        if self.filter.protocol != Some(if is_icmp { ICMP } else { first.protocol }) {
            return None;
        }
        let is = |direction| {
            [first, last].iter().any(|packet| {
                let ends = Ends::of(direction, packet.source, packet.destination);
                let is_masqueraded = direction == Direction::Answer
                    && self.own.contains(&ends.client.ip())
                    && self.filter.has_server(ends.server);
                (ends.are_in(self.filter) || is_masqueraded)
                    && (!is_icmp || ends.server.port() == 0)
            })
        };
        let direction = match [Direction::Request, Direction::Answer].map(is) {
            // Peers that use one port on both sides.
            [true, true] if first.source > first.destination => Direction::Answer,
            [true, _] => Direction::Request,
            [false, true] => Direction::Answer,
            [false, false] => return None,
        };
        let has = |flag: u8| first.protocol == TCP && flags & flag != 0;
        let kind = match first.payload_len {
            _ if has(RST) => Kind::Reset,
            _ if has(SYN) => Kind::Opening,
            0 if has(FIN) => Kind::Closing,
            0 if first.protocol == TCP => Kind::Ack,
            LARGE_PAYLOAD.. => Kind::Large,
            _ => Kind::Data,
        };
        Some((direction, kind))
    }
}

/// Of a flooded frame's copies, the one for the destination counts.
fn end_of(packet: &Packet, ports: &Ports) -> End {
    let destination = packet.last.destination.ip();
    let is_local = ports.values().any(|port| port.has_pod(destination));
    let relevance =
        |port: &Option<u32>, end: &End| match (port.and_then(|port| ports.get(&port)), end) {
            (None, End::Unresolved) => 1,
            (None, _) => 4,
            (Some(port), _) if port.has_pod(destination) => 3,
            (Some(Port::Tunnel), _) if !is_local => 2,
            (Some(_), _) => 0,
        };
    let ends = packet.ends.iter();
    match ends.max_by_key(|(port, end)| (relevance(port, end), *end)) {
        Some((_, end)) => end.clone(),
        None => End::Vanished(
            *packet.stages.last().unwrap_or(&Stage::Ingress),
            packet.last.iif,
        ),
    }
}
