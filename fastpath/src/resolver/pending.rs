//! Pending address queries.
//!
//! The table has a fixed size and is shared by all workers. It consists of sets of atomic words,
//! each with a tag, a count, a time and a kind. If two queries have the same tag, or if a set is
//! full, a query is flooded. So a pod cannot suppress another's queries, and access neither blocks
//! nor allocates.

use std::hash::BuildHasher as _;
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use foldhash::fast::RandomState;
use wire::Mac;

/// The destination of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Only the owner of the address.
    Owner,
    /// All nodes.
    All,
}

/// The table of pending queries.
#[derive(Debug)]
pub struct PendingQueries {
    sets: Box<[[AtomicU64; WAYS]]>,
    hasher: RandomState,
    /// Number of links at the last query.
    links: AtomicUsize,
}

/// Number of sets (a power of two) and entries per set: 4,096 queries in 32 KB. A pod resolves a
/// few addresses per second, and answered queries are removed at once.
const SETS: usize = 1 << 10;
const WAYS: usize = 4;
/// Seconds within which a repeated query counts as unanswered. Kernels repeat a query three times,
/// once per second. Other stacks are slower.
const REPEAT_WINDOW: u32 = 10;
/// Repetitions in a row that are flooded for each station. One is not enough: it may be lost, and
/// on the kernel path the router does not see whether another station's query was answered.
const FLOODED_REPEATS: u64 = 5;
/// A station that pauses for more seconds may have got an answer, so its count starts again.
const LONGEST_PAUSE: u32 = 3;
/// Seconds between the floods of all further repetitions, for each address.
const FLOOD_INTERVAL: u32 = 10;
/// Seconds for which the table remembers that an address is not on its owner's node. An answer from
/// the owner ends this at once.
const ELSEWHERE: u32 = 600;

/// The kind of an entry, in its two lowest bits. A zero word is free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A station has queried an address.
    Pending = 1,
    /// An address is not on its owner's node.
    Elsewhere = 2,
    /// Nobody answers for an address. The time is that of the last flood.
    Unanswered = 3,
}

/// Number of bits for the kind and the time. The time wraps after 34 years.
const KIND_BITS: u32 = 2;
const SECOND_BITS: u32 = 30;
/// The next bits count the repetitions of a pending query. The rest is the tag.
const REPEATS_SHIFT: u32 = KIND_BITS + SECOND_BITS;
const REPEATS_MASK: u64 = 0b111 << REPEATS_SHIFT;

impl Default for PendingQueries {
    fn default() -> Self {
        let free = || [const { AtomicU64::new(0) }; WAYS];
        Self {
            sets: std::iter::repeat_with(free).take(SETS).collect(),
            hasher: RandomState::default(),
            links: AtomicUsize::new(0),
        }
    }
}

impl PendingQueries {
    /// Records a query at `now`, in seconds, and returns its destination.
    pub(crate) fn ask(&self, asker: Mac, target: IpAddr, now: u32) -> Verdict {
        if let Some((_, word)) = self.find(Kind::Elsewhere, Mac::ZERO, target)
            && age(word, now) <= ELSEWHERE
        {
            return Verdict::All;
        }
        let Some((slot, word)) = self.find(Kind::Pending, asker, target) else {
            return match self.insert(Kind::Pending, asker, target, now) {
                true => Verdict::Owner,
                false => Verdict::All,
            };
        };
        let before = (word & REPEATS_MASK) >> REPEATS_SHIFT;
        let repeats = match age(word, now) {
            0 => before,
            1..=LONGEST_PAUSE => before.min(FLOODED_REPEATS) + 1,
            pause => u64::from(pause <= REPEAT_WINDOW),
        };
        // If another worker has changed the entry, it has counted this second.
        let counted = with_second(word, now) & !REPEATS_MASK | (repeats << REPEATS_SHIFT);
        let _ = slot.compare_exchange(word, counted, Relaxed, Relaxed);
        match repeats {
            0 => Verdict::Owner,
            1..=FLOODED_REPEATS => Verdict::All,
            _ => self.ask_unanswered(target, now),
        }
    }

    fn ask_unanswered(&self, target: IpAddr, now: u32) -> Verdict {
        match self.find(Kind::Unanswered, Mac::ZERO, target) {
            Some((_, word)) if age(word, now) < FLOOD_INTERVAL => return Verdict::Owner,
            Some((slot, word)) => {
                let _ = slot.compare_exchange(word, with_second(word, now), Relaxed, Relaxed);
            }
            None => {
                self.insert(Kind::Unanswered, Mac::ZERO, target, now);
            }
        }
        Verdict::All
    }

    /// Records the number of links. A new one has missed all floods, so the counts start again.
    pub(crate) fn set_links(&self, links: usize) {
        if self.links.swap(links, Relaxed) < links {
            for slot in self.sets.iter().flatten() {
                slot.fetch_and(!REPEATS_MASK, Relaxed);
            }
        }
    }

    /// Records that an address has been announced, so that the next query for it is flooded.
    pub(crate) fn announced(&self, address: IpAddr) {
        if let Some((slot, word)) = self.find(Kind::Unanswered, Mac::ZERO, address) {
            let _ = slot.compare_exchange(word, 0, Relaxed, Relaxed);
        }
    }

    /// Ends a station's query. Returns whether it was pending.
    pub(crate) fn end(&self, asker: Mac, target: IpAddr) -> bool {
        let pending = self.find(Kind::Pending, asker, target);
        if let Some((slot, word)) = pending {
            let _ = slot.compare_exchange(word, 0, Relaxed, Relaxed);
        }
        pending.is_some()
    }

    /// Records an answer to a station, from the owner's node or from another.
    pub(crate) fn answered(&self, asker: Mac, target: IpAddr, by_owner: bool, now: u32) {
        let was_pending = self.end(asker, target);
        match (self.find(Kind::Elsewhere, Mac::ZERO, target), by_owner) {
            (Some((slot, word)), true) => {
                let _ = slot.compare_exchange(word, 0, Relaxed, Relaxed);
            }
            (Some((slot, word)), false) => {
                let again = with_second(word, now);
                let _ = slot.compare_exchange(word, again, Relaxed, Relaxed);
            }
            // Ignore unsolicited answers.
            (None, false) if was_pending => {
                self.insert(Kind::Elsewhere, Mac::ZERO, target, now);
            }
            (None, _) => {}
        }
    }

    /// The entry for a station and an address.
    fn find(&self, kind: Kind, asker: Mac, target: IpAddr) -> Option<(&AtomicU64, u64)> {
        let (set, tag) = self.place(kind, asker, target);
        set.iter().find_map(|slot| {
            let word = slot.load(Relaxed);
            (word != 0 && word & !(second_mask() | REPEATS_MASK) == tag).then_some((slot, word))
        })
    }

    /// Stores an entry in a free or expired word. Returns false if there is none.
    fn insert(&self, kind: Kind, asker: Mac, target: IpAddr, now: u32) -> bool {
        let (set, tag) = self.place(kind, asker, target);
        let new = with_second(tag, now);
        set.iter().any(|slot| {
            let word = slot.load(Relaxed);
            let lifetime = if word & KIND_MASK == Kind::Elsewhere as u64 {
                ELSEWHERE
            } else {
                REPEAT_WINDOW
            };
            let free = word == 0 || age(word, now) > lifetime;
            free && slot.compare_exchange(word, new, Relaxed, Relaxed).is_ok()
        })
    }

    /// The set for a query, and its word without the time.
    fn place(&self, kind: Kind, asker: Mac, target: IpAddr) -> (&[AtomicU64; WAYS], u64) {
        let hash = self.hasher.hash_one((asker, target));
        let tag = hash & !(REPEATS_MASK | second_mask() | KIND_MASK) | kind as u64;
        // These bits are not part of the tag.
        let [low, high, ..] = hash.to_le_bytes();
        let set = usize::from(u16::from_le_bytes([low, high])) % SETS;
        (&self.sets[set], tag)
    }
}

const KIND_MASK: u64 = (1 << KIND_BITS) - 1;

const fn second_mask() -> u64 {
    ((1 << SECOND_BITS) - 1) << KIND_BITS
}

fn with_second(word: u64, now: u32) -> u64 {
    word & !second_mask() | (u64::from(now) << KIND_BITS) & second_mask()
}

/// Seconds since a word was written. The clocks of two workers may differ by a second.
fn age(word: u64, now: u32) -> u32 {
    let written = (word & second_mask()) >> KIND_BITS;
    let age = u64::from(now).wrapping_sub(written) & (second_mask() >> KIND_BITS);
    match u32::try_from(age) {
        Ok(age) if age < 1 << (SECOND_BITS - 1) => age,
        _ => 0,
    }
}
