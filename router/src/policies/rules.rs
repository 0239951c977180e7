//! The packet rules that enforce network policies (docs/network-policy.md).
//!
//! All rules are constant. What policies say is in sets and maps, whose elements are changed
//! individually, so no packet passes during a change.
//!
//! The `inet` table judges connections, not packets: by the addresses that connection tracking has
//! for both sides, after Service addresses are translated. When a connection is allowed, its mark
//! gets the current generation. As long as it has that, its packets pass the first rule. A change
//! that may forbid something has a new generation, so all connections are judged again at their
//! next packet.
//!
//! A `bridge` table (`frames`) drops what connection tracking does not see.

mod frames;

use std::collections::BTreeSet;
use std::net::IpAddr;

use hostnet::nft::{
    Base, Chain, ChainKind, Element, Expr, Family, Field, Hook, HookPoint, Meta, Register, Rule,
    Set, Table, Tracked, Verdict, padded,
};
use ipnet::IpNet;
use policy::{DirectionTables, PortSet, PortSetId, Protocol, Tables};

use crate::rules::{
    ACK, DENIED_EGRESS, DENIED_INGRESS, DENIED_STRAY, ICMPV6, NEIGHBOUR_ADVERT, NFPROTO_IPV4,
    NFPROTO_IPV6, PodInterface, SCTP, SYN, TCP, UDP, accept, drop_as, is, is_not, load, octets,
    policy_table_of, rule,
};

/// The group of logged packets for [`PacketLog`](hostnet::nft::PacketLog).
pub const LOG_GROUP: u16 = 6784;
/// The texts of logged packets: they were denied, or belong to a pod with audited policies.
pub const DENIED: &str = "denied";
/// See [`DENIED`].
pub const AUDITED: &str = "audited";
/// Bytes of a packet that are logged: the IP header, and the ports.
pub const LOGGED: u32 = 64;
/// Packets that a rule logs in a second.
const LOG_LIMIT: u32 = 50;

/// What is enforced.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Enforced {
    /// The verdicts.
    pub verdicts: Tables,
    /// The pods to which audited policies apply. Their new connections are logged.
    pub audited: BTreeSet<IpAddr>,
    /// The interfaces of this node's pods.
    pub pods: Vec<PodInterface>,
}

/// The settings that the rules depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyRules {
    /// The bridge. Its name distinguishes two routers in one network namespace.
    pub bridge: String,
    /// The address range of the pods. Its family is the only one that pods have.
    pub range: IpNet,
    /// The bits of connections' marks that hold the generation. If there are none, every packet is
    /// judged.
    pub marks: u32,
}

/// Identifies the state of the policies in connections' marks. Never 0, which all new connections
/// have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Generation(pub u32);

impl Generation {
    /// The generation after this one, for these bits of the mark. After the last one follows 1.
    #[must_use]
    pub fn next(self, marks: u32) -> Self {
        let last = marks.checked_shr(marks.trailing_zeros()).unwrap_or(0);
        Self(self.0 % last.max(1) + 1)
    }

    /// Its value in the mark.
    pub const fn mark(self, marks: u32) -> u32 {
        (self.0 << (marks.trailing_zeros() % u32::BITS)) & marks
    }
}

/// Names of the sets.
const PEERS: &str = "peers";
const NETWORKS: &str = "networks";
const HAIRPIN: &str = "hairpin";
const PORTS: &str = "ports";
const GENERATION: &str = "generation";
const AUDIT: &str = "audited_pods";

/// The registers. An address needs up to four.
const ADDRESS: Register = Register::FIRST;
/// The key of verdicts: two zeros, the profile and the class.
const VERDICT_KEY: Register = Register(8);
const PROFILE: Register = Register(10);
const CLASS: Register = Register(11);
/// The key of ports: a zero, the set of ports, the protocol and the port.
const PORT_KEY: Register = Register(12);
const PORT_SET: Register = Register(13);
const PROTOCOL: Register = Register(14);
const PORT: Register = Register(15);

/// One direction of connections.
struct Direction {
    /// Name of the chain.
    chain: &'static str,
    /// Names of the maps from pods to profiles, and from profiles and classes to sets of ports.
    pods: &'static str,
    verdicts: &'static str,
    /// The side that the policies apply to, and the other one.
    pod: fn(Field) -> Tracked,
    other: fn(Field) -> Tracked,
    denied: &'static str,
    counter: &'static str,
}

const EGRESS: Direction = Direction {
    chain: "egress",
    pods: "egress_pods",
    verdicts: "egress_verdicts",
    pod: Tracked::Client,
    other: Tracked::Server,
    denied: "denied_egress",
    counter: DENIED_EGRESS,
};

const INGRESS: Direction = Direction {
    chain: "ingress",
    pods: "ingress_pods",
    verdicts: "ingress_verdicts",
    pod: Tracked::Server,
    other: Tracked::Client,
    denied: "denied_ingress",
    counter: DENIED_INGRESS,
};

/// A key of four numbers. The program `nft` crashes if such a key begins with the result of another
/// lookup, or has ranges and several fields.
const WIDE: [Field; 1] = [Field::Ipv6];
/// Before the chains of other programs, which may drop packets too.
const BEFORE_FILTER: i32 = -10;
/// `NF_CT_STATE_INVALID_BIT` and `NF_CT_STATE_UNTRACKED_BIT`.
const NO_CONNECTION: u32 = 1 | 1 << 6;
/// The bit of `IP_CT_NEW`.
const NEW_CONNECTION: u32 = 1 << 3;
/// RFC 9293, section 3.1.
const FIN: u8 = 1;
const RST: u8 = 4;
const NEIGHBOUR_SOLICIT: u8 = 135;

impl PolicyRules {
    /// The name of both tables.
    pub fn table(&self) -> String {
        policy_table_of(&self.bridge)
    }

    /// The complete tables.
    pub fn tables(&self, enforced: &Enforced, generation: Generation) -> [Table; 2] {
        [
            self.connections(enforced, generation),
            self.frames(&enforced.verdicts, &enforced.pods),
        ]
    }

    /// The generation in the table that the kernel has.
    pub fn generation(observed: &hostnet::nft::Observed) -> Option<Generation> {
        let stored = observed.sets.get(GENERATION)?.elements.first()?;
        let number = stored.key.first_chunk()?;
        Some(Generation(u32::from_be_bytes(*number)))
    }

    const fn family(&self) -> Field {
        match self.range {
            IpNet::V4(_) => Field::Ipv4,
            IpNet::V6(_) => Field::Ipv6,
        }
    }

    /// The register after an address.
    fn second_address(&self) -> Register {
        Register(if self.range.addr().is_ipv4() { 1 } else { 4 })
    }

    fn connections(&self, enforced: &Enforced, generation: Generation) -> Table {
        let chain = |name: &str, at: Option<HookPoint>, rules| Chain {
            name: name.to_owned(),
            hook: at.map(|at| Hook {
                kind: ChainKind::Filter,
                at,
                priority: BEFORE_FILTER,
            }),
            rules,
        };
        let side = |direction: &Direction| {
            let counter = direction.counter;
            let mut denied = vec![
                rule([Expr::Count(counter.to_owned())]),
                log(DENIED),
                rule([Expr::Verdict(Verdict::Drop)]),
            ];
            if self.marks != 0 {
                // Otherwise its mark would be valid again when generations repeat.
                denied.insert(0, rule(self.mark(Generation(0))));
            }
            [
                chain(direction.denied, None, denied),
                chain(direction.chain, None, self.direction(direction)),
            ]
        };
        let [denied_egress, egress] = side(&EGRESS);
        let [denied_ingress, ingress] = side(&INGRESS);
        Table {
            family: Family::Inet,
            name: self.table(),
            counters: [DENIED_EGRESS, DENIED_INGRESS, DENIED_STRAY]
                .map(str::to_owned)
                .to_vec(),
            sets: self.sets(enforced, generation),
            chains: vec![
                denied_egress,
                denied_ingress,
                egress,
                ingress,
                chain("strays", None, self.strays()),
                chain("audit", None, vec![log(AUDITED)]),
                chain("remember", None, self.remember(generation)),
                chain(
                    "forward",
                    Some(HookPoint::Forward),
                    self.forward(generation),
                ),
                chain("input", Some(HookPoint::Input), self.input(generation)),
            ],
        }
    }

    fn forward(&self, generation: Generation) -> Vec<Rule> {
        let pair = || {
            [
                tracked(Tracked::Client(self.family()), ADDRESS),
                tracked(Tracked::Server(self.family()), self.second_address()),
            ]
        };
        let hairpin = || {
            let found = find(HAIRPIN, ADDRESS, PORT_SET);
            [pair().to_vec(), vec![zeros(PORT_KEY), found]].concat()
        };
        let judged = |direction: &Direction| {
            rule([
                tracked((direction.pod)(self.family()), ADDRESS),
                find(direction.pods, ADDRESS, PROFILE),
                jump(direction.chain),
            ])
        };
        let mut rules = self.remembered(generation);
        rules.extend([
            rule([
                Expr::Meta(Meta::InName),
                is_not(&padded(&self.bridge)),
                Expr::Meta(Meta::OutName),
                is_not(&padded(&self.bridge)),
                accept(),
            ]),
            rule([
                tracked(Tracked::State, ADDRESS),
                Expr::Mask(NO_CONNECTION.to_ne_bytes().to_vec()),
                is_not(&[0; 4]),
                jump("strays"),
            ]),
            // Connection tracking takes any packet for the start of a connection. After a forged
            // RST, the server could go on with a forbidden one.
            rule([
                tracked(Tracked::State, ADDRESS),
                Expr::Mask(NEW_CONNECTION.to_ne_bytes().to_vec()),
                is_not(&[0; 4]),
                Expr::Meta(Meta::L4Proto),
                is(&[TCP]),
                load(Base::Transport, 13, 1),
                Expr::Mask(vec![SYN | ACK | RST | FIN]),
                is_not(&[SYN]),
                jump("strays"),
            ]),
            rule([hairpin(), in_port_set(), vec![goto("remember")]].concat()),
            rule([hairpin(), vec![goto(INGRESS.denied)]].concat()),
            judged(&EGRESS),
            judged(&INGRESS),
            rule([goto("remember")]),
        ]);
        rules
    }

    /// Connections of pods to their own node. Addresses of the node that it does not know are open.
    fn input(&self, generation: Generation) -> Vec<Rule> {
        let mut rules = vec![rule([
            Expr::Meta(Meta::InName),
            is_not(&padded(&self.bridge)),
            accept(),
        ])];
        rules.extend(self.remembered(generation));
        let server = tracked(Tracked::Server(self.family()), ADDRESS);
        rules.extend([
            rule([self.allowed(&EGRESS, PEERS), vec![goto("remember")]].concat()),
            rule([
                tracked(Tracked::Client(self.family()), ADDRESS),
                find(EGRESS.pods, ADDRESS, PROFILE),
                server,
                find(PEERS, ADDRESS, CLASS),
                goto(EGRESS.denied),
            ]),
        ]);
        rules
    }

    /// Accepts packets of connections that were allowed in this generation.
    fn remembered(&self, generation: Generation) -> Vec<Rule> {
        if self.marks == 0 {
            return Vec::new();
        }
        vec![rule([
            tracked(Tracked::Mark, ADDRESS),
            Expr::Mask(self.marks.to_ne_bytes().to_vec()),
            is(&generation.mark(self.marks).to_ne_bytes()),
            accept(),
        ])]
    }

    fn remember(&self, generation: Generation) -> Vec<Rule> {
        let audited = |side: fn(Field) -> Tracked| {
            let address = tracked(side(self.family()), ADDRESS);
            rule([address, crate::rules::lookup(AUDIT, false), jump("audit")])
        };
        let mut rules = vec![audited(Tracked::Client), audited(Tracked::Server)];
        if self.marks != 0 {
            // The generation is a constant here. From a set, a packet that was judged before a
            // change could get the new one.
            rules.push(rule(self.mark(generation)));
        }
        rules.push(rule([accept()]));
        rules
    }

    /// Stores the generation in the connection's mark, and keeps the bits of other programs.
    fn mark(&self, generation: Generation) -> [Expr; 4] {
        [
            tracked(Tracked::Mark, ADDRESS),
            Expr::Mask((!self.marks).to_ne_bytes().to_vec()),
            Expr::Flip(generation.mark(self.marks).to_ne_bytes().to_vec()),
            Expr::SetMark,
        ]
    }

    /// Returns if the policies of the pod's profile allow the connection.
    fn direction(&self, direction: &Direction) -> Vec<Rule> {
        let pass = || vec![Expr::Verdict(Verdict::Return)];
        vec![
            rule([self.allowed(direction, PEERS), pass()].concat()),
            rule([
                tracked((direction.other)(self.family()), ADDRESS),
                find(PEERS, ADDRESS, CLASS),
                goto(direction.denied),
            ]),
            rule([self.allowed(direction, NETWORKS), pass()].concat()),
            rule([goto(direction.denied)]),
        ]
    }

    /// Matches if policies allow the connection. `classes` is the map with the other side's class.
    fn allowed(&self, direction: &Direction, classes: &str) -> Vec<Expr> {
        let conditions = vec![
            tracked((direction.pod)(self.family()), ADDRESS),
            zeros(VERDICT_KEY),
            find(direction.pods, ADDRESS, PROFILE),
            tracked((direction.other)(self.family()), ADDRESS),
            find(classes, ADDRESS, CLASS),
            zeros(PORT_KEY),
            find(direction.verdicts, VERDICT_KEY, PORT_SET),
        ];
        [conditions, in_port_set()].concat()
    }

    /// Packets without a connection: invalid ones, and neighbour discovery.
    fn strays(&self) -> Vec<Rule> {
        let (proto, source, destination, len) = match self.range {
            IpNet::V4(_) => (NFPROTO_IPV4, 12, 16, 4),
            IpNet::V6(_) => (NFPROTO_IPV6, 8, 24, 16),
        };
        let of_family = || vec![Expr::Meta(Meta::NfProto), is(&[proto])];
        let mut rules = Vec::new();
        if proto == NFPROTO_IPV6 {
            rules.extend([NEIGHBOUR_SOLICIT, NEIGHBOUR_ADVERT].map(|kind| {
                let exempt = vec![Expr::Verdict(Verdict::Return)];
                rule([of_family(), is_icmpv6(kind), exempt].concat())
            }));
        }
        for offset in [source, destination] {
            for pods in [EGRESS.pods, INGRESS.pods] {
                let judged = vec![
                    load(Base::Network, offset, len),
                    find(pods, ADDRESS, PROFILE),
                ];
                rules.push(rule([of_family(), judged, drop_as(DENIED_STRAY)].concat()));
            }
        }
        rules
    }

    fn sets(&self, enforced: &Enforced, generation: Generation) -> Vec<Set> {
        let verdicts = &enforced.verdicts;
        let number = [Field::Number];
        let map = |name: &str, key: &[Field], value: &[Field], elements| Set {
            name: name.to_owned(),
            key: key.to_vec(),
            value: value.to_vec(),
            ranges: false,
            counts: false,
            elements,
        };
        // Nodes have addresses of both families.
        let is_of_family = |address: &IpAddr| address.is_ipv4() == self.range.addr().is_ipv4();
        let of_direction = |direction: &Direction, tables: &DirectionTables| {
            let pods = tables.pods.iter().filter(|(pod, _)| is_of_family(pod));
            let pods = pods.map(|(pod, profile)| element(octets(*pod), profile.0));
            let allowed = tables.verdicts.iter().map(|((profile, class), ports)| {
                let numbers = [0, 0, profile.0, class.0].map(u32::to_be_bytes);
                element(numbers.concat(), ports.0)
            });
            [
                map(direction.pods, &[self.family()], &number, pods.collect()),
                map(direction.verdicts, &WIDE, &number, allowed.collect()),
            ]
        };
        let peers = verdicts.peers.iter();
        let peers = peers.filter(|(address, _)| is_of_family(address));
        let peers = peers.map(|(address, class)| element(octets(*address), class.0));
        let hairpin = verdicts.hairpin.iter();
        let hairpin = hairpin.filter(|(pod, _)| is_of_family(pod));
        let hairpin = hairpin.map(|(pod, ports)| {
            let pod = octets(*pod);
            element([&pod[..], &pod].concat(), ports.0)
        });
        let port_sets = verdicts.port_sets.iter();
        let port_sets = port_sets.flat_map(|(id, ports)| port_ranges(*id, ports));
        let audited = enforced.audited.iter();
        let audited = audited.filter(|address| is_of_family(address));
        let audited = audited.map(|address| octets(*address).into());
        let current = Element::from(generation.0.to_be_bytes().to_vec());
        let [egress_pods, egress_verdicts] = of_direction(&EGRESS, &verdicts.egress);
        let [ingress_pods, ingress_verdicts] = of_direction(&INGRESS, &verdicts.ingress);
        vec![
            map(PEERS, &[self.family()], &number, peers.collect()),
            Set {
                ranges: true,
                ..map(NETWORKS, &[self.family()], &number, self.networks(verdicts))
            },
            egress_pods,
            egress_verdicts,
            ingress_pods,
            ingress_verdicts,
            map(
                HAIRPIN,
                &[self.family(), self.family()],
                &number,
                hairpin.collect(),
            ),
            Set {
                ranges: true,
                ..map(PORTS, &WIDE, &[], port_sets.collect())
            },
            map(AUDIT, &[self.family()], &[], audited.collect()),
            // No rule uses it. The next router reads it.
            map(GENERATION, &[Field::Ipv4], &[], BTreeSet::from([current])),
        ]
    }

    /// Each class holds from its address up to the next.
    fn networks(&self, verdicts: &Tables) -> BTreeSet<Element> {
        let is_v4 = self.range.addr().is_ipv4();
        let starts = verdicts.networks.iter();
        let starts: Vec<_> = starts
            .filter(|(address, _)| address.is_ipv4() == is_v4)
            .map(|(address, class)| (octets(*address), class.0))
            .collect();
        let ends = starts.iter().skip(1).map(|(start, _)| Some(start.clone()));
        let ends = ends.chain([None]);
        let ranges = starts
            .iter()
            .zip(ends)
            .map(|((start, class), end)| Element {
                end,
                ..element(start.clone(), *class)
            });
        ranges.collect()
    }
}

/// Logs packets of clients. Those of servers belong to connections that were allowed before.
fn log(prefix: &str) -> Rule {
    rule([
        tracked(Tracked::IsReply, ADDRESS),
        is(&[0]),
        Expr::Limit(LOG_LIMIT),
        Expr::Log {
            group: LOG_GROUP,
            len: LOGGED,
            prefix: prefix.to_owned(),
        },
    ])
}

/// The ranges of a set of ports. Their keys are the set's ID, the protocol and the port.
fn port_ranges(id: PortSetId, ports: &PortSet) -> Vec<Element> {
    let key = |protocol: u8, port: u16, last: u8| {
        let [high, low] = port.to_be_bytes();
        let words = [
            [0; 4],
            id.0.to_be_bytes(),
            [protocol, 0, 0, 0],
            [high, low, 0, last],
        ];
        words.concat()
    };
    let range = |protocols: (u8, u8), ports: (u16, u16)| Element {
        key: key(protocols.0, ports.0, 0),
        // Larger than the key of the last port, and smaller than the next one.
        end: Some(key(protocols.1, ports.1, 1)),
        value: Vec::new(),
    };
    let elements = ports.ranges().flat_map(|(protocol, ports)| {
        let ports = (*ports.start(), *ports.end());
        match protocol {
            Protocol::Tcp => vec![range((TCP, TCP), ports)],
            Protocol::Udp => vec![range((UDP, UDP), ports)],
            Protocol::Sctp => vec![range((SCTP, SCTP), ports)],
            Protocol::Other => [
                (0, TCP - 1),
                (TCP + 1, UDP - 1),
                (UDP + 1, SCTP - 1),
                (SCTP + 1, u8::MAX),
            ]
            .map(|protocols| range(protocols, (0, u16::MAX)))
            .to_vec(),
        }
    });
    elements.collect()
}

fn element(key: Vec<u8>, number: u32) -> Element {
    Element {
        value: number.to_be_bytes().to_vec(),
        ..Element::from(key)
    }
}

/// Matches if the set of ports contains the server's port.
fn in_port_set() -> Vec<Expr> {
    vec![
        tracked(Tracked::Protocol, PROTOCOL),
        tracked(Tracked::ServerPort, PORT),
        Expr::Lookup {
            set: PORTS.to_owned(),
            key: PORT_KEY,
            absent: false,
        },
    ]
}

fn is_icmpv6(kind: u8) -> Vec<Expr> {
    vec![
        Expr::Meta(Meta::L4Proto),
        is(&[ICMPV6]),
        load(Base::Transport, 0, 1),
        is(&[kind]),
    ]
}

const fn tracked(key: Tracked, to: Register) -> Expr {
    Expr::Tracked { key, to }
}

/// Clears the four registers of a key, before some of them are loaded.
fn zeros(key: Register) -> Expr {
    Expr::Constant {
        value: vec![0; 16],
        to: key,
    }
}

fn find(map: &str, key: Register, to: Register) -> Expr {
    Expr::Find {
        map: map.to_owned(),
        key,
        to,
    }
}

fn jump(chain: &str) -> Expr {
    Expr::Verdict(Verdict::Jump(chain.to_owned()))
}

fn goto(chain: &str) -> Expr {
    Expr::Verdict(Verdict::Goto(chain.to_owned()))
}
