//! Joins the fragments into which routers split packets for narrow links, as a pod's kernel does.

use etherparse::defrag::IpDefragPool;
use etherparse::{IpFragOffset, NetSlice, SlicedPacket};
use wire::ethernet::HEADER_LEN;

/// An incomplete packet is dropped after this many fragments of other packets.
const MOST_WAITING: u64 = 64;

/// The packets of which fragments are missing.
#[derive(Debug)]
pub(super) struct Fragments {
    /// Each with the number of its last fragment.
    waiting: IpDefragPool<u64>,
    received: u64,
}

impl Fragments {
    pub(super) fn new() -> Self {
        Self {
            waiting: IpDefragPool::new(),
            received: 0,
        }
    }

    /// Returns the frame of the whole packet, if this frame has its last missing fragment.
    pub(super) fn join(&mut self, frame: &[u8]) -> Option<Vec<u8>> {
        let packet = SlicedPacket::from_ethernet(frame).ok()?;
        if !packet.is_ip_payload_fragmented() {
            return None;
        }
        self.received += 1;
        let number = self.received;
        self.waiting.retain(|last| number - last <= MOST_WAITING);
        let whole = self.waiting.process_sliced_packet(&packet, number, ());
        let whole = whole.ok()??;
        let header = match packet.net? {
            NetSlice::Ipv4(ip) => {
                let mut header = ip.header().to_header();
                (header.more_fragments, header.fragment_offset) = (false, IpFragOffset::ZERO);
                header.set_payload_len(whole.payload.len()).ok()?;
                header.header_checksum = header.calc_header_checksum();
                header.to_bytes().to_vec()
            }
            NetSlice::Ipv6(ip) => {
                let mut header = ip.header().to_header();
                header.next_header = whole.ip_number;
                header.set_payload_length(whole.payload.len()).ok()?;
                header.to_bytes().to_vec()
            }
            NetSlice::Arp(_) => return None,
        };
        Some([&frame[..HEADER_LEN], &header, &whole.payload].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first or the second half of a UDP datagram with 16 bytes.
    fn half(packet: u8, is_first: bool) -> Vec<u8> {
        let ip = [0x86, 0xdd, 0x60, 0, 0, 0, 0, 16, 44, 64];
        let fragment = [17, 0, 0, if is_first { 1 } else { 8 }, 0, 0, 0, packet];
        [&[2; 12][..], &ip, &[0xfd; 32], &fragment, &[packet; 8]].concat()
    }

    #[test]
    fn ipv4_fragments_are_joined() {
        let fragment = |flags, offset| {
            let ip = [8, 0, 0x45, 0, 0, 28, 0, 7, flags, offset, 64, 17, 0, 0];
            [&[2; 12][..], &ip, &[10; 8], &[9; 8]].concat()
        };
        let mut fragments = Fragments::new();
        assert_eq!(fragments.join(&fragment(0x20, 0)), None);
        let whole = fragments.join(&fragment(0, 1)).unwrap();
        assert_eq!(whole[16..22], [0, 36, 0, 7, 0, 0]);
        assert_eq!(whole[34..], [9; 16]);
    }

    #[test]
    fn i6_only_the_newest_incomplete_packets_are_kept() {
        let mut fragments = Fragments::new();
        for packet in 0..100 {
            assert_eq!(fragments.join(&half(packet, true)), None);
        }
        let whole = fragments.join(&half(50, false)).unwrap();
        assert_eq!(whole[18..21], [0, 16, 17]);
        assert_eq!(whole[54..], [50; 16]);
        assert_eq!(fragments.join(&half(0, false)), None);
    }
}
