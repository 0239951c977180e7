//! Judges the connections of pods to their own node.
//!
//! Whatever reaches the input hook is for the node, so the rules need no list of its addresses.

use hostnet::nft::{Chain, Expr, HookPoint, Meta, Rule, Tracked, padded};

use super::recovery::RECOVER_INPUT;
use super::roles::{End, Roles};
use super::{
    ADDRESS, AUDIT, BEFORE_FILTER, CLASS, Direction, EGRESS, Enforced, Generation, IF_PEER,
    NETWORKS, NO_CONNECTION, OWN_NODE, PEERS, PolicyRules, REMEMBER, find_side, has_state,
    if_saved_copy, is_protocol, pass_discovery, tracked,
};
use crate::rules::{
    DNS_PORT, DST_NAT, IpFamily, TCP, UDP, accept, chain, filter, flags, goto, is, is_not, jump,
    lookup, rule,
};

pub(super) const TO_NODE: Direction = Direction {
    chain: "egress_to_node",
    classes: &[OWN_NODE],
    ..EGRESS
};

/// Names of chains. No generation changes them: the kernel reads all elements of a map for a new
/// rule that uses it.
const JUDGE_NODE: &str = "to_node";
const JUDGE_KNOWN: &str = "to_known_address";
const JUDGE_UNTRACKED: &str = "to_node_untracked";

/// IPVS makes the addresses of Services local, and takes their packets at priority 99
/// (net/netfilter/ipvs/ip_vs_core.c). They are not for the node.
const AFTER_IPVS: i32 = 110;

impl PolicyRules {
    /// The chains, each after those that it jumps to.
    pub(super) fn input_chains(&self, enforced: &Enforced, generation: Generation) -> Vec<Chain> {
        let mut chains = Vec::from(IpFamily::ALL.map(|one| TO_NODE.chain(one, Roles::Tracked)));
        let input = |name, priority, judge| {
            let mut rules = vec![rule([
                Expr::Meta(Meta::InName),
                is_not(&padded(&self.bridge)),
                accept(),
            ])];
            rules.extend(self.remembered(generation));
            rules.extend([
                if_saved_copy(),
                rule([jump(RECOVER_INPUT)]),
                rule([goto(judge)]),
            ]);
            chain(name, filter(HookPoint::Input, priority), rules)
        };
        chains.extend([
            chain(JUDGE_UNTRACKED, None, judge_untracked()),
            chain(JUDGE_NODE, None, judge_node()),
            chain(JUDGE_KNOWN, None, judge_known()),
            // Also without egress policies, because a later one needs the recorded roles.
            input("input", BEFORE_FILTER, JUDGE_KNOWN),
        ]);
        // The removal of any hook drops the packets that wait for DNS answers.
        let is_needed = enforced.watch.is_some() || !enforced.audited.is_empty();
        if is_needed || !enforced.verdicts.kept_from_node().is_empty() {
            chains.push(input("input_after_ipvs", AFTER_IPVS, JUDGE_NODE));
        }
        chains
    }
}

/// Judges the addresses that other nodes know this one by.
fn judge_known() -> Vec<Rule> {
    let is_known = |family: IpFamily| {
        let is_peer = find_side(family, Roles::Tracked, End::Server, PEERS, CLASS);
        rule([family.packets(), is_peer, vec![goto(JUDGE_NODE), IF_PEER]].concat())
    };
    IpFamily::ALL.map(is_known).to_vec()
}

fn judge_node() -> Vec<Rule> {
    let untracked = [has_state(NO_CONNECTION), vec![goto(JUDGE_UNTRACKED)]];
    let mut rules = vec![rule(untracked.concat())];
    for family in IpFamily::ALL {
        let remember = |condition: Vec<Expr>| {
            rule(
                [
                    family.packets(),
                    condition,
                    vec![goto(&family.name(REMEMBER))],
                ]
                .concat(),
            )
        };
        let client = Roles::Tracked.address(family, End::Client, ADDRESS);
        let may_ask = EGRESS.allows(family, Roles::Asked, NETWORKS);
        let queries = [UDP, TCP].map(|protocol| [is_redirected_query(protocol), may_ask.clone()]);
        rules.extend(queries.map(|query| remember(query.concat())));
        rules.extend([
            TO_NODE.judge(family, Roles::Tracked),
            remember(TO_NODE.isolates(family, Roles::Tracked)),
            remember(vec![client, lookup(&family.name(AUDIT), false)]),
        ]);
    }
    rules
}

/// Matches the DNS queries that the router takes on their way to a resolver.
fn is_redirected_query(protocol: u8) -> Vec<Expr> {
    let ports = [
        tracked(Tracked::AskedPort, ADDRESS),
        is(&DNS_PORT.to_be_bytes()),
        tracked(Tracked::ServerPort, ADDRESS),
        is_not(&DNS_PORT.to_be_bytes()),
    ];
    [
        &flags(Tracked::Status, DST_NAT, is_not)[..],
        &is_protocol(protocol),
        &ports,
    ]
    .concat()
}

/// DNS caches on nodes turn connection tracking off.
fn judge_untracked() -> Vec<Rule> {
    let judged = IpFamily::ALL.map(|family| TO_NODE.judge(family, Roles::FromClient));
    [&pass_discovery()[..], &judged].concat()
}
