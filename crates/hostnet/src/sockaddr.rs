//! Encodes and decodes socket addresses and control messages without pointers (ip(7), ipv6(7),
//! packet(7), cmsg(3)).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};

use nix::libc;

/// A `sockaddr_in`, `sockaddr_in6` or `sockaddr_ll`.
#[repr(C, align(8))]
#[derive(Clone, Copy)]
pub(crate) struct SockAddr {
    /// Large enough for `sockaddr_in6`, the longest of the three.
    bytes: [u8; 28],
    len: u32,
}

impl SockAddr {
    /// Size of the buffer for the kernel.
    pub(crate) const ROOM: u32 = 28;

    /// An empty buffer to receive an address.
    pub(crate) const EMPTY: Self = Self {
        bytes: [0; 28],
        len: 0,
    };

    /// Encodes an address in its own family.
    pub(crate) fn new(address: SocketAddr) -> Self {
        match address {
            SocketAddr::V4(v4) => {
                let mut this = Self::of_family(libc::AF_INET, 16);
                this.bytes[2..4].copy_from_slice(&v4.port().to_be_bytes());
                this.bytes[4..8].copy_from_slice(&v4.ip().octets());
                this
            }
            SocketAddr::V6(v6) => Self::v6(*v6.ip(), v6.port(), v6.flowinfo(), v6.scope_id()),
        }
    }

    /// Encodes an address for an IPv6 socket. IPv4 becomes `::ffff:a.b.c.d` (RFC 4291 §2.5.5.2).
    pub(crate) fn mapped(address: SocketAddr) -> Self {
        match address {
            SocketAddr::V4(v4) => Self::v6(v4.ip().to_ipv6_mapped(), v4.port(), 0, 0),
            SocketAddr::V6(_) => Self::new(address),
        }
    }

    /// A `sockaddr_ll` to bind a packet socket to one interface and ethertype.
    pub(crate) fn link(ifindex: u32, ethertype: u16) -> Self {
        let mut this = Self::of_family(libc::AF_PACKET, 20);
        this.bytes[2..4].copy_from_slice(&ethertype.to_be_bytes());
        this.bytes[4..8].copy_from_slice(&ifindex.to_ne_bytes());
        this
    }

    /// Decodes an IP address. Mapped addresses become IPv4. Returns `None` for other families and
    /// truncated addresses.
    pub(crate) fn to_inet(self) -> Option<SocketAddr> {
        let bytes = self.bytes();
        let family = libc::c_int::from(u16::from_ne_bytes(field(bytes, 0)?));
        let port = u16::from_be_bytes(field(bytes, 2)?);
        match family {
            libc::AF_INET => {
                let ip = Ipv4Addr::from(field::<4>(bytes, 4)?);
                Some(SocketAddrV4::new(ip, port).into())
            }
            libc::AF_INET6 => {
                let flow = u32::from_ne_bytes(field(bytes, 4)?);
                let ip = Ipv6Addr::from(field::<16>(bytes, 8)?);
                let scope = u32::from_ne_bytes(field(bytes, 24)?);
                Some(match ip.to_canonical() {
                    IpAddr::V4(ip) => SocketAddrV4::new(ip, port).into(),
                    IpAddr::V6(ip) => SocketAddrV6::new(ip, port, flow, scope).into(),
                })
            }
            _ => None,
        }
    }

    /// The `sll_pkttype` of a `sockaddr_ll`.
    pub(crate) fn packet_type(self) -> Option<u8> {
        let bytes = self.bytes();
        let family = u16::from_ne_bytes(field(bytes, 0)?);
        (libc::c_int::from(family) == libc::AF_PACKET).then(|| bytes.get(10).copied())?
    }

    /// The encoded address.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len as usize]
    }

    /// Length of [`Self::bytes`] in the kernel's type.
    pub(crate) fn len(&self) -> u32 {
        self.len
    }

    /// The whole buffer, for the kernel to write.
    pub(crate) fn room(&mut self) -> &mut [u8] {
        &mut self.bytes
    }

    /// Sets the length that the kernel reported.
    pub(crate) fn set_len(&mut self, len: u32) {
        self.len = len.min(Self::ROOM);
    }

    fn v6(ip: Ipv6Addr, port: u16, flowinfo: u32, scope: u32) -> Self {
        let mut this = Self::of_family(libc::AF_INET6, Self::ROOM);
        this.bytes[2..4].copy_from_slice(&port.to_be_bytes());
        this.bytes[4..8].copy_from_slice(&flowinfo.to_ne_bytes());
        this.bytes[8..24].copy_from_slice(&ip.octets());
        this.bytes[24..28].copy_from_slice(&scope.to_ne_bytes());
        this
    }

    fn of_family(family: libc::c_int, len: u32) -> Self {
        let family = u16::try_from(family).expect("address families are small numbers");
        let mut this = Self { len, ..Self::EMPTY };
        this.bytes[..2].copy_from_slice(&family.to_ne_bytes());
        this
    }
}

/// A buffer for control messages (`struct cmsghdr` with data).
#[repr(C, align(8))]
#[derive(Clone, Copy)]
pub(crate) struct Control {
    bytes: [u8; 64],
    len: usize,
}

impl Control {
    /// No control message.
    pub(crate) const EMPTY: Self = Self {
        bytes: [0; 64],
        len: 0,
    };

    /// Appends a message. There is room for `UDP_SEGMENT` and a source address.
    pub(crate) fn push(&mut self, level: libc::c_int, kind: libc::c_int, data: &[u8]) {
        let (message, end) = (&mut self.bytes[self.len..], HEADER_LEN + data.len());
        message[..WORD].copy_from_slice(&end.to_ne_bytes());
        message[WORD..WORD + 4].copy_from_slice(&level.to_ne_bytes());
        message[WORD + 4..HEADER_LEN].copy_from_slice(&kind.to_ne_bytes());
        message[HEADER_LEN..end].copy_from_slice(data);
        self.len += end.next_multiple_of(WORD);
    }

    /// The message that sets a datagram's source address (`in_pktinfo` or `in6_pktinfo`).
    pub(crate) fn of_source(source: Option<IpAddr>) -> Self {
        let (mut this, mut info) = (Self::EMPTY, [0; 20]);
        match source {
            Some(IpAddr::V4(address)) => {
                info[4..8].copy_from_slice(&address.octets());
                this.push(libc::IPPROTO_IP, libc::IP_PKTINFO, &info[..12]);
            }
            Some(IpAddr::V6(address)) => {
                info[..16].copy_from_slice(&address.octets());
                this.push(libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, &info);
            }
            None => {}
        }
        this
    }

    /// The address to which a received datagram was sent, if the socket reports that.
    pub(crate) fn destination(&self) -> Option<IpAddr> {
        match self.find(libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) {
            Some(info) => Some(IpAddr::from(field::<16>(info, 0)?).to_canonical()),
            None => field::<4>(self.find(libc::IPPROTO_IP, libc::IP_PKTINFO)?, 8).map(IpAddr::from),
        }
    }

    /// The data of the first message with this level and type.
    pub(crate) fn find(&self, level: libc::c_int, kind: libc::c_int) -> Option<&[u8]> {
        let mut rest = self.bytes();
        while rest.len() >= HEADER_LEN {
            let len = usize::from_ne_bytes(field(rest, 0)?);
            let data = rest.get(HEADER_LEN..len)?;
            let found = (
                libc::c_int::from_ne_bytes(field(rest, WORD)?),
                libc::c_int::from_ne_bytes(field(rest, WORD + 4)?),
            );
            if found == (level, kind) {
                return Some(data);
            }
            rest = rest.get(len.next_multiple_of(WORD)..)?;
        }
        None
    }

    /// The encoded messages.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    /// The whole buffer, for the kernel to write.
    pub(crate) fn room(&mut self) -> &mut [u8] {
        &mut self.bytes
    }

    /// Sets the length that the kernel reported.
    pub(crate) fn set_len(&mut self, len: usize) {
        self.len = len.min(self.bytes.len());
    }
}

/// Size of the length field, which is also the alignment.
const WORD: usize = size_of::<usize>();
/// Length, level and type.
const HEADER_LEN: usize = WORD + 8;

/// `N` bytes at an offset. `None` if there are fewer.
pub(crate) fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn addresses_round_trip(address: SocketAddr) {
            // Mapped addresses are returned as IPv4.
            let plain = SocketAddr::new(address.ip().to_canonical(), address.port());
            prop_assert_eq!(SockAddr::new(plain).to_inet().unwrap(), plain);
            prop_assert_eq!(SockAddr::mapped(plain).to_inet().unwrap(), plain);
        }

        #[test]
        fn decoding_arbitrary_control_messages_does_not_panic(bytes: [u8; 64], len in 0usize..100, first in 0usize..80) {
            let mut control = Control::EMPTY;
            control.room().copy_from_slice(&bytes);
            control.room()[..WORD].copy_from_slice(&first.to_ne_bytes());
            control.set_len(len);
            control.find(libc::SOL_UDP, libc::UDP_GRO);
        }
    }

    #[test]
    fn a_control_message_is_found_by_level_and_kind() {
        let mut control = Control::EMPTY;
        control.push(libc::SOL_UDP, libc::UDP_SEGMENT, &1400_u16.to_ne_bytes());
        assert_eq!(
            control.find(libc::SOL_UDP, libc::UDP_SEGMENT),
            Some(&1400u16.to_ne_bytes()[..])
        );
        assert_eq!(control.find(libc::SOL_UDP, libc::UDP_GRO), None);
        assert_eq!(control.find(libc::SOL_IP, libc::UDP_SEGMENT), None);
    }
}
