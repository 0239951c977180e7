//! A set of addresses, stored as runs. Its cost depends on the number of runs, not of addresses: an
//! IPv6 /64 takes one entry.

use std::collections::BTreeMap;
use std::fmt;

use crate::range::Range;

/// A set of addresses. Its runs are disjoint, and adjacent runs are merged.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct RangeSet {
    /// First and last address of each run.
    runs: BTreeMap<u128, u128>,
    size: u128,
}

impl RangeSet {
    /// The empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Number of addresses. Saturates: the whole 128-bit space counts one too few.
    pub fn size(&self) -> u128 {
        self.size
    }

    /// Whether the set has no addresses.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Whether the set contains the address.
    pub fn contains(&self, address: u128) -> bool {
        self.runs
            .range(..=address)
            .next_back()
            .is_some_and(|(_, &last)| address <= last)
    }

    /// The runs, in order.
    pub fn iter(&self) -> impl Iterator<Item = Range> + '_ {
        self.runs.iter().map(|(&first, &last)| run(first, last))
    }

    /// The parts of the runs that lie within `window`, in order.
    pub fn within(&self, window: Range) -> impl Iterator<Item = Range> + '_ {
        let from = self
            .runs
            .range(..=window.first())
            .next_back()
            .filter(|&(_, &last)| last >= window.first())
            .map_or(window.first(), |(&first, _)| first);
        self.runs
            .range(from..=window.last())
            .filter_map(move |(&first, &last)| run(first, last).overlap(&window))
    }

    /// The lowest address within `window`.
    pub fn lowest_within(&self, window: Range) -> Option<u128> {
        self.within(window).next().map(|range| range.first())
    }

    /// Number of addresses within `window`.
    pub fn size_within(&self, window: Range) -> u128 {
        self.within(window)
            .fold(0, |sum: u128, range| sum.saturating_add(range.size()))
    }

    /// Adds a range.
    pub fn insert(&mut self, range: Range) {
        let (mut first, mut last) = (range.first(), range.last());
        // One more address on each side, because adjacent runs are merged.
        let touching = run(first.saturating_sub(1), last.saturating_add(1));
        let swallowed: Vec<(u128, u128)> = self.overlapping(touching).collect();
        for (old_first, old_last) in swallowed {
            first = first.min(old_first);
            last = last.max(old_last);
            self.runs.remove(&old_first);
            self.size -= run(old_first, old_last).size();
        }
        self.runs.insert(first, last);
        self.size = self.size.saturating_add(run(first, last).size());
    }

    /// Removes a range.
    pub fn remove(&mut self, range: Range) {
        let cut: Vec<(u128, u128)> = self.overlapping(range).collect();
        for (first, last) in cut {
            self.runs.remove(&first);
            self.size -= run(first, last).size();
            if first < range.first() {
                self.keep(first, range.first() - 1);
            }
            if range.last() < last {
                self.keep(range.last() + 1, last);
            }
        }
    }

    /// Removes all addresses of `other`.
    pub fn remove_all(&mut self, other: &Self) {
        for range in other.iter() {
            self.remove(range);
        }
    }

    fn keep(&mut self, first: u128, last: u128) {
        self.runs.insert(first, last);
        self.size += run(first, last).size();
    }

    fn overlapping(&self, window: Range) -> impl Iterator<Item = (u128, u128)> + '_ {
        let before = self.runs.range(..window.first()).next_back();
        before
            .filter(move |&(_, &last)| last >= window.first())
            .into_iter()
            .chain(self.runs.range(window.first()..=window.last()))
            .map(|(&first, &last)| (first, last))
    }
}

fn run(first: u128, last: u128) -> Range {
    Range::new(first, last).expect("a run's first address is not above its last")
}

impl FromIterator<Range> for RangeSet {
    fn from_iter<I: IntoIterator<Item = Range>>(ranges: I) -> Self {
        let mut runs: Vec<_> = ranges
            .into_iter()
            .map(|range| (range.first(), range.last()))
            .collect();
        runs.sort_unstable();
        runs.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1.saturating_add(1);
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
        let sizes = runs.iter().map(|&(first, last)| run(first, last).size());
        Self {
            size: sizes.fold(0, u128::saturating_add),
            runs: runs.into_iter().collect(),
        }
    }
}

impl Extend<Range> for RangeSet {
    fn extend<I: IntoIterator<Item = Range>>(&mut self, ranges: I) {
        for range in ranges {
            self.insert(range);
        }
    }
}

impl fmt::Debug for RangeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn collecting_equals_inserting(
            runs in prop::collection::vec((0u128..40, 0u128..12), 0..12),
            base in prop::sample::select(&[0, u128::MAX - 50][..]),
        ) {
            let ranges = runs.iter().map(|(first, span)| run(base + first, base + first + span));
            let mut inserted = RangeSet::new();
            inserted.extend(ranges.clone());
            prop_assert_eq!(RangeSet::from_iter(ranges), inserted);
        }

        /// Compares with a `BTreeSet`, at the start and at the end of the address space.
        #[test]
        fn behaves_like_a_btree_set(
            steps in prop::collection::vec((any::<bool>(), 0u128..40, 0u128..12), 0..40),
            at_the_end: bool,
            window in (0u128..40, 0u128..40),
        ) {
            let base = if at_the_end { u128::MAX - 51 } else { 0 };
            let mut set = RangeSet::new();
            let mut model = BTreeSet::new();
            for (add, first, span) in steps {
                let range = Range::new(base + first, base + first + span).unwrap();
                if add {
                    set.insert(range);
                    model.extend(range.first()..=range.last());
                } else {
                    set.remove(range);
                    model.retain(|a| !range.contains(*a));
                }
                prop_assert_eq!(set.size(), model.len() as u128);
                let listed: Vec<u128> = set.iter().flat_map(|r| r.first()..=r.last()).collect();
                prop_assert_eq!(listed, model.iter().copied().collect::<Vec<_>>());
                let mut runs = set.iter();
                let mut before = runs.next();
                for run in runs {
                    prop_assert!(before.unwrap().last() + 1 < run.first(), "runs touch: {set:?}");
                    before = Some(run);
                }
            }
            let window = Range::new(base + window.0.min(window.1), base + window.0.max(window.1)).unwrap();
            let inside: Vec<u128> = model.iter().copied().filter(|a| window.contains(*a)).collect();
            prop_assert_eq!(set.lowest_within(window), inside.first().copied());
            prop_assert_eq!(set.size_within(window), inside.len() as u128);
            for address in 0..52 {
                prop_assert_eq!(set.contains(base + address), model.contains(&(base + address)));
            }
        }
    }

    #[test]
    fn the_whole_space_is_one_run() {
        let whole = Range::new(0, u128::MAX).unwrap();
        let mut set = RangeSet::new();
        set.insert(whole);
        assert_eq!((set.size(), set.iter().count()), (u128::MAX, 1));
        set.remove(Range::new(1, u128::MAX - 1).unwrap());
        assert_eq!(
            set.iter().collect::<Vec<_>>(),
            [Range::single(0), Range::single(u128::MAX)]
        );
    }
}
