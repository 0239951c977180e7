//! The `inet` table:
//! - Packets from the range that arrive on another interface than the bridge are dropped, unless a
//!   node with a route sent them ([`PeerRoutes`]). Otherwise any machine beside the node could send
//!   under a pod's address, and evade network policies.
//! - Packets from the range to other networks are masqueraded with random ports. Sequential ports
//!   collide in conntrack under load, which loses DNS queries. Traffic between pods is never
//!   masqueraded.
//! - Packets from this node to the overlay are masqueraded if they have another of its addresses.
//!   Otherwise the pod's answer would go to that address in the clear, outside of the overlay.
//! - Pods cannot reach the ports of routers, neither here nor on other machines.
//! - The networks of other routers on this machine reach neither this one nor its routers.
//! - The node forwards only what comes from or goes to the overlay, unless somebody else has enabled
//!   forwarding (`host::forwarding`).
//! - VXLAN is excluded from connection tracking, because each direction is a separate flow, and
//!   tracking would only cost time. Sleeve is tracked, because it is one flow per peer, and
//!   firewalls and masquerading need to recognise it.
//! - The kernel counts the bytes of each connection ([`accounting`]).
//! - A packet of the node's endpoint to another network shows that pods get out (`connectivity`). It
//!   is counted and dropped where it would leave.

use hostnet::nft::{
    Base, Chain, Expr, Family, Field, HookPoint, Meta, Register, Rule, Set, Table, Tracked, padded,
};
use ipnet::IpNet;
use wire::Vni;

use super::Side::{Destination, Source};
use super::probes::{LEAVING_SEQUENCE, beyond};
use super::stamp;
use super::{
    ACK, DST_NAT, ForPods, IpFamily, LEFT, OTHER_NETWORK, OUTSIDE_SOURCE, OuterInterfaces,
    PeerRoutes, ROUTER_PORT, RTN_LOCAL, RuleSettings, STALE_ROUTE, STRANGER, SYN, SwitchedPeers,
    TCP, UDP, accept, chain, drop_as, filter, flags, goto, is, is_not, jump, load, lookup, nat,
    octets, rule, set,
};

/// `enum nf_ip_hook_priorities`: before connection tracking, and for filtering.
const RAW: i32 = -300;
const FILTER: i32 = 0;
/// After all chains of other programs. Only those of the [stamp] follow.
pub(super) const LAST: i32 = i32::MAX - 2;
/// After the source NAT of iptables (100) and firewalld (110), so that their rules decide.
const LAST_NAT: i32 = 1000;
/// The set of interfaces that forward because of weft alone.
const FOR_PODS: &str = "forward_for_pods";
/// The set of interfaces that [`RuleSettings::of_other_networks`] would mistake by their names.
const NO_NETWORKS: &str = "no_networks";
/// The chains for packets with a pod's address from other interfaces than the bridge: to this
/// machine, and through it.
const FROM_OUTSIDE: &str = "from_outside";
const THROUGH: &str = "through";
/// The chain for datagrams to the port of VXLAN.
const UNTRACKED: &str = "untracked";
/// The chain for packets that leave. weft 0.4 clears the stamp in its chain `leaving`, at the stamp's
/// priority. After a rollback that chain is new, and so it runs before the one that stamps.
pub(super) const LAST_CHAIN: &str = "last";
/// Offset of the VNI from the UDP header.
const VNI_OFFSET: u32 = 12;

impl RuleSettings {
    pub(super) fn forwarding(
        &self,
        outer: &OuterInterfaces,
        routes: &PeerRoutes,
        knows_way_back: bool,
    ) -> Table {
        let devices = self.devices();
        let mut counters = [
            ROUTER_PORT,
            OUTSIDE_SOURCE,
            STRANGER,
            STALE_ROUTE,
            OTHER_NETWORK,
            super::switch::SWITCHED_TOTAL,
        ]
        .map(str::to_owned)
        .to_vec();
        let mut sets = [self.peer_sets(routes), routes.switched.sets()].concat();
        sets.push(interfaces(
            NO_NETWORKS,
            outer.no_networks.iter().chain(&devices),
        ));
        let (mut chains, mut routed, mut leaving) = (Vec::new(), Vec::new(), Vec::new());
        for range in self.ranges.networks() {
            let family = IpFamily::from(range);
            let for_pods = outer.for_pods.get(&range).into_iter();
            let for_pods = for_pods.flat_map(|found| &found.interfaces);
            counters.push(family.name(LEFT));
            sets.push(interfaces(&family.name(FOR_PODS), for_pods));
            chains.extend(self.peer_chains(range));
            chains.extend(self.outside_chains(range, knows_way_back));
            if !routes.networks.is_empty() {
                routed.push(self.routed_to_peer(family));
            }
            leaving.push(self.leaving(family));
            if self.seals || !routes.networks.is_empty() {
                leaving.push(self.leaving_to_range(range));
            }
        }
        if !routes.switched.admitted.is_empty() {
            leaving.push(self.unmarked());
        }
        let leaving = [vec![stamp::answer(&self.bridge)], routed, leaving].concat();
        let ports = [self.kernel_vxlan_port(), self.vxlan_port];
        let untracked = |side| ports.map(|port| self.vxlan(side, port)).to_vec();
        let arriving = untracked(Meta::InName);
        let sent = [
            self.sent_to_devices(&routes.switched),
            untracked(Meta::OutName),
        ]
        .concat();
        let received = self.received(&routes.switched);
        let forwarded = self.forwarded(outer, routes);
        if self.uses_vxlan(&routes.switched) {
            chains.extend([
                chain(UNTRACKED, None, self.untracked()),
                chain("prerouting", filter(HookPoint::PreRouting, RAW), arriving),
                chain("output", filter(HookPoint::Output, RAW), sent),
            ]);
        }
        chains.extend([
            chain("accounting", None, vec![accounting()]),
            chain("input", filter(HookPoint::Input, FILTER), received),
            chain("forward", filter(HookPoint::Forward, FILTER), forwarded),
            chain(
                "postrouting",
                nat(HookPoint::PostRouting, LAST_NAT),
                self.translated(),
            ),
            chain(LAST_CHAIN, filter(HookPoint::PostRouting, LAST), leaving),
        ]);
        Table {
            family: Family::Inet,
            name: self.table(),
            counters,
            sets,
            chains,
        }
    }

    pub(super) fn bridge_name(&self) -> Vec<u8> {
        padded(&self.bridge)
    }

    /// Matches packets that arrive on the bridge.
    pub(super) fn of_bridge(&self) -> Vec<Expr> {
        vec![Expr::Meta(Meta::InName), is(&self.bridge_name())]
    }

    /// The rules for packets to this machine.
    fn received(&self, peers: &SwitchedPeers) -> Vec<Rule> {
        // Most of the traffic, unless the underlay's name looks like that of another network.
        let of_underlay = [self.not_of_bridge(), vec![is_not(b"weft")]].concat();
        let mut rules = self.received_by_devices(peers, &of_underlay);
        let networks = self.ranges.networks();
        rules.extend(networks.map(|range| self.outside_sources(range, FROM_OUTSIDE)));
        // No further rule applies to sleeve, or to the node's own traffic.
        let port = self.kernel_vxlan_port().to_be_bytes();
        let not_for_device = vec![load(Base::Transport, 2, 2), is_not(&port), accept()];
        rules.push(rule([of_underlay, not_for_device].concat()));
        rules.extend(self.router_ports(&self.of_bridge()));
        if let Some(of_others) = self.of_other_networks() {
            rules.extend(self.router_ports(&of_others));
        }
        rules.extend(self.received_by_devices(peers, &self.not_of_bridge()));
        rules.extend(IpFamily::ALL.map(|underlay| self.only_vteps(underlay)));
        rules
    }

    /// The rules for packets through this machine.
    fn forwarded(&self, outer: &OuterInterfaces, routes: &PeerRoutes) -> Vec<Rule> {
        let networks = || self.ranges.networks();
        let mut rules: Vec<_> = networks().map(|range| self.between_pods(range)).collect();
        if !routes.networks.is_empty() {
            rules.extend(self.families().map(|family| self.routed_to_pod(family)));
        }
        // Packets for the pods of an old network arrive by that network.
        for range in networks() {
            let old = routes
                .old_ranges
                .iter()
                .filter(|old| IpFamily::from(range).has(old.addr()));
            rules.extend(old.map(|old| {
                let to_old = [
                    Destination.within(*old, is),
                    Destination.within(range, is_not),
                ];
                rule(
                    [
                        self.not_of_bridge(),
                        Source.within(range, is),
                        to_old.concat(),
                        vec![accept()],
                    ]
                    .concat(),
                )
            }));
        }
        rules.extend(networks().map(|range| self.outside_sources(range, THROUGH)));
        if let Some(of_others) = self.of_other_networks() {
            for is_outer in [is_not(b"weft"), lookup(NO_NETWORKS, false)] {
                let leaves = [Expr::Meta(Meta::OutName), is_outer];
                rules.extend(self.router_ports(&[&of_others[..], &leaves].concat()));
            }
            rules.extend(networks().map(|range| entering_from(&of_others, range)));
        }
        // With a direct route, a routed client's packet leaves by the underlay again.
        let routed = self.routed(Source).filter(|_| !routes.networks.is_empty());
        rules.extend(routed.map(|(_, enters)| rule([enters, vec![accept()]].concat())));
        for range in networks() {
            rules.extend(strangers(range.into(), outer.for_pods.get(&range)));
        }
        let elsewhere = vec![Expr::Meta(Meta::OutName), is_not(&self.bridge_name())];
        rules.extend(self.router_ports(&[self.of_bridge(), elsewhere].concat()));
        rules
    }

    /// The rules that masquerade.
    fn translated(&self) -> Vec<Rule> {
        let networks = self.ranges.networks();
        let mut rules: Vec<_> = networks
            .map(|range| own_sources(range, &self.bridge))
            .collect();
        if self.masquerade {
            let to_bridge = [Expr::Meta(Meta::OutName), is(&self.bridge_name()), accept()];
            rules.push(rule(to_bridge));
            let routed = self.unmasqueraded();
            rules.extend(routed.map(|(_, leaves)| rule([leaves, vec![accept()]].concat())));
            rules.extend(self.ranges.networks().map(masquerade));
        }
        rules
    }

    /// Leads to a chain for packets with a pod's address that do not come from the bridge.
    fn outside_sources(&self, range: IpNet, chain: &str) -> Rule {
        let elsewhere = vec![
            Expr::Meta(Meta::InName),
            is_not(&self.bridge_name()),
            // Packets of this machine to itself.
            is_not(&padded("lo")),
        ];
        let chain = vec![jump(&IpFamily::from(range).name(chain))];
        rule([elsewhere, Source.within(range, is), chain].concat())
    }

    /// The chains of [`Self::outside_sources`]. They drop the packets that enter this machine, and
    /// those that enter the overlay or a direct route: `br_netfilter` also passes frames that stay
    /// on another bridge.
    ///
    /// Packets with a route back to their interface are excepted, because another plugin may give
    /// addresses of the range to interfaces of its own. Without masquerading, pods reach other
    /// nodes and their Services under their own address.
    fn outside_chains(&self, range: IpNet, knows_way_back: bool) -> [Chain; 2] {
        let family = IpFamily::from(range);
        let mut to_machine = Vec::new();
        let to_bridge = vec![Expr::Meta(Meta::OutName), is(&self.bridge_name())];
        let mut to_overlay = vec![to_bridge, super::peer_routes::onto_route(family)];
        if !self.masquerade {
            to_machine = Destination.within(range, is);
            for way in &mut to_overlay {
                way.extend(flags(Tracked::Status, DST_NAT, is));
            }
        }
        let chains = [
            (FROM_OUTSIDE, self.router_ports(&[]), vec![to_machine]),
            (THROUGH, Vec::new(), to_overlay),
        ];
        chains.map(|(name, mut rules, ways)| {
            rules.extend(super::peer_routes::peer_sources(family));
            for mut entering in ways {
                if knows_way_back {
                    entering.extend([Expr::SourceInterface, is(&[0; 4])]);
                }
                rules.push(rule([entering, drop_as(OUTSIDE_SOURCE)].concat()));
            }
            chain(&family.name(name), None, rules)
        })
    }

    /// Skips the rest of the chain for packets between pods, which is most of the traffic.
    fn between_pods(&self, range: IpNet) -> Rule {
        let parts = [
            self.of_bridge(),
            Destination.within(range, is),
            vec![accept()],
        ];
        rule(parts.concat())
    }

    /// Matches packets from the bridges of other networks (`--network`). They are known by their
    /// names, because Docker may make one before its router runs.
    fn of_other_networks(&self) -> Option<[Expr; 4]> {
        let others = match &*self.bridge {
            "weft" => "weft-",
            named if named.starts_with("weft-") => "weft",
            _ => return None,
        };
        Some([
            Expr::Meta(Meta::InName),
            is(others.as_bytes()),
            Expr::Meta(Meta::InName),
            lookup(NO_NETWORKS, true),
        ])
    }

    /// Leads to [`Self::untracked`].
    fn vxlan(&self, side: Meta, port: u16) -> Rule {
        rule([
            // First, because it is the cheapest comparison.
            load(Base::Transport, 2, 2),
            is(&port.to_be_bytes()),
            Expr::Meta(Meta::L4Proto),
            is(&[UDP]),
            Expr::Meta(side),
            is_not(&self.bridge_name()),
            goto(UNTRACKED),
        ])
    }

    /// VXLAN on the underlay. The port alone does not tell: pods may use it for anything, and
    /// masquerading may give it to any client, whose answers need their conntrack entry.
    fn untracked(&self) -> Vec<Rule> {
        let of_pods = |range| rule([Source.within(range, is), vec![accept()]].concat());
        let of_pods = self.ranges.networks().map(of_pods);
        // Loading only three bytes would be slower.
        let has_vni = rule([
            load(Base::Transport, VNI_OFFSET, 4),
            Expr::Mask((Vni::MAX << 8).to_be_bytes().to_vec()),
            is(&(self.vni.get() << 8).to_be_bytes()),
            Expr::NoTrack,
        ]);
        of_pods.chain([has_vni]).collect()
    }

    /// Drops packets to a router's port, under a condition.
    pub(super) fn router_ports(&self, condition: &[Expr]) -> Vec<Rule> {
        let begins_connection = vec![
            load(Base::Transport, 13, 1),
            Expr::Mask(vec![SYN | ACK]),
            is(&[SYN]),
        ];
        [
            // Only matches new connections, because a pod's answer to a client may have this port
            // by chance; it has ACK set. The connection's state is not used, because a forged
            // packet could create one.
            (TCP, self.control_port, begins_connection),
            (UDP, self.sleeve_port, Vec::new()),
            (UDP, self.vxlan_port, Vec::new()),
            (UDP, self.kernel_vxlan_port(), Vec::new()),
        ]
        .into_iter()
        .map(|(protocol, port, further)| {
            let to_port = vec![
                Expr::Meta(Meta::L4Proto),
                is(&[protocol]),
                load(Base::Transport, 2, 2),
                is(&port.to_be_bytes()),
            ];
            let parts = [condition.to_vec(), to_port, further, drop_as(ROUTER_PORT)];
            rule(parts.concat())
        })
        .collect()
    }

    /// Counts the endpoint's packets to another network.
    fn leaving(&self, family: IpFamily) -> Rule {
        // Each of weft's networks sends them. Before Linux 5.5, the name is empty in this hook.
        let is_own = match self.bridge.starts_with("weft-") {
            true => is(&self.bridge_name()),
            false => is_not(b"weft-"),
        };
        let packet = vec![
            family.load(Destination),
            is(&octets(beyond(family == IpFamily::V4))),
            Expr::Meta(Meta::L4Proto),
            is(&[TCP]),
        ];
        let parts = [
            // First, because it is the cheapest comparison.
            vec![load(Base::Transport, 4, 4), is(&LEAVING_SEQUENCE)],
            vec![Expr::Meta(Meta::InName), is_own],
            family.packets(),
            packet,
            drop_as(&family.name(LEFT)),
        ];
        rule(parts.concat())
    }
}

pub(super) fn interfaces<'a>(name: &str, names: impl Iterator<Item = &'a String>) -> Set {
    let elements = names.map(|name| padded(name).into());
    set(name, &[Field::Interface], elements.collect())
}

/// Drops what this machine would not forward without weft. Published ports and Services are
/// excepted: whoever redirects a connection wants it forwarded.
fn strangers(family: IpFamily, for_pods: Option<&ForPods>) -> Vec<Rule> {
    let between = [Meta::InName, Meta::OutName]
        .map(|side| vec![Expr::Meta(side), lookup(&family.name(FOR_PODS), false)])
        .concat();
    let redirected = [&flags(Tracked::Status, DST_NAT, is_not)[..], &[accept()]].concat();
    // `br_netfilter` also passes frames here that stay on a bridge.
    let bridges = for_pods.into_iter().flat_map(|found| &found.bridges);
    let bridged = bridges.map(|bridge| {
        let stays =
            [Meta::InName, Meta::OutName].map(|side| [Expr::Meta(side), is(&padded(bridge))]);
        [stays.concat(), vec![accept()]].concat()
    });
    let others = [redirected, drop_as(STRANGER)].map(|last| [between.clone(), last].concat());
    let rules = bridged.chain(others);
    rules
        .map(|rest| rule([family.packets(), rest].concat()))
        .collect()
}

/// Drops packets of other networks if they are for the range, except for published ports and their
/// answers.
fn entering_from(of_others: &[Expr], range: IpNet) -> Rule {
    let parts = [
        of_others,
        &Destination.within(range, is),
        &flags(Tracked::Status, DST_NAT, is),
        &drop_as(OTHER_NETWORK),
    ];
    rule(parts.concat())
}

/// Masquerades packets of this machine that leave by the bridge.
fn own_sources(range: IpNet, bridge: &str) -> Rule {
    let is_local = [Expr::SourceType, is(&RTN_LOCAL.to_ne_bytes())];
    let parts = [
        &[Expr::Meta(Meta::OutName), is(&padded(bridge))][..],
        &Source.within(range, is_not),
        &is_local,
        &[Expr::Masquerade],
    ];
    rule(parts.concat())
}

/// Masquerades packets from the range to other networks.
fn masquerade(range: IpNet) -> Rule {
    let multicast = match range {
        IpNet::V4(_) => IpNet::new_assert([224, 0, 0, 0].into(), 4),
        IpNet::V6(_) => IpNet::new_assert([0xff00, 0, 0, 0, 0, 0, 0, 0].into(), 8),
    };
    let parts = [
        Source.within(range, is),
        Destination.within(range, is_not),
        Destination.within(multicast, is_not),
        vec![Expr::Masquerade],
    ];
    rule(parts.concat())
}

/// No packet passes this rule. Loading it makes the kernel count the bytes of new connections, which
/// `weft flows` shows. The router's container cannot write `nf_conntrack_acct` instead.
fn accounting() -> Rule {
    let bytes = Expr::Tracked {
        key: Tracked::Bytes,
        to: Register::FIRST,
    };
    // Without a comparison, `nft` finds the rule empty and complains.
    rule([bytes, is(&[0; 8])])
}
