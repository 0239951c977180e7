//! Finds the DNS messages in a resolver's packets.
//!
//! A TCP stream counts only from its handshake on, and without a gap. From any other offset, the text
//! of a record could pass for a message.
//!
//! The fuzz target `lookups` includes this file, so it uses nothing else of the router.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use etherparse::{LaxNetSlice, LaxSlicedPacket, TcpSlice, TransportSlice};

/// Most streams. Then the client with most loses the one that has been idle for longest.
pub(crate) const MAX_STREAMS: usize = 256;
/// How far a segment may begin after the next expected byte, and the most that wait for a gap.
const WINDOW: usize = 1 << 16;
const MAX_SEGMENTS: usize = 64;

/// The open TCP streams, by client and resolver.
#[derive(Debug, Default)]
pub(crate) struct Packets {
    streams: BTreeMap<[SocketAddr; 2], Stream>,
    /// The number of segments so far.
    clock: u64,
    /// Streams that were ended for lack of room.
    pub(crate) evicted: u64,
}

#[derive(Debug, Default)]
struct Stream {
    /// The sequence number after `bytes`.
    next: u32,
    /// The start of a message, with its length (RFC 1035, section 4.2.2).
    bytes: Vec<u8>,
    /// Segments after a gap, with their sequence numbers.
    early: Vec<(u32, Vec<u8>)>,
    used: u64,
}

/// A stream between two messages: its ends, and the next sequence number.
pub(crate) type Position = ([SocketAddr; 2], u32);

impl Packets {
    /// Continues the streams of another router.
    pub(crate) fn resume(positions: Vec<Position>) -> Self {
        let stream = |(ends, next)| {
            (
                ends,
                Stream {
                    next,
                    ..Stream::default()
                },
            )
        };
        let streams = positions
            .into_iter()
            .take(MAX_STREAMS)
            .map(stream)
            .collect();
        Self {
            streams,
            ..Self::default()
        }
    }

    /// The streams that another router can continue.
    pub(crate) fn positions(&self) -> Vec<Position> {
        let streams = self.streams.iter().filter(|(_, one)| one.bytes.is_empty());
        streams.map(|(ends, one)| (*ends, one.next)).collect()
    }

    /// The receiver of an IP packet, and the messages that the packet completes.
    pub(crate) fn read(&mut self, packet: &[u8]) -> Option<(IpAddr, Vec<Vec<u8>>)> {
        let packet = LaxSlicedPacket::from_ip(packet).ok()?;
        let (server, client): (IpAddr, IpAddr) = match &packet.net? {
            LaxNetSlice::Ipv4(ip) => (
                ip.header().source_addr().into(),
                ip.header().destination_addr().into(),
            ),
            LaxNetSlice::Ipv6(ip) => (
                ip.header().source_addr().into(),
                ip.header().destination_addr().into(),
            ),
            LaxNetSlice::Arp(_) => return None,
        };
        let messages = match packet.transport? {
            TransportSlice::Udp(udp) => vec![udp.payload().to_vec()],
            TransportSlice::Tcp(tcp) => {
                let ends = [
                    (client, tcp.destination_port()),
                    (server, tcp.source_port()),
                ];
                self.segment(ends.map(SocketAddr::from), &tcp)?
            }
            _ => return None,
        };
        Some((client, messages))
    }

    fn segment(&mut self, ends: [SocketAddr; 2], tcp: &TcpSlice<'_>) -> Option<Vec<Vec<u8>>> {
        let sequence = tcp.sequence_number().wrapping_add(tcp.syn().into());
        if tcp.syn() {
            self.streams.remove(&ends);
            self.make_room();
            self.streams.insert(
                ends,
                Stream {
                    next: sequence,
                    ..Stream::default()
                },
            );
        }
        self.clock += 1;
        let stream = self.streams.get_mut(&ends)?;
        stream.used = self.clock;
        let messages = stream.add(sequence, tcp.payload());
        let end = sequence.wrapping_add(u32::try_from(tcp.payload().len()).ok()?);
        if tcp.rst() || tcp.fin() && end == stream.next {
            self.streams.remove(&ends);
        }
        Some(messages)
    }

    fn make_room(&mut self) {
        if self.streams.len() < MAX_STREAMS {
            return;
        }
        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for [client, _] in self.streams.keys() {
            *counts.entry(client.ip()).or_default() += 1;
        }
        let streams = self.streams.iter();
        let victim = streams.max_by_key(|([client, _], one)| (counts[&client.ip()], !one.used));
        if let Some((&ends, _)) = victim {
            self.streams.remove(&ends);
            self.evicted += 1;
        }
    }
}

impl Stream {
    fn add(&mut self, sequence: u32, payload: &[u8]) -> Vec<Vec<u8>> {
        let ahead = sequence.wrapping_sub(self.next).cast_signed();
        let waiting: usize = self.early.iter().map(|(_, bytes)| bytes.len()).sum();
        let has_room = waiting < WINDOW && self.early.len() < MAX_SEGMENTS;
        let is_early = ahead > 0;
        if payload.is_empty() || is_early && (!has_room || ahead.unsigned_abs() as usize > WINDOW) {
            return Vec::new();
        }
        self.early.push((sequence, payload.to_vec()));
        while let Some(index) = self.due() {
            let (sequence, bytes) = self.early.swap_remove(index);
            let new = bytes
                .get(self.next.wrapping_sub(sequence) as usize..)
                .unwrap_or_default();
            self.next = self
                .next
                .wrapping_add(u32::try_from(new.len()).unwrap_or(0));
            self.bytes.extend(new);
        }
        let (mut messages, mut rest) = (Vec::new(), &self.bytes[..]);
        while let Some((len, body)) = rest.split_first_chunk()
            && let Some((message, next)) = body.split_at_checked(u16::from_be_bytes(*len).into())
        {
            messages.push(message.to_vec());
            rest = next;
        }
        self.bytes = rest.to_vec();
        messages
    }

    /// A segment that no gap precedes.
    fn due(&self) -> Option<usize> {
        let mut early = self.early.iter();
        early.position(|(sequence, _)| sequence.wrapping_sub(self.next).cast_signed() <= 0)
    }
}
