//! The forwarding database: maps each MAC to the port where it was last seen.
//!
//! All workers share one table. Each has a small [`MacCache`] in front of it, so that a flow
//! accesses the table once a second and not once per packet. Every change of the table increments a
//! generation number, which invalidates the caches.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};

use dashmap::DashMap;
use dashmap::mapref::entry::Entry as MapEntry;
use foldhash::fast::RandomState;
use wire::Mac;

use crate::forwarding::Slot;

/// The location of a MAC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    /// On this node's bridge.
    Local,
    /// Behind a link.
    Link(Slot),
}

/// A learned MAC, for the status page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MacEntry {
    /// The MAC.
    pub mac: Mac,
    /// Where it was last seen.
    pub port: Port,
    /// Seconds since it was last seen.
    pub age: u32,
}

/// The shared table. When it is full, new addresses are not learned but counted, and frames to them
/// are flooded.
#[derive(Debug)]
pub struct MacTable {
    map: DashMap<Mac, Learned, RandomState>,
    capacity: usize,
    len: AtomicUsize,
    generation: AtomicU64,
    refused: AtomicU64,
    moved: AtomicU64,
}

#[derive(Debug)]
struct Learned {
    port: Port,
    /// Time in seconds. Atomic, so that a refresh needs no exclusive lock.
    seen: AtomicU32,
}

impl MacTable {
    /// Creates a table for at most `capacity` addresses.
    pub fn new(capacity: usize) -> Self {
        Self {
            map: DashMap::with_hasher(RandomState::default()),
            capacity,
            len: AtomicUsize::new(0),
            generation: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            moved: AtomicU64::new(0),
        }
    }

    /// The port of `mac`.
    pub fn lookup(&self, mac: Mac) -> Option<Port> {
        self.map.get(&mac).map(|learned| learned.port)
    }

    /// Records that `mac` was seen on `port` at `now`, in seconds. Returns whether this is a new or
    /// moved address.
    pub fn learn(&self, mac: Mac, port: Port, now: u32) -> bool {
        if let Some(learned) = self.map.get(&mac)
            && learned.port == port
        {
            learned.seen.store(now, Relaxed);
            return false;
        }
        // Reserve the place before inserting, so that concurrent workers cannot exceed the
        // capacity.
        if self.len.fetch_add(1, Relaxed) >= self.capacity && !self.map.contains_key(&mac) {
            self.len.fetch_sub(1, Relaxed);
            self.refused.fetch_add(1, Relaxed);
            return false;
        }
        let learned = Learned {
            port,
            seen: AtomicU32::new(now),
        };
        match self.map.entry(mac) {
            MapEntry::Occupied(mut there) => {
                self.len.fetch_sub(1, Relaxed);
                there.insert(learned);
                self.moved.fetch_add(1, Relaxed);
            }
            MapEntry::Vacant(free) => {
                free.insert(learned);
            }
        }
        self.generation.fetch_add(1, Release);
        true
    }

    /// Removes addresses that have not been seen for more than `age` seconds.
    pub fn expire(&self, now: u32, age: u32) {
        self.forget(|learned| now.saturating_sub(learned.seen.load(Relaxed)) > age);
    }

    /// Removes the addresses behind a link. Must be called before its slot is reused.
    pub fn forget_link(&self, slot: Slot) {
        self.forget(|learned| learned.port == Port::Link(slot));
    }

    /// Removes one address.
    pub fn remove(&self, mac: Mac) {
        if self.map.remove(&mac).is_some() {
            self.len.fetch_sub(1, Relaxed);
            self.generation.fetch_add(1, Release);
        }
    }

    fn forget(&self, stale: impl Fn(&Learned) -> bool) {
        let mut gone = 0;
        self.map.retain(|_, learned| {
            let stale = stale(learned);
            gone += usize::from(stale);
            !stale
        });
        if gone > 0 {
            self.len.fetch_sub(gone, Relaxed);
            self.generation.fetch_add(1, Release);
        }
    }

    /// Number of addresses.
    pub fn len(&self) -> usize {
        self.len.load(Relaxed)
    }

    /// Whether the table is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Number of addresses that were not learned because the table was full.
    pub fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }

    /// Number of times that an address moved to another port.
    pub fn moved(&self) -> u64 {
        self.moved.load(Relaxed)
    }

    /// A copy of the table, sorted by MAC.
    pub fn entries(&self, now: u32) -> Vec<MacEntry> {
        let mut all: Vec<_> = self
            .map
            .iter()
            .map(|entry| MacEntry {
                mac: *entry.key(),
                port: entry.port,
                age: now.saturating_sub(entry.seen.load(Relaxed)),
            })
            .collect();
        all.sort_unstable_by_key(|entry| entry.mac);
        all
    }
}

/// A worker's cache of the table. It is direct-mapped, so a lookup takes one comparison.
#[derive(Debug)]
pub struct MacCache {
    /// Destinations and sources have separate lines, so that the two addresses of a flow never
    /// collide.
    found: Box<[Line; LINES]>,
    learned: Box<[Line; LINES]>,
    generation: u64,
    second: u32,
}

/// Covers the flows that a worker handles within a second, and still fits into the L1 cache.
const LINES: usize = 256;

#[derive(Debug, Clone, Copy)]
struct Line {
    mac: Mac,
    port: Port,
}

const EMPTY: Line = Line {
    mac: Mac::ZERO,
    port: Port::Local,
};

impl MacCache {
    /// An empty cache.
    pub fn new() -> Self {
        Self {
            found: Box::new([EMPTY; LINES]),
            learned: Box::new([EMPTY; LINES]),
            generation: u64::MAX,
            second: 0,
        }
    }

    /// Drops stale entries. Must be called once per batch.
    pub fn refresh(&mut self, table: &MacTable, now: u32) {
        // Acquire pairs with the release in the table: the new generation implies the change.
        let generation = table.generation.load(Acquire);
        if generation != self.generation || now != self.second {
            self.generation = generation;
            self.second = now;
            self.found.fill(EMPTY);
            self.learned.fill(EMPTY);
        }
    }

    /// The port of `mac`, from the table on a cache miss. `mac` must not be [`Mac::ZERO`].
    pub fn lookup(&mut self, table: &MacTable, mac: Mac) -> Option<Port> {
        let line = &mut self.found[index(mac)];
        if line.mac == mac {
            return Some(line.port);
        }
        let port = table.lookup(mac)?;
        *line = Line { mac, port };
        Some(port)
    }

    /// Records that `mac` was seen on `port`. Updates the table at most once a second. Returns
    /// whether this is a new or moved address.
    pub fn learn(&mut self, table: &MacTable, mac: Mac, port: Port, now: u32) -> bool {
        let line = &mut self.learned[index(mac)];
        if line.mac == mac && line.port == port {
            return false;
        }
        *line = Line { mac, port };
        table.learn(mac, port, now)
    }
}

impl Default for MacCache {
    fn default() -> Self {
        Self::new()
    }
}

/// The low bytes differ most, for random addresses as well as for a vendor's consecutive ones.
fn index(mac: Mac) -> usize {
    let [_, _, c, d, e, f] = mac.0;
    usize::from(f ^ c.rotate_left(3)) ^ usize::from(e.wrapping_mul(31) ^ d.rotate_left(5))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mac(n: u8) -> Mac {
        Mac([2, 0, 0, 0, 0, n])
    }

    #[test]
    fn a_moved_address_is_relearned_at_once() {
        let (table, mut one, mut two) = (MacTable::new(8), MacCache::new(), MacCache::new());
        one.refresh(&table, 1);
        two.refresh(&table, 1);
        one.learn(&table, mac(1), Port::Link(3), 1);
        two.refresh(&table, 1);
        assert_eq!(two.lookup(&table, mac(1)), Some(Port::Link(3)));
        one.learn(&table, mac(1), Port::Local, 1);
        two.refresh(&table, 1);
        assert_eq!(two.lookup(&table, mac(1)), Some(Port::Local));
        assert_eq!((table.len(), table.moved()), (1, 1));
    }

    #[test]
    fn a_full_table_rejects_new_addresses_but_updates_known_ones() {
        let table = MacTable::new(2);
        table.learn(mac(1), Port::Local, 0);
        table.learn(mac(2), Port::Local, 0);
        table.learn(mac(3), Port::Local, 0);
        assert_eq!(
            (table.lookup(mac(3)), table.len(), table.refused()),
            (None, 2, 1)
        );
        table.learn(mac(1), Port::Link(0), 0);
        assert_eq!(
            (table.lookup(mac(1)), table.len()),
            (Some(Port::Link(0)), 2)
        );
    }

    #[test]
    fn old_addresses_and_removed_links_are_forgotten() {
        let table = MacTable::new(8);
        table.learn(mac(1), Port::Link(0), 10);
        table.learn(mac(2), Port::Link(1), 10);
        table.learn(mac(1), Port::Link(0), 500);
        table.expire(611, 600);
        assert_eq!(
            (table.lookup(mac(1)), table.lookup(mac(2))),
            (Some(Port::Link(0)), None)
        );
        table.forget_link(0);
        assert!(table.is_empty() && table.lookup(mac(1)).is_none());
    }

    #[test]
    fn the_cache_refreshes_the_table_once_a_second() {
        let (table, mut cache) = (MacTable::new(8), MacCache::new());
        for now in [1, 5] {
            cache.refresh(&table, now);
            cache.learn(&table, mac(1), Port::Local, now);
        }
        assert_eq!(
            table.entries(7),
            [MacEntry {
                mac: mac(1),
                port: Port::Local,
                age: 2
            }]
        );
    }
}
