//! Copies trusted DNS answers to the router, and holds a first packet until the router has read
//! them. The answers themselves never wait.
//!
//! These chains allow and deny nothing. A held packet goes on to the chain `forward`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use hostnet::nft::{Base, Chain, Expr, HookPoint, Meta, Rule, Set, Table, Tracked, padded};

use super::roles::{End, Roles};
use super::{ADDRESS, BEFORE_FILTER, Direction, EGRESS, NEW_CONNECTION, PolicyRules, is_protocol};
use crate::rules::{
    ANSWERED, DNS_PORT, IpFamily, Side, TCP, UDP, accept, address_set, chain, filter, flags, goto,
    is, is_not, is_reply, load, lookup, rule,
};

/// The text of a logged answer to the node itself.
pub const FOR_NODE: &str = "node";
/// Counts the answers that exceed `ANSWER_RATE`.
pub const ANSWERS_SKIPPED: &str = "policy_answers_skipped";
/// Bytes of an answer that are copied.
pub const ANSWER_LEN: u32 = 0xffff;
/// Packets per second for each pod, so that one cannot fill the log or the queue.
const ANSWER_RATE: u32 = 5000;
const HOLD_RATE: u32 = 1000;
/// After source NAT has restored the address and port that the client has asked.
const AFTER_NAT: i32 = 200;

/// Names of the sets, for each family.
const RESOLVERS: &str = "resolvers";
const WATCHED: &str = "watched_pods";
const NAMING: &str = "pods_with_names";
const ANSWER_RATES: &str = "answer_rates";
const HOLD_RATES: &str = "hold_rates";
/// Names of chains.
const COPY: &str = "copy_answer";

/// Judges as [`EGRESS`] does, but holds what that would deny.
const HELD: Direction = Direction {
    chain: "egress_or_hold",
    denied: "hold",
    ..EGRESS
};

/// Whose DNS answers the router reads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Watch {
    /// The number of the log group and of the queue.
    pub group: u16,
    /// The trusted resolvers.
    pub resolvers: BTreeSet<IpAddr>,
    /// The pods whose answers are copied.
    pub pods: BTreeSet<IpAddr>,
    /// Whether the node's own are copied too. Docker and Podman ask for their containers.
    pub has_node: bool,
    /// The pods whose first packets are held. `None` if the kernel cannot.
    pub held: Option<BTreeSet<IpAddr>>,
}

impl PolicyRules {
    pub(super) fn watch(&self, table: &mut Table, watch: &Watch) {
        table.counters.push(ANSWERS_SKIPPED.to_owned());
        table.sets.extend(addresses(RESOLVERS, &watch.resolvers));
        table.sets.extend(addresses(WATCHED, &watch.pods));
        table.sets.extend(rates(ANSWER_RATES));
        table.chains.extend(copying(watch));
        if let Some(held) = &watch.held {
            table.sets.extend(addresses(NAMING, held));
            table.sets.extend(rates(HOLD_RATES));
            table.chains.extend(self.holding(watch.group));
        }
    }

    fn holding(&self, queue: u16) -> Vec<Chain> {
        let client = |family| Roles::Tracked.address(family, End::Client, ADDRESS);
        let hold = IpFamily::ALL.map(|family| {
            let limit = Expr::LimitEach(family.name(HOLD_RATES), HOLD_RATE);
            rule(
                [
                    family.packets(),
                    vec![family.load(Side::Source), limit, Expr::Queue(queue)],
                ]
                .concat(),
            )
        });
        let judge = IpFamily::ALL.map(|family| {
            let of_pod = vec![
                Expr::Meta(Meta::InName),
                is(&padded(&self.bridge)),
                client(family),
                lookup(&family.name(NAMING), false),
                goto(&family.name(HELD.chain)),
            ];
            rule([family.packets(), of_pod].concat())
        });
        let is_old = rule([&flags(Tracked::State, NEW_CONNECTION, is)[..], &[accept()]].concat());
        let mut chains = vec![chain(HELD.denied, None, hold.into())];
        chains.extend(IpFamily::ALL.map(|family| HELD.chain(family, Roles::Tracked)));
        let hook = filter(HookPoint::Forward, BEFORE_FILTER - 1);
        chains.push(chain(
            "first_packets",
            hook,
            [&[is_old][..], &judge].concat(),
        ));
        chains
    }
}

fn copying(watch: &Watch) -> Vec<Chain> {
    let log = |prefix: &str| Expr::Log {
        group: watch.group,
        len: ANSWER_LEN,
        prefix: prefix.to_owned(),
    };
    let is_in = |family: IpFamily, load, set| vec![load, lookup(&family.name(set), false)];
    let for_pod = |family: IpFamily| {
        [
            is_in(family, family.load(Side::Destination), WATCHED),
            vec![goto(COPY)],
        ]
        .concat()
    };
    // Conntrack knows that the client has asked this resolver, also through a Service.
    let was_asked = |family| {
        let asked = Roles::Asked.address(family, End::Server, ADDRESS);
        [is_reply(), is_in(family, asked, RESOLVERS)].concat()
    };
    // A cache on the node turns conntrack off. But only the node's own packets pass this hook.
    let is_local = |family: IpFamily| {
        let source = is_in(family, family.load(Side::Source), RESOLVERS);
        [&flags(Tracked::State, ANSWERED, is)[..], &source].concat()
    };
    let skipped = rule([Expr::Count(ANSWERS_SKIPPED.to_owned())]);
    let copy = IpFamily::ALL.map(|family| {
        let limit = Expr::LimitEach(family.name(ANSWER_RATES), ANSWER_RATE);
        rule(
            [
                family.packets(),
                vec![family.load(Side::Destination), limit, log(""), accept()],
            ]
            .concat(),
        )
    });
    let hooked = |name, at, rules| chain(name, filter(at, AFTER_NAT), rules);
    let mut chains = vec![
        chain(
            COPY,
            None,
            [&copy[..], std::slice::from_ref(&skipped)].concat(),
        ),
        hooked(
            "answers",
            HookPoint::PostRouting,
            answers(|family| [was_asked(family), for_pod(family)].concat()),
        ),
        hooked(
            "local_answers",
            HookPoint::Output,
            answers(|family| [is_local(family), for_pod(family)].concat()),
        ),
    ];
    if watch.has_node {
        let name = format!("{COPY}_for_node");
        let copy = rule([Expr::Limit(ANSWER_RATE), log(FOR_NODE), accept()]);
        let rules = answers(|family| [was_asked(family), vec![goto(&name)]].concat());
        chains.push(chain(&name, None, vec![copy, skipped]));
        chains.push(hooked("node_answers", HookPoint::Input, rules));
    }
    chains
}

/// Rules for the packets from a DNS server. Every packet meets them, so the port comes first.
fn answers(rest: impl Fn(IpFamily) -> Vec<Expr>) -> Vec<Rule> {
    let port = |compare: fn(&[u8]) -> Expr| {
        vec![
            load(Base::Transport, 0, 2),
            compare(&DNS_PORT.to_be_bytes()),
        ]
    };
    let mut rules = vec![rule([port(is_not), vec![accept()]].concat())];
    for family in IpFamily::ALL {
        let of_protocol = |protocol| {
            rule(
                [
                    family.packets(),
                    is_protocol(protocol),
                    port(is),
                    rest(family),
                ]
                .concat(),
            )
        };
        rules.extend([UDP, TCP].map(of_protocol));
    }
    rules
}

fn addresses(name: &str, all: &BTreeSet<IpAddr>) -> [Set; 2] {
    IpFamily::ALL.map(|family| address_set(family, name, all))
}

fn rates(name: &str) -> [Set; 2] {
    addresses(name, &BTreeSet::new()).map(|set| Set {
        timeout: Some(Duration::from_secs(10)),
        ..set
    })
}
