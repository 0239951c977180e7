//! Logs the failures of pods' connections that leave nothing in conntrack:
//! - The kernel forgets a connection at once if it is refused.
//! - A pod sends no packet to an address whose owner it cannot find. It only asks again and again.
//!
//! The tables are apart from the others, which a kernel without `nft_log` would refuse with them.

use std::net::{IpAddr, Ipv6Addr};

use etherparse::LaxSlicedPacket;
use hostnet::nft::{
    Base, Expr, Family, HookPoint, LoggedPacket, Meta, Register, Table, Tracked, padded,
};

use super::{ACK, ICMPV6, TCP, TableKind, UDP, chain, filter, is, is_ipv6, load, rule};

/// Bytes of a packet that are logged: two IPv6 headers, ICMPv6 and ports.
pub const LOGGED: u32 = 96;
/// Packets that a rule logs in a second.
const LIMIT: u32 = 100;
/// Before an answer gets the address of a Service, and after it has got that of a masqueraded pod.
const BEFORE_TRANSLATION: i32 = 50;
const ICMP: u8 = 1;
const RST: u8 = 4;
/// "Destination unreachable", with the codes for a closed port and a firewall (RFC 792, RFC 1812
/// §5.2.7.1 and RFC 4443 §3.1).
const UNREACHABLE: (u8, [u8; 4]) = (3, [3, 9, 10, 13]);
const UNREACHABLE_V6: (u8, [u8; 4]) = (1, [1, 4, 5, 6]);
const NEIGHBOUR_SOLICITATION: u8 = 135;
/// The text of logged ARP requests, which have no IP header.
const ARP: &str = "arp";

/// What a logged packet says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refusal {
    /// Who has tried to connect.
    pub client: IpAddr,
    /// To whom.
    pub server: IpAddr,
    /// The protocol and the server's port. `None`: the client has only looked for the server's MAC
    /// address, and may have found it.
    pub port: Option<(u8, u16)>,
}

/// The tables that send the packets to this group.
pub fn tables(bridge: &str, group: u16) -> [Table; 2] {
    let log = |prefix: &str, parts: &[&[Expr]]| {
        let (len, prefix) = (LOGGED, prefix.to_owned());
        let log = [Expr::Limit(LIMIT), Expr::Log { group, len, prefix }];
        rule([&parts.concat(), &log[..]].concat())
    };
    let with = |protocol: u8, offset, value: &[u8]| {
        let len = u32::try_from(value.len()).unwrap_or_default();
        let field = load(Base::Transport, offset, len);
        [Expr::Meta(Meta::L4Proto), is(&[protocol]), field, is(value)]
    };
    let to_pod = [Expr::Meta(Meta::OutName), is(&padded(bridge))];
    // Only the reset for a closed port has the sequence number 0 (RFC 9293 §3.10.7.1).
    let is_reset = [load(Base::Transport, 13, 1), is(&[RST | ACK])];
    // A client's error about a late answer is no refusal.
    let (key, to) = (Tracked::IsReply, Register::FIRST);
    let to_client = [Expr::Tracked { key, to }, is(&[1])];
    let is_request = [load(Base::Network, 6, 2), is(&[0, 1])];
    let refused = vec![
        log("", &[&with(TCP, 4, &[0; 4]), &is_reset, &to_pod]),
        log("", &[&with(ICMP, 0, &[UNREACHABLE.0]), &to_pod, &to_client]),
        log(
            "",
            &[&with(ICMPV6, 0, &[UNREACHABLE_V6.0]), &to_pod, &to_client],
        ),
    ];
    let asked = vec![
        log(
            ARP,
            &[
                &[Expr::Meta(Meta::Protocol), is(&[0x08, 0x06])],
                &is_request,
            ],
        ),
        log(
            "",
            &[&is_ipv6(), &with(ICMPV6, 0, &[NEIGHBOUR_SOLICITATION])],
        ),
    ];
    let table = |family, chain| Table {
        family,
        name: TableKind::Refusals.name(bridge),
        counters: Vec::new(),
        sets: Vec::new(),
        chains: vec![chain],
    };
    let leaving = filter(HookPoint::PostRouting, BEFORE_TRANSLATION);
    [
        table(Family::Inet, chain("refused", leaving, refused)),
        // Broadcasts pass here, and the frames between pods do not.
        table(
            Family::Bridge,
            chain("asked", filter(HookPoint::Input, 0), asked),
        ),
    ]
}

impl Refusal {
    /// `None` if the packet says nothing of the kind.
    pub fn read(packet: &LoggedPacket) -> Option<Self> {
        let asked = |client, server| Self {
            client,
            server,
            port: None,
        };
        if packet.prefix == ARP {
            // The sender's and the target's address (RFC 826).
            let address = |at| Some(IpAddr::from(*packet.bytes.get(at..)?.first_chunk::<4>()?));
            return Some(asked(address(14)?, address(24)?));
        }
        let ([source, destination], protocol, payload) = ip_packet(&packet.bytes)?;
        let (kind, codes) = match protocol {
            ICMP => UNREACHABLE,
            _ => UNREACHABLE_V6,
        };
        let (client, server, protocol, port) = match (protocol, payload) {
            (TCP, &[high, low, ..]) => (destination, source, TCP, [high, low]),
            (ICMPV6, &[NEIGHBOUR_SOLICITATION, ..]) => {
                let target = Ipv6Addr::from(*payload.get(8..)?.first_chunk::<16>()?);
                return Some(asked(source, target.into()));
            }
            (ICMP | ICMPV6, &[found, code, ..]) if found == kind && codes.contains(&code) => {
                match ip_packet(payload.get(8..)?)? {
                    ([client, server], protocol @ (TCP | UDP), &[_, _, high, low, ..]) => {
                        (client, server, protocol, [high, low])
                    }
                    _ => return None,
                }
            }
            _ => return None,
        };
        Some(Self {
            port: Some((protocol, u16::from_be_bytes(port))),
            ..asked(client, server)
        })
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
    fn error_of_ipv6_names_the_packet_that_it_quotes() {
        let [client, server, node] = [1, 2, 3].map(|last| Ipv6Addr::from_bits(0xfd << 120 | last));
        let mut quoted = Vec::new();
        let query = PacketBuilder::ipv6(client.octets(), server.octets(), 9).udp(40_000, 53);
        query.write(&mut quoted, &[0; 100]).unwrap();
        for (code, is_refused) in [
            (DestUnreachableCode::Port, true),
            (DestUnreachableCode::NoRoute, false),
        ] {
            let error = PacketBuilder::ipv6(node.octets(), client.octets(), 9);
            let error = error.icmpv6(Icmpv6Type::DestinationUnreachable(code));
            let mut bytes = Vec::new();
            error.write(&mut bytes, &quoted).unwrap();
            let read = |len: usize| {
                Refusal::read(&LoggedPacket {
                    prefix: String::new(),
                    bytes: bytes[..len].to_vec(),
                    header: Vec::new(),
                })
            };
            let expected = Refusal {
                client: client.into(),
                server: server.into(),
                port: Some((UDP, 53)),
            };
            assert_eq!(read(LOGGED as usize), is_refused.then_some(expected));
            assert!((0..90).all(|len| read(len).is_none()));
        }
    }
}
