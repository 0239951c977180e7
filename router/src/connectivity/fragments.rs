//! Joins the fragments into which routers split IPv6 packets for narrow links, as a pod's kernel
//! does.

use etherparse::defrag::IpDefragPool;
use etherparse::{NetSlice, SlicedPacket};
use wire::ethernet::HEADER_LEN;

/// A packet is forgotten after so many fragments of others. That bounds the memory.
const PATIENCE: u64 = 64;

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
        let Some(NetSlice::Ipv6(ip)) = &packet.net else {
            return None;
        };
        if !ip.is_payload_fragmented() {
            return None;
        }
        self.received += 1;
        let number = self.received;
        self.waiting.retain(|last| number - last <= PATIENCE);
        let whole = self.waiting.process_sliced_packet(&packet, number, ());
        let whole = whole.ok()??;
        let mut header = ip.header().to_header();
        header.next_header = whole.ip_number;
        header.set_payload_length(whole.payload.len()).ok()?;
        Some([&frame[..HEADER_LEN], &header.to_bytes(), &whole.payload].concat())
    }
}
