//! Sends pods' packets through egress gateways, and over the overlay to nodes (`egress`).
//!
//! - After the NAT of Services, a packet that leaves the range gets the mark of its [`Exit`].
//!   A pod's answers get none, so they return the way that their request came.
//! - Answers to such a packet get its mark too. firewalld looks up the route back with it, and would
//!   otherwise drop an outside source on the bridge.
//! - The mark selects a routing table (`host::marked_routes`), or the source NAT.
//! - The guard drops a marked packet that would leave in any other way. So a missing route or an
//!   outdated conntrack entry stops traffic, and reveals no other address.
//! - Other programs may overwrite the mark. So the guard and the source NAT each set it again first.
//!   They also see what never passed the first hook: packets of IPVS, and of a container's other
//!   networks.
//!
//! The chains are in the table that masquerades. So the kernel never has one without the other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use hostnet::nft::{Base, Expr, HookPoint, Meta, Register, Rule, Table, Tracked, Verdict};
use ipnet::IpNet;

use super::Side::{Destination, Source};
use super::peer_routes::{is_in, set_of};
use super::sources::{kept, pair};
use super::stamp;
use super::{
    DST_NAT, FIRST_NAT, ICMP, ICMPV6, IpFamily, NO_GATEWAY, PeerRoutes, PodInterface, RTN_LOCAL,
    RuleSettings, accept, address_set, chain, constant, drop_as, filter, flags, is, is_not,
    is_reply, jump, load, nat, octets, rule,
};

/// The mark of a gateway's answers to pods. They take the bridge, because a direct route would
/// return them to the interface that they came from.
pub const TO_PODS: u8 = 1;
/// The mark of packets that take the overlay to a node's own address.
pub const TO_NODES: u8 = 2;
const CLOSED: u8 = 3;
/// The lowest mark of a gateway or an egress address.
pub const FIRST_EXIT: u8 = 4;

/// While packets have the addresses of their real ends.
const AFTER_DSTNAT: i32 = -90;
const BEFORE_SRCNAT: i32 = 99;
/// `IPS_CONFIRMED` and `IPS_SRC_NAT`.
const CONFIRMED: u32 = 1 << 3;
const SRC_NAT: u32 = 1 << 4;
/// The chain that sets the marks.
const EXITS: &str = "egress_exits";
const RETURN: Expr = Expr::Verdict(Verdict::Return);
/// The sets of [`EgressRules::nodes`] and [`EgressRules::over_overlay`].
const NODES: &str = "egress_nodes";
const OVER_OVERLAY: &str = "overlay_nodes";

/// The packets that do not leave under their node's address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EgressRules {
    /// The bits of the packet mark.
    pub marks: u32,
    /// Whether other sources in the range than this node's pods and the steered ones cannot leave.
    /// They may be new pods whose Namespace is not known yet.
    pub is_strict: bool,
    /// The addresses of all nodes. Packets to them take no gateway.
    pub nodes: Arc<BTreeSet<IpAddr>>,
    /// The addresses of nodes that pods reach over the overlay.
    pub over_overlay: Arc<BTreeSet<IpAddr>>,
    /// The pods with a gateway.
    pub steered: Vec<Steered>,
}

/// Pods whose packets have one exit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Steered {
    /// The family of their addresses.
    pub family: IpFamily,
    /// Their addresses.
    pub pods: Arc<BTreeSet<IpAddr>>,
    /// The destinations that this applies to. Empty for all.
    pub destinations: BTreeSet<IpNet>,
    /// Where the packets go.
    pub exit: Exit,
}

/// Where packets leave the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// Nowhere.
    Closed,
    /// At the node to which this mark routes.
    Gateway(u8),
    /// At this node, with this mark and under this address.
    Here(u8, IpAddr),
}

/// The value of a mark in these bits.
pub const fn mark_value(marks: u32, mark: u8) -> u32 {
    (mark as u32) << (marks.trailing_zeros() % u32::BITS)
}

/// This node's egress addresses by their marks.
pub fn own_addresses(steered: &[Steered]) -> BTreeMap<u8, IpAddr> {
    let own = steered.iter().filter_map(|one| match one.exit {
        Exit::Here(mark, address) => Some((mark, address)),
        Exit::Closed | Exit::Gateway(_) => None,
    });
    own.collect()
}

impl EgressRules {
    /// Whether no rule is needed.
    pub fn is_empty(&self) -> bool {
        !self.is_strict && self.over_overlay.is_empty() && self.steered.is_empty()
    }

    /// Whether at most pods and nodes have come and gone since the earlier rules.
    pub(super) fn has_exits_of(&self, earlier: &Self) -> bool {
        let is_same = |(new, old): (&Steered, &Steered)| {
            // Otherwise the annotation may have moved to another Namespace.
            let has_old_pods = new.pods == old.pods || !new.pods.is_disjoint(&old.pods);
            has_old_pods && (new.exit, &new.destinations) == (old.exit, &old.destinations)
        };
        self.steered.len() == earlier.steered.len()
            && self.steered.iter().zip(&earlier.steered).all(is_same)
            && earlier.over_overlay.is_subset(&self.over_overlay)
    }

    /// Whether a connection to a server outside of the range needs another source than it has.
    pub(super) fn is_misrouted(
        &self,
        earlier: &Self,
        (client, server): (IpAddr, IpAddr),
        source: IpAddr,
    ) -> bool {
        let took_overlay = |rules: &Self| match rules.exit(client, server) {
            Some(exit) => !matches!(exit, Exit::Here(..)),
            None => rules.over_overlay.contains(&server),
        };
        match self.exit(client, server) {
            Some(Exit::Here(_, address)) => source != address,
            Some(Exit::Gateway(_)) => source != client,
            // The gateway may return.
            Some(Exit::Closed) => false,
            None => source == client && took_overlay(earlier) && !took_overlay(self),
        }
    }

    fn exit(&self, client: IpAddr, server: IpAddr) -> Option<Exit> {
        let applies = |one: &&Steered| {
            let mut to = one.destinations.iter();
            one.pods.contains(&client)
                && (one.destinations.is_empty() || to.any(|net| net.contains(&server)))
        };
        let steered = self.steered.iter().find(applies)?;
        (!self.nodes.contains(&server)).then_some(steered.exit)
    }

    /// Closes the ways out that pods with a gateway have through Docker's other networks.
    fn other_networks<'a>(&self, pods: impl Iterator<Item = &'a PodInterface>) -> Vec<Rule> {
        let mut rules = Vec::new();
        for pod in pods.filter(|pod| !pod.other_addresses.is_empty()) {
            let is_own = |one: &Steered| pod.addresses.iter().any(|own| one.pods.contains(own));
            let steered = self.steered.iter().enumerate();
            for (number, one) in steered.filter(|(_, one)| is_own(one)) {
                for other in &pod.other_addresses {
                    let mut condition = vec![
                        Source.within(other.addr().into(), is),
                        Destination.within(*other, is_not),
                    ];
                    let [_, to] = set_names(number);
                    match (one.destinations.is_empty(), one.family.has(other.addr())) {
                        (true, _) => {}
                        (false, true) => condition.push(is_in(one.family, Destination, &to)),
                        (false, false) => continue,
                    }
                    rules.push(self.marking(&condition, CLOSED));
                }
            }
        }
        rules
    }

    /// Compares the packet's mark with one of these, by `is` or `is_not`. Unmarked packets have 0.
    fn has(&self, mark: u8, compare: fn(&[u8]) -> Expr) -> Vec<Expr> {
        vec![
            Expr::Meta(Meta::Mark),
            Expr::Mask(self.marks.to_ne_bytes().to_vec()),
            compare(&mark_value(self.marks, mark).to_ne_bytes()),
        ]
    }

    /// Marks the packets that match, and keeps the other bits.
    fn marking(&self, condition: &[Vec<Expr>], mark: u8) -> Rule {
        let set = stamp::mark(!self.marks, mark_value(self.marks, mark));
        passed(&[condition.concat(), set])
    }
}

impl RuleSettings {
    /// Adds the chains, if any packet needs them.
    pub(super) fn steer<'a>(
        &self,
        table: &mut Table,
        pods: impl Iterator<Item = &'a PodInterface>,
        routes: &PeerRoutes,
    ) {
        let egress = &routes.egress;
        if egress.is_empty() {
            return;
        }
        for family in self.families() {
            table.sets.extend([
                address_set(family, NODES, &egress.nodes),
                address_set(family, OVER_OVERLAY, &egress.over_overlay),
            ]);
        }
        for (number, one) in egress.steered.iter().enumerate() {
            let [pods, to] = set_names(number);
            table.sets.push(address_set(one.family, &pods, &one.pods));
            table.sets.push(set_of(one.family, &to, &one.destinations));
        }
        table.counters.push(NO_GATEWAY.to_owned());
        let exits = [
            self.to_pods(routes),
            self.unsteered(routes),
            egress.other_networks(pods),
            self.exits(egress),
        ];
        let marking =
            |name, hook, rules| chain(name, hook, [vec![rule([jump(EXITS)])], rules].concat());
        table.chains.extend([
            chain(EXITS, None, exits.concat()),
            marking(
                "egress_marks",
                filter(HookPoint::PreRouting, AFTER_DSTNAT),
                Vec::new(),
            ),
            marking(
                "egress_exit_guard",
                filter(HookPoint::PostRouting, BEFORE_SRCNAT),
                self.egress_guard(egress),
            ),
            marking(
                "egress_sources",
                nat(HookPoint::PostRouting, FIRST_NAT + 1),
                self.egress_sources(egress),
            ),
        ]);
    }

    /// The rules for packets to pods.
    fn to_pods(&self, routes: &PeerRoutes) -> Vec<Rule> {
        let (egress, mut rules) = (&routes.egress, Vec::new());
        for range in self.ranges.networks() {
            let (family, to_pod) = (IpFamily::from(range), Destination.within(range, is));
            rules.push(passed(&[to_pod.clone(), Source.within(range, is)]));
            if !routes.networks.is_empty() && !own_addresses(&egress.steered).is_empty() {
                let answer = [self.not_of_bridge(), to_pod.clone(), is_reply()];
                rules.push(egress.marking(&answer, TO_PODS));
            }
            let of_node = is_in(family, Source, OVER_OVERLAY);
            rules.push(egress.marking(&[self.of_bridge(), to_pod, of_node, is_reply()], TO_NODES));
        }
        for (number, one) in egress.steered.iter().enumerate() {
            if let Exit::Gateway(mark) = one.exit {
                let [pods, _] = set_names(number);
                let to_pod = is_in(one.family, Destination, &pods);
                rules.push(egress.marking(&[self.of_bridge(), to_pod, is_reply()], mark));
            }
        }
        rules
    }

    /// The rules for other packets that take no exit.
    fn unsteered(&self, routes: &PeerRoutes) -> Vec<Rule> {
        let (egress, mut rules) = (&routes.egress, Vec::new());
        let multicast = [
            IpNet::new_assert([224, 0, 0, 0].into(), 3),
            IpNet::new_assert([0xff00, 0, 0, 0, 0, 0, 0, 0].into(), 8),
        ];
        let inside = self.ranges.networks().chain(routes.old_ranges.clone());
        let inside = inside.chain(multicast);
        let mut kinds = Vec::from_iter(inside.map(|network| Destination.within(network, is)));
        kinds.extend(self.answers());
        kinds.push(vec![Expr::DestinationType, is(&RTN_LOCAL.to_ne_bytes())]);
        rules.extend(kinds.into_iter().map(|condition| passed(&[condition])));
        for range in self.ranges.networks() {
            let family = IpFamily::from(range);
            // A connection that began on the underlay stays there. A packet that conntrack calls
            // invalid has no status, and takes the overlay.
            let is_masqueraded = flags(Tracked::Status, SRC_NAT, is_not).to_vec();
            let to_node = is_in(family, Destination, OVER_OVERLAY);
            rules.push(passed(&[to_node.clone(), is_masqueraded]));
            let of_pod = [self.of_bridge(), to_node, Source.within(range, is)];
            rules.push(egress.marking(&of_pod, TO_NODES));
            rules.push(passed(&[is_in(family, Destination, NODES)]));
        }
        rules
    }

    /// Match a pod's answers to clients that can have reached it. Any other answer is a client's packet:
    /// conntrack has lost the connection, and has picked it up from the server's packet.
    fn answers(&self) -> Vec<Vec<Expr>> {
        let mut clients = vec![flags(Tracked::Status, DST_NAT, is_not).to_vec()];
        clients.extend(
            self.edge
                .routed()
                .iter()
                .map(|net| Destination.within(*net, is)),
        );
        for family in self.families() {
            clients.extend([NODES, OVER_OVERLAY].map(|set| is_in(family, Destination, set)));
        }
        match self.masquerade {
            true => clients
                .into_iter()
                .map(|one| [is_reply(), one].concat())
                .collect(),
            false => vec![is_reply()],
        }
    }

    /// The rules that mark the other packets.
    fn exits(&self, egress: &EgressRules) -> Vec<Rule> {
        let steered = egress.steered.iter().enumerate().map(|(number, one)| {
            let [pods, to] = set_names(number);
            let mut condition = vec![is_in(one.family, Source, &pods)];
            let is_limited = !one.destinations.is_empty();
            condition.extend(is_limited.then(|| is_in(one.family, Destination, &to)));
            match one.exit {
                Exit::Closed => egress.marking(&condition, CLOSED),
                Exit::Gateway(mark) | Exit::Here(mark, _) => egress.marking(&condition, mark),
            }
        });
        let unknown = self.ranges.networks().filter(|_| egress.is_strict);
        let unknown = unknown.map(|range| {
            let is_no_local_pod = pair(range.into(), [Source; 2], true);
            let unknown = [self.of_bridge(), Source.within(range, is), is_no_local_pod];
            egress.marking(&unknown, CLOSED)
        });
        steered.chain(unknown).collect()
    }

    /// The first translation of a connection counts, so no other program masquerades these packets.
    fn egress_sources(&self, egress: &EgressRules) -> Vec<Rule> {
        let over_overlay = self.ranges.networks().map(|range| {
            let parts = [
                egress.has(0, is_not),
                self.out_by_bridge(),
                Source.within(range, is),
            ];
            kept(range.into(), parts.concat())
        });
        let own = own_addresses(&egress.steered)
            .into_iter()
            .map(|(mark, address)| {
                let family = IpFamily::of(address);
                let translate = vec![
                    constant(&octets(address)),
                    Expr::TranslateSourceAndPort(family.field()),
                ];
                let of_pod = self
                    .ranges
                    .networks()
                    .find(|range| family.has(range.addr()));
                let of_pod =
                    of_pod.map_or_else(|| family.packets(), |range| Source.within(range, is));
                rule([egress.has(mark, is), of_pod, translate].concat())
            });
        over_overlay.chain(own).collect()
    }

    fn egress_guard(&self, egress: &EgressRules) -> Vec<Rule> {
        let dropped = |parts: &[Vec<Expr>]| {
            rule([parts.concat(), vec![Expr::Verdict(Verdict::Drop)]].concat())
        };
        // A redirect would send the pod straight to a gateway, also after that has failed.
        let redirects = [(ICMP, 5), (ICMPV6, 137)].map(|(protocol, kind)| {
            let is_icmp = vec![Expr::Meta(Meta::L4Proto), is(&[protocol])];
            let is_redirect = vec![load(Base::Transport, 0, 1), is(&[kind])];
            dropped(&[is_icmp, is_redirect, self.out_by_bridge()])
        });
        let mut rules = Vec::from(redirects);
        rules.push(accepted(&[egress.has(0, is)]));
        for (mark, address) in own_addresses(&egress.steered) {
            // A frame that is flooded to another gateway would leave an entry without NAT here.
            rules.push(dropped(&[egress.has(mark, is), self.out_by_bridge()]));
            // The source NAT of a new connection follows.
            let is_new = flags(Tracked::Status, CONFIRMED, is).to_vec();
            for kind in [is_new, answered_at(address.into(), is)] {
                rules.push(accepted(&[egress.has(mark, is), kind]));
            }
        }
        for range in self.ranges.networks() {
            let of_pod = Source.within(range, is);
            // Its entry would give it the address of an earlier exit.
            let is_outdated = flags(Tracked::Status, SRC_NAT, is_not).to_vec();
            let is_outdated = [of_pod.clone(), is_outdated, answered_at(range, is_not)];
            rules.push(rule([is_outdated.concat(), drop_as(NO_GATEWAY)].concat()));
            rules.push(accepted(&[self.out_by_bridge(), of_pod.clone()]));
            rules.push(rule([of_pod, drop_as(NO_GATEWAY)].concat()));
        }
        // Answers, and what other programs have marked.
        rules.push(accepted(&[
            self.not_of_bridge(),
            egress.has(CLOSED, is_not),
        ]));
        rules.push(rule(drop_as(NO_GATEWAY)));
        rules
    }

    fn out_by_bridge(&self) -> Vec<Expr> {
        vec![Expr::Meta(Meta::OutName), is(&self.bridge_name())]
    }
}

/// The sets with the pods and the destinations of an entry in [`EgressRules::steered`].
fn set_names(number: usize) -> [String; 2] {
    ["pods", "to"].map(|part| format!("egress_{number}_{part}"))
}

/// Compares the source that a connection has after its NAT with a network.
fn answered_at(network: IpNet, compare: fn(&[u8]) -> Expr) -> Vec<Expr> {
    let (family, to) = (IpFamily::from(network), Register::FIRST);
    let key = Tracked::Answered(family.field());
    let address = vec![
        Expr::Tracked { key, to },
        Expr::Mask(octets(network.netmask())),
        compare(&octets(network.network())),
    ];
    [family.packets(), address].concat()
}

/// Ends [`EXITS`].
fn passed(condition: &[Vec<Expr>]) -> Rule {
    rule([condition.concat(), vec![RETURN]].concat())
}

fn accepted(condition: &[Vec<Expr>]) -> Rule {
    rule([condition.concat(), vec![accept()]].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_forgotten_if_their_source_does_not_fit_the_exit() {
        let [pod, own, node, server] = ["10.32.0.2", "192.0.2.7", "192.0.2.1", "203.0.113.9"]
            .map(|address| address.parse::<IpAddr>().unwrap());
        let rules = |exit: Option<Exit>| EgressRules {
            nodes: Arc::new([node].into()),
            steered: Vec::from_iter(exit.map(|exit| Steered {
                family: IpFamily::V4,
                pods: Arc::new([pod].into()),
                destinations: BTreeSet::new(),
                exit,
            })),
            ..EgressRules::default()
        };
        let [here, there, closed] = [Exit::Here(4, own), Exit::Gateway(5), Exit::Closed].map(Some);
        for (old, new, to, source, expected) in [
            (None, there, server, node, true),
            (None, here, server, node, true),
            (there, here, server, pod, true),
            (here, there, server, own, true),
            (there, None, server, pod, true),
            (here, closed, server, own, false),
            (closed, here, server, own, false),
            (closed, there, server, pod, false),
            (None, here, node, node, false),
        ] {
            let found = rules(new).is_misrouted(&rules(old), (pod, to), source);
            assert_eq!(found, expected, "{old:?} to {new:?}, as {source}");
        }
    }
}
