//! Totals of what a kernel path has carried. The kernel's counters start again when a
//! network leaves its set.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use foldhash::fast::RandomState;
use hostnet::nft::Counted;
use ipnet::IpNet;
use shortcut::Routed;

/// What was sent to each network, and received from it.
pub type Totals = BTreeMap<IpNet, [Counted; 2]>;

/// The counters of a set, by the first address of each network.
pub type ByElement = HashMap<IpAddr, Counted, RandomState>;

/// See the module.
#[derive(Debug, Default)]
pub struct RouteCounters {
    /// The sums of all changes.
    pub totals: Totals,
    /// The kernel's counters when they were last read.
    last: [ByElement; 2],
}

impl RouteCounters {
    /// Adds the kernel's counters. `network` finds a network by its first address.
    pub fn add(&mut self, network: impl Fn(IpAddr) -> Option<IpNet>, now: [ByElement; 2]) {
        for (way, (now, before)) in now.iter().zip(&self.last).enumerate() {
            for (first, now) in now {
                let before = before
                    .get(first)
                    .filter(|before| before.packets <= now.packets);
                let before = before.copied().unwrap_or_default();
                if *now != before
                    && let Some(network) = network(*first)
                {
                    let total = &mut self.totals.entry(network).or_default()[way];
                    total.packets += now.packets - before.packets;
                    total.bytes += now.bytes.saturating_sub(before.bytes);
                }
            }
        }
        self.last = now;
    }

    /// Adds packets that have passed no rule to these networks.
    pub fn add_bypassed(&mut self, networks: &BTreeSet<IpNet>, bypassed: &Routed) {
        for network in networks {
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
            let sent = ByElement::from_iter(has.then(|| (network.addr(), counted(packets))));
            counters.add(|_| Some(network), [sent, ByElement::default()]);
            assert_eq!(counters.totals[&network], [counted(total), counted(0)]);
        }
    }
}
