//! The replay window: the sliding window of RFC 6479, shared by workers without a lock.
//!
//! RFC 6479 uses a ring of bitmaps and the highest counter seen. When the window moves, old bitmaps
//! are cleared. With several writers, a bitmap could be cleared after another writer has set a bit
//! in it. Here, each word also has the number of its block of counters, so that a single
//! compare-and-swap updates both. No shared highest counter is needed.
//!
//! Each lane has its own part of the words. A sender without lanes uses several parts as one. Even
//! if a sender mixes both, no counter is accepted twice, because a word's block number only grows.

use std::sync::atomic::Ordering::Relaxed;

use wire::sleeve::Lane;

use super::{KeyState, LANE_SHIFT, MAX_COUNTER};
use crate::counters::DropReason;

/// Number of counters per word. The other half of the word has the block number.
const BLOCK: u64 = u32::BITS as u64;
/// Words of a lane: 2,048 counters. This covers the reordering by the underlay.
const OF_LANE: usize = 64;
/// Words for a sender without lanes: 16,384 counters. This also covers the reordering by its
/// workers, which handle batches of several trains with 64 datagrams each.
const WITHOUT_LANES: usize = 512;
/// Number of words.
pub(super) const WORDS: usize = OF_LANE * Lane::LAST.0 as usize;

const _: () = assert!(
    MAX_COUNTER / BLOCK <= u32::MAX as u64,
    "a block's number fits in half a word"
);

#[derive(Debug)]
pub(super) struct Window {
    /// The upper half of a word is a block number, the lower half has a bit for each counter seen
    /// in that block.
    ring: KeyState,
}

/// The position of a counter.
struct Place {
    word: usize,
    block: u64,
    bit: u64,
}

impl Window {
    pub(super) fn new(ring: KeyState) -> Self {
        assert!(ring.len() >= WORDS, "the words hold a window");
        Self { ring }
    }

    /// Checks whether a counter can still be accepted.
    pub(super) fn check(&self, counter: u64) -> Result<(), DropReason> {
        let place = Self::place(counter)?;
        let word = self.ring[place.word].load(Relaxed);
        Self::with(word, &place).map(|_| ())
    }

    /// Accepts a counter. Succeeds at most once for each counter.
    pub(super) fn take(&self, counter: u64) -> Result<(), DropReason> {
        let place = Self::place(counter)?;
        let word = &self.ring[place.word];
        let mut seen = word.load(Relaxed);
        loop {
            let taken = Self::with(seen, &place)?;
            match word.compare_exchange_weak(seen, taken, Relaxed, Relaxed) {
                Ok(_) => return Ok(()),
                Err(now) => seen = now,
            }
        }
    }

    fn place(counter: u64) -> Result<Place, DropReason> {
        let (lane, counter) = (counter.to_be_bytes()[0], counter % (1 << LANE_SHIFT));
        if counter >= MAX_COUNTER || lane > Lane::LAST.0 {
            return Err(DropReason::SealTooOld);
        }
        let block = counter / BLOCK;
        Ok(Place {
            word: match usize::from(lane).checked_sub(1) {
                Some(part) => part * OF_LANE + (block % OF_LANE as u64) as usize,
                None => (block % WITHOUT_LANES as u64) as usize,
            },
            block,
            bit: 1 << (counter % BLOCK),
        })
    }

    /// The word after accepting the counter.
    fn with(word: u64, place: &Place) -> Result<u64, DropReason> {
        let block = word >> BLOCK;
        if block > place.block {
            return Err(DropReason::SealTooOld);
        }
        if block < place.block {
            return Ok(place.block << BLOCK | place.bit);
        }
        if word & place.bit != 0 {
            return Err(DropReason::SealReplayed);
        }
        Ok(word | place.bit)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const SPAN: u64 = WITHOUT_LANES as u64 * BLOCK;

    #[test]
    fn every_counter_is_taken_once() {
        let window = Window::new(KeyState::new(WORDS));
        for counter in 0..3 * SPAN {
            assert_eq!(window.check(counter), Ok(()));
            assert_eq!(window.take(counter), Ok(()));
            assert_eq!(window.check(counter), Err(DropReason::SealReplayed));
            assert_eq!(window.take(counter), Err(DropReason::SealReplayed));
        }
        assert_eq!(window.take(0), Err(DropReason::SealTooOld));
    }

    #[test]
    fn datagrams_within_the_window_are_accepted_late() {
        let window = Window::new(KeyState::new(WORDS));
        window.take(SPAN).unwrap();
        // Only the oldest block is lost, because the newest shares its word.
        for counter in BLOCK..SPAN {
            assert_eq!(window.take(counter), Ok(()), "{counter}");
        }
        assert_eq!(window.take(BLOCK - 1), Err(DropReason::SealTooOld));
    }

    #[test]
    fn counters_beyond_the_last_are_refused() {
        let window = Window::new(KeyState::new(WORDS));
        assert_eq!(window.take(MAX_COUNTER - 1), Ok(()));
        for counter in [MAX_COUNTER, u64::MAX] {
            assert_eq!(window.take(counter), Err(DropReason::SealTooOld));
        }
        assert_eq!(window.take(MAX_COUNTER - 1), Err(DropReason::SealReplayed));
    }

    #[test]
    fn i3_only_one_thread_accepts_a_counter() {
        let window = Window::new(KeyState::new(WORDS));
        let taken: Vec<u64> = std::thread::scope(|scope| {
            let racers: Vec<_> = (0..4)
                .map(|_| {
                    scope.spawn(|| (0..2 * SPAN).filter(|c| window.take(*c).is_ok()).collect())
                })
                .collect();
            let each = racers.into_iter().map(|racer| racer.join().unwrap());
            each.flat_map(|taken: Vec<u64>| taken).collect()
        });
        let distinct: BTreeSet<_> = taken.iter().collect();
        assert_eq!(distinct.len(), taken.len(), "a counter was taken twice");
    }

    #[test]
    fn no_lane_overruns_another() {
        let lanes = || (1..=Lane::LAST.0).map(|lane| u64::from(lane) << LANE_SHIFT);
        for late in lanes() {
            let window = Window::new(KeyState::new(WORDS));
            for lane in lanes().filter(|lane| *lane != late).chain([late]) {
                for counter in (lane..lane + 2 * SPAN).step_by(7) {
                    assert_eq!(window.take(counter), Ok(()), "{counter:x}");
                }
            }
        }
    }

    proptest! {
        #[test]
        fn i4_no_counter_of_any_lane_is_taken_twice(
            counters in prop::collection::vec((0..=Lane::LAST.0 + 1, 0..3_u64, 0..40_u64), 1..400),
        ) {
            let window = Window::new(KeyState::new(WORDS));
            let mut taken = BTreeSet::new();
            for (lane, turn, offset) in counters {
                let counter = u64::from(lane) << LANE_SHIFT | (turn * SPAN / 2 + offset);
                prop_assert!(window.take(counter).is_err() || taken.insert(counter));
            }
        }

        /// Compares with a set: a counter is accepted if it is new and no newer block shares its
        /// word.
        #[test]
        fn matches_a_set(counters in prop::collection::vec(0..4 * SPAN, 1..400)) {
            let window = Window::new(KeyState::new(WORDS));
            let mut seen: BTreeSet<u64> = BTreeSet::new();
            for counter in counters {
                let block = counter / BLOCK;
                let newer = seen.iter().any(|other| {
                    let other = other / BLOCK;
                    other > block && (other - block).is_multiple_of(WITHOUT_LANES as u64)
                });
                let expected = if newer {
                    Err(DropReason::SealTooOld)
                } else if seen.contains(&counter) {
                    Err(DropReason::SealReplayed)
                } else {
                    Ok(())
                };
                prop_assert_eq!(window.check(counter), expected);
                prop_assert_eq!(window.take(counter), expected);
                if expected.is_ok() {
                    seen.insert(counter);
                }
            }
        }
    }
}
