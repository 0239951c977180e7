//! Which blocks contain an address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::work::{PEER, TooLarge, Work};
use crate::rules::Block;

/// All addresses, in areas that the same blocks contain: the first address of each, with the
/// numbers of its blocks, ascending. Each block needs a number of its own.
pub fn areas(blocks: &[(usize, Block)]) -> Vec<(IpAddr, Vec<usize>)> {
    let areas = Areas::new(blocks, &Work::up_to(usize::MAX));
    areas.map(|Areas(areas)| areas).unwrap_or_default()
}

/// All addresses, in areas that the same blocks contain. Each holds from its first address up to
/// the next, and names its blocks by their numbers, ascending.
pub(super) struct Areas(Vec<(IpAddr, Vec<usize>)>);

impl Areas {
    /// Passes the borders of all blocks in order. At each, some blocks begin or end.
    pub(super) fn new(blocks: &[(usize, Block)], work: &Work) -> Result<Self, TooLarge> {
        let mut borders: BTreeMap<IpAddr, Vec<usize>> = BTreeMap::new();
        borders.insert(Ipv4Addr::UNSPECIFIED.into(), Vec::new());
        borders.insert(Ipv6Addr::UNSPECIFIED.into(), Vec::new());
        for (number, block) in blocks {
            work.spend(block.except.len() * PEER)?;
            for border in block.borders() {
                borders.entry(border).or_default().push(*number);
            }
        }
        let mut inside = BTreeSet::new();
        let mut areas = Vec::new();
        for (first, changed) in borders {
            for number in changed {
                if !inside.remove(&number) {
                    inside.insert(number);
                }
            }
            work.spend(inside.len() + 1)?;
            areas.push((first, inside.iter().copied().collect()));
        }
        Ok(Self(areas))
    }

    /// The blocks that contain an address.
    pub(super) fn at(&self, address: IpAddr) -> &[usize] {
        let next = self.0.partition_point(|(first, _)| *first <= address);
        let area = next.checked_sub(1).and_then(|last| self.0.get(last));
        area.map_or(&[], |(_, blocks)| blocks)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (IpAddr, &[usize])> {
        self.0.iter().map(|(first, blocks)| (*first, &blocks[..]))
    }
}

impl Block {
    /// The addresses where the block begins and ends, in turns and ascending.
    fn borders(&self) -> Vec<IpAddr> {
        let (mut next, end) = (
            Some(self.network.network()),
            after(self.network.broadcast()),
        );
        let mut except: Vec<_> = self.except.iter().collect();
        except.sort_unstable_by_key(|part| part.network());
        let mut borders = Vec::new();
        for part in except {
            let Some(first) = next else {
                break;
            };
            let touches = self.network.contains(&part.network()) || part.contains(&self.network);
            if !touches || part.broadcast() < first {
                continue;
            }
            if first < part.network() {
                borders.extend([first, part.network()]);
            }
            next = after(part.broadcast());
        }
        if let Some(first) = next
            && end.is_none_or(|end| first < end)
        {
            borders.push(first);
            borders.extend(end);
        }
        borders
    }
}

/// The next address. IPv6 follows IPv4, as in their order. `None` after the last.
pub(super) fn after(address: IpAddr) -> Option<IpAddr> {
    match address {
        IpAddr::V4(address) => Some(match u32::from(address).checked_add(1) {
            Some(next) => Ipv4Addr::from(next).into(),
            None => Ipv6Addr::UNSPECIFIED.into(),
        }),
        IpAddr::V6(address) => {
            let next = u128::from(address).checked_add(1)?;
            Some(Ipv6Addr::from(next).into())
        }
    }
}
