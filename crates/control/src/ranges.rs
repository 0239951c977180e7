//! The overlay's address ranges: one of either family, or one of each.
//!
//! The address ring divides one range. With two, that is the IPv4 range, and each IPv4 address has
//! a *counterpart*: the prefix of the IPv6 range with the IPv4 address in its last 32 bits. Whoever
//! owns an address owns its counterpart.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::{IpNet, IpSubnets, Ipv4Subnets, Ipv6Net, Ipv6Subnets};

/// The range of the default network.
const DEFAULT: &str = "10.32.0.0/12";
/// The IPv6 range that `dual` adds.
const DUAL_IPV6: &str = "fd32::/48";
/// Bits of a counterpart before the IPv4 address.
const PREFIX_LEN: u8 = 96;

/// See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ranges {
    ring: IpNet,
    /// The prefix of the counterparts.
    embedding: Option<(Ipv6Net, Role)>,
}

/// Whether new pods get a counterpart, and as which of their addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    First,
    Second,
    /// Only pods that already have one keep it.
    Ending,
}

/// Why a text is not a value of `--range`, with the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseRangesError(String);

impl Ranges {
    /// Reads a value of `--range`, in which `dual` adds IPv6 to the network's `default` range.
    ///
    /// # Errors
    /// The text has neither one range, nor one of each family.
    pub fn parse(text: &str, default: &str) -> Result<Self, ParseRangesError> {
        let dual = format!("{default},{DUAL_IPV6}");
        let text = match text.trim().eq_ignore_ascii_case("dual") {
            true => &dual,
            false => text,
        };
        let words = text.split([',', ' ', '\t']).filter(|word| !word.is_empty());
        let ranges: Result<Vec<_>, _> = words.map(range).collect();
        let (ring, ipv6, role) = match ranges.map_err(ParseRangesError)?[..] {
            [ring] => return Ok(ring.into()),
            [ring @ IpNet::V4(_), IpNet::V6(ipv6)] => (ring, ipv6, Role::Second),
            [IpNet::V6(ipv6), ring @ IpNet::V4(_)] => (ring, ipv6, Role::First),
            _ => {
                return Err(ParseRangesError(format!(
                    "write one range, or for dual-stack an IPv4 and an IPv6 range, as in {dual}"
                )));
            }
        };
        if ipv6.prefix_len() > PREFIX_LEN {
            return Err(ParseRangesError(format!(
                "{ipv6} has no room for the IPv4 address in its last 32 bits: use a prefix of \
                 /{PREFIX_LEN} or shorter"
            )));
        }
        let embedding = Some((ipv6, role));
        Ok(Self { ring, embedding })
    }

    /// The ranges with this [`Self::ring`] and this [`Self::embedded`] network.
    pub(crate) fn of_networks(ring: IpNet, embedded: Option<IpNet>) -> Self {
        let embedding = match embedded {
            Some(IpNet::V6(v6)) => Some((prefix(v6.addr()), Role::Second)),
            _ => None,
        };
        Self { ring, embedding }
    }

    /// Replaces the ring's range by another of its family.
    #[must_use]
    pub const fn with_ring(self, ring: IpNet) -> Self {
        Self { ring, ..self }
    }

    /// The range that the address ring divides.
    pub const fn ring(&self) -> IpNet {
        self.ring
    }

    /// The network of the counterparts, if there are any.
    pub fn embedded(&self) -> Option<IpNet> {
        self.counterpart(self.ring)
    }

    /// The networks on the pods' link, one of each family.
    pub fn networks(&self) -> impl Iterator<Item = IpNet> + Clone + use<> {
        self.counterparts(self.ring)
    }

    /// Whether one of the networks has this address.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.networks().any(|network| network.contains(&address))
    }

    /// Whether one of the networks is of IPv6.
    pub fn has_ipv6(&self) -> bool {
        self.networks().any(|network| network.addr().is_ipv6())
    }

    /// The counterpart of an IPv4 address or network. It has as many host bits.
    pub fn counterpart(&self, ring: IpNet) -> Option<IpNet> {
        let (IpNet::V4(ring), Some((prefix, _))) = (ring, self.embedding) else {
            return None;
        };
        let bits = prefix.addr().to_bits() | u128::from(ring.addr().to_bits());
        let address = Ipv6Addr::from_bits(bits).into();
        Some(IpNet::new_assert(address, PREFIX_LEN + ring.prefix_len()))
    }

    /// An address or network of the ring and its counterpart, in the order of the ranges.
    pub fn counterparts(&self, ring: IpNet) -> impl Iterator<Item = IpNet> + Clone + use<> {
        let mut both = [Some(ring), self.counterpart(ring)];
        if matches!(self.embedding, Some((_, Role::First))) {
            both.reverse();
        }
        both.into_iter().flatten()
    }

    /// The fewest networks that cover these addresses of the ring, and their counterparts.
    pub fn covering(self, first: IpAddr, last: IpAddr) -> impl Iterator<Item = IpNet> {
        let networks: Option<IpSubnets> = match (first, last) {
            (IpAddr::V4(first), IpAddr::V4(last)) => Some(Ipv4Subnets::new(first, last, 0).into()),
            (IpAddr::V6(first), IpAddr::V6(last)) => Some(Ipv6Subnets::new(first, last, 0).into()),
            _ => None,
        };
        let networks = networks.into_iter().flatten();
        networks.flat_map(move |network| self.counterparts(network))
    }

    /// The address of the ring that an address of either network stands for.
    pub fn ring_address(&self, any: IpAddr) -> Option<IpAddr> {
        match any {
            _ if self.ring.contains(&any) => Some(any),
            IpAddr::V6(v6) if self.contains(any) => Some(last_bits(v6).into()),
            _ => None,
        }
    }

    /// The part of the ring that a subnet of either family stands for. One that covers all
    /// counterparts, such as the IPv6 range itself, stands for the whole ring.
    pub fn ring_subnet(&self, any: IpNet) -> Option<IpNet> {
        match self.embedded() {
            Some(embedded) if any.contains(&embedded) => Some(self.ring),
            Some(embedded) if embedded.contains(&any) => {
                let address = self.ring_address(any.addr())?;
                Some(IpNet::new_assert(address, any.prefix_len() - PREFIX_LEN))
            }
            _ => self.ring.contains(&any).then_some(any),
        }
    }

    /// The ranges from which new pods get addresses.
    #[must_use]
    pub fn of_new_pods(&self) -> Self {
        let embedding = self.embedding.filter(|(_, role)| *role != Role::Ending);
        Self { embedding, ..*self }
    }

    /// Adds the counterparts that pods still have, if there is no IPv6 range any more. `gateway` is
    /// an IPv6 address of the bridge. Returns `None` unless it is a counterpart.
    pub fn ending(&self, gateway: IpAddr) -> Option<Self> {
        let IpAddr::V6(v6) = gateway else {
            return None;
        };
        let embedding = Some((prefix(v6), Role::Ending));
        let is_ending = self.embedding.is_none() && self.is_counterpart(gateway);
        is_ending.then_some(Self { embedding, ..*self })
    }

    /// Whether an address ends with one of the ring, whatever its prefix is.
    pub fn is_counterpart(&self, address: IpAddr) -> bool {
        matches!(address, IpAddr::V6(v6) if self.ring.contains(&IpAddr::from(last_bits(v6))))
    }
}

fn prefix(counterpart: Ipv6Addr) -> Ipv6Net {
    Ipv6Net::new_assert(counterpart, PREFIX_LEN).trunc()
}

fn last_bits(address: Ipv6Addr) -> Ipv4Addr {
    let [.., a, b, c, d] = address.octets();
    Ipv4Addr::new(a, b, c, d)
}

impl Default for Ranges {
    fn default() -> Self {
        DEFAULT.parse().expect("a valid range")
    }
}

/// One range alone.
impl From<IpNet> for Ranges {
    fn from(ring: IpNet) -> Self {
        let embedding = None;
        Self { ring, embedding }
    }
}

/// As in `--range`.
impl fmt::Display for Ranges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ring = self.ring;
        match self.embedding {
            Some((ipv6, Role::First)) => write!(f, "{ipv6},{ring}"),
            Some((ipv6, Role::Second)) => write!(f, "{ring},{ipv6}"),
            Some((_, Role::Ending)) | None => ring.fmt(f),
        }
    }
}

impl FromStr for Ranges {
    type Err = ParseRangesError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text, DEFAULT)
    }
}

/// Accepted prefix lengths: there must be room for a node's bridge and a few pods, and an IPv4
/// range must not exceed the largest private block (RFC 1918 §3).
fn range(text: &str) -> Result<IpNet, String> {
    let range = crate::padded_network(text).ok_or(
        "not a CIDR: write a network and prefix length as in 10.32.0.0/12, or for dual-stack an IPv4 \
         and an IPv6 range with a comma between them, or dual",
    )?;
    let (min, max) = match range {
        IpNet::V4(_) => (8, 29),
        IpNet::V6(_) => (32, 120),
    };
    if !(min..=max).contains(&range.prefix_len()) {
        return Err(format!(
            "prefix length {} is not from {min} to {max}",
            range.prefix_len()
        ));
    }
    if range.trunc() != range {
        return Err(format!("has host bits set: write {}", range.trunc()));
    }
    let address = range.addr();
    let is_special = match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some(),
    };
    if address.is_multicast() || address.is_loopback() || address.is_unspecified() || is_special {
        return Err(
            "pods need ordinary unicast addresses: use a private block such as 10.32.0.0/12 or \
             fd32::/48"
                .to_owned(),
        );
    }
    Ok(range)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn ranges(text: &str) -> Ranges {
        text.parse().unwrap()
    }

    fn dual() -> impl Strategy<Value = Ranges> {
        (
            any::<u32>(),
            8u8..=29,
            any::<u128>(),
            32u8..=96,
            any::<bool>(),
        )
            .prop_map(|(four, four_len, six, six_len, is_reversed)| {
                let four = Ipv4Addr::from_bits(10 << 24 | four >> 8).into();
                let six = Ipv6Addr::from_bits(0xfd << 120 | six >> 8).into();
                let mut both = [(four, four_len), (six, six_len)]
                    .map(|(address, len)| IpNet::new_assert(address, len).trunc().to_string());
                both.rotate_left(is_reversed.into());
                ranges(&both.join(","))
            })
    }

    /// The address of a network with these host bits.
    fn within(network: IpNet, host: u32) -> IpAddr {
        match network {
            IpNet::V4(v4) => (v4.network() | Ipv4Addr::from_bits(host) & v4.hostmask()).into(),
            IpNet::V6(v6) => {
                (v6.network() | Ipv6Addr::from_bits(host.into()) & v6.hostmask()).into()
            }
        }
    }

    proptest! {
        #[test]
        fn each_ring_address_has_one_counterpart_and_back(all in dual(), one: u32, two: u32) {
            let embedded = all.embedded().unwrap();
            prop_assert!(IpNet::from(all.embedding.unwrap().0).contains(&embedded));
            let [one, two] = [one, two].map(|host| within(all.ring(), host));
            let [six, other] = [one, two].map(|ring| all.counterpart(ring.into()).unwrap().addr());
            prop_assert!(embedded.contains(&six));
            prop_assert_eq!(six == other, one == two);
            prop_assert_eq!([one, six].map(|any| all.ring_address(any)), [Some(one); 2]);
        }

        #[test]
        fn networks_in_the_status_give_the_same_addresses(all in dual()) {
            let read = Ranges::of_networks(all.ring(), all.embedded());
            prop_assert_eq!((read.ring(), read.embedded()), (all.ring(), all.embedded()));
        }

        #[test]
        fn each_address_of_the_ipv6_network_is_a_counterpart(all in dual(), host: u32) {
            let six = within(all.embedded().unwrap(), host);
            let ring = all.ring_address(six).unwrap();
            prop_assert!(all.ring().contains(&ring));
            prop_assert_eq!(all.counterpart(ring.into()), Some(six.into()));
        }

        #[test]
        fn subnets_are_mapped_like_their_addresses(all in dual(), host: u32, len in 8u8..=32) {
            let len = len.max(all.ring().prefix_len());
            let subnet = IpNet::new_assert(within(all.ring(), host), len).trunc();
            for any in all.counterparts(subnet) {
                prop_assert_eq!(all.ring_subnet(any), Some(subnet));
                prop_assert_eq!(all.ring_address(any.broadcast()), Some(subnet.broadcast()));
            }
        }

        #[test]
        fn text_round_trips(all in dual()) {
            prop_assert_eq!(ranges(&all.to_string()), all);
        }

        #[test]
        fn ending_ranges_keep_the_networks_and_give_one_family(all in dual(), host: u32) {
            let alone = Ranges::from(all.ring());
            let ending = alone.ending(within(all.embedded().unwrap(), host)).unwrap();
            prop_assert_eq!(ending.embedded(), all.embedded());
            prop_assert_eq!(ending.of_new_pods(), alone);
        }

        #[test]
        fn no_text_panics(text in "[0-9a-f:./, ]{0,40}|\\PC{0,20}") {
            let _ = text.parse::<Ranges>();
        }
    }

    #[test]
    fn addresses_have_the_order_of_the_ranges() {
        let (four, six) = (net("10.40.0.2/12"), net("fd32::10.40.0.2/108"));
        let of = |text| ranges(text).counterparts(four).collect::<Vec<_>>();
        assert_eq!(of("Dual"), [four, six]);
        assert_eq!(of("FD32::/48, 10.32.0.0/12"), [six, four]);
        assert_eq!(of("10.32.0.0/12"), [four]);
    }

    #[test]
    fn other_addresses_stand_for_nothing() {
        let all = ranges("dual");
        for text in ["10.48.0.1", "fd32::1", "fd33::a20:1", "fd32:0:0:1::a20:1"] {
            let address: IpAddr = text.parse().unwrap();
            assert_eq!(all.ring_address(address), None, "{text}");
            assert_eq!(all.ring_subnet(address.into()), None, "{text}");
        }
        assert_eq!(all.ring_subnet(net("fd32::/48")), Some(all.ring()));
        let alone = Ranges::from(all.ring());
        assert_eq!(alone.ending("fd32::1".parse().unwrap()), None);
    }

    #[test]
    fn errors_name_the_remedy() {
        for (text, remedy) in [
            ("", "an IPv4 and an IPv6 range"),
            ("10.32.0.0/12,10.48.0.0/12", "an IPv4 and an IPv6 range"),
            (
                "10.32.0.0/12,fd32::/48,fd33::/48",
                "an IPv4 and an IPv6 range",
            ),
            ("10.32.0.0/12,fd32::/108", "/96 or shorter"),
            ("10.32.0.0/12,fd32::1/48", "write fd32::/48"),
            ("10.32.0.0/12,::ffff:0:0/96", "ordinary unicast"),
            ("10.32.0.0/12,dual", "not a CIDR"),
        ] {
            let error = text.parse::<Ranges>().unwrap_err().to_string();
            assert!(error.contains(remedy), "{text}: {error}");
        }
    }
}
