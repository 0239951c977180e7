//! The kernel's VXLAN devices. Each is a port of the bridge, and serves an underlay of one family.
//!
//! A device is up only while the packet rules admit a peer to it. It joins the bridge before the
//! TAP, because the rule for floods depends on that order (`rules::switch`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use anyhow::Context as _;
use hostnet::errors::ResultExt as _;
use hostnet::ethtool::{self, Feature};
use hostnet::fdb::{FdbChange, FdbEntry};
use hostnet::link::{Ipv4Setting, PortFlag};
use hostnet::{Link, Netlink, VxlanOptions, sysctl};
use wire::kernel_probe::{ADDRESS, device_mac};
use wire::{Mac, PeerId};

use super::fdb::{Indices, Plan};
use crate::host::PROTOCOL;
use crate::host::devices::is_device;
use crate::host::route_copies::{RouteCopies, Traffic};
use crate::rules::installed_tables::lacks_bridge_tables;
use crate::rules::stamp::inherit_stamp;
use crate::rules::switch::DEVICE_TTL;
use crate::rules::{IpFamily, vxlan_device_of};
use crate::settings::Settings;

/// Seconds after which a device forgets a silent address. The bridge forgets it first, so that the
/// router carries the next frame.
const AGEING: u32 = 600;
/// Most addresses in a device's table. Frames for further ones go to all peers in use.
const MAX_ENTRIES: u32 = 65_536;
/// A value of `arp_ignore` that acts like 0 (net/ipv4/arp.c). The kernel takes the maximum of it and
/// the machine's setting, whose values 1 and 2 demand an address on the device.
const IGNORE_NOTHING: u32 = 4;

/// The devices of one router.
#[derive(Debug)]
pub struct Devices {
    netlink: Netlink,
    bridge: String,
    tap: String,
    mac: Mac,
    mtu: u16,
    routes: RouteCopies,
    /// By the family of the underlay. `None`: the router does not listen on that family.
    wanted: [Option<Device>; 2],
}

#[derive(Debug, Clone)]
struct Device {
    name: String,
    /// A device with a different alias is created again.
    alias: String,
    options: VxlanOptions,
}

/// The state of the devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Kept {
    /// Those that are in order.
    pub indices: Indices,
    /// Why the others are not.
    pub faults: [Option<String>; 2],
    /// Whether the TAP was taken off the bridge, and has to join it again.
    pub has_lost_tap: bool,
}

impl Devices {
    /// Opens a netlink socket in the calling thread's network namespace. Changes nothing yet.
    /// `listen` is the address of the router's sockets, and `mtu` that of the TAP.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn open(settings: &Settings, me: PeerId, listen: IpAddr, mtu: u16) -> anyhow::Result<Self> {
        let (vni, port) = (settings.vni, settings.kernel_vxlan_port());
        let wanted = IpFamily::ALL.map(|underlay| {
            let local = Some(listen).filter(|listen| underlay.has(*listen));
            let mut options = VxlanOptions {
                // An unspecified IPv6 address selects the family.
                local,
                // The inner packets have checksums, but IPv6 requires an outer one too.
                udp_csum: underlay == IpFamily::V6,
                dont_fragment: true,
                ageing: AGEING,
                max_entries: MAX_ENTRIES,
                ..VxlanOptions::new(vni, port)
            };
            let mut ttl = String::new();
            if lacks_bridge_tables() {
                (options.ttl, ttl) = (DEVICE_TTL, format!(" TTL {DEVICE_TTL}"));
            }
            let bridge = &settings.bridge;
            (local.is_some() || listen == Ipv6Addr::UNSPECIFIED).then(|| Device {
                name: vxlan_device_of(bridge, underlay),
                alias: format!(
                    "weft:{bridge} {underlay:?} VNI {} on {listen} port {port}{ttl}",
                    vni.get()
                ),
                options,
            })
        });
        Ok(Self {
            netlink: Netlink::open().context("open a netlink socket")?,
            bridge: settings.bridge.clone(),
            tap: settings.tap.clone(),
            mac: device_mac(me),
            mtu,
            routes: RouteCopies::new(&settings.bridge, Traffic::Vxlan { port, listen }),
            wanted,
        })
    }

    /// Sets the MTU for the next repair, and lets packets of that size pass to these peers.
    pub fn keep_mtu(&mut self, mtu: u16, peers: &BTreeSet<IpAddr>) {
        self.mtu = mtu;
        self.routes.keep(&mut self.netlink, peers);
    }

    /// For each peer that the devices reach by one interface, the index of that.
    pub const fn cards(&self) -> &BTreeMap<IpAddr, u32> {
        self.routes.interfaces()
    }

    /// Creates and repairs the devices. `up` says which are needed; `None` leaves them as they are.
    pub fn keep(&mut self, up: Option<[bool; 2]>) -> Kept {
        let mut kept = Kept::default();
        for underlay in IpFamily::ALL {
            let at = underlay as usize;
            let result = match self.wanted[at].clone() {
                Some(device) => self
                    .keep_one(&device, up.map(|up| up[at]), &mut kept)
                    .map(Some),
                None => self
                    .remove(&vxlan_device_of(&self.bridge, underlay))
                    .map(|()| None),
            };
            match result {
                Ok(index) => kept.indices[at] = index,
                Err(error) => kept.faults[at] = Some(format!("no VXLAN device: {error:#}")),
            }
        }
        kept
    }

    fn remove(&mut self, name: &str) -> anyhow::Result<()> {
        let link = self.netlink.link(name)?;
        if let Some(link) = link.filter(|link| is_device(link, &self.bridge)) {
            self.netlink.delete_link(link.index)?;
        }
        Ok(())
    }

    fn keep_one(
        &mut self,
        device: &Device,
        up: Option<bool>,
        kept: &mut Kept,
    ) -> anyhow::Result<u32> {
        let bridge = self.netlink.link(&self.bridge)?;
        let bridge = bridge.context("the bridge does not exist")?.index;
        let is_right = |link: &Link| {
            link.mac == self.mac
                && link.learns
                && link.alias.as_ref() == Some(&device.alias)
                && link.master == Some(bridge)
        };
        let link = match self.netlink.link(&device.name)?.filter(is_right) {
            Some(link) => link,
            None => self.create(device, bridge, kept)?,
        };
        let (netlink, index) = (&mut self.netlink, link.index);
        if link.mtu != u32::from(self.mtu) {
            netlink.set_mtu(index, self.mtu)?;
        }
        if !link.arp {
            netlink.set_arp(index)?;
        }
        // GRO finds the transport header of a decapsulated GSO frame. Linux 7.3 drops the frame at a
        // pod's port unless GRO or `br_netfilter` has done that (`qdisc_pkt_len_segs_init`).
        ethtool::set(&device.name, Feature::Gro, true)
            .or_warn("cannot enable GRO on the VXLAN device");
        // Frames of peers never go to other peers (I3).
        if !link.isolated {
            netlink.set_port_flag(index, PortFlag::Isolated, true)?;
        }
        if link.hairpin {
            netlink.set_hairpin(index, false)?;
        }
        // The router knows better where unknown addresses are.
        let floods = PortFlag::Flood.option(true);
        if !link.changed.contains(&floods) {
            netlink.set_port_flag(index, PortFlag::Flood, false)?;
        }
        for option in link.changed.iter().filter(|option| **option != floods) {
            netlink.reset_option(index, *option)?;
        }
        if up == Some(false) && link.up {
            netlink.set_down(index)?;
        }
        if up == Some(true) && !link.up {
            let port = device.options.port;
            let other = || format!("another program or device may use UDP port {port}");
            netlink.set_up(index).with_context(other)?;
        }
        answer_probes(netlink, &link, up.unwrap_or(link.up))?;
        Ok(index)
    }

    fn create(&mut self, device: &Device, bridge: u32, kept: &mut Kept) -> anyhow::Result<Link> {
        self.remove(&device.name)?;
        let netlink = &mut self.netlink;
        let index = match netlink.add_vxlan(&device.name, &device.options) {
            // Another program may have renamed it.
            Err(error) if error.is_exists() => {
                let mut links = netlink.links()?.into_iter();
                let renamed = links.find(|link| link.alias.as_ref() == Some(&device.alias));
                netlink.delete_link(renamed.ok_or(error)?.index)?;
                netlink.add_vxlan(&device.name, &device.options)?
            }
            added => added?,
        };
        netlink.set_alias(index, &device.alias)?;
        netlink.set_mac(index, self.mac)?;
        netlink.set_mtu(index, self.mtu)?;
        netlink.set_no_link_local(index)?;
        // Fails without IPv6 or a writable `/proc/sys`.
        let accept_ra = sysctl::interface(sysctl::Family::V6, &device.name, "accept_ra");
        sysctl::write(&accept_ra, "0").ignore("then weft has not changed the default either");
        inherit_stamp(netlink, bridge, index);
        netlink.set_master(index, Some(bridge))?;
        if let Some(tap) = netlink.link(&self.tap)?.filter(|tap| tap.master.is_some()) {
            netlink.set_master(tap.index, None)?;
            kept.has_lost_tap = true;
        }
        let link = netlink.link_by_index(index)?;
        link.with_context(|| format!("{} was deleted", device.name))
    }

    /// The entries of these devices, and those of the bridge on them.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn entries(&mut self, indices: Indices) -> anyhow::Result<Vec<FdbEntry>> {
        let mut entries = Vec::new();
        for index in indices.into_iter().flatten() {
            entries.extend(self.netlink.fdb(index)?);
        }
        Ok(entries)
    }

    /// The addresses that the bridge has learned on the TAP.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn behind_tap(&mut self) -> anyhow::Result<BTreeSet<Mac>> {
        let tap = self.netlink.link(&self.tap)?.map(|tap| tap.index);
        let entries = self.entries([tap, None])?.into_iter();
        let learned = entries.filter(|entry| !entry.is_static);
        Ok(learned.map(|entry| entry.mac).collect())
    }

    /// Takes all steps.
    ///
    /// # Errors
    /// The first step that the kernel has refused.
    pub fn apply(&mut self, plan: &Plan) -> anyhow::Result<()> {
        let change = |change: &FdbChange| self.netlink.change_fdb(change).err();
        let mut errors: Vec<_> = plan.changes.iter().filter_map(change).collect();
        let flushed = plan.flushed.iter();
        errors.extend(flushed.filter_map(|index| self.netlink.flush_port(*index).err()));
        errors
            .into_iter()
            .next()
            .map_or(Ok(()), |error| Err(error.into()))
    }
}

/// Has the kernel answer ARP probes for [`ADDRESS`]. An address on the device would do that too, but
/// `hostname -I` lists it, and programs take that list for the node's addresses.
fn answer_probes(netlink: &mut Netlink, device: &Link, is_up: bool) -> anyhow::Result<()> {
    let (index, name) = (device.index, &device.name);
    let setting = sysctl::interface(sysctl::Family::V4, name, "arp_ignore");
    if !sysctl::read(&setting).is_ok_and(|value| value.parse() == Ok(IGNORE_NOTHING)) {
        netlink.set_ipv4(index, Ipv4Setting::ArpIgnore, IGNORE_NOTHING)?;
    }
    let address = IpAddr::from(ADDRESS);
    if is_up {
        netlink.add_local_route(index, address, PROTOCOL)?;
    } else {
        netlink.del_local_route(index, address, PROTOCOL)?;
    }
    Ok(())
}
