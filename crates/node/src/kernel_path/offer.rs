//! The data of the probes of a direct route, between the endpoints of two nodes.
//!
//! Pings carry an [`Offer`]. The kernel answers them too. A UDP
//! datagram comes back with the source address under which it arrived.

use std::net::{IpAddr, Ipv6Addr};

use wire::PeerId;

/// The first bytes, with the version.
const MAGIC: [u8; 4] = *b"wfp\x01";
/// Length of the data. The rest is padding.
pub const OFFER_LEN: usize = 18;
/// The numbers of next hops. 1 is reserved.
const DIRECT_HOP: u8 = 0;
const NO_HOP: u8 = 0xff;
/// Numbers for the probes of a round, which follow each other. A power of two, because they wrap.
pub const PROBES_PER_ROUND: u32 = 8;
/// The source ports of the connections. Connection tracking forgets one before its turn comes again.
const FIRST_SOURCE_PORT: u16 = 32_768;
const SOURCE_PORTS: u16 = 16_384;
/// Bytes of a UDP header, and of an ICMP echo header.
pub const TRANSPORT_HEADER: usize = 8;

/// Length of an IP header without options, for the family of this address.
pub const fn ip_header(address: IpAddr) -> usize {
    match address {
        IpAddr::V4(_) => 20,
        IpAddr::V6(_) => 40,
    }
}

/// Whether probes use this source port.
pub fn is_port(port: u16) -> bool {
    (FIRST_SOURCE_PORT..FIRST_SOURCE_PORT + SOURCE_PORTS).contains(&port)
}

/// The kinds of probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeKind {
    /// A ping with this many bytes of data.
    Ping(usize),
    /// The first datagram of a UDP connection.
    Udp,
    /// The first segment of a TCP connection. The refusal is the answer.
    Tcp,
}

/// A probe of a direct route, or an answer to one, that arrived at this node's endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ping {
    /// A ping of the endpoint with this address.
    Offer(IpAddr, Offer),
    /// The answer to a probe of this node.
    Answer {
        /// The sender's address.
        from: IpAddr,
        /// The number of the probe.
        nonce: u32,
        /// The source address with which the probe arrived, if that is not the endpoint's.
        translated: Option<IpAddr>,
    },
}

/// What a node offers to another one, and the number of the probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Offer {
    /// The sender.
    pub from: PeerId,
    /// Whether the sender may use a direct route.
    pub is_willing: bool,
    /// Whether the sender has routes to the receiver's pods.
    pub is_routed: bool,
    /// Distinguishes probes.
    pub nonce: u32,
}

impl Offer {
    /// Encodes the data of a probe, with padding up to `len`.
    pub fn encode(&self, len: usize) -> Vec<u8> {
        let hop = |is_direct| if is_direct { DIRECT_HOP } else { NO_HOP };
        let mut data = Vec::with_capacity(len.max(OFFER_LEN));
        data.extend(MAGIC);
        data.extend([self.is_willing, self.is_routed].map(hop));
        data.extend(self.from.0);
        data.extend(self.nonce.to_be_bytes());
        data.resize(len.max(OFFER_LEN), 0);
        data
    }

    /// Decodes the data of a probe. `None` if it is something else.
    pub fn decode(data: &[u8]) -> Option<Self> {
        let [best, routed, rest @ ..] = data.strip_prefix(&MAGIC)? else {
            return None;
        };
        let (from, rest) = rest.split_first_chunk()?;
        Some(Self {
            from: PeerId(*from),
            is_willing: *best == DIRECT_HOP,
            is_routed: *routed != NO_HOP,
            nonce: u32::from_be_bytes(*rest.first_chunk()?),
        })
    }

    /// The source port of the connection that carries this probe.
    pub fn port(&self) -> u16 {
        let round = (self.nonce / PROBES_PER_ROUND) % u32::from(SOURCE_PORTS);
        FIRST_SOURCE_PORT + u16::try_from(round).unwrap_or_default()
    }

    /// The answer to a datagram that arrived with this source address.
    pub fn answer(&self, source: IpAddr) -> Vec<u8> {
        let source = match source {
            IpAddr::V4(v4) => v4.to_ipv6_mapped(),
            IpAddr::V6(v6) => v6,
        };
        [&self.encode(OFFER_LEN)[..], &source.octets()].concat()
    }
}

/// The source address in an [`Offer::answer`].
pub fn observed(answer: &[u8]) -> Option<IpAddr> {
    let octets = answer.get(OFFER_LEN..)?.first_chunk::<16>()?;
    Some(Ipv6Addr::from(*octets).to_canonical())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bytes_match_the_documentation() {
        let offer = Offer {
            from: PeerId([1, 2, 3, 4, 5, 6, 7, 8]),
            is_willing: true,
            is_routed: false,
            nonce: 0x0a0b_0c0d,
        };
        assert_eq!(
            offer.encode(20),
            *b"wfp\x01\x00\xff\x01\x02\x03\x04\x05\x06\x07\x08\x0a\x0b\x0c\x0d\x00\x00"
        );
    }

    proptest! {
        #[test]
        fn offers_round_trip(from: [u8; 8], is_willing: bool, is_routed: bool, nonce: u32, len in 0..64_usize, source: IpAddr) {
            let offer = Offer { from: PeerId(from), is_willing, is_routed, nonce };
            prop_assert_eq!(observed(&offer.answer(source)), Some(source.to_canonical()));
            prop_assert!(is_port(offer.port()));
            let data = offer.encode(len);
            prop_assert_eq!(data.len(), len.max(OFFER_LEN));
            prop_assert_eq!(Offer::decode(&data), Some(offer));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(mut data: Vec<u8>, begins: bool) {
            if begins {
                data.splice(0..0, MAGIC);
            }
            let _ = Offer::decode(&data);
        }
    }
}
