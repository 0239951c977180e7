//! The internet checksum (RFC 1071): the one's complement of the one's complement sum of 16-bit
//! words.
//!
//! Partial sums are `u64` values. Use [`fold`] to reduce them to 16 bits. Numeric header fields,
//! such as a length, can be added directly. The sum of one piece can be the initial value for the
//! next, if all pieces except the last have an even length.

use std::net::{Ipv4Addr, Ipv6Addr};

/// Numbers of protocols with this checksum (IANA).
pub const PROTOCOL_ICMP: u8 = 1;
/// TCP.
pub const PROTOCOL_TCP: u8 = 6;
/// UDP.
pub const PROTOCOL_UDP: u8 = 17;
/// ICMPv6.
pub const PROTOCOL_ICMPV6: u8 = 58;

/// Bytes per iteration of the main loop: eight independent 64-bit sums, which the compiler keeps in
/// vector registers.
const STEP: usize = 64;

/// Adds the sum of `bytes` to `initial`, which is zero or the sum of the preceding bytes.
///
/// If the length is odd, a zero byte is assumed at the end.
#[inline]
pub fn sum(initial: u64, bytes: &[u8]) -> u64 {
    // Uses host byte order and large words. RFC 1071 §2 shows that both do not affect the result
    // after folding and swapping.
    let mut total = 0;
    let (steps, rest) = bytes.as_chunks::<STEP>();
    if !steps.is_empty() {
        let mut lanes = [0u64; STEP / 8];
        for step in steps {
            let (words, _) = step.as_chunks::<8>();
            for (lane, word) in lanes.iter_mut().zip(words) {
                // Adding 32-bit halves allows 2^31 iterations without overflow. Splitting in the
                // register is faster than separate loads.
                let word = u64::from_ne_bytes(*word);
                *lane += (word & 0xffff_ffff) + (word >> 32);
            }
        }
        total = lanes.into_iter().fold(0, add);
    }
    let (words, rest) = rest.as_chunks::<8>();
    for word in words {
        total = add(total, u64::from_ne_bytes(*word));
    }
    let (words, rest) = rest.as_chunks::<2>();
    for word in words {
        total = add(total, u64::from(u16::from_ne_bytes(*word)));
    }
    if let [last] = rest {
        total = add(total, u64::from(u16::from_ne_bytes([*last, 0])));
    }
    add(initial, u64::from(u16::from_be(fold(total))))
}

/// One's complement addition: the carry is added to the result.
#[inline]
const fn add(a: u64, b: u64) -> u64 {
    let (sum, carry) = a.overflowing_add(b);
    sum + carry as u64
}

/// Reduces a sum to 16 bits, without taking the complement. Store the result in big-endian order.
#[inline]
pub const fn fold(sum: u64) -> u16 {
    let sum = (sum >> 32) + (sum & 0xffff_ffff);
    let sum = (sum >> 16) + (sum & 0xffff);
    let sum = (sum >> 16) + (sum & 0xffff);
    let sum = (sum >> 16) + (sum & 0xffff);
    let [low, high, ..] = sum.to_le_bytes();
    u16::from_le_bytes([low, high])
}

/// The checksum of `bytes`, whose checksum field must be zero.
///
/// If the checksum is already included, the result is zero for intact data.
#[inline]
pub fn checksum(bytes: &[u8]) -> u16 {
    !fold(sum(0, bytes))
}

/// The sum of the IPv4 pseudo header for TCP and UDP (RFC 9293 §3.1, RFC 768). `len` is the length
/// of the transport header and its payload.
#[inline]
pub fn pseudo_header_v4(src: Ipv4Addr, dst: Ipv4Addr, protocol: u8, len: u16) -> u64 {
    let [src, dst] = [src.octets(), dst.octets()];
    sum(sum(u64::from(protocol) + u64::from(len), &src), &dst)
}

/// The sum of the IPv6 pseudo header for TCP, UDP and ICMPv6 (RFC 8200 §8.1). `len` is the length
/// of the upper-layer header and its payload. `next_header` is the upper-layer protocol, after any
/// extension headers.
#[inline]
pub fn pseudo_header_v6(src: Ipv6Addr, dst: Ipv6Addr, next_header: u8, len: u32) -> u64 {
    let [src, dst] = [src.octets(), dst.octets()];
    sum(sum(u64::from(next_header) + u64::from(len), &src), &dst)
}

/// Completes a partial checksum (`VIRTIO_NET_HDR_F_NEEDS_CSUM`).
///
/// The field at `csum_start + csum_offset` must have the folded sum of the pseudo header. It is
/// replaced by the checksum over the bytes from `csum_start` to the end of the packet. A result of
/// 0 is stored as 0xffff, like in Linux's `skb_checksum_help`: for UDP, 0 means that there is no
/// checksum (RFC 768), and for TCP both values are equivalent.
///
/// Returns `false` and leaves the packet unchanged if the field is outside the packet.
#[inline]
#[must_use]
pub fn complete(packet: &mut [u8], csum_start: usize, csum_offset: usize) -> bool {
    let Some(covered) = packet.get_mut(csum_start..) else {
        return false;
    };
    let checksum = nonzero(!fold(sum(0, covered)));
    match covered
        .get_mut(csum_offset..)
        .and_then(|rest| rest.first_chunk_mut::<2>())
    {
        Some(field) => {
            *field = checksum.to_be_bytes();
            true
        }
        None => false,
    }
}

/// Replaces 0 by 0xffff, because 0 means "no checksum" in UDP.
#[inline]
pub const fn nonzero(checksum: u16) -> u16 {
    if checksum == 0 { 0xffff } else { checksum }
}

#[cfg(test)]
mod tests {
    use pnet_packet::util;
    use pnet_packet::{icmp, ipv4, tcp, udp};
    use proptest::prelude::*;

    use super::*;

    fn bytes(max: usize) -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(any::<u8>(), 0..max)
    }

    /// The example in RFC 1071 §3.
    #[test]
    fn rfc_1071_example() {
        assert_eq!(
            fold(sum(0, &[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7])),
            0xddf2
        );
    }

    #[test]
    fn ipv4_header_checksum() {
        // 10.32.0.7 to 10.40.0.9, 84 bytes of ICMP, its checksum in place.
        let header = [
            0x45, 0, 0, 84, 0x12, 0x34, 0x40, 0, 64, 1, 0x14, 0x1e, 10, 32, 0, 7, 10, 40, 0, 9,
        ];
        assert_eq!(checksum(&header), 0);
        let reference = ipv4::Ipv4Packet::new(&header).unwrap();
        assert_eq!(ipv4::checksum(&reference), 0x141e);
    }

    #[test]
    fn extremes_do_not_overflow() {
        let ones = vec![0xff; 1 << 20];
        assert_eq!(fold(sum(u64::MAX, &ones)), 0xffff);
        assert_eq!((fold(sum(0, &[])), checksum(&[])), (0, 0xffff));
        assert_eq!(fold(sum(0, &[0; 200])), 0);
    }

    #[test]
    fn a_udp_checksum_of_zero_becomes_ffff() {
        // The sum is 0xffff and its complement 0.
        let mut packet = [0x12, 0x34, 0x56, 0x78, 0, 10, 0, 0, 0, 0];
        let rest = fold(sum(0, &packet));
        packet[6..8].copy_from_slice(&(!rest).to_be_bytes());
        assert!(complete(&mut packet, 0, 6));
        assert_eq!(packet[6..8], [0xff, 0xff]);
    }

    #[test]
    fn a_field_outside_the_packet_is_rejected() {
        for (start, offset) in [
            (0, 9),
            (0, 10),
            (9, 0),
            (11, 0),
            (5, usize::MAX),
            (usize::MAX, 1),
        ] {
            let mut packet = [7; 10];
            assert!(!complete(&mut packet, start, offset), "{start} + {offset}");
            assert_eq!(packet, [7; 10]);
        }
    }

    proptest! {
        #[test]
        fn agrees_with_pnet(bytes in bytes(3000)) {
            // For empty input pnet returns 0, while RFC 1071 gives 0xffff.
            prop_assume!(!bytes.is_empty());
            // pnet skips one word. This index is after the end.
            prop_assert_eq!(checksum(&bytes), util::checksum(&bytes, usize::MAX));
        }

        #[test]
        fn pieces_add_up(bytes in bytes(3000), cut in 0usize..1500) {
            let (a, b) = bytes.split_at((cut * 2).min(bytes.len() & !1));
            prop_assert_eq!(fold(sum(sum(0, a), b)), fold(sum(0, &bytes)));
            prop_assert_eq!(fold(sum(0, a) + sum(0, b)), fold(sum(0, &bytes)));
        }

        #[test]
        fn tcp_and_udp_over_ipv4_agree_with_pnet(a: [u8; 4], b: [u8; 4], mut packet in bytes(1500)) {
            prop_assume!(packet.len() >= 20);
            let (a, b) = (Ipv4Addr::from(a), Ipv4Addr::from(b));
            let len = u16::try_from(packet.len()).unwrap();
            packet[16..18].fill(0);
            let ours = !fold(sum(pseudo_header_v4(a, b, PROTOCOL_TCP, len), &packet));
            let reference = tcp::TcpPacket::new(&packet).unwrap();
            prop_assert_eq!(ours, tcp::ipv4_checksum(&reference, &a, &b));
            packet[6..8].fill(0);
            let ours = !fold(sum(pseudo_header_v4(a, b, PROTOCOL_UDP, len), &packet));
            let reference = udp::UdpPacket::new(&packet).unwrap();
            prop_assert_eq!(nonzero(ours), nonzero(udp::ipv4_checksum(&reference, &a, &b)));
        }

        #[test]
        fn tcp_and_udp_over_ipv6_agree_with_pnet(a: [u8; 16], b: [u8; 16], mut packet in bytes(1500)) {
            prop_assume!(packet.len() >= 20);
            let (a, b) = (Ipv6Addr::from(a), Ipv6Addr::from(b));
            let len = u32::try_from(packet.len()).unwrap();
            packet[16..18].fill(0);
            let ours = !fold(sum(pseudo_header_v6(a, b, PROTOCOL_TCP, len), &packet));
            let reference = tcp::TcpPacket::new(&packet).unwrap();
            prop_assert_eq!(ours, tcp::ipv6_checksum(&reference, &a, &b));
            packet[6..8].fill(0);
            let ours = !fold(sum(pseudo_header_v6(a, b, PROTOCOL_UDP, len), &packet));
            let reference = udp::UdpPacket::new(&packet).unwrap();
            prop_assert_eq!(nonzero(ours), nonzero(udp::ipv6_checksum(&reference, &a, &b)));
        }

        #[test]
        fn completed_checksums_are_valid(a: [u8; 4], b: [u8; 4], mut packet in bytes(200)) {
            prop_assume!(packet.len() >= 8);
            let pseudo =
                pseudo_header_v4(a.into(), b.into(), PROTOCOL_UDP, u16::try_from(packet.len()).unwrap());
            packet[6..8].copy_from_slice(&fold(pseudo).to_be_bytes());
            let mut frame = vec![0xee; 34];
            frame.extend(&packet);
            assert!(complete(&mut frame, 34, 6));
            prop_assert_eq!(fold(sum(pseudo, &frame[34..])), 0xffff);
        }

        #[test]
        fn icmp_agrees_with_pnet(mut packet in bytes(200)) {
            prop_assume!(packet.len() >= 8);
            packet[2..4].fill(0);
            prop_assert_eq!(checksum(&packet), icmp::checksum(&icmp::IcmpPacket::new(&packet).unwrap()));
        }

        #[test]
        fn complete_accepts_any_offsets(mut packet in bytes(100), start in 0usize..120, offset in 0usize..120) {
            let fits = start + offset + 2 <= packet.len();
            prop_assert_eq!(complete(&mut packet, start, offset), fits);
        }
    }
}
