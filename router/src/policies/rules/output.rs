//! Judges the packets that the node sends for others. They miss the hook `forward`.
//!
//! - IPVS takes a Service's packet at the input hook, and sends it on with the client's address.
//! - Docker's proxy opens a connection of its own for a client of a published port. Nothing shows who
//!   that is, so it gets only the ports that policies open to everybody.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hostnet::nft::{Chain, Expr, HookPoint, Meta, Rule};

use super::recovery::judge_as;
use super::roles::{End, Roles};
use super::{
    ADDRESS, BEFORE_FILTER, EGRESS, Enforced, IF_ALLOWED, INGRESS, JUDGE, NO_CONNECTION, PORT,
    PORT_KEY, PORT_SET, PROTOCOL, PROXIED, PolicyRules, find, find_side, has_state, if_saved_copy,
    tcp_flags, zeros,
};
use crate::rules::{
    IpFamily, RST, RTN_LOCAL, Side, accept, chain, drop_as, filter, goto, in_control_group, is,
    is_docker_port, is_not, is_reply, jump, lookup, rule,
};

/// The set of [`proxied_pods`], for each family, and the map with the ports that their profiles open
/// to everybody.
pub(super) const OF_DOCKER: &str = "docker_pods";
pub(super) const PUBLIC_PORTS: &str = "public_ports";
/// Names of chains.
const FOR_SERVICE: &str = "for_service";
const OF_PROXY: &str = "of_proxy";
const TO_DOCKER: &str = "to_docker";

/// The addresses of Docker's containers to which ingress policies apply.
pub(super) fn proxied_pods(enforced: &Enforced) -> BTreeSet<IpAddr> {
    let pods = enforced.pods.iter().filter(|pod| is_docker_port(&pod.veth));
    let addresses = pods.flat_map(|pod| pod.all_addresses());
    let is_isolated = |address: &IpAddr| enforced.verdicts.ingress.pods.contains_key(address);
    addresses.filter(is_isolated).collect()
}

impl PolicyRules {
    /// The chains, each after those that it jumps to.
    pub(super) fn output_chains(&self, enforced: &Enforced) -> Vec<Chain> {
        let (mut chains, mut rules) = (Vec::new(), Vec::new());
        let is_in = |family: IpFamily, side, set| {
            let address = vec![family.load(side), lookup(&family.name(set), false)];
            [family.packets(), address].concat()
        };
        if !proxied_pods(enforced).is_empty() {
            chains.push(chain(OF_PROXY, None, self.of_proxy()));
            chains.push(chain(TO_DOCKER, None, to_docker(enforced.docker_group)));
            rules.extend(IpFamily::ALL.map(|family| {
                let to_pod = is_in(family, Side::Destination, OF_DOCKER);
                rule([to_pod, vec![jump(TO_DOCKER)]].concat())
            }));
        }
        // No user has this ID, so the rule matches all packets of the node's programs.
        rules.push(rule([Expr::Meta(Meta::User), is_not(&[0xff; 4]), accept()]));
        for family in IpFamily::ALL {
            let sides = [(Side::Source, EGRESS), (Side::Destination, INGRESS)];
            rules.extend(sides.map(|(side, direction)| {
                let judged = vec![goto(FOR_SERVICE)];
                rule([is_in(family, side, direction.isolated), judged].concat())
            }));
        }
        chains.push(chain(FOR_SERVICE, None, for_service()));
        let hook = filter(HookPoint::Output, BEFORE_FILTER);
        chains.push(chain("output", hook, rules));
        chains
    }

    fn of_proxy(&self) -> Vec<Rule> {
        let is_public = IpFamily::ALL.map(|family| {
            let roles = Roles::FromClient;
            let parts = [
                family.packets(),
                vec![zeros(PORT_KEY)],
                find_side(family, roles, End::Server, INGRESS.pods, PORT_SET),
                vec![roles.protocol(PROTOCOL), roles.port(End::Server, PORT)],
                vec![find(PUBLIC_PORTS, PORT_KEY, ADDRESS), accept(), IF_ALLOWED],
            ];
            rule(parts.concat())
        });
        let denied = [self.log(PROXIED), rule(drop_as(INGRESS.counter))];
        [&[if_saved_copy()][..], &is_public, &denied].concat()
    }
}

/// Without Docker's control group, each of the node's programs may be the proxy.
fn to_docker(group: Option<u64>) -> Vec<Rule> {
    let has_user = vec![Expr::Meta(Meta::User), is_not(&[0xff; 4])];
    let senders = group.map_or_else(|| vec![has_user], |id| in_control_group(id).collect());
    let senders = senders.into_iter();
    let judged = senders.map(|sender| rule([sender, vec![goto(OF_PROXY)]].concat()));
    let answers = rule([is_reply(), vec![accept()]].concat());
    [answers].into_iter().chain(judged).collect()
}

/// The input hook may have marked the connection, if it was for a port of the node. So each packet
/// is judged.
fn for_service() -> Vec<Rule> {
    // The kernel also sends errors and resets, the latter under a pod's address.
    let of_kernel = [
        is_reply(),
        vec![Expr::SourceType, is(&RTN_LOCAL.to_ne_bytes())],
        [tcp_flags(RST), vec![is(&[RST])]].concat(),
    ];
    let mut rules = Vec::from(of_kernel.map(|kind| rule([kind, vec![accept()]].concat())));
    rules.push(if_saved_copy());
    for family in IpFamily::ALL {
        let untracked = [family.packets(), has_state(NO_CONNECTION)].concat();
        rules.extend([
            rule([untracked.clone(), judge_as(family, Roles::FromClient)].concat()),
            rule([untracked, vec![accept()]].concat()),
            rule([family.packets(), vec![goto(&family.name(JUDGE))]].concat()),
        ]);
    }
    rules
}
