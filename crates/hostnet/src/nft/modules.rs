//! Finds the kernel features that a rejected transaction needs and the kernel lacks.
//!
//! The kernel reports a missing module like a missing set or chain, with `ENOENT`. So each feature
//! is tried alone, in a transaction that is not committed.

use nix::errno::Errno;

use super::change::encode;
use super::{
    Chain, ChainKind, Expr, Family, Field, Hook, HookPoint, Nft, NftError, PacketQueue, Register,
    Rule, Step, Table, Tracked,
};
use crate::kernel::{Feature, Features, Missing};

/// Name of the table, the chain and the counter of a probe.
const PROBE: &str = "weft_probe";

impl Expr {
    /// The feature that provides it (net/netfilter/Makefile). `None` if it is part of `nf_tables`.
    pub const fn feature(&self) -> Option<Feature> {
        Some(match self {
            Self::SetMark
            | Self::Tracked {
                key: Tracked::Mark, ..
            } => Feature::Marks,
            Self::SetZone
            | Self::Tracked {
                key: Tracked::Zone, ..
            } => Feature::Zones,
            Self::Tracked { .. } | Self::NoTrack => Feature::Conntrack,
            Self::SourceType | Self::DestinationType | Self::SourceInterface => Feature::Fib,
            Self::Log { .. } => Feature::Log,
            Self::Queue(_) => Feature::Queue,
            Self::Hash(_) => Feature::Hash,
            Self::Limit(_) | Self::LimitEach(..) => Feature::Limit,
            Self::Masquerade => Feature::Masquerade,
            Self::Translate { .. } | Self::TranslateSource(_) | Self::TranslateSourceAndPort(_) => {
                Feature::Nat
            }
            Self::Redirect => Feature::Redirect,
            Self::Reset => Feature::Reject,
            Self::ControlGroup(_) => Feature::Socket,
            Self::Count(_) | Self::CountHere => Feature::Counters,
            _ => return None,
        })
    }
}

impl Family {
    const fn feature(self) -> Feature {
        match self {
            Self::Bridge => Feature::BridgeTables,
            Self::Inet => Feature::InetTables,
            Self::Ip | Self::Ip6 | Self::Netdev | Self::Arp => Feature::Nftables,
        }
    }
}

impl Table {
    /// The features that it uses.
    pub fn features(&self) -> Features {
        let mut all = Features::from([self.family.feature()]);
        for chain in &self.chains {
            all.extend(of_hook(chain.hook));
            all.extend(of_rules(&chain.rules));
        }
        let counts = !self.counters.is_empty() || self.sets.iter().any(|set| set.counts);
        all.extend(counts.then_some(Feature::Counters));
        all
    }
}

fn of_hook(hook: Option<Hook>) -> Option<Feature> {
    (hook?.kind == ChainKind::Nat).then_some(Feature::NatChains)
}

fn of_rules(rules: &[Rule]) -> Features {
    let exprs = rules.iter().flat_map(|rule| &rule.0);
    exprs.filter_map(Expr::feature).collect()
}

fn of_step(step: &Step) -> Features {
    match step {
        Step::Replace(table) | Step::CreateOwned(table) => table.features(),
        Step::Delete(family, _) => [family.feature()].into(),
        Step::AddCounters(..) => [Feature::Counters].into(),
        Step::AddSet(_, set) if set.counts => [Feature::Counters].into(),
        Step::AddChain(_, hook) => of_hook(*hook).into_iter().collect(),
        Step::SetRules(_, rules) => of_rules(rules),
        Step::AddRule { rule, .. } => of_rules(std::slice::from_ref(rule)),
        _ => Features::new(),
    }
}

fn table(family: Family, hook: Option<Hook>, rules: Vec<Rule>) -> Table {
    let name = PROBE.to_owned();
    Table {
        family,
        name: name.clone(),
        counters: Vec::new(),
        sets: Vec::new(),
        chains: vec![Chain { name, hook, rules }],
    }
}

/// The smallest table that uses a feature.
fn sample(feature: Feature) -> Table {
    let hooked = |family, kind| {
        let (at, priority) = (HookPoint::PostRouting, 0);
        table(family, Some(Hook { kind, at, priority }), Vec::new())
    };
    let expr = match feature {
        Feature::Conntrack => Expr::NoTrack,
        Feature::Marks => Expr::SetMark,
        Feature::Zones => Expr::SetZone,
        Feature::Fib => Expr::DestinationType,
        Feature::Log => Expr::Log {
            group: 0,
            len: 0,
            prefix: String::new(),
        },
        Feature::Queue => Expr::Queue(0),
        Feature::Hash => Expr::Hash(4),
        Feature::Limit => Expr::Limit(1),
        Feature::Masquerade => Expr::Masquerade,
        Feature::Nat => Expr::TranslateSource(Field::Ipv4),
        Feature::Redirect => Expr::Redirect,
        Feature::Reject => Expr::Reset,
        Feature::Socket => Expr::ControlGroup(1),
        Feature::Counters => Expr::Count(PROBE.to_owned()),
        Feature::NatChains => return hooked(Family::Inet, ChainKind::Nat),
        Feature::BridgeTables => return hooked(Family::Bridge, ChainKind::Filter),
        _ => return hooked(Family::Inet, ChainKind::Filter),
    };
    let operand = Expr::Constant {
        value: vec![0; 4],
        to: Register::FIRST,
    };
    Table {
        counters: Vec::from_iter((feature == Feature::Counters).then(|| PROBE.to_owned())),
        ..table(Family::Inet, None, vec![Rule(vec![operand, expr])])
    }
}

impl Nft {
    /// Whether the kernel denies this process a rule that uses no set or other chain.
    pub fn forbids(&mut self, family: Family, rule: Rule) -> bool {
        let checked = self.check(&[Step::Replace(table(family, None, vec![rule]))]);
        matches!(checked, Err(NftError::Refused { errno, .. }) if errno == Errno::EPERM)
    }

    /// Replaces the error of these steps by its cause, if that is a missing feature.
    pub(super) fn explain(&mut self, error: NftError, steps: &[Step]) -> NftError {
        let is_possible = matches!(error, NftError::Refused { errno, .. } if errno != Errno::EPERM);
        let features: Features = steps.iter().flat_map(of_step).collect();
        // An element or a rule that another program has deleted is common, and needs no probes.
        if !is_possible || (error.is_missing() && features.is_empty()) {
            return error;
        }
        match self.missing(&features) {
            Ok(missing) if !missing.is_empty() => NftError::Missing(Missing(missing)),
            // The first error says more than that of a probe.
            _ => error,
        }
    }

    /// Like [`kernel::missing`](crate::kernel::missing), for parts of nftables.
    ///
    /// # Errors
    /// The kernel refuses for another reason.
    pub fn missing(&mut self, wanted: &Features) -> Result<Features, NftError> {
        // nfnetlink answers `EINVAL` for a subsystem that it does not have.
        if let Err(NftError::Refused {
            errno: Errno::EINVAL,
            ..
        }) = self.read_generation()
        {
            return Ok([Feature::Nftables].into());
        }
        let mut missing = Features::new();
        if wanted.contains(&Feature::Queue) && PacketQueue::is_missing()? {
            missing.insert(Feature::Queue);
        }
        // Each transaction waits for an RCU grace period, and usually this one is enough.
        if !self.lacks_any(wanted - &missing)? {
            return Ok(missing);
        }
        for basic in [Feature::InetTables, Feature::Conntrack] {
            if self.lacks_any([basic])? {
                return Ok([basic].into());
            }
        }
        for &feature in wanted {
            missing.extend(self.lacks_any([feature])?.then_some(feature));
        }
        Ok(missing)
    }

    fn lacks_any(&mut self, all: impl IntoIterator<Item = Feature>) -> Result<bool, NftError> {
        let tried = self.transaction(false, |messages| {
            for feature in all {
                let name = format!("{PROBE}{}", feature as u8);
                encode(
                    &Step::Replace(Table {
                        name,
                        ..sample(feature)
                    }),
                    messages,
                );
            }
        });
        match tried {
            Err(error) if error.is_missing() || error.is_unsupported() => Ok(true),
            tried => tried.map(|()| false),
        }
    }
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use crate::Netlink;

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn probes_have_results_and_leave_nothing() {
        let probe = || {
            unshare(CloneFlags::CLONE_NEWNET).expect("the test needs root");
            let links = || Netlink::open().unwrap().links().unwrap().len();
            let before = links();
            for feature in Feature::ALL {
                let is_missing = feature.is_missing().map_err(|why| (feature, why)).unwrap();
                assert!(!is_missing || !feature.is_essential(), "{feature:?}");
            }
            assert!(
                Nft::open()
                    .unwrap()
                    .tables(Family::Inet)
                    .unwrap()
                    .is_empty()
            );
            assert_eq!(links(), before);
        };
        std::thread::spawn(probe).join().unwrap();
    }

    #[test]
    fn modules_and_options_of_a_table_are_named() {
        let mut table = sample(Feature::NatChains);
        table.chains[0].rules = vec![Rule(vec![Expr::SourceType, Expr::Trace, Expr::Masquerade])];
        let text = Missing(table.features()).to_string();
        let remedy =
            "CONFIG_NF_TABLES_INET, and run `modprobe -a nft_chain_nat nft_masq nft_fib_inet`";
        assert!(text.contains(remedy), "{text}");
    }
}
