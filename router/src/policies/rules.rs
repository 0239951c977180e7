//! The packet rules that enforce network policies (docs/network-policy.md).
//!
//! All rules are constant. What policies say is in sets and maps, whose elements are changed
//! individually, so no packet passes during a change.
//!
//! The `inet` table judges connections, not packets: by the addresses that connection tracking has
//! for both sides, after Service addresses are translated. When a connection is allowed, its mark
//! gets the current generation. As long as it has that, its packets are accepted. A change
//! that may forbid something has a new generation, so all connections are judged again at their
//! next packet.
//!
//! The rules judge both families, whatever the ranges are: another IPAM plugin may give pods any
//! addresses.
//!
//! `nft` has no syntax for a look-up by the result of another, and lists such rules without their
//! conditions. So a copy that was loaded from a listing cannot judge. It sends all packets to
//! the chain `saved_copy` instead, until a router replaces it.
//!
//! `node` judges the connections to the node itself, and `recovery` those that conntrack has lost.
//!
//! `output` judges what the node sends for others: for IPVS and for Docker's proxy.
//!
//! `lookups` copies DNS answers to the router.
//!
//! A `bridge` table (`frames`) drops what connection tracking does not see.

mod frames;
mod lookups;
mod node;
mod output;
pub(super) mod recovery;
mod roles;
pub(super) mod separation;
mod sets;

use std::collections::BTreeSet;
use std::net::IpAddr;

use hostnet::nft::{
    Base, Chain, ChainKind, Expr, Family, Hook, HookPoint, Meta, Register, Rule, Table, Tracked,
    Verdict, padded,
};
use ipnet::IpNet;
use policy::Tables;

pub use self::lookups::{ANSWER_LEN, ANSWERS_SKIPPED, FOR_NODE, Watch};
use self::recovery::{RECORD, RECOVER, RESET_UNKNOWN};
use self::roles::{End, Roles};
use crate::rules::{
    ANSWERED, DENIED_EGRESS, DENIED_INGRESS, DENIED_STRAY, ICMPV6, IpFamily, NEIGHBOUR_ADVERT,
    NEIGHBOUR_SOLICIT, PodInterface, SYN, Side, TCP, TableKind, accept, chain, drop_as, flags,
    goto, is, is_not, jump, load, lookup, rule,
};

/// The texts of logged packets: they were denied, or belong to a pod with audited policies.
pub const DENIED: &str = "denied";
/// See [`DENIED`].
pub const AUDITED: &str = "audited";
/// The text of a logged segment whose connection is lost, and whose sender gets a reset.
pub const RESET: &str = "reset";
/// The text of a logged packet of Docker's proxy, which was denied.
pub const PROXIED: &str = "proxied";
/// Counts allowed packets whose connection cannot be recorded, because the set is full.
pub const UNRECORDED: &str = "policy_unrecorded";
/// Bytes of a packet that are logged: the IP header, and the ports.
pub const LOGGED: u32 = 64;
/// Packets that a rule logs in a second.
const LOG_LIMIT: u32 = 50;

/// What is enforced.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Enforced {
    /// The verdicts.
    pub verdicts: Tables,
    /// The pods to which audited policies apply. Their new connections are logged.
    pub audited: BTreeSet<IpAddr>,
    /// The interfaces of this node's pods.
    pub pods: Vec<PodInterface>,
    /// `None` if no pod's policies need DNS answers.
    pub watch: Option<Watch>,
    /// Whether the pods have to be closed while rules are missing, even if no policy applies.
    pub is_guarded: bool,
    /// Whether egress gateways are in use.
    pub has_gateways: bool,
    /// The ID of Docker's control group, if rules can recognise it.
    pub docker_group: Option<u64>,
    /// See [`reuse`](super::reuse).
    pub separated: Vec<super::reuse::Separated>,
}

impl Enforced {
    pub(super) fn differs_only_in_verdicts(&self, other: &Self) -> bool {
        (&self.audited, &self.pods, &self.watch) == (&other.audited, &other.pods, &other.watch)
            && (self.is_guarded, self.docker_group) == (other.is_guarded, other.docker_group)
            && (self.has_gateways, &self.separated) == (other.has_gateways, &other.separated)
    }
}

/// The settings that the rules depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyRules {
    /// The bridge. Its name distinguishes two routers in one network namespace.
    pub bridge: String,
    /// The bits of connections' marks that hold the generation. If there are none, every packet is
    /// judged.
    pub marks: u32,
    /// weft's ranges during a migration. Packets from there reach old pods without the bridge.
    pub crossing: Vec<IpNet>,
    /// The group of logged packets for [`PacketLog`](hostnet::nft::PacketLog). Each router of a
    /// machine needs its own.
    pub log_group: u16,
}

/// Identifies the state of the policies in connections' marks. Never 0, which all new connections
/// have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Generation(pub u32);

impl Generation {
    /// The generation after this one, for these bits of the mark. After the last one follows 1.
    #[must_use]
    pub fn next(self, marks: u32) -> Self {
        let last = marks.checked_shr(marks.trailing_zeros()).unwrap_or(0);
        Self(self.0 % last.max(1) + 1)
    }

    /// Its value in the mark.
    pub const fn mark(self, marks: u32) -> u32 {
        (self.0 << (marks.trailing_zeros() % u32::BITS)) & marks
    }
}

/// Names of the sets. Those with addresses exist for each family ([`IpFamily::name`]).
const PEERS: &str = "peers";
const NETWORKS: &str = "networks";
const OWN_NODE: &str = "own_node";
const HAIRPIN: &str = "hairpin";
const PORTS: &str = "allowed_ports";
const GENERATION: &str = "generation";
const AUDIT: &str = "audited_pods";
/// The addresses that containers have in other networks.
const OTHERS: &str = "other_addresses";
/// A map that has no elements.
const EMPTY: &str = "empty";

/// The name of [`saved_copy`].
const SAVED_COPY: &str = "saved_copy";

/// What `nft` lists in place of a rule's conditions.
const IF_ALLOWED: Expr = Expr::Comment("if policies allow it; nft cannot show this condition");
const IF_PEER: Expr =
    Expr::Comment("if the other side is in @peers; nft cannot show this condition");
const IF_HAIRPIN: Expr = Expr::Comment("if it is in @hairpin; nft cannot show this condition");

/// Names of chains that exist for each family.
const JUDGE: &str = "judge";
const REMEMBER: &str = "remember";

/// The registers. An address needs up to four.
const ADDRESS: Register = Register::FIRST;
/// The key of verdicts: two zeros, the profile and the class.
const VERDICT_KEY: Register = Register(8);
const PROFILE: Register = Register(10);
const CLASS: Register = Register(11);
/// The key of ports: a zero, the set of ports, the protocol and the port.
const PORT_KEY: Register = Register(12);
const PORT_SET: Register = Register(13);
const PROTOCOL: Register = Register(14);
const PORT: Register = Register(15);

/// One direction of connections.
struct Direction {
    /// Name of the chain.
    chain: &'static str,
    /// Names of the maps from pods to profiles, and from profiles and classes to sets of ports.
    pods: &'static str,
    verdicts: &'static str,
    /// The maps with the other side's class. The first that has its address decides.
    classes: &'static [&'static str],
    /// Name of the set of the pods that have a profile.
    isolated: &'static str,
    /// The side that the policies apply to, and the other one.
    pod: End,
    other: End,
    denied: &'static str,
    counter: &'static str,
}

const EGRESS: Direction = Direction {
    chain: "egress",
    pods: "egress_pods",
    verdicts: "egress_verdicts",
    classes: &[PEERS, NETWORKS],
    isolated: "egress_isolated",
    pod: End::Client,
    other: End::Server,
    denied: "denied_egress",
    counter: DENIED_EGRESS,
};

const INGRESS: Direction = Direction {
    chain: "ingress",
    pods: "ingress_pods",
    verdicts: "ingress_verdicts",
    classes: &[PEERS, NETWORKS],
    isolated: "ingress_isolated",
    pod: End::Server,
    other: End::Client,
    denied: "denied_ingress",
    counter: DENIED_INGRESS,
};

/// Before the chains of other programs, which may drop packets too.
const BEFORE_FILTER: i32 = -10;
/// `NF_CT_STATE_INVALID_BIT` and `NF_CT_STATE_UNTRACKED_BIT`.
const NO_CONNECTION: u32 = 1 | 1 << 6;
/// The bit of `IP_CT_NEW`.
const NEW_CONNECTION: u32 = 1 << 3;

impl PolicyRules {
    /// The name of both tables.
    pub fn table(&self) -> String {
        TableKind::Policy.name(&self.bridge)
    }

    /// The complete tables.
    pub fn tables(&self, enforced: &Enforced, generation: Generation) -> [Table; 2] {
        let mut connections = self.connections(enforced, generation);
        if let Some(watch) = &enforced.watch {
            self.watch(&mut connections, watch);
        }
        [connections, self.frames(enforced)]
    }

    /// The generation in the table that the kernel has.
    pub fn generation(observed: &hostnet::nft::Observed) -> Option<Generation> {
        let stored = observed.sets.get(GENERATION)?.elements.first()?;
        let number = stored.key.first_chunk()?;
        Some(Generation(u32::from_be_bytes(*number)))
    }

    fn connections(&self, enforced: &Enforced, generation: Generation) -> Table {
        let chain = |name: &str, at: Option<HookPoint>, rules| Chain {
            name: name.to_owned(),
            hook: at.map(|at| Hook {
                kind: ChainKind::Filter,
                at,
                priority: BEFORE_FILTER,
            }),
            rules,
        };
        let denied = |direction: &Direction| {
            let is_lost = [has_state(NEW_CONNECTION), tcp_flags(SYN), vec![is(&[0])]].concat();
            let mut denied = vec![
                rule([is_lost, vec![jump(RESET_UNKNOWN)]].concat()),
                rule([Expr::Count(direction.counter.to_owned())]),
                self.log(DENIED),
                rule([Expr::Verdict(Verdict::Drop)]),
            ];
            if self.marks != 0 {
                // Otherwise its mark would be valid again when generations repeat.
                denied.insert(0, rule(self.mark(Generation(0))));
            }
            chain(direction.denied, None, denied)
        };
        let mut chains = self.recovery_chains();
        chains.extend([
            denied(&EGRESS),
            denied(&INGRESS),
            chain("strays", None, strays()),
            chain(SAVED_COPY, None, saved_copy()),
            chain("audit", None, vec![self.log(AUDITED)]),
        ]);
        for family in IpFamily::ALL {
            chains.extend([EGRESS, INGRESS].map(|one| one.chain(family, Roles::Tracked)));
            let of_family = [
                (REMEMBER, self.remember(family, generation)),
                (JUDGE, judge(family)),
            ];
            chains.extend(of_family.map(|(name, rules)| chain(&family.name(name), None, rules)));
        }
        chains.push(chain(
            "forward",
            Some(HookPoint::Forward),
            self.forward(enforced, generation),
        ));
        chains.extend(self.input_chains(enforced, generation));
        chains.extend(self.output_chains(enforced));
        Table {
            family: Family::Inet,
            name: self.table(),
            counters: [DENIED_EGRESS, DENIED_INGRESS, DENIED_STRAY, UNRECORDED]
                .map(str::to_owned)
                .to_vec(),
            sets: sets::all(enforced, generation),
            chains,
        }
    }

    fn forward(&self, enforced: &Enforced, generation: Generation) -> Vec<Rule> {
        let is_allowed = self.is_allowed(generation);
        let mut rules = is_allowed
            .as_deref()
            .map(recovery::accept_established)
            .unwrap_or_default();
        rules.extend(self.remembered(generation));
        rules.extend(self.unrelated(enforced));
        rules.extend([
            if_saved_copy(),
            // An entry with an earlier generation's mark has the right roles.
            rule([self.is_unmarked(), vec![jump(RECOVER)]].concat()),
            rule([has_state(NO_CONNECTION), vec![jump(RECOVER)]].concat()),
            rule([has_state(NO_CONNECTION), vec![jump("strays")]].concat()),
        ]);
        let judged = |family: IpFamily| [family.packets(), vec![goto(&family.name(JUDGE))]];
        rules.extend(IpFamily::ALL.map(|family| rule(judged(family).concat())));
        rules
    }

    /// Accepts packets that neither come from weft's pods nor go to them, in any of their networks.
    fn unrelated(&self, enforced: &Enforced) -> Vec<Rule> {
        let sides = [Meta::InName, Meta::OutName];
        let elsewhere = sides.map(|side| [Expr::Meta(side), is_not(&padded(&self.bridge))]);
        let accepted = |source| rule([elsewhere.concat(), source, vec![accept()]].concat());
        let has_others = enforced
            .pods
            .iter()
            .any(|pod| !pod.other_addresses.is_empty());
        if self.crossing.is_empty() && !has_others {
            return vec![accepted(Vec::new())];
        }
        let ends = [Side::Source, Side::Destination];
        let of_nobody = |family: IpFamily| {
            let mut condition = match self.crossing.iter().find(|own| family.has(own.addr())) {
                Some(range) => Side::Source.within(*range, is_not),
                None => family.packets(),
            };
            for side in ends.into_iter().filter(|_| has_others) {
                condition.extend([family.load(side), lookup(&family.name(OTHERS), true)]);
            }
            condition
        };
        IpFamily::ALL.map(of_nobody).map(accepted).to_vec()
    }

    /// Logs packets of clients. Those of servers belong to connections that were allowed before.
    fn log(&self, prefix: &str) -> Rule {
        rule([is_original(), self.logged(prefix)].concat())
    }

    fn logged(&self, prefix: &str) -> Vec<Expr> {
        vec![
            Expr::Limit(LOG_LIMIT),
            Expr::Log {
                group: self.log_group,
                len: LOGGED,
                prefix: prefix.to_owned(),
            },
        ]
    }

    fn is_unmarked(&self) -> Vec<Expr> {
        match self.marks {
            0 => Vec::new(),
            marks => flags(Tracked::Mark, marks, is).to_vec(),
        }
    }

    /// Matches packets of connections that were allowed in this generation. `None` without marks.
    fn is_allowed(&self, generation: Generation) -> Option<Vec<Expr>> {
        (self.marks != 0).then(|| {
            vec![
                tracked(Tracked::Mark, ADDRESS),
                Expr::Mask(self.marks.to_ne_bytes().to_vec()),
                is(&generation.mark(self.marks).to_ne_bytes()),
            ]
        })
    }

    /// Accepts these packets.
    fn remembered(&self, generation: Generation) -> Option<Rule> {
        Some(rule(
            [self.is_allowed(generation)?, vec![goto(RECORD)]].concat(),
        ))
    }

    fn remember(&self, family: IpFamily, generation: Generation) -> Vec<Rule> {
        let audited = |end| {
            let address = Roles::Tracked.address(family, end, ADDRESS);
            rule([address, lookup(&family.name(AUDIT), false), jump("audit")])
        };
        let mut rules = vec![audited(End::Client), audited(End::Server)];
        if self.marks != 0 {
            // The generation is a constant here. From a set, a packet that was judged before a
            // change could get the new one.
            rules.push(rule(self.mark(generation)));
        }
        rules.push(rule([goto(RECORD)]));
        rules
    }

    /// Stores the generation in the connection's mark, and keeps the bits of other programs.
    fn mark(&self, generation: Generation) -> [Expr; 3] {
        [
            tracked(Tracked::Mark, ADDRESS),
            Expr::MaskAndFlip(
                (!self.marks).to_ne_bytes().to_vec(),
                generation.mark(self.marks).to_ne_bytes().to_vec(),
            ),
            Expr::SetMark,
        ]
    }
}

impl Direction {
    /// Returns if the policies of the pod's profile allow the connection.
    fn chain(&self, family: IpFamily, roles: Roles) -> Chain {
        let deny = goto(&roles.name(self.denied));
        let mut rules = Vec::new();
        for &classes in self.classes {
            let pass = vec![Expr::Verdict(Verdict::Return)];
            rules.push(rule([self.allows(family, roles, classes), pass].concat()));
            if classes == PEERS {
                let is_peer = find_side(family, roles, self.other, PEERS, CLASS);
                rules.push(rule([is_peer, vec![IF_PEER, deny.clone()]].concat()));
            }
        }
        rules.push(rule([deny]));
        chain(&family.name(&roles.name(self.chain)), None, rules)
    }

    /// Jumps to [`Self::chain`] if policies apply to the connection's pod.
    fn judge(&self, family: IpFamily, roles: Roles) -> Rule {
        rule([family.packets(), self.jump(family, roles)].concat())
    }

    /// The same in a rule that has checked the family.
    fn jump(&self, family: IpFamily, roles: Roles) -> Vec<Expr> {
        let judged = vec![jump(&family.name(&roles.name(self.chain)))];
        [self.isolates(family, roles), judged].concat()
    }

    /// Matches if policies apply to the connection's pod.
    fn isolates(&self, family: IpFamily, roles: Roles) -> Vec<Expr> {
        vec![
            roles.address(family, self.pod, ADDRESS),
            lookup(&family.name(self.isolated), false),
        ]
    }

    /// Matches if policies allow the connection. `classes` is the map with the other side's class.
    fn allows(&self, family: IpFamily, roles: Roles, classes: &str) -> Vec<Expr> {
        let parts = [
            vec![zeros(VERDICT_KEY)],
            find_side(family, roles, self.pod, self.pods, PROFILE),
            find_side(family, roles, self.other, classes, CLASS),
            vec![zeros(PORT_KEY), find(self.verdicts, VERDICT_KEY, PORT_SET)],
            in_port_set(roles),
        ];
        parts.concat()
    }
}

/// Judges a connection that this node forwards.
fn judge(family: IpFamily) -> Vec<Rule> {
    let after_address = Register(family.words());
    let hairpin = vec![
        tracked(Tracked::Client(family.field()), ADDRESS),
        tracked(Tracked::Server(family.field()), after_address),
        zeros(PORT_KEY),
        find(&family.name(HAIRPIN), ADDRESS, PORT_SET),
    ];
    let remember = vec![goto(&family.name(REMEMBER))];
    vec![
        rule(
            [
                hairpin.clone(),
                in_port_set(Roles::Tracked),
                remember.clone(),
            ]
            .concat(),
        ),
        rule([hairpin, vec![goto(INGRESS.denied), IF_HAIRPIN]].concat()),
        EGRESS.judge(family, Roles::Tracked),
        INGRESS.judge(family, Roles::Tracked),
        rule(remember),
    ]
}

/// Never matches. But `nft` lists it without the look-up, so it always matches in a saved copy.
fn if_saved_copy() -> Rule {
    rule([
        zeros(ADDRESS),
        find(EMPTY, ADDRESS, ADDRESS),
        goto(SAVED_COPY),
        Expr::Comment("only if nft has loaded this table from a file"),
    ])
}

/// Open connections go on, but no pod gets a new one: the copy may be older than its policies.
fn saved_copy() -> Vec<Rule> {
    let mut rules = vec![rule([has_state(ANSWERED), vec![accept()]].concat())];
    rules.extend(pass_discovery());
    rules.push(rule(drop_as(DENIED_STRAY)));
    rules
}

/// Packets without a connection: invalid ones, and neighbour discovery.
fn strays() -> Vec<Rule> {
    let mut rules = pass_discovery().to_vec();
    for family in IpFamily::ALL {
        rules.extend(of_isolated_pods(family, &drop_as(DENIED_STRAY)));
    }
    rules
}

/// Returns for neighbour discovery.
fn pass_discovery() -> [Rule; 2] {
    [NEIGHBOUR_SOLICIT, NEIGHBOUR_ADVERT].map(|kind| {
        let pass = vec![Expr::Verdict(Verdict::Return)];
        rule([IpFamily::V6.packets(), is_icmpv6(kind), pass].concat())
    })
}

/// Applies an action to packets from and to pods with policies.
fn of_isolated_pods(family: IpFamily, action: &[Expr]) -> Vec<Rule> {
    let mut rules = Vec::new();
    for side in [Side::Source, Side::Destination] {
        for pods in [EGRESS.isolated, INGRESS.isolated] {
            let judged = vec![family.load(side), lookup(&family.name(pods), false)];
            rules.push(rule([family.packets(), judged, action.to_vec()].concat()));
        }
    }
    rules
}

/// Looks up one side of the connection in the family's map.
fn find_side(family: IpFamily, roles: Roles, end: End, map: &str, to: Register) -> Vec<Expr> {
    vec![
        roles.address(family, end, ADDRESS),
        find(&family.name(map), ADDRESS, to),
    ]
}

/// Matches if the set of ports contains the server's port.
fn in_port_set(roles: Roles) -> Vec<Expr> {
    vec![
        roles.protocol(PROTOCOL),
        roles.port(End::Server, PORT),
        find(PORTS, PORT_KEY, PORT),
        IF_ALLOWED,
    ]
}

/// Matches packets in the direction of their entry's first packet.
fn is_original() -> Vec<Expr> {
    vec![tracked(Tracked::IsReply, ADDRESS), is(&[0])]
}

fn has_state(any_of: u32) -> Vec<Expr> {
    flags(Tracked::State, any_of, is_not).to_vec()
}

fn is_protocol(number: u8) -> Vec<Expr> {
    vec![Expr::Meta(Meta::L4Proto), is(&[number])]
}

/// Matches TCP segments, and loads these of their flags.
fn tcp_flags(mask: u8) -> Vec<Expr> {
    let masked = vec![load(Base::Transport, 13, 1), Expr::Mask(vec![mask])];
    [is_protocol(TCP), masked].concat()
}

fn is_icmpv6(kind: u8) -> Vec<Expr> {
    let of_kind = vec![load(Base::Transport, 0, 1), is(&[kind])];
    [is_protocol(ICMPV6), of_kind].concat()
}

const fn tracked(key: Tracked, to: Register) -> Expr {
    Expr::Tracked { key, to }
}

/// Clears the four registers of a key, before some of them are loaded.
fn zeros(key: Register) -> Expr {
    Expr::Constant {
        value: vec![0; 16],
        to: key,
    }
}

fn find(map: &str, key: Register, to: Register) -> Expr {
    Expr::Find {
        map: map.to_owned(),
        key,
        to,
    }
}
