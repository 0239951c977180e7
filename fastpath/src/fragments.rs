//! Splits IP packets that exceed the link's MTU (RFC 791 §3.2, RFC 8200 §4.5). DF is ignored: the
//! overlay is one link to its pods, and has to carry packets of their MTU.

use crate::dissect::{Version, network, put_ipv4_checksum, put16};

const DONT_FRAGMENT: u16 = 0x4000;
const MORE_FRAGMENTS: u16 = 0x2000;
const OFFSET: u16 = 0x1fff;

/// Extension headers of IPv6 that each fragment repeats: hop-by-hop options, routing and
/// destination options (RFC 8200 §4.5).
const REPEATED: [u8; 3] = [0, 43, 60];
const FRAGMENT_HEADER: u8 = 44;
const FRAGMENT_HEADER_LEN: usize = 8;

/// A packet to be fragmented.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fragments<'a> {
    /// The headers that each fragment repeats.
    headers: &'a [u8],
    payload: &'a [u8],
    /// Offset of the IP header in the frame.
    ip: usize,
    /// For IPv6: the fragment header of the whole payload, and the offset of the byte that names
    /// it.
    ipv6: Option<([u8; FRAGMENT_HEADER_LEN], usize)>,
    /// For IPv4 with DF: a new identification, because its own may be constant (RFC 6864 §4.1).
    renamed: Option<[u8; 2]>,
    /// Payload length of each fragment except the last, a multiple of eight.
    step: usize,
}

impl<'a> Fragments<'a> {
    /// Prepares fragments with frames of at most `longest` bytes. Returns `None` unless it is a
    /// valid IP packet. It gets `identification` if it has none.
    pub(crate) fn new(frame: &'a [u8], longest: usize, identification: u32) -> Option<Self> {
        let network = network(frame)?;
        let mut whole = match network.version {
            Version::V4 => Self::of_ipv4(frame, network.at, identification)?,
            Version::V6 => Self::of_ipv6(frame, network.at, identification)?,
        };
        whole.step = longest.checked_sub(whole.headers_len())? & !7;
        (whole.step > 0).then_some(whole)
    }

    /// All IP options are copied to all fragments, which is harmless.
    fn of_ipv4(frame: &'a [u8], ip: usize, identification: u32) -> Option<Self> {
        let packet = &frame[ip..];
        let header_len = usize::from(packet[0] & 0x0f) * 4;
        let total = usize::from(u16::from_be_bytes([packet[2], packet[3]]));
        let field = u16::from_be_bytes([packet[6], packet[7]]);
        let end = usize::from(field & OFFSET) * 8 + total;
        let may = packet[0] >> 4 == 4 && header_len >= 20 && end <= usize::from(u16::MAX);
        let [.., high, low] = identification.to_be_bytes();
        Some(Self {
            payload: packet.get(header_len..total).filter(|_| may)?,
            headers: &frame[..ip + header_len],
            ip,
            ipv6: None,
            renamed: (field == DONT_FRAGMENT).then_some([high, low]),
            step: 0,
        })
    }

    fn of_ipv6(frame: &'a [u8], ip: usize, identification: u32) -> Option<Self> {
        let total = 40 + usize::from(u16::from_be_bytes([frame[ip + 4], frame[ip + 5]]));
        let may = frame[ip] >> 4 == 6;
        let frame = frame.get(..ip + total).filter(|_| may)?;
        let (mut next, mut end) = (ip + 6, ip + 40);
        while REPEATED.contains(frame.get(next)?) {
            (next, end) = (end, end + 8 * (usize::from(*frame.get(end + 1)?) + 1));
        }
        let (headers, rest) = frame.split_at_checked(end)?;
        let [a, b, c, d] = identification.to_be_bytes();
        let (header, payload) = match frame[next] {
            FRAGMENT_HEADER => rest.split_first_chunk().map(|(own, rest)| (*own, rest))?,
            protocol => ([protocol, 0, 0, 0, a, b, c, d], rest),
        };
        // Offsets must stay below 65,536.
        let offset = u16::from_be_bytes([header[2], header[3]]) & !7;
        offset.checked_add(u16::try_from(payload.len()).ok()?)?;
        Some(Self {
            headers,
            payload,
            ip,
            ipv6: Some((header, next)),
            renamed: None,
            step: 0,
        })
    }

    fn headers_len(&self) -> usize {
        self.headers.len() + self.ipv6.map_or(0, |_| FRAGMENT_HEADER_LEN)
    }

    /// Number of fragments.
    pub(crate) fn count(&self) -> usize {
        self.payload.len().div_ceil(self.step).max(1)
    }

    /// Frame length of fragment `i`.
    pub(crate) fn len(&self, i: usize) -> usize {
        self.headers_len() + (self.payload.len() - i * self.step).min(self.step)
    }

    /// Writes fragment `i` to `out`, which must have [`Fragments::len`] bytes. The packet may
    /// itself be a fragment, so its offset and its flag for more fragments are kept.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "an IP packet has at most 65,535 bytes"
    )]
    pub(crate) fn write(&self, i: usize, out: &mut [u8]) {
        let (ip, end, from) = (self.ip, self.headers.len(), i * self.step);
        let (packet_len, has_more) = (out.len() - ip, i + 1 < self.count());
        let payload = &mut out[self.headers_len()..];
        payload.copy_from_slice(&self.payload[from..from + payload.len()]);
        out[..end].copy_from_slice(self.headers);
        if let Some((header, next)) = self.ipv6 {
            out[next] = FRAGMENT_HEADER;
            out[end..end + FRAGMENT_HEADER_LEN].copy_from_slice(&header);
            let field = u16::from_be_bytes([header[2], header[3]]) + from as u16;
            put16(out, end + 2, field | u16::from(has_more));
            put16(out, ip + 4, (packet_len - 40) as u16);
            return;
        }
        if let Some(identification) = &self.renamed {
            out[ip + 4..ip + 6].copy_from_slice(identification);
        }
        put16(out, ip + 2, packet_len as u16);
        let field = u16::from_be_bytes([self.headers[ip + 6], self.headers[ip + 7]]);
        let offset = (field & OFFSET) + (from / 8) as u16;
        let more = match has_more {
            true => MORE_FRAGMENTS,
            false => field & MORE_FRAGMENTS,
        };
        put16(out, ip + 6, offset | more);
        put_ipv4_checksum(out, ip, end - ip);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A frame with an IPv6 packet, and these extension headers before its UDP payload.
    fn ipv6(options: &[u8], payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![0; 14 + 40];
        frame[12..15].copy_from_slice(&[0x86, 0xdd, 0x60]);
        let mut next = 14 + 6;
        for kind in options {
            frame[next] = *kind;
            next = frame.len();
            frame.extend([0; 8]);
        }
        frame[next] = 17;
        frame.extend(payload);
        let len = u16::try_from(frame.len() - 54).unwrap();
        put16(&mut frame, 14 + 4, len);
        frame
    }

    fn split(frame: &[u8], longest: usize) -> Option<Vec<Vec<u8>>> {
        let fragments = Fragments::new(frame, longest, 7)?;
        let written = (0..fragments.count()).map(|i| {
            let mut out = vec![0; fragments.len(i)];
            fragments.write(i, &mut out);
            out
        });
        Some(written.collect())
    }

    proptest! {
        #[test]
        fn fragments_of_fragments_make_the_ipv6_packet(
            options in prop::collection::vec(prop::sample::select(&REPEATED[..]), 0..3),
            payload in prop::collection::vec(any::<u8>(), 1..1200),
            first in 100usize..1294,
            second in 100usize..1294,
        ) {
            let once = split(&ipv6(&options, &payload), first).unwrap();
            let twice: Vec<_> = once.iter().flat_map(|one| split(one, second).unwrap()).collect();
            let mut joined: Vec<u8> = Vec::new();
            for (number, frame) in twice.iter().enumerate() {
                prop_assert!(frame.len() <= first.min(second));
                let len = u16::from_be_bytes([frame[18], frame[19]]);
                prop_assert_eq!(usize::from(len), frame.len() - 54);
                let (header, data) = frame[54 + 8 * options.len()..].split_at(8);
                let [high, low] = u16::try_from(joined.len()).unwrap().to_be_bytes();
                let more = u8::from(number + 1 < twice.len());
                prop_assert_eq!(header, [17, 0, high, low | more, 0, 0, 0, 7]);
                joined.extend(data);
            }
            prop_assert_eq!(payload, joined);
        }

        #[test]
        fn no_ipv6_packet_panics(
            options in prop::collection::vec(prop::sample::select(&[0u8, 43, 44, 60][..]), 0..3),
            damage in prop::collection::vec((18usize..90, any::<u8>()), 0..6),
            longest in 0usize..200,
        ) {
            let mut frame = ipv6(&options, &[0xff; 200]);
            damage.into_iter().for_each(|(at, byte)| frame[at] = byte);
            for fragment in split(&frame, longest).into_iter().flatten() {
                prop_assert!(fragment.len() <= longest);
            }
        }
    }
}
