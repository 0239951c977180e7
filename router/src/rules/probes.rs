//! How the rules recognise the packets with which a node's endpoint checks its paths.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The identifier of the pings that test direct routes.
pub const IDENTIFIER: u16 = 0x7768;
/// Tells the packet rules which connections to count instead of sending them.
pub const LEAVING_SEQUENCE: [u8; 4] = *b"weft";
/// A host in another network, which gets no packets. The addresses are for documentation (RFC 5737,
/// RFC 3849).
pub const fn beyond(v4: bool) -> IpAddr {
    match v4 {
        true => IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
        false => IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
    }
}
