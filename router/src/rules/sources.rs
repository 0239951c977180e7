//! Keeps the source address between pods, whatever NAT rules other programs have on the node.
//!
//! The first translation of a connection counts. This chain comes first, and its translation changes
//! nothing. It leaves out the connections whose answers need masquerading to find their way back.

use hostnet::nft::{Base, Expr, HookPoint, Meta, Register, Rule, Table, Tracked};
use ipnet::IpNet;

use super::Side::{Destination, Source};
use super::containers::HAIRPIN_MARK;
use super::{
    DST_NAT, FIRST_NAT, IpFamily, OuterInterfaces, PodInterface, RTN_LOCAL, RuleSettings, Side,
    accept, chain, flags, is, is_not, lookup, nat, octets, rule, set,
};

/// The bit with which kube-proxy asks for masquerading, by default.
const SERVICE_MARK: u32 = 0x4000;
/// The set with each local pod's address twice. nftables cannot compare two fields of a packet.
const PAIRS: &str = "pod_pairs";

impl RuleSettings {
    /// Adds the chain. `old_ranges` are those of a pod network that weft is replacing.
    pub(super) fn keep_sources<'a>(
        &self,
        table: &mut Table,
        pods: impl Iterator<Item = &'a PodInterface> + Clone,
        outer: &OuterInterfaces,
        old_ranges: &[IpNet],
    ) {
        let marks = Expr::Mask((SERVICE_MARK | HAIRPIN_MARK).to_ne_bytes().to_vec());
        let mut rules = vec![rule([
            Expr::Meta(Meta::Mark),
            marks,
            is_not(&[0; 4]),
            accept(),
        ])];
        if outer.lacks_bridge_netfilter {
            // The bridge would deliver the answer without undoing the redirection.
            rules.push(rule(
                [&flags(Tracked::Status, DST_NAT, is_not)[..], &[accept()]].concat(),
            ));
        }
        for range in self.ranges.networks() {
            let family = IpFamily::from(range);
            let addresses = pods.clone().flat_map(|pod| &pod.addresses);
            let pairs = addresses
                .filter(|own| family.has(**own))
                .map(|own| octets(*own).repeat(2).into());
            table.sets.push(set(
                &family.name(PAIRS),
                &[family.field(); 2],
                pairs.collect(),
            ));
            // IPVS and Docker masquerade a pod's connection to itself without a mark.
            rules.push(rule([is_pair(family, Source), vec![accept()]].concat()));
            rules.push(kept(family, between(range, range)));
            for &old in old_ranges.iter().filter(|old| family.has(old.addr())) {
                // The old network would also hide outside clients, and policies allow a pod's node.
                let is_forwarded = vec![Expr::SourceType, is_not(&RTN_LOCAL.to_ne_bytes())];
                rules.push(kept(family, between(range, old)));
                for to_pod in [between(old, range), is_pair(family, Destination)] {
                    rules.push(kept(family, [to_pod, is_forwarded.clone()].concat()));
                }
            }
        }
        table.chains.push(chain(
            "pod_sources",
            nat(HookPoint::PostRouting, FIRST_NAT),
            rules,
        ));
    }
}

fn between(from: IpNet, to: IpNet) -> Vec<Expr> {
    [Source.within(from, is), Destination.within(to, is)].concat()
}

/// Matches if this address and the destination are those of one local pod.
fn is_pair(family: IpFamily, first: Side) -> Vec<Expr> {
    let (offset, len) = family.place(Destination);
    let second = Expr::Payload {
        base: Base::Network,
        offset,
        len,
        to: Register(family.words()),
    };
    [
        family.packets(),
        vec![
            family.load(first),
            second,
            lookup(&family.name(PAIRS), false),
        ],
    ]
    .concat()
}

fn kept(family: IpFamily, mut condition: Vec<Expr>) -> Rule {
    condition.extend([family.load(Source), Expr::TranslateSource(family.field())]);
    rule(condition)
}
