//! The node's packet rules, as nftables tables (`hostnet::nft`). Pods can only send from their own
//! addresses, and packets that leave the cluster get the node's address.
//!
//! Pure: settings and attachments are the input, tables the output. [`keeper`] installs and
//! restores them.

pub mod capture;
mod containers;
mod docker;
mod drops;
mod edge;
pub mod egress;
pub mod fallback;
mod family;
pub mod firewall;
mod forwarding;
mod guard;
mod host_access;
pub mod installed_tables;
pub mod keeper;
mod leftovers;
pub mod packet_rules;
pub mod peer_routes;
pub mod probes;
pub mod refusals;
pub mod route_counters;
mod sources;
pub mod stamp;
pub mod switch;
mod table_kind;
pub mod table_watch;
pub mod trace;
mod tunnels;
pub mod unconfirmed;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use control::{AttachmentRef, PublishedPorts, Ranges};
use hostnet::nft::{
    Base, Chain, ChainKind, Element, Expr, Field, Hook, HookPoint, Meta, Operator, Register, Rule,
    Set, Table, Tracked, Verdict,
};
use ipnet::IpNet;
use wire::{Mac, Vni};

pub use containers::ContainerRules;
pub use docker::{DockerShare, OtherGate, docker_gate, in_control_group, is_docker_port};
pub use drops::{
    CLOSED_NETWORK, DENIED_EGRESS, DENIED_FRAME, DENIED_INGRESS, DENIED_STRAY, DropText, LEFT,
    LOOPBACK, NO_GATEWAY, NOT_ADMITTED, OTHER_NETWORK, OUTSIDE_SOURCE, PRIORITY_TAG,
    ROUTER_ADVERTISEMENT, ROUTER_PORT, SPOOFED_ADDRESS, SPOOFED_MAC, STALE_ROUTE, STRANGER,
    UNPUBLISHED, UNTRACKED, drop_texts,
};
pub use edge::Edge;
pub use family::IpFamily;
pub(crate) use family::Side;
pub use host_access::HostAccess;
pub use peer_routes::{NETWORKS, OWN, PeerRoutes, ROUTED, SELECTED};
pub use switch::{SwitchedPeers, vxlan_device_of};
pub use table_kind::TableKind;

/// The settings that the rules depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleSettings {
    /// The bridge. Its name distinguishes two routers in one network namespace.
    pub bridge: String,
    /// Its MAC address.
    pub bridge_mac: Mac,
    /// The router's port on the bridge.
    pub tap: String,
    /// The address ranges of the pods.
    pub ranges: Ranges,
    /// Whether pods' frames are encrypted.
    pub seals: bool,
    /// Whether some peers may get them in the clear nevertheless.
    pub trusts_subnets: bool,
    /// TCP port of the connections between routers.
    pub control_port: u16,
    /// UDP port of VXLAN.
    pub vxlan_port: u16,
    /// The VXLAN network identifier.
    pub vni: Vni,
    /// UDP port of sleeve.
    pub sleeve_port: u16,
    /// Whether packets that leave the range are masqueraded.
    pub masquerade: bool,
    /// Whether pods can only send from their own addresses.
    pub spoof_guard: bool,
    /// What may pass between this network and others.
    pub edge: Edge,
    /// The addresses that can move between nodes.
    pub fixed: Option<IpNet>,
}

/// What the rules have to know of the interfaces outside of the overlay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OuterInterfaces {
    /// Those that forward because of weft alone, for each of the overlay's networks.
    pub for_pods: BTreeMap<IpNet, ForPods>,
    /// Those whose names begin with `weft`, but that are not the bridge of a network.
    pub no_networks: BTreeSet<String>,
    /// Whether frames that stay on a bridge pass no hooks of IP.
    pub lacks_bridge_netfilter: bool,
    /// The tunnels that have an address. `None` until this run has seen one.
    pub tunnels: Option<BTreeSet<String>>,
}

/// The interfaces outside of the overlay that forward packets because of weft alone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForPods {
    /// All of them.
    pub interfaces: BTreeSet<String>,
    /// Those that are bridges.
    pub bridges: BTreeSet<String>,
}

/// A pod's interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodInterface {
    /// The host's end of the veth.
    pub veth: String,
    /// The only MAC address that it may use.
    pub mac: Mac,
    /// The only IP addresses that it may use, besides IPv6 link-local ones.
    pub addresses: Vec<IpAddr>,
    /// The ports of this machine that lead to it.
    pub ports: Vec<PublishedPorts>,
    /// The container's addresses in Docker's other networks, each with its subnet.
    pub other_addresses: Vec<IpNet>,
}

impl PodInterface {
    /// The pod of an attachment.
    pub fn new(attachment: &AttachmentRef, mac: Mac, addresses: &[IpNet]) -> Self {
        Self {
            veth: attachment.host_veth(),
            mac,
            addresses: addresses.iter().map(IpNet::addr).collect(),
            ports: Vec::new(),
            other_addresses: Vec::new(),
        }
    }

    /// Its addresses in all networks.
    pub fn all_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let others = self.other_addresses.iter().map(IpNet::addr);
        self.addresses.iter().copied().chain(others)
    }
}

impl RuleSettings {
    /// The name of both tables.
    pub fn table(&self) -> String {
        TableKind::Main.name(&self.bridge)
    }

    /// The complete tables. `knows_way_back`: the kernel can look up the route to a packet's source
    /// in every chain, which Linux can since 5.19.
    pub fn tables<'a>(
        &self,
        pods: impl Iterator<Item = &'a PodInterface> + Clone,
        outer: &OuterInterfaces,
        routes: &PeerRoutes,
        containers: ContainerRules,
        knows_way_back: bool,
    ) -> [Table; 4] {
        let mut packets = self.forwarding(outer, routes, knows_way_back);
        if let Some(tunnels) = &outer.tunnels
            && self.uses_vxlan(&routes.switched)
        {
            self.keep_in_tunnels(&mut packets, tunnels);
        }
        if self.edge != Edge::Closed {
            self.keep_sources(&mut packets, pods.clone(), outer, &routes.old_ranges);
            self.steer(&mut packets, pods.clone(), routes);
        }
        [
            self.guard(pods.clone(), routes),
            self.with_edge(packets, pods.clone(), &routes.nodes),
            self.docker_guard(containers, pods.clone()),
            self.ports(pods, containers),
        ]
    }

    /// Whether a connection without an answer needs another client address: that of this machine,
    /// if it leaves the overlay, or that of the bridge, if this machine opened it.
    pub fn translates(&self, client: IpAddr, server: IpAddr, nodes: &BTreeSet<IpAddr>) -> bool {
        let mut routed = self.edge.routed().iter();
        let is_routed = routed.any(|net| net.contains(&server)) && !nodes.contains(&server);
        match [client, server].map(|address| self.ranges.contains(address)) {
            [true, false] => self.masquerade && !server.is_multicast() && !is_routed,
            [false, true] => true,
            [true, true] | [false, false] => false,
        }
    }
}

/// Prefix of the counters of DNS queries, which count no drops.
pub(crate) const QUERIES: &str = "queries";
/// The register after an interface's name.
pub(crate) const SECOND: Register = Register(4);
/// Index of every namespace's loopback interface (`LOOPBACK_IFINDEX`, include/net/flow.h).
pub const LOOPBACK_INDEX: u32 = 1;

/// Prefix of the names of pods' veths ([`AttachmentRef::host_veth`]).
pub const VETH_PREFIX: &str = "vw";
/// The address type for this machine's own addresses (linux/rtnetlink.h).
pub(crate) const RTN_LOCAL: u32 = 2;
/// The state bits of `IP_CT_ESTABLISHED` and `IP_CT_RELATED`.
pub(crate) const ANSWERED: u32 = 0b110;
/// The lowest priority that the kernel allows for NAT.
const FIRST_NAT: i32 = -199;
/// `IPS_DST_NAT`.
pub(crate) const DST_NAT: u32 = 1 << 5;
pub(crate) const NFPROTO_IPV4: u8 = 2;
pub(crate) const NFPROTO_IPV6: u8 = 10;
pub(crate) const ICMP: u8 = 1;
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
pub(crate) const SCTP: u8 = 132;
pub(crate) const DNS_PORT: u16 = 53;
/// Flags of TCP (RFC 9293 §3.1).
pub(crate) const SYN: u8 = 2;
pub(crate) const RST: u8 = 4;
pub(crate) const ACK: u8 = 16;
pub(crate) const ICMPV6: u8 = 58;
/// RFC 4861 §4.3 and §4.4.
pub(crate) const NEIGHBOUR_SOLICIT: u8 = 135;
pub(crate) const NEIGHBOUR_ADVERT: u8 = 136;

pub(crate) fn set(name: &str, key: &[Field], elements: BTreeSet<Element>) -> Set {
    Set {
        name: name.to_owned(),
        key: key.to_vec(),
        value: Vec::new(),
        ranges: false,
        counts: false,
        timeout: None,
        elements,
    }
}

pub(crate) fn rule(exprs: impl Into<Vec<Expr>>) -> Rule {
    Rule(exprs.into())
}

pub(crate) fn is(value: &[u8]) -> Expr {
    Expr::Compare(Operator::Is, value.to_vec())
}

pub(crate) fn is_not(value: &[u8]) -> Expr {
    Expr::Compare(Operator::IsNot, value.to_vec())
}

pub(crate) fn is_ipv4() -> Vec<Expr> {
    vec![Expr::Meta(Meta::Protocol), is(&[0x08, 0x00])]
}

pub(crate) fn is_ipv6() -> Vec<Expr> {
    vec![Expr::Meta(Meta::Protocol), is(&[0x86, 0xdd])]
}

pub(crate) fn load(base: Base, offset: u32, len: u32) -> Expr {
    Expr::Payload {
        base,
        offset,
        len,
        to: Register::FIRST,
    }
}

/// Compares bits of the four bytes at this offset from the transport header with zero, by [`is`] or
/// [`is_not`]. A shorter mask would be slower.
pub(crate) fn transport_bits(offset: u32, mask: [u8; 4], compare: fn(&[u8]) -> Expr) -> Vec<Expr> {
    vec![
        load(Base::Transport, offset, 4),
        Expr::Mask(mask.to_vec()),
        compare(&[0; 4]),
    ]
}

pub(crate) fn goto(chain: &str) -> Expr {
    Expr::Verdict(Verdict::Goto(chain.to_owned()))
}

pub(crate) fn constant(value: &[u8]) -> Expr {
    Expr::Constant {
        value: value.to_vec(),
        to: Register::FIRST,
    }
}

pub(crate) fn lookup(set: &str, absent: bool) -> Expr {
    Expr::Lookup {
        set: set.to_owned(),
        key: Register::FIRST,
        absent,
    }
}

/// Compares the address at this offset with a network, by [`is`] or [`is_not`].
fn within(offset: u32, network: IpNet, compare: fn(&[u8]) -> Expr) -> Vec<Expr> {
    vec![
        load(
            Base::Network,
            offset,
            u32::from(network.max_prefix_len() / 8),
        ),
        Expr::Mask(octets(network.netmask())),
        compare(&octets(network.network())),
    ]
}

/// Compares these bits of the packet's connection with zero, by [`is`] or [`is_not`].
pub(crate) fn flags(key: Tracked, bits: u32, compare: fn(&[u8]) -> Expr) -> [Expr; 3] {
    let to = Register::FIRST;
    [
        Expr::Tracked { key, to },
        Expr::Mask(bits.to_ne_bytes().to_vec()),
        compare(&[0; 4]),
    ]
}

/// Matches the packets of a connection's server.
pub(crate) fn is_reply() -> Vec<Expr> {
    let (key, to) = (Tracked::IsReply, Register::FIRST);
    vec![Expr::Tracked { key, to }, is(&[1])]
}

/// The family's set with those of these addresses that belong to it.
pub(crate) fn address_set(family: IpFamily, name: &str, all: &BTreeSet<IpAddr>) -> Set {
    let own = all.iter().filter(|address| family.has(**address));
    let elements = own.map(|address| octets(*address).into());
    set(&family.name(name), &[family.field()], elements.collect())
}

pub(crate) fn jump(chain: &str) -> Expr {
    Expr::Verdict(Verdict::Jump(chain.to_owned()))
}

pub(crate) fn chain(name: &str, hook: Option<Hook>, rules: Vec<Rule>) -> Chain {
    let name = name.to_owned();
    Chain { name, hook, rules }
}

pub(crate) const fn filter(at: HookPoint, priority: i32) -> Option<Hook> {
    let kind = ChainKind::Filter;
    Some(Hook { kind, at, priority })
}

const fn nat(at: HookPoint, priority: i32) -> Option<Hook> {
    let kind = ChainKind::Nat;
    Some(Hook { kind, at, priority })
}

pub(crate) fn accept() -> Expr {
    Expr::Verdict(Verdict::Accept)
}

pub(crate) fn drop_as(counter: &str) -> Vec<Expr> {
    vec![
        Expr::Count(counter.to_owned()),
        Expr::Verdict(Verdict::Drop),
    ]
}

pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

/// The address with these [`octets`].
fn address_of(octets: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from))
        .ok()
}

#[cfg(test)]
pub(crate) mod tests {
    use hostnet::nft::padded;

    use super::*;

    pub(crate) fn settings() -> RuleSettings {
        RuleSettings {
            bridge: "weft".into(),
            bridge_mac: Mac([2, 0, 0, 0, 0, 1]),
            tap: "weft-tap".into(),
            ranges: "dual".parse().unwrap(),
            seals: true,
            trusts_subnets: false,
            control_port: 6783,
            vxlan_port: 6784,
            vni: Vni::DEFAULT,
            sleeve_port: 6783,
            masquerade: true,
            spoof_guard: true,
            edge: Edge::default(),
            fixed: None,
        }
    }

    fn tables<'a>(
        settings: &RuleSettings,
        pods: impl Iterator<Item = &'a PodInterface> + Clone,
        knows_way_back: bool,
    ) -> [Table; 2] {
        let (outer, routes) = (OuterInterfaces::default(), PeerRoutes::default());
        let containers = ContainerRules::default();
        let [guard, forwarding, ..] =
            settings.tables(pods, &outer, &routes, containers, knows_way_back);
        [guard, forwarding]
    }

    fn pod() -> PodInterface {
        let attachment = AttachmentRef::new("c1", "eth0");
        let addresses = ["10.32.0.7/12", "fd00::7/64"].map(|net| net.parse().unwrap());
        PodInterface::new(&attachment, attachment.mac(), &addresses)
    }

    #[test]
    fn a_pod_may_use_each_of_its_addresses() {
        let pod = pod();
        let [guard, _] = tables(&settings(), [&pod].into_iter(), true);
        let allowed = |address: &IpAddr| {
            let mac = match address {
                IpAddr::V4(_) => [&pod.mac.0[..], &[0; 2]].concat(),
                IpAddr::V6(_) => Vec::new(),
            };
            let key = Element::from([padded(&pod.veth), mac, octets(*address)].concat());
            guard.sets.iter().any(|set| set.elements.contains(&key))
        };
        let own = [&pod.addresses[..], &[pod.mac.ipv6_link_local().into()]].concat();
        assert!(own.iter().all(allowed));
        assert!(!allowed(&"10.32.0.8".parse().unwrap()));
    }

    /// Packets from the node itself to pods are still masqueraded.
    #[test]
    fn without_masquerade_pods_keep_their_addresses() {
        let to_pods = [Expr::Meta(Meta::OutName), is(&padded("weft"))];
        for masquerade in [true, false] {
            let settings = RuleSettings {
                masquerade,
                ..settings()
            };
            let [_, table] = tables(&settings, [].into_iter(), true);
            let rules = table.chains.iter().flat_map(|chain| &chain.rules);
            let (inside, outside): (Vec<_>, Vec<_>) = rules
                .filter(|Rule(rule)| rule.contains(&Expr::Masquerade))
                .partition(|Rule(rule)| rule.starts_with(&to_pods));
            assert!(!inside.is_empty());
            assert_eq!(!outside.is_empty(), masquerade);
        }
    }

    /// Linux before 5.19 refuses the whole table otherwise.
    #[test]
    fn old_kernels_look_up_no_route_back_in_these_chains() {
        for knows_way_back in [false, true] {
            let [_, table] = tables(&settings(), [].into_iter(), knows_way_back);
            let chains = table.chains.iter();
            let mut rules = chains.flat_map(|chain| &chain.rules);
            let looks_up = rules.any(|Rule(rule)| rule.contains(&Expr::SourceInterface));
            assert_eq!(looks_up, knows_way_back);
        }
    }

    #[test]
    fn encrypted_node_has_no_hooks_for_vxlan() {
        for (seals, trusts_subnets, hooks) in [(false, false, 9), (true, true, 9), (true, false, 6)]
        {
            let settings = RuleSettings {
                seals,
                trusts_subnets,
                ..settings()
            };
            let tables = tables(&settings, [].into_iter(), true);
            let chains = tables.iter().flat_map(|table| &table.chains);
            assert_eq!(chains.filter_map(|chain| chain.hook).count(), hooks);
        }
    }

    #[test]
    fn each_bridge_has_its_own_tables() {
        let other = RuleSettings {
            bridge: "br1".into(),
            ..settings()
        };
        assert_eq!(
            (settings().table(), other.table()),
            ("weft".into(), "weft_br1".into())
        );
    }
}
