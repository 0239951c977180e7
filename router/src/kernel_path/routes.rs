//! The kernel's direct routes to pods of other nodes, and their next hops.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::Context as _;
use control::Ranges;
use hostnet::neigh::Neighbour;
use hostnet::{Netlink, Route};
use ipnet::IpNet;
use node::kernel_path::direct::{self, Gateway, Table};
use wire::Mac;

use crate::host::{PROTOCOL, devices, marked_routes, route_copies};
use crate::rules::{IpFamily, PeerRoutes};

/// The priority of weft's routes (metric).
const PRIORITY: u32 = 1000;
/// Most neighbours that are remembered. Beyond it, they are read again.
const MOST_KNOWN: usize = 10_000;

/// A route that the kernel has refused, with its destination.
pub type Refused = (IpNet, direct::Route);

/// The routes of one router.
#[derive(Debug)]
pub struct KernelRoutes {
    netlink: Netlink,
    ranges: Ranges,
    /// The neighbours that were found last, by interface and address. The kernel forgets those that
    /// are silent.
    known: BTreeMap<(u32, IpAddr), Mac>,
}

impl KernelRoutes {
    /// Opens a netlink socket in the calling thread's network namespace. Changes nothing yet.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn open(ranges: Ranges) -> anyhow::Result<Self> {
        Ok(Self {
            netlink: Netlink::open().context("open a netlink socket")?,
            ranges,
            known: BTreeMap::new(),
        })
    }

    /// The destinations of the routes that the last run has left.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn left(&mut self) -> anyhow::Result<BTreeSet<IpNet>> {
        Ok(self.routes()?.iter().map(|route| route.dst).collect())
    }

    fn routes(&mut self) -> anyhow::Result<Vec<Route>> {
        let mut routes = self.netlink.routes_of(PROTOCOL)?;
        routes.retain(|route| self.ranges.contains(route.dst.addr()));
        Ok(routes)
    }

    /// Where the kernel sends packets for a peer's address on the underlay, and the router on the
    /// way there, if there is one. `None` without a route.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn gateway(
        &mut self,
        address: IpAddr,
    ) -> anyhow::Result<Option<(Gateway, Option<IpAddr>)>> {
        let route = self.netlink.route_to(address)?;
        Ok(route.map(|route| {
            let interface = route.oif;
            (Gateway { address, interface }, route.gateway)
        }))
    }

    /// Gives the kernel the routes of the table, and deletes all others of weft. `hosts` are the
    /// bridge's addresses, which packets of this node get, and `mtu` is the pods'. Returns the
    /// routes that it refuses.
    ///
    /// # Errors
    /// The kernel does not answer, or keeps a route.
    pub fn apply(
        &mut self,
        table: &Table,
        hosts: &[IpAddr],
        mtu: u16,
    ) -> anyhow::Result<Vec<Refused>> {
        let has = self.routes()?;
        let mut refused = Vec::new();
        for (dst, wanted) in &table.routes {
            let Some(wanted) = wanted else {
                continue;
            };
            let family = IpFamily::from(*dst);
            let route = Route {
                gateway: Some(wanted.gateway.address),
                oif: Some(wanted.gateway.interface),
                src: hosts.iter().copied().find(|host| family.has(*host)),
                // Otherwise fragments that conntrack has joined leave whole, too large for the pod.
                mtu: Some(mtu.into()),
                protocol: PROTOCOL,
                // Another program's route to the same network comes first, and is never replaced.
                priority: Some(PRIORITY),
                ..Route::to(*dst)
            };
            if !has.iter().any(|old| old.carries_out(&route))
                && let Err(error) = self.netlink.replace_route(&route)
            {
                tracing::debug!(%error, %dst, "cannot set a route to another node");
                refused.push((*dst, *wanted));
            }
        }
        for route in has {
            if !table.routes.contains_key(&route.dst) {
                self.netlink.del_route(&route)?;
            }
        }
        Ok(refused)
    }

    /// Deletes the routes to these networks that are outside of the range.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn delete(&mut self, networks: &BTreeSet<IpNet>) -> anyhow::Result<()> {
        for route in self.netlink.routes_of(PROTOCOL)? {
            if networks.contains(&route.dst) && !self.ranges.contains(route.dst.addr()) {
                self.netlink.del_route(&route)?;
            }
        }
        Ok(())
    }

    /// Deletes all routes.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn clear(&mut self) -> anyhow::Result<()> {
        self.apply(&Table::default(), &[], 0).map(drop)
    }

    /// Reads the MAC addresses of these neighbours, each an address on an interface. Returns those
    /// that have another one than before.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn read_neighbours(
        &mut self,
        wanted: &BTreeSet<(u32, IpAddr)>,
    ) -> anyhow::Result<Vec<IpAddr>> {
        let interfaces: BTreeSet<u32> = wanted.iter().map(|(interface, _)| *interface).collect();
        let mut moved = Vec::new();
        if self.known.len() > MOST_KNOWN {
            self.known.clear();
        }
        for interface in interfaces {
            for Neighbour { address, mac, .. } in self.netlink.neighbours(interface)? {
                let at = (interface, address);
                if mac == Mac::ZERO || !wanted.contains(&at) {
                    continue;
                }
                let before = self.known.insert(at, mac);
                moved.extend(before.filter(|before| *before != mac).map(|_| address));
            }
        }
        Ok(moved)
    }

    /// What the packet rules have to know of a table.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn for_rules(&mut self, table: &Table) -> anyhow::Result<PeerRoutes> {
        let mut found = PeerRoutes {
            networks: table.routes.keys().copied().collect(),
            selected: table.selected.clone(),
            ..PeerRoutes::default()
        };
        let gateways = table.routes.values().flatten().map(|route| route.gateway);
        let mut direct: BTreeSet<_> = gateways.map(|at| (at.interface, at.address)).collect();
        // Those of the last run.
        if table.routes.values().any(Option::is_none) {
            for route in self.routes()? {
                if let (Some(interface), Some(gateway)) = (route.oif, route.gateway)
                    && table.routes.get(&route.dst) == Some(&None)
                {
                    direct.insert((interface, gateway));
                }
            }
        }
        if direct.iter().any(|at| !self.known.contains_key(at)) {
            self.read_neighbours(&direct)?;
        }
        let mut names = BTreeMap::new();
        for (interface, _) in &direct {
            if !names.contains_key(interface)
                && let Some(link) = self.netlink.link_by_index(*interface)?
            {
                names.insert(*interface, link.name);
            }
        }
        let known = self.known.iter().filter(|(at, _)| direct.contains(at));
        let known = known.filter_map(|((interface, _), mac)| Some((names.get(interface)?, *mac)));
        let known = known.map(|(name, mac)| (name.clone(), mac));
        found.neighbours.extend(known);
        Ok(found)
    }
}

/// Deletes the routes to addresses of these networks, or else all of weft, and the routing tables
/// and VXLAN devices of the router with this bridge.
///
/// # Errors
/// The kernel refuses.
pub fn withdraw(netlink: &mut Netlink, bridge: &str, range: &[IpNet]) -> anyhow::Result<()> {
    for route in netlink.routes_of(PROTOCOL)? {
        if range.is_empty() || range.iter().any(|own| own.trunc().contains(&route.dst)) {
            netlink.del_route(&route)?;
        }
    }
    route_copies::delete(netlink, route_copies::pod_table(bridge))?;
    marked_routes::keep(netlink, bridge, &marked_routes::MarkedRoutes::default())?;
    devices::delete(netlink, bridge)
}
