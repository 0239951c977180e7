//! Addresses as 128-bit numbers, ranges of them, and the universe that a ring divides.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// An IP version. The ring stores addresses as numbers, and the family determines their text form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Family {
    /// 32-bit addresses, stored as the numbers 0 to 2^32 - 1.
    V4,
    /// 128-bit addresses.
    V6,
}

impl Family {
    /// The family of this address.
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() {
            Self::V4
        } else {
            Self::V6
        }
    }

    /// Number of bits in an address.
    pub fn bits(self) -> u8 {
        match self {
            Self::V4 => 32,
            Self::V6 => 128,
        }
    }

    /// The address with this number. Excess bits are ignored.
    pub fn address(self, number: u128) -> IpAddr {
        match self {
            #[expect(
                clippy::cast_possible_truncation,
                reason = "an IPv4 number has 32 bits"
            )]
            Self::V4 => Ipv4Addr::from_bits(number as u32).into(),
            Self::V6 => Ipv6Addr::from_bits(number).into(),
        }
    }
}

/// The address as a number.
pub(crate) fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => v4.to_bits().into(),
        IpAddr::V6(v6) => v6.to_bits(),
    }
}

/// A range of addresses, both ends inclusive.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Range {
    first: u128,
    last: u128,
}

impl Range {
    /// Returns `None` if `first` is greater than `last`.
    pub fn new(first: u128, last: u128) -> Option<Self> {
        (first <= last).then_some(Self { first, last })
    }

    /// A range of one address.
    pub fn single(address: u128) -> Self {
        Self {
            first: address,
            last: address,
        }
    }

    /// All addresses of a network, including its first and last.
    pub fn of(net: IpNet) -> Self {
        Self {
            first: number(net.network()),
            last: number(net.broadcast()),
        }
    }

    /// The lowest address.
    pub fn first(&self) -> u128 {
        self.first
    }

    /// The highest address.
    pub fn last(&self) -> u128 {
        self.last
    }

    /// Number of addresses. The whole 128-bit space counts one too few, because 2^128 does not fit
    /// a `u128`.
    pub fn size(&self) -> u128 {
        (self.last - self.first).saturating_add(1)
    }

    /// Whether the range contains this address.
    pub fn contains(&self, address: u128) -> bool {
        (self.first..=self.last).contains(&address)
    }

    /// Whether the range contains all of `other`.
    pub fn covers(&self, other: &Self) -> bool {
        self.first <= other.first && other.last <= self.last
    }

    /// The intersection with `other`.
    pub fn overlap(&self, other: &Self) -> Option<Self> {
        Self::new(self.first.max(other.first), self.last.min(other.last))
    }

    /// The range without its first and last address: the host addresses of a subnet.
    pub fn hosts(&self) -> Option<Self> {
        Self::new(self.first.checked_add(1)?, self.last.checked_sub(1)?)
    }

    /// The lower and upper half. If the size is odd, the lower half is smaller by one. A single
    /// address has no halves. The halves of a CIDR block are CIDR blocks.
    pub fn halves(&self) -> Option<(Self, Self)> {
        let last_of_lower = self.first + (self.last - self.first).checked_sub(1)? / 2;
        Some((
            Self {
                first: self.first,
                last: last_of_lower,
            },
            Self {
                first: last_of_lower + 1,
                last: self.last,
            },
        ))
    }

    /// The smallest network that contains the range.
    pub fn net(&self, family: Family) -> IpNet {
        let host_bits = (self.first ^ self.last).bit_width();
        let prefix = family.bits() - u8::try_from(host_bits).unwrap_or(0).min(family.bits());
        let net = IpNet::new(family.address(self.first), prefix);
        net.expect("no longer than the family's addresses").trunc()
    }

    /// As text: `10.32.0.0-10.35.255.255`.
    pub fn text(&self, family: Family) -> String {
        format!(
            "{}-{}",
            family.address(self.first),
            family.address(self.last)
        )
    }
}

impl fmt::Debug for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#x}-{:#x}", self.first, self.last)
    }
}

/// The range of addresses that one ring divides: a network with at least two host addresses.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Universe(IpNet);

impl Universe {
    /// Checks that the network can be a universe.
    pub fn new(net: IpNet) -> Result<Self, UniverseError> {
        if net != net.trunc() {
            return Err(UniverseError::HostBits {
                net,
                network: net.trunc(),
            });
        }
        if net.prefix_len() == 0 || net.addr().is_multicast() || net.addr().is_loopback() {
            return Err(UniverseError::NotUnicast { net });
        }
        let longest = Self::longest_prefix(Family::of(net.addr()));
        if net.prefix_len() > longest {
            return Err(UniverseError::TooSmall { net, longest });
        }
        Ok(Self(net))
    }

    /// The longest prefix that leaves two host addresses besides the reserved first and last
    /// address.
    pub fn longest_prefix(family: Family) -> u8 {
        family.bits() - 2
    }

    /// The universe as a network.
    pub fn net(&self) -> IpNet {
        self.0
    }

    /// The family of its addresses.
    pub fn family(&self) -> Family {
        Family::of(self.0.addr())
    }

    /// The universe as a range, including the reserved first and last address.
    pub fn range(&self) -> Range {
        Range::of(self.0)
    }

    /// The number of an address, if the universe contains it.
    pub fn number(&self, address: IpAddr) -> Option<u128> {
        self.0.contains(&address).then(|| number(address))
    }

    /// The address with this number.
    pub fn address(&self, number: u128) -> IpAddr {
        self.family().address(number)
    }
}

impl fmt::Display for Universe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for Universe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The reason why a network cannot be a universe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UniverseError {
    /// The network has host bits set.
    #[error("range {net} has host bits set: use {network}")]
    HostBits {
        /// The given network.
        net: IpNet,
        /// The network without the host bits.
        network: IpNet,
    },
    /// The network is too small for hosts.
    #[error("range {net} has no host addresses: use a prefix of /{longest} or shorter")]
    TooSmall {
        /// The given network.
        net: IpNet,
        /// Longest prefix of this family with host addresses.
        longest: u8,
    },
    /// The addresses are not valid for containers.
    #[error(
        "range {net} is not a unicast range: use a private network, for example 10.32.0.0/12 or fd00:1::/64"
    )]
    NotUnicast {
        /// The given network.
        net: IpNet,
    },
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    proptest! {
        #[test]
        fn numbers_round_trip(v4: u32, v6: u128) {
            for address in [IpAddr::from(Ipv4Addr::from_bits(v4)), Ipv6Addr::from_bits(v6).into()] {
                prop_assert_eq!(Family::of(address).address(number(address)), address);
            }
        }

        #[test]
        fn halves_are_the_whole(first: u128, span: u128) {
            let last = first.saturating_add(span);
            let whole = Range::new(first, last).unwrap();
            match whole.halves() {
                None => prop_assert_eq!(first, last),
                Some((lower, upper)) => {
                    prop_assert_eq!((lower.first(), upper.last()), (first, last));
                    prop_assert_eq!(lower.last() + 1, upper.first());
                    prop_assert!(upper.size().abs_diff(lower.size()) <= 1);
                }
            }
        }
    }

    #[test]
    fn halves_of_a_cidr_block_are_cidr_blocks() {
        let (lower, upper) = Range::of(net("10.32.0.0/12")).halves().unwrap();
        assert_eq!(lower, Range::of(net("10.32.0.0/13")));
        assert_eq!(upper, Range::of(net("10.40.0.0/13")));
        assert_eq!(Range::single(7).halves(), None);
    }

    #[test]
    fn net_of_a_cidr_block_is_the_block() {
        for text in [
            "10.32.0.0/12",
            "10.45.3.0/24",
            "10.0.0.7/32",
            "fd00:1::/120",
        ] {
            let net = net(text);
            assert_eq!(Range::of(net).net(Family::of(net.addr())), net);
        }
        let odd = Range::new(0x0a00_0001, 0x0a00_0002).unwrap();
        assert_eq!(odd.net(Family::V4), net("10.0.0.0/30"));
    }

    #[test]
    fn hosts_exclude_first_and_last_address() {
        let hosts = Range::of(net("10.32.0.0/30")).hosts().unwrap();
        assert_eq!(hosts.text(Family::V4), "10.32.0.1-10.32.0.2");
        assert_eq!(Range::of(net("10.32.0.0/31")).hosts(), None);
        assert_eq!(Range::of(net("0.0.0.0/32")).hosts(), None);
    }

    #[test]
    fn universe_accepts_only_unicast_networks_with_hosts() {
        for good in [
            "10.32.0.0/12",
            "10.32.0.0/30",
            "fd00:1::/64",
            "fd00::/126",
            "10.0.0.0/8",
        ] {
            assert_eq!(Universe::new(net(good)).unwrap().to_string(), good);
        }
        for (bad, says) in [
            ("10.32.0.1/12", "use 10.32.0.0/12"),
            ("10.32.0.0/31", "/30 or shorter"),
            ("fd00::/127", "/126 or shorter"),
            ("0.0.0.0/0", "not a unicast range"),
            ("224.0.0.0/4", "not a unicast range"),
            ("127.0.0.0/8", "not a unicast range"),
        ] {
            let text = Universe::new(net(bad)).unwrap_err().to_string();
            assert!(text.contains(says) && text.contains(bad), "{text}");
        }
    }

    #[test]
    fn an_address_of_the_other_family_is_outside() {
        let universe = Universe::new(net("10.32.0.0/12")).unwrap();
        assert_eq!(
            universe.number("10.32.0.7".parse().unwrap()),
            Some(0x0a20_0007)
        );
        assert_eq!(universe.number("10.48.0.0".parse().unwrap()), None);
        assert_eq!(universe.number("::a20:7".parse().unwrap()), None);
    }
}
