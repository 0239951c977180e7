//! The routing tables that the marks of `rules::egress` select. All their routes lead to the bridge.
//!
//! The kernel routes a pod's packet before the source NAT. So the machine's routing rules for an egress
//! address, as on a second network card, get a copy for its mark.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hostnet::route::Route;
use hostnet::rule::{AnyRule, Rule};
use hostnet::{Netlink, NetlinkError};
use ipnet::IpNet;

use super::PROTOCOL;
use super::route_copies::{selects_copies, table_of};
use crate::rules::IpFamily;
use crate::rules::egress::{TO_PODS, mark_value};

/// The routes of all marks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MarkedRoutes {
    /// The bits of the packet mark.
    pub marks: u32,
    /// The pods' ranges.
    pub ranges: Vec<IpNet>,
    /// For each mark and destination, another node's bridge. `None`: the destination is on the link.
    pub next_hops: BTreeMap<(u8, IpNet), Option<IpAddr>>,
    /// This node's egress addresses by their marks.
    pub sources: BTreeMap<u8, IpAddr>,
}

/// The last byte of a table's number is its mark.
fn table(bridge: &str, mark: u8) -> u32 {
    table_of(&format!("{bridge}/marked")) & !0xff | u32::from(mark)
}

/// Whether a table is one of these.
pub(super) fn has_table(bridge: &str, number: u32) -> bool {
    number & !0xff == table(bridge, 0)
}

/// All destinations of the address's family.
pub fn everywhere(address: IpAddr) -> IpNet {
    IpNet::new_assert(address, 0).trunc()
}

/// Makes these the only routes and routing rules of the marks.
///
/// # Errors
/// The kernel refuses.
pub fn keep(
    netlink: &mut Netlink,
    bridge: &str,
    wanted: &MarkedRoutes,
) -> Result<(), NetlinkError> {
    let routes = match netlink.link(bridge)? {
        Some(link) => keep_routes(netlink, (bridge, link.index), wanted),
        None => Ok(()),
    };
    routes.and(keep_rules(netlink, bridge, wanted))
}

/// A route that the kernel refuses does not hold up the others.
fn keep_routes(
    netlink: &mut Netlink,
    (bridge, index): (&str, u32),
    wanted: &MarkedRoutes,
) -> Result<(), NetlinkError> {
    let found = netlink.routes_through(index, PROTOCOL)?.into_iter();
    let found = found.filter(|route| has_table(bridge, route.table));
    let mut found: BTreeMap<_, _> = found.map(|one| ((one.table, one.dst), one)).collect();
    let mut result = Ok(());
    for (&(mark, destination), &gateway) in &wanted.next_hops {
        let route = Route {
            gateway,
            oif: Some(index),
            // The bridge may have no address yet. IPv6 refuses the flag beside a direct route.
            onlink: gateway.is_some_and(|via| via.is_ipv4()),
            table: table(bridge, mark),
            protocol: PROTOCOL,
            ..Route::to(destination)
        };
        let has = found.remove(&(route.table, destination));
        if !has.is_some_and(|has| has.carries_out(&route)) {
            result = result.and(netlink.replace_route(&route));
        }
    }
    result.and(found.values().try_for_each(|old| netlink.del_route(old)))
}

/// The rules come before those of other programs, such as a VPN that takes all traffic, and before
/// those of `route_copies`.
fn keep_rules(
    netlink: &mut Netlink,
    bridge: &str,
    wanted: &MarkedRoutes,
) -> Result<(), NetlinkError> {
    let all = netlink.all_rules()?;
    let selectors = netlink.rules()?;
    let selectors = |mark| {
        let source = wanted.sources.get(&mark);
        let has_source =
            move |rule: &&Rule| source.is_some_and(|source| rule.from.contains(source));
        selectors
            .iter()
            .filter(|rule| rule.from.prefix_len() > 0)
            .filter(has_source)
    };
    // The mark of a copy also gets a rule for its empty table, by which the copy is known as weft's.
    let copied = wanted
        .sources
        .iter()
        .filter(|(mark, _)| selectors(**mark).next().is_some());
    let copied = copied.map(|(mark, source)| (*mark, IpNet::from(*source)));
    let used = wanted
        .next_hops
        .keys()
        .copied()
        .chain(copied)
        .filter_map(|(mark, to)| {
            let mut ranges = wanted.ranges.iter();
            Some((
                mark,
                *ranges.find(|range| IpFamily::from(to).has(range.addr()))?,
            ))
        });
    let mut rules = Vec::new();
    for (mark, range) in BTreeSet::from_iter(used) {
        // The range keeps other programs and networks with the same marks out of the table.
        let any = everywhere(range.addr());
        let (from, to) = if mark == TO_PODS {
            (any, range)
        } else {
            (range, any)
        };
        let others = all.iter().filter(|other| !selects_copies(other));
        let others = others.filter(|other| IpFamily::from(range).has(other.rule.to.addr()));
        let first = others.map(|other| other.rule.priority).find(|at| *at > 0);
        let rule = Rule {
            from,
            to,
            table: table(bridge, mark),
            priority: first.unwrap_or_default().saturating_sub(2).max(1),
        };
        let copies = selectors(mark).map(|selector| Rule { from, ..*selector });
        for rule in [rule].into_iter().chain(copies) {
            let rule = AnyRule::marked(rule, (mark_value(wanted.marks, mark), wanted.marks));
            if !all.contains(&rule) {
                netlink.add_any_rule(&rule, None)?;
            }
            rules.push(rule);
        }
    }
    let own = all.iter().filter(|any| has_table(bridge, any.rule.table));
    let own = BTreeSet::from_iter(own.map(|any| (any.rule.from, any.mark)));
    let own = all
        .iter()
        .rev()
        .filter(|any| own.contains(&(any.rule.from, any.mark)));
    let mut outdated = own.filter(|any| !rules.contains(any));
    outdated.try_for_each(|old| netlink.del_rule(&old.rule))
}
