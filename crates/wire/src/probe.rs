//! Probes: test frames between two routers, sent in the same encapsulation as pods' frames.
//!
//! ```text
//!  0                   1                   2                   3
//!  0 1 2 3 4 5 6 7 8 9 0 1 2 3 4 5 6 7 8 9 0 1 2 3 4 5 6 7 8 9 0 1
//! +-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+
//! |        inner Ethernet header, 14 bytes: destination           |
//! |        01:80:c2:00:00:0e, source, ethertype 88b5              |
//! +-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+
//! |    version    |     kind      |             size              |
//! +-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+
//! |                   source peer, 8 bytes                        |
//! |                   destination peer, 8 bytes                   |
//! |                   run, 8 bytes                                |
//! |                   nonce, 8 bytes                              |
//! |                   observed address, 16 bytes                  |
//! +-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+
//! |         observed port         |  zeros, up to size
//! +-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+-+- - - -
//! ```
//!
//! A reply has an additional byte with the value 1 if its sender allows plain frames from the
//! observed address.
//!
//! Bridges do not forward the destination address (IEEE 802.1Q-2018 table 8-1), and the packet
//! engine does not accept it from pods. So pods can neither see nor forge probes. The ethertype is
//! reserved for local experiments (IEEE 802 §9.2).

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use crate::ethernet::{self, HEADER_LEN};
use crate::{Mac, PeerId};

/// Destination address of all probes: the nearest bridge.
pub const GROUP: Mac = Mac([0x01, 0x80, 0xc2, 0x00, 0x00, 0x0e]);
/// Local experimental ethertype 1.
pub const ETHERTYPE: u16 = 0x88b5;
/// Version of this format.
pub const VERSION: u8 = 1;
/// Frame length of a probe without padding, including the Ethernet header.
pub const MIN_LEN: usize = HEADER_LEN + BODY_LEN;

const BODY_LEN: usize = 54;
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
/// Byte after the body of a reply: plain frames are allowed.
const PLAIN: u8 = 1;

/// Factor by which the unused paths of an idle link are probed less often than the one in use.
pub const UNUSED_PATH_FACTOR: u32 = 6;
/// The interval of up to ten nodes.
const MIN_IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// In this time, all idle links of a node together send log2(nodes) probes.
const IDLE_BUDGET_PERIOD: Duration = Duration::from_millis(3250);

/// Interval between the probes on each idle link of a node with this many links.
pub fn idle_interval(links: usize) -> Duration {
    let links = u32::try_from(links).unwrap_or(u32::MAX / 2).max(1);
    // Hundredths, interpolated between two powers of two.
    let nodes = links + 1;
    let whole = nodes.ilog2();
    let beyond = (u64::from(nodes - (1 << whole)) * 100) >> whole;
    let doublings = whole * 100 + u32::try_from(beyond).unwrap_or(0);
    let probes = links + links / UNUSED_PATH_FACTOR;
    MIN_IDLE_INTERVAL.max(IDLE_BUDGET_PERIOD * 100 / doublings * probes)
}

/// A probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// Request or reply.
    pub kind: ProbeKind,
    /// Frame length of the request, including the Ethernet header. At least [`MIN_LEN`]. Requests
    /// are padded to this length, replies are not.
    pub size: u16,
    /// The sender.
    pub source: PeerId,
    /// The receiver. Other nodes drop the probe.
    pub destination: PeerId,
    /// The requester's incarnation.
    pub run: u64,
    /// A number chosen by the requester.
    pub nonce: u64,
}

/// Request or reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeKind {
    /// Asks for a reply.
    Request,
    /// The reply. It repeats the size, run and nonce of the request.
    Reply {
        /// Source address of the request, as seen by the receiver.
        observed: SocketAddr,
        /// Whether the sender allows plain frames to and from this address, although it encrypts.
        /// Only trusted if the reply was sealed.
        plain: bool,
    },
}

/// The reason why a probe is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProbeError {
    /// The frame is shorter than the minimum.
    #[error("probe of {0} bytes is shorter than {MIN_LEN}")]
    Truncated(usize),
    /// The version is unsupported.
    #[error("unsupported probe version {0}: expected {VERSION}")]
    Version(u8),
    /// The kind is unknown.
    #[error("unknown probe kind {0}: expected 1 (request) or 2 (reply)")]
    Kind(u8),
    /// The size field does not match the frame length, or is below the minimum.
    #[error("invalid probe size {size} in a frame of {len} bytes")]
    Size {
        /// The size field.
        size: u16,
        /// The frame length.
        len: usize,
    },
}

/// Whether a frame is a probe of any version.
#[inline]
pub fn is_probe(frame: &[u8]) -> bool {
    let Some(header) = frame.first_chunk::<HEADER_LEN>() else {
        return false;
    };
    header[..6] == GROUP.0 && header[12..] == ETHERTYPE.to_be_bytes()
}

/// The source MAC of a peer's probes. Bridges never learn it.
pub fn source_mac(peer: PeerId) -> Mac {
    let [a, b, c, d, e, f, _, _] = peer.0;
    Mac::local([a, b, c, d, e, f])
}

impl Probe {
    /// Encodes the probe. A request has `size` bytes, a reply [`MIN_LEN`] or one more.
    pub fn frame(&self) -> Vec<u8> {
        let (kind, len, observed, plain) = match self.kind {
            ProbeKind::Request => (REQUEST, usize::from(self.size), None, false),
            ProbeKind::Reply { observed, plain } => (REPLY, MIN_LEN, Some(observed), plain),
        };
        let ip = match observed.map(|observed| observed.ip()) {
            None => Ipv6Addr::UNSPECIFIED,
            Some(IpAddr::V4(ip)) => ip.to_ipv6_mapped(),
            Some(IpAddr::V6(ip)) => ip,
        };
        let port = observed.map_or(0, |observed| observed.port());
        let mut frame = Vec::with_capacity(len.max(MIN_LEN));
        frame.extend(ethernet::header(GROUP, source_mac(self.source), ETHERTYPE));
        frame.extend([VERSION, kind]);
        frame.extend(self.size.to_be_bytes());
        frame.extend(self.source.0);
        frame.extend(self.destination.0);
        frame.extend(self.run.to_be_bytes());
        frame.extend(self.nonce.to_be_bytes());
        frame.extend(ip.octets());
        frame.extend(port.to_be_bytes());
        frame.extend(plain.then_some(PLAIN));
        frame.resize(len.max(frame.len()), 0);
        frame
    }
}

/// Parses a frame for which [`is_probe`] is true. Padding is ignored.
///
/// # Errors
/// If the frame is too short, its version or kind is unknown, or its length does not match.
pub fn parse(frame: &[u8]) -> Result<Probe, ProbeError> {
    let body = frame
        .get(HEADER_LEN..)
        .and_then(<[u8]>::first_chunk::<BODY_LEN>)
        .ok_or(ProbeError::Truncated(frame.len()))?;
    if body[0] != VERSION {
        return Err(ProbeError::Version(body[0]));
    }
    let size = u16::from_be_bytes([body[2], body[3]]);
    let kind = match body[1] {
        REQUEST => ProbeKind::Request,
        REPLY => {
            let ip = Ipv6Addr::from(field::<16>(body, 36)).to_canonical();
            let port = u16::from_be_bytes([body[52], body[53]]);
            ProbeKind::Reply {
                observed: SocketAddr::new(ip, port),
                plain: frame.get(MIN_LEN) == Some(&PLAIN),
            }
        }
        other => return Err(ProbeError::Kind(other)),
    };
    let len = frame.len();
    if usize::from(size) < MIN_LEN || (kind == ProbeKind::Request && usize::from(size) != len) {
        return Err(ProbeError::Size { size, len });
    }
    Ok(Probe {
        kind,
        size,
        source: PeerId(field(body, 4)),
        destination: PeerId(field(body, 12)),
        run: u64::from_be_bytes(field(body, 20)),
        nonce: u64::from_be_bytes(field(body, 28)),
    })
}

/// A field of the body.
fn field<const LEN: usize>(body: &[u8; BODY_LEN], at: usize) -> [u8; LEN] {
    let mut bytes = [0; LEN];
    bytes.copy_from_slice(&body[at..at + LEN]);
    bytes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FROM: PeerId = PeerId([0x11, 0x12, 0x13, 0x14, 0x15, 0x16, 0x17, 0x18]);
    const TO: PeerId = PeerId([0x21, 0x22, 0x23, 0x24, 0x25, 0x26, 0x27, 0x28]);

    fn request(size: u16) -> Probe {
        Probe {
            kind: ProbeKind::Request,
            size,
            source: FROM,
            destination: TO,
            run: 0x3132_3334_3536_3738,
            nonce: 0x4142_4344_4546_4748,
        }
    }

    fn reply(size: u16, observed: &str) -> Probe {
        Probe {
            kind: ProbeKind::Reply {
                observed: observed.parse().unwrap(),
                plain: false,
            },
            source: TO,
            destination: FROM,
            ..request(size)
        }
    }

    /// The reply to a request of 1464 bytes in `docs/internals/wire-format.md`.
    #[rustfmt::skip]
    const REPLY_TO_1464: [u8; MIN_LEN] = [
        0x01, 0x80, 0xc2, 0x00, 0x00, 0x0e, 0x22, 0x22, 0x23, 0x24, 0x25, 0x26, 0x88, 0xb5,
        0x01, 0x02, 0x05, 0xb8,
        0x21, 0x22, 0x23, 0x24, 0x25, 0x26, 0x27, 0x28,
        0x11, 0x12, 0x13, 0x14, 0x15, 0x16, 0x17, 0x18,
        0x31, 0x32, 0x33, 0x34, 0x35, 0x36, 0x37, 0x38,
        0x41, 0x42, 0x43, 0x44, 0x45, 0x46, 0x47, 0x48,
        0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0xff, 0xff, 0xc0, 0x00, 0x02, 0x01,
        0x1a, 0x7f,
    ];

    #[test]
    fn bytes_match_the_documented_diagram() {
        let probe = reply(1464, "192.0.2.1:6783");
        assert_eq!(probe.frame(), REPLY_TO_1464);
        assert_eq!(parse(&REPLY_TO_1464), Ok(probe));
        assert!(is_probe(&REPLY_TO_1464));
        let frame = request(68).frame();
        assert_eq!(
            frame[..18],
            *b"\x01\x80\xc2\x00\x00\x0e\x12\x12\x13\x14\x15\x16\x88\xb5\x01\x01\x00\x44"
        );
        assert_eq!(frame[50..], [0; 18]);
    }

    #[test]
    fn a_clear_text_agreement_adds_one_byte() {
        let observed = "192.0.2.1:6783".parse().unwrap();
        let kind = ProbeKind::Reply {
            observed,
            plain: true,
        };
        let probe = Probe {
            kind,
            ..reply(1464, "192.0.2.1:6783")
        };
        let mut frame = probe.frame();
        assert_eq!(frame, [&REPLY_TO_1464[..], &[1]].concat());
        assert_eq!(parse(&frame), Ok(probe));
        // Other values mean no agreement.
        frame[MIN_LEN] = 2;
        assert_eq!(parse(&frame), Ok(reply(1464, "192.0.2.1:6783")));
    }

    #[test]
    fn bridges_do_not_forward_probes() {
        assert!(GROUP.is_link_local());
        assert!(source_mac(PeerId([0xff; 8])).is_unicast());
    }

    #[test]
    fn other_frames_are_not_probes() {
        let frame = request(68).frame();
        for at in (0..6).chain(12..14) {
            let mut other = frame.clone();
            other[at] ^= 1;
            assert!(!is_probe(&other), "byte {at}");
        }
        assert!(!is_probe(&frame[..13]));
    }

    #[test]
    fn parse_errors_name_the_field() {
        let frame = request(100).frame();
        assert_eq!(parse(&frame[..67]), Err(ProbeError::Truncated(67)));
        assert_eq!(
            parse(&frame[..99]),
            Err(ProbeError::Size { size: 100, len: 99 })
        );
        let with = |at: usize, value: u8| {
            let mut frame = frame.clone();
            frame[at] = value;
            parse(&frame)
        };
        assert_eq!(with(14, 2), Err(ProbeError::Version(2)));
        assert_eq!(with(15, 3), Err(ProbeError::Kind(3)));
        let mut tiny = reply(68, "[::1]:1").frame();
        tiny[17] = 67;
        assert_eq!(parse(&tiny), Err(ProbeError::Size { size: 67, len: 68 }));
    }

    proptest! {
        #[test]
        fn encoded_values_round_trip(
            size in 68_u16.., run: u64, nonce: u64, reply: bool, ip: [u8; 16], port: u16, plain: bool,
        ) {
            let observed = SocketAddr::new(Ipv6Addr::from(ip).to_canonical(), port);
            let kind = if reply { ProbeKind::Reply { observed, plain } } else { ProbeKind::Request };
            let probe = Probe { kind, run, nonce, ..request(size) };
            let frame = probe.frame();
            prop_assert!(is_probe(&frame));
            let len = if reply { MIN_LEN + usize::from(plain) } else { usize::from(size) };
            prop_assert_eq!(frame.len(), len);
            prop_assert_eq!(parse(&frame), Ok(probe));
        }

        #[test]
        fn parsing_arbitrary_bytes_does_not_panic(tail: Vec<u8>, head in 0..=MIN_LEN) {
            let mut bytes = request(68).frame();
            bytes.truncate(head);
            bytes.extend(tail);
            let _ = is_probe(&bytes);
            if let Ok(probe) = parse(&bytes) {
                prop_assert!(usize::from(probe.size) >= MIN_LEN);
            }
        }
    }
}
