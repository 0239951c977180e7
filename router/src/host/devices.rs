//! Finds and removes the kernel's VXLAN devices on the bridge. `kernel_path` creates them.

use hostnet::link::PortFlag;
use hostnet::{Link, LinkKind, Netlink};

use super::route_copies::{self, vxlan_table};
use crate::rules::{IpFamily, vxlan_device_of};

/// Whether it is one of weft's devices. It has no alias yet if the router was killed while it
/// created the device. One that is up outside a bridge then belongs to another program.
pub fn is_device(link: &Link, bridge: &str) -> bool {
    let names = IpFamily::ALL.map(|underlay| vxlan_device_of(bridge, underlay));
    let alias = link.alias.as_deref();
    link.kind == Some(LinkKind::Vxlan)
        && names.contains(&link.name)
        && alias.map_or(!link.up || link.master.is_some(), |alias| {
            alias.starts_with("weft:")
        })
}

pub(crate) fn existing(netlink: &mut Netlink, bridge: &str) -> anyhow::Result<Vec<Link>> {
    let mut found = Vec::new();
    for underlay in IpFamily::ALL {
        let link = netlink.link(&vxlan_device_of(bridge, underlay))?;
        found.extend(link.filter(|link| is_device(link, bridge)));
    }
    Ok(found)
}

/// Deletes the devices of the router with this bridge, and their routes.
///
/// # Errors
/// The kernel refuses.
pub fn delete(netlink: &mut Netlink, bridge: &str) -> anyhow::Result<()> {
    route_copies::delete(netlink, vxlan_table(bridge))?;
    let mut links = existing(netlink, bridge)?.into_iter();
    Ok(links.try_for_each(|link| netlink.delete_link(link.index))?)
}

/// Lets the devices send frames for unknown addresses to all peers, because no router does.
///
/// # Errors
/// The kernel refuses.
pub fn take_over_floods(netlink: &mut Netlink, bridge: &str) -> anyhow::Result<()> {
    for link in existing(netlink, bridge)? {
        if link.master.is_some() {
            netlink.set_port_flag(link.index, PortFlag::Flood, true)?;
        }
    }
    Ok(())
}
