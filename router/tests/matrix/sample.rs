//! Chooses few combinations that contain every pair of values. A row has the index of one value for
//! each dimension, and `sizes` has the number of values of each dimension.

use std::collections::BTreeSet;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng as _};

/// All combinations.
pub(crate) fn all(sizes: &[usize]) -> Vec<Vec<usize>> {
    sizes.iter().fold(vec![Vec::new()], |rows, &size| {
        let longer = |row: Vec<_>| (0..size).map(move |value| [&row[..], &[value]].concat());
        rows.into_iter().flat_map(longer).collect()
    })
}

/// For each missing pair, takes the row with the most new pairs. The seed breaks ties.
pub(crate) fn pairwise(sizes: &[usize], seed: u64) -> Vec<Vec<usize>> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut rows = all(sizes);
    rows.sort_by_cached_key(|_| random.next_u64());
    let mut missing = BTreeSet::new();
    for [a, size_a, b, size_b] in pairs(sizes) {
        missing.extend(
            all(&[size_a, size_b])
                .iter()
                .map(|two| [a, two[0], b, two[1]]),
        );
    }
    // The two largest dimensions decide the size of the sample, so their pairs count most.
    let weight = |&[a, _, b, _]: &[usize; 4]| (sizes[a] * sizes[b]).pow(4);
    let mut sample = Vec::new();
    while let Some([a, of_a, b, of_b]) = missing.iter().copied().max_by_key(weight) {
        let gain = |row: &&Vec<usize>| -> usize {
            pairs(row)
                .filter_map(|pair| missing.get(&pair))
                .map(weight)
                .sum()
        };
        let fitting = rows.iter().filter(|row| row[a] == of_a && row[b] == of_b);
        let best = fitting.max_by_key(gain).expect("a row has the pair");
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
    for seed in 0..3 {
        let sample = pairwise(sizes, seed);
        let mut fewest = 0;
        for (a, b) in (0..sizes.len()).flat_map(|b| (0..b).map(move |a| (a, b))) {
            let found: BTreeSet<_> = sample.iter().map(|row| (row[a], row[b])).collect();
            assert_eq!(found.len(), sizes[a] * sizes[b], "seed {seed}: {a}, {b}");
            fewest = fewest.max(found.len());
        }
        let len = sample.len();
        assert!(len <= fewest + fewest / 5, "seed {seed}: {len} cases");
    }
    assert_eq!(pairwise(sizes, 1), pairwise(sizes, 1));
    assert_ne!(pairwise(sizes, 1), pairwise(sizes, 2));
}
