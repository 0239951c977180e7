//! Judges connections whose conntrack entry was lost: flushed, expired, or closed by a forged reset.
//!
//! Conntrack takes the sender of the next packet for the client. If that is the server, the new
//! entry is *mirrored*: it could end an allowed connection, or revive a denied one. So the rules
//! record the roles of allowed connections in sets, which outlive the entries. A record allows
//! nothing by itself, because the current policies judge the packet.
//!
//! A TCP connection without a record goes on if policies allow it with either end as the client.
//! Otherwise it is reset. Neither its entry nor a mirrored one gets a mark, so all their packets
//! come here.

use std::collections::BTreeSet;
use std::time::Duration;

use hostnet::nft::{
    Base, Chain, Expr, Field, Register, Rule, Set, Tracked, TrackedConnection, Verdict,
};

use super::node::TO_NODE;
use super::roles::{End, Roles};
use super::{
    ADDRESS, DENIED, EGRESS, INGRESS, JUDGE, NEW_CONNECTION, NO_CONNECTION, PolicyRules, RESET,
    UNRECORDED, goto, has_state, is_original, is_protocol, jump, of_isolated_pods, tcp_flags,
    tracked,
};
use crate::rules::{
    ACK, DENIED_STRAY, DST_NAT, ICMP, ICMPV6, IpFamily, RST, SYN, TCP, UDP, accept, chain, drop_as,
    flags, is, is_not, is_reply, load, lookup, octets, rule, set, transport_bits,
};

/// The chain that records the roles of the packet's entry.
pub(super) const RECORD: &str = "record";
/// The chain that judges forwarded packets, or returns if their entry has the right roles.
pub(super) const RECOVER: &str = "recover";
/// The same for pods' packets to their node.
pub(super) const RECOVER_INPUT: &str = "recover_input";
/// The chain that resets a TCP connection without a record, and returns for others.
pub(super) const RESET_UNKNOWN: &str = "reset_unknown";
const SEND_RESET: &str = "send_reset";

const RETURN: Expr = Expr::Verdict(Verdict::Return);
const SENDERS: [Roles; 2] = [Roles::FromClient, Roles::FromServer];

/// A set for each family, to which rules add connections. The kernel limits each to 65,535.
pub(in crate::policies) struct Records {
    /// The name of the sets, without the family.
    pub(in crate::policies) name: &'static str,
    protocol: u8,
    /// The ports in a key, after the addresses of client and server.
    ports: &'static [End],
    /// Conntrack's default for an established connection.
    timeout: Duration,
}

/// A client's connections to one port share a record, so short connections do not fill the set.
pub(in crate::policies) const TCP_ROLES: Records = Records {
    name: "tcp_roles",
    protocol: TCP,
    ports: &[End::Server],
    timeout: Duration::from_secs(432_000),
};

/// UDP has no handshake. Without the client's port, a server could reach all ports of its clients.
pub(in crate::policies) const UDP_ROLES: Records = Records {
    name: "udp_roles",
    protocol: UDP,
    ports: &[End::Client, End::Server],
    timeout: Duration::from_secs(120),
};

/// The entries that conntrack has picked up without a record. They may be mirrored.
const UNKNOWN_ROLES: Records = Records {
    name: "unknown_roles",
    ports: &[End::Client, End::Server],
    ..TCP_ROLES
};

impl Records {
    /// The keys that an entry of conntrack may depend on: its own, and the mirrored one.
    pub(in crate::policies) fn keys(
        &self,
        one: &TrackedConnection,
    ) -> impl Iterator<Item = Vec<u8>> {
        let (client, server) = ((one.client, one.client_port), (one.server, one.port));
        let both = [(client, server), (server, client)].into_iter();
        both.filter(|_| one.protocol == self.protocol)
            .map(|(client, server)| {
                let ports = self.ports.iter().flat_map(|end| {
                    let port = if *end == End::Client {
                        client.1
                    } else {
                        server.1
                    };
                    (u32::from(port) << 16).to_be_bytes()
                });
                [octets(client.0), octets(server.0), ports.collect()].concat()
            })
    }

    fn set(&self, family: IpFamily) -> Set {
        let mut key = vec![family.field(); 2];
        key.extend(self.ports.iter().map(|_| Field::Port));
        Set {
            timeout: Some(self.timeout),
            ..set(&family.name(self.name), &key, BTreeSet::new())
        }
    }

    /// The name of the chain that judges these connections.
    fn chain(&self, family: IpFamily) -> String {
        family.name(&format!("{JUDGE}_{}", self.name))
    }

    /// A rule for packets of this family and protocol. `nft` needs both to load a listed key.
    fn rule(&self, family: IpFamily, parts: &[Vec<Expr>]) -> Rule {
        rule([family.packets(), is_protocol(self.protocol), parts.concat()].concat())
    }

    fn with_key(&self, family: IpFamily, roles: Roles, user: Expr) -> Vec<Expr> {
        let words = family.words();
        let addresses = [
            roles.address(family, End::Client, Register::FIRST),
            roles.address(family, End::Server, Register(words)),
        ];
        let ports = self.ports.iter().zip(2 * words..);
        let ports = ports.map(|(end, at)| roles.port(*end, Register(at)));
        addresses.into_iter().chain(ports).chain([user]).collect()
    }

    fn has(&self, family: IpFamily, roles: Roles) -> Vec<Expr> {
        self.with_key(family, roles, lookup(&family.name(self.name), false))
    }

    fn lacks(&self, family: IpFamily, roles: Roles) -> Vec<Expr> {
        self.with_key(family, roles, lookup(&family.name(self.name), true))
    }

    /// Adds or renews a record. Does not match if the set is full.
    fn renew(&self, family: IpFamily, roles: Roles) -> Vec<Expr> {
        self.with_key(family, roles, Expr::Remember(family.name(self.name), None))
    }
}

pub(super) fn sets() -> impl Iterator<Item = Set> {
    let all = [TCP_ROLES, UDP_ROLES, UNKNOWN_ROLES].into_iter();
    all.flat_map(|records| IpFamily::ALL.map(|family| records.set(family)))
}

impl PolicyRules {
    /// The chains, each after those that it jumps to.
    pub(super) fn recovery_chains(&self) -> Vec<Chain> {
        let mut chains = vec![
            chain(RECORD, None, record()),
            chain(SEND_RESET, None, send_reset(self.logged(RESET))),
            chain(RESET_UNKNOWN, None, reset_unknown()),
        ];
        chains.extend(
            SENDERS
                .into_iter()
                .flat_map(|roles| judges(roles, &self.logged(DENIED))),
        );
        for family in IpFamily::ALL {
            let unknown = UNKNOWN_ROLES.chain(family);
            let mut tcp = judge_recorded(&TCP_ROLES, family);
            tcp.extend(of_isolated_pods(family, &[goto(&unknown)]));
            // No policy applies yet. A later one must not trust the entry's roles.
            let noted = UNKNOWN_ROLES.renew(family, Roles::Tracked);
            tcp.extend([UNKNOWN_ROLES.rule(family, &[noted]), rule([accept()])]);
            let udp = judge_recorded(&UDP_ROLES, family);
            chains.extend([
                chain(&unknown, None, judge_unknown(family)),
                chain(&TCP_ROLES.chain(family), None, tcp),
                chain(&UDP_ROLES.chain(family), None, udp),
            ]);
        }
        chains.extend(IpFamily::ALL.map(|family| TO_NODE.chain(family, Roles::FromClient)));
        chains.push(chain(RECOVER, None, recover()));
        chains.push(chain(RECOVER_INPUT, None, recover_input()));
        chains
    }
}

/// Does in one rule what [`RECORD`] does with most forwarded packets that match `is_allowed`. Their
/// headers have the addresses of the entry, and are cheaper to read.
pub(super) fn accept_established(is_allowed: &[Expr]) -> Vec<Rule> {
    let v4 = IpFamily::V4;
    let renewing = |records: Records, condition: &[Expr], roles| {
        let protocol = [load(Base::Network, 9, 1), is(&[records.protocol])];
        let renew = [v4.packets(), records.renew(v4, roles), vec![accept()]].concat();
        rule([&protocol[..], condition, is_allowed, &renew].concat())
    };
    let of_client = [transport_bits(12, [0, SYN | RST, 0, 0], is), is_original()].concat();
    vec![
        renewing(UDP_ROLES, &is_original(), Roles::FromClient),
        renewing(UDP_ROLES, &is_reply(), Roles::FromServer),
        renewing(TCP_ROLES, &of_client, Roles::FromClient),
        // The client's acknowledgement renews the record.
        rule([&is_reply()[..], &is_protocol(TCP), is_allowed, &[accept()]].concat()),
    ]
}

fn record() -> Vec<Rule> {
    // Port scans and SYN floods leave no records.
    let mut rules = vec![rule(
        [tcp_flags(SYN | RST), vec![is_not(&[0]), RETURN]].concat(),
    )];
    for family in IpFamily::ALL {
        rules.extend([TCP_ROLES, UDP_ROLES].map(|records| {
            records.rule(
                family,
                &[records.renew(family, Roles::Tracked), vec![RETURN]],
            )
        }));
    }
    let count = |protocol| {
        [
            is_protocol(protocol),
            vec![Expr::Count(UNRECORDED.to_owned())],
        ]
    };
    rules.extend([TCP, UDP].map(|protocol| rule(count(protocol).concat())));
    rules
}

/// Returns for a SYN under this condition, so that no record helps to open a connection.
fn skip_syn(condition: Vec<Expr>) -> Rule {
    rule(
        [
            tcp_flags(SYN | ACK),
            vec![is(&[SYN])],
            condition,
            vec![RETURN],
        ]
        .concat(),
    )
}

fn recover() -> Vec<Rule> {
    let mut rules = vec![
        skip_syn(is_original()),
        skip_syn(has_state(NO_CONNECTION)),
        // Only a client sends to a Service.
        rule([&flags(Tracked::Status, DST_NAT, is_not)[..], &[RETURN]].concat()),
    ];
    for (family, icmp) in [(IpFamily::V4, ICMP), (IpFamily::V6, ICMPV6)] {
        let judge = |records: &Records| vec![goto(&records.chain(family))];
        let is_lost = has_state(NO_CONNECTION | NEW_CONNECTION);
        rules.push(TCP_ROLES.rule(family, &[is_lost, judge(&TCP_ROLES)]));
        for (records, roles, judge) in [
            (TCP_ROLES, Roles::Mirrored, judge(&TCP_ROLES)),
            (UDP_ROLES, Roles::Mirrored, judge(&UDP_ROLES)),
            (UNKNOWN_ROLES, Roles::Tracked, judge(&TCP_ROLES)),
        ] {
            rules.push(records.rule(family, &[records.has(family, roles), judge]));
            // Path MTU discovery needs ICMP errors, and they must not get the entry a mark.
            let error = [
                is_protocol(icmp),
                vec![tracked(Tracked::Protocol, ADDRESS), is(&[records.protocol])],
                records.has(family, roles),
                vec![accept()],
            ];
            rules.push(rule(error.concat()));
        }
    }
    rules
}

fn recover_input() -> Vec<Rule> {
    let mut rules = vec![skip_syn(is_original())];
    for family in IpFamily::ALL {
        for records in [TCP_ROLES, UDP_ROLES] {
            let is_mirrored = records.has(family, Roles::Mirrored);
            let is_mirrored = [is_reply(), is_mirrored].concat();
            // Denied segments keep the entry alive, and the record has to last as long.
            let renew = records.renew(family, Roles::Mirrored);
            let kept = if records.protocol == TCP {
                renew.clone()
            } else {
                Vec::new()
            };
            let judge = TO_NODE.jump(family, Roles::FromClient);
            rules.push(records.rule(family, &[is_mirrored.clone(), kept, judge]));
            rules.push(records.rule(family, &[is_mirrored, renew, vec![accept()]]));
            // No policy applies to connections from a node to its own pods.
            rules.push(accept_recorded(&records, family, Roles::FromServer));
        }
    }
    rules.push(rule([is_reply(), vec![goto(RECORD)]].concat()));
    rules
}

/// The chains that return if policies allow the packet's connection with these roles.
fn judges(roles: Roles, logged: &[Expr]) -> Vec<Chain> {
    let mut chains = Vec::new();
    for direction in [EGRESS, INGRESS] {
        let mut denied = vec![rule([jump(RESET_UNKNOWN)])];
        denied.extend((roles == Roles::FromClient).then(|| rule(logged.to_vec())));
        denied.push(rule(drop_as(direction.counter)));
        chains.push(chain(&roles.name(direction.denied), None, denied));
        chains.extend(IpFamily::ALL.map(|family| direction.chain(family, roles)));
    }
    chains.extend(IpFamily::ALL.map(|family| {
        let rules = [EGRESS, INGRESS].map(|direction| direction.judge(family, roles));
        chain(&family.name(&roles.name(JUDGE)), None, rules.to_vec())
    }));
    chains
}

pub(super) fn judge_as(family: IpFamily, roles: Roles) -> Vec<Expr> {
    vec![jump(&family.name(&roles.name(JUDGE)))]
}

/// If records exist for both roles of the sender, policies have to allow both.
fn judge_recorded(records: &Records, family: IpFamily) -> Vec<Rule> {
    let judged = SENDERS.map(|roles| {
        let mut parts = vec![records.has(family, roles)];
        // Denied segments keep a mirrored entry alive, and the record has to last as long. Denied
        // datagrams may be a new flow in the other direction.
        parts.extend((records.protocol == TCP).then(|| records.renew(family, roles)));
        parts.push(judge_as(family, roles));
        records.rule(family, &parts)
    });
    let accepted = SENDERS.map(|roles| accept_recorded(records, family, roles));
    [judged, accepted].concat()
}

fn accept_recorded(records: &Records, family: IpFamily, roles: Roles) -> Rule {
    let (has, renew) = (records.has(family, roles), records.renew(family, roles));
    records.rule(family, &[has, renew, vec![accept()]])
}

fn judge_unknown(family: IpFamily) -> Vec<Rule> {
    let noted = UNKNOWN_ROLES.renew(family, Roles::Tracked);
    vec![
        rule(judge_as(family, Roles::FromClient)),
        rule(judge_as(family, Roles::FromServer)),
        rule([has_state(NO_CONNECTION), vec![accept()]].concat()),
        UNKNOWN_ROLES.rule(family, &[noted, vec![accept()]]),
        rule([goto(SEND_RESET)]),
    ]
}

fn reset_unknown() -> Vec<Rule> {
    let of_family = |family| {
        let is_unknown = SENDERS.map(|roles| TCP_ROLES.lacks(family, roles));
        TCP_ROLES.rule(family, &[is_unknown.concat(), vec![goto(SEND_RESET)]])
    };
    IpFamily::ALL.map(of_family).to_vec()
}

fn send_reset(logged: Vec<Expr>) -> Vec<Rule> {
    let reset = vec![Expr::Count(DENIED_STRAY.to_owned()), Expr::Reset];
    vec![
        // An invalid segment may be a late one of a connection that works.
        rule([has_state(NO_CONNECTION), drop_as(DENIED_STRAY)].concat()),
        rule(logged),
        rule([is_protocol(TCP), reset].concat()),
    ]
}
