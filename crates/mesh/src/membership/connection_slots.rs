//! Limits connections that have not authenticated themselves yet.
//!
//! Anyone can open such connections. A new one is always accepted, and the oldest connection of the
//! source with the most is closed for it. So a flood displaces only its own connections, and a
//! client that authenticates within the usual time is not affected.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};

/// A bounded table of connections by source.
///
/// Known sources have an equal number of slots that unknown ones cannot take.
#[derive(Debug)]
pub struct ConnectionSlots<T> {
    all: usize,
    each: usize,
    /// Oldest first.
    slots: VecDeque<Slot<T>>,
}

#[derive(Debug)]
struct Slot<T> {
    source: IpAddr,
    known: bool,
    of: T,
}

impl<T> ConnectionSlots<T> {
    /// Allows `all` slots, and `each` per source. Known sources may exceed `each`, because several
    /// nodes behind a NAT share an address.
    pub const fn new(all: usize, each: usize) -> Self {
        Self {
            all,
            each,
            slots: VecDeque::new(),
        }
    }

    /// Adds a connection. Returns the one that has to be closed for it, if any.
    pub fn insert(&mut self, source: IpAddr, known: bool, of: T) -> Option<T> {
        let source = site(source, known);
        let loser = self.loser(source, known);
        let loser = loser.and_then(|index| self.slots.remove(index));
        self.slots.push_back(Slot { source, known, of });
        loser.map(|slot| slot.of)
    }

    /// Removes the connections for which `stays` returns false.
    pub fn retain(&mut self, mut stays: impl FnMut(&T) -> bool) {
        self.slots.retain(|slot| stays(&slot.of));
    }

    /// Number of connections from a source.
    pub fn count_of(&self, source: IpAddr, known: bool) -> usize {
        let source = site(source, known);
        let same = |slot: &&Slot<T>| slot.known == known && slot.source == source;
        self.slots.iter().filter(same).count()
    }

    /// Number of connections.
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Whether there are no connections.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// The connection to close for a new one: the oldest of the same source if that has reached its
    /// limit, otherwise, if the table is full, the oldest of the source with the most.
    fn loser(&self, newcomer: IpAddr, known: bool) -> Option<usize> {
        let alike = || self.slots.iter().filter(|slot| slot.known == known);
        let crowded = if !known && self.count_of(newcomer, known) >= self.each {
            newcomer
        } else if alike().count() >= self.all {
            let mut counts = BTreeMap::<IpAddr, usize>::new();
            for slot in alike() {
                *counts.entry(slot.source).or_default() += 1;
            }
            let most = counts.values().max();
            alike()
                .find(|slot| counts.get(&slot.source) == most)?
                .source
        } else {
            return None;
        };
        let oldest = |slot: &Slot<T>| slot.known == known && slot.source == crowded;
        self.slots.iter().position(oldest)
    }
}

/// The unit that counts as one source: an IPv4 address, or the /64 of an IPv6 address, since a host
/// can use many addresses in it. Known addresses count individually.
fn site(address: IpAddr, known: bool) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) if !known => {
            let [a, b, c, d, ..] = v6.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
        whole => whole,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v4(last: u8) -> IpAddr {
        [192, 0, 2, last].into()
    }

    #[test]
    fn a_flood_displaces_only_itself() {
        let mut slots = ConnectionSlots::new(6, 4);
        assert_eq!(slots.insert(v4(1), false, 0), None);
        for number in 1..=4 {
            assert_eq!(slots.insert(v4(2), false, number), None);
        }
        for number in 5..100 {
            assert_eq!(slots.insert(v4(2), false, number), Some(number - 4));
        }
        assert_eq!(slots.insert(v4(3), false, 100), None);
        // The table is full, so the source with the most loses one.
        assert_eq!(slots.insert(v4(4), false, 101), Some(96));
        slots.retain(|of| *of != 0);
        assert_eq!((slots.count_of(v4(1), false), slots.len()), (0, 5));
    }

    #[test]
    fn with_many_sources_the_oldest_connection_is_closed() {
        let mut slots = ConnectionSlots::new(3, 2);
        for number in 1..=3 {
            assert_eq!(slots.insert(v4(number), false, number), None);
        }
        assert_eq!(slots.insert(v4(4), false, 4), Some(1));
    }

    #[test]
    fn unknown_sources_cannot_displace_known_ones() {
        let mut slots = ConnectionSlots::new(4, 1);
        // Nodes behind one NAT.
        for number in 0..4 {
            assert_eq!(slots.insert(v4(1), true, number), None);
        }
        for number in 4..100 {
            slots.insert(v4(number), false, number);
        }
        assert_eq!(slots.count_of(v4(1), true), 4);
        assert_eq!(slots.insert(v4(1), true, 100), Some(0));
    }

    #[test]
    fn addresses_in_one_ipv6_prefix_are_one_source() {
        let mut slots = ConnectionSlots::new(9, 1);
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        slots.insert(address("2001:db8::1"), false, 1);
        assert_eq!(slots.insert(address("2001:db8::2"), false, 2), Some(1));
        assert_eq!(slots.insert(address("2001:db8:0:1::2"), false, 3), None);
        slots.insert(address("::ffff:192.0.2.1"), false, 4);
        assert_eq!(slots.count_of(v4(1), false), 1);
    }
}
