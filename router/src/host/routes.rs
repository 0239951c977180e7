//! Keeps packets of this machine for the overlay on the bridge.
//!
//! The bridge's route is in the main routing table. A VPN client may have a route over the range in
//! a table of its own, and rules that make the kernel look there first. Then an exception for the
//! range, a rule as well, comes before these.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Context as _;
use hostnet::neigh::{Neighbour, NeighbourState};
use hostnet::netlink::{Netlink, NetlinkError};
use hostnet::route::{AnyRoute, Route};
use ipnet::IpNet;

use super::{Host, route_copies};
use crate::rules::LOOPBACK_INDEX;

/// Marks weft's routes (`rtm_protocol`). No other program in /etc/iproute2/rt_protos has it.
pub const PROTOCOL: u8 = 67;

/// Most addresses that are looked up.
const MOST_LOOKUPS: usize = 32;
/// Most programs that may take the range at the same time.
const MOST_TABLES: usize = 4;
/// Tables that every machine has: none, default, main and local (linux/rtnetlink.h).
const USUAL: [u32; 4] = [0, 253, 254, 255];

impl Host {
    /// Adds an exception if another program's routing table takes packets for the range, and
    /// removes one that is not needed any more. Returns what takes the packets in spite of that,
    /// with a remedy.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn keep_route(&mut self) -> anyhow::Result<Option<String>> {
        let mut networks: Vec<_> = self.spec.addresses.iter().map(IpNet::trunc).collect();
        networks.dedup();
        for network in networks {
            if let Some(taken) = self.keep_route_to(network)? {
                return Ok(Some(taken));
            }
        }
        Ok(None)
    }

    /// Deletes what makes this machine lose its packets for the overlay: routes that drop them, and
    /// permanent neighbour entries of the bridge. Neither leads to a network of the machine.
    /// Returns the changes.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn restore_routes(&mut self) -> anyhow::Result<Vec<String>> {
        let mut deleted = Vec::new();
        let networks: BTreeSet<_> = self.spec.addresses.iter().map(IpNet::trunc).collect();
        for network in &networks {
            let mut routes = self.netlink.dropping_routes(*network)?;
            routes.retain(|route| !super::unreachable::is_own(route));
            for route in routes {
                self.netlink.del_dropping_route(&route)?;
                deleted.push(format!(
                    "delete the route that drops packets for {}",
                    route.dst
                ));
            }
        }
        let Some(bridge) = self.netlink.link(&self.spec.name)? else {
            return Ok(deleted);
        };
        for Neighbour {
            address,
            mac,
            state,
        } in self.netlink.neighbours(bridge.index)?
        {
            let is_of_overlay = networks.iter().any(|network| network.contains(&address));
            if is_of_overlay && state == NeighbourState::Permanent {
                self.netlink.del_neighbour(bridge.index, address)?;
                deleted.push(format!("delete the permanent neighbour {address} at {mac}"));
            }
        }
        Ok(deleted)
    }

    /// Makes these networks the bridge's only routes in the table of `--route-table`, and deletes
    /// those of an earlier table. New routes come first, so that no address is without one.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn export_routes(&mut self, wanted: &BTreeSet<(u32, IpNet)>) -> Result<(), NetlinkError> {
        let Some(bridge) = self.netlink.link(&self.spec.name)? else {
            return Ok(());
        };
        let mut found = self.netlink.routes_through(bridge.index, PROTOCOL)?;
        let is_marked = |table| super::marked_routes::has_table(&self.spec.name, table);
        found.retain(|route| !USUAL.contains(&route.table) && !is_marked(route.table));
        let has: BTreeSet<_> = found.iter().map(|route| (route.table, route.dst)).collect();
        for &(table, network) in wanted.difference(&has) {
            self.netlink.replace_route(&Route {
                oif: Some(bridge.index),
                table,
                protocol: PROTOCOL,
                ..Route::to(network)
            })?;
        }
        found.retain(|route| !wanted.contains(&(route.table, route.dst)));
        found
            .iter()
            .try_for_each(|route| self.netlink.del_route(route))
    }

    fn keep_route_to(&mut self, network: IpNet) -> anyhow::Result<Option<String>> {
        let mut rules = self.netlink.all_rules()?;
        rules.retain(|any| !route_copies::selects_copies(any));
        // Reading all routes takes long on a machine that has many.
        let others = match rules.iter().all(|any| USUAL.contains(&any.rule.table)) {
            true => Vec::new(),
            false => self.netlink.other_routes(network, PROTOCOL)?,
        };
        if others.is_empty() {
            if rules.iter().any(|any| any.is_exception(network)) {
                self.netlink.del_exceptions(network, None)?;
            }
            return Ok(None);
        }
        let asked = others.into_iter().map(|route| {
            let shared = match network.contains(&route.dst) {
                true => route.dst,
                false => network,
            };
            (near_end(shared), (shared, route))
        });
        let asked: BTreeMap<_, _> = asked.take(MOST_LOOKUPS).collect();
        for _ in 0..MOST_TABLES {
            let Some((shared, route, interface)) = self.taken(&asked)? else {
                return Ok(None);
            };
            if let Err(error) = self.except(network, route.table) {
                let bridge = &self.spec.name;
                let (tool, metric) = match network {
                    IpNet::V4(_) => ("ip", ""),
                    IpNet::V6(_) => ("ip -6", " metric 1"),
                };
                return Ok(Some(format!(
                    "packets of this machine for {shared} do not get to the bridge {bridge}, because \
                     table {} has a route to {} by {interface}, and weft cannot add a rule that comes \
                     first: {error:#}. Run: {tool} route prepend {shared} dev {bridge} table {}{metric}",
                    route.table, route.dst, route.table
                )));
            }
            tracing::warn!(
                %network, table = route.table, route = %route.dst, interface,
                "another program's route has taken the range; added a routing rule that comes first"
            );
        }
        Ok(None)
    }

    /// The first of these addresses for which the kernel selects another program's table, with the
    /// route and its interface.
    fn taken(
        &mut self,
        asked: &BTreeMap<IpAddr, (IpNet, AnyRoute)>,
    ) -> anyhow::Result<Option<(IpNet, AnyRoute, String)>> {
        for (address, (shared, route)) in asked {
            let (route, interface) = match self.netlink.selected(*address)? {
                // Other networks in the main table are reported as using the range.
                Some((selected, _)) if USUAL.contains(&selected.table) => continue,
                Some((selected, interface)) => (selected, interface),
                None => (*route, None),
            };
            let interface = interface.filter(|index| *index != LOOPBACK_INDEX);
            let interface = match interface {
                Some(index) => self.netlink.link_by_index(index)?,
                None => None,
            };
            if interface
                .as_ref()
                .is_some_and(|link| link.name == self.spec.name)
            {
                continue;
            }
            let name = interface.map_or_else(|| "no interface".to_owned(), |link| link.name);
            return Ok(Some((*shared, route, name)));
        }
        Ok(None)
    }

    /// Makes the main table's routes to the network come before those of another table.
    fn except(&mut self, network: IpNet, table: u32) -> anyhow::Result<()> {
        let rules = self.netlink.all_rules()?;
        let is_v4 = matches!(network, IpNet::V4(_));
        let mut of_table = rules
            .iter()
            .map(|any| any.rule)
            .filter(|rule| rule.table == table && matches!(rule.to, IpNet::V4(_)) == is_v4);
        let first = of_table
            .next()
            .context("no rule selects the table")?
            .priority;
        let mut old = rules.iter().filter(|any| any.is_exception(network));
        // The rule with number 0 selects the local table.
        let priority = first.saturating_sub(1);
        anyhow::ensure!(
            priority > 0 && old.all(|old| priority < old.rule.priority),
            "the rule that selects the table has priority {first}"
        );
        self.netlink.add_exception(network, priority)?;
        self.netlink.del_exceptions(network, Some(priority))?;
        Ok(())
    }
}

/// Deletes the exceptions for the networks of a bridge that is removed.
///
/// # Errors
/// The kernel refuses.
pub fn forget_exceptions(netlink: &mut Netlink, bridge: u32) -> Result<(), NetlinkError> {
    for address in netlink.addresses(bridge)? {
        netlink.del_exceptions(address, None)?;
    }
    Ok(())
}

/// An address near the end of a network. The first ones often belong to this machine.
pub(super) fn near_end(network: IpNet) -> IpAddr {
    let is_small = network.max_prefix_len() - network.prefix_len() < 2;
    match network {
        _ if is_small => network.network(),
        IpNet::V4(v4) => Ipv4Addr::from_bits(v4.broadcast().to_bits() - 1).into(),
        IpNet::V6(v6) => Ipv6Addr::from_bits(v6.broadcast().to_bits() - 1).into(),
    }
}
