//! The rules for [reused addresses](crate::policies::reuse).

use hostnet::nft::{Family, HookPoint, Table};

use crate::policies::reuse::Separated;
use crate::rules::Side::{Destination, Source};
use crate::rules::{IpFamily, NOT_ADMITTED, address_set, chain, drop_as, filter, lookup, rule};

/// Adds them to one of the policies' tables. Both need them, because either may see a packet alone.
pub(in crate::policies) fn separate(table: &mut Table, all: &[Separated]) {
    let mut rules = Vec::new();
    for (number, Separated { reused, unaware }) in all.iter().enumerate() {
        let names = ["reused", "unaware"].map(|name| format!("{name}_{number}"));
        for family in IpFamily::ALL {
            let sets = names.iter().zip([reused, unaware]);
            let sets = sets.map(|(name, addresses)| address_set(family, name, addresses));
            table.sets.extend(sets);
            for sides in [[Source, Destination], [Destination, Source]] {
                let is_in = sides.into_iter().zip(&names).flat_map(|(side, name)| {
                    [family.load(side), lookup(&family.name(name), false)]
                });
                let of_family = match table.family {
                    Family::Bridge => family.frames(),
                    _ => family.packets(),
                };
                let parts = [of_family, is_in.collect(), drop_as(NOT_ADMITTED)];
                rules.push(rule(parts.concat()));
            }
        }
    }
    if !rules.is_empty() {
        table.counters.push(NOT_ADMITTED.to_owned());
        let first = filter(HookPoint::Forward, -300);
        table.chains.push(chain("separated", first, rules));
    }
}
