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

use std::collections::BTreeSet;

use hostnet::nft::{
    Base, Chain, ChainKind, Expr, Family, Field, Hook, HookPoint, Meta, Register, Rule, Table,
    Tracked, Verdict, padded,
};
use ipnet::IpNet;

use super::{
    ACK, DST_NAT, ForPods, LEFT, NFPROTO_IPV4, NFPROTO_IPV6, OTHER_NETWORK, OUTSIDE_SOURCE,
    PeerRoutes, ROUTER_PORT, RTN_LOCAL, RuleSettings, STALE_ROUTE, STRANGER, SYN, TCP, UDP, accept,
    drop_as, flags, is, is_not, load, lookup, octets, rule, set, vxlan_device_of, within,
};
use crate::connectivity::endpoint::{LEAVING_SEQUENCE, beyond};

/// `enum nf_ip_hook_priorities`: before connection tracking, for filtering, for source NAT, and
/// after all others.
const RAW: i32 = -300;
const FILTER: i32 = 0;
const SRCNAT: i32 = 100;
const LAST: i32 = i32::MAX;
/// The set of interfaces that forward because of weft alone.
const FOR_PODS: &str = "forward_for_pods";
/// The chains for packets with a pod's address from other interfaces than the bridge: to this
/// machine, and through it.
const FROM_OUTSIDE: &str = "from_outside";
const THROUGH: &str = "through";
/// The chain for datagrams to the port of VXLAN.
const UNTRACKED: &str = "untracked";

impl RuleSettings {
    pub(super) fn forwarding(
        &self,
        for_pods: &ForPods,
        routes: &PeerRoutes,
        knows_way_back: bool,
    ) -> Table {
        let chain = |name: &str, kind, at, priority, rules| Chain {
            name: name.to_owned(),
            hook: Some(Hook { kind, at, priority }),
            rules,
        };
        let raw = |name, at, rules| chain(name, ChainKind::Filter, at, RAW, rules);
        let filter = |name, at, rules| chain(name, ChainKind::Filter, at, FILTER, rules);
        let vxlan_device = padded(&vxlan_device_of(&self.bridge));
        let mut translated = vec![
            self.own_sources(&self.bridge_name()),
            self.own_sources(&vxlan_device),
        ];
        if self.masquerade {
            translated.extend(self.masquerade_rules());
        }
        let of_bridge = vec![Expr::Meta(Meta::InName), is(&self.bridge_name())];
        let elsewhere = vec![Expr::Meta(Meta::OutName), is_not(&self.bridge_name())];
        let [mut to_machine, mut to_overlay] = self.entering();
        if knows_way_back {
            let no_way_back = [Expr::SourceInterface, is(&[0; 4])];
            to_machine.extend(no_way_back.clone());
            to_overlay.extend(no_way_back);
        }
        let outside = |condition: Vec<Expr>| rule([condition, drop_as(OUTSIDE_SOURCE)].concat());
        let mut from_outside = self.router_ports(&[]);
        from_outside.extend(self.peer_sources());
        from_outside.push(outside(to_machine));
        let mut through = self.peer_sources().to_vec();
        through.push(outside(to_overlay));
        let [from_peer, to_peer] = self.peer_chains();
        let mut received = vec![self.outside_sources(FROM_OUTSIDE)];
        received.extend(self.router_ports(&of_bridge));
        let mut forwarded = vec![self.between_pods(), self.outside_sources(THROUGH)];
        if let Some(of_others) = self.of_other_networks() {
            let leaves = [Expr::Meta(Meta::OutName), is_not(b"weft")];
            received.extend(self.router_ports(&of_others));
            forwarded.extend(self.router_ports(&[&of_others[..], &leaves].concat()));
            forwarded.push(self.entering_from(&of_others));
        }
        forwarded.extend(self.strangers(&for_pods.bridges));
        forwarded.extend(self.router_ports(&[of_bridge, elsewhere].concat()));
        received.push(self.only_vteps());
        let ports = [self.vxlan_port, self.kernel_vxlan_port()];
        let untracked = |side| ports.map(|port| self.vxlan(side, port)).to_vec();
        let jumped_to = |name: &str, rules| Chain {
            name: name.to_owned(),
            hook: None,
            rules,
        };
        let for_pods = set(
            FOR_PODS,
            &[Field::Interface],
            for_pods
                .interfaces
                .iter()
                .map(|name| padded(name).into())
                .collect(),
        );
        Table {
            family: Family::Inet,
            name: self.table(),
            counters: [
                ROUTER_PORT,
                OUTSIDE_SOURCE,
                STRANGER,
                STALE_ROUTE,
                OTHER_NETWORK,
                LEFT,
            ]
            .map(str::to_owned)
            .to_vec(),
            sets: [vec![for_pods], self.peer_sets(routes).to_vec()].concat(),
            chains: vec![
                from_peer,
                to_peer,
                jumped_to(FROM_OUTSIDE, from_outside),
                jumped_to(THROUGH, through),
                jumped_to(UNTRACKED, self.untracked().to_vec()),
                jumped_to("accounting", vec![accounting()]),
                raw("prerouting", HookPoint::PreRouting, untracked(Meta::InName)),
                raw("output", HookPoint::Output, untracked(Meta::OutName)),
                filter("input", HookPoint::Input, received),
                filter("forward", HookPoint::Forward, forwarded),
                chain(
                    "postrouting",
                    ChainKind::Nat,
                    HookPoint::PostRouting,
                    SRCNAT,
                    translated,
                ),
                chain(
                    "leaving",
                    ChainKind::Filter,
                    HookPoint::PostRouting,
                    LAST,
                    vec![self.leaving(), self.leaving_to_range()],
                ),
            ],
        }
    }

    pub(super) fn bridge_name(&self) -> Vec<u8> {
        padded(&self.bridge)
    }

    /// Leads to a chain for packets with a pod's address that do not come from the bridge.
    fn outside_sources(&self, chain: &str) -> Rule {
        let (proto, source, _, len) = self.addresses();
        rule([
            Expr::Meta(Meta::InName),
            is_not(&self.bridge_name()),
            // Packets of this machine to itself.
            is_not(&padded("lo")),
            Expr::Meta(Meta::NfProto),
            is(&[proto]),
            load(Base::Network, source, len),
            Expr::Mask(octets(self.range.netmask())),
            is(&octets(self.range.network())),
            Expr::Verdict(Verdict::Jump(chain.to_owned())),
        ])
    }

    /// Of [`Self::outside_sources`], the packets that enter this machine, and those that enter the
    /// overlay: `br_netfilter` also passes frames that stay on another bridge. Packets with a route
    /// back to their interface are excepted, because another plugin may give addresses of the range
    /// to interfaces of its own. Without masquerading, pods reach other nodes and their Services
    /// under their own address.
    fn entering(&self) -> [Vec<Expr>; 2] {
        let (_, _, destination, len) = self.addresses();
        let mut to_machine = Vec::new();
        let mut to_overlay = vec![Expr::Meta(Meta::OutName), is(&self.bridge_name())];
        if !self.masquerade {
            to_machine = vec![
                load(Base::Network, destination, len),
                Expr::Mask(octets(self.range.netmask())),
                is(&octets(self.range.network())),
            ];
            to_overlay.extend([
                Expr::Tracked {
                    key: Tracked::Status,
                    to: Register::FIRST,
                },
                Expr::Mask(DST_NAT.to_ne_bytes().to_vec()),
                is(&[0; 4]),
            ]);
        }
        [to_machine, to_overlay]
    }

    /// Drops what this machine would not forward without weft. Published ports and Services are
    /// excepted: whoever redirects a connection wants it forwarded.
    fn strangers(&self, bridges: &BTreeSet<String>) -> Vec<Rule> {
        let (proto, ..) = self.addresses();
        let between = [Meta::InName, Meta::OutName]
            .map(|side| vec![Expr::Meta(side), lookup(FOR_PODS, false)])
            .concat();
        let of_family = vec![Expr::Meta(Meta::NfProto), is(&[proto])];
        let redirected = vec![
            Expr::Tracked {
                key: Tracked::Status,
                to: Register::FIRST,
            },
            Expr::Mask(DST_NAT.to_ne_bytes().to_vec()),
            is_not(&[0; 4]),
            accept(),
        ];
        // `br_netfilter` also passes frames here that stay on a bridge.
        let bridged = bridges.iter().map(|bridge| {
            let bridge = padded(bridge);
            rule([
                Expr::Meta(Meta::InName),
                is(&bridge),
                Expr::Meta(Meta::OutName),
                is(&bridge),
                accept(),
            ])
        });
        let rules = [redirected, drop_as(STRANGER)];
        bridged
            .chain(rules.map(|last| rule([of_family.clone(), between.clone(), last].concat())))
            .collect()
    }

    /// Skips the rest of the chain for packets between pods, which is most of the traffic.
    fn between_pods(&self) -> Rule {
        let (proto, _, destination, len) = self.addresses();
        rule([
            Expr::Meta(Meta::InName),
            is(&self.bridge_name()),
            Expr::Meta(Meta::NfProto),
            is(&[proto]),
            load(Base::Network, destination, len),
            Expr::Mask(octets(self.range.netmask())),
            is(&octets(self.range.network())),
            accept(),
        ])
    }

    /// Matches packets from the bridges of other networks (`--network`).
    fn of_other_networks(&self) -> Option<[Expr; 3]> {
        let others = match &*self.bridge {
            "weft" => "weft-",
            named if named.starts_with("weft-") => "weft",
            _ => return None,
        };
        let own = padded(&vxlan_device_of(&self.bridge));
        Some([
            Expr::Meta(Meta::InName),
            is(others.as_bytes()),
            is_not(&own),
        ])
    }

    /// Drops these packets if they are for the range, except for published ports and their answers.
    fn entering_from(&self, of_others: &[Expr]) -> Rule {
        let (_, _, destination, _) = self.addresses();
        let parts = [
            of_others,
            &self.of_family(),
            &within(destination, self.range, is),
            &flags(Tracked::Status, DST_NAT, is),
            &drop_as(OTHER_NETWORK),
        ];
        rule(parts.concat())
    }

    /// Leads to [`Self::untracked`].
    fn vxlan(&self, side: Meta, port: u16) -> Rule {
        rule([
            Expr::Meta(side),
            is_not(&self.bridge_name()),
            Expr::Meta(Meta::L4Proto),
            is(&[UDP]),
            load(Base::Transport, 2, 2),
            is(&port.to_be_bytes()),
            Expr::Verdict(Verdict::Goto(UNTRACKED.to_owned())),
        ])
    }

    /// VXLAN on the underlay. Packets between pods also pass here, and pods may use the port for
    /// anything.
    fn untracked(&self) -> [Rule; 2] {
        let (proto, source, _, len) = self.addresses();
        let of_pods = [
            Expr::Meta(Meta::NfProto),
            is(&[proto]),
            load(Base::Network, source, len),
            Expr::Mask(octets(self.range.netmask())),
            is(&octets(self.range.network())),
            accept(),
        ];
        [rule(of_pods), rule([Expr::NoTrack])]
    }

    /// Drops packets to a router's port, under a condition.
    fn router_ports(&self, condition: &[Expr]) -> Vec<Rule> {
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

    /// The family's number, the header offsets of source and destination, and their length.
    pub(super) const fn addresses(&self) -> (u8, u32, u32, u32) {
        match self.range {
            IpNet::V4(_) => (NFPROTO_IPV4, 12, 16, 4),
            IpNet::V6(_) => (NFPROTO_IPV6, 8, 24, 16),
        }
    }

    /// Counts the endpoint's packets to another network.
    fn leaving(&self) -> Rule {
        let (proto, _, destination, len) = self.addresses();
        // Each of weft's networks sends them. Before Linux 5.5, the name is empty in this hook.
        let is_own = match self.bridge.starts_with("weft-") {
            true => is(&self.bridge_name()),
            false => is_not(b"weft-"),
        };
        let packet = vec![
            Expr::Meta(Meta::InName),
            is_own,
            Expr::Meta(Meta::NfProto),
            is(&[proto]),
            load(Base::Network, destination, len),
            is(&octets(beyond(proto == NFPROTO_IPV4))),
            Expr::Meta(Meta::L4Proto),
            is(&[TCP]),
            load(Base::Transport, 4, 4),
            is(&LEAVING_SEQUENCE),
        ];
        rule([packet, drop_as(LEFT)].concat())
    }

    /// For packets that leave by this interface.
    fn own_sources(&self, device: &[u8]) -> Rule {
        let (proto, source, _, len) = self.addresses();
        rule([
            Expr::Meta(Meta::OutName),
            is(device),
            Expr::Meta(Meta::NfProto),
            is(&[proto]),
            load(Base::Network, source, len),
            Expr::Mask(octets(self.range.netmask())),
            is_not(&octets(self.range.network())),
            Expr::SourceType,
            is(&RTN_LOCAL.to_ne_bytes()),
            Expr::Masquerade,
        ])
    }

    fn masquerade_rules(&self) -> Vec<Rule> {
        let (proto, source, destination, len) = self.addresses();
        let (network, mask) = (octets(self.range.network()), octets(self.range.netmask()));
        let of_family = vec![Expr::Meta(Meta::NfProto), is(&[proto])];
        let masked = |offset| vec![load(Base::Network, offset, len), Expr::Mask(mask.clone())];
        // 224.0.0.0/4 and ff00::/8.
        let multicast: (u32, &[u8], &[u8]) = match self.range {
            IpNet::V4(_) => (1, &[0xf0], &[0xe0]),
            IpNet::V6(_) => (1, &[0xff], &[0xff]),
        };
        vec![
            rule(
                [
                    of_family.clone(),
                    masked(source),
                    vec![is_not(&network), accept()],
                ]
                .concat(),
            ),
            rule(
                [
                    of_family.clone(),
                    masked(destination),
                    vec![is(&network), accept()],
                ]
                .concat(),
            ),
            rule(
                [
                    of_family.clone(),
                    vec![
                        load(Base::Network, destination, multicast.0),
                        Expr::Mask(multicast.1.to_vec()),
                        is(multicast.2),
                        accept(),
                    ],
                ]
                .concat(),
            ),
            rule([Expr::Meta(Meta::OutName), is(&self.bridge_name()), accept()]),
            rule([of_family, vec![Expr::Masquerade]].concat()),
        ]
    }
}

/// No packet passes this rule. Loading it makes the kernel count the bytes of new connections, which
/// `weft flows` shows. The router's container cannot write `nf_conntrack_acct` instead.
fn accounting() -> Rule {
    rule([Expr::Tracked {
        key: Tracked::Bytes,
        to: Register::FIRST,
    }])
}
