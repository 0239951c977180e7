//! What differs between the rules for IPv4 and those for IPv6.

use std::net::IpAddr;

use hostnet::nft::{Base, Expr, Field, Meta};
use ipnet::IpNet;

use super::{NFPROTO_IPV4, NFPROTO_IPV6, is, is_ipv4, is_ipv6, load, within};

/// The family of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IpFamily {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

/// An address in the IP header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Source,
    Destination,
}

impl IpFamily {
    /// Both families.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// The family of this address.
    pub const fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    /// Whether the address is of this family.
    pub fn has(self, address: IpAddr) -> bool {
        Self::of(address) == self
    }

    /// The name of a set, chain or counter that exists for each family.
    pub fn name(self, common: &str) -> String {
        match self {
            Self::V4 => common.to_owned(),
            Self::V6 => format!("{common}6"),
        }
    }

    /// The type of its addresses in sets.
    pub(crate) const fn field(self) -> Field {
        match self {
            Self::V4 => Field::Ipv4,
            Self::V6 => Field::Ipv6,
        }
    }

    /// The number of registers that an address takes.
    pub(crate) const fn words(self) -> u8 {
        match self {
            Self::V4 => 1,
            Self::V6 => 4,
        }
    }

    /// Matches its packets in an `inet` table.
    pub(crate) fn packets(self) -> Vec<Expr> {
        let number = match self {
            Self::V4 => NFPROTO_IPV4,
            Self::V6 => NFPROTO_IPV6,
        };
        vec![Expr::Meta(Meta::NfProto), is(&[number])]
    }

    /// Matches its frames in a `bridge` table.
    pub(crate) fn frames(self) -> Vec<Expr> {
        match self {
            Self::V4 => is_ipv4(),
            Self::V6 => is_ipv6(),
        }
    }

    /// The offset of an address in the IP header, and its length.
    pub(crate) const fn place(self, side: Side) -> (u32, u32) {
        match (self, side) {
            (Self::V4, Side::Source) => (12, 4),
            (Self::V4, Side::Destination) => (16, 4),
            (Self::V6, Side::Source) => (8, 16),
            (Self::V6, Side::Destination) => (24, 16),
        }
    }

    /// Loads an address of the packet.
    pub(crate) fn load(self, side: Side) -> Expr {
        let (offset, len) = self.place(side);
        load(Base::Network, offset, len)
    }
}

impl From<IpFamily> for ipam::Family {
    fn from(family: IpFamily) -> Self {
        match family {
            IpFamily::V4 => Self::V4,
            IpFamily::V6 => Self::V6,
        }
    }
}

impl From<IpNet> for IpFamily {
    fn from(network: IpNet) -> Self {
        Self::of(network.addr())
    }
}

impl Side {
    /// In an `inet` table, matches packets of the network's family and compares this address with
    /// the network, by `is` or `is_not`.
    pub(crate) fn within(self, network: IpNet, compare: fn(&[u8]) -> Expr) -> Vec<Expr> {
        let family = IpFamily::from(network);
        let (offset, _) = family.place(self);
        [family.packets(), within(offset, network, compare)].concat()
    }
}
