//! Tells the sender of an IP packet that exceeds the link's MTU: by an ICMP "fragmentation needed"
//! (RFC 1191 §4) or ICMPv6 "packet too big" message (RFC 4443 §3.2) from this node.

use std::net::{Ipv4Addr, Ipv6Addr};

use wire::ethernet::IPV6_MIN_MTU;
use wire::{Mac, checksum};

use crate::dissect::{Version, network, put_ipv4_checksum, put16};
use crate::fragments::{DONT_FRAGMENT, OFFSET};

/// The bridge, in whose name "packet too big" reports are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnAddress {
    /// The bridge's MAC.
    pub mac: Mac,
    /// The bridge's IPv4 address in the overlay, if any.
    pub v4: Option<Ipv4Addr>,
    /// Its IPv6 address, if any.
    pub v6: Option<Ipv6Addr>,
}

impl OwnAddress {
    /// The source MAC of reports. It differs from the bridge's MAC, because the kernel logs a
    /// received frame with its own address as a loop.
    fn reporter(&self) -> Mac {
        let [a, b, c, d, e, f] = self.mac.0;
        Mac::local([a, b, c ^ 0x80, d, e, f])
    }
}

/// Number of bytes quoted from the packet, so that the ICMP message fits into 576 bytes (RFC 1812
/// §4.3.2.3).
const QUOTE_V4: usize = 576 - 20 - 8;
/// The same for ICMPv6, whose messages must fit into 1280 bytes, the minimum IPv6 MTU (RFC 4443
/// §3.1).
const QUOTE_V6: usize = 1280 - 40 - 8;

/// Builds a report for the sender of `frame`, whose link allows frames of `longest` bytes. Returns
/// `None` for group frames, later fragments and ICMP errors (RFC 1122 §3.2.2), and for IPv4 packets
/// without DF.
pub(crate) fn report(frame: &[u8], longest: usize, own: &OwnAddress) -> Option<Vec<u8>> {
    let (to, network) = (wire::ethernet::src(frame)?, network(frame)?);
    if !wire::ethernet::dst(frame)?.is_unicast() {
        return None;
    }
    let packet = &frame[network.at..];
    let mtu = u16::try_from(longest.checked_sub(network.at)?).ok()?;
    // The sender's VLAN tags, if any, and the ethertype.
    let mut reply = [&to.0[..], &own.reporter().0[..], &frame[12..network.at]].concat();
    match network.version {
        Version::V4 => {
            let ip = packet.first_chunk::<20>()?;
            let header_len = usize::from(ip[0] & 0x0f) * 4;
            let address = |at: usize| Ipv4Addr::new(ip[at], ip[at + 1], ip[at + 2], ip[at + 3]);
            let (source, destination) = (address(12), address(16));
            let field = u16::from_be_bytes([ip[6], ip[7]]);
            let error = ip[9] == 1 && !matches!(packet.get(header_len), Some(0 | 8));
            if field & DONT_FRAGMENT == 0
                || field & OFFSET != 0
                || error
                || source.is_unspecified()
                || source.is_multicast()
            {
                return None;
            }
            // If this node sent the packet, its kernel would drop a report from its own address.
            let reporter = if to == own.mac { destination } else { own.v4? };
            let mut icmp = vec![3, 4, 0, 0, 0, 0];
            icmp.extend(mtu.to_be_bytes());
            icmp.extend(&packet[..packet.len().min(QUOTE_V4)]);
            let sum = checksum::checksum(&icmp);
            put16(&mut icmp, 2, sum);
            let at = reply.len();
            reply.extend([0x45, 0xc0, 0, 0, 0, 0, 0, 0, 64, 1, 0, 0]);
            reply.extend(reporter.octets());
            reply.extend(source.octets());
            put16(&mut reply, at + 2, u16::try_from(20 + icmp.len()).ok()?);
            put_ipv4_checksum(&mut reply, at, 20);
            reply.extend(icmp);
        }
        Version::V6 => {
            let ip = packet.first_chunk::<40>()?;
            let address = |at: usize| ip[at..].first_chunk::<16>().copied().map(Ipv6Addr::from);
            let (source, destination) = (address(8)?, address(24)?);
            let error = ip[6] == 58 && packet.get(40).is_none_or(|kind| kind & 0x80 == 0);
            let is_group = source.is_multicast() || destination.is_multicast();
            if error || source.is_unspecified() || is_group {
                return None;
            }
            // firewalld's reverse path filter drops packets from the node's own addresses, and pods
            // with a network policy take nothing from link-local ones.
            let reporter = destination;
            let mut icmp = vec![2, 0, 0, 0, 0, 0];
            // Hosts ignore less, and packets of this size are fragmented.
            icmp.extend(mtu.max(IPV6_MIN_MTU).to_be_bytes());
            icmp.extend(&packet[..packet.len().min(QUOTE_V6)]);
            let len = u32::try_from(icmp.len()).ok()?;
            let pseudo = checksum::pseudo_header_v6(reporter, source, 58, len);
            let sum = !checksum::fold(checksum::sum(pseudo, &icmp));
            put16(&mut icmp, 2, sum);
            let at = reply.len();
            reply.extend([0x60, 0, 0, 0, 0, 0, 58, 64]);
            reply.extend(reporter.octets());
            reply.extend(source.octets());
            put16(&mut reply, at + 4, u16::try_from(icmp.len()).ok()?);
            reply.extend(icmp);
        }
    }
    Some(reply)
}
