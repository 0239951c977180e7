//! Docker's guard: its containers can only use the addresses that Docker has got, whatever `--ip`
//! says. That holds from their first frame, and while no router runs.
//!
//! A container that the router has admitted may also use its own address, and add fixed ones, as
//! keepalived does.

use hostnet::nft::{Base, Expr, Family, Field, HookPoint, Meta, Rule, Table, padded};
use ipnet::IpNet;

use super::guard::{of_interface, router_advertisements};
use super::{
    ACK, NO_GATEWAY, PodInterface, ROUTER_ADVERTISEMENT, RuleSettings, SPOOFED_ADDRESS, TCP,
    TableKind, accept, chain, drop_as, filter, is, is_ipv4, is_ipv6, is_not, jump, lookup, octets,
    rule, set, transport_bits, within,
};

/// Docker calls its ports `veth` and seven hexadecimal digits. Other programs have other lengths.
const DOCKER_PREFIX: &[u8] = b"veth";
const DOCKER_LENGTH: usize = 11;
/// The chain for frames from these ports.
const OF_DOCKER: &str = "of_docker";
/// The ports of admitted containers, and those with their addresses.
const ADMITTED: &str = "admitted";
const ADDRESSES: &str = "addresses";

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

impl RuleSettings {
    /// `is_strict`: see [`EgressRules`](super::egress::EgressRules).
    pub(super) fn docker_guard<'a>(
        &self,
        share: DockerShare,
        pods: impl Iterator<Item = &'a PodInterface>,
        is_strict: bool,
    ) -> Table {
        let mut ports = set(ADMITTED, &[Field::Interface], [].into());
        let mut addresses = set(ADDRESSES, &[Field::Interface, Field::Ipv4], [].into());
        for pod in pods.filter(|pod| is_docker_port(&pod.veth) && share.addresses().is_some()) {
            let (port, own) = (padded(&pod.veth), pod.addresses.iter());
            let own = own.filter(|address| address.is_ipv4());
            let keys = own.map(|address| [port.clone(), octets(*address)].concat().into());
            addresses.elements.extend(keys);
            ports.elements.insert(port.into());
        }
        // Digits and small letters have the bit of the space, and the name ends after them. `nft`
        // lists mask and value as texts, so they cannot have zeros in between.
        let spaces = " ".repeat(DOCKER_LENGTH);
        let of_docker = [
            Expr::Meta(Meta::InName),
            is(DOCKER_PREFIX),
            Expr::Meta(Meta::InName),
            Expr::Mask(padded(&format!("{spaces}~"))),
            is(&padded(&spaces)),
            jump(OF_DOCKER),
        ];
        // The rules cannot tell the bridge of a port. But Docker has no other network in the range.
        let is_arp = vec![Expr::Meta(Meta::Protocol), is(&[0x08, 0x06])];
        let mut of_ipv4 = if is_strict {
            self.awaiting_exit()
        } else {
            Vec::new()
        };
        for (protocol, offset) in [(is_arp, 14), (is_ipv4(), 12)] {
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
        Table {
            family: Family::Bridge,
            name: TableKind::Containers.name(&self.bridge),
            counters: [SPOOFED_ADDRESS, ROUTER_ADVERTISEMENT]
                .into_iter()
                .chain(is_strict.then_some(NO_GATEWAY))
                .map(str::to_owned)
                .collect(),
            sets: vec![ports, addresses],
            chains: if share == DockerShare::NoNetwork {
                Vec::new()
            } else {
                chains
            },
        }
    }

    /// A new container may have the address of one that has ended, but another gateway. So it opens no
    /// connection to the outside until it is admitted.
    fn awaiting_exit(&self) -> Vec<Rule> {
        let range = self.ranges.ring();
        let is_new = vec![Expr::Meta(Meta::InName), lookup(ADMITTED, true)];
        let leaves = [
            is_ipv4(),
            within(12, range, is),
            within(16, range, is_not),
            is_new,
        ]
        .concat();
        let is_not_tcp = vec![Expr::Meta(Meta::L4Proto), is_not(&[TCP])];
        // Only TCP gets to this rule.
        let opens = transport_bits(12, [0, ACK, 0, 0], is);
        let dropped = |kind| rule([leaves.clone(), kind, drop_as(NO_GATEWAY)].concat());
        [is_not_tcp, opens].map(dropped).into()
    }
}
