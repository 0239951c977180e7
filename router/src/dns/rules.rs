//! The table that sends queries for containers' names to the router, whichever resolver they are
//! for.
//!
//! A set has hashes of each name. So the router gets only datagrams for these names and for its
//! domain. All others go on, even if the router is stopped or hangs.
//!
//! The kernel translates addresses by the first packet from a port, and resolvers use a port again
//! for other names. So these datagrams are tracked in a conntrack zone of their own.
//!
//! The first packet of a TCP connection has no name. Those are redirected only during a `Lease`.

mod sandbox;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::time::Duration;

use control::Ranges;
use hostnet::nft::{
    Base, Chain, ChainKind, Element, Expr, Family, Field, Hook, HookPoint, Meta, Register, Rule,
    Set, Table, Tracked, Verdict, hash, padded,
};

use crate::inventory::LONGEST_NAME;
use crate::rules::{
    DST_NAT, IpFamily, QUERIES, ROUTER_PORT, SECOND, Side, TCP, TableKind, UDP, accept, chain,
    constant, drop_as, flags, in_control_group, is, is_not, jump, load, lookup, octets, rule, set,
};

pub(super) use sandbox::EMBEDDED;
pub use sandbox::SandboxRules;

/// The mark of the router's own packets. Kubernetes, Calico, Cilium and Tailscale use other bits.
pub(super) const OWN_MARK: u32 = 0x60;
/// Where the host's TCP connections go. The health port has the same number on 127.0.0.1.
pub(super) const HOST_TCP: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// The sets of names, and of all addresses of this host's containers.
pub(super) const NAMES: &str = "names";
const MEMBERS: &str = "members";
/// The chains that look at the name of a query.
const KNOWN: &str = "known";
const IN_DOMAIN: &str = "in_domain";
/// The chains for the queries of containers and Docker, before and after conntrack.
const ASKED: &str = "asked";
const TO_BRIDGE: &str = "to_bridge";
/// Where the name is: after the headers of UDP and DNS (RFC 1035 §4.1).
const NAME: usize = 8 + 12;
/// Longest encoded name that a rule can read: the offset of a payload has eight bits.
const LONGEST_READ: usize = 256 - NAME;
/// Longest encoded name in the set. It ends with the network's.
const LONGEST_KNOWN: usize = LONGEST_NAME + 35;
/// Most bytes that an expression can change or compare.
const REGISTER: usize = 16;
/// Clears the bit in which upper and lower case differ.
const ANY_CASE: u8 = !0x20;
/// Before connection tracking, and before other programs translate destinations.
const RAW: i32 = -299;
const DSTNAT: i32 = -101;
/// Between the network policies and the host's firewall, and after that.
pub(super) const AROUND_FIREWALL: [(&str, i32); 2] = [("arrived", -5), ("admitted", 1000)];

/// Lets the rules redirect new TCP connections for a moment. The router renews it by a datagram to
/// its own port, so it ends when the router stops or hangs.
#[derive(Debug, Clone, Copy)]
pub(super) enum Lease {
    /// Those of containers and Docker.
    Containers = 1,
    /// Those of other pods and the host's programs, after a truncated reply.
    Truncated = 2,
    /// Prolongs that of containers. The next router's first renewal shortens it again.
    Handover = 3,
}

impl Lease {
    pub(super) const RENEWAL: Duration = Duration::from_millis(500);
    const ALL: [Self; 3] = [Self::Containers, Self::Truncated, Self::Handover];
    /// Those with a set of their own.
    const SETS: [Self; 2] = [Self::Containers, Self::Truncated];

    const fn duration(self) -> Duration {
        match self {
            Self::Containers | Self::Truncated => Duration::from_millis(1500),
            Self::Handover => Duration::from_secs(10),
        }
    }

    fn name(self) -> String {
        match self {
            Self::Containers | Self::Handover => "serving",
            Self::Truncated => "truncated",
        }
        .to_owned()
    }

    /// The key is the same for all unicast packets.
    fn set(self) -> Set {
        Set {
            timeout: Some(self.duration()),
            ..set(&self.name(), &[Field::PacketType], BTreeSet::new())
        }
    }

    fn renewed(self, port: u16) -> Rule {
        let renew = vec![
            load(Base::Transport, 8, 1),
            is(&[self as u8]),
            Expr::Meta(Meta::PacketType),
            Expr::Remember(self.name(), Some(self.duration())),
            Expr::Verdict(Verdict::Drop),
        ];
        rule([is_own(), to_port(UDP, port), renew].concat())
    }

    /// Matches all packets while it lasts.
    fn lasts(self) -> Vec<Expr> {
        vec![Expr::Meta(Meta::PacketType), lookup(&self.name(), false)]
    }

    /// Matches new DNS connections while it lasts.
    fn connections(self) -> Vec<Expr> {
        [to_port(TCP, 53), self.lasts()].concat()
    }
}

/// Whose queries on the host itself are a container's. Docker asks from there if the host's
/// resolver is on loopback, and always since release 28.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum HostAskers {
    /// There is no Docker.
    #[default]
    Nobody,
    /// Docker has the control group with this ID.
    ControlGroup(u64),
    /// The kernel cannot tell Docker from other programs.
    All,
}

/// What the table depends on, besides the names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameRules {
    /// The bridge.
    pub bridge: String,
    /// The address ranges of the pods.
    pub ranges: Ranges,
    /// What may follow a name.
    pub domain: String,
    /// The router's port for queries. It is also the number of the zone.
    pub port: u16,
    /// See [`HostAskers`].
    pub askers: HostAskers,
    /// Where the router listens, and whether for TCP.
    pub servers: Vec<(IpAddr, bool)>,
    /// The addresses of this host's named containers, in all their networks.
    pub members: BTreeSet<IpAddr>,
}

impl NameRules {
    /// The table for these values of [`name_hashes`].
    pub fn table(&self, hashes: impl Iterator<Item = u32>) -> Table {
        let raw = |name, at, rules| before_conntrack(&self.bridge, name, at, rules);
        let nat = |name, at, rules| hooked(name, ChainKind::Nat, at, DSTNAT, rules);
        let [known, in_domain] = name_chains(&self.domain, self.port);
        let asked = [KNOWN, IN_DOMAIN].map(|chain| rule([jump(chain)]));
        let mut chains = vec![
            known,
            in_domain,
            chain(ASKED, None, asked.into()),
            chain(TO_BRIDGE, None, self.to_bridge()),
            raw("of_pods", HookPoint::PreRouting, self.of_pods()),
            raw("of_host", HookPoint::Output, self.of_host()),
            nat("prerouting", HookPoint::PreRouting, self.prerouting()),
            nat("output", HookPoint::Output, self.output()),
            hooked(
                "input",
                ChainKind::Filter,
                HookPoint::Input,
                0,
                self.closed(),
            ),
        ];
        chains.extend(self.counting());
        let members = IpFamily::ALL.map(|family| {
            let members = self.members.iter().filter(|one| family.has(**one));
            let members = members.map(|one| octets(*one).into()).collect();
            set(&family.name(MEMBERS), &[family.field()], members)
        });
        let mut sets = vec![set(NAMES, &[Field::Hash], elements(hashes))];
        sets.extend(members);
        sets.extend(Lease::SETS.map(Lease::set));
        let counters = AROUND_FIREWALL.into_iter();
        let counters = counters.flat_map(|(place, _)| [UDP, TCP].map(|one| counter(place, one)));
        Table {
            family: Family::Inet,
            name: TableKind::Names.name(&self.bridge),
            counters: counters.chain([ROUTER_PORT.to_owned()]).collect(),
            sets,
            chains,
        }
    }

    /// Matches packets that leave the network, for each family. A resolver that is a container is
    /// left alone.
    fn leaving(&self) -> impl Iterator<Item = (IpFamily, Vec<Expr>)> {
        let ranges = self.ranges.networks();
        ranges.map(|range| (range.into(), Side::Destination.within(range, is_not)))
    }

    fn by_bridge(&self) -> Vec<Expr> {
        vec![Expr::Meta(Meta::InName), is(&padded(&self.bridge))]
    }

    fn of_pods(&self) -> Vec<Rule> {
        let rules = self.leaving().flat_map(|(family, leaving)| {
            let from = [self.by_bridge(), is_member(family)];
            from.map(|from| asks(&[leaving.clone(), from].concat(), ASKED))
        });
        rules.collect()
    }

    /// Matches Docker's packets, if it has a control group.
    fn of_docker(&self) -> impl Iterator<Item = Vec<Expr>> {
        let id = match self.askers {
            HostAskers::ControlGroup(id) => Some(id),
            HostAskers::Nobody | HostAskers::All => None,
        };
        id.into_iter().flat_map(in_control_group)
    }

    fn of_host(&self) -> Vec<Rule> {
        let mut rules = Vec::from(Lease::ALL.map(|lease| lease.renewed(self.port)));
        rules.push(rule([is_own(), vec![accept()]].concat()));
        let all = (self.askers == HostAskers::All).then(Vec::new);
        rules.extend(self.of_docker().chain(all).map(|asker| asks(&asker, KNOWN)));
        rules.push(asks(&[], IN_DOMAIN));
        rules
    }

    fn prerouting(&self) -> Vec<Rule> {
        // The router of another network takes the connections on its bridge, and has its policies.
        let by_others = vec![Expr::Meta(Meta::InName), is_not(b"weft")];
        let connections = self.leaving().flat_map(|(family, leaving)| {
            let member_by = |bridge| [bridge, is_member(family)].concat();
            let members = [self.by_bridge(), by_others.clone()].map(member_by);
            let from = members.into_iter().map(|from| (from, Lease::Containers));
            let from = from.chain([(self.by_bridge(), Lease::Truncated)]);
            from.map(move |(from, lease)| [leaving.clone(), from, lease.connections()].concat())
        });
        let rules = [is_taken(self.port)].into_iter().chain(connections);
        rules.map(to_bridge).collect()
    }

    /// Docker's queries go to the bridge's address, so that the router can tell them from the host's.
    fn output(&self) -> Vec<Rule> {
        let mut rules = vec![rule([is_own(), vec![accept()]].concat())];
        for asker in self.of_docker() {
            let queries = [is_taken(self.port)]
                .into_iter()
                .chain(Lease::SETS.map(Lease::connections));
            rules.extend(queries.map(|query| to_bridge([query, asker.clone()].concat())));
        }
        let redirect = vec![constant(&self.port.to_be_bytes()), Expr::Redirect];
        rules.push(rule([is_taken(self.port), redirect].concat()));
        if self.servers.contains(&(HOST_TCP.into(), true)) {
            let to_host = translate(HOST_TCP.into(), self.port);
            rules.push(rule([Lease::Truncated.connections(), to_host].concat()));
        }
        rules
    }

    /// The servers on the bridge, with their protocols.
    fn on_bridge(&self) -> impl Iterator<Item = (IpAddr, u8)> {
        let servers = self.servers.iter().filter(|(one, _)| !one.is_loopback());
        servers.map(|&(address, is_tcp)| (address, if is_tcp { TCP } else { UDP }))
    }

    fn to_bridge(&self) -> Vec<Rule> {
        let rules = self.on_bridge().map(|(address, protocol)| {
            let protocol = vec![Expr::Meta(Meta::L4Proto), is(&[protocol])];
            rule([protocol, translate(address, self.port)].concat())
        });
        rules.collect()
    }

    /// Matches what others send to the router's port, with or without translation.
    fn arriving(&self, protocol: u8, translated: fn(&[u8]) -> Expr) -> Vec<Expr> {
        let from_others = vec![
            Expr::Meta(Meta::InName),
            is_not(&padded("lo")),
            tracked(Tracked::IsReply),
            is(&[0]),
        ];
        let translated = flags(Tracked::Status, DST_NAT, translated).into();
        [to_port(protocol, self.port), from_others, translated].concat()
    }

    /// Other networks and machines must not learn the names.
    fn closed(&self) -> Vec<Rule> {
        let listeners = self.on_bridge().filter(|(_, protocol)| *protocol == TCP);
        let connections = listeners.map(|(address, _)| {
            let to_bridge = Side::Destination.within(address.into(), is);
            [to_bridge, self.arriving(TCP, is)].concat()
        });
        let direct = [self.arriving(UDP, is)].into_iter().chain(connections);
        direct
            .map(|direct| rule([direct, drop_as(ROUTER_PORT)].concat()))
            .collect()
    }

    fn counting(&self) -> [Chain; 2] {
        AROUND_FIREWALL.map(|(place, priority)| {
            let rules = [UDP, TCP].map(|protocol| {
                let count = vec![Expr::Count(counter(place, protocol))];
                rule([self.arriving(protocol, is_not), count].concat())
            });
            let (kind, at) = (ChainKind::Filter, HookPoint::Input);
            chain(place, Some(Hook { kind, at, priority }), rules.into())
        })
    }
}

fn translate(to: IpAddr, port: u16) -> Vec<Expr> {
    let family = IpFamily::of(to);
    let translate = vec![
        constant(&octets(to)),
        Expr::Constant {
            value: port.to_be_bytes().to_vec(),
            to: SECOND,
        },
        Expr::Translate {
            family: family.field(),
            port: Some(SECOND),
        },
    ];
    [family.packets(), translate].concat()
}

fn hooked(name: &str, kind: ChainKind, at: HookPoint, priority: i32, rules: Vec<Rule>) -> Chain {
    chain(name, Some(Hook { kind, at, priority }), rules)
}

/// The domain of an additional network is below that of the default one, so its chain comes first.
fn before_conntrack(bridge: &str, name: &str, at: HookPoint, rules: Vec<Rule>) -> Chain {
    hooked(
        name,
        ChainKind::Filter,
        at,
        RAW + i32::from(bridge == "weft"),
        rules,
    )
}

/// The chains [`KNOWN`] and [`IN_DOMAIN`]. They [`take`] the queries that match.
fn name_chains(domain: &str, zone: u16) -> [Chain; 2] {
    let take = |name| take(name, zone);
    let known = (3..=LONGEST_KNOWN).map(|len| is_known(NAME, len));
    let domain = encoded(domain);
    let in_domain = (0..=LONGEST_READ - domain.len()).map(|at| has_domain(NAME + at, &domain));
    [
        chain(KNOWN, None, known.map(take).collect()),
        chain(IN_DOMAIN, None, in_domain.map(take).collect()),
    ]
}

/// Matches an encoded name of this length at this offset, if it is in the set.
fn is_known(at: usize, len: usize) -> Vec<Expr> {
    let mut name = vec![load(Base::Transport, length(at + len - 1), 1), is(&[0])];
    for part in parts(len) {
        name.extend(any_case(at + part.start, part.len()));
        name.extend([Expr::Hash(length(part.len())), lookup(NAMES, false)]);
    }
    name
}

/// Matches an encoded domain at this offset.
fn has_domain(at: usize, domain: &[u8]) -> Vec<Expr> {
    let mut exprs = Vec::new();
    for (start, part) in (at..).step_by(REGISTER).zip(domain.chunks(REGISTER)) {
        exprs.extend(any_case(start, part.len()));
        exprs.push(is(part));
    }
    exprs
}

/// Puts a datagram that matches into this zone.
fn take(condition: Vec<Expr>, zone: u16) -> Rule {
    rule(
        [
            condition,
            vec![constant(&zone.to_ne_bytes()), Expr::SetZone, accept()],
        ]
        .concat(),
    )
}

fn is_taken(zone: u16) -> Vec<Expr> {
    vec![
        Expr::Meta(Meta::L4Proto),
        is(&[UDP]),
        tracked(Tracked::Zone),
        is(&zone.to_ne_bytes()),
    ]
}

/// The elements of the set [`NAMES`] for these values of [`name_hashes`].
pub(super) fn elements(hashes: impl Iterator<Item = u32>) -> BTreeSet<Element> {
    hashes
        .map(|hash| hash.to_ne_bytes().to_vec().into())
        .collect()
}

/// The name of the counter at a place of [`AROUND_FIREWALL`].
pub(super) fn counter(place: &str, protocol: u8) -> String {
    let protocol = if protocol == TCP { "tcp" } else { "udp" };
    format!("{QUERIES}_{place}_{protocol}")
}

fn to_port(protocol: u8, port: u16) -> Vec<Expr> {
    vec![
        Expr::Meta(Meta::L4Proto),
        is(&[protocol]),
        load(Base::Transport, 2, 2),
        is(&port.to_be_bytes()),
    ]
}

fn is_own() -> Vec<Expr> {
    vec![Expr::Meta(Meta::Mark), is(&OWN_MARK.to_ne_bytes())]
}

fn is_member(family: IpFamily) -> Vec<Expr> {
    vec![
        family.load(Side::Source),
        lookup(&family.name(MEMBERS), false),
    ]
}

fn to_bridge(condition: Vec<Expr>) -> Rule {
    rule([condition, vec![jump(TO_BRIDGE)]].concat())
}

/// Leads a query to a chain. Resolvers that ask the root servers themselves do not set the flag
/// "recursion desired".
fn asks(condition: &[Expr], chain: &str) -> Rule {
    let query = [
        // A standard query (RFC 1035 §4.1.1).
        load(Base::Transport, 8 + 2, 1),
        Expr::Mask(vec![0xf8]),
        is(&[0]),
        load(Base::Transport, 8 + 2, 1),
        Expr::Mask(vec![1]),
        is(&[1]),
    ];
    rule([&to_port(UDP, 53), &query[..], condition, &[jump(chain)]].concat())
}

/// Loads a part of the name, without its case.
fn any_case(at: usize, len: usize) -> [Expr; 2] {
    [
        load(Base::Transport, length(at), length(len)),
        Expr::Mask(vec![ANY_CASE; len]),
    ]
}

/// A name as rules see it.
fn encoded(name: &str) -> Vec<u8> {
    let bytes = name.split('.').chain([""]).flat_map(|label| {
        let len = u8::try_from(label.len()).unwrap_or(u8::MAX);
        [len].into_iter().chain(label.bytes())
    });
    bytes.map(|byte| byte & ANY_CASE).collect()
}

/// What the set has of a name.
pub fn name_hashes(name: &str) -> impl Iterator<Item = u32> + use<> {
    let name = encoded(name);
    parts(name.len()).map(move |part| hash(&name[part]))
}

/// The parts of an encoded name that are hashed: the first bytes, with the first label's length, and
/// the last ones, with the end. The router passes on a query that matches by chance.
fn parts(len: usize) -> impl Iterator<Item = Range<usize>> {
    let last = (len > REGISTER).then(|| len - REGISTER..len);
    std::iter::once(0..len.min(REGISTER)).chain(last)
}

fn length(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

const fn tracked(key: Tracked) -> Expr {
    Expr::Tracked {
        key,
        to: Register::FIRST,
    }
}
