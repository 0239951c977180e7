//! Gives each peer a block, or a small part of the pool once all blocks are taken.

use std::collections::BTreeMap;

use anyhow::Context;
use ipam::{Range, StandIns, Universe};
use ipnet::Ipv4Net;
use wire::PeerName;

use crate::cluster::{peer_name, range_id};

/// Addresses in a block of a /16 or a larger range.
pub(super) const BLOCK: u128 = 256;
/// Addresses of a peer without a block: its pods, and a few for new ones.
const SHARE: u128 = 40;

pub(super) struct Addresses {
    pub(super) ring: StandIns,
    plan: Plan,
}

struct Plan {
    universe: Universe,
    taken: BTreeMap<Range, PeerName>,
    free_blocks: u128,
    /// The rest of the first sixteenth of the range, which has no blocks.
    pool: Range,
}

impl Addresses {
    /// Also returns the range of each peer.
    pub(super) fn new(
        nodes: usize,
        range: Ipv4Net,
        router: &str,
    ) -> anyhow::Result<(Self, Vec<Range>)> {
        let universe = Universe::new(range.into())?;
        let pool = Range::of(ipam::fixed_subnet(range.into()).context("--range is too small")?);
        let mut plan = Plan {
            universe,
            taken: BTreeMap::new(),
            free_blocks: (universe.range().size() - pool.size()) / BLOCK,
            pool,
        };
        let ranges = (0..nodes).map(|index| plan.take(index));
        let ranges = ranges.collect::<anyhow::Result<_>>()?;
        let ring = StandIns::new(universe, range_id(), router.parse()?, &plan.taken);
        let ring = ring.context("the peers' ranges form no ring")?;
        Ok((Self { ring, plan }, ranges))
    }

    /// Returns the range of a new peer, and the broadcasts about it.
    pub(super) fn join(&mut self, index: usize) -> anyhow::Result<(Range, [Vec<u8>; 2])> {
        // The plan does not know the router's ranges.
        loop {
            let range = self.plan.take(index)?;
            if let Some(news) = self.ring.join(&peer_name(index), range) {
                return Ok((range, news));
            }
        }
    }
}

impl Plan {
    fn take(&mut self, index: usize) -> anyhow::Result<Range> {
        let name = peer_name(index);
        let range = self.block(&name).or_else(|| self.share());
        let range = range.with_context(|| {
            format!(
                "{} holds only {index} nodes: use a larger --range",
                self.universe
            )
        })?;
        self.taken.insert(range, name);
        Ok(range)
    }

    fn block(&mut self, name: &PeerName) -> Option<Range> {
        self.free_blocks = self.free_blocks.checked_sub(1)?;
        StandIns::places(name, self.universe).find(|place| !self.taken.contains_key(place))
    }

    fn share(&mut self) -> Option<Range> {
        let first = self.pool.first();
        self.pool = Range::new(first + SHARE, self.pool.last())?;
        Range::new(first, first + SHARE - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_peers_share_the_pool_until_it_is_empty() {
        let range = "10.32.0.0/16".parse().unwrap();
        let (mut addresses, ranges) = Addresses::new(300, range, "router").unwrap();
        assert_eq!(ranges.iter().filter(|it| it.size() == BLOCK).count(), 240);
        assert_eq!(addresses.join(300).unwrap().0.size(), SHARE);
        assert!(Addresses::new(400, range, "router").is_err());
    }
}
