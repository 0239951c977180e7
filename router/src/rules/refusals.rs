//! Logs the failures of connections that leave nothing in conntrack:
//! - The kernel forgets a connection at once if it is refused, and keeps no ICMP error.
//! - A pod sends no packet to an address whose owner it cannot find. It only asks again and again.
//!
//! A refusal is logged while it has the server's address. A set remembers that of the Service
//! ([`Services`]), because not all kernels add the conntrack entry to a logged packet.
//!
//! The tables are apart from the others, which a kernel without `nft_log` would refuse with them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use etherparse::LaxSlicedPacket;
use hostnet::nft::{
    Base, Expr, Family, Field, HookPoint, LoggedPacket, Meta, Nft, NftError, Register, Set, Table,
    Tracked, padded,
};

use super::{
    ACK, DST_NAT, ICMP, ICMPV6, IpFamily, NEIGHBOUR_SOLICIT, RST, SYN, Side, TCP, TableKind, UDP,
    accept, address_of, chain, filter, flags, goto, is, is_ipv6, is_not, load, rule, set,
    transport_bits, unconfirmed,
};

/// Bytes of a packet that are logged: two IPv6 headers, ICMPv6, and TCP up to its flags.
pub const LOGGED: u32 = 104;
/// The counter of the refusals beyond the limits, of which a sample is logged.
pub const COUNTER: &str = "refusals";
/// Packets that a rule logs in a second.
const LIMIT: u32 = 300;
/// Of these, a client gets this many before the sample, where a flood of another would drown them.
const LIMIT_OF_CLIENT: u32 = 50;
/// Before an answer gets the address of a Service, and after it has got that of a masqueraded pod.
const BEFORE_TRANSLATION: i32 = 50;
/// The state of an ICMP error about a tracked connection.
const RELATED: u32 = 1 << 2;
const CLOSED_PORT: &str = "port unreachable";
/// The texts of logged packets. ARP requests have no IP header.
const ARP: &str = "arp";
const REFUSED: &str = "refused";
const SAMPLED: &str = "sampled";
/// Follows the text if [`SERVICES`] has the connection.
const TRANSLATED: &str = "_translated";
/// The set behind [`Services`], and how long it keeps an element for the reader.
const SERVICES: &str = "services";
const SERVICES_FOR: Duration = Duration::from_secs(3);

/// What a logged packet says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Logged {
    /// An attempt has failed.
    Refusal(Refusal),
    /// A client looks for a MAC address, and may find it.
    Search {
        /// Who asks.
        client: IpAddr,
        /// For whom.
        server: IpAddr,
    },
}

/// A reset or an ICMP error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refusal {
    /// Who has tried to connect.
    pub client: SocketAddr,
    /// To whom.
    pub server: SocketAddr,
    /// The address that the client has sent to.
    pub asked: IpAddr,
    /// TCP or UDP.
    pub protocol: u8,
    /// The sender and the meaning of an ICMP error.
    pub icmp: Option<(IpAddr, &'static str)>,
}

impl Refusal {
    /// Whether the server itself sends the ICMP error for a port without a program.
    pub fn is_of_closed_port(&self) -> bool {
        self.protocol == UDP && self.icmp == Some((self.server.ip(), CLOSED_PORT))
    }
}

/// The tables that send the packets to this group. For `follows_nat`, see [`unconfirmed::Drops`].
pub fn tables(bridge: &str, group: u16, follows_nat: bool) -> [Table; 2] {
    let log = |prefix: &str| {
        let (len, prefix) = (LOGGED, prefix.to_owned());
        Expr::Log { group, len, prefix }
    };
    let with = |protocol: u8, offset, value: &[u8]| {
        let len = u32::try_from(value.len()).unwrap_or_default();
        let field = load(Base::Transport, offset, len);
        [Expr::Meta(Meta::L4Proto), is(&[protocol]), field, is(value)]
    };
    // Only the reset for a closed port has the sequence number 0 (RFC 9293 §3.10.7.1).
    let is_reset = [load(Base::Transport, 4, 4), is(&[0; 4])];
    let is_reset = [&is_reset[..], &with(TCP, 13, &[RST | ACK])].concat();
    let (key, to) = (Tracked::IsReply, Register::FIRST);
    let is_error = [
        // The types of all errors are below 16.
        &transport_bits(0, [0xf0, 0, 0, 0], is)[..],
        &flags(Tracked::State, RELATED, is_not),
        // A client's error about a late answer is no refusal.
        &[Expr::Tracked { key, to }, is(&[1])],
    ]
    .concat();
    let refusals = |name, at, then: &[Expr]| {
        let rules = [&is_reset, &is_error].map(|is| rule([is, then].concat()));
        let rules = [unconfirmed::passed(), rules].concat();
        chain(name, filter(at, BEFORE_TRANSLATION), rules)
    };
    let by_bridge = |side| [Expr::Meta(side), is(&padded(bridge))];
    let of_pods = [
        &by_bridge(Meta::OutName)[..],
        &by_bridge(Meta::InName),
        &flags(Tracked::Status, DST_NAT, is_not),
    ];
    let of_pods = of_pods.map(|is| rule([is, &[goto("rationed")]].concat()));
    let of_pods = [&[unconfirmed::refused()][..], &of_pods].concat();
    let logging = |name, prefix| {
        let mut rules = Vec::new();
        for (family, icmp) in [(IpFamily::V4, ICMP), (IpFamily::V6, ICMPV6)] {
            rules.extend([TCP, icmp].map(|protocol| {
                let logged = vec![log(&format!("{prefix}{TRANSLATED}")), accept()];
                rule([remember_service(family, protocol), logged].concat())
            }));
        }
        rules.push(rule([log(prefix)]));
        chain(name, None, rules)
    };
    let mut rationed = Vec::from(IpFamily::ALL.map(|family| {
        let within_limits = vec![
            family.load(Side::Destination),
            Expr::LimitEach(family.name(REFUSED), LIMIT_OF_CLIENT),
            Expr::Limit(LIMIT),
            goto("log_refused"),
        ];
        rule([family.packets(), within_limits].concat())
    }));
    let count = Expr::Count(COUNTER.to_owned());
    rationed.push(rule([count, Expr::Limit(LIMIT), goto("log_sampled")]));
    let from_others = [
        Expr::Meta(Meta::InName),
        is_not(&padded("lo")),
        goto("rationed"),
    ];
    let refused = vec![
        logging("log_refused", REFUSED),
        logging("log_sampled", SAMPLED),
        chain("rationed", None, rationed),
        chain("of_pods", None, of_pods),
        refusals("refused", HookPoint::PostRouting, &[goto("of_pods")]),
        refusals("to_node", HookPoint::Input, &from_others),
    ];
    let refused = [unconfirmed::chains(bridge, follows_nat), refused].concat();

    let log = |prefix| [Expr::Limit(LIMIT), log(prefix)];
    let is_arp = [Expr::Meta(Meta::Protocol), is(&[0x08, 0x06])];
    let is_request = [load(Base::Network, 6, 2), is(&[0, 1])];
    let is_solicitation = with(ICMPV6, 0, &[NEIGHBOUR_SOLICIT]);
    let asked = vec![
        rule([&is_arp[..], &is_request, &log(ARP)].concat()),
        rule([&is_ipv6()[..], &is_solicitation, &log("")].concat()),
    ];
    // Broadcasts pass here, and the frames between pods do not.
    let asked = chain("asked", filter(HookPoint::Input, 0), asked);
    let table = |family, counters, sets, chains| Table {
        family,
        name: TableKind::Refusals.name(bridge),
        counters,
        sets,
        chains,
    };
    [
        table(
            Family::Inet,
            [COUNTER, unconfirmed::NOT_FOLLOWED]
                .map(str::to_owned)
                .into(),
            sets(),
            refused,
        ),
        table(Family::Bridge, Vec::new(), Vec::new(), vec![asked]),
    ]
}

/// The sets that hold the limit of each client, and the Services.
fn sets() -> Vec<Set> {
    let of_family = |family: IpFamily| {
        let dynamic = |name, key: &[Field], timeout| Set {
            timeout: Some(timeout),
            ..set(&family.name(name), key, BTreeSet::new())
        };
        let address = family.field();
        [
            dynamic(REFUSED, &[address], Duration::from_secs(1)),
            dynamic(
                SERVICES,
                &[Field::Port, Field::Port, address, address, address],
                SERVICES_FOR,
            ),
        ]
    };
    [IpFamily::ALL.map(of_family).concat(), unconfirmed::sets()].concat()
}

/// Adds a translated connection to [`SERVICES`]. `nft` needs the packet's protocol to load a listed
/// port.
fn remember_service(family: IpFamily, protocol: u8) -> Vec<Expr> {
    let (field, words) = (family.field(), family.words());
    let key = [
        (Tracked::ClientPort, 0),
        (Tracked::ServerPort, 1),
        (Tracked::Client(field), 2),
        (Tracked::Server(field), 2 + words),
        (Tracked::Asked(field), 2 + 2 * words),
    ];
    let parts = [
        &family.packets()[..],
        &[Expr::Meta(Meta::L4Proto), is(&[protocol])],
        &flags(Tracked::Status, DST_NAT, is_not),
        &key.map(|(key, at)| Expr::Tracked {
            key,
            to: Register(at),
        }),
        &[Expr::Remember(family.name(SERVICES), None)],
    ];
    parts.concat()
}

/// The addresses that the clients of the last logged refusals have sent to, by client and server.
#[derive(Debug, Default)]
pub struct Services(BTreeMap<[SocketAddr; 2], IpAddr>);

impl Services {
    /// Reads them from the `inet` table with this name.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn read(nft: &mut Nft, table: &str) -> Result<Self, NftError> {
        let parse = |key: &[u8]| {
            let (ports, addresses) = key.split_first_chunk::<8>()?;
            let len = addresses.len() / 3;
            let address = |index: usize| address_of(&addresses[index * len..][..len]);
            let port = |index: usize| u16::from_be_bytes([ports[4 * index], ports[4 * index + 1]]);
            let end = |index| Some(SocketAddr::new(address(index)?, port(index)));
            Some(([end(0)?, end(1)?], address(2)?))
        };
        let mut all = BTreeMap::new();
        for family in IpFamily::ALL {
            let elements = nft.contents(Family::Inet, table, &family.name(SERVICES), false)?;
            all.extend(elements.iter().filter_map(|element| parse(&element.key)));
        }
        Ok(Self(all))
    }
}

/// Whether [`COUNTER`] has counted this packet.
pub fn is_counted(packet: &LoggedPacket) -> bool {
    packet.prefix.starts_with(SAMPLED)
}

/// Whether reading this packet needs the [`Services`].
pub fn is_translated(packet: &LoggedPacket) -> bool {
    packet.prefix.ends_with(TRANSLATED)
}

/// RFC 792, RFC 1812 §5.2.7.1 and RFC 4443 §3. `None` for what is no failure.
pub(crate) const fn meaning(protocol: u8, kind: u8, code: u8) -> Option<&'static str> {
    Some(match (protocol, kind, code) {
        (ICMP, 3, 0 | 6) | (ICMPV6, 1, 0) => "network unreachable",
        (ICMP, 3, 1 | 7) | (ICMPV6, 1, 3) => "host unreachable",
        (ICMP, 3, 3) | (ICMPV6, 1, 4) => CLOSED_PORT,
        (ICMP, 3, 2 | 9 | 10 | 13) | (ICMPV6, 1, 1 | 5 | 6) => "prohibited",
        (ICMP, 11, 0) | (ICMPV6, 3, 0) => "time exceeded",
        _ => return None,
    })
}

impl Logged {
    /// `None` if the packet says nothing of the kind.
    pub fn read(packet: &LoggedPacket, services: &Services) -> Option<Self> {
        // A pod announces its own address by asking for it.
        let search = |client, server| (client != server).then_some(Self::Search { client, server });
        if packet.prefix == ARP {
            // The sender's and the target's address (RFC 826).
            let address = |at| Some(IpAddr::from(*packet.bytes.get(at..)?.first_chunk::<4>()?));
            return search(address(14)?, address(24)?);
        }
        let ends = |addresses: [IpAddr; 2], ports: &[u8]| {
            let port = |at: usize| Some(u16::from_be_bytes(*ports.get(at..)?.first_chunk()?));
            Some([(addresses[0], port(0)?), (addresses[1], port(2)?)].map(SocketAddr::from))
        };
        let (addresses, protocol, payload) = ip_packet(&packet.bytes)?;
        let (client, server, protocol, icmp) = match (protocol, payload) {
            (TCP, _) => {
                let [server, client] = ends(addresses, payload)?;
                (client, server, TCP, None)
            }
            (ICMPV6, &[NEIGHBOUR_SOLICIT, ..]) => {
                let target = Ipv6Addr::from(*payload.get(8..)?.first_chunk::<16>()?);
                return search(addresses[0], target.into());
            }
            (_, &[kind, code, ..]) => {
                let icmp = (addresses[0], meaning(protocol, kind, code)?);
                let (quoted, protocol, header) = ip_packet(payload.get(8..)?)?;
                // A segment without SYN is no attempt. Some routers quote too little to tell.
                let opens = protocol == TCP && header.get(13).is_none_or(|flags| flags & SYN != 0);
                let [client, server] = ends(quoted, header).filter(|_| opens || protocol == UDP)?;
                (client, server, protocol, Some(icmp))
            }
            _ => return None,
        };
        let service = services
            .0
            .get(&[client, server])
            .filter(|_| is_translated(packet));
        Some(Self::Refusal(Refusal {
            client,
            server,
            asked: service.copied().unwrap_or(server.ip()),
            protocol,
            icmp,
        }))
    }
}

/// The source and the destination, the protocol and the payload of a packet that may be truncated.
pub(crate) fn ip_packet(bytes: &[u8]) -> Option<([IpAddr; 2], u8, &[u8])> {
    let net = LaxSlicedPacket::from_ip(bytes).ok()?.net?;
    let (addresses, payload) = match &net {
        etherparse::LaxNetSlice::Ipv4(ip) => {
            let header = ip.header();
            let addresses = [header.source_addr(), header.destination_addr()];
            (addresses.map(IpAddr::from), ip.payload())
        }
        etherparse::LaxNetSlice::Ipv6(ip) => {
            let header = ip.header();
            let addresses = [header.source_addr(), header.destination_addr()];
            (addresses.map(IpAddr::from), ip.payload())
        }
        etherparse::LaxNetSlice::Arp(_) => return None,
    };
    Some((addresses, payload.ip_number.0, payload.payload))
}

#[cfg(test)]
mod tests {
    use etherparse::{Icmpv6Type, PacketBuilder, icmpv6::DestUnreachableCode};

    use super::*;

    #[test]
    fn error_names_its_sender_and_the_attempt_that_it_quotes() {
        let [client, server, node] = [1, 2, 3].map(|last| Ipv6Addr::from_bits(0xfd << 120 | last));
        for opens in [true, false] {
            let (mut quoted, mut bytes) = (Vec::new(), Vec::new());
            let sent = PacketBuilder::ipv6(client.octets(), server.octets(), 9);
            let sent = sent.tcp(40_000, 80, 1, 1000);
            let sent = if opens { sent.syn() } else { sent.fin() };
            sent.write(&mut quoted, &[0; 100]).unwrap();
            let error = PacketBuilder::ipv6(node.octets(), client.octets(), 9);
            let kind = Icmpv6Type::DestinationUnreachable(DestUnreachableCode::NoRoute);
            error.icmpv6(kind).write(&mut bytes, &quoted).unwrap();
            let read = |len: usize| {
                Logged::read(
                    &LoggedPacket {
                        prefix: REFUSED.to_owned(),
                        bytes: bytes[..len].to_vec(),
                        header: Vec::new(),
                    },
                    &Services::default(),
                )
            };
            let expected = Logged::Refusal(Refusal {
                client: (client, 40_000).into(),
                server: (server, 80).into(),
                asked: server.into(),
                protocol: TCP,
                icmp: Some((node.into(), "network unreachable")),
            });
            assert_eq!(read(LOGGED as usize), opens.then_some(expected));
            assert!((0..90).all(|len| read(len).is_none()));
        }
    }
}
