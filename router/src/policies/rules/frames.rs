//! The table that drops frames from and to pods with policies if connection tracking does not see
//! them.

use std::net::IpAddr;

use hostnet::kernel::{Feature, Features};
use hostnet::nft::{Base, Expr, Family, Field, HookPoint, Meta, Rule, Set, Table, Verdict, padded};

use super::{Enforced, PolicyRules, is_icmpv6, jump};
use crate::rules::{
    DENIED_FRAME, IpFamily, NEIGHBOUR_ADVERT, NEIGHBOUR_SOLICIT, PodInterface, SECOND, Side, chain,
    drop_as, filter, is, is_ipv6, is_not, load, lookup, octets, rule, set, vxlan_device_of,
};

/// Names of the sets.
const RECEIVERS: &str = "receivers";
const SENDERS: &str = "senders";
const KEPT_FROM_NODE: &str = "kept_from_node";
const ADDRESSES: &str = "pod_addresses";
/// Before `br_netfilter` passes packets to the hooks of IP.
const BRIDGE_FILTER: i32 = -200;
/// `PACKET_BROADCAST` and `PACKET_MULTICAST` (linux/if_packet.h).
const GROUP_PACKETS: [u8; 2] = [1, 2];
const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];

impl PolicyRules {
    /// Drops what would pass unjudged, because the kernel lacks these features.
    pub(in crate::policies) fn close(
        &self,
        [packets, frames]: &mut [Table; 2],
        missing: &Features,
    ) {
        let closed = |rules| chain("closed", filter(HookPoint::Forward, BRIDGE_FILTER), rules);
        let denied = |condition: [Expr; 2]| rule([&condition[..], &drop_as(DENIED_FRAME)].concat());
        if missing.contains(&Feature::BridgeNetfilter) {
            let sides = [(Meta::InName, SENDERS), (Meta::OutName, RECEIVERS)];
            let rules = sides.map(|(side, pods)| denied([Expr::Meta(side), lookup(pods, false)]));
            frames
                .chains
                .push(closed([discovery(), rules.into()].concat()));
        }
        // An `inet` table cannot tell the bridge's ports apart, so this applies to all pods.
        if missing.contains(&Feature::BridgeTables) {
            let is_routed = |side| pass(vec![Expr::Meta(side), is_not(&padded(&self.bridge))]);
            let is_discovery = |kind| pass([IpFamily::V6.packets(), is_icmpv6(kind)].concat());
            let rules = [
                [Meta::InName, Meta::OutName].map(is_routed),
                [NEIGHBOUR_SOLICIT, NEIGHBOUR_ADVERT].map(is_discovery),
                GROUP_PACKETS.map(|kind| denied([Expr::Meta(Meta::PacketType), is(&[kind])])),
                [Side::Source, Side::Destination]
                    .map(|side| link_local(IpFamily::V6.packets(), side)),
            ];
            packets.counters.push(DENIED_FRAME.to_owned());
            packets.chains.push(closed(rules.concat()));
        }
    }

    pub(super) fn frames(
        &self,
        Enforced {
            verdicts,
            pods,
            watch,
            ..
        }: &Enforced,
    ) -> Table {
        let receivers = interfaces(RECEIVERS, pods, |pod| {
            verdicts.ingress.pods.contains_key(pod)
        });
        let senders = interfaces(SENDERS, pods, |pod| verdicts.egress.pods.contains_key(pod));
        let kept = verdicts.kept_from_node();
        let kept = interfaces(KEPT_FROM_NODE, pods, |pod| kept.contains(pod));
        // Every frame passes these, so a rule that cannot match is left out.
        let mut rules = Vec::new();
        if !senders.elements.is_empty() {
            rules.push(rule([
                Expr::Meta(Meta::InName),
                lookup(SENDERS, false),
                jump("from_pod"),
            ]));
        }
        if !receivers.elements.is_empty() {
            // The TAP's name usually begins like the device's. No pod's port has a hyphen.
            let device = vxlan_device_of(&self.bridge, IpFamily::V4);
            let tunnels = device.trim_end_matches(char::is_alphabetic);
            let [to_own, _] = own_addresses(Meta::OutName, Side::Destination);
            rules.extend([
                pass(vec![Expr::Meta(Meta::OutName), is(tunnels.as_bytes())]),
                pass(to_own),
                rule([
                    Expr::Meta(Meta::OutName),
                    lookup(RECEIVERS, false),
                    jump("to_pod"),
                ]),
            ]);
        }
        let mut chains = vec![
            chain("to_pod", None, sent_to_pod()),
            chain("from_pod", None, sent_by_pod()),
        ];
        if !rules.is_empty() {
            chains.push(chain(
                "forward",
                filter(HookPoint::Forward, BRIDGE_FILTER),
                rules,
            ));
        }
        // Policies do not know a pod by its link-local address.
        if !kept.elements.is_empty() || watch.is_some() {
            let rules = vec![rule([
                Expr::Meta(Meta::InName),
                lookup(KEPT_FROM_NODE, false),
                jump("from_pod"),
            ])];
            chains.push(chain(
                "input",
                filter(HookPoint::Input, BRIDGE_FILTER),
                rules,
            ));
        }
        Table {
            family: Family::Bridge,
            name: self.table(),
            counters: vec![DENIED_FRAME.to_owned()],
            sets: [
                &[receivers, senders, kept][..],
                &IpFamily::ALL.map(|family| addresses(family, pods)),
            ]
            .concat(),
            chains,
        }
    }
}

/// The set of the interfaces of pods with a selected address.
fn interfaces(name: &str, pods: &[PodInterface], selects: impl Fn(&IpAddr) -> bool) -> Set {
    let selected = pods.iter().filter(|pod| pod.addresses.iter().any(&selects));
    let interfaces = selected.map(|pod| padded(&pod.veth).into());
    set(name, &[Field::Interface], interfaces.collect())
}

/// The set of all pods' interfaces, each with its address.
fn addresses(family: IpFamily, pods: &[PodInterface]) -> Set {
    let elements = pods.iter().flat_map(|pod| {
        let own = pod.addresses.iter().filter(|own| family.has(**own));
        own.map(|own| [padded(&pod.veth), octets(*own)].concat().into())
    });
    let key = [Field::Interface, family.field()];
    set(&family.name(ADDRESSES), &key, elements.collect())
}

/// Matches frames of this type. Tagged frames have another one.
fn of_type(ethertype: [u8; 2]) -> Vec<Expr> {
    vec![load(Base::Link, 12, 2), is(&ethertype)]
}

fn pass(condition: Vec<Expr>) -> Rule {
    rule([condition, vec![Expr::Verdict(Verdict::Return)]].concat())
}

/// Passes ARP and neighbour discovery.
fn discovery() -> Vec<Rule> {
    let ndp = [NEIGHBOUR_SOLICIT, NEIGHBOUR_ADVERT]
        .map(|kind| pass([is_ipv6(), is_icmpv6(kind), of_type(ETHERTYPE_IPV6)].concat()));
    [&[pass(of_type(ETHERTYPE_ARP))][..], &ndp].concat()
}

/// Only packets to the pod's own address: no multicast, broadcast or link-local ones. Those of
/// IPv4 have passed before this chain.
fn sent_to_pod() -> Vec<Rule> {
    let [_, v6] = own_addresses(Meta::OutName, Side::Destination);
    let rest = [
        link_local(of_type(ETHERTYPE_IPV6), Side::Source),
        pass(v6),
        rule(drop_as(DENIED_FRAME)),
    ];
    [&discovery()[..], &rest].concat()
}

/// Only packets from the pod's own address, and no multicast, broadcast or link-local ones.
fn sent_by_pod() -> Vec<Rule> {
    let own = own_addresses(Meta::InName, Side::Source);
    let unicast = vec![
        load(Base::Link, 0, 4),
        Expr::Mask(vec![1, 0, 0, 0]),
        is(&[0; 4]),
    ];
    let [v4, v6] = own.map(|own| pass([own, unicast.clone()].concat()));
    let rest = [
        link_local(of_type(ETHERTYPE_IPV6), Side::Destination),
        v6,
        rule(drop_as(DENIED_FRAME)),
    ];
    [&[v4][..], &discovery(), &rest].concat()
}

/// Matches packets if their family's set has the pod with this address.
fn own_addresses(pod: Meta, side: Side) -> [Vec<Expr>; 2] {
    let types = [
        (IpFamily::V4, ETHERTYPE_IPV4),
        (IpFamily::V6, ETHERTYPE_IPV6),
    ];
    types.map(|(family, ethertype)| {
        let (offset, len) = family.place(side);
        let address = Expr::Payload {
            base: Base::Network,
            offset,
            len,
            to: SECOND,
        };
        let is_own = vec![
            Expr::Meta(pod),
            address,
            lookup(&family.name(ADDRESSES), false),
        ];
        [of_type(ethertype), is_own].concat()
    })
}

/// Drops packets with a link-local address, which no policy can mean. Every IPv6 host has one.
fn link_local(is_ipv6: Vec<Expr>, side: Side) -> Rule {
    let (offset, _) = IpFamily::V6.place(side);
    let is_link_local = vec![
        load(Base::Network, offset, 2),
        Expr::Mask(vec![0xff, 0xc0]),
        is(&[0xfe, 0x80]),
    ];
    let parts = [is_ipv6, is_link_local, drop_as(DENIED_FRAME)];
    rule(parts.concat())
}
