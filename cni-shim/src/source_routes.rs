//! Routes by source address, for pods with several networks.
//!
//! By default, Linux answers through the first interface that leads to the destination. An answer
//! from the address of another interface is lost there: the other network does not know that
//! address, and the spoof guard drops it if it is weft's. So packets from an address leave through
//! its own interface.

use hostnet::errors::ResultExt as _;
use hostnet::sysctl;
use hostnet::{NetNs, Netlink, Route, Rule};
use ipnet::IpNet;

use crate::add::{InterfaceConfig, default_routes};
use crate::error::CniError;

/// Tables of interfaces begin here. Other plugins count from 100, and the kernel's are below 256.
const TABLES: u32 = 6_784_000;
/// Before the main table, which has 32766.
const PRIORITY: u32 = 32_000;

/// Adds routes for packets from the addresses of this interface, unless it is the pod's only one.
pub(crate) fn add(
    pod: &mut Netlink,
    ns: &NetNs,
    index: u32,
    config: &InterfaceConfig,
) -> Result<(), CniError> {
    let failed = |error| CniError::kernel("cannot add routes by source address in the pod", &error);
    let routes = pod.routes(None).map_err(failed)?;
    let is_other = |route: &Route| route.oif != Some(index) && !is_link_local(route.dst);
    if !routes.iter().any(is_other) {
        return Ok(());
    }
    let table = TABLES + index;
    for address in &config.addresses {
        let on_link = Route {
            oif: Some(index),
            table,
            ..Route::to(address.trunc())
        };
        pod.add_route(&on_link).map_err(failed)?;
    }
    for route in default_routes(&config.gateways) {
        let through = Route {
            table,
            onlink: true,
            ..route.through(index)
        };
        pod.add_route(&through).map_err(failed)?;
    }
    for address in &config.addresses {
        pod.add_rule(&rule(*address, table)).map_err(failed)?;
    }
    // Only the interface that has an address should answer for it.
    ns.run(|| sysctl::write("net/ipv4/conf/all/arp_ignore", "1"))
        .ignore("the spoof guard drops the other interface's answer");
    Ok(())
}

/// Removes the rules of an interface. The kernel removes the routes together with the interface.
pub(crate) fn remove(ns: &NetNs, ifname: &str) {
    let removed = Netlink::open_in(ns).and_then(|mut pod| {
        let Some(link) = pod.link(ifname)? else {
            return Ok(());
        };
        let table = TABLES + link.index;
        for rule in pod.rules()?.iter().filter(|rule| rule.table == table) {
            pod.del_rule(rule)?;
        }
        Ok(())
    });
    // Without routes, a rule has no effect.
    drop(removed);
}

fn rule(address: IpNet, table: u32) -> Rule {
    let everything = IpNet::new_assert(address.addr(), 0).trunc();
    Rule {
        from: address.addr().into(),
        to: everything,
        table,
        priority: PRIORITY,
    }
}

const fn is_link_local(net: IpNet) -> bool {
    match net {
        IpNet::V4(_) => false,
        IpNet::V6(v6) => v6.addr().is_unicast_link_local() || v6.addr().is_multicast(),
    }
}
