//! A simulated node: the real state machines, and a model of their tasks and of the kernel.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use ipnet::IpNet;
use mesh::SplitMix64;
use mesh::links::{
    Activity, Arrived, LinkChange, LinkConfig, LinkInput, LinkOutput, Links, PeerFacts, PeerUpdate,
    Reach,
};
use node::kernel_path::TestEndpoint;
use node::kernel_path::direct::{DirectPaths, Table};
use node::kernel_path::direct::{Gateway, HopState, Output, RouteFacts};
use node::kernel_path::offer::{Offer, ProbeKind};
use node::kernel_path::vxlan::VxlanPaths;
use node::kernel_path::vxlan::{Eligibility, Members, Vtep};
use node::kernel_path::{KernelPathView, Reason};
use wire::kernel_probe::{KernelProbe, device_mac};
use wire::{Encapsulation, Link, PeerId, PeerName};

use super::S;

const MTU: u16 = 1450;
/// The longest frame that a narrow network passes.
const NARROW: usize = 1300;

pub(super) enum Message {
    Link(Arrived),
    /// A request to the VXLAN device.
    Request,
    VxlanPaths(KernelProbe),
    /// The question for the endpoint, and its answer.
    Where,
    Here,
    /// A probe of a direct route, and its answer.
    Probe {
        to: IpAddr,
        kind: ProbeKind,
        offer: Offer,
        is_routed: bool,
    },
    Answer {
        nonce: u32,
        is_routed: bool,
    },
}

impl Message {
    pub(super) const fn is_routed(&self) -> bool {
        matches!(self, Self::Probe { is_routed, .. } | Self::Answer { is_routed, .. } if *is_routed)
    }

    pub(super) const fn is_large(&self) -> bool {
        match self {
            Self::Link(arrived) => arrived.frame.len() > NARROW,
            Self::Probe { kind, .. } => matches!(kind, ProbeKind::Ping(NARROW..)),
            _ => matches!(self, Self::Request),
        }
    }
}

pub(super) const fn id(n: usize) -> PeerId {
    PeerId((n as u64 + 1).to_be_bytes())
}

fn index(id: PeerId) -> usize {
    usize::try_from(u64::from_be_bytes(id.0) - 1).unwrap()
}

fn name(n: usize) -> PeerName {
    format!("n{n}").parse().unwrap()
}

fn underlay(n: usize) -> IpAddr {
    let [.., high, low] = id(n).0;
    [198, 18, high, low].into()
}

fn overlay(n: usize, last: u8) -> IpAddr {
    let [.., high, low] = id(n).0;
    [10, high, low, last].into()
}

fn block(n: usize) -> IpNet {
    IpNet::new(overlay(n, 0), 24).unwrap()
}

fn endpoint(n: usize) -> TestEndpoint {
    TestEndpoint {
        address: overlay(n, 9),
        host: overlay(n, 1),
        mtu: MTU,
        direct: true,
        counterparts: None,
    }
}

pub(super) struct Node {
    n: usize,
    pub(super) peers: Range<usize>,
    pub(super) outbox: Vec<(usize, Message)>,
    /// Whether `linked` follows the changes of `links`.
    pub(super) follows_links: bool,
    /// Whether all links count as encrypted.
    pub(super) is_encrypted: bool,
    links: Links,
    linked: BTreeMap<PeerId, Link>,
    switch: VxlanPaths,
    paths: DirectPaths,
    /// The kernel's state.
    members: Members,
    table: Table,
    next_turn: Duration,
    next_step: Duration,
}

impl Node {
    pub(super) fn new(n: usize, peers: Range<usize>, rng: &mut SplitMix64) -> Self {
        let mut links = Links::new(LinkConfig {
            addresses: vec![underlay(n)],
            ..LinkConfig::new(id(n), 1, rng.next_u64())
        });
        for peer in peers.clone() {
            let facts = PeerFacts {
                name: name(peer),
                public_key: [0; 32],
                run: 1,
                addresses: vec![underlay(peer)],
                interfaces: Vec::new(),
                vxlan_port: 6784,
                sleeve_port: 6783,
                sleeve_seen: None,
                mtu: MTU,
                reach: Reach::default(),
            };
            let (id, facts) = (id(peer), facts.into());
            links.update_peer(PeerUpdate::Known { id, facts }, Duration::ZERO);
        }
        let mut paths = DirectPaths::new(id(n), 0, BTreeMap::new());
        paths.set_mtu(MTU);
        Self {
            n,
            peers,
            outbox: Vec::new(),
            follows_links: true,
            is_encrypted: false,
            links,
            linked: BTreeMap::new(),
            switch: VxlanPaths::new(id(n), 6786, BTreeMap::new()),
            paths,
            members: Members::default(),
            table: Table::default(),
            next_turn: rng.up_to(S(1)),
            next_step: Duration::ZERO,
        }
    }

    /// Replaces the paths' state machines by new ones that know only the kernel's state.
    pub(super) fn restart(&mut self, now: Duration) {
        let used = self.members.in_use().map(|(id, vtep)| (id, vtep.clone()));
        self.switch = VxlanPaths::new(id(self.n), 6786, used.collect());
        let selected = self.table.selected.iter().map(|net| (*net, true));
        self.paths = DirectPaths::new(id(self.n), 1 << 24, selected.collect());
        self.paths.set_mtu(MTU);
        self.next_turn = now;
    }

    /// The paths by the device, and the direct routes.
    pub(super) fn views(&self, now: Duration) -> [BTreeMap<PeerId, KernelPathView>; 2] {
        [self.switch.views(now).collect(), self.paths.views(now)]
    }

    pub(super) fn tick(&mut self, is_busy: impl Fn(usize) -> bool, now: Duration) {
        if self.links.poll_timeout().is_some_and(|at| at <= now) {
            self.tell_links(LinkInput::Timeout, now);
        }
        if now >= self.next_turn {
            (self.next_turn, self.next_step) = (now + S(1), now);
            self.take_turn(is_busy, now);
        }
        if now >= self.next_step {
            self.step(now);
        }
    }

    fn tell_links(&mut self, input: LinkInput, now: Duration) {
        self.links.handle(input, now);
        while let Some(output) = self.links.poll_output() {
            match output {
                // No node relays.
                LinkOutput::Probe(probe) if probe.endpoint.ip() == underlay(index(probe.to)) => {
                    let arrived = Arrived {
                        encapsulation: probe.encapsulation,
                        from: SocketAddr::new(underlay(self.n), probe.endpoint.port()),
                        relayed: false,
                        frame: probe.frame,
                    };
                    self.outbox.push((index(probe.to), Message::Link(arrived)));
                }
                _ if !self.follows_links => {}
                LinkOutput::Link(LinkChange::Up { id, link, .. }) => {
                    drop(self.linked.insert(id, link))
                }
                LinkOutput::Link(change) => drop(self.linked.remove(&change.id())),
                _ => {}
            }
        }
    }

    fn take_turn(&mut self, is_busy: impl Fn(usize) -> bool, now: Duration) {
        let access = |peer| match self.linked.get(&id(peer)) {
            Some(_) if self.is_encrypted => Eligibility::KeepOnly(Reason::Encrypted),
            Some(link) if (link.encapsulation, link.mtu) == (Encapsulation::Vxlan, MTU) => {
                Eligibility::Allowed(Vtep {
                    router: link.endpoint,
                    sources: std::sync::Arc::new([underlay(peer)].into()),
                })
            }
            Some(_) => Eligibility::KeepOnly(Reason::Sleeve),
            None => Eligibility::NoLink,
        };
        let known = self.peers.clone().map(|n| (id(n), (name(n), access(n))));
        self.switch.update(known.collect(), now);
        let facts = |peer| RouteFacts {
            name: name(peer),
            blocks: vec![block(peer)],
            hop: match self.is_encrypted {
                true => HopState::EncryptedForNow,
                false => HopState::Allowed(Gateway {
                    address: underlay(peer),
                    interface: 2,
                }),
            },
        };
        let known = self.linked.keys().map(|id| (*id, facts(index(*id))));
        self.paths.update(known.collect(), &[block(self.n)], now);
        let mut activity = Vec::new();
        for id in self.linked.keys().copied().filter(|id| is_busy(index(*id))) {
            self.switch.busy(id, now);
            self.paths.busy(id, now);
            activity.push(Activity {
                id,
                sent: 1,
                received: 0,
            });
        }
        self.tell_links(LinkInput::Activity(activity), now);
    }

    fn step(&mut self, now: Duration) {
        self.switch.handle_timeout(now);
        if !self.switch.has(&self.members) {
            self.members = self.switch.members();
        }
        while let Some(round) = self.switch.poll_transmit() {
            let (to, offer) = (index(round.to), KernelProbe::Offer(round.offer));
            self.outbox.push((to, Message::VxlanPaths(offer)));
            self.outbox
                .extend(round.device.map(|_| (to, Message::Request)));
        }
        self.paths.handle_timeout(now);
        self.table = self.paths.table();
        while let Some(output) = self.paths.poll_output() {
            self.outbox.push(match output {
                Output::AskEndpoint(id) => (index(id), Message::Where),
                Output::BridgedPing { peer, to, offer } => {
                    let (kind, is_routed) = (ProbeKind::Ping(0), false);
                    (
                        index(peer),
                        Message::Probe {
                            to,
                            kind,
                            offer,
                            is_routed,
                        },
                    )
                }
                Output::Probe { to, kind, offer } => {
                    let IpAddr::V4(address) = to else {
                        unreachable!()
                    };
                    let [_, high, low, _] = address.octets();
                    let peer = usize::from(u16::from_be_bytes([high, low])) - 1;
                    let is_routed = self.has_route(peer);
                    (
                        peer,
                        Message::Probe {
                            to,
                            kind,
                            offer,
                            is_routed,
                        },
                    )
                }
            });
        }
        let due = [self.switch.poll_timeout(), self.paths.poll_timeout()];
        self.next_step = due.into_iter().flatten().min().unwrap_or(Duration::MAX);
    }

    fn has_route(&self, peer: usize) -> bool {
        let has = |net| self.table.routes.contains_key(&net);
        has(block(peer)) || has(endpoint(peer).address.into())
    }

    pub(super) fn receive(&mut self, from: usize, message: Message, now: Duration) {
        match message {
            Message::Link(arrived) => return self.tell_links(LinkInput::Probe(arrived), now),
            Message::Request if self.members.admitted.contains_key(&id(from)) => {
                let answer = KernelProbe::Answer(device_mac(id(self.n)));
                return self.outbox.push((from, Message::VxlanPaths(answer)));
            }
            Message::Request => return,
            Message::VxlanPaths(probe) => {
                self.switch.received(id(from), underlay(from), probe, now);
            }
            Message::Where => return self.outbox.push((from, Message::Here)),
            Message::Here => self.paths.found(id(from), endpoint(from), now),
            // The rules drop a routed packet without a route back, and the bridge needs a link.
            _ if message.is_routed() && !self.has_route(from) => return,
            _ if !message.is_routed() && !self.linked.contains_key(&id(from)) => return,
            Message::Probe {
                to, kind, offer, ..
            } => {
                if to == endpoint(self.n).address && matches!(kind, ProbeKind::Ping(_)) {
                    self.paths.received(endpoint(from).address, offer, now);
                }
                let (nonce, is_routed) = (offer.nonce, self.has_route(from));
                self.outbox
                    .push((from, Message::Answer { nonce, is_routed }));
            }
            Message::Answer { nonce, .. } => self.paths.answered(nonce, None, now),
        }
        self.next_step = now;
    }
}
