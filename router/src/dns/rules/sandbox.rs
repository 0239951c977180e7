//! The table inside a container of Docker. It takes queries before Docker's resolver gets them.

use std::net::{IpAddr, Ipv4Addr};

use hostnet::nft::{
    ChainKind, Expr, Family, Field, HookPoint, Meta, Rule, Table, Tracked, Verdict,
};

use super::{
    DSTNAT, IN_DOMAIN, KNOWN, LONGEST_KNOWN, Lease, NAMES, OWN_MARK, asks, before_conntrack,
    elements, hooked, is_known, is_own, is_taken, name_chains, take, tracked, translate,
};
use crate::rules::{Side, TCP, TableKind, accept, chain, constant, is, is_not, jump, rule, set};

/// The address of Docker's resolver in each container. weft's server has it too, because a firewall
/// in the container may admit no other.
pub(in crate::dns) const EMBEDDED: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));

/// The chain for TCP segments that go to Docker's resolver, because no lease lasts. The
/// connections that a router takes have a conntrack mark.
const UNSERVED: &str = "unserved";
/// Where their name is: after a TCP header with timestamps, the length, and the header of DNS.
const TCP_NAME: usize = 32 + 2 + 12;

/// What the table depends on, besides the names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SandboxRules {
    /// The router's bridge.
    pub bridge: String,
    /// What may follow a name.
    pub domain: String,
    /// The server's UDP port. It is also the number of the zone, so that conntrack entries for an
    /// earlier port do not apply.
    pub udp: u16,
    /// The server's TCP port.
    pub tcp: u16,
    /// Whether the server gets all queries while its lease lasts. Such a table is quick to install.
    pub takes_all: bool,
}

impl SandboxRules {
    /// The table for these values of [`name_hashes`](super::name_hashes).
    pub fn table(&self, hashes: impl Iterator<Item = u32>) -> Table {
        let [known, in_domain] = match self.takes_all {
            true => [
                chain(KNOWN, None, vec![take(Lease::Containers.lasts(), self.udp)]),
                chain(IN_DOMAIN, None, Vec::new()),
            ],
            false => name_chains(&self.domain, self.udp),
        };
        // Docker would answer these with the wrong container.
        let dropped = |len| [is_known(TCP_NAME, len), vec![Expr::Verdict(Verdict::Drop)]].concat();
        let unserved = (3..=LONGEST_KNOWN)
            .filter(|_| !self.takes_all)
            .map(dropped)
            .map(rule);
        let over_tcp = vec![
            Expr::Meta(Meta::L4Proto),
            is(&[TCP]),
            tracked(Tracked::Mark),
            is_not(&OWN_MARK.to_ne_bytes()),
            jump(UNSERVED),
        ];
        let translated = vec![pass_own(), rule([to_docker(), over_tcp].concat())];
        let at = HookPoint::Output;
        let names = set(NAMES, &[Field::Hash], elements(hashes));
        Table {
            family: Family::Inet,
            name: TableKind::Names.name(&self.bridge),
            counters: Vec::new(),
            sets: vec![names, Lease::Containers.set()],
            chains: vec![
                known,
                in_domain,
                chain(UNSERVED, None, unserved.collect()),
                before_conntrack(&self.bridge, "asked", at, self.asked()),
                hooked("output", ChainKind::Nat, at, DSTNAT, self.output()),
                hooked("translated", ChainKind::Filter, at, 0, translated),
            ],
        }
    }

    fn asked(&self) -> Vec<Rule> {
        let leases = [Lease::Containers, Lease::Handover];
        let mut rules = Vec::from(leases.map(|lease| lease.renewed(self.udp)));
        rules.push(pass_own());
        rules.extend([KNOWN, IN_DOMAIN].map(|chain| asks(&to_docker(), chain)));
        rules
    }

    fn output(&self) -> Vec<Rule> {
        let datagrams = [is_taken(self.udp), translate(EMBEDDED, self.udp)];
        let connections = [
            to_docker(),
            Lease::Containers.connections(),
            vec![constant(&OWN_MARK.to_ne_bytes()), Expr::SetMark],
            translate(EMBEDDED, self.tcp),
        ];
        vec![
            pass_own(),
            rule(datagrams.concat()),
            rule(connections.concat()),
        ]
    }
}

fn to_docker() -> Vec<Expr> {
    Side::Destination.within(EMBEDDED.into(), is)
}

fn pass_own() -> Rule {
    rule([is_own(), vec![accept()]].concat())
}
