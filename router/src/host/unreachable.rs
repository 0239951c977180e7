//! The routes that keep packets for the overlay from the default route while the bridge is missing,
//! as during a boot. They would leave in plain there.

use hostnet::nft::hash;
use hostnet::{Netlink, NetlinkError, Route};
use ipnet::IpNet;

use super::routes::PROTOCOL;

/// The lowest priorities, one for each bridge. So all other routes come first.
const PRIORITIES: u32 = 0xff00_0000;

fn priority(bridge: &str) -> u32 {
    PRIORITIES | hash(bridge.as_bytes()) >> 9
}

/// Whether a route that drops packets is one of these.
pub(super) fn is_own(route: &Route) -> bool {
    route.protocol == PROTOCOL && route.priority >= Some(PRIORITIES)
}

fn all(netlink: &mut Netlink) -> Result<Vec<Route>, NetlinkError> {
    let mut all = netlink.dropping_routes(IpNet::V4(Default::default()))?;
    all.extend(netlink.dropping_routes(IpNet::V6(Default::default()))?);
    all.retain(is_own);
    Ok(all)
}

/// Leaves a bridge with the routes for just these networks.
///
/// # Errors
/// The kernel refuses.
pub fn set(bridge: &str, networks: &[IpNet]) -> Result<(), NetlinkError> {
    let (mut netlink, priority) = (Netlink::open()?, Some(priority(bridge)));
    for route in all(&mut netlink)? {
        if route.priority == priority && !networks.contains(&route.dst) {
            netlink.del_dropping_route(&route)?;
        }
    }
    networks.iter().try_for_each(|network| {
        netlink.set_unreachable(&Route {
            protocol: PROTOCOL,
            priority,
            ..Route::to(*network)
        })
    })
}

/// The same if the bridge has any, which may be for another range.
///
/// # Errors
/// The kernel refuses.
pub fn follow(bridge: &str, networks: &[IpNet]) -> Result<(), NetlinkError> {
    let all = all(&mut Netlink::open()?)?;
    match all
        .iter()
        .any(|route| route.priority == Some(priority(bridge)))
    {
        true => set(bridge, networks),
        false => Ok(()),
    }
}

/// Deletes those of all bridges.
///
/// # Errors
/// The kernel refuses.
pub fn remove_all() -> Result<(), NetlinkError> {
    let mut netlink = Netlink::open()?;
    let all = all(&mut netlink)?;
    all.iter()
        .try_for_each(|one| netlink.del_dropping_route(one))
}
