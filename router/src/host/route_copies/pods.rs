//! Decides which IPv6 routes to other nodes get a copy with the pods' MTU.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hostnet::route::NextHops;
use hostnet::sysctl::{self, Family};
use hostnet::{Netlink, NetlinkError, Route};

/// The interfaces' MTUs, each read once.
#[derive(Debug, Default)]
pub(super) struct Mtus {
    bridge: Option<u32>,
    /// By index.
    cards: BTreeMap<u32, u32>,
}

impl Mtus {
    /// Returns the table of the route to a node, and its copy. A route that is no wider than the
    /// bridge needs none. Another table than the main one may be meant for the host alone.
    pub(super) fn copy(
        &mut self,
        netlink: &mut Netlink,
        bridge: &str,
        node: IpAddr,
    ) -> Result<Option<(u32, NextHops)>, NetlinkError> {
        if self.bridge.is_none() {
            self.bridge = netlink.link(bridge)?.map(|bridge| bridge.mtu);
        }
        let (Some(wanted), Some((route, hops))) = (self.bridge, netlink.next_hops(node, None)?)
        else {
            return Ok(None);
        };
        let mtu = match (route.mtu, route.oif) {
            (Some(mtu), _) => mtu,
            (None, Some(card)) => self.of_card(netlink, card)?,
            // It has several next hops.
            (None, None) => match netlink.route_to(node)? {
                Some(chosen) => self.of_card(netlink, chosen.oif)?,
                None => return Ok(None),
            },
        };
        let is_needed = route.table == Route::MAIN && mtu > wanted;
        Ok(is_needed.then(|| (route.table, hops.with_mtu(Some(wanted)))))
    }

    /// Returns 0 for a card that is gone.
    fn of_card(&mut self, netlink: &mut Netlink, index: u32) -> Result<u32, NetlinkError> {
        if let Some(mtu) = self.cards.get(&index) {
            return Ok(*mtu);
        }
        let mtu = netlink.link_by_index(index)?.map_or(0, |card| {
            // A router advertisement lowers only this value.
            let text = sysctl::read(&sysctl::interface(Family::V6, &card.name, "mtu")).ok();
            text.and_then(|text| text.trim().parse().ok())
                .unwrap_or(card.mtu)
        });
        self.cards.insert(index, mtu);
        Ok(mtu)
    }
}
