//! Splits a super-frame into frames of the inner MTU, like the kernel's `tcp_gso_segment` and
//! `__udp_gso_segment`. Each frame gets a copy of the headers with its own lengths, IPv4
//! identification, TCP sequence number, flags and checksums.

use wire::checksum;

use crate::dissect::{
    ACK, CWR, ECE, FIN, PSH, TCP, TCP_FLAGS, Transport, UDP, UDP_LENGTH, Verified, Version, be32,
    checksum_offset, network, pseudo_sum, put_ipv4_checksum, put16,
};
use crate::vnet::{GsoType, VnetHdr};

/// How transport checksums are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sums {
    /// The full checksum.
    Complete,
    /// Only the sum of the pseudo header, as the kernel leaves it for checksum offload. Used if an
    /// AEAD protects the frame.
    Partial,
}

/// A super-frame whose headers match its offload header.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SuperFrame<'a> {
    frame: &'a [u8],
    version: Version,
    protocol: u8,
    /// Offsets of the IP header, the transport header and the payload.
    ip: usize,
    at: usize,
    payload: usize,
    /// Payload length of each segment except the last.
    mss: usize,
}

impl<'a> SuperFrame<'a> {
    /// Parses the headers. Returns `None` if they contradict the offload header, or if a length
    /// does not fit its field.
    pub(crate) fn new(header: &VnetHdr, frame: &'a [u8]) -> Option<Self> {
        let network = network(frame)?;
        let (version, protocol) = match header.gso {
            GsoType::TcpV4 => (Version::V4, TCP),
            GsoType::TcpV6 => (Version::V6, TCP),
            GsoType::Udp => (network.version, UDP),
            GsoType::None => return None,
        };
        let (ip, at) = (network.at, usize::from(header.csum_start));
        // There may be IPv6 extension headers. `csum_start` points after them.
        let shortest = match version {
            Version::V4 => usize::from(frame[ip] & 0x0f) * 4,
            Version::V6 => 40,
        };
        let fits = network.version == version
            && header.needs_csum
            && usize::from(header.csum_offset) == checksum_offset(protocol)
            && at >= ip + shortest
            && (version == Version::V6 || at == ip + shortest)
            && shortest >= 20;
        if !fits {
            return None;
        }
        let header_len = match protocol {
            TCP => usize::from(frame.get(at + 12)? >> 4) * 4,
            _ => 8,
        };
        let payload = at + header_len;
        let mss = usize::from(header.gso_size);
        let good = header_len >= if protocol == TCP { 20 } else { 8 }
            && mss > 0
            && payload < frame.len()
            && payload - ip + mss <= usize::from(u16::MAX);
        good.then_some(Self {
            frame,
            version,
            protocol,
            ip,
            at,
            payload,
            mss,
        })
    }

    /// A single TCP segment of ordinary data. Its checksum must be right, because its parts get new
    /// ones.
    pub(crate) fn of_segment(frame: &'a [u8]) -> Option<Self> {
        let tcp = Transport::find(frame).filter(|layout| layout.protocol == TCP)?;
        let may_split = tcp.payload_len() > 0
            && frame[tcp.at + TCP_FLAGS] & !(CWR | ECE | FIN | PSH) == ACK
            && !is_signed(&frame[tcp.at + 20..tcp.payload])
            && tcp.verify(frame) == Verified::Good;
        may_split.then_some(Self {
            frame: &frame[..tcp.end],
            version: tcp.version,
            protocol: TCP,
            ip: network(frame)?.at,
            at: tcp.at,
            payload: tcp.payload,
            mss: tcp.payload_len(),
        })
    }

    /// The same with frames of at most `longest` bytes. `None` for UDP, whose boundaries matter.
    pub(crate) fn narrowed(self, longest: usize) -> Option<Self> {
        let mss = longest.saturating_sub(self.payload).min(self.mss);
        (self.protocol == TCP && mss > 0).then_some(Self { mss, ..self })
    }

    /// Number of segments.
    pub(crate) fn count(&self) -> usize {
        (self.frame.len() - self.payload).div_ceil(self.mss)
    }

    /// Frame length of segment `i`.
    pub(crate) fn len(&self, i: usize) -> usize {
        let rest = self.frame.len() - self.payload - i * self.mss;
        self.payload + rest.min(self.mss)
    }

    /// Writes segment `i` to `out`, which must have [`SuperFrame::len`] bytes.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "new() bounds a segment to 65,535 bytes, and identification and sequence wrap"
    )]
    pub(crate) fn write(&self, i: usize, out: &mut [u8], sums: Sums) {
        let from = self.payload + i * self.mss;
        let payload_len = out.len() - self.payload;
        out[..self.payload].copy_from_slice(&self.frame[..self.payload]);
        out[self.payload..].copy_from_slice(&self.frame[from..from + payload_len]);

        let (ip, at) = (self.ip, self.at);
        match self.version {
            Version::V4 => {
                put16(out, ip + 2, (out.len() - ip) as u16);
                let id = u16::from_be_bytes([out[ip + 4], out[ip + 5]]).wrapping_add(i as u16);
                put16(out, ip + 4, id);
                put_ipv4_checksum(out, ip, at - ip);
            }
            Version::V6 => put16(out, ip + 4, (out.len() - ip - 40) as u16),
        }
        if self.protocol == TCP {
            let sequence = be32(out, at + 4).wrapping_add((i * self.mss) as u32);
            out[at + 4..at + 8].copy_from_slice(&sequence.to_be_bytes());
            if i > 0 {
                out[at + TCP_FLAGS] &= !CWR;
            }
            if i + 1 < self.count() {
                out[at + TCP_FLAGS] &= !(FIN | PSH);
            }
        } else {
            put16(out, at + UDP_LENGTH, (out.len() - at) as u16);
        }

        let field = at + checksum_offset(self.protocol);
        let pseudo = pseudo_sum(out, self.version, ip, self.protocol, out.len() - at);
        let sum = match sums {
            Sums::Partial => checksum::fold(pseudo),
            Sums::Complete => {
                put16(out, field, 0);
                let sum = !checksum::fold(checksum::sum(pseudo, &out[at..]));
                if self.protocol == UDP {
                    checksum::nonzero(sum)
                } else {
                    sum
                }
            }
        };
        put16(out, field, sum);
    }
}

/// Whether TCP options have a signature of the segment (RFC 2385, RFC 5925).
fn is_signed(mut options: &[u8]) -> bool {
    const NOP: u8 = 1;
    const MD5: u8 = 19;
    const AUTHENTICATION: u8 = 29;
    loop {
        let len = match options {
            [MD5 | AUTHENTICATION, ..] => return true,
            [NOP, ..] => 1,
            [2..=u8::MAX, len @ 2..=u8::MAX, ..] => usize::from(*len),
            _ => return false,
        };
        options = options.get(len..).unwrap_or_default();
    }
}
