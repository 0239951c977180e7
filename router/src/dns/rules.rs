//! The table that sends questions for containers' names to the router (`dns`), whichever resolver
//! they are for.
//!
//! A set has hashes of each name. So the router gets only the questions that it has an answer for,
//! and those for its domain. All others go on, even if the router is stopped or hangs.
//!
//! The kernel translates addresses by the first packet from a port, and resolvers use a port again
//! for other names. So these questions are tracked in a zone of their own.

use std::ops::Range;

use control::Ranges;
use hostnet::nft::{
    Base, ChainKind, Elements, Expr, Family, Field, Hook, HookPoint, Meta, Register, Rule, Table,
    TableRef, Tracked, hash, padded,
};

use crate::inventory::LONGEST_NAME;
use crate::rules::{
    DST_NAT, ROUTER_PORT, Side, UDP, accept, chain, constant, drop_as, flags, is, is_not, jump,
    load, lookup, names_table_of, rule, set,
};

/// The set of names, and the chains that look there and at the domain.
const NAMES: &str = "names";
const KNOWN: &str = "known";
const IN_DOMAIN: &str = "in_domain";
/// Where the first label's length is: after the headers of UDP and DNS (RFC 1035 §4.1).
const FIRST_LABEL: u32 = 8 + 12;
/// Most bytes that an expression can change or compare.
const REGISTER: usize = 16;
/// Clears the bit in which upper and lower case differ.
const ANY_CASE: u8 = !0x20;
/// Before connection tracking, and before other programs translate destinations.
const RAW: i32 = -299;
const DSTNAT: i32 = -101;
/// Deepest control group of Docker. Older kernels count from the machine's root, also in a container.
const LEVELS: u32 = 8;

/// Whose questions on the host itself are a container's. Docker asks from there if the host's
/// resolver is on loopback, and always since release 28.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum HostAskers {
    /// There is no Docker.
    #[default]
    Nobody,
    /// Docker has the control group with this ID.
    ControlGroup(u64),
    /// The kernel cannot tell Docker from other programs.
    All,
}

/// What the table depends on, besides the names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameRules {
    /// The bridge.
    pub bridge: String,
    /// The address ranges of the pods.
    pub ranges: Ranges,
    /// What may follow a name.
    pub domain: String,
    /// The router's UDP port for questions. It is also the number of the zone.
    pub port: u16,
    /// See [`HostAskers`].
    pub askers: HostAskers,
}

impl NameRules {
    /// The elements of the set for these values of [`name_hashes`].
    pub fn elements(&self, hashes: impl Iterator<Item = u32>) -> Elements {
        let name = names_table_of(&self.bridge);
        let family = Family::Inet;
        Elements {
            table: TableRef { family, name },
            set: NAMES.to_owned(),
            elements: hashes
                .map(|hash| hash.to_ne_bytes().to_vec().into())
                .collect(),
        }
    }

    /// The table for these values of [`name_hashes`].
    pub fn table(&self, hashes: impl Iterator<Item = u32>) -> Table {
        let hook = |kind, at, priority| Some(Hook { kind, at, priority });
        // If Docker asks for a name that several networks have, the first one answers.
        let raw = |at| {
            hook(
                ChainKind::Filter,
                at,
                RAW + i32::from(self.bridge != "weft"),
            )
        };
        let nat = |at| hook(ChainKind::Nat, at, DSTNAT);
        let lengths = || 1..=LONGEST_NAME;
        Table {
            family: Family::Inet,
            name: names_table_of(&self.bridge),
            counters: vec![ROUTER_PORT.to_owned()],
            sets: vec![set(NAMES, &[Field::Hash], self.elements(hashes).elements)],
            chains: vec![
                chain(KNOWN, None, lengths().map(|len| self.known(len)).collect()),
                chain(
                    IN_DOMAIN,
                    None,
                    lengths().map(|len| self.in_domain(len)).collect(),
                ),
                chain("of_pods", raw(HookPoint::PreRouting), self.of_pods()),
                chain("of_host", raw(HookPoint::Output), self.of_host()),
                chain(
                    "prerouting",
                    nat(HookPoint::PreRouting),
                    vec![self.redirect()],
                ),
                chain("output", nat(HookPoint::Output), vec![self.redirect()]),
                chain(
                    "input",
                    hook(ChainKind::Filter, HookPoint::Input, 0),
                    vec![self.closed()],
                ),
            ],
        }
    }

    /// Questions to a resolver in a container are left alone.
    fn of_pods(&self) -> Vec<Rule> {
        let rules = self.ranges.networks().flat_map(|range| {
            let mut leaves = vec![Expr::Meta(Meta::InName), is(&padded(&self.bridge))];
            leaves.extend(Side::Destination.within(range, is_not));
            [KNOWN, IN_DOMAIN].map(|chain| asks(&leaves, chain))
        });
        rules.collect()
    }

    fn of_host(&self) -> Vec<Rule> {
        let in_group = |id: u64, level| {
            let hashed = hash(&id.to_ne_bytes()).to_ne_bytes();
            vec![Expr::ControlGroup(level), Expr::Hash(8), is(&hashed)]
        };
        let askers = match self.askers {
            HostAskers::Nobody => Vec::new(),
            HostAskers::ControlGroup(id) => (1..=LEVELS).map(|level| in_group(id, level)).collect(),
            HostAskers::All => vec![Vec::new()],
        };
        let known = askers.iter().map(|asker| asks(asker, KNOWN));
        known.chain([asks(&[], IN_DOMAIN)]).collect()
    }

    /// For a name of one label.
    fn known(&self, len: u8) -> Rule {
        let mut name = vec![
            load(Base::Transport, FIRST_LABEL, 1),
            is(&[len]),
            load(Base::Transport, FIRST_LABEL + 1 + u32::from(len), 1),
            is(&[0]),
        ];
        for part in parts(len.into()) {
            name.extend([
                load(
                    Base::Transport,
                    FIRST_LABEL + 1 + length(part.start),
                    length(part.len()),
                ),
                Expr::Mask(vec![ANY_CASE; part.len()]),
                Expr::Hash(length(part.len())),
                lookup(NAMES, false),
            ]);
        }
        rule([name, self.take()].concat())
    }

    /// For one label and the domain.
    fn in_domain(&self, len: u8) -> Rule {
        let labels = self.domain.split('.').chain([""]);
        let encoded = labels.flat_map(|label| {
            let len = u8::try_from(label.len()).unwrap_or(LONGEST_NAME);
            [len].into_iter().chain(label.bytes())
        });
        let encoded: Vec<_> = encoded.map(|byte| byte & ANY_CASE).collect();
        let mut exprs = vec![load(Base::Transport, FIRST_LABEL, 1), is(&[len])];
        let offsets = (FIRST_LABEL + 1 + u32::from(len)..).step_by(REGISTER);
        for (offset, part) in offsets.zip(encoded.chunks(REGISTER)) {
            exprs.extend([
                load(Base::Transport, offset, length(part.len())),
                Expr::Mask(vec![ANY_CASE; part.len()]),
                is(part),
            ]);
        }
        rule([exprs, self.take()].concat())
    }

    fn take(&self) -> Vec<Expr> {
        vec![constant(&self.port.to_ne_bytes()), Expr::SetZone, accept()]
    }

    fn redirect(&self) -> Rule {
        rule([
            Expr::Meta(Meta::L4Proto),
            is(&[UDP]),
            tracked(Tracked::Zone),
            is(&self.port.to_ne_bytes()),
            constant(&self.port.to_be_bytes()),
            Expr::Redirect,
        ])
    }

    /// Other networks and machines must not learn the names.
    fn closed(&self) -> Rule {
        let direct = [
            Expr::Meta(Meta::L4Proto),
            is(&[UDP]),
            load(Base::Transport, 2, 2),
            is(&self.port.to_be_bytes()),
            Expr::Meta(Meta::InName),
            is_not(&padded("lo")),
            tracked(Tracked::IsReply),
            is(&[0]),
        ];
        rule(
            [
                &direct[..],
                &flags(Tracked::Status, DST_NAT, is),
                &drop_as(ROUTER_PORT),
            ]
            .concat(),
        )
    }
}

/// Leads a question to a chain. Resolvers that ask the root servers themselves do not set the flag
/// "recursion desired".
fn asks(condition: &[Expr], chain: &str) -> Rule {
    let question = [
        Expr::Meta(Meta::L4Proto),
        is(&[UDP]),
        load(Base::Transport, 2, 2),
        is(&53_u16.to_be_bytes()),
        // A standard query (RFC 1035 §4.1.1).
        load(Base::Transport, 8 + 2, 1),
        Expr::Mask(vec![0xf8]),
        is(&[0]),
        load(Base::Transport, 8 + 2, 1),
        Expr::Mask(vec![1]),
        is(&[1]),
    ];
    rule([&question, condition, &[jump(chain)]].concat())
}

/// What the set has of a name.
pub fn name_hashes(name: &str) -> impl Iterator<Item = u32> + use<> {
    let name: Vec<_> = name.bytes().map(|byte| byte & ANY_CASE).collect();
    parts(name.len()).map(move |part| hash(&name[part]))
}

/// The parts of a name that are hashed. The last one overlaps, so that it is no short name.
fn parts(len: usize) -> impl Iterator<Item = Range<usize>> {
    (0..len).step_by(REGISTER).map(move |start| {
        let end = len.min(start + REGISTER);
        end.saturating_sub(REGISTER)..end
    })
}

fn length(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

const fn tracked(key: Tracked) -> Expr {
    Expr::Tracked {
        key,
        to: Register::FIRST,
    }
}
