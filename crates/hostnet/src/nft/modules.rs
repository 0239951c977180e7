//! Finds the kernel modules that a rejected transaction needs and the kernel lacks.
//!
//! The kernel reports a missing module like a missing set or chain, with `ENOENT`. So each feature
//! is tried alone, in a transaction that is not committed. That also finds built-in features, and
//! works in a container, which does not see the host's modules.

use std::collections::BTreeSet;
use std::fmt;

use netlink_packet_core::NLM_F_CREATE;
use nix::errno::Errno;

use super::change::{encode, number};
use super::message::{Attributes, Kind, Messages};
use super::rule::LIST_ELEM;
use super::{Chain, ChainKind, Expr, Family, Hook, HookPoint, Nft, NftError, Rule, Step, Table};

/// Name of the table and the chain of a probe.
const PROBE: &str = "weft_probe";

/// A part of the kernel that may be missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Feature {
    /// A base chain.
    Chain(ChainKind),
    /// An expression, by the kernel's name for it.
    Expr(&'static str),
}

impl Feature {
    /// The modules that provide it (net/netfilter/Makefile). `None` if it is part of `nf_tables`.
    fn modules(self, family: Family) -> Option<&'static str> {
        Some(match (self, family) {
            (Self::Chain(ChainKind::Nat), _) => "nft_chain_nat",
            (Self::Chain(ChainKind::Filter), _) => return None,
            (Self::Expr("fib"), Family::Ip) => "nft_fib_ipv4",
            (Self::Expr("fib"), Family::Ip6) => "nft_fib_ipv6",
            (Self::Expr("fib"), _) => "nft_fib_inet",
            (Self::Expr("ct" | "notrack"), _) => "nft_ct",
            (Self::Expr("log"), _) => "nft_log nfnetlink_log",
            (Self::Expr("hash"), _) => "nft_hash",
            (Self::Expr("limit"), _) => "nft_limit",
            (Self::Expr("masq"), _) => "nft_masq",
            (Self::Expr("nat"), _) => "nft_nat",
            (Self::Expr("redir"), _) => "nft_redir",
            (Self::Expr("reject"), _) => "nft_reject_inet",
            (Self::Expr("socket"), _) => "nft_socket",
            // Newer kernels have these two in `nf_tables`.
            (Self::Expr("counter"), _) => "nft_counter",
            (Self::Expr("objref"), _) => "nft_objref",
            (Self::Expr(_), _) => return None,
        })
    }

    fn encode(self, family: Family, messages: &mut Messages) {
        let hook = match self {
            Self::Chain(kind) => Some(Hook {
                kind,
                at: HookPoint::PostRouting,
                priority: 0,
            }),
            Self::Expr(_) => None,
        };
        let chain = Chain {
            name: PROBE.to_owned(),
            hook,
            rules: Vec::new(),
        };
        encode(&probe(family, vec![chain]), messages);
        let Self::Expr(name) = self else {
            return;
        };
        // Without attributes, a known expression is accepted or invalid, but not missing.
        let expr = |element: &mut Attributes<'_>| {
            element.text(1, name);
            if name == "log" {
                // A group selects `nfnetlink_log` instead of the kernel's log.
                element.nest(2, |data| data.bytes(1, &[0; 2]));
            }
        };
        messages.add(Kind::NewRule, NLM_F_CREATE, number(family), |rule| {
            rule.text(1, PROBE);
            rule.text(2, PROBE);
            rule.nest(4, |list| list.nest(LIST_ELEM, expr));
        });
    }
}

fn probe(family: Family, chains: Vec<Chain>) -> Step {
    Step::Replace(Table {
        family,
        name: PROBE.to_owned(),
        counters: Vec::new(),
        sets: Vec::new(),
        chains,
    })
}

/// The features that these steps use.
fn features(steps: &[Step]) -> BTreeSet<(Family, Feature)> {
    const COUNTER: Feature = Feature::Expr("counter");
    fn of_rules(rules: &[Rule]) -> Vec<Feature> {
        let exprs = rules.iter().flat_map(|rule| &rule.0);
        exprs.filter_map(Expr::name).map(Feature::Expr).collect()
    }
    let of_step = |step: &Step| {
        Some(match step {
            Step::Replace(table) | Step::CreateOwned(table) => {
                let mut all = vec![Feature::Chain(ChainKind::Filter)];
                for chain in &table.chains {
                    all.extend(chain.hook.map(|hook| Feature::Chain(hook.kind)));
                    all.extend(of_rules(&chain.rules));
                }
                let counts = !table.counters.is_empty() || table.sets.iter().any(|set| set.counts);
                all.extend(counts.then_some(COUNTER));
                (table.family, all)
            }
            Step::AddCounters(table, _) => (table.family, vec![COUNTER]),
            Step::SetRules(chain, rules) => (chain.family, of_rules(rules)),
            Step::AddRule { to, rule, .. } => (to.family, of_rules(std::slice::from_ref(rule))),
            _ => return None,
        })
    };
    let all = steps.iter().filter_map(of_step);
    all.flat_map(|(family, all)| all.into_iter().map(move |one| (family, one)))
        .collect()
}

/// What the kernel lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Missing {
    /// Modules that are not loaded, and that the kernel cannot load.
    Modules(BTreeSet<&'static str>),
    /// The option of the kernel's configuration for a family of tables. These are no modules.
    Option(&'static str),
}

impl Missing {
    /// All of nftables.
    pub(super) fn nftables() -> Self {
        Self::Modules(["nf_tables"].into())
    }
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Modules(modules) => {
                let names = Vec::from_iter(modules.iter().copied()).join(" ");
                let plural = if names.contains(' ') { "s" } else { "" };
                write!(
                    f,
                    "missing kernel module{plural} {}: run `modprobe -a {names}` on the node; if \
                    that fails, install the modules of the running kernel",
                    names.replace(' ', ", ")
                )
            }
            Self::Option(option) => {
                write!(
                    f,
                    "the kernel is built without {option}: use one that has it"
                )
            }
        }
    }
}

impl Nft {
    /// Whether the kernel denies this process a rule that uses no set or other chain.
    pub fn forbids(&mut self, family: Family, rule: Rule) -> bool {
        let chain = Chain {
            name: PROBE.to_owned(),
            hook: None,
            rules: vec![rule],
        };
        let checked = self.check(&[probe(family, vec![chain])]);
        matches!(checked, Err(NftError::Refused { errno, .. }) if errno == Errno::EPERM)
    }

    /// Replaces the error of these steps by its cause, if that is a missing module.
    pub(super) fn explain(&mut self, error: NftError, steps: &[Step]) -> NftError {
        let is_possible = matches!(error, NftError::Refused { errno, .. } if errno != Errno::EPERM);
        let features = features(steps);
        // An element or a rule that another program has deleted is common, and needs no probes.
        if !is_possible || (error.is_missing() && features.is_empty()) {
            return error;
        }
        self.missing(features).map_or(error, NftError::Missing)
    }

    fn missing(&mut self, features: BTreeSet<(Family, Feature)>) -> Option<Missing> {
        if self.lacks_nftables() {
            return Some(Missing::nftables());
        }
        let mut modules = BTreeSet::new();
        for (family, feature) in features {
            if feature == Feature::Chain(ChainKind::Filter) {
                let option = match family {
                    Family::Bridge => "CONFIG_NF_TABLES_BRIDGE",
                    Family::Inet => "CONFIG_NF_TABLES_INET",
                    _ => continue,
                };
                if self.lacks(family, feature) {
                    return Some(Missing::Option(option));
                }
            }
            let needed = feature.modules(family);
            modules.extend(needed.filter(|_| self.lacks(family, feature)));
        }
        (!modules.is_empty()).then_some(Missing::Modules(modules))
    }

    /// nfnetlink answers `EINVAL` for a subsystem that it does not have.
    fn lacks_nftables(&mut self) -> bool {
        let errno = Errno::EINVAL;
        matches!(self.read_generation(), Err(NftError::Refused { errno: found, .. }) if found == errno)
    }

    fn lacks(&mut self, family: Family, feature: Feature) -> bool {
        let tried = self.transaction(false, |messages| feature.encode(family, messages));
        // `EOPNOTSUPP` is for an unknown family, but also for an expression without attributes.
        let is_chain = matches!(feature, Feature::Chain(_));
        tried.is_err_and(|error| error.is_missing() || (is_chain && error.is_unsupported()))
    }
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    /// The kernel cannot tell an expression that does not exist from one without its module.
    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn probes_find_only_what_the_kernel_lacks() {
        let probe = || {
            unshare(CloneFlags::CLONE_NEWNET).expect("the test needs root");
            let mut nft = Nft::open().unwrap();
            assert!(!nft.lacks_nftables());
            assert!(nft.lacks(Family::Inet, Feature::Expr("unknown")));
            let exprs =
                "ct notrack fib log hash limit masq nat redir reject counter objref".split(' ');
            let chains = [ChainKind::Filter, ChainKind::Nat].map(Feature::Chain);
            for feature in exprs.map(Feature::Expr).chain(chains) {
                assert!(!nft.lacks(Family::Inet, feature), "{feature:?}");
            }
            assert!(nft.tables(Family::Inet).unwrap().is_empty());
        };
        std::thread::spawn(probe).join().unwrap();
    }

    #[test]
    fn modules_of_a_table_are_named() {
        let chain = Chain {
            name: PROBE.to_owned(),
            hook: Some(Hook {
                kind: ChainKind::Nat,
                at: HookPoint::PostRouting,
                priority: 0,
            }),
            rules: vec![Rule(vec![Expr::SourceType, Expr::Trace, Expr::Masquerade])],
        };
        let features = features(&[probe(Family::Inet, vec![chain])]).into_iter();
        let modules = features.filter_map(|(family, feature)| feature.modules(family));
        let text = Missing::Modules(modules.collect()).to_string();
        let command = "`modprobe -a nft_chain_nat nft_fib_inet nft_masq`";
        assert!(text.contains(command), "{text}");
    }
}
