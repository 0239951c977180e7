//! nftables over netlink (linux/netfilter/nf_tables.h), without calling external programs.
//!
//! A [`Table`] describes a complete table. [`Nft::observe`] reads the current state, [`plan()`]
//! computes the steps, and [`Nft::apply`] executes them in one atomic transaction. Only the given
//! tables are changed.
//!
//! Tables are changed in place where possible. Replacing a table removes its hooks for a moment,
//! in which packets pass, even within one transaction.
//!
//! Operators save their firewall with `nft list ruleset`, and one line that `nft` cannot read back
//! makes the whole file useless. [`Expr`] says what that needs.

mod change;
mod connections;
mod dropping;
mod foreign;
mod forward;
mod hash;
mod listing;
mod log;
mod message;
mod modules;
mod notes;
mod plan;
mod queue;
mod rule;
mod socket;
mod stages;
mod trace;
mod varying;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use ipnet::IpNet;

pub use connections::{
    ConnectionEntry, Direction, Phase, Timeouts, TrackedConnection, Unanswered, WindowChange,
};
pub use dropping::{DroppingChain, Sees};
pub use foreign::ForeignRule;
pub use forward::{ClosedChain, Passage};
pub use hash::hash;
pub use log::{LoggedPacket, PacketLog};
pub use plan::plan;
pub use queue::PacketQueue;
pub use rule::{Base, Expr, Field, Meta, Operator, Register, Rule, Tracked, Verdict, padded};
pub use socket::{Counted, Nft, NftError};
pub use trace::{RuleFacts, Trace, TraceEvent, TraceVerdict, TracedPacket};

/// The address family of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// IPv4 and IPv6 (`NFPROTO_INET`).
    Inet,
    /// IPv4 only, like the tables of iptables (`NFPROTO_IPV4`).
    Ip,
    /// IPv6 only, like the tables of ip6tables (`NFPROTO_IPV6`).
    Ip6,
    /// Frames on bridges (`NFPROTO_BRIDGE`).
    Bridge,
    /// Frames on individual interfaces (`NFPROTO_NETDEV`).
    Netdev,
    /// ARP packets (`NFPROTO_ARP`).
    Arp,
}

impl Family {
    /// The family that only has packets of this range.
    const fn of(range: IpNet) -> Self {
        match range {
            IpNet::V4(_) => Self::Ip,
            IpNet::V6(_) => Self::Ip6,
        }
    }
}

/// A complete table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// The address family.
    pub family: Family,
    /// The name, unique within the family.
    pub name: String,
    /// Names of the counters that rules refer to.
    pub counters: Vec<String>,
    /// The sets that rules refer to.
    pub sets: Vec<Set>,
    /// The chains. A chain must come after those that it jumps to.
    pub chains: Vec<Chain>,
}

/// A set of keys, or a map from keys to values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    /// The name, unique within the table.
    pub name: String,
    /// The fields of a key, in order.
    pub key: Vec<Field>,
    /// The fields of a value; none for a set.
    pub value: Vec<Field>,
    /// Whether each element is a range of keys. Ranges must not overlap.
    pub ranges: bool,
    /// Whether each element counts the packets that match it. Linux before 5.7 counts nothing.
    pub counts: bool,
    /// How long a key stays that a rule has added ([`Expr::Remember`]). `None`: rules add none.
    pub timeout: Option<Duration>,
    /// The elements.
    pub elements: BTreeSet<Element>,
}

/// An element of a set. Each field starts at a multiple of four bytes, as in the registers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    /// The key, or the first key of a range.
    pub key: Vec<u8>,
    /// The first key after a range. `None` for a single key, and for the range up to the last key.
    pub end: Option<Vec<u8>>,
    /// The value; empty in a set.
    pub value: Vec<u8>,
}

impl From<Vec<u8>> for Element {
    fn from(key: Vec<u8>) -> Self {
        Self {
            key,
            end: None,
            value: Vec::new(),
        }
    }
}

/// A chain of rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// The name, unique within the table.
    pub name: String,
    /// Where packets enter the chain. `None`: only by a jump.
    pub hook: Option<Hook>,
    /// The rules, in order. A packet that no rule decides is accepted.
    pub rules: Vec<Rule>,
}

/// The hook of a base chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hook {
    /// The type of the chain.
    pub kind: ChainKind,
    /// The hook point.
    pub at: HookPoint,
    /// The order among chains at the same hook point, lowest first.
    pub priority: i32,
}

/// The type of a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChainKind {
    /// Accepts and drops packets.
    Filter,
    /// Translates addresses. Only sees the first packet of a connection.
    Nat,
}

/// Hook points in `inet` and `bridge` (linux/netfilter.h, linux/netfilter_bridge.h).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HookPoint {
    /// All incoming packets.
    PreRouting,
    /// Incoming packets for this machine.
    Input,
    /// Forwarded packets.
    Forward,
    /// Packets sent by this machine.
    Output,
    /// All outgoing packets.
    PostRouting,
}

/// The current state of a table.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Observed {
    /// The chains with hook and priority. The type is omitted.
    pub chains: BTreeMap<String, Option<(HookPoint, i32)>>,
    /// Digests of each chain's rules, in order.
    pub rules: BTreeMap<String, Vec<u64>>,
    /// The sets.
    pub sets: BTreeMap<String, ObservedSet>,
}

/// The current state of a set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObservedSet {
    /// Length of a key, in bytes.
    pub key_len: u32,
    /// Length of a value, in bytes; 0 for a set.
    pub value_len: u32,
    /// Whether elements are ranges.
    pub ranges: bool,
    /// The user data, which tells `nft` how to list the elements.
    pub notes: Vec<u8>,
    /// The elements.
    pub elements: BTreeSet<Element>,
}

/// A change. All but [`Replace`](Self::Replace) let no packet pass that both the old and the new
/// rules drop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Create the table. Replaces a table with the same name.
    Replace(Table),
    /// Create a table that the kernel deletes when the socket is closed, which also happens when
    /// the process is killed. Fails before Linux 5.12.
    CreateOwned(Table),
    /// Delete the table, if it exists.
    Delete(Family, String),
    /// Create the table's counters that do not exist.
    AddCounters(TableRef, Vec<String>),
    /// Create a set with its elements.
    AddSet(TableRef, Set),
    /// Delete a set that no rule uses.
    DelSet(TableRef, String),
    /// Add elements to a set.
    AddElements(Elements),
    /// Delete elements from a set.
    DelElements(Elements),
    /// Create a chain without rules.
    AddChain(ChainRef, Option<Hook>),
    /// Delete a chain without rules that no rule jumps to.
    DelChain(ChainRef),
    /// Replace all rules of a chain.
    SetRules(ChainRef, Vec<Rule>),
    /// Add a rule to a chain of another program.
    AddRule {
        /// The chain.
        to: ChainRef,
        /// Handle of the following rule. `None`: add the rule at the end.
        before: Option<u64>,
        /// The rule.
        rule: Rule,
    },
    /// Delete a rule from a chain of another program.
    DelRule {
        /// The chain.
        from: ChainRef,
        /// The rule's handle.
        handle: u64,
    },
}

/// Identifies a table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableRef {
    /// The address family.
    pub family: Family,
    /// The name.
    pub name: String,
}

/// Identifies a chain.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChainRef {
    /// The table's family.
    pub family: Family,
    /// The table.
    pub table: String,
    /// The chain.
    pub chain: String,
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Inet => "inet",
            Self::Ip => "ip",
            Self::Ip6 => "ip6",
            Self::Bridge => "bridge",
            Self::Netdev => "netdev",
            Self::Arp => "arp",
        })
    }
}

impl fmt::Display for ChainRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.family, self.table, self.chain)
    }
}

/// Elements of a set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Elements {
    /// The table.
    pub table: TableRef,
    /// The set.
    pub set: String,
    /// The elements.
    pub elements: BTreeSet<Element>,
}

impl Table {
    /// The table's name.
    pub fn reference(&self) -> TableRef {
        TableRef {
            family: self.family,
            name: self.name.clone(),
        }
    }

    /// One of its chains.
    pub fn chain(&self, name: &str) -> ChainRef {
        ChainRef {
            family: self.family,
            table: self.name.clone(),
            chain: name.to_owned(),
        }
    }

    /// The state that [`Nft::observe`] returns after the table was created.
    pub fn as_observed(&self) -> Observed {
        let hook = |chain: &Chain| chain.hook.map(|hook| (hook.at, hook.priority));
        Observed {
            chains: self
                .chains
                .iter()
                .map(|chain| (chain.name.clone(), hook(chain)))
                .collect(),
            rules: self
                .chains
                .iter()
                .filter(|chain| !chain.rules.is_empty())
                .map(|chain| (chain.name.clone(), chain.digests()))
                .collect(),
            sets: self
                .sets
                .iter()
                .map(|set| (set.name.clone(), set.as_observed()))
                .collect(),
        }
    }
}

impl Observed {
    /// Whether `nft` made the table, usually from a saved listing. Such a copy may be of any age.
    pub fn is_copy(&self) -> bool {
        let mut digests = self.rules.values().flatten();
        !self.rules.is_empty() && digests.all(|digest| notes::is_of_nft(*digest))
    }
}

impl Chain {
    fn digests(&self) -> Vec<u64> {
        self.rules.iter().map(Rule::digest).collect()
    }
}

impl Set {
    fn as_observed(&self) -> ObservedSet {
        ObservedSet {
            elements: self.elements.clone(),
            ..self.shape()
        }
    }

    /// The set without its elements.
    fn shape(&self) -> ObservedSet {
        let len = |fields: &[Field]| fields.iter().map(|field| field.size()).sum();
        ObservedSet {
            key_len: len(&self.key),
            value_len: len(&self.value),
            ranges: self.ranges,
            notes: notes::of_set(self),
            elements: BTreeSet::new(),
        }
    }
}
