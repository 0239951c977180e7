//! Checks whether the machine's own networks have addresses of the overlay's range.
//!
//! Pods and the node look for all addresses of the range on the bridge. Other machines with such
//! addresses become unreachable. Pure: `host` does the I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use control::first_few;
use ipnet::{IpNet, Ipv4Net};

use crate::old_networks::{IPIP_DEVICE, is_left_by_cni};

/// The machine's networks, without the overlay.
#[derive(Debug, Clone, Default)]
pub struct Network {
    /// Addresses, each with its interface.
    pub addresses: Vec<(IpAddr, String)>,
    /// Routes of the main table.
    pub routes: Vec<KnownRoute>,
    /// Addresses of other nodes from the settings or the API server.
    pub peers: Vec<IpAddr>,
    /// The API server's address for pods, which belongs to the Service range.
    pub service: Option<IpAddr>,
}

/// A route of the machine.
#[derive(Debug, Clone)]
pub struct KnownRoute {
    /// The destination.
    pub to: IpNet,
    /// Next hop.
    pub via: Option<IpAddr>,
    /// The interface.
    pub interface: String,
}

/// Ranges to suggest. 172.16.0.0/12 is the last, because Docker uses it.
const OFFERED: [(u8, u8); 19] = [
    (10, 32),
    (10, 48),
    (10, 64),
    (10, 80),
    (10, 112),
    (10, 128),
    (10, 144),
    (10, 160),
    (10, 176),
    (10, 192),
    (10, 208),
    (10, 224),
    (10, 240),
    (10, 16),
    (10, 0),
    (100, 64),
    (100, 80),
    (100, 112),
    (172, 16),
];
/// Their prefix length. Most Service ranges are not larger.
const OFFERED_LEN: u8 = 12;

/// Private ranges that few networks use.
pub(crate) fn offered_ranges() -> impl Iterator<Item = IpNet> {
    let range = |(a, b)| Ipv4Net::new_assert([a, b, 0, 0].into(), OFFERED_LEN).into();
    OFFERED.into_iter().map(range)
}

impl Network {
    /// Describes everything in the range that must stay reachable.
    pub fn conflicts(&self, range: IpNet) -> Vec<String> {
        let inside = |route: &&KnownRoute| range.contains(&route.to);
        let routes: Vec<_> = self.routes.iter().filter(inside).collect();
        let mut found: Vec<_> = routes
            .iter()
            .map(|route| format!("the route to {} by {}", route.to, route.interface))
            .collect();
        // Most addresses have a route, which is enough to report.
        let told = |address: &IpAddr| routes.iter().any(|route| route.to.contains(address));
        let new = |address: &IpAddr| range.contains(address) && !told(address);
        for route in &self.routes {
            if let Some(via) = route.via.filter(new) {
                found.push(format!("the next hop {via} of the route to {}", route.to));
            }
        }
        let own = self.addresses.iter().filter(|(address, _)| new(address));
        found.extend(
            own.map(|(address, interface)| format!("the address {address} of {interface}")),
        );
        let own = |peer: &IpAddr| self.addresses.iter().any(|(address, _)| address == peer);
        let peers = self.peers.iter().filter(|peer| new(peer) && !own(peer));
        let peers: BTreeSet<_> = peers.collect();
        if let Some(first) = peers.first() {
            found.push(match peers.len() - 1 {
                0 => format!("the node {first}"),
                1 => format!("the node {first} and 1 more node"),
                more => format!("the node {first} and {more} more nodes"),
            });
        }
        if let Some(address) = self.service.filter(|address| range.contains(address)) {
            found.push(format!("the Service range with {address}, the API server"));
        }
        found
    }

    /// Routes that contain the range. Machines there with addresses of the range are unreachable,
    /// but usually there are none.
    pub fn wider(&self, range: IpNet) -> Vec<String> {
        let wider = self.routes.iter().filter(|route| {
            route.to.prefix_len() > 0 && route.to.contains(&range) && route.to != range
        });
        wider
            .map(|route| format!("{} by {}", route.to, route.interface))
            .collect()
    }

    /// An unused range. Prefers one that is not part of a larger route.
    pub fn free(&self) -> Option<IpNet> {
        // Only one address of the Service range is known. The rest of it is close.
        let offered = offered_ranges().filter(|range| self.conflicts(*range).is_empty());
        let offered: Vec<_> = offered.collect();
        let alone = offered.iter().find(|range| self.wider(**range).is_empty());
        alone.or_else(|| offered.first()).copied()
    }

    /// The commands that free the range, if only another pod network is in the way.
    fn removal(&self, range: IpNet) -> Option<String> {
        let (mut rest, mut devices) = (self.clone(), BTreeSet::new());
        let addresses = rest.addresses.extract_if(.., |(at, interface)| {
            range.contains(&*at) && is_left_by_cni(interface)
        });
        devices.extend(addresses.map(|(_, interface)| interface));
        let routes = rest.routes.extract_if(.., |route| {
            range.contains(&route.to) && is_left_by_cni(&route.interface)
        });
        devices.extend(routes.map(|route| route.interface));
        // flannel's backend host-gw routes to the other nodes.
        let is_to_node = |via| !devices.is_empty() || self.peers.contains(&via);
        let routes = rest.routes.extract_if(.., |route| {
            range.contains(&route.to) && route.via.is_some_and(is_to_node)
        });
        let ip = if range.addr().is_ipv6() {
            "ip -6"
        } else {
            "ip"
        };
        let flush =
            routes.map(|route| format!("{ip} route flush root {range} dev {}", route.interface));
        let flush: BTreeSet<_> = flush.collect();
        let deletions = devices.iter().map(|name| match name.as_str() {
            IPIP_DEVICE => format!("ip address flush {name}"),
            name => format!("ip link delete {name}"),
        });
        let commands: Vec<_> = deletions.chain(flush).collect();
        rest.conflicts(range)
            .is_empty()
            .then(|| commands.join("; "))
    }

    /// Why one of these ranges cannot be used here, with a remedy; `None` if all can.
    pub fn refusal(&self, ranges: impl IntoIterator<Item = IpNet>) -> Option<String> {
        let ranges: Vec<_> = ranges.into_iter().collect();
        let mut all = ranges.iter().map(|range| (*range, self.conflicts(*range)));
        let (range, conflicts) = all.find(|(_, conflicts)| !conflicts.is_empty())?;
        if let Some(commands) = self.removal(range) {
            let remedy = match self.service {
                // Only in Kubernetes.
                Some(_) => "To move its pods to weft: kubectl weft migrate plan",
                None => "Give weft another --range",
            };
            return Some(format!(
                "the range {range} is in use on this machine by {}, as flannel and other pod networks \
                have them. {remedy}. Only if that network is \
                 uninstalled and has no pods, reboot the node, or run: {commands}",
                first_few(&conflicts, 2)
            ));
        }
        let free = match (range, self.free()) {
            (IpNet::V4(_), Some(free)) if ranges.len() > 1 => format!(", such as {free} for IPv4"),
            (IpNet::V4(_), Some(free)) => format!(", such as --range {free}"),
            _ => String::new(),
        };
        let cluster = match self.service.is_some_and(|address| range.contains(&address)) {
            true => {
                ". If kube-proxy has a clusterCIDR, use that one: see docs/install.md#kube-proxy"
            }
            false if self.service.is_some() => ". kube-proxy's clusterCIDR has to match it",
            false => "",
        };
        Some(format!(
            "the range {range} is in use on this machine by {}, which would become unreachable: \
            choose a free range for all nodes{free} (WEFT_RANGE in Kubernetes){cluster}",
            conflicts.join(", ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(to: &str, via: Option<&str>) -> KnownRoute {
        KnownRoute {
            to: to.parse().unwrap(),
            via: via.map(|via| via.parse().unwrap()),
            interface: "eth0".into(),
        }
    }

    fn network(routes: Vec<KnownRoute>) -> Network {
        Network {
            routes,
            ..Network::default()
        }
    }

    const RANGE: &str = "10.32.0.0/12";

    #[test]
    fn routes_of_flannel_are_to_be_removed() {
        let on = |interface: &str, to, via| KnownRoute {
            interface: interface.to_owned(),
            ..route(to, via)
        };
        let own = on("cni0", "10.244.0.0/24", None);
        for (other, advice) in [
            (
                on("flannel.1", "10.244.1.0/24", Some("10.244.1.0")),
                "cni0; ip link delete flannel.1",
            ),
            (
                on("flannel-wg", "10.244.0.0/16", None),
                "cni0; ip link delete flannel-wg",
            ),
            (
                on("eth0", "10.244.1.0/24", Some("192.0.2.2")),
                "cni0; ip route flush root 10.244.0.0/16 dev eth0",
            ),
            (
                on("tunl0", "10.244.9.0/26", Some("192.0.2.2")),
                "ip address flush tunl0",
            ),
            (on("eth1", "10.244.9.0/24", None), "choose a free range"),
        ] {
            let refusal = network(vec![own.clone(), other]).refusal("10.244.0.0/16".parse().ok());
            assert!(refusal.as_ref().unwrap().contains(advice), "{refusal:?}");
        }
    }

    #[test]
    fn networks_inside_the_range_conflict() {
        let address: IpAddr = "10.43.0.1".parse().unwrap();
        let cases = [
            (
                network(vec![route("10.40.1.0/24", None)]),
                "the route to 10.40.1.0/24 by eth0",
            ),
            (
                network(vec![route("0.0.0.0/0", Some("10.32.0.1"))]),
                "the next hop 10.32.0.1",
            ),
            (
                Network {
                    addresses: vec![(address, "lo".into())],
                    ..Network::default()
                },
                "the address 10.43.0.1 of lo",
            ),
            (
                Network {
                    peers: vec![address],
                    ..Network::default()
                },
                "the node 10.43.0.1",
            ),
            (
                Network {
                    peers: [3, 1, 2, 1].map(|n| [10, 43, 0, n].into()).to_vec(),
                    ..Network::default()
                },
                "the node 10.43.0.1 and 2 more nodes, which",
            ),
            (
                Network {
                    service: Some(address),
                    ..Network::default()
                },
                "the Service range",
            ),
        ];
        for (network, text) in cases {
            let refusal = network.refusal([RANGE.parse().unwrap()]).unwrap();
            assert!(refusal.contains(text), "{refusal}");
            assert!(refusal.contains("--range 10.48.0.0/12"), "{refusal}");
        }
    }

    /// A 10.0.0.0/8 of a cloud or VPN does not make the range unusable. Another range is suggested
    /// if possible.
    #[test]
    fn larger_route_does_not_conflict() {
        let range = RANGE.parse().unwrap();
        let mut network = network(vec![
            route("0.0.0.0/0", Some("192.168.1.1")),
            route("10.0.0.0/8", None),
        ]);
        assert_eq!(network.refusal([range]), None);
        assert_eq!(network.wider(range), ["10.0.0.0/8 by eth0"]);
        assert_eq!(network.free(), Some("100.64.0.0/12".parse().unwrap()));
        network.routes.push(route("100.64.0.0/10", None));
        network.routes.push(route("172.16.0.0/12", None));
        assert_eq!(network.free(), Some(range));
    }
}
