//! The kernel's VXLAN device. It serves an underlay of one family, and pods of both.

use std::net::{IpAddr, Ipv6Addr};

use anyhow::Context as _;
use hostnet::link::Ipv4Setting;
use hostnet::{Link, LinkKind, Netlink, VxlanOptions, sysctl};
use ipnet::IpNet;
use wire::{Mac, PeerId, Vni};

use crate::rules::{IpFamily, kernel_vxlan_port, vxlan_device_of};
use crate::settings::Settings;

/// The wanted device.
#[derive(Debug)]
pub(super) struct Device {
    pub(super) name: String,
    underlay: IpFamily,
    alias: String,
    mac: Mac,
    vni: Vni,
    port: u16,
    mtu: u16,
}

/// The MAC address of a node's VXLAN devices. Peers derive it from the ID.
pub(super) fn vxlan_mac(id: PeerId) -> Mac {
    let [.., a, b, c, d, e, f] = id.0;
    Mac::local([a, b, c, d, e, f])
}

/// Deletes the device with this name if weft created it.
pub(super) fn delete_device(netlink: &mut Netlink, name: &str) -> anyhow::Result<()> {
    // It has no alias yet if the router was killed while it made the device.
    let is_ours = |link: &Link| {
        let alias = link.alias.as_deref();
        link.kind == Some(LinkKind::Vxlan) && alias.is_none_or(|alias| alias.starts_with("weft:"))
    };
    if let Some(link) = netlink.link(name)?.filter(is_ours) {
        netlink.delete_link(link.index)?;
    }
    Ok(())
}

impl Device {
    pub(super) fn new(settings: &Settings, me: PeerId, mtu: u16, underlay: IpFamily) -> Self {
        let port = kernel_vxlan_port(settings.vxlan_port, settings.sleeve_port);
        Self {
            name: vxlan_device_of(&settings.bridge, underlay),
            underlay,
            // A device with a different alias is recreated.
            alias: format!(
                "weft:{} VNI {} port {port} MTU {mtu}",
                settings.name,
                settings.vni.get()
            ),
            mac: vxlan_mac(me),
            vni: settings.vni,
            port,
            mtu,
        }
    }

    /// Creates the device if it does not exist, and returns its index. Its addresses are the
    /// `hosts` of the bridge, because packets that leave by it may get the interface's address.
    pub(super) fn raise(&self, netlink: &mut Netlink, hosts: &[IpAddr]) -> anyhow::Result<u32> {
        let is_right =
            |link: &Link| link.mac == self.mac && link.alias.as_ref() == Some(&self.alias);
        let (index, is_up) = match netlink.link(&self.name)?.filter(is_right) {
            Some(link) => (link.index, link.up),
            None => (self.create(netlink)?, false),
        };
        if !is_up {
            let other = || format!("another program or device may use UDP port {}", self.port);
            netlink.set_up(index).with_context(other)?;
            if hosts.iter().any(IpAddr::is_ipv4) {
                // Answers may come by another next hop for a moment.
                netlink.set_ipv4(index, Ipv4Setting::RpFilter, 2)?;
                netlink.set_ipv4(index, Ipv4Setting::Forwarding, 1)?;
            }
        }
        let wanted: Vec<_> = hosts.iter().copied().map(IpNet::from).collect();
        let has = netlink.addresses(index)?;
        for old in has.iter().filter(|old| !wanted.contains(old)) {
            netlink.del_address(index, *old)?;
        }
        for address in wanted.into_iter().filter(|new| !has.contains(new)) {
            if address.addr().is_ipv6() {
                let disabled = sysctl::interface(sysctl::Family::V6, &self.name, "disable_ipv6");
                sysctl::write(&disabled, "0")?;
            }
            netlink.add_address(index, address)?;
        }
        Ok(index)
    }

    fn create(&self, netlink: &mut Netlink) -> anyhow::Result<u32> {
        delete_device(netlink, &self.name)?;
        let is_ipv6 = self.underlay == IpFamily::V6;
        let options = VxlanOptions {
            learning: false,
            // The inner packets have checksums, but IPv6 requires an outer one too.
            udp_csum: is_ipv6,
            // Selects the family.
            local: is_ipv6.then_some(Ipv6Addr::UNSPECIFIED.into()),
            ..VxlanOptions::new(self.vni, self.port)
        };
        let index = netlink.add_vxlan(&self.name, &options)?;
        netlink.set_alias(index, &self.alias)?;
        netlink.set_mac(index, self.mac)?;
        netlink.set_no_link_local(index)?;
        // Fails without IPv6 or a writable `/proc/sys`. Then weft has not changed the default.
        let accept_ra = sysctl::interface(sysctl::Family::V6, &self.name, "accept_ra");
        let _ = sysctl::write(&accept_ra, "0");
        netlink.set_mtu(index, self.mtu)?;
        Ok(index)
    }
}
