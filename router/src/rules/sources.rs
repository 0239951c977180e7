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
        pods: impl Iterator<Item = &'a PodInterface>,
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
        let is_redirected = flags(Tracked::Status, DST_NAT, is_not);
        if outer.lacks_bridge_netfilter {
            // The bridge would deliver the answer without undoing the redirection.
            let to_bridge = [Expr::Meta(Meta::OutName), is(&self.bridge_name()), accept()];
            rules.push(rule([is_redirected.clone(), to_bridge].concat()));
        }
        let addresses: Vec<_> = pods.flat_map(|pod| &pod.addresses).copied().collect();
        for range in self.ranges.networks() {
            let family = IpFamily::from(range);
            let pairs = addresses
                .iter()
                .filter(|own| family.has(**own))
                .map(|own| octets(*own).repeat(2).into());
            table.sets.push(set(
                &family.name(PAIRS),
                &[family.field(); 2],
                pairs.collect(),
            ));
            // IPVS and Docker masquerade a pod's connection to itself without a mark.
            rules.push(rule(
                [pair(family, [Source, Destination], false), vec![accept()]].concat(),
            ));
            // The answer between two other nodes' pods would not pass this node, which has redirected it.
            let are_remote = [Source, Destination]
                .map(|side| pair(family, [side; 2], true))
                .concat();
            rules.push(rule(
                [
                    &is_redirected[..],
                    &between(range, range),
                    &are_remote,
                    &[accept()],
                ]
                .concat(),
            ));
            rules.push(kept(family, between(range, range)));
            for &old in old_ranges.iter().filter(|old| family.has(old.addr())) {
                // The old network would also hide outside clients, and policies allow a pod's node.
                let is_forwarded = vec![Expr::SourceType, is_not(&RTN_LOCAL.to_ne_bytes())];
                rules.push(kept(family, between(range, old)));
                for to_pod in [between(old, range), pair(family, [Destination; 2], false)] {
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

/// Matches if both addresses are those of one local pod, or with `absent` if they are not.
pub(super) fn pair(family: IpFamily, [first, second]: [Side; 2], absent: bool) -> Vec<Expr> {
    let (offset, len) = family.place(second);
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
            lookup(&family.name(PAIRS), absent),
        ],
    ]
    .concat()
}

pub(super) fn kept(family: IpFamily, mut condition: Vec<Expr>) -> Rule {
    condition.extend([family.load(Source), Expr::TranslateSource(family.field())]);
    rule(condition)
}
