//! The rules for [reused addresses](crate::policies::reuse).

use hostnet::nft::{Family, Table};

use crate::policies::reuse::Separated;
use crate::rules::Side::{Destination, Source};
use crate::rules::{IpFamily, NOT_ADMITTED, address_set, drop_as, lookup, rule, stamp};

/// Adds them to one of the policies' tables. Both need them, because either may see a packet alone.
///
/// They have no chain of their own. Removing its hook would empty all queues of packets.
pub(in crate::policies) fn separate(table: &mut Table, all: &[Separated]) {
    let mut rules = Vec::new();
    for (number, separated) in all.iter().enumerate() {
        let names = ["reused", "others"].map(|name| format!("{name}_{number}"));
        for family in IpFamily::ALL {
            let sets = names.iter().zip([&separated.reused, &separated.others]);
            let sets = sets.map(|(name, addresses)| address_set(family, name, addresses));
            table.sets.extend(sets);
            for sides in [[Source, Destination], [Destination, Source]] {
                let sets = names.iter().zip([false, separated.is_inverted]);
                let is_in = sides
                    .into_iter()
                    .zip(sets)
                    .flat_map(|(side, (name, absent))| {
                        [family.load(side), lookup(&family.name(name), absent)]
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
        stamp::prepend(table, rules);
    }
}
