//! Node blocks: addresses that only one node uses, so that it can give them to pods at any time
//! without asking other nodes. A hash of the node's name determines the places of its blocks.

use ipnet::IpNet;
use wire::PeerName;

use crate::range::Range;
use crate::ring::Hash;

/// Maximum block size, as a power of two: 256, twice the pods that a Kubernetes node runs at most.
const LARGEST: u32 = 8;
/// Maximum number of blocks per node. Other nodes store no more for one name.
pub(crate) const MAX_BLOCKS: usize = 8;

/// A node block as its owner records it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct NodeBlock {
    /// Its addresses.
    pub range: Range,
    /// Odd, and greater than the number of any earlier block of this node.
    pub number: u32,
}

impl NodeBlock {
    /// Whether this is a valid block in the universe.
    pub(crate) fn is_possible(&self, universe: Range) -> bool {
        let small = self.range.size() <= 1 << LARGEST;
        // Freeing the block needs a greater number.
        let numbered = self.number % 2 == 1 && self.number < u32::MAX;
        universe.covers(&self.range) && small && numbered
    }
}

/// The first sixteenth of a network, which has no blocks. It is left to pods that request fixed
/// addresses. `None` if the network is too small to have one.
pub fn fixed_subnet(network: IpNet) -> Option<IpNet> {
    let sixteenth = network.subnets(network.prefix_len() + 4).ok()?.next()?;
    (Range::of(sixteenth).size() >= size(Range::of(network))).then_some(sixteenth)
}

/// The number of blocks in a network, and the addresses in each.
pub fn block_capacity(network: IpNet) -> (u128, u128) {
    (count(Range::of(network)), size(Range::of(network)))
}

/// Candidate places for the blocks of the node `name` in a network, in order of preference. None is
/// in its [`fixed_subnet`].
pub(crate) fn places(name: &PeerName, network: Range) -> impl Iterator<Item = Range> + use<'_> {
    let size = size(network);
    let all = network.size() / size;
    let reserved = all - count(network);
    (0u32..).map(move |attempt| {
        let mut hash = Hash::new();
        hash.add_text(name.as_str()).add(&attempt.to_be_bytes());
        let place = reserved + u128::from(hash.0) % (all - reserved);
        let first = network.first() + place * size;
        Range::new(first, first + (size - 1)).expect("a block has two addresses or more")
    })
}

/// The places that begin in a part of a network, highest first. Pods get the lowest addresses.
pub(crate) fn places_starting_in(part: Range, network: Range) -> impl Iterator<Item = Range> {
    let below = move |place: &Range| {
        (place.first() > part.first()).then(|| around(place.first() - 1, network))
    };
    let all = std::iter::successors(Some(around(part.last(), network)), below);
    all.filter(move |place| part.contains(place.first()))
}

/// Number of places for blocks in a network.
pub(crate) fn count(network: Range) -> u128 {
    let all = network.size() / size(network);
    all - all / 16
}

/// The block place that contains an address.
pub(crate) fn around(address: u128, network: Range) -> Range {
    let size = size(network);
    let first = address - (address - network.first()) % size;
    Range::new(first, first + (size - 1)).expect("a block has two addresses or more")
}

/// Block size in a network: 256, or the square root of the size of a network smaller than a /16.
pub(crate) fn size(network: Range) -> u128 {
    1 << (network.size().ilog2() / 2).min(LARGEST)
}

/// Number of blocks that a node can have in a network. In a small one, they would soon take all of
/// the pool.
pub(crate) fn limit(network: Range) -> usize {
    match size(network) >> LARGEST {
        0 => 1,
        _ => MAX_BLOCKS,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::ring::tests::{name, universe};

    #[test]
    fn blocks_are_networks_after_the_first_sixteenth() {
        for (net, expected) in [
            ("10.32.0.0/12", 256),
            ("10.32.0.0/16", 256),
            ("10.32.0.0/20", 64),
            ("10.32.0.0/24", 16),
            ("10.32.0.0/30", 2),
            ("fd00::/64", 256),
        ] {
            let network = universe(net).range();
            assert_eq!(size(network), expected, "{net}");
            for place in places(&name("node1"), network).take(100) {
                assert!(network.covers(&place) && place.size() == expected, "{net}");
                assert_eq!(place.first() % expected, 0);
                assert_eq!(around(place.last(), network), place);
                let reserved = network.size() / expected / 16 * expected;
                assert!(place.first() >= network.first() + reserved, "{net}");
            }
        }
    }

    /// A thousand nodes get mostly distinct places, and one node eventually tries all places.
    #[test]
    fn places_spread() {
        let network = universe("10.32.0.0/12").range();
        let first = |i| places(&name(&format!("node-{i}")), network).next();
        let distinct: BTreeSet<_> = (0..1000).map(first).collect();
        assert!(distinct.len() > 850, "{}", distinct.len());
        let small = universe("10.32.0.0/24").range();
        let tried: BTreeSet<_> = places(&name("node1"), small).take(100).collect();
        assert_eq!(tried.len(), 15);
    }
}
