//! Keeps the VXLAN devices from obeying the path MTUs that the host has cached for its peers.
//!
//! Any ICMP error lowers the cached value for ten minutes, and a device then refuses full-size
//! packets of pods (`skb_tunnel_check_pmtu`). The kernel stores the value in the route that a lookup
//! without ports finds. So a rule for the devices' UDP port selects a table with copies of the
//! routes to the peers. The host's other traffic keeps its path MTU discovery.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use hostnet::route::NextHops;
use hostnet::rule::AnyRule;
use hostnet::{Netlink, NetlinkError};

use crate::host::PROTOCOL;
use crate::rules::IpFamily;

/// Shortest time between two comparisons of all routes, for each peer.
const PACE: Duration = Duration::from_millis(5);

/// The routing table of the devices on this bridge. Its first byte is weft's protocol number.
fn table_of(bridge: &str) -> u32 {
    let mix = |hash: u32, byte: u8| hash.wrapping_mul(131).wrapping_add(byte.into());
    u32::from(PROTOCOL) << 24 | bridge.bytes().fold(0, mix) & 0x00ff_ffff
}

/// Whether the rule selects the table of any router's devices.
pub(in crate::host) fn is_of_devices(any: &AnyRule) -> bool {
    any.port.is_some() && any.rule.table >> 24 == u32::from(PROTOCOL)
}

/// The routes of one router's devices.
#[derive(Debug)]
pub struct DeviceRoutes {
    table: u32,
    port: u16,
    /// The devices' source address, if they are bound to one.
    source: Option<IpAddr>,
    /// For each peer, the table from which its route is copied.
    origins: BTreeMap<IpAddr, Option<u32>>,
    next_comparison: Instant,
    has_warned: bool,
}

impl DeviceRoutes {
    /// Changes nothing yet. `listen` is the address of the router's sockets.
    pub fn new(bridge: &str, listen: IpAddr, port: u16) -> Self {
        Self {
            table: table_of(bridge),
            port,
            source: Some(listen).filter(|listen| !listen.is_unspecified()),
            origins: BTreeMap::new(),
            next_comparison: Instant::now(),
            has_warned: false,
        }
    }

    /// Follows the host's routes to these peers. Without a copy, a device uses the original.
    pub fn keep(&mut self, netlink: &mut Netlink, peers: &BTreeSet<IpAddr>) {
        let copied = self.keep_routes(netlink, peers);
        let result = copied.and(self.keep_rules(netlink));
        if let (Err(error), false) = (&result, self.has_warned) {
            tracing::warn!(%error, "cannot protect the kernel path from cached path MTUs");
        }
        self.has_warned =
            result.is_err() || self.has_warned && self.origins.values().any(Option::is_none);
    }

    fn keep_routes(
        &mut self,
        netlink: &mut Netlink,
        peers: &BTreeSet<IpAddr>,
    ) -> Result<(), NetlinkError> {
        let mut copies = BTreeMap::new();
        if Instant::now() >= self.next_comparison {
            copies = netlink.host_routes(self.table)?;
            self.origins.clear();
            let count = u32::try_from(peers.len()).unwrap_or(u32::MAX);
            self.next_comparison = Instant::now() + PACE * count;
        }
        let mut result = Ok(());
        for peer in peers {
            if self.origins.contains_key(peer) {
                continue;
            }
            let copied = self.copy(netlink, *peer, copies.get(peer));
            let origin = copied.unwrap_or_else(|error| {
                result = Err(error);
                None
            });
            if origin.is_some() {
                copies.remove(peer);
            }
            self.origins.insert(*peer, origin);
        }
        for outdated in copies.into_keys() {
            netlink.del_host_route(outdated, self.table)?;
        }
        result
    }

    /// Returns the table of the original, if the peer has a route.
    fn copy(
        &self,
        netlink: &mut Netlink,
        peer: IpAddr,
        copy: Option<&NextHops>,
    ) -> Result<Option<u32>, NetlinkError> {
        let source = self.source.filter(|own| own.is_ipv4() == peer.is_ipv4());
        let Some((origin, hops)) = netlink.next_hops(peer, source)? else {
            return Ok(None);
        };
        if copy != Some(&hops) {
            netlink.set_host_route(peer, &hops, self.table, PROTOCOL)?;
        }
        Ok(Some(origin))
    }

    /// A rule comes just before those of the originals. No earlier, because the operator may have one
    /// for the port, and `wg-quick` numbers its rules downwards from the first one.
    fn keep_rules(&self, netlink: &mut Netlink) -> Result<(), NetlinkError> {
        let rules = netlink.all_rules()?;
        for family in IpFamily::ALL {
            let peers = self.origins.iter().filter(|(peer, _)| family.has(**peer));
            let of_family = || rules.iter().filter(|any| family.has(any.rule.to.addr()));
            let selecting = peers.filter_map(|(peer, origin)| {
                let of_origin = of_family().filter(|any| Some(any.rule.table) == *origin);
                of_origin.min_by_key(|any| !any.always_applies_to(*peer))
            });
            let first = selecting.min_by_key(|any| any.rule.priority);
            let wanted = first.map(|first| AnyRule::for_port(self.port, self.table, &first.rule));
            if let Some(missing) = wanted.filter(|wanted| !rules.contains(wanted)) {
                netlink.add_any_rule(&missing)?;
            }
            for own in of_family().filter(|any| any.rule.table == self.table) {
                if Some(*own) != wanted {
                    netlink.del_rule(&own.rule)?;
                }
            }
        }
        Ok(())
    }
}

/// Deletes the rules and routes of the devices on this bridge.
pub(super) fn delete(netlink: &mut Netlink, bridge: &str) -> Result<(), NetlinkError> {
    let table = table_of(bridge);
    // A kernel without policy routing cannot list rules.
    for any in netlink.all_rules().unwrap_or_default() {
        if any.rule.table == table {
            netlink.del_rule(&any.rule)?;
        }
    }
    let mut peers = netlink.host_routes(table)?.into_keys();
    peers.try_for_each(|peer| netlink.del_host_route(peer, table))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::tests::{in_namespace, shell};

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn copies_follow_every_kind_of_route_and_leave_nothing() {
        in_namespace("copies", || {
            shell(
                "ip link add eth0 up type veth peer name far && ip link set far up
                ip link set lo up && ip address add 192.0.2.1/24 dev eth0
                ip address add fd00::1/64 dev eth0 nodad",
            );
            let mut netlink = Netlink::open().unwrap();
            let mut routes = DeviceRoutes::new("br", [0; 16].into(), 6786);
            let table = routes.table;
            for (ip, peer, net) in [
                ("ip", "198.18.0.2", "192.0.2."),
                ("ip -6", "fd01::2", "fd00::"),
            ] {
                let peers = BTreeSet::from([peer.parse().unwrap()]);
                for (change, expected) in [
                    ("route add default dev eth0", "dev eth0"),
                    ("route add PEER via NET7 src NET1", "via NET7"),
                    ("route replace PEER via inet6 fe80::1 dev eth0", "fe80::1"),
                    (
                        "route replace PEER nexthop via NET7 nexthop via NET8",
                        "nexthop via NET8",
                    ),
                    ("link set far down", "nexthop via NET8"),
                    ("link set far up", "nexthop via NET8"),
                    ("rule add priority 100 fwmark 7 lookup main", "nexthop"),
                    ("rule delete priority 32765", "nexthop"),
                    ("route add PEER via NET9 table 52", "nexthop via NET7"),
                    ("rule add priority 5270 lookup 52", "via NET9"),
                    ("rule delete priority 5269", "via NET9"),
                    ("rule add priority 9 to PEER unreachable", ""),
                    ("rule delete priority 9", "via NET9"),
                ] {
                    let fill = |text: &str| text.replace("PEER", peer).replace("NET", net);
                    shell(&format!("{ip} {}", fill(change)));
                    routes.next_comparison = Instant::now();
                    routes.keep(&mut netlink, &peers);
                    let get = format!("{ip} route get fibmatch {peer} ipproto udp dport 6786 || :");
                    let taken = shell(&get);
                    assert!(taken.contains(&fill(expected)), "{change}: {taken}");
                    for listed in [taken, shell(&format!("{ip} rule"))] {
                        let count = listed.matches(&table.to_string()).count();
                        assert_eq!(
                            count,
                            usize::from(!expected.is_empty()),
                            "{change}: {listed}"
                        );
                    }
                }
                delete(&mut netlink, "br").unwrap();
                let left = shell(&format!("{ip} rule; {ip} route show table all"));
                assert!(!left.contains(&table.to_string()), "{left}");
            }
        });
    }
}
