//! Adapts tables to a kernel that lacks features, so that only what needs them is off.
//!
//! No rule of an `inet` table that drops packets is left out. If a feature has no safe substitute,
//! its rules stay, and the kernel refuses the table.

use std::collections::BTreeSet;

use hostnet::kernel::{Feature, Features};
use hostnet::nft::{ChainKind, Expr, Family, Rule, Table, Verdict};
use ipnet::IpNet;

use super::peer_routes::set_of;
use super::{IpFamily, RTN_LOCAL, Side, is, is_not, lookup};

/// The set that replaces `fib`.
const LOCAL: &str = "local_addresses";
const DROP: Expr = Expr::Verdict(Verdict::Drop);

/// What the adaptation depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fallback {
    /// The features that the kernel lacks.
    pub missing: Features,
    /// This machine's addresses, if it lacks [`Feature::Fib`].
    pub local: BTreeSet<IpNet>,
}

impl Fallback {
    /// The table for this kernel. One without chains is not installed.
    pub fn adapt(&self, mut table: Table) -> Table {
        let lacks = |feature| self.missing.contains(&feature);
        if lacks(Feature::BridgeTables) && table.family == Family::Bridge {
            table.chains.clear();
        }
        if lacks(Feature::NatChains) {
            table
                .chains
                .retain(|chain| chain.hook.is_none_or(|hook| hook.kind != ChainKind::Nat));
        }
        if lacks(Feature::Counters) {
            table.counters.clear();
            table.sets.iter_mut().for_each(|set| set.counts = false);
        }
        if lacks(Feature::Fib) && table.features().contains(&Feature::Fib) {
            table
                .sets
                .extend(IpFamily::ALL.map(|family| set_of(family, LOCAL, &self.local)));
        }
        for chain in &mut table.chains {
            let rules = std::mem::take(&mut chain.rules).into_iter();
            chain.rules = rules.flat_map(|rule| self.substitutes(rule.0)).collect();
        }
        table
    }

    /// The rules that replace a rule.
    fn substitutes(&self, rule: Vec<Expr>) -> Vec<Rule> {
        let lacking = |expr: &Expr| expr.feature().filter(|one| self.missing.contains(one));
        let mut exprs = rule.iter().enumerate();
        let Some((at, feature)) = exprs.find_map(|(at, expr)| Some((at, lacking(expr)?))) else {
            return Vec::from_iter((!rule.is_empty()).then_some(Rule(rule)));
        };
        let replace = |count: usize, new: &[Expr]| {
            self.substitutes([&rule[..at], new, &rule[at + count..]].concat())
        };
        let drops = rule.contains(&DROP) || rule.contains(&Expr::Reset);
        let [local, not_local] = [is, is_not].map(|compare| compare(&RTN_LOCAL.to_ne_bytes()));
        match (feature, &rule[at..]) {
            (Feature::Counters, _) => replace(1, &[]),
            (Feature::Reject, _) => replace(1, &[DROP]),
            (
                Feature::Log | Feature::Queue | Feature::Limit | Feature::Masquerade | Feature::Nat,
                _,
            ) if !drops => Vec::new(),
            // Without this condition, the rule drops more.
            (_, [Expr::SourceInterface, _, ..]) if drops => replace(2, &[]),
            (_, [load @ (Expr::SourceType | Expr::DestinationType), test, ..])
                if [&local, &not_local].contains(&test) =>
            {
                let side = match load {
                    Expr::SourceType => Side::Source,
                    _ => Side::Destination,
                };
                let of_family = |family: IpFamily| {
                    let is_in = lookup(&family.name(LOCAL), *test == not_local);
                    replace(
                        2,
                        &[family.packets(), vec![family.load(side), is_in]].concat(),
                    )
                };
                families(&rule).into_iter().flat_map(of_family).collect()
            }
            _ => vec![Rule(rule)],
        }
    }
}

/// The families that a rule can match. `nft` cannot load a listed rule that tests for both.
fn families(rule: &[Expr]) -> Vec<IpFamily> {
    let is_tested = |family: &IpFamily| {
        let tests = [family.packets(), family.frames()];
        rule.windows(2)
            .any(|two| tests.iter().any(|test| test == two))
    };
    let tested = IpFamily::ALL.into_iter().find(is_tested);
    tested.map_or_else(|| IpFamily::ALL.to_vec(), |family| vec![family])
}
