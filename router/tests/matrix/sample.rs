//! Chooses few combinations that contain every value, or every pair of values. A row has the index
//! of one value for each dimension, and `sizes` has the number of values of each dimension.

use std::collections::BTreeSet;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{RngCore as _, SeedableRng as _};

/// All combinations.
pub(crate) fn all(sizes: &[usize]) -> Vec<Vec<usize>> {
    sizes.iter().fold(vec![Vec::new()], |rows, &size| {
        let longer = |row: Vec<_>| (0..size).map(move |value| [&row[..], &[value]].concat());
        rows.into_iter().flat_map(longer).collect()
    })
}

/// The fewest rows that contain every value. The first dimension lags by one, so that no row is the
/// oracle's.
pub(crate) fn each_value(sizes: &[usize]) -> impl Iterator<Item = Vec<usize>> {
    let rows = sizes.iter().copied().max().unwrap_or(0);
    (0..rows).map(move |row| {
        let value = |(dimension, size)| (row + usize::from(dimension > 0)) % size;
        sizes.iter().enumerate().map(value).collect()
    })
}

/// Takes the row with the most new pairs until none is missing. The seed breaks ties.
pub(crate) fn pairwise(sizes: &[usize], seed: u64) -> Vec<Vec<usize>> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut rows = all(sizes);
    rows.sort_by_cached_key(|_| random.next_u64());
    let mut missing: BTreeSet<_> = rows.iter().flat_map(|row| pairs(row)).collect();
    let mut sample = Vec::new();
    while !missing.is_empty() {
        // The two largest dimensions decide the size of the sample, so their pairs count most.
        let gain = |row: &&Vec<usize>| -> usize {
            let new = pairs(row).filter(|pair| missing.contains(pair));
            new.map(|[a, _, b, _]| (sizes[a] * sizes[b]).pow(4)).sum()
        };
        let best = rows.iter().max_by_key(gain).expect("a row has the pair");
        for pair in pairs(best) {
            missing.remove(&pair);
        }
        sample.push(best.clone());
    }
    sample
}

/// Each pair is a dimension and its value, and a later dimension and its value.
fn pairs(row: &[usize]) -> impl Iterator<Item = [usize; 4]> {
    (0..row.len()).flat_map(move |b| (0..b).map(move |a| [a, row[a], b, row[b]]))
}

/// The test of this module.
pub(crate) fn covers_every_pair(sizes: &[usize]) {
    for seed in 0..10 {
        let sample = pairwise(sizes, seed);
        let mut fewest = 0;
        for (a, b) in (0..sizes.len()).flat_map(|b| (0..b).map(move |a| (a, b))) {
            let found: BTreeSet<_> = sample.iter().map(|row| (row[a], row[b])).collect();
            assert_eq!(found.len(), sizes[a] * sizes[b], "seed {seed}: {a}, {b}");
            fewest = fewest.max(found.len());
        }
        let len = sample.len();
        assert!(len <= fewest + fewest / 10, "seed {seed}: {len} cases");
    }
    assert_eq!(pairwise(sizes, 1), pairwise(sizes, 1));
    assert_ne!(pairwise(sizes, 1), pairwise(sizes, 2));
}
