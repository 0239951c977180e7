//! Docker's guard: its containers can only use the addresses that Docker has got, whatever `--ip`
//! says. That holds from their first frame, and while no router runs.

use hostnet::nft::{Expr, Family, HookPoint, Meta, Table, padded};
use ipnet::IpNet;

use super::guard::router_advertisements;
use super::{
    ROUTER_ADVERTISEMENT, RuleSettings, SPOOFED_ADDRESS, chain, containers_table_of, drop_as,
    filter, is, is_ipv4, is_ipv6, is_not, jump, rule, within,
};

/// Docker calls its ports `veth` and seven hexadecimal digits. Other programs have other lengths.
const DOCKER_PREFIX: &[u8] = b"veth";
const DOCKER_LENGTH: usize = 11;
/// The chain for frames from these ports.
const OF_DOCKER: &str = "of_docker";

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
    pub(super) fn docker_guard(&self, share: DockerShare) -> Table {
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
        let of_ipv4 = [(is_arp, 14), (is_ipv4(), 12)].map(|(protocol, offset)| {
            let others = share.addresses().map(|own| within(offset, own, is_not));
            let parts = [
                protocol,
                within(offset, self.ranges.ring(), is),
                others.unwrap_or_default(),
            ];
            rule([parts.concat(), drop_as(SPOOFED_ADDRESS)].concat())
        });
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
            name: containers_table_of(&self.bridge),
            counters: [SPOOFED_ADDRESS, ROUTER_ADVERTISEMENT]
                .map(str::to_owned)
                .to_vec(),
            sets: Vec::new(),
            chains: if share == DockerShare::NoNetwork {
                Vec::new()
            } else {
                chains
            },
        }
    }
}
