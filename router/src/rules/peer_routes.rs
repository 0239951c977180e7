//! Rules of direct routes (`kernel_path`):
//! - A packet from a pod to a selected block gets the bridge's MAC address, so the kernel routes it
//!   instead of passing it to the TAP. Neighbour discovery and other protocols that must not be
//!   routed use a TTL of 1 or 255.
//! - Packets from the range may arrive on other interfaces than the bridge only from the nodes that
//!   have routes, known by their MAC addresses. Nobody else may send them onto a route.
//! - If frames are encrypted, packets for other pods leave by the bridge only. So a route that
//!   somebody has left carries nothing in the clear.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hostnet::nft::{Base, Chain, Element, Expr, Field, Meta, Rule, Set, Tracked, Verdict, padded};
use ipnet::IpNet;
use wire::Mac;

use super::Side::{self, Destination, Source};
use super::probes;
use super::{
    DST_NAT, ICMP, ICMPV6, IpFamily, OUTSIDE_SOURCE, RuleSettings, SECOND, STALE_ROUTE,
    SwitchedPeers, accept, chain, constant, drop_as, flags, is, is_not, jump, load, lookup, octets,
    rule, set,
};

/// The set of blocks that are routed for pods, and that of this node's own blocks. Each set of
/// addresses exists for each family ([`IpFamily::name`]).
pub const SELECTED: &str = "routed";
/// See [`SELECTED`].
pub const OWN: &str = "own_blocks";
/// The sets of networks of nodes with a route. Each element counts what is sent there, or received
/// from there.
pub const ROUTED: [&str; 2] = [SENT, RECEIVED];
const SENT: &str = "to_peers";
const RECEIVED: &str = "from_peers";
/// The same networks, without counters.
pub const NETWORKS: &str = "peer_networks";
/// The neighbours that may send from there.
const NEIGHBOURS: &str = "peer_macs";
/// The chains for packets of the range that leave by another interface than the bridge, and for
/// those that arrive from known neighbours.
const TO_PEERS: &str = "to_peer";
const FROM_PEERS: &str = "from_peer";
/// `ARPHRD_ETHER`.
const ETHERNET: u16 = 1;
/// `PACKET_HOST` (linux/if_packet.h).
const FOR_THIS_MACHINE: u8 = 0;

/// The kernel paths to pods of other nodes, as far as the rules have to know them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerRoutes {
    /// The destinations of all routes.
    pub networks: BTreeSet<IpNet>,
    /// Those that pods' packets take.
    pub selected: BTreeSet<IpNet>,
    /// This node's blocks. Other nodes have no route to its other addresses, so their kernels might
    /// drop packets from there.
    pub own: BTreeSet<IpNet>,
    /// The nodes' MAC addresses, with the interface.
    pub neighbours: BTreeSet<(String, Mac)>,
    /// The peers of the kernel's VXLAN devices.
    pub switched: SwitchedPeers,
    /// The addresses of all nodes in the networks of [`Edge::Routed`](super::Edge::Routed).
    pub nodes: BTreeSet<IpAddr>,
    /// The ranges of a pod network that weft is replacing, while that is on this node.
    pub old_ranges: Vec<IpNet>,
    /// The packets that leave through another node, or under a fixed address.
    pub egress: super::egress::EgressRules,
}

/// Addresses a frame to the bridge.
fn readdress(bridge: Mac) -> Vec<Expr> {
    vec![
        constant(&bridge.0),
        Expr::WriteLink { offset: 0, len: 6 },
        constant(&[FOR_THIS_MACHINE]),
        Expr::SetMeta(Meta::PacketType),
    ]
}

/// The part of these rules that newer kernels deny to a user namespace.
pub(crate) fn rewriting() -> Rule {
    rule(readdress(Mac::BROADCAST))
}

impl RuleSettings {
    /// The rule in `bridge` that passes frames to the kernel's routes.
    pub(super) fn select_routed(&self, family: IpFamily) -> Rule {
        let ttl = match family {
            IpFamily::V4 => 8,
            IpFamily::V6 => 7,
        };
        let parts = [
            family.frames(),
            vec![load(Base::Network, ttl, 1), is_not(&[1]), is_not(&[255])],
            vec![
                family.load(Destination),
                lookup(&family.name(SELECTED), false),
            ],
            vec![family.load(Source), lookup(&family.name(OWN), false)],
            readdress(self.bridge_mac),
        ];
        rule(parts.concat())
    }

    /// The families of the pods.
    pub(super) fn families(&self) -> impl Iterator<Item = IpFamily> + use<> {
        self.ranges.networks().map(IpFamily::from)
    }

    /// The sets of the `bridge` table.
    pub(super) fn sets_for_frames(&self, routes: &PeerRoutes) -> Vec<Set> {
        let sets = self.families().flat_map(|family| {
            [
                set_of(family, SELECTED, &routes.selected),
                set_of(family, OWN, &routes.own),
                set_of(family, NETWORKS, &routes.networks),
            ]
        });
        sets.collect()
    }

    /// The sets of the `inet` table.
    pub(super) fn peer_sets(&self, routes: &PeerRoutes) -> Vec<Set> {
        let neighbours = routes.neighbours.iter().map(|(interface, mac)| {
            let mut key = [&padded(interface)[..], &mac.0].concat();
            key.resize(key.len().next_multiple_of(4), 0);
            key.into()
        });
        let key = [Field::Interface, Field::Ether];
        let mut sets = vec![set(NEIGHBOURS, &key, neighbours.collect())];
        for family in self.families() {
            sets.extend([SENT, RECEIVED, NETWORKS].map(|name| Set {
                counts: name != NETWORKS,
                ..set_of(family, name, &routes.networks)
            }));
        }
        sets
    }

    /// Drops what another node sent and would return to the underlay, because two nodes disagree about
    /// who has a block. So no packet circulates (I3). Services may redirect a connection to a third
    /// node.
    fn never_back(&self, family: IpFamily) -> Rule {
        let parts = [
            &[Expr::Meta(Meta::OutName), is_not(&self.bridge_name())][..],
            &is_in(family, Destination, NETWORKS),
            &flags(Tracked::Status, DST_NAT, is),
            &drop_as(STALE_ROUTE),
        ];
        rule(parts.concat())
    }

    /// The chains of packets that take a route. An address of a block may be on another node than
    /// the block's owner, so members may send from any.
    pub(super) fn peer_chains(&self, range: IpNet) -> [Chain; 2] {
        let family = IpFamily::from(range);
        let echo = match family {
            IpFamily::V4 => ICMP,
            IpFamily::V6 => ICMPV6,
        };
        let accepted = |side, set| [is_in(family, side, set), vec![accept()]].concat();
        let uncounted = |side| {
            let is_probe = vec![
                // The identifier of probes, which are no traffic. After the protocol, `nft` would
                // list it as a field that it cannot read back.
                load(Base::Transport, 4, 2),
                is(&probes::IDENTIFIER.to_be_bytes()),
                Expr::Meta(Meta::L4Proto),
                is(&[echo]),
            ];
            rule([is_probe, accepted(side, NETWORKS)].concat())
        };
        let mut to_peers = vec![uncounted(Destination), rule(accepted(Destination, SENT))];
        if self.seals {
            // Another plugin may have interfaces with addresses of the range. They are on the link.
            let mut by_underlay = family.packets();
            by_underlay.extend([
                Expr::NextHop(family.field()),
                Expr::Mask(octets(range.netmask())),
                is_not(&octets(range.network())),
            ]);
            to_peers.push(rule([by_underlay, drop_as(STALE_ROUTE)].concat()));
        }
        let from_peers = vec![
            self.never_back(family),
            uncounted(Source),
            rule(accepted(Source, RECEIVED)),
            rule([accept()]),
        ];
        [
            chain(&family.name(FROM_PEERS), None, from_peers),
            chain(&family.name(TO_PEERS), None, to_peers),
        ]
    }

    /// Does in one rule what [`Self::peer_chains`] do with most packets that arrive by a route.
    pub(super) fn routed_to_pod(&self, family: IpFamily) -> Rule {
        let to_bridge = vec![Expr::Meta(Meta::OutName), is(&self.bridge_name())];
        let counted = is_in(family, Source, RECEIVED);
        rule(
            [
                no_probe(),
                to_bridge,
                of_neighbour(),
                counted,
                vec![accept()],
            ]
            .concat(),
        )
    }

    /// The same for packets that leave by a route.
    pub(super) fn routed_to_peer(&self, family: IpFamily) -> Rule {
        let elsewhere = vec![
            Expr::Meta(Meta::OutName),
            is_not(&self.bridge_name()),
            is_not(&padded("lo")),
        ];
        let counted = is_in(family, Destination, SENT);
        rule([no_probe(), elsewhere, counted, vec![accept()]].concat())
    }

    /// Leads to one of [`Self::peer_chains`].
    pub(super) fn leaving_to_range(&self, range: IpNet) -> Rule {
        let elsewhere = vec![
            Expr::Meta(Meta::OutName),
            is_not(&self.bridge_name()),
            is_not(&padded("lo")),
            jump(&IpFamily::from(range).name(TO_PEERS)),
        ];
        rule([Destination.within(range, is), elsewhere].concat())
    }
}

/// Accept packets from the pods of nodes with a route, and drop those that other machines send
/// under their addresses.
pub(super) fn peer_sources(family: IpFamily) -> [Rule; 2] {
    let goto = Expr::Verdict(Verdict::Goto(family.name(FROM_PEERS)));
    let known = rule([of_neighbour(), vec![goto]].concat());
    let forged = is_in(family, Source, NETWORKS);
    [known, rule([forged, drop_as(OUTSIDE_SOURCE)].concat())]
}

/// Matches most packets, but no probe.
fn no_probe() -> Vec<Expr> {
    let identifier = probes::IDENTIFIER.to_be_bytes();
    vec![load(Base::Transport, 4, 2), is_not(&identifier)]
}

/// Matches packets from the MAC address of a node with a route.
fn of_neighbour() -> Vec<Expr> {
    vec![
        Expr::Meta(Meta::InType),
        is(&ETHERNET.to_ne_bytes()),
        Expr::Meta(Meta::InName),
        Expr::Payload {
            base: Base::Link,
            offset: 6,
            len: 6,
            to: SECOND,
        },
        lookup(NEIGHBOURS, false),
    ]
}

/// Matches packets that would take a route.
pub(super) fn onto_route(family: IpFamily) -> Vec<Expr> {
    is_in(family, Destination, NETWORKS)
}

/// In the `inet` table, matches if the family's set has this address of the packet.
pub(super) fn is_in(family: IpFamily, side: Side, set: &str) -> Vec<Expr> {
    let address = vec![family.load(side), lookup(&family.name(set), false)];
    [family.packets(), address].concat()
}

/// The set with the networks of one family.
pub(crate) fn set_of(family: IpFamily, name: &str, networks: &BTreeSet<IpNet>) -> Set {
    let own = networks.iter().filter(|network| family.has(network.addr()));
    let elements = ranges(&own.copied().collect());
    Set {
        ranges: true,
        ..set(&family.name(name), &[family.field()], elements)
    }
}

/// The networks as ranges that do not overlap.
fn ranges(networks: &BTreeSet<IpNet>) -> BTreeSet<Element> {
    let mut last: Option<IpNet> = None;
    let mut found = BTreeSet::new();
    // A network comes before those inside it.
    for network in networks {
        if last.is_some_and(|last| last.contains(network)) {
            continue;
        }
        last = Some(*network);
        let end = match network.broadcast() {
            IpAddr::V4(last) => last
                .to_bits()
                .checked_add(1)
                .map(|end| end.to_be_bytes().to_vec()),
            IpAddr::V6(last) => last
                .to_bits()
                .checked_add(1)
                .map(|end| end.to_be_bytes().to_vec()),
        };
        found.insert(Element {
            end,
            ..Element::from(octets(network.network()))
        });
    }
    found
}

/// The networks of a set. Each has a range of its own.
pub fn networks(ranges: &BTreeSet<Element>) -> BTreeSet<IpNet> {
    let nets = ranges.iter().filter_map(|range| {
        let end = range.end.as_deref()?;
        let (first, last) = match (&range.key[..], end) {
            (&[a, b, c, d], &[e, f, g, h]) => {
                let bits = |octets: [u8; 4]| u128::from(u32::from_be_bytes(octets));
                (bits([a, b, c, d]), bits([e, f, g, h]))
            }
            (first, end) => {
                let bits = |octets: &[u8]| Some(u128::from_be_bytes(octets.try_into().ok()?));
                (bits(first)?, bits(end)?)
            }
        };
        let size = last
            .checked_sub(first)
            .filter(|size| size.is_power_of_two())?;
        let host_bits = size.trailing_zeros();
        let (address, bits) = match range.key.len() {
            4 => (IpAddr::from(u32::try_from(first).ok()?.to_be_bytes()), 32),
            _ => (IpAddr::from(first.to_be_bytes()), 128),
        };
        IpNet::new(address, u8::try_from(bits - host_bits).ok()?).ok()
    });
    nets.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_do_not_overlap() {
        let nets = [
            "10.40.1.0/24",
            "10.40.0.9/32",
            "10.40.0.0/24",
            "10.40.1.7/32",
        ];
        let nets = nets.map(|net| net.parse().unwrap()).into();
        let range = |a: u8, b: u8| Element {
            end: Some(vec![10, 40, b, 0]),
            ..Element::from(vec![10, 40, a, 0])
        };
        assert_eq!(ranges(&nets), [range(0, 1), range(1, 2)].into());
        let blocks = ["10.40.0.0/24", "10.40.1.0/24"].map(|net| net.parse().unwrap());
        assert_eq!(networks(&ranges(&nets)), blocks.into());
        let all = ["0.0.0.0/0".parse().unwrap()].into();
        assert_eq!(ranges(&all).first().unwrap().end, None);
    }
}
