//! The table for the ports of containers. It exists only with Docker, Podman or a `hostPort`.
//! - Published ports of pods and of Podman's containers. Docker has rules of its own for them.
//! - Other machines reach containers by published ports only. Docker protects its networks like
//!   this, and weft's exception in the host's firewall would open them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use control::PublishedPorts;
use hostnet::nft::{Base, Expr, Family, HookPoint, Meta, Operator, Rule, Table, Tracked};
use ipnet::IpNet;

use super::Side::{Destination, Source};
use super::stamp::mark;
use super::{
    ANSWERED, DST_NAT, DockerShare, IpFamily, LOOPBACK, PodInterface, RTN_LOCAL, RuleSettings,
    SECOND, TableKind, UNPUBLISHED, accept, chain, constant, drop_as, filter, flags, is, is_ipv4,
    is_not, jump, load, nat, octets, rule, within,
};

/// The chain for connections to this machine.
const PUBLISHED: &str = "published";
const LOOPBACK_NET: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8);
const LOOPBACK_IPV6: IpNet = IpNet::new_assert(IpAddr::V6(Ipv6Addr::LOCALHOST), 128);
/// A Service on an address of the node outranks a `hostPort`, as with `portmap`. k3s's ServiceLB has
/// both, and only kube-proxy keeps the client's address.
const AFTER_SERVICES: i32 = -99;
/// The bit of the packet mark that asks for masquerading. `portmap` and netavark use it for the same.
pub(super) const HAIRPIN_MARK: u32 = 0x2000;

/// What the tables depend on, besides the pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ContainerRules {
    /// The addresses that Docker's containers may use.
    pub docker: DockerShare,
    /// Whether any node has containers of Docker or Podman.
    pub is_used: bool,
    /// Whether Docker's containers are closed until the router has admitted them.
    pub is_gated: bool,
}

impl RuleSettings {
    pub(crate) fn ports<'a>(
        &self,
        pods: impl Iterator<Item = &'a PodInterface>,
        containers: ContainerRules,
    ) -> Table {
        let (mut published, mut hairpin) = (Vec::new(), Vec::new());
        for pod in pods.filter(|pod| !pod.ports.is_empty()) {
            for address in IpFamily::ALL
                .into_iter()
                .filter_map(|family| self.target(pod, family))
            {
                published.extend(pod.ports.iter().flat_map(|ports| publish(ports, address)));
                hairpin.push(self::hairpin(address));
            }
        }
        if !published.is_empty() {
            // A translation ends the chain, so only its packet keeps the mark.
            published = [self.mark_pods(HAIRPIN_MARK), published, self.mark_pods(0)].concat();
        }
        let is_wanted = containers.docker != DockerShare::NoNetwork
            || containers.is_used
            || !published.is_empty();
        let to_machine = || {
            let is_local = [
                Expr::DestinationType,
                is(&RTN_LOCAL.to_ne_bytes()),
                jump(PUBLISHED),
            ];
            vec![rule(is_local)]
        };
        let untranslated = |network| {
            let spared = rule([Destination.within(network, is), vec![accept()]].concat());
            [vec![spared], to_machine()].concat()
        };
        // The kernel would refuse other machines' packets to 127.0.0.1, but only after they are
        // translated. It never routes from ::1, and clients try 127.0.0.1 after a refusal.
        let (arriving, sent) = (untranslated(LOOPBACK_NET), untranslated(LOOPBACK_IPV6));
        let chains = vec![
            chain(PUBLISHED, None, published),
            chain(
                "loopback",
                filter(HookPoint::PreRouting, -300),
                self.no_loopback().to_vec(),
            ),
            chain(
                "prerouting",
                nat(HookPoint::PreRouting, AFTER_SERVICES),
                arriving,
            ),
            chain("output", nat(HookPoint::Output, AFTER_SERVICES), sent),
            chain(
                "forward",
                filter(HookPoint::Forward, 0),
                self.unpublished(containers),
            ),
            chain("postrouting", nat(HookPoint::PostRouting, 100), hairpin),
        ];
        Table {
            family: Family::Inet,
            name: TableKind::Containers.name(&self.bridge),
            counters: [UNPUBLISHED, LOOPBACK].map(str::to_owned).to_vec(),
            sets: Vec::new(),
            chains: if is_wanted { chains } else { Vec::new() },
        }
    }

    /// The address to which a pod's ports lead. Another IPAM plugin may give it none of the range.
    pub(super) fn target(&self, pod: &PodInterface, family: IpFamily) -> Option<IpAddr> {
        let own = pod.addresses.iter().copied().filter(|own| family.has(*own));
        own.min_by_key(|own| !self.ranges.contains(*own))
    }

    /// Gives the bit [`HAIRPIN_MARK`] this value in the packets of pods.
    fn mark_pods(&self, value: u32) -> Vec<Rule> {
        let mark = mark(!HAIRPIN_MARK, value);
        let of_range = self.ranges.networks().map(|range| Source.within(range, is));
        let sources = of_range.chain([self.of_bridge()]);
        sources
            .map(|source| rule([&source[..], &mark].concat()))
            .collect()
    }

    /// For published ports on 127.0.0.1, the kernel routes such addresses by the bridge
    /// (CVE-2020-8558). Answers still have the bridge's address here.
    fn no_loopback(&self) -> [Rule; 2] {
        [12, 16].map(|offset| {
            let parts = [
                self.of_bridge(),
                is_ipv4(),
                within(offset, LOOPBACK_NET, is),
                drop_as(LOOPBACK),
            ];
            rule(parts.concat())
        })
    }

    /// A host is the way to the containers of all hosts. Without masquerading, the operator routes
    /// the range.
    fn unpublished(&self, containers: ContainerRules) -> Vec<Rule> {
        let closed = self.ranges.networks().filter_map(|range| {
            let of_docker = containers.docker.addresses();
            let closed = match containers.is_used {
                true => range,
                false => of_docker.filter(|_| range == self.ranges.ring())?,
            };
            let parts = [
                &Source.within(range, is_not)[..],
                &Destination.within(closed, is),
                &flags(Tracked::State, ANSWERED, is),
                &drop_as(UNPUBLISHED),
            ];
            Some(rule(parts.concat()))
        });
        let closed: Vec<_> = closed.collect();
        if closed.is_empty() || !self.masquerade {
            return Vec::new();
        }
        let passed = [
            self.of_bridge(),
            flags(Tracked::Status, DST_NAT, is_not).to_vec(),
        ];
        let routed = self.routed(Source).map(|(_, enters)| enters);
        let passed = passed.into_iter().chain(routed);
        let passed = passed.map(|condition| rule([condition, vec![accept()]].concat()));
        passed.chain(closed).collect()
    }
}

/// One rule for a range of ports that keep their numbers, and otherwise one for each.
fn publish(ports: &PublishedPorts, to: IpAddr) -> Vec<Rule> {
    let mut condition = IpFamily::of(to).packets();
    match ports.address {
        Some(address) if address.is_ipv4() != to.is_ipv4() => return Vec::new(),
        Some(address) if !address.is_unspecified() => {
            condition.extend([IpFamily::of(to).load(Destination), is(&octets(address))]);
        }
        _ => {}
    }
    condition.extend([
        Expr::Meta(Meta::L4Proto),
        is(&[ports.protocol]),
        load(Base::Transport, 2, 2),
    ]);
    let family = IpFamily::of(to).field();
    let translate = |port| [constant(&octets(to)), Expr::Translate { family, port }];
    let last = ports.host.saturating_add(ports.count.saturating_sub(1));
    if ports.host == ports.container && last > ports.host {
        let between = [(Operator::AtLeast, ports.host), (Operator::AtMost, last)];
        let between =
            between.map(|(operator, port)| Expr::Compare(operator, port.to_be_bytes().to_vec()));
        return vec![rule([&condition[..], &between, &translate(None)].concat())];
    }
    let pairs = (ports.host..=u16::MAX).zip(ports.container..=u16::MAX);
    let one = |(host, container): (u16, u16)| {
        let port = Expr::Constant {
            value: container.to_be_bytes().to_vec(),
            to: SECOND,
        };
        rule(
            [
                &condition[..],
                &[is(&host.to_be_bytes()), port],
                &translate(Some(SECOND)),
            ]
            .concat(),
        )
    };
    pairs.take(ports.count.into()).map(one).collect()
}

/// A container would answer another one directly, under an address that it has not asked for.
/// Connections through a Service have no mark, and keep their source.
fn hairpin(to: IpAddr) -> Rule {
    let bit = Expr::Mask(HAIRPIN_MARK.to_ne_bytes().to_vec());
    let parts = [
        &Destination.within(to.into(), is)[..],
        &[Expr::Meta(Meta::Mark), bit, is_not(&[0; 4])],
        &[Expr::Masquerade],
    ];
    rule(parts.concat())
}
