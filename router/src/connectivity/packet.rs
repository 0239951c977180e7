//! The frames that an endpoint sends and reads: ARP and neighbour discovery, ping, UDP, the
//! beginning of TCP connections, and ICMP errors.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::icmpv6::NeighborAdvertisementHeader;
use etherparse::{
    Icmpv4Slice, Icmpv4Type, Icmpv6Slice, Icmpv6Type, IpHeaders, IpNumber, IpSlice, LaxIpSlice,
    PacketBuilder, PacketBuilderStep, TcpHeaderSlice, UdpHeaderSlice, ip_number,
};
use fastpath::VnetHdr;
use node::kernel_path::offer::{TRANSPORT_HEADER, ip_header};
use wire::arp::{self, Arp, Operation};
use wire::ethernet::{self, HEADER_LEN};
use wire::{Mac, checksum, ndp};

/// Offset of the checksum in a TCP header.
const TCP_CHECKSUM: u16 = 16;
const TTL: u8 = 64;
/// Neighbour discovery is valid only with the full hop limit (RFC 4861 §7.1).
const NDP_HOP_LIMIT: u8 = 255;

/// An interface with its addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Station {
    /// The MAC address.
    pub mac: Mac,
    /// The IP address.
    pub ip: IpAddr,
}

/// The type of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// ICMP echo.
    Echo {
        /// Whether it is the reply.
        reply: bool,
        /// Identifier.
        identifier: u16,
        /// Sequence number.
        sequence: u16,
    },
    /// UDP.
    Udp {
        /// Source port.
        source: u16,
        /// Destination port.
        destination: u16,
    },
    /// TCP.
    Tcp {
        /// Source port.
        source: u16,
        /// Destination port.
        destination: u16,
        /// Sequence number.
        sequence: u32,
        /// What the segment does.
        segment: Segment,
    },
}

/// The role of a TCP segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Segment {
    /// Opens a connection.
    Open,
    /// Refuses a connection.
    Refuse {
        /// Sequence number of the segment that opened it, plus 1.
        acknowledged: u32,
    },
    /// Any other, or unknown because only the beginning of the header is there.
    Other,
}

/// A packet between two stations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet<'a> {
    /// The sender.
    pub from: Station,
    /// The receiver.
    pub to: Station,
    /// Its type.
    pub transport: Transport,
    /// Its data.
    pub data: &'a [u8],
}

/// The content of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Frame<'a> {
    /// A request for the MAC address of an IP address.
    Request {
        /// The sender.
        from: Station,
        /// The requested address.
        target: IpAddr,
    },
    /// An interface with its address.
    Neighbour(Station),
    /// A ping, its answer, a UDP datagram or a TCP segment.
    Packet(Packet<'a>),
    /// An ICMP error about a packet that was sent before.
    Refused {
        /// The address that sent the error.
        by: IpAddr,
        /// The packet that caused the error.
        transport: Transport,
        /// The largest packet that passes, if this one was too big.
        mtu: Option<u16>,
    },
}

impl Packet<'_> {
    /// The frame with this packet. It must not be fragmented.
    pub fn frame(&self) -> Vec<u8> {
        let headers = headers(self.from, self.to, TTL);
        let mut frame = Vec::new();
        let written = match self.transport {
            Transport::Echo {
                reply,
                identifier,
                sequence,
            } => match (self.from.ip, reply) {
                (IpAddr::V4(_), false) => headers
                    .icmpv4_echo_request(identifier, sequence)
                    .write_to_vec(&mut frame, self.data),
                (IpAddr::V4(_), true) => headers
                    .icmpv4_echo_reply(identifier, sequence)
                    .write_to_vec(&mut frame, self.data),
                (IpAddr::V6(_), false) => headers
                    .icmpv6_echo_request(identifier, sequence)
                    .write_to_vec(&mut frame, self.data),
                (IpAddr::V6(_), true) => headers
                    .icmpv6_echo_reply(identifier, sequence)
                    .write_to_vec(&mut frame, self.data),
            },
            Transport::Udp {
                source,
                destination,
            } => headers
                .udp(source, destination)
                .write_to_vec(&mut frame, self.data),
            Transport::Tcp {
                source,
                destination,
                sequence,
                segment,
            } => {
                let tcp = headers.tcp(source, destination, sequence, u16::MAX);
                let tcp = match segment {
                    Segment::Open => tcp.syn(),
                    Segment::Refuse { acknowledged } => tcp.rst().ack(acknowledged),
                    Segment::Other => tcp,
                };
                tcp.write_to_vec(&mut frame, self.data)
            }
        };
        debug_assert!(written.is_ok(), "{written:?}");
        frame
    }
}

/// The Ethernet and IP headers of a packet. etherparse adds lengths and checksums.
fn headers(from: Station, to: Station, ttl: u8) -> PacketBuilderStep<IpHeaders> {
    let ethernet = PacketBuilder::ethernet2(from.mac.0, to.mac.0);
    let v6 = |ip| match ip {
        IpAddr::V4(v4) => Ipv4Addr::to_ipv6_mapped(&v4).octets(),
        IpAddr::V6(v6) => v6.octets(),
    };
    match (from.ip, to.ip) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            ethernet.ipv4(source.octets(), destination.octets(), ttl)
        }
        (source, destination) => ethernet.ipv6(v6(source), v6(destination), ttl),
    }
}

/// A broadcast request for the MAC address of `target`.
pub fn request(from: Station, target: IpAddr) -> Vec<u8> {
    match (from.ip, target) {
        (IpAddr::V4(ip), IpAddr::V4(target)) => Arp::request(from.mac, ip, target)
            .frame(Mac::BROADCAST)
            .to_vec(),
        (_, IpAddr::V4(_)) => Vec::new(),
        (_, IpAddr::V6(target)) => {
            // The solicited-node group of the target (RFC 4291 §2.7.1, RFC 2464 §7).
            let [.., a, b, c] = target.octets();
            let group = Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c]);
            let to = Station {
                mac: Mac([0x33, 0x33, 0xff, a, b, c]),
                ip: group.into(),
            };
            neighbour_message(from, to, Icmpv6Type::NeighborSolicitation, target)
        }
    }
}

/// The answer of `from` to a request of `to` for its address.
pub fn answer(from: Station, to: Station) -> Vec<u8> {
    match (from.ip, to.ip) {
        (IpAddr::V4(ip), IpAddr::V4(asker)) => Arp::request(to.mac, asker, ip)
            .reply(from.mac)
            .frame(to.mac)
            .to_vec(),
        (IpAddr::V6(ip), _) => {
            let answer = Icmpv6Type::NeighborAdvertisement(NeighborAdvertisementHeader {
                router: false,
                solicited: true,
                r#override: true,
            });
            neighbour_message(from, to, answer, ip)
        }
        _ => Vec::new(),
    }
}

/// A neighbour solicitation or advertisement, with the sender's MAC address as its option.
fn neighbour_message(from: Station, to: Station, kind: Icmpv6Type, target: Ipv6Addr) -> Vec<u8> {
    // The source link-layer address, or the target's (RFC 4861 §4.6.1).
    let option = match kind {
        Icmpv6Type::NeighborSolicitation => 1,
        _ => 2,
    };
    let data = [&target.octets()[..], &[option, 1], &from.mac.0].concat();
    let mut frame = Vec::new();
    let headers = headers(from, to, NDP_HOP_LIMIT);
    let written = headers.icmpv6(kind).write_to_vec(&mut frame, &data);
    debug_assert!(written.is_ok(), "{written:?}");
    frame
}

/// Parses a frame. `None` if it is of another type or damaged.
pub fn read(frame: &[u8]) -> Option<Frame<'_>> {
    if let Ok(arp) = arp::parse(frame) {
        let from = Station {
            mac: arp.sender_mac,
            ip: arp.sender_ip.into(),
        };
        return match arp.operation {
            Operation::Request => Some(Frame::Request {
                from,
                target: arp.target_ip.into(),
            }),
            Operation::Reply => Some(Frame::Neighbour(from)),
            Operation::Other(_) => None,
        };
    }
    let source = ethernet::src(frame)?;
    if let Some(asked) = ndp::solicitation(frame) {
        let from = Station {
            mac: source,
            ip: asked.source.into(),
        };
        let target = asked.target.into();
        return Some(Frame::Request { from, target });
    }
    if let Some(ip) = ndp::advertisement(frame) {
        let ip = ip.into();
        return Some(Frame::Neighbour(Station { mac: source, ip }));
    }
    let ip = IpSlice::from_slice(frame.get(HEADER_LEN..)?).ok()?;
    let (protocol, payload) = (ip.payload_ip_number(), ip.payload().payload);
    if ip.is_fragmenting_payload() || !has_valid_checksum(&ip) {
        return None;
    }
    if let Some((transport, data)) = transport(protocol, payload) {
        return Some(Frame::Packet(Packet {
            from: Station {
                mac: source,
                ip: ip.source_addr(),
            },
            to: Station {
                mac: ethernet::dst(frame)?,
                ip: ip.destination_addr(),
            },
            transport,
            data,
        }));
    }
    let (mtu, quoted) = icmp_error(protocol, payload)?;
    let (quoted, _) = LaxIpSlice::from_slice(quoted).ok()?;
    if quoted.is_fragmenting_payload() {
        return None;
    }
    let (transport, _) = transport(quoted.payload_ip_number(), quoted.payload().payload)?;
    Some(Frame::Refused {
        by: ip.source_addr(),
        transport,
        mtu,
    })
}

fn has_valid_checksum(ip: &IpSlice<'_>) -> bool {
    let IpNumber(protocol) = ip.payload_ip_number();
    let payload = ip.payload().payload;
    // UDP over IPv4 may omit its checksum (RFC 768).
    if protocol == checksum::PROTOCOL_UDP && payload.get(6..8) == Some(&[0, 0]) {
        return true;
    }
    pseudo_header(ip).is_some_and(|pseudo| checksum::fold(checksum::sum(pseudo, payload)) == 0xffff)
}

/// Undoes the checksum of a TCP segment. Returns the header that leaves it to the network card.
pub fn offload_checksum(frame: &mut [u8]) -> Option<VnetHdr> {
    let ip = IpSlice::from_slice(frame.get(HEADER_LEN..)?).ok()?;
    let partial = checksum::fold(pseudo_header(&ip)?);
    let csum_start = u16::try_from(HEADER_LEN + ip_header(ip.source_addr())).ok()?;
    let field = frame.get_mut(usize::from(csum_start + TCP_CHECKSUM)..)?;
    *field.first_chunk_mut()? = partial.to_be_bytes();
    Some(VnetHdr {
        needs_csum: true,
        csum_start,
        csum_offset: TCP_CHECKSUM,
        ..VnetHdr::PLAIN
    })
}

/// The sum of a packet's pseudo-header.
fn pseudo_header(ip: &IpSlice<'_>) -> Option<u64> {
    let IpNumber(protocol) = ip.payload_ip_number();
    let length = u16::try_from(ip.payload().payload.len()).ok()?;
    Some(match (ip.source_addr(), ip.destination_addr()) {
        // ICMP over IPv4 has no pseudo-header.
        (IpAddr::V4(_), _) if protocol == checksum::PROTOCOL_ICMP => 0,
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            checksum::pseudo_header_v4(source, destination, protocol, length)
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            checksum::pseudo_header_v6(source, destination, protocol, length.into())
        }
        _ => return None,
    })
}

/// Parses the header and the data of a ping, a datagram or a segment. An ICMP error may quote only
/// the first 8 bytes (RFC 792).
fn transport(protocol: IpNumber, payload: &[u8]) -> Option<(Transport, &[u8])> {
    let data = payload.get(TRANSPORT_HEADER..)?;
    match protocol {
        ip_number::UDP => {
            let udp = UdpHeaderSlice::from_slice(payload).ok()?;
            let transport = Transport::Udp {
                source: udp.source_port(),
                destination: udp.destination_port(),
            };
            Some((transport, data))
        }
        ip_number::TCP => {
            let [a, b, c, d, e, f, g, h] = *payload.first_chunk()?;
            let tcp = TcpHeaderSlice::from_slice(payload).ok();
            let segment = tcp.as_ref().map_or(Segment::Other, segment);
            let transport = Transport::Tcp {
                source: u16::from_be_bytes([a, b]),
                destination: u16::from_be_bytes([c, d]),
                sequence: u32::from_be_bytes([e, f, g, h]),
                segment,
            };
            let data = tcp.map_or(&[][..], |tcp| &payload[tcp.slice().len()..]);
            Some((transport, data))
        }
        ip_number::ICMP | ip_number::IPV6_ICMP => {
            let (reply, echo) = echo(protocol, payload)?;
            let transport = Transport::Echo {
                reply,
                identifier: echo.id,
                sequence: echo.seq,
            };
            Some((transport, data))
        }
        _ => None,
    }
}

fn segment(tcp: &TcpHeaderSlice<'_>) -> Segment {
    match (tcp.syn(), tcp.ack(), tcp.rst()) {
        (true, false, false) => Segment::Open,
        (_, _, true) => Segment::Refuse {
            acknowledged: tcp.acknowledgment_number(),
        },
        _ => Segment::Other,
    }
}

/// A ping, and whether it is the reply.
fn echo(protocol: IpNumber, payload: &[u8]) -> Option<(bool, etherparse::IcmpEchoHeader)> {
    if protocol == ip_number::ICMP {
        match Icmpv4Slice::from_slice(payload).ok()?.icmp_type() {
            Icmpv4Type::EchoRequest(echo) => Some((false, echo)),
            Icmpv4Type::EchoReply(echo) => Some((true, echo)),
            _ => None,
        }
    } else {
        match Icmpv6Slice::from_slice(payload).ok()?.icmp_type() {
            Icmpv6Type::EchoRequest(echo) => Some((false, echo)),
            Icmpv6Type::EchoReply(echo) => Some((true, echo)),
            _ => None,
        }
    }
}

/// The MTU that an ICMP error reports, if any, and the packet that it quotes.
fn icmp_error(protocol: IpNumber, payload: &[u8]) -> Option<(Option<u16>, &[u8])> {
    let mtu = if protocol == ip_number::ICMP {
        match Icmpv4Slice::from_slice(payload).ok()?.icmp_type() {
            Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::FragmentationNeeded {
                next_hop_mtu,
            }) => Some(next_hop_mtu),
            Icmpv4Type::DestinationUnreachable(_) => None,
            _ => return None,
        }
    } else if protocol == ip_number::IPV6_ICMP {
        match Icmpv6Slice::from_slice(payload).ok()?.icmp_type() {
            Icmpv6Type::PacketTooBig { mtu } => Some(u16::try_from(mtu).unwrap_or(u16::MAX)),
            Icmpv6Type::DestinationUnreachable(_) => None,
            _ => return None,
        }
    } else {
        return None;
    };
    Some((mtu, payload.get(TRANSPORT_HEADER..)?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn stations(v6: bool) -> [Station; 2] {
        let ips = if v6 {
            ["fd00::1", "fd00::2"]
        } else {
            ["10.32.0.1", "10.32.0.2"]
        };
        [1, 2].map(|n| Station {
            mac: Mac([2, 0, 0, 0, 0, n]),
            ip: ips[usize::from(n) - 1].parse().unwrap(),
        })
    }

    #[test]
    fn frames_round_trip() {
        for v6 in [false, true] {
            let [from, to] = stations(v6);
            let echo = |reply| Transport::Echo {
                reply,
                identifier: 7,
                sequence: 9,
            };
            let udp = Transport::Udp {
                source: 50_000,
                destination: 53,
            };
            let tcp = |segment| Transport::Tcp {
                source: 50_000,
                destination: 443,
                sequence: 0x7765_6674,
                segment,
            };
            let refusal = Segment::Refuse { acknowledged: 8 };
            let segments = [Segment::Open, refusal, Segment::Other].map(tcp);
            for transport in [echo(false), echo(true), udp].into_iter().chain(segments) {
                let data = [5; 51];
                let packet = Packet {
                    from,
                    to,
                    transport,
                    data: &data,
                };
                let mut frame = packet.frame();
                assert_eq!(read(&frame), Some(Frame::Packet(packet)));
                // Padding of short frames is not data.
                frame.extend([0; 9]);
                assert_eq!(read(&frame), Some(Frame::Packet(packet)));
                frame[HEADER_LEN + ip_header(from.ip) + 20] ^= 1;
                assert_eq!(read(&frame), None, "damaged");
            }
        }
    }

    #[test]
    fn offloaded_segment_is_valid_only_after_the_card() {
        for [from, to] in [false, true].map(stations) {
            let transport = Transport::Tcp {
                source: 50_000,
                destination: 7,
                sequence: 0,
                segment: Segment::Open,
            };
            let packet = Packet {
                from,
                to,
                transport,
                data: &[],
            };
            let mut frame = packet.frame();
            let header = offload_checksum(&mut frame).unwrap();
            assert_eq!(read(&frame), None);
            assert!(checksum::complete(
                &mut frame,
                header.csum_start.into(),
                header.csum_offset.into()
            ));
            assert_eq!(frame, packet.frame());
        }
    }

    #[test]
    fn requests_and_answers_round_trip() {
        for v6 in [false, true] {
            let [asker, owner] = stations(v6);
            let frame = request(asker, owner.ip);
            let expected = Frame::Request {
                from: asker,
                target: owner.ip,
            };
            assert_eq!(read(&frame), Some(expected));
            let frame = answer(owner, asker);
            assert_eq!(ethernet::dst(&frame), Some(asker.mac));
            assert_eq!(read(&frame), Some(Frame::Neighbour(owner)));
        }
    }

    proptest! {
        #[test]
        fn i6_parses_any_bytes_without_panicking(
            bytes in proptest::collection::vec(any::<u8>(), 0..120),
            v6: bool,
        ) {
            let _ = read(&bytes);
            let [from, to] = stations(v6);
            // With a correct checksum, so that the quoted packet is parsed.
            let mut frame = Vec::new();
            let headers = headers(from, to, TTL);
            let written = if v6 {
                let error = Icmpv6Type::PacketTooBig { mtu: 1280 };
                headers.icmpv6(error).write_to_vec(&mut frame, &bytes)
            } else {
                let error = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: 1280 };
                let error = Icmpv4Type::DestinationUnreachable(error);
                headers.icmpv4(error).write_to_vec(&mut frame, &bytes)
            };
            prop_assert!(written.is_ok());
            let _ = read(&frame);
        }
    }
}
