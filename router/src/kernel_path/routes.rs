//! The kernel's routes to pods of other nodes, and their next hops.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use control::Ranges;
use hostnet::neigh::Neighbour;
use hostnet::{Netlink, Route};
use ipnet::IpNet;
use wire::{Mac, NextHop, PeerId};

use super::Table;
use super::device::{Device, delete_device, vxlan_mac};
use super::paths::{self, Gateway};
use crate::rules::{IpFamily, PeerRoutes, vxlan_device_of};
use crate::settings::Settings;

/// Marks weft's routes (`rtm_protocol`). No other program in /etc/iproute2/rt_protos has it.
pub const PROTOCOL: u8 = 67;

/// The priority of weft's routes (metric).
const PRIORITY: u32 = 1000;
/// How long a VXLAN device that failed is not tried again.
const FAULT: Duration = Duration::from_secs(60);
/// Most neighbours that are remembered. Beyond it, they are read again.
const MOST_KNOWN: usize = 10_000;

/// A route that the kernel has refused, with its destination.
pub type Refused = (IpNet, paths::Route);

/// The routes of one router.
#[derive(Debug)]
pub struct KernelRoutes {
    netlink: Netlink,
    ranges: Ranges,
    /// By the family of the underlay.
    devices: [Device; 2],
    /// The neighbours that were found last, by interface and address. The kernel forgets those that
    /// are silent.
    known: BTreeMap<(u32, IpAddr), Mac>,
    /// Why there is no such device, although a route needed it, and since when.
    device_faults: [Option<(String, Instant)>; 2],
    /// What the VXLAN device was told about each network: the peer's MAC address and its address on
    /// the underlay.
    told: BTreeMap<IpNet, (u32, Mac, IpAddr)>,
    /// Addresses of nodes behind the VXLAN device in the last run.
    left_vteps: BTreeSet<IpAddr>,
}

impl KernelRoutes {
    /// Opens a netlink socket in the calling thread's network namespace. Changes nothing yet.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn open(settings: &Settings, me: PeerId, mtu: u16) -> anyhow::Result<Self> {
        Ok(Self {
            netlink: Netlink::open().context("open a netlink socket")?,
            ranges: settings.ranges,
            devices: IpFamily::ALL.map(|underlay| Device::new(settings, me, mtu, underlay)),
            known: BTreeMap::new(),
            device_faults: [None, None],
            told: BTreeMap::new(),
            left_vteps: BTreeSet::new(),
        })
    }

    /// The routes that the last run has left. `vteps` are the addresses behind its VXLAN device.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn left(&mut self, vteps: BTreeSet<IpAddr>) -> anyhow::Result<BTreeMap<IpNet, NextHop>> {
        self.left_vteps = vteps;
        let devices = self.indices()?;
        let routes = self.routes()?.into_iter();
        let routes = routes.map(|route| {
            let hop = match route.oif.is_some() && devices.contains(&route.oif) {
                true => NextHop::Vxlan,
                false => NextHop::Direct,
            };
            (route.dst, hop)
        });
        Ok(routes.collect())
    }

    /// The indices of the VXLAN devices that exist.
    fn indices(&mut self) -> anyhow::Result<[Option<u32>; 2]> {
        let devices = self.devices.each_ref();
        let [four, six] = devices.map(|device| self.netlink.link(&device.name));
        Ok([four?, six?].map(|link| Some(link?.index)))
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
    /// bridge's addresses, which packets of this node get. Returns the routes
    /// that it refuses.
    ///
    /// # Errors
    /// The kernel does not answer, or keeps a route.
    pub fn apply(&mut self, table: &Table, hosts: &[IpAddr]) -> anyhow::Result<Vec<Refused>> {
        let has = self.routes()?;
        let indices = self.indices()?;
        let is_used = IpFamily::ALL.map(|underlay| {
            let index = indices[underlay as usize];
            let is_kept = |route: &Route| table.routes.get(&route.dst) == Some(&None);
            let mut wanted = table.routes.values().flatten();
            wanted.any(|to| to.hop == NextHop::Vxlan && underlay.has(to.gateway.address))
                || (index.is_some() && has.iter().any(|old| old.oif == index && is_kept(old)))
        });
        let devices = IpFamily::ALL.map(|underlay| match is_used[underlay as usize] {
            true => self.raise_device(underlay, hosts),
            false => None,
        });
        let mut refused = Vec::new();
        for (dst, wanted) in &table.routes {
            let Some(wanted) = wanted else {
                continue;
            };
            let own = own(*dst, hosts);
            let device = devices[IpFamily::of(wanted.gateway.address) as usize];
            let set = match (wanted.hop, device) {
                (NextHop::Vxlan, Some(device)) => self.set_by_vxlan(own, wanted, device, &has),
                (NextHop::Vxlan, None) => Err(anyhow::anyhow!("there is no VXLAN device")),
                (NextHop::Direct, _) => self.set(
                    Route {
                        gateway: Some(wanted.gateway.address),
                        oif: Some(wanted.gateway.interface),
                        ..own
                    },
                    &has,
                ),
            };
            if let Err(error) = set {
                let error = format!("{error:#}");
                tracing::debug!(error, %dst, "cannot set a route to another node");
                refused.push((*dst, *wanted));
            }
        }
        let surplus = has
            .iter()
            .filter(|route| !table.routes.contains_key(&route.dst));
        for route in surplus {
            self.delete_one(route)?;
        }
        for (device, _) in self.devices.iter().zip(is_used).filter(|(_, used)| !used) {
            delete_device(&mut self.netlink, &device.name)?;
        }
        Ok(refused)
    }

    fn raise_device(&mut self, underlay: IpFamily, hosts: &[IpAddr]) -> Option<u32> {
        let raised = self.devices[underlay as usize].raise(&mut self.netlink, hosts);
        self.device_faults[underlay as usize] = raised.as_ref().err().map(|error| {
            let fault = format!("the kernel has no VXLAN device: {error:#}");
            (fault, Instant::now())
        });
        raised.ok()
    }

    fn delete_one(&mut self, route: &Route) -> anyhow::Result<()> {
        self.netlink.del_route(route)?;
        let Some((device, mac, _)) = self.told.remove(&route.dst) else {
            return Ok(());
        };
        let others = self.told.iter();
        let others = others.filter(|(_, (of, other, _))| (*of, *other) == (device, mac));
        let gateways: Vec<_> = others.map(|(dst, _)| inner_gateway(*dst, mac)).collect();
        let gateway = inner_gateway(route.dst, mac);
        if !gateways.contains(&gateway) {
            self.netlink.del_neighbour(device, gateway)?;
        }
        if gateways.is_empty() {
            self.netlink.del_vxlan_destination(device, mac)?;
        }
        Ok(())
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

    /// Deletes all routes, and the VXLAN devices.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn clear(&mut self) -> anyhow::Result<()> {
        for route in self.routes()? {
            self.netlink.del_route(&route)?;
        }
        let mut devices = self.devices.iter();
        devices.try_for_each(|device| delete_device(&mut self.netlink, &device.name))
    }

    fn set(&mut self, wanted: Route, has: &[Route]) -> anyhow::Result<()> {
        if !has.iter().any(|route| route.carries_out(&wanted)) {
            self.netlink.replace_route(&wanted)?;
        }
        Ok(())
    }

    /// The next hop is a neighbour of the device that nobody has to be asked for.
    fn set_by_vxlan(
        &mut self,
        own: Route,
        wanted: &paths::Route,
        device: u32,
        has: &[Route],
    ) -> anyhow::Result<()> {
        let (dst, mac) = (own.dst, vxlan_mac(wanted.peer));
        let (inner, told) = (
            inner_gateway(dst, mac),
            (device, mac, wanted.gateway.address),
        );
        let route = Route {
            gateway: Some(inner),
            oif: Some(device),
            onlink: inner.is_ipv4(),
            ..own
        };
        // Whatever has removed the route may have removed the neighbour too.
        if self.told.get(&dst) != Some(&told) || !has.iter().any(|old| old.carries_out(&route)) {
            self.netlink
                .add_vxlan_destination(device, mac, wanted.gateway.address)?;
            self.netlink.add_neighbour(device, inner, mac)?;
            self.told.insert(dst, told);
        }
        self.set(route, has)
    }

    /// Why there is no VXLAN device for this underlay, although a route needed it.
    pub fn device_fault(&self, underlay: IpFamily) -> Option<&str> {
        let fault = self.device_faults[underlay as usize].as_ref();
        let fault = fault.filter(|(_, since)| since.elapsed() < FAULT);
        fault.map(|(fault, _)| fault.as_str())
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
        let mut direct = BTreeSet::new();
        for route in table.routes.values().flatten() {
            match route.hop {
                NextHop::Direct => {
                    direct.insert((route.gateway.interface, route.gateway.address));
                }
                NextHop::Vxlan => {
                    found.vteps.insert(route.gateway.address);
                    let mac = vxlan_mac(route.peer);
                    let device = &self.devices[IpFamily::of(route.gateway.address) as usize];
                    found.neighbours.insert((device.name.clone(), mac));
                }
            }
        }
        // Those of the last run.
        found.vteps.extend(&self.left_vteps);
        if table.routes.values().any(Option::is_none) {
            for route in self.routes()? {
                if let (Some(interface), Some(gateway)) = (route.oif, route.gateway)
                    && table.routes.get(&route.dst) == Some(&None)
                {
                    direct.insert((interface, gateway));
                }
            }
        } else {
            self.left_vteps.clear();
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

/// Deletes the routes to addresses of these networks, or else all of weft, and the VXLAN devices of
/// the router with this bridge.
///
/// # Errors
/// The kernel refuses.
pub fn withdraw(netlink: &mut Netlink, bridge: &str, range: &[IpNet]) -> anyhow::Result<()> {
    for route in netlink.routes_of(PROTOCOL)? {
        if range.is_empty() || range.iter().any(|own| own.trunc().contains(&route.dst)) {
            netlink.del_route(&route)?;
        }
    }
    let mut underlays = IpFamily::ALL.into_iter();
    underlays.try_for_each(|underlay| delete_device(netlink, &vxlan_device_of(bridge, underlay)))
}

/// The next hop on the VXLAN device. IPv6 refuses one for which another interface has a route.
fn inner_gateway(dst: IpNet, peer: Mac) -> IpAddr {
    match dst {
        IpNet::V4(_) => dst.network(),
        IpNet::V6(_) => peer.ipv6_link_local().into(),
    }
}

fn own(dst: IpNet, hosts: &[IpAddr]) -> Route {
    let family = IpFamily::from(dst);
    Route {
        src: hosts.iter().copied().find(|host| family.has(*host)),
        protocol: PROTOCOL,
        // Another program's route to the same network comes first, and is never replaced.
        priority: Some(PRIORITY),
        ..Route::to(dst)
    }
}
