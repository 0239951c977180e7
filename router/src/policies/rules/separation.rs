//! The rules for [reused addresses](crate::policies::reuse).

use hostnet::nft::{Family, Table};

use crate::policies::reuse::Separated;
use crate::rules::Side::{Destination, Source};
use crate::rules::peer_routes::set_of;
use crate::rules::{IpFamily, NOT_ADMITTED, address_set, drop_as, lookup, rule, stamp};

/// Adds them to one of the policies' tables. Both need them, because either may see a packet alone.
///
/// They have no chain of their own. Removing its hook would empty all queues of packets.
pub(in crate::policies) fn separate(table: &mut Table, all: &[Separated]) {
    let mut rules = Vec::new();
    for (number, separated) in all.iter().enumerate() {
        let names = ["reused", "closed", "open"].map(|name| format!("{name}_{number}"));
        let [reused, closed, open] = &names;
        for family in IpFamily::ALL {
            table.sets.extend([
                address_set(family, reused, &separated.reused),
                set_of(family, closed, &separated.closed),
                set_of(family, open, &separated.open),
            ]);
            for [own, other] in [[Source, Destination], [Destination, Source]] {
                let sets = [
                    (own, reused, false),
                    (other, closed, false),
                    (other, open, true),
                ];
                let is_in = sets.into_iter().flat_map(|(side, name, absent)| {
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
