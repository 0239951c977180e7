//! Packet forwarding of this machine, which pods need to leave the overlay.
//!
//! Where nobody else has enabled it, weft writes 2 instead of 1. The kernel forwards with any value
//! but 0 (`IN_DEV_FORWARD`). So weft recognises its own settings, also after a crash, and whoever
//! writes 1 later takes them over. `rules` drops what only weft's settings would let pass between
//! other networks.
//!
//! IPv4 has a setting for each interface, and `ip_forward` stays as it is: Docker before release 28
//! closes its `FORWARD` chain only if it enables that itself. IPv6 forwards as a whole.

pub(crate) mod keep;

use std::collections::BTreeSet;
use std::net::IpAddr;

use hostnet::errors::ResultExt as _;
use hostnet::kernel::Feature;
use hostnet::link::{Link, LinkKind};
use hostnet::netlink::{Netlink, NetlinkError};
use hostnet::sysctl::{self, Family};
use ipnet::IpNet;

use super::{Host, OUTSIDE, is_reachable, leads_nowhere};
use crate::rules::{ForPods, LOOPBACK_INDEX, OuterInterfaces};

/// What weft writes to enable forwarding.
const BY_WEFT: &str = "2";
/// What weft writes instead for an IPv6 interface where it changed `accept_ra` from 1 to 2. The
/// value is gone when somebody else writes `all`.
const BY_WEFT_WITH_RA: &str = "3";
const OFF: &str = "0";

impl Host {
    /// Enables packet forwarding for the range's family where it is off, and keeps the routes of
    /// router advertisements. Returns the settings that keep pods from reaching the outside, because
    /// `/proc/sys` is read-only, as in most containers.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn forward(&mut self, range: IpNet) -> anyhow::Result<Vec<String>> {
        let links = self.links()?;
        let settings: Vec<_> = match range {
            IpNet::V4(_) => {
                let own = links.iter().filter(|link| link.name == self.spec.name);
                own.chain(others(&links)).map(of_v4).collect()
            }
            IpNet::V6(_) => vec![all_v6()],
        };
        for setting in settings.iter().filter(|setting| is(setting, OFF)) {
            let changed = match range {
                IpNet::V4(_) => Vec::new(),
                IpNet::V6(_) => match self.keep_advertised_routes() {
                    Ok(changed) => changed,
                    Err(error) => {
                        tracing::debug!(%error, "cannot keep advertised routes");
                        continue;
                    }
                },
            };
            match sysctl::write(setting, BY_WEFT) {
                Ok(_) => tracing::info!(setting, "packet forwarding enabled for pods"),
                Err(error) => tracing::debug!(%error, "cannot enable packet forwarding"),
            }
            for name in changed {
                sysctl::write(&of_v6(&name, "forwarding"), BY_WEFT_WITH_RA)?;
            }
        }
        if matches!(range, IpNet::V6(_)) {
            restore_accept_ra(&links);
        }
        Ok(off(&links, &mut self.netlink, &self.spec.name, range))
    }

    /// When IPv6 forwarding is enabled, the kernel drops routes from router advertisements,
    /// including the default route, unless `accept_ra` is 2 (ip-sysctl.rst). Returns the interfaces
    /// where this has changed it.
    fn keep_advertised_routes(&mut self) -> anyhow::Result<Vec<String>> {
        let changed = accepting_advertisements(&self.links()?);
        for name in &changed {
            sysctl::write(&of_v6(name, "accept_ra"), "2")?;
        }
        Ok(changed)
    }

    /// Disables forwarding of IPv6 if weft has enabled it for pods that have no IPv6 any more. The
    /// packet rules that limit it end too.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn end_ipv6_forwarding(&mut self) -> Result<(), NetlinkError> {
        if !is(&all_v6(), BY_WEFT) {
            return Ok(());
        }
        let links = self.links()?;
        let bridges = links
            .iter()
            .filter(|link| link.kind == Some(LinkKind::Bridge));
        for bridge in bridges.filter(|link| is_of_weft(link)) {
            let mut addresses = self.netlink.addresses(bridge.index)?.into_iter();
            if addresses.any(|net| net.addr().is_ipv6() && is_reachable(net.addr())) {
                return Ok(());
            }
        }
        put_back_ipv6(&links);
        Ok(())
    }

    /// What the packet rules have to know of the machine's interfaces. The router enables
    /// forwarding for these `networks`.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn outer_interfaces(
        &mut self,
        networks: &[IpNet],
    ) -> Result<OuterInterfaces, NetlinkError> {
        let links = self.links()?;
        let is_no_network = |link: &&Link| {
            let may_be_network = link.kind == Some(LinkKind::Bridge) && leads_nowhere(link, &links);
            link.name.starts_with("weft") && !may_be_network
        };
        let no_networks = others(&links).filter(is_no_network);
        let for_pods = networks
            .iter()
            .map(|range| (*range, for_pods(&links, *range)));
        Ok(OuterInterfaces {
            tunnels: self.tunnels()?,
            for_pods: for_pods.collect(),
            no_networks: no_networks.map(|link| link.name.clone()).collect(),
            lacks_bridge_netfilter: matches!(Feature::BridgeNetfilter.is_missing(), Ok(true)),
        })
    }
}

/// The setting that keeps this node's pods from reaching the outside, if there is one. The format
/// is that of `sysctl`.
pub fn forwarding_off(bridge: &str, range: IpNet) -> Option<String> {
    let mut netlink = Netlink::open().or_warn("cannot open a netlink socket")?;
    let off = off(
        &netlink.links().or_warn("cannot list the interfaces")?,
        &mut netlink,
        bridge,
        range,
    );
    off.first().map(|setting| dotted(setting))
}

/// The `accept_ra` of the interfaces that would lose their advertised routes with IPv6 forwarding.
pub fn advertised_settings() -> Vec<String> {
    let links = Netlink::open().and_then(|mut netlink| netlink.links());
    let names = accepting_advertisements(&links.unwrap_or_default()).into_iter();
    names.map(|name| of_v6(&name, "accept_ra")).collect()
}

/// Sets `accept_ra` to 2 again where another program has written 1, if the interface forwards
/// because of weft alone. It would ignore advertisements, and its default route would expire.
fn restore_accept_ra(links: &[Link]) {
    let mut names = accepting_advertisements(links);
    names.retain(|name| {
        let forwarding = of_v6(name, "forwarding");
        is(&forwarding, BY_WEFT) || is(&forwarding, BY_WEFT_WITH_RA)
    });
    // A write to any `forwarding` drops the advertised routes of all interfaces that still have 1.
    for (setting, value) in [("accept_ra", "2"), ("forwarding", BY_WEFT_WITH_RA)] {
        for name in &names {
            let setting = of_v6(name, setting);
            match sysctl::write(&setting, value) {
                Ok(true) => tracing::info!(setting, value, "setting restored"),
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "cannot keep advertised routes"),
            }
        }
    }
}

/// The interfaces that accept router advertisements only without forwarding.
pub(super) fn accepting_advertisements(links: &[Link]) -> Vec<String> {
    let outer = links.iter().filter(|link| !is_of_weft(link));
    let names = names_and_default(outer).filter(|name| is(&of_v6(name, "accept_ra"), "1"));
    names.map(str::to_owned).collect()
}

/// The names of these interfaces, and `default`, whose settings new interfaces inherit.
fn names_and_default<'a>(links: impl Iterator<Item = &'a Link>) -> impl Iterator<Item = &'a str> {
    links.map(|link| &link.name[..]).chain(["default"])
}

/// A setting in the format of `sysctl`, which exchanges dots and slashes.
pub fn dotted(setting: &str) -> String {
    let exchange = |letter| match letter {
        '/' => '.',
        '.' => '/',
        other => other,
    };
    setting.chars().map(exchange).collect()
}

/// The settings that keep pods from reaching the outside: that of the bridge, and that of the
/// interface with the default route. Without such a route, any interface counts.
fn off(links: &[Link], netlink: &mut Netlink, bridge: &str, range: IpNet) -> Vec<String> {
    if matches!(range, IpNet::V6(_)) {
        return Vec::from_iter(Some(all_v6()).filter(|all| is(all, OFF)));
    }
    let outside = OUTSIDE.into_iter().find(IpAddr::is_ipv4);
    let outside = outside.and_then(|address| {
        netlink
            .route_to(address)
            .or_warn("cannot look up a route")
            .flatten()
    });
    let outer = others(links).filter(|link| outside.is_none_or(|route| route.oif == link.index));
    let own = links.iter().filter(|link| link.name == bridge);
    let settings = own.chain(outer).map(of_v4);
    settings.filter(|setting| is(setting, OFF)).collect()
}

/// The interfaces between which this machine forwards nothing, or only because of weft.
fn for_pods(links: &[Link], range: IpNet) -> ForPods {
    let is_asked_for = |setting: &str| {
        let value = sysctl::read(setting);
        value.is_ok_and(|value| ![OFF, BY_WEFT, BY_WEFT_WITH_RA].contains(&&value[..]))
    };
    let family = match range {
        IpNet::V4(_) => Family::V4,
        IpNet::V6(_) if is_asked_for(&all_v6()) => return ForPods::default(),
        IpNet::V6(_) => Family::V6,
    };
    let apart = others(links)
        .filter(|link| !is_asked_for(&sysctl::interface(family, &link.name, "forwarding")));
    let apart = apart.filter(|link| range.addr().is_ipv4() || !is(&forced(link), "1"));
    let mut found = ForPods::default();
    for link in apart {
        if link.kind == Some(LinkKind::Bridge) {
            found.bridges.insert(link.name.clone());
        }
        found.interfaces.insert(link.name.clone());
    }
    found
}

/// Disables what only weft has enabled, unless this machine still has pods. Call it before the
/// packet rules are removed, because they limit the forwarding.
pub fn put_back() {
    let links = match Netlink::open().and_then(|mut netlink| netlink.links()) {
        Ok(links) => links,
        Err(error) => return tracing::warn!(%error, "cannot disable packet forwarding"),
    };
    let bridges = links.iter().filter(|link| is_of_weft(link));
    let bridges: BTreeSet<_> = bridges.map(|link| link.index).collect();
    let is_port = |link: &Link| link.master.is_some_and(|master| bridges.contains(&master));
    // The TAP of a router that is stopping may still exist.
    let mut pods = links.iter().filter(|link| link.kind != Some(LinkKind::Tun));
    if !pods.any(is_port) {
        links.iter().for_each(|link| disable(&of_v4(link)));
        put_back_ipv6(&links);
    }
}

fn disable(setting: &str) {
    if !is(setting, BY_WEFT) {
        return;
    }
    match sysctl::write(setting, OFF) {
        Ok(_) => tracing::info!(setting, "packet forwarding disabled again"),
        Err(error) => tracing::warn!(%error, "cannot disable packet forwarding"),
    }
}

fn put_back_ipv6(links: &[Link]) {
    let names = names_and_default(links.iter());
    let with_ra = names.filter(|name| is(&of_v6(name, "forwarding"), BY_WEFT_WITH_RA));
    let with_ra: Vec<_> = with_ra.map(|name| of_v6(name, "accept_ra")).collect();
    // The kernel clears these too.
    let forced: Vec<_> = links
        .iter()
        .map(forced)
        .filter(|setting| is(setting, "1"))
        .collect();
    disable(&all_v6());
    // Only now, because a machine that forwards would drop its advertised routes.
    for setting in with_ra
        .iter()
        .filter(|setting| is(setting, "2"))
        .chain(&forced)
    {
        if let Err(error) = sysctl::write(setting, "1") {
            tracing::warn!(%error, "cannot restore a setting");
        }
    }
}

/// The interfaces that lead out of the overlay. Ports of bridges do not route.
pub(super) fn others(links: &[Link]) -> impl Iterator<Item = &Link> {
    let bridges = links
        .iter()
        .filter(|link| link.kind == Some(LinkKind::Bridge));
    let bridges: BTreeSet<_> = bridges.map(|link| link.index).collect();
    links.iter().filter(move |link| {
        let is_port = link.master.is_some_and(|master| bridges.contains(&master));
        !is_port && !is_of_weft(link) && link.index != LOOPBACK_INDEX
    })
}

/// Whether it is a router's bridge or VXLAN device, or a pod's interface.
pub(super) fn is_of_weft(link: &Link) -> bool {
    let alias = link.alias.as_deref();
    alias.is_some_and(|alias| alias.starts_with("weft:"))
}

fn of_v4(link: &Link) -> String {
    sysctl::interface(Family::V4, &link.name, "forwarding")
}

fn of_v6(interface: &str, setting: &str) -> String {
    sysctl::interface(Family::V6, interface, setting)
}

/// The setting with which one interface forwards IPv6 (Linux 6.17).
fn forced(link: &Link) -> String {
    of_v6(&link.name, "force_forwarding")
}

fn all_v6() -> String {
    of_v6("all", "forwarding")
}

fn is(setting: &str, value: &str) -> bool {
    sysctl::read(setting).is_ok_and(|has| has == value)
}
