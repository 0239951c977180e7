//! The `bridge` table filters frames from pods' veths (`vw*`, and those of Docker once they are known):
//! - Router advertisements are dropped, because no pod may give others a route (CVE-2020-13401 and
//!   similar).
//! - Frames whose outer tag has VLAN ID 0 are dropped. Linux removes such tags one after the other,
//!   but these rules see only the first (CVE-2021-27853).
//! - Packets to 127.0.0.0/8 are dropped, because kube-proxy lets the node accept them
//!   (CVE-2020-8558).
//! - With the spoof guard, frames with a MAC address, IP address or ARP sender of another interface
//!   are dropped. So are claims to another address by neighbour discovery. Frames that are neither IP
//!   nor ARP only need the right MAC address.
//! - A link-local address that is derived from a MAC address (RFC 4291 appendix A) belongs to the
//!   interface with this MAC address, on every node. Pods may also have link-local addresses with
//!   other identifiers, which cannot be predicted (RFC 7217).
//! - Packets for pods of nodes with a route go to the kernel ([`PeerRoutes`]).

use std::collections::BTreeSet;
use std::net::IpAddr;

use hostnet::nft::{
    Base, Chain, Element, Expr, Family, Field, HookPoint, Meta, Register, Rule, Set, Table,
    Verdict, padded,
};

use super::{
    ICMPV6, LOOPBACK, NEIGHBOUR_ADVERT, NEIGHBOUR_SOLICIT, PRIORITY_TAG, PeerRoutes, PodInterface,
    ROUTER_ADVERTISEMENT, RuleSettings, SECOND, SPOOFED_ADDRESS, SPOOFED_MAC, VETH_PREFIX, accept,
    chain, drop_as, filter, is, is_ipv4, is_ipv6, is_not, jump, load, lookup, rule, set,
};

/// RFC 4861 §4.
const ROUTER_ADVERT: u8 = 134;
/// IEEE 802.1Q: the types of customer and service tags.
const ETHERTYPE_CTAG: [u8; 2] = [0x81, 0x00];
const ETHERTYPE_STAG: [u8; 2] = [0x88, 0xa8];
/// Names of the sets.
const PODS: &str = "pods";
const OF_DOCKER: &str = "docker_ports";
const MACS: &str = "pod_macs";
const V4: &str = "pod_ipv4";
const V6: &str = "pod_ipv6";
/// The chain for the targets of neighbour discovery, and its map.
const TARGETS: &str = "targets";
/// The chain for frames that have passed all checks.
const ALLOWED: &str = "allowed";

impl RuleSettings {
    pub(super) fn guard<'a>(
        &self,
        pods: impl Iterator<Item = &'a PodInterface>,
        routes: &PeerRoutes,
    ) -> Table {
        let mut keys = Keys::default();
        let mut of_docker = BTreeSet::new();
        for pod in pods.filter(|pod| !pod.veth.is_empty()) {
            if !pod.veth.starts_with(VETH_PREFIX) {
                of_docker.insert(padded(&pod.veth).into());
            }
            if self.spoof_guard {
                keys.add(pod);
            }
        }
        // Only frames that may be sent are routed.
        let routed = self.families().filter(|_| !routes.selected.is_empty());
        let routed: Vec<_> = routed.map(|family| self.select_routed(family)).collect();
        let allowed = match routed.is_empty() {
            true => accept(),
            false => Expr::Verdict(Verdict::Goto(ALLOWED.to_owned())),
        };
        let mut of_others = vec![Expr::Meta(Meta::InName), is_not(VETH_PREFIX.as_bytes())];
        if !of_docker.is_empty() {
            of_others.extend([Expr::Meta(Meta::InName), lookup(OF_DOCKER, true)]);
        }
        let mut rules = vec![
            rule([of_others, vec![accept()]].concat()),
            rule([self.usual_packets(), vec![allowed.clone()]].concat()),
            priority_tagged(ETHERTYPE_CTAG),
            priority_tagged(ETHERTYPE_STAG),
            rule(
                [
                    is_ipv4(),
                    vec![load(Base::Network, 16, 1), is(&[127])],
                    drop_as(LOOPBACK),
                ]
                .concat(),
            ),
            rule(router_advertisements()),
        ];
        if self.spoof_guard {
            rules.extend(spoof_rules());
        }
        rules.push(rule([allowed]));
        let (flooded, floods) = self.floods();
        let mut chains = vec![own_target(), chain(ALLOWED, None, routed)];
        if self.uses_vxlan(&routes.switched) {
            chains.extend(floods);
        }
        // Before `br_netfilter`, which passes IP packets to the hooks of IP.
        chains.push(chain(
            "prerouting",
            filter(HookPoint::PreRouting, -350),
            rules,
        ));
        Table {
            family: Family::Bridge,
            name: self.table(),
            counters: [
                SPOOFED_MAC,
                SPOOFED_ADDRESS,
                ROUTER_ADVERTISEMENT,
                PRIORITY_TAG,
                LOOPBACK,
            ]
            .map(str::to_owned)
            .to_vec(),
            sets: [
                vec![
                    set(PODS, &[Field::Interface], keys.pods),
                    set(OF_DOCKER, &[Field::Interface], of_docker),
                    set(MACS, &[Field::Interface, Field::Ether], keys.macs),
                    set(V4, &[Field::Interface, Field::Ether, Field::Ipv4], keys.v4),
                    targets(&keys.v6),
                    set(V6, &[Field::Interface, Field::Ipv6], keys.v6),
                    flooded,
                ],
                self.sets_for_frames(routes),
            ]
            .concat(),
            chains,
        }
    }

    /// Matches untagged IPv4 that no rule would drop, which is most of the traffic.
    fn usual_packets(&self) -> Vec<Expr> {
        let mut usual = vec![
            load(Base::Link, 12, 2),
            is(&[0x08, 0x00]),
            load(Base::Network, 16, 1),
            is_not(&[127]),
        ];
        if self.spoof_guard {
            usual.extend(of_sender(12));
            usual.push(lookup(V4, false));
        }
        usual
    }
}

/// Loads a key of the interface's name and a field of the frame.
pub(super) fn of_interface(offset: u32, base: Base, len: u32) -> Vec<Expr> {
    let field = Expr::Payload {
        base,
        offset,
        len,
        to: SECOND,
    };
    vec![Expr::Meta(Meta::InName), field]
}

/// Loads a key of [`V4`]: the interface's name, the frame's source, and the address at this offset.
fn of_sender(offset: u32) -> Vec<Expr> {
    let address = Expr::Payload {
        base: Base::Network,
        offset,
        len: 4,
        to: Register(SECOND.0 + 2),
    };
    [of_interface(6, Base::Link, 6), vec![address]].concat()
}

/// Drops router advertisements.
pub(super) fn router_advertisements() -> Vec<Expr> {
    let is_advert = vec![
        Expr::Meta(Meta::L4Proto),
        is(&[ICMPV6]),
        load(Base::Transport, 0, 1),
        is(&[ROUTER_ADVERT]),
    ];
    [is_ipv6(), is_advert, drop_as(ROUTER_ADVERTISEMENT)].concat()
}

/// Drops frames whose outer tag has this type and VLAN ID 0, with any priority.
fn priority_tagged(ethertype: [u8; 2]) -> Rule {
    rule(
        [
            vec![
                load(Base::Link, 12, 2),
                is(&ethertype),
                load(Base::Link, 14, 2),
                Expr::Mask(vec![0x0f, 0xff]),
                is(&[0, 0]),
            ],
            drop_as(PRIORITY_TAG),
        ]
        .concat(),
    )
}

fn spoof_rules() -> Vec<Rule> {
    let unless_in = |set: &str| vec![lookup(set, true)];
    let is_arp = vec![Expr::Meta(Meta::Protocol), is(&[0x08, 0x06])];
    let not_zero = |offset, len: u32| {
        let zero = vec![0; usize::try_from(len).unwrap_or(0)];
        vec![load(Base::Network, offset, len), is_not(&zero)]
    };
    // fe80::/10.
    let not_link_local = |base, offset| {
        vec![
            load(base, offset, 2),
            Expr::Mask(vec![0xff, 0xc0]),
            is_not(&[0xfe, 0x80]),
        ]
    };
    // The middle of an interface identifier that is derived from a MAC address.
    let of_mac = |base, offset: u32| vec![load(base, offset + 11, 2), is(&[0xff, 0xfe])];
    let is_message = |kind| {
        vec![
            Expr::Meta(Meta::L4Proto),
            is(&[ICMPV6]),
            load(Base::Transport, 0, 1),
            is(&[kind]),
        ]
    };
    // Asks whether an address is free, to take it (RFC 4862 §5.4).
    let is_probe = [
        is_message(NEIGHBOUR_SOLICIT),
        vec![load(Base::Network, 8, 16), is(&[0; 16])],
    ]
    .concat();
    let (mac, address) = (drop_as(SPOOFED_MAC), drop_as(SPOOFED_ADDRESS));
    let rules: [&[Vec<Expr>]; 5] = [
        // Unknown interfaces are not filtered, such as those of another version of the plugin.
        &[vec![Expr::Meta(Meta::InName), lookup(PODS, true), accept()]],
        &[of_interface(6, Base::Link, 6), unless_in(MACS), mac.clone()],
        // RFC 826: the sender's hardware address, then its protocol address, which is zero in a
        // probe (RFC 5227).
        &[
            is_arp.clone(),
            of_interface(8, Base::Network, 6),
            unless_in(MACS),
            mac,
        ],
        &[
            is_arp,
            not_zero(14, 4),
            of_sender(14),
            unless_in(V4),
            address.clone(),
        ],
        &[
            is_ipv4(),
            not_zero(12, 4),
            of_sender(12),
            unless_in(V4),
            address.clone(),
        ],
    ];
    // The sender's own address is the packet's source, or the target (RFC 4861 §4.3 and §4.4).
    let claims = [
        (not_zero(8, 16), Base::Network),
        (is_message(NEIGHBOUR_ADVERT), Base::Transport),
        (is_probe, Base::Transport),
    ];
    let claims = claims.iter().flat_map(|(condition, base)| {
        [not_link_local(*base, 8), of_mac(*base, 8)].map(|kind| {
            let check = match base {
                Base::Transport => vec![jump(TARGETS)],
                _ => [of_interface(8, *base, 16), unless_in(V6), address.clone()].concat(),
            };
            rule([is_ipv6(), condition.clone(), kind, check].concat())
        })
    });
    let rules = rules.into_iter().map(|parts| rule(parts.concat()));
    rules.chain(claims).collect()
}

/// Drops neighbour discovery for a target that is not the sender's. `nft` 1.0 knows no type for the
/// target, and could not read a look-up in a set back. It does not list one in a map.
fn own_target() -> Chain {
    let is_own = rule([
        Expr::Meta(Meta::InName),
        Expr::Payload {
            base: Base::Transport,
            offset: 8,
            len: 16,
            to: SECOND,
        },
        Expr::Find {
            map: TARGETS.to_owned(),
            key: Register::FIRST,
            to: Register::FIRST,
        },
        Expr::Verdict(Verdict::Return),
        Expr::Comment("if the target is in @targets; nft cannot show this condition"),
    ]);
    chain(TARGETS, None, vec![is_own, rule(drop_as(SPOOFED_ADDRESS))])
}

/// The map of [`own_target`]. Its values mean nothing.
fn targets(addresses: &BTreeSet<Element>) -> Set {
    let elements = addresses.iter().map(|address| Element {
        value: vec![0; 4],
        ..address.clone()
    });
    Set {
        value: vec![Field::Number],
        ..set(
            TARGETS,
            &[Field::Interface, Field::Ipv6],
            elements.collect(),
        )
    }
}

/// Keys of the sets.
#[derive(Default)]
struct Keys {
    pods: BTreeSet<Element>,
    macs: BTreeSet<Element>,
    v4: BTreeSet<Element>,
    v6: BTreeSet<Element>,
}

impl Keys {
    fn add(&mut self, pod: &PodInterface) {
        let interface = padded(&pod.veth);
        let with = |value: &[u8]| {
            let mut key = [&interface[..], value].concat();
            key.resize(key.len().next_multiple_of(4), 0);
            Element::from(key)
        };
        self.macs.insert(with(&pod.mac.0));
        self.v6.insert(with(&pod.mac.ipv6_link_local().octets()));
        for address in &pod.addresses {
            match address {
                IpAddr::V4(v4) => self
                    .v4
                    .insert(with(&[&pod.mac.0[..], &[0; 2], &v4.octets()].concat())),
                IpAddr::V6(v6) => self.v6.insert(with(&v6.octets())),
            };
        }
        self.pods.insert(interface.into());
    }
}
