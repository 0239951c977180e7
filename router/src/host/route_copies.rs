//! Gives some traffic to other nodes its own MTU. A routing rule selects a table with copies of the
//! host's routes to them, so the host's other traffic keeps its path MTU discovery.

mod pods;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use hostnet::errors::ResultExt as _;
use hostnet::route::NextHops;
use hostnet::rule::AnyRule;
use hostnet::{LinkEvents, Netlink, NetlinkError};

use crate::host::PROTOCOL;
use crate::rules::IpFamily;

/// Shortest time between two comparisons of all routes, for each peer.
const PACE: Duration = Duration::from_millis(5);
/// Longest such time, for each peer. The kernel may not report the change of a next-hop object.
const RESYNC: Duration = Duration::from_millis(60);

/// The packets that take the copies.
#[derive(Debug, Clone, Copy)]
pub enum Traffic {
    /// Those of the VXLAN devices, which must ignore cached path MTUs.
    ///
    /// Any ICMP error lowers the cached value for ten minutes, and a device then refuses full-size
    /// packets of pods (`skb_tunnel_check_pmtu`). The kernel stores the value in the route that a
    /// lookup without ports finds, so never in a copy.
    Vxlan {
        /// The devices' UDP port.
        port: u16,
        /// The address of the router's sockets.
        listen: IpAddr,
    },
    /// Those of pods, which must not leave larger than the bridge's MTU.
    ///
    /// `br_netfilter` reassembles IPv6 fragments and forgets their size. If the datagram fits the card,
    /// it leaves whole. A NodePort then cannot forward it to a pod, because routers do not
    /// fragment IPv6.
    Pods,
}

/// A routing table for this name. Its first byte is weft's protocol number.
pub(super) fn table_of(name: &str) -> u32 {
    let mix = |hash: u32, byte: u8| hash.wrapping_mul(131).wrapping_add(byte.into());
    u32::from(PROTOCOL) << 24 | name.bytes().fold(0, mix) & 0x00ff_ffff
}

/// The routing table of the devices on this bridge.
pub fn vxlan_table(bridge: &str) -> u32 {
    table_of(bridge)
}

/// The routing table of the pods on this bridge.
pub fn pod_table(bridge: &str) -> u32 {
    // No interface has a slash in its name.
    table_of(&format!("{bridge}/"))
}

/// Whether the rule selects the copies of any router.
pub(super) fn selects_copies(any: &AnyRule) -> bool {
    any.rule.table >> 24 == u32::from(PROTOCOL)
}

/// One table of copies, and its rules.
#[derive(Debug)]
pub struct RouteCopies {
    bridge: String,
    traffic: Traffic,
    table: u32,
    /// For each peer, the table from which its route is copied.
    origins: BTreeMap<IpAddr, Option<u32>>,
    /// For each peer with a copy that has one next hop, the index of its interface.
    interfaces: BTreeMap<IpAddr, u32>,
    /// When all routes were last compared, and how many.
    compared: (Instant, u32),
    /// Without this socket, the routes may always have changed.
    events: Option<LinkEvents>,
    /// Whether an interface, address, route or rule may have changed since that comparison.
    is_stale: bool,
    has_warned: bool,
}

impl RouteCopies {
    /// Changes nothing yet.
    pub fn new(bridge: &str, traffic: Traffic) -> Self {
        Self {
            bridge: bridge.to_owned(),
            traffic,
            table: match traffic {
                Traffic::Vxlan { .. } => vxlan_table(bridge),
                Traffic::Pods => pod_table(bridge),
            },
            origins: BTreeMap::new(),
            interfaces: BTreeMap::new(),
            compared: (Instant::now(), 0),
            events: match traffic {
                Traffic::Vxlan { .. } => LinkEvents::open()
                    .and_then(LinkEvents::with_routes)
                    .or_warn("cannot follow changes of routes"),
                // A router advertisement changes a card's IPv6 MTU without a notification.
                Traffic::Pods => None,
            },
            is_stale: true,
            has_warned: false,
        }
    }

    /// Follows the host's routes to these peers. Without a copy, packets take the original.
    pub fn keep(&mut self, netlink: &mut Netlink, peers: &BTreeSet<IpAddr>) {
        self.is_stale |= self
            .events
            .as_ref()
            .is_none_or(|events| events.take_of_others(netlink));
        let (at, count) = self.compared;
        let compares_all = at.elapsed() >= if self.is_stale { PACE } else { RESYNC } * count;
        if !compares_all && !self.is_stale && self.origins.keys().eq(peers) {
            return;
        }
        let copied = self.keep_routes(netlink, peers, compares_all);
        let result = copied.and(self.keep_rules(netlink));
        if let (Err(error), false) = (&result, self.has_warned) {
            tracing::warn!(%error, table = self.table, "cannot copy the routes to other nodes");
        }
        self.has_warned = result.is_err() || self.has_warned && !compares_all;
        let has_surplus = self.origins.len() > peers.len();
        self.is_stale = result.is_err() || has_surplus || self.is_stale && !compares_all;
    }

    /// For each peer that has one next hop, the index of its interface.
    pub const fn interfaces(&self) -> &BTreeMap<IpAddr, u32> {
        &self.interfaces
    }

    fn keep_routes(
        &mut self,
        netlink: &mut Netlink,
        peers: &BTreeSet<IpAddr>,
        compares_all: bool,
    ) -> Result<(), NetlinkError> {
        let mut copies = BTreeMap::new();
        if compares_all {
            copies = netlink.host_routes(self.table)?;
            self.origins.clear();
            self.interfaces.clear();
            let count = u32::try_from(peers.len()).unwrap_or(u32::MAX);
            self.compared = (Instant::now(), count);
        }
        let (mut result, mut mtus) = (Ok(()), pods::Mtus::default());
        let known = self.origins.keys().copied().collect();
        for peer in peers.difference(&known) {
            let copied = self.copy(netlink, &mut mtus, *peer, copies.get(peer));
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

    /// Returns the table of the original, if the peer gets a copy.
    fn copy(
        &mut self,
        netlink: &mut Netlink,
        mtus: &mut pods::Mtus,
        peer: IpAddr,
        copy: Option<&NextHops>,
    ) -> Result<Option<u32>, NetlinkError> {
        let wanted = match self.traffic {
            Traffic::Vxlan { listen, .. } => for_devices(netlink, listen, peer)?,
            Traffic::Pods => mtus.copy(netlink, &self.bridge, peer)?,
        };
        let Some((origin, hops)) = wanted else {
            return Ok(None);
        };
        if copy != Some(&hops) {
            netlink.set_host_route(peer, &hops, self.table, PROTOCOL)?;
        }
        self.interfaces
            .extend(hops.only_interface().map(|index| (peer, index)));
        Ok(Some(origin))
    }

    /// A rule comes just before those of the originals. No earlier, because the operator may have one
    /// for the traffic, and `wg-quick` numbers its rules downwards from the first one.
    fn keep_rules(&self, netlink: &mut Netlink) -> Result<(), NetlinkError> {
        let (iif, port) = match self.traffic {
            // Without the interface, the kernel dissects each packet that it receives.
            Traffic::Vxlan { port, .. } => ("lo", Some(port)),
            Traffic::Pods => (&*self.bridge, None),
        };
        let rules = netlink.all_rules()?;
        for family in IpFamily::ALL {
            let peers = self.origins.iter().filter(|(peer, _)| family.has(**peer));
            let of_family = || rules.iter().filter(|any| family.has(any.rule.to.addr()));
            let selecting = peers.filter_map(|(peer, origin)| {
                let of_origin = of_family().filter(|any| Some(any.rule.table) == *origin);
                of_origin.min_by_key(|any| !any.always_applies_to(*peer))
            });
            let next = match self.traffic {
                Traffic::Vxlan { .. } => selecting.min_by_key(|any| any.rule.priority),
                // An early rule for one node must not take pods past the rules for the others.
                Traffic::Pods => selecting.max_by_key(|any| any.rule.priority),
            };
            let wanted = next.map(|next| AnyRule::before(&next.rule, self.table, port));
            if let Some(missing) = wanted.filter(|wanted| !rules.contains(wanted)) {
                netlink.add_any_rule(&missing, Some(iif))?;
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

/// The table of the original route to a peer, and the copy for [`Traffic::Vxlan`].
fn for_devices(
    netlink: &mut Netlink,
    listen: IpAddr,
    peer: IpAddr,
) -> Result<Option<(u32, NextHops)>, NetlinkError> {
    let is_bound = !listen.is_unspecified() && listen.is_ipv4() == peer.is_ipv4();
    let found = netlink.next_hops(peer, is_bound.then_some(listen))?;
    Ok(found.map(|(route, hops)| (route.table, hops.with_mtu(None))))
}

/// Deletes a table of copies, and its rules.
///
/// # Errors
/// The kernel refuses.
pub fn delete(netlink: &mut Netlink, table: u32) -> Result<(), NetlinkError> {
    for any in netlink.all_rules()? {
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

    /// A comparison is allowed, but none is due by itself.
    fn only_on_events() -> (Instant, u32) {
        (Instant::now() - PACE * 200, 200)
    }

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
            let (port, listen) = (6786, [0; 16].into());
            let mut routes = RouteCopies::new("br", Traffic::Vxlan { port, listen });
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
                    routes.compared = only_on_events();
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
                delete(&mut netlink, table).unwrap();
                let left = shell(&format!("{ip} rule; {ip} route show table all"));
                assert!(!left.contains(&table.to_string()), "{left}");
            }
        });
    }

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn new_peer_needs_no_comparison_of_the_others() {
        in_namespace("new-copies", || {
            shell("ip link set lo up && ip route add 198.18.0.0/24 dev lo");
            let mut netlink = Netlink::open().unwrap();
            let (port, listen) = (6786, [0; 16].into());
            let mut routes = RouteCopies::new("br", Traffic::Vxlan { port, listen });
            let mut peers = BTreeSet::new();
            routes.keep(&mut netlink, &peers);
            for last in 1..5 {
                let compared = only_on_events();
                routes.compared = compared;
                peers.insert([198, 18, 0, last].into());
                routes.keep(&mut netlink, &peers);
                assert_eq!(routes.compared, compared);
                assert!(netlink.host_routes(routes.table).unwrap().keys().eq(&peers));
            }
        });
    }

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn pods_get_the_mtu_of_the_bridge_unless_the_route_is_narrower() {
        in_namespace("pod-copies", || {
            shell(
                "ip link add eth0 up type veth peer name far && ip link set far up
                ip link set lo up && ip address add fd00::1/64 dev eth0 nodad
                ip link add name br up mtu 1430 type bridge",
            );
            let mut netlink = Netlink::open().unwrap();
            let mut routes = RouteCopies::new("br", Traffic::Pods);
            let nodes = ["fd00::1", "fd00::2", "fd00::3"].map(|node| node.parse().unwrap());
            let mtu = |from| {
                let get = format!("ip -6 route get fd00::2 {from} | grep -o 'mtu [0-9]*' || :");
                shell(&get).trim().replace("mtu ", "")
            };
            for (change, expected) in [
                ("link set dev br up", ["1430", ""]),
                ("link set dev br mtu 1400", ["1400", ""]),
                ("link set eth0 mtu 1350", ["", ""]),
                ("link set eth0 mtu 9000", ["1400", ""]),
                (
                    "route add fd00::/64 dev eth0 mtu 2000 table 9",
                    ["1400", ""],
                ),
                ("-6 rule add priority 900 iif br lookup 9", ["2000", ""]),
                (
                    "-6 rule add priority 100 to fd00::3 lookup main",
                    ["2000", ""],
                ),
                ("-6 rule delete priority 900", ["1400", ""]),
                ("-6 rule add priority 900 iif lo lookup 9", ["", "2000"]),
                ("-6 rule delete priority 900", ["1400", ""]),
                ("route add fd00::2 dev eth0 mtu 1500", ["1400", "1500"]),
                (
                    "route replace fd00::2 dev eth0 mtu 1300 expires 99",
                    ["1300", "1300"],
                ),
            ] {
                shell(&format!("ip {change}"));
                routes.compared = only_on_events();
                routes.keep(&mut netlink, &nodes.into());
                assert_eq!(["iif br", ""].map(mtu), expected, "{change}");
            }
            shell("echo 1300 > /proc/sys/net/ipv6/conf/eth0/mtu");
            routes.compared = only_on_events();
            routes.keep(&mut netlink, &nodes.into());
            let left = shell("ip -6 rule; ip -6 route show table all");
            assert!(!left.contains(&routes.table.to_string()), "{left}");
        });
    }
}
