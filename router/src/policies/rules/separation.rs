//! The rules for [reused addresses](crate::policies::reuse).

use hostnet::nft::{Expr, Family, HookPoint, Meta, Table};

use crate::policies::reuse::Separated;
use crate::rules::Side::{Destination, Source};
use crate::rules::{
    IpFamily, NOT_ADMITTED, accept, address_set, chain, drop_as, filter, is_not, lookup, rule,
};

/// Adds them to one of the policies' tables. Both need them, because either may see a packet alone.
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
        // IPVS sends a Service's packets from the output hook.
        if table.family == Family::Inet {
            let of_programs = rule([Expr::Meta(Meta::User), is_not(&[0xff; 4]), accept()]);
            let rules = [&[of_programs], &rules[..]].concat();
            let output = filter(HookPoint::Output, -20);
            table.chains.push(chain("separated_output", output, rules));
        }
        let first = filter(HookPoint::Forward, -300);
        table.chains.push(chain("separated", first, rules));
    }
}
