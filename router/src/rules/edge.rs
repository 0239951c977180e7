//! Rules for packets between the overlay and other networks, as chains of the `inet` table.
//!
//! Routed networks (`--masquerade-except`):
//! - Pods keep their addresses towards them, also where Docker or the host masquerades.
//! - Nodes in them are excepted, because a node accepts a pod's address only from the overlay.
//! - Packets from there for another node's pod are not tracked. Their answers do not come back this
//!   way, so conntrack would call them invalid, and kube-proxy and firewalls would drop them.
//!
//! A closed network:
//! - Nothing is routed into it or out of it, and nothing reaches the node.
//! - Pods of the main network cannot send frames to other nodes' routers under their node's address.
//! - Packets with an address outside of the range are not tracked. So they meet no NAT rule of the
//!   main network, and create no conntrack entry that its policies would trust.
//! - The others are tracked for `weft flows` and the shortcut. The first translation of a connection
//!   counts, so one that changes nothing keeps the main network's NAT away from them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hostnet::nft::{Expr, HookPoint, Meta, Rule, Table};
use hostnet::nft::{Tracked, Verdict};
use ipnet::IpNet;

use super::Side::{self, Destination, Source};
use super::{
    CLOSED_NETWORK, DST_NAT, FIRST_NAT, IpFamily, PodInterface, RTN_LOCAL, RuleSettings, accept,
    chain, drop_as, filter, flags, is, is_not, lookup, nat, octets, rule, set,
};

/// The sets of the nodes' addresses, and of those of this node's pods.
const NODES: &str = "routed_nodes";
const LOCAL_PODS: &str = "local_pods";
/// Before other programs' rules that run before conntrack, filter or translate the source.
const RAW: i32 = -301;
const FILTER: i32 = -1;
const SRCNAT: i32 = 99;

/// What may pass between the overlay and other networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edge {
    /// Everything, and these networks route the range.
    Routed(Vec<IpNet>),
    /// Nothing.
    Closed,
}

impl Default for Edge {
    fn default() -> Self {
        Self::Routed(Vec::new())
    }
}

impl Edge {
    /// The networks that route the range.
    pub fn routed(&self) -> &[IpNet] {
        match self {
            Self::Routed(networks) => networks,
            Self::Closed => &[],
        }
    }
}

impl RuleSettings {
    /// Adds the rules to the table.
    pub(super) fn with_edge<'a>(
        &self,
        mut table: Table,
        pods: impl Iterator<Item = &'a PodInterface>,
        nodes: &BTreeSet<IpAddr>,
    ) -> Table {
        match &self.edge {
            Edge::Closed => self.close(&mut table),
            Edge::Routed(networks) if networks.is_empty() => {}
            Edge::Routed(_) => {
                let local = pods.flat_map(|pod| pod.addresses.iter().copied());
                self.route(&mut table, &local.collect(), nodes);
            }
        }
        table
    }

    /// For each routed network, matches packets with that on this side, and a pod on the other.
    pub(super) fn routed(&self, side: Side) -> impl Iterator<Item = (IpFamily, Vec<Expr>)> {
        let other = match side {
            Source => Destination,
            Destination => Source,
        };
        self.edge.routed().iter().filter_map(move |&network| {
            let family = IpFamily::from(network);
            let range = self.ranges.networks().find(|own| family.has(own.addr()))?;
            let mut parts = vec![other.within(range, is), side.within(range, is_not)];
            parts.extend((network.prefix_len() > 0).then(|| side.within(network, is)));
            Some((family, parts.concat()))
        })
    }

    /// For each routed network, matches packets of pods that keep their source.
    pub(super) fn unmasqueraded(&self) -> impl Iterator<Item = (IpFamily, Vec<Expr>)> {
        self.routed(Destination).map(|(family, mut leaves)| {
            leaves.extend([family.load(Destination), lookup(&family.name(NODES), true)]);
            (family, leaves)
        })
    }

    fn route(&self, table: &mut Table, local: &BTreeSet<IpAddr>, nodes: &BTreeSet<IpAddr>) {
        for family in self.families() {
            for (name, addresses) in [(NODES, nodes), (LOCAL_PODS, local)] {
                let addresses = addresses.iter().filter(|address| family.has(**address));
                let elements = addresses.map(|address| octets(*address).into()).collect();
                let (name, key) = (family.name(name), [family.field()]);
                table.sets.push(set(&name, &key, elements));
            }
        }
        let mut transit = vec![
            rule([self.of_bridge(), vec![accept()]].concat()),
            rule([is_for_node(), vec![accept()]].concat()),
        ];
        transit.extend(self.routed(Source).map(|(family, enters)| {
            let elsewhere = lookup(&family.name(LOCAL_PODS), true);
            let untracked = vec![family.load(Destination), elsewhere, Expr::NoTrack];
            rule([enters, untracked].concat())
        }));
        // The first translation of a connection counts, and this one changes nothing. kube-proxy
        // may have to masquerade what it has redirected.
        let kept = self.unmasqueraded().map(|(family, leaves)| {
            let same = [family.load(Source), Expr::TranslateSource(family.field())];
            rule([&leaves[..], &flags(Tracked::Status, DST_NAT, is), &same].concat())
        });
        table.chains.extend([
            chain("transit", filter(HookPoint::PreRouting, RAW), transit),
            chain(
                "own_source",
                nat(HookPoint::PostRouting, SRCNAT),
                kept.collect(),
            ),
        ]);
    }

    fn close(&self, table: &mut Table) {
        let inside = |range| [Source.within(range, is), Destination.within(range, is)].concat();
        let accepted = |parts: &[Vec<Expr>]| rule([parts.concat(), vec![accept()]].concat());
        let others = accepted(&[self.not_of_bridge()]);
        let mut arriving = vec![others.clone()];
        arriving.extend(
            self.ranges
                .networks()
                .map(|range| accepted(&[inside(range)])),
        );
        arriving.push(rule([Expr::NoTrack]));
        let input = vec![
            others,
            rule([is_for_node(), drop_as(CLOSED_NETWORK)].concat()),
            rule([Expr::Verdict(Verdict::Drop)]),
        ];

        let bridge = self.bridge_name();
        let unchanged = |name, at, interface, side| {
            let rules = self.ranges.networks().map(|range| {
                let family = IpFamily::from(range);
                let translate = match side {
                    Source => Expr::TranslateSource(family.field()),
                    Destination => Expr::Translate {
                        family: family.field(),
                        port: None,
                    },
                };
                let on_bridge = vec![Expr::Meta(interface), is(&bridge)];
                rule([on_bridge, inside(range), vec![family.load(side), translate]].concat())
            });
            chain(name, nat(at, FIRST_NAT), rules.collect())
        };
        let crossing = |inner, outer| -> Rule {
            let sides = [
                Expr::Meta(inner),
                is(&bridge),
                Expr::Meta(outer),
                is_not(&bridge),
            ];
            rule([&sides[..], &drop_as(CLOSED_NETWORK)].concat())
        };
        let mut forward = vec![
            crossing(Meta::InName, Meta::OutName),
            crossing(Meta::OutName, Meta::InName),
        ];
        forward.extend(self.router_ports(&self.not_of_bridge()));
        table.counters.push(CLOSED_NETWORK.to_owned());
        table.chains.extend([
            chain("guests", filter(HookPoint::PreRouting, RAW), arriving),
            unchanged(
                "same_destination",
                HookPoint::PreRouting,
                Meta::InName,
                Destination,
            ),
            unchanged("same_source", HookPoint::PostRouting, Meta::OutName, Source),
            chain("closed_input", filter(HookPoint::Input, FILTER), input),
            chain(
                "closed_forward",
                filter(HookPoint::Forward, FILTER),
                forward,
            ),
        ]);
    }
}

/// Matches packets for an address of this machine.
fn is_for_node() -> Vec<Expr> {
    vec![Expr::DestinationType, is(&RTN_LOCAL.to_ne_bytes())]
}
