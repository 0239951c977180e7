//! Protocols, ports, and sets of them.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use crate::manifest::ManifestError;

/// What policies distinguish of a packet's protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// TCP, which rules mean if they name none.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
    /// ICMP and all others that have no ports.
    Other,
}

/// The ports that a rule names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Port {
    /// All ports of a protocol.
    All(Protocol),
    /// These ports of a protocol.
    Range(Protocol, u16, u16),
    /// The port that the receiving pod gives this name, if it has the protocol.
    Named(String, Option<Protocol>),
}

/// A port of a container that has a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamedPort {
    /// Its name.
    pub name: String,
    /// Its protocol.
    pub protocol: Protocol,
    /// Its number.
    pub port: u16,
}

/// A set of protocols and ports.
///
/// It is a list of ranges of numbers: port `n` of TCP is `n`, of UDP `65536 + n`, and so on.
/// Protocols without ports have one number. The ranges are ascending and not adjacent, so equal
/// sets have equal lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortSet(Vec<(u32, u32)>);

const PORTS: u32 = 1 << 16;
const LAST: u32 = Protocol::Other as u32 * PORTS;

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
            Self::Other => "ICMP",
        })
    }
}

impl FromStr for Protocol {
    type Err = ManifestError;

    /// Accepts the names that Kubernetes uses.
    fn from_str(name: &str) -> Result<Self, ManifestError> {
        match name {
            "TCP" => Ok(Self::Tcp),
            "UDP" => Ok(Self::Udp),
            "SCTP" => Ok(Self::Sctp),
            _ => {
                let remedy = "must be TCP, UDP or SCTP";
                Err(ManifestError::new("protocol", &name, remedy))
            }
        }
    }
}

impl Protocol {
    /// The protocol with this number in IP headers.
    pub const fn of_number(number: u8) -> Self {
        match number {
            6 => Self::Tcp,
            17 => Self::Udp,
            132 => Self::Sctp,
            _ => Self::Other,
        }
    }

    fn first(self) -> u32 {
        self as u32 * PORTS
    }

    fn last(self) -> u32 {
        LAST.min(self.first() + PORTS - 1)
    }
}

impl PortSet {
    /// Every port and protocol.
    pub(crate) fn all() -> Self {
        Self(vec![(0, LAST)])
    }

    /// Port 53 of UDP and TCP.
    pub(crate) fn dns() -> Self {
        let ports = [Protocol::Udp, Protocol::Tcp].map(|one| Port::Range(one, 53, 53));
        Self::of_rule(&ports, &[])
    }

    /// The ports that a rule matches if the receiver has these named ports. A rule without ports
    /// matches all.
    pub(crate) fn of_rule(ports: &[Port], receiver: &[&NamedPort]) -> Self {
        if ports.is_empty() {
            return Self::all();
        }
        let mut set = Self::default();
        for port in ports {
            match port {
                Port::All(protocol) => set.0.push((protocol.first(), protocol.last())),
                Port::Range(protocol, first, last) => set.0.push((
                    protocol.first() + u32::from(*first),
                    protocol.first() + u32::from(*last),
                )),
                Port::Named(name, protocol) => set.0.extend(
                    receiver
                        .iter()
                        .filter(|port| port.has(name, *protocol))
                        .map(|port| port.protocol.first() + u32::from(port.port))
                        .map(|number| (number, number)),
                ),
            }
        }
        set.normalize();
        set
    }

    /// Whether the set has no ports.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the set contains a port. Protocols without ports have port 0.
    pub fn contains(&self, protocol: Protocol, port: u16) -> bool {
        let number = (protocol.first() + u32::from(port)).min(protocol.last());
        let next = self.0.partition_point(|(first, _)| *first <= number);
        let range = next.checked_sub(1).and_then(|index| self.0.get(index));
        range.is_some_and(|(_, last)| number <= *last)
    }

    /// Whether the set contains all ports of the other.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        other.without(self).is_empty()
    }

    /// The ranges of each protocol, ascending.
    pub fn ranges(&self) -> impl Iterator<Item = (Protocol, RangeInclusive<u16>)> {
        let protocols = [
            Protocol::Tcp,
            Protocol::Udp,
            Protocol::Sctp,
            Protocol::Other,
        ];
        protocols.into_iter().flat_map(|protocol| {
            let all = Self(vec![(protocol.first(), protocol.last())]);
            let port = move |number: u32| {
                u16::try_from(number - protocol.first()).expect("a protocol has 65536 ports")
            };
            let ranges = self.intersection(&all).0.into_iter();
            ranges.map(move |(first, last)| (protocol, port(first)..=port(last)))
        })
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.extend(other);
        self.normalize();
    }

    /// Both are ascending, so one pass suffices.
    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let (mut ones, mut twos) = (self.0.iter().peekable(), other.0.iter().peekable());
        let mut both = Vec::new();
        while let (Some(one), Some(two)) = (ones.peek(), twos.peek()) {
            let (first, last) = (one.0.max(two.0), one.1.min(two.1));
            if first <= last {
                both.push((first, last));
            }
            match one.1 < two.1 {
                true => ones.next(),
                false => twos.next(),
            };
        }
        Self(both)
    }

    pub(crate) fn without(&self, other: &Self) -> Self {
        let mut rest = Vec::new();
        let mut next = 0;
        for &(first, last) in &other.0 {
            if next < first {
                rest.push((next, first - 1));
            }
            next = last + 1;
        }
        if next <= LAST {
            rest.push((next, LAST));
        }
        self.intersection(&Self(rest))
    }

    /// Adds ranges. [`normalize`](Self::normalize) it afterwards.
    pub(crate) fn extend(&mut self, other: &Self) {
        self.0.extend(&other.0);
    }

    /// Number of ranges.
    pub(crate) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn normalize(&mut self) {
        self.0.sort_unstable();
        self.0.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1 + 1;
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
    }
}

impl NamedPort {
    pub(crate) fn has(&self, name: &str, protocol: Option<Protocol>) -> bool {
        self.name == name && protocol.is_none_or(|protocol| protocol == self.protocol)
    }
}
