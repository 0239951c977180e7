//! Totals of what a kernel path has carried. The kernel's counters start again when a
//! network leaves its set.

use std::collections::{BTreeMap, BTreeSet};

use hostnet::nft::Counted;
use ipnet::IpNet;
use shortcut::Routed;

use crate::rules::octets;

/// What was sent to each network, and received from it.
pub type Totals = BTreeMap<IpNet, [Counted; 2]>;

/// See the module.
#[derive(Debug, Default)]
pub struct RouteCounters {
    /// The sums of all changes.
    pub totals: Totals,
    /// The kernel's counters when they were last read.
    last: Totals,
}

impl RouteCounters {
    /// Adds the kernel's counters, by the first address of each network.
    pub fn add(&mut self, networks: &BTreeSet<IpNet>, now: &[BTreeMap<Vec<u8>, Counted>; 2]) {
        let before = std::mem::take(&mut self.last);
        for network in networks {
            let key = octets(network.network());
            let now = now.each_ref().map(|counted| counted.get(&key).copied());
            let now = now.map(Option::unwrap_or_default);
            let before = before.get(network).copied().unwrap_or_default();
            let totals = self.totals.entry(*network).or_default();
            for (total, (now, before)) in totals.iter_mut().zip(now.into_iter().zip(before)) {
                let before = match now.packets >= before.packets {
                    true => before,
                    false => Counted::default(),
                };
                total.packets += now.packets - before.packets;
                total.bytes += now.bytes.saturating_sub(before.bytes);
            }
            self.last.insert(*network, now);
        }
    }

    /// Adds packets that have passed no rule to the networks of the last [`Self::add`].
    pub fn add_bypassed(&mut self, bypassed: &Routed) {
        for network in self.last.keys() {
            let totals = self.totals.entry(*network).or_default();
            for (_, counted) in bypassed.range(network.network()..=network.broadcast()) {
                for (total, counted) in totals.iter_mut().zip(counted) {
                    total.packets += counted.packets;
                    total.bytes += counted.bytes;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_survive_a_new_element() {
        let network: IpNet = "10.40.0.0/24".parse().unwrap();
        let counted = |packets| Counted {
            packets,
            bytes: packets * 100,
        };
        let mut counters = RouteCounters::default();
        for (has, packets, total) in [
            (true, 5, 5),
            (true, 7, 7),
            (true, 2, 9),
            (false, 0, 9),
            (true, 1, 10),
        ] {
            let networks = has.then_some(network).into_iter().collect();
            let sent = [(vec![10, 40, 0, 0], counted(packets))].into();
            counters.add(&networks, &[sent, BTreeMap::new()]);
            assert_eq!(counters.totals[&network], [counted(total), counted(0)]);
        }
    }
}
