//! Selects the interfaces that carry the overlay, and determines their MTU. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use wire::vxlan;

use crate::rules::LOOPBACK_INDEX;

/// MTU of Ethernet (RFC 894), used if there is no interface.
const ASSUMED_MTU: u16 = 1500;

/// An interface that may belong to the underlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// Interface index.
    pub index: u32,
    /// Name of the interface.
    pub name: String,
    /// MTU in bytes.
    pub mtu: u32,
    /// Addresses, without link-local ones.
    pub addresses: Vec<IpNet>,
    /// Whether it leads to no other machine, like `docker0` and `kube-ipvs0`.
    pub inner: bool,
    /// Whether it is a tunnel of another network.
    pub tunnel: bool,
}

/// A route to a peer, or the default route if there are no peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The destination.
    pub to: IpAddr,
    /// Index of the outgoing interface.
    pub oif: u32,
    /// The route's own MTU, if it has one.
    pub mtu: Option<u32>,
}

impl Route {
    /// Stands for the peers that reach this machine at one of its addresses.
    pub(super) fn of_own(to: IpAddr, interfaces: &[Interface]) -> Option<Self> {
        let mut outer = interfaces
            .iter()
            .filter(|one| !one.inner && one.index != LOOPBACK_INDEX);
        let oif = outer
            .find(|one| one.addresses.iter().any(|own| own.addr() == to))?
            .index;
        Some(Self { to, oif, mtu: None })
    }

    /// The largest IP packet on it. `None` if its interface is not in the list.
    fn largest(&self, interfaces: &[Interface]) -> Option<u16> {
        let interface = interfaces.iter().find(|one| one.index == self.oif)?;
        let mtu = interface.mtu.min(self.mtu.unwrap_or(u32::MAX));
        Some(u16::try_from(mtu).unwrap_or(u16::MAX))
    }
}

/// One family on an interface that leads to peers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Uplink {
    interface: String,
    is_ipv6: bool,
    is_tunnel: bool,
}

impl Uplink {
    /// The uplinks of these routes. Those without an address show no sign of being ready.
    fn of<'a>(
        routes: impl IntoIterator<Item = &'a Route>,
        interfaces: &[Interface],
    ) -> BTreeSet<Self> {
        let used = routes
            .into_iter()
            .map(|route| (route.oif, route.to.is_ipv6()));
        let uplinks = BTreeSet::from_iter(used)
            .into_iter()
            .filter_map(|(index, is_ipv6)| {
                let found = interfaces.iter().find(|one| one.index == index)?;
                Some(Self {
                    interface: found.name.clone(),
                    is_ipv6,
                    is_tunnel: found.tunnel,
                })
            });
        uplinks
            .filter(|uplink| uplink.addresses(interfaces).next().is_some())
            .collect()
    }

    fn addresses(&self, interfaces: &[Interface]) -> impl Iterator<Item = IpAddr> {
        let named = interfaces.iter().filter(|one| one.name == self.interface);
        let addresses = named.flat_map(|one| &one.addresses).map(IpNet::addr);
        addresses.filter(|address| address.is_ipv6() == self.is_ipv6)
    }
}

/// The underlay as it was while it was complete. After a reboot, it decides the pods' MTU until DHCP
/// or a VPN has brought all uplinks back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettledUnderlay {
    uplinks: BTreeSet<Uplink>,
    narrowest: u16,
    uses_ipv6: bool,
    has_ipv6: bool,
}

impl SettledUnderlay {
    /// The names of the tunnels that lead to peers.
    pub(super) fn tunnels(&self) -> impl Iterator<Item = String> {
        self.uplinks
            .iter()
            .filter(|uplink| uplink.is_tunnel)
            .map(|uplink| uplink.interface.clone())
    }
}

/// What the host knows of the underlay besides its current state.
#[derive(Debug, Clone, Default)]
pub(super) struct History {
    pub(super) settled: SettledUnderlay,
    /// The same at the router's start. It stays, or a failover would confirm itself.
    pub(super) at_start: SettledUnderlay,
}

/// The detected underlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// Largest IP packet that links try, in bytes.
    pub mtu: u16,
    /// Largest IP packet that fits the routes to all peers, in bytes.
    pub narrowest: u16,
    /// Whether any peer is reached by IPv6.
    pub uses_ipv6: bool,
    /// Whether the node has an IPv6 address, or waits for one to return.
    pub has_ipv6: bool,
    /// Overhead of the encapsulation, in bytes.
    pub overhead: u16,
    /// This node's addresses for other nodes, best first.
    pub addresses: Vec<IpAddr>,
    /// Those on the uplinks to the peers in the settings, or else on those of the last run.
    pub preferred: Vec<IpAddr>,
    /// The uplinks to all peers. `None` while a former one is missing.
    pub uplinks: Option<BTreeSet<Uplink>>,
    /// The addresses of tunnel interfaces, with their prefixes.
    pub tunnels: Vec<IpNet>,
    /// How the underlay was selected, for the log.
    pub reason: String,
}

impl Underlay {
    /// The largest MTU for pods.
    pub fn overlay_mtu(&self) -> u16 {
        self.mtu.saturating_sub(self.overhead)
    }

    /// What the next start should expect. `None` while an uplink is missing.
    pub fn settled(&self) -> Option<SettledUnderlay> {
        Some(SettledUnderlay {
            uplinks: self.uplinks.clone()?,
            narrowest: self.narrowest,
            uses_ipv6: self.uses_ipv6,
            has_ipv6: self.has_ipv6,
        })
    }

    /// Expects IPv4 if the node lacks it so far, but knows its peers only by such addresses.
    pub(super) fn assume_ipv4_for(mut self, peers: &[IpAddr]) -> Self {
        if !peers.is_empty() && peers.iter().all(IpAddr::is_ipv4) {
            (self.uses_ipv6, self.overhead) = (false, vxlan::OVERHEAD_IPV4);
        }
        self
    }

    /// Uses the stored MTU and address family while a stored uplink is missing.
    pub(super) fn with_history(
        mut self,
        history: &History,
        interfaces: &[Interface],
        to_peers: &[Route],
        to_learned: &[Route],
    ) -> Self {
        let configured = Uplink::of(to_peers, interfaces);
        let chosen = if configured.is_empty() {
            &history.at_start.uplinks
        } else {
            &configured
        };
        self.preferred = chosen
            .iter()
            .flat_map(|uplink| uplink.addresses(interfaces))
            .collect();
        let settled = &history.settled;
        let uplinks = Uplink::of(to_peers.iter().chain(to_learned), interfaces);
        let lacks_address = |uplink: &&Uplink| uplink.addresses(interfaces).next().is_none();
        if let Some(missing) = settled.uplinks.iter().find(lacks_address) {
            (self.narrowest, self.uses_ipv6) = (settled.narrowest, settled.uses_ipv6);
            self.reason += &format!(", and the former state of {}", missing.interface);
        } else if let Some(unused) = settled.uplinks.difference(&uplinks).next() {
            // Its routes may be late, or the peers may have moved for good.
            self.narrowest = self.narrowest.min(settled.narrowest);
            self.reason += &format!(", and the former routes over {}", unused.interface);
        } else {
            self.uplinks = Some(uplinks);
        }
        if settled.has_ipv6 && !self.has_ipv6 {
            (self.has_ipv6, self.uplinks) = (true, None);
        }
        self
    }

    /// Adds the routes to peers that are not in the settings. A narrow one does not limit the links
    /// to other peers. The order of the addresses stays, or a failover would confirm itself.
    pub(super) fn with_learned(
        mut self,
        interfaces: &[Interface],
        to_peers: &[Route],
        to_learned: &[Route],
    ) -> Self {
        let largest = |route: &Route| route.largest(interfaces);
        let all = to_peers.iter().chain(to_learned).filter_map(largest);
        self.narrowest = all.min().unwrap_or(self.narrowest);
        if !to_learned.is_empty() {
            self.reason += ", and the routes to learned peers";
        }
        self.uses_ipv6 |= to_learned.iter().any(|route| route.to.is_ipv6());
        if to_peers.iter().find_map(largest).is_none() {
            self.mtu = to_learned
                .iter()
                .filter_map(largest)
                .fold(self.mtu, u16::max);
        }
        self
    }
}

/// Selects the underlay: the interfaces of the routes to the peers, or else of the default route,
/// or else all with an address. The smallest MTU counts. The addresses are those of all interfaces,
/// because the others carry the overlay if the selected ones fail.
///
/// `interfaces` are those that are up, except loopback and the overlay's own.
pub fn find(interfaces: &[Interface], to_peers: &[Route], to_world: &[Route]) -> Underlay {
    let known = |route: &&Route| {
        interfaces
            .iter()
            .any(|interface| interface.index == route.oif)
    };
    let routes = |routes: &[Route]| routes.iter().filter(known).copied().collect::<Vec<_>>();
    let (chosen, why) = match (routes(to_peers), routes(to_world)) {
        (peers, _) if !peers.is_empty() => (peers, "the routes to the peers"),
        (_, world) if !world.is_empty() => (world, "the default route"),
        _ => (Vec::new(), "all interfaces with an address"),
    };
    let is_chosen = |interface: &Interface| chosen.iter().any(|route| route.oif == interface.index);
    let candidates: Vec<&Interface> = interfaces
        .iter()
        .filter(|interface| !interface.addresses.is_empty())
        .filter(|interface| !interface.inner || is_chosen(interface))
        .collect();
    let used: Vec<&Interface> = match chosen.is_empty() {
        true => candidates.clone(),
        // Includes interfaces without an address, because the machine's address may be on loopback.
        false => interfaces.iter().filter(|one| is_chosen(one)).collect(),
    };
    let addresses = sort_addresses(&candidates, &chosen, to_world);
    let tunnels = interfaces.iter().filter(|one| one.tunnel);
    let tunnels = tunnels.flat_map(|one| one.addresses.clone()).collect();
    let smallest = used
        .iter()
        .map(|interface| interface.mtu)
        .chain(chosen.iter().filter_map(|route| route.mtu))
        .min();
    let Some(smallest) = smallest else {
        return Underlay {
            mtu: ASSUMED_MTU,
            narrowest: ASSUMED_MTU,
            uses_ipv6: false,
            has_ipv6: false,
            overhead: vxlan::OVERHEAD_IPV4,
            addresses,
            preferred: Vec::new(),
            uplinks: None,
            tunnels,
            reason: "assumed, because only loopback has an address".to_owned(),
        };
    };
    let six =
        to_peers.iter().any(|route| route.to.is_ipv6()) || !addresses.iter().any(IpAddr::is_ipv4);
    let names: Vec<_> = used
        .iter()
        .map(|interface| interface.name.as_str())
        .collect();
    // Some interfaces have an MTU above the limit of an IP packet, such as loopback with 65,536.
    let mtu = u16::try_from(smallest).unwrap_or(u16::MAX);
    Underlay {
        mtu,
        narrowest: mtu,
        uses_ipv6: six,
        has_ipv6: addresses.iter().any(IpAddr::is_ipv6),
        overhead: if six {
            vxlan::OVERHEAD_IPV6
        } else {
            vxlan::OVERHEAD_IPV4
        },
        addresses,
        preferred: Vec::new(),
        uplinks: None,
        tunnels,
        reason: format!("{why}: {}", names.join(", ")),
    }
}

/// Sorts addresses: first those of selected interfaces, then of those with a default route, then of
/// other interfaces, then of tunnels. The first address of each interface and family comes before
/// all second ones, because those may be shared between machines.
fn sort_addresses(interfaces: &[&Interface], used: &[Route], to_world: &[Route]) -> Vec<IpAddr> {
    let by = |routes: &[Route], interface: &Interface| {
        routes.iter().any(|route| route.oif == interface.index)
    };
    let mut addresses = Vec::new();
    for interface in interfaces {
        let place = (
            !by(used, interface),
            !by(to_world, interface),
            interface.tunnel,
        );
        let (mut four, mut six) = (0_u32, 0_u32);
        for address in interface.addresses.iter().map(IpNet::addr) {
            let count = if address.is_ipv4() {
                &mut four
            } else {
                &mut six
            };
            addresses.push((*count > 0, place, address));
            *count += 1;
        }
    }
    addresses.sort_by_key(|(second, place, _)| (*second, *place));
    addresses.into_iter().map(|(.., address)| address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interface(index: u32, name: &str, mtu: u32, addresses: &[&str]) -> Interface {
        let addresses = addresses.iter().map(|text| text.parse().unwrap()).collect();
        Interface {
            index,
            name: name.to_owned(),
            mtu,
            addresses,
            inner: false,
            tunnel: false,
        }
    }

    fn route(to: &str, oif: u32, mtu: Option<u32>) -> Route {
        Route {
            to: to.parse().unwrap(),
            oif,
            mtu,
        }
    }

    fn machine() -> Vec<Interface> {
        vec![
            interface(2, "eth0", 1500, &["192.0.2.1/24", "2001:db8::1/64"]),
            interface(3, "eth1", 9001, &["10.0.0.1/24"]),
            interface(4, "wg0", 1420, &[]),
        ]
    }

    #[test]
    fn routes_to_peers_take_precedence() {
        let found = find(
            &machine(),
            &[route("10.0.0.2", 3, None)],
            &[route("198.51.100.1", 2, None)],
        );
        assert_eq!((found.mtu, found.overlay_mtu()), (9001, 8951));
        assert_eq!(found.addresses[0], IpAddr::from([10, 0, 0, 1]));
        assert!(found.reason.contains("eth1"), "{}", found.reason);
    }

    /// The list begins with the selected network, and omits addresses that many machines have.
    #[test]
    fn addresses_are_sorted() {
        let tunnel = Interface {
            tunnel: true,
            ..interface(4, "wg0", 1420, &["10.9.0.1/24"])
        };
        let docker = Interface {
            inner: true,
            ..interface(5, "docker0", 1500, &["172.17.0.1/16"])
        };
        let mut all = vec![docker, tunnel];
        all.extend([
            interface(6, "eth2", 1500, &["198.18.0.1/24"]),
            interface(
                2,
                "eth0",
                1500,
                &["192.0.2.1/24", "192.0.2.100/24", "2001:db8::1/64"],
            ),
            interface(3, "eth1", 1500, &["10.0.0.1/24"]),
        ]);
        let (peer, world) = (route("10.0.0.2", 3, None), route("198.51.100.1", 2, None));
        let found = |to_peers: &[Route]| {
            let found = find(&all, to_peers, &[world]).addresses.into_iter();
            found.map(|ip| ip.to_string()).collect::<Vec<_>>().join(" ")
        };
        let rest = "198.18.0.1 10.9.0.1 192.0.2.100";
        assert_eq!(
            found(&[peer]),
            format!("10.0.0.1 192.0.2.1 2001:db8::1 {rest}")
        );
        assert_eq!(
            found(&[]),
            "192.0.2.1 2001:db8::1 198.18.0.1 10.0.0.1 10.9.0.1 192.0.2.100"
        );
        // The peers of a test cluster in containers are behind docker0.
        let found = found(&[route("172.17.0.2", 5, None)]);
        assert!(found.starts_with("172.17.0.1 192.0.2.1 "), "{found}");
    }

    #[test]
    fn smallest_mtu_of_all_routes_counts() {
        let routes = [
            route("10.0.0.2", 3, None),
            route("192.0.2.2", 2, Some(1400)),
        ];
        assert_eq!(find(&machine(), &routes, &[]).mtu, 1400);
    }

    #[test]
    fn learned_peers_count_for_pods_and_narrow_no_other_link() {
        let all = machine();
        let [card, jumbo, vpn] = [2, 3, 4].map(|oif| route("198.18.0.2", oif, None));
        let own = Route::of_own([10, 0, 0, 1].into(), &all).unwrap();
        for (set, learned, expected) in [
            (&[][..], &[vpn][..], (1420, 1500)),
            (&[], &[jumbo], (9001, 9001)),
            (&[], &[own], (9001, 9001)),
            (&[], &[jumbo, vpn], (1420, 9001)),
            (&[card], &[card, vpn], (1420, 1500)),
            (&[card], &[jumbo], (1500, 1500)),
        ] {
            let found = find(&all, set, &[card]).with_learned(&all, set, learned);
            assert_eq!((found.narrowest, found.mtu), expected, "{learned:?}");
        }
    }

    /// On hosts that speak BGP with their switches.
    #[test]
    fn interface_without_an_address_counts() {
        let machine = [
            interface(1, "lo", 65536, &["10.0.0.1/32"]),
            interface(2, "eth0", 1400, &[]),
        ];
        let found = find(&machine, &[], &[route("198.51.100.1", 2, None)]);
        assert_eq!(found.mtu, 1400);
        assert_eq!(found.addresses, [IpAddr::from([10, 0, 0, 1])]);
    }

    #[test]
    fn fallbacks_without_peers() {
        let world = [route("198.51.100.1", 3, None)];
        assert_eq!(find(&machine(), &[], &world).mtu, 9001);
        assert_eq!(find(&machine(), &[], &[]).mtu, 1500);
        let none = find(&[], &[route("10.0.0.2", 1, None)], &[]);
        assert_eq!((none.mtu, none.overlay_mtu()), (1500, 1450));
        assert!(none.reason.contains("assumed"), "{}", none.reason);
    }

    #[test]
    fn ipv6_has_more_overhead() {
        let found = find(&machine(), &[route("2001:db8::2", 2, None)], &[]);
        assert_eq!(found.overlay_mtu(), 1430);
        let six_only = [interface(2, "eth0", 1500, &["2001:db8::1/64"])];
        assert_eq!(find(&six_only, &[], &[]).overlay_mtu(), 1430);
        let huge = [interface(2, "eth0", 65536, &["192.0.2.1/24"])];
        assert_eq!(find(&huge, &[], &[]).overlay_mtu(), 65485);
    }

    #[test]
    fn a_reboot_gives_the_same_mtu_whichever_addresses_are_late() {
        let all = [
            (2, 9000, "192.0.2.1/24"),
            (2, 9000, "fd00::1/64"),
            (3, 1420, "10.8.0.1/24"),
            (3, 1420, "fd08::1/64"),
        ];
        let all = all.map(|(index, mtu, net)| (index, mtu, net.parse::<IpNet>().unwrap()));
        let detect = |ready: u8, peer: IpAddr, history: &History| {
            let ready = || {
                (0..)
                    .zip(all)
                    .filter(|(bit, _)| ready >> bit & 1_u8 == 1)
                    .map(|(_, one)| one)
            };
            let interfaces = Vec::from_iter(ready().map(|(index, mtu, net)| Interface {
                index,
                name: format!("if{index}"),
                mtu,
                addresses: vec![net],
                inner: false,
                tunnel: index == 3,
            }));
            // Without its own subnet, the peer is behind a default route.
            let usable = ready().filter(|(.., net)| net.addr().is_ipv4() == peer.is_ipv4());
            let best = usable.max_by_key(|(.., net)| net.contains(&peer));
            let routes = Vec::from_iter(best.map(|(oif, ..)| Route {
                to: peer,
                oif,
                mtu: None,
            }));
            find(&interfaces, &[], &[])
                .assume_ipv4_for(&[peer])
                .with_learned(&interfaces, &[], &routes)
                .with_history(history, &interfaces, &[], &routes)
        };
        for (.., net) in all {
            let before = detect(0b1111, net.network(), &History::default());
            let settled = before.settled().unwrap();
            let history = History {
                at_start: settled.clone(),
                settled,
            };
            for ready in 0..16 {
                let after = detect(ready, net.network(), &history);
                assert_eq!(
                    (after.narrowest, after.uses_ipv6, after.has_ipv6),
                    (before.narrowest, before.uses_ipv6, before.has_ipv6),
                    "{net}, {ready:b}"
                );
                let is_complete =
                    after.preferred == [net.addr()] && after.addresses.iter().any(IpAddr::is_ipv6);
                assert_eq!(is_complete, after.settled().is_some());
            }
        }
    }
}
