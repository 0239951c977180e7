//! Docker's guard: its containers can only use the addresses that Docker has got, whatever `--ip`
//! says. That holds from their first frame, and while no router runs.
//!
//! A container that the router has admitted may also use its own address, and add fixed ones, as
//! keepalived does.
//!
//! Where policies may apply, the *gate* closes a container until it is admitted. It also drops ARP,
//! so the container keeps its first packets.

mod other_networks;

use hostnet::nft::{Base, Expr, Family, Field, HookPoint, Meta, Rule, Table, hash, padded};
use ipnet::IpNet;

use super::guard::{of_interface, router_advertisements};
use super::{
    ContainerRules, NOT_ADMITTED, PodInterface, ROUTER_ADVERTISEMENT, RuleSettings,
    SPOOFED_ADDRESS, TableKind, accept, chain, drop_as, filter, is, is_ipv4, is_ipv6, is_not, jump,
    lookup, octets, rule, set, within,
};
pub use other_networks::OtherGate;

/// Docker calls its ports `veth` and seven hexadecimal digits. Other programs have other lengths.
const DOCKER_PREFIX: &[u8] = b"veth";
const DOCKER_LENGTH: usize = 11;
/// The chain for frames from these ports.
const OF_DOCKER: &str = "of_docker";
/// The ports of admitted containers, and those with their addresses.
const ADMITTED: &str = "admitted";
const ADDRESSES: &str = "addresses";
/// Deepest control group of Docker. Older kernels count from the machine's root, also in a container.
const LEVELS: u32 = 8;

/// Docker's share of the range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DockerShare {
    /// Docker has no network on the bridge.
    #[default]
    NoNetwork,
    /// The addresses of its network belong to another node now.
    Lost,
    /// Its containers may use these.
    Addresses(IpNet),
}

impl DockerShare {
    /// For a network with these addresses, if there is one.
    pub fn of(addresses: Option<IpNet>) -> Self {
        addresses.map_or(Self::NoNetwork, Self::Addresses)
    }

    pub(super) const fn addresses(self) -> Option<IpNet> {
        match self {
            Self::Addresses(addresses) => Some(addresses),
            Self::NoNetwork | Self::Lost => None,
        }
    }
}

/// Whether Docker could have given this name to a port.
pub fn is_docker_port(name: &str) -> bool {
    name.len() == DOCKER_LENGTH && name.as_bytes().starts_with(DOCKER_PREFIX)
}

/// Conditions of which one matches the packets of programs in the control group with this ID.
pub fn in_control_group(id: u64) -> impl Iterator<Item = Vec<Expr>> {
    let id = hash(&id.to_ne_bytes()).to_ne_bytes();
    (1..=LEVELS).map(move |level| vec![Expr::ControlGroup(level), Expr::Hash(8), is(&id)])
}

/// Matches frames with one of Docker's ports on this side. Digits and small letters have the bit of
/// the space, and the name ends after them. `nft` lists mask and value as texts, so they cannot have
/// zeros in between.
fn docker_port(side: Meta) -> Vec<Expr> {
    let spaces = " ".repeat(DOCKER_LENGTH);
    vec![
        Expr::Meta(side),
        is(DOCKER_PREFIX),
        Expr::Meta(side),
        Expr::Mask(padded(&format!("{spaces}~"))),
        is(&padded(&spaces)),
    ]
}

/// The protocols of frames with an address of IPv4, each with the offset of the sender's.
fn senders() -> [(Vec<Expr>, u32); 2] {
    let is_arp = vec![Expr::Meta(Meta::Protocol), is(&[0x08, 0x06])];
    [(is_arp, 14), (is_ipv4(), 12)]
}

/// The rules that drop a subnet's frames from Docker's ports, and those to them, unless the set has the
/// port.
fn closed(open: &str, subnet: IpNet) -> [Vec<Rule>; 2] {
    let closed = |side, (protocol, offset)| {
        let is_new = vec![Expr::Meta(side), lookup(open, true)];
        let parts = [
            docker_port(side),
            is_new,
            protocol,
            within(offset, subnet, is),
        ];
        rule([parts.concat(), drop_as(NOT_ADMITTED)].concat())
    };
    let (senders, receiver) = match subnet {
        IpNet::V4(_) => (senders().into(), (is_ipv4(), 16)),
        IpNet::V6(_) => (vec![(is_ipv6(), 8)], (is_ipv6(), 24)),
    };
    let sent = senders.into_iter().map(|one| closed(Meta::InName, one));
    [sent.collect(), vec![closed(Meta::OutName, receiver)]]
}

/// A table with only the gate, which has admitted nobody. The rules cannot tell the bridge of a port.
/// But Docker has no other network in the range.
pub fn docker_gate(bridge: &str, range: IpNet) -> Table {
    let [sent, received] = closed(ADMITTED, range);
    Table {
        family: Family::Bridge,
        name: TableKind::Containers.name(bridge),
        counters: vec![NOT_ADMITTED.to_owned()],
        sets: vec![set(ADMITTED, &[Field::Interface], [].into())],
        chains: vec![
            chain("gate_in", filter(HookPoint::PreRouting, -352), sent),
            chain("gate_out", filter(HookPoint::PostRouting, 0), received),
        ],
    }
}

impl RuleSettings {
    pub(super) fn docker_guard<'a>(
        &self,
        containers: ContainerRules,
        pods: impl Iterator<Item = &'a PodInterface>,
    ) -> Table {
        let share = containers.docker;
        let mut ports = set(ADMITTED, &[Field::Interface], [].into());
        let mut addresses = set(ADDRESSES, &[Field::Interface, Field::Ipv4], [].into());
        for pod in pods.filter(|pod| is_docker_port(&pod.veth) && share.addresses().is_some()) {
            let (port, own) = (padded(&pod.veth), pod.addresses.iter());
            let own = own.filter(|address| address.is_ipv4());
            let keys = own.map(|address| [port.clone(), octets(*address)].concat().into());
            addresses.elements.extend(keys);
            ports.elements.insert(port.into());
        }
        let of_docker = [docker_port(Meta::InName), vec![jump(OF_DOCKER)]].concat();
        let mut of_ipv4 = Vec::new();
        for (protocol, offset) in senders() {
            let others = share.addresses().map(|own| within(offset, own, is_not));
            let in_range = within(offset, self.ranges.ring(), is);
            let foreign = [protocol, in_range, others.unwrap_or_default()].concat();
            let mut is_own = of_interface(offset, Base::Network, 4);
            is_own.extend([lookup(ADDRESSES, false), accept()]);
            let is_shared = self.fixed.map(|fixed| {
                let admitted = [Expr::Meta(Meta::InName), lookup(ADMITTED, false), accept()];
                [&within(offset, fixed, is)[..], &admitted].concat()
            });
            let ends = [Some(is_own), is_shared, Some(drop_as(SPOOFED_ADDRESS))];
            let ends = ends.into_iter().flatten();
            of_ipv4.extend(ends.map(|end| rule([foreign.clone(), end].concat())));
        }
        // Docker gives out no counterparts.
        let of_ipv6 = self.ranges.embedded().map(|range| {
            rule([is_ipv6(), within(8, range, is), drop_as(SPOOFED_ADDRESS)].concat())
        });
        let of_veth = [Expr::Meta(Meta::InName), is(DOCKER_PREFIX)];
        let devices = self.devices();
        let advertises = [&self.tap].into_iter().chain(&devices).map(|port| {
            let to_peers = [Expr::Meta(Meta::OutName), is(&padded(port))];
            rule([&of_veth, &to_peers, &router_advertisements()[..]].concat())
        });
        let chains = vec![
            chain(
                OF_DOCKER,
                None,
                of_ipv4.into_iter().chain(of_ipv6).collect(),
            ),
            chain(
                "prerouting",
                filter(HookPoint::PreRouting, -351),
                vec![rule(of_docker)],
            ),
            chain(
                "forward",
                filter(HookPoint::Forward, -200),
                advertises.collect(),
            ),
        ];
        let mut table = docker_gate(&self.bridge, self.ranges.ring());
        if !containers.is_gated {
            table.chains.clear();
        }
        if share != DockerShare::NoNetwork {
            table.chains.extend(chains);
        }
        let counters = [SPOOFED_ADDRESS, ROUTER_ADVERTISEMENT];
        table.counters.extend(counters.map(str::to_owned));
        table.sets = vec![ports, addresses];
        table
    }
}
