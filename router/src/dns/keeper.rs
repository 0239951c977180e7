//! Keeps the table for the names of containers in the kernel.
//!
//! Its set has an element for each name in the cluster. So the set is changed by differences, and
//! read back only after another program has changed some rules.

use std::collections::BTreeSet;

use hostnet::errors::ResultExt as _;
use hostnet::nft::{Elements, Family, Nft, NftError, Step, Table, TableRef, plan};

use super::firewall::Queries;
use super::rules::{AROUND_FIREWALL, HostAskers, NAMES, NameRules, counter, elements};
use super::{Directory, redirected};
use crate::rules::{TCP, TableKind, UDP};

/// A change also fails if another program deletes the table at that moment.
const ATTEMPTS: u32 = 3;

/// A table with these rules, in the namespace of a socket.
#[derive(Debug)]
pub(super) struct NamesTable<R> {
    name: String,
    nft: Nft,
    /// What the kernel had after the last change.
    installed: Option<Installed<R>>,
}

#[derive(Debug)]
struct Installed<R> {
    rules: Option<R>,
    hashes: BTreeSet<u32>,
    /// The kernel's number of its last transaction.
    generation: u32,
}

/// The host's table.
#[derive(Debug)]
pub(super) struct NamesKeeper {
    bridge: String,
    table: Option<NamesTable<NameRules>>,
    /// Whether the kernel has refused rules for control groups.
    lacks_groups: bool,
}

impl NamesKeeper {
    /// For the router with this bridge. Changes nothing yet.
    pub(super) fn new(bridge: &str) -> Self {
        Self {
            bridge: bridge.to_owned(),
            table: None,
            lacks_groups: false,
        }
    }

    /// Installs the table, or removes it if there are no `rules`. `has_changed`: the names may differ
    /// from those of the last call.
    ///
    /// # Errors
    /// The kernel refuses.
    pub(super) fn keep(
        &mut self,
        mut rules: Option<NameRules>,
        names: &Directory,
        has_changed: bool,
    ) -> Result<(), NftError> {
        let group = rules.as_mut().map(|rules| &mut rules.askers);
        let Some(askers @ HostAskers::ControlGroup(_)) = group else {
            return self.install(rules, names, has_changed);
        };
        if self.lacks_groups {
            *askers = HostAskers::All;
        } else if (0..ATTEMPTS).any(|_| self.install(rules.clone(), names, has_changed).is_ok()) {
            return Ok(());
        }
        let rules = rules.map(|rules| NameRules {
            askers: HostAskers::All,
            ..rules
        });
        self.install(rules, names, has_changed)?;
        if !std::mem::replace(&mut self.lacks_groups, true) {
            tracing::warn!(
                "the kernel cannot tell Docker's DNS queries from others: the router relays the host's queries for the names of containers"
            );
        }
        Ok(())
    }

    /// Reads the counters of UDP and TCP; `None` without the table.
    pub(super) fn queries(&mut self) -> Option<[Queries; 2]> {
        let table = self.table.as_mut()?;
        table.installed.as_ref()?.rules.as_ref()?;
        let counters = table
            .nft
            .counters(Family::Inet, &table.name)
            .or_warn("cannot read the counters of DNS queries")?;
        Some([UDP, TCP].map(|protocol| {
            let [arrived, admitted] = AROUND_FIREWALL.map(|(place, _)| {
                let counted = counters.get(&counter(place, protocol));
                counted.map_or(0, |counted| counted.packets)
            });
            Queries { arrived, admitted }
        }))
    }

    fn install(
        &mut self,
        rules: Option<NameRules>,
        names: &Directory,
        has_changed: bool,
    ) -> Result<(), NftError> {
        let table = match &mut self.table {
            Some(table) => table,
            none => none.insert(NamesTable::new(&self.bridge, Nft::open()?)),
        };
        let whole = |rules: &NameRules, hashes: &BTreeSet<_>| rules.table(hashes.iter().copied());
        table.keep(rules, has_changed, || redirected::on_host(names), whole)
    }
}

impl<R: PartialEq> NamesTable<R> {
    /// For the router with this bridge. Changes nothing yet.
    pub(super) fn new(bridge: &str, nft: Nft) -> Self {
        Self {
            name: TableKind::Names.name(bridge),
            nft,
            installed: None,
        }
    }

    pub(super) fn exists(&mut self) -> Result<bool, NftError> {
        Ok(self.nft.tables(Family::Inet)?.contains_key(&self.name))
    }

    /// Installs the table, or removes it if there are no `rules`. `has_changed`: the hashes may differ
    /// from those of the last call.
    pub(super) fn keep(
        &mut self,
        rules: Option<R>,
        has_changed: bool,
        hashes: impl FnOnce() -> BTreeSet<u32>,
        whole: impl FnOnce(&R, &BTreeSet<u32>) -> Table,
    ) -> Result<(), NftError> {
        let generation = self.nft.generation()?;
        let last = self.installed.take().filter(|last| last.rules == rules);
        let last = last.filter(|last| last.generation == generation);
        if last.is_some() && !has_changed {
            self.installed = last;
            return Ok(());
        }
        let hashes = rules.is_some().then(hashes).unwrap_or_default();
        let (family, name) = (Family::Inet, self.name.clone());
        let steps = match (&rules, last) {
            (None, Some(_)) => Vec::new(),
            (None, None) => Vec::from_iter(self.exists()?.then_some(Step::Delete(family, name))),
            (Some(_), Some(last)) => {
                let table = TableRef { family, name };
                let [gone, new] = [&last.hashes - &hashes, &hashes - &last.hashes].map(|hashes| {
                    (!hashes.is_empty()).then(|| Elements {
                        table: table.clone(),
                        set: NAMES.to_owned(),
                        elements: elements(hashes.into_iter()),
                    })
                });
                let steps = [gone.map(Step::DelElements), new.map(Step::AddElements)];
                steps.into_iter().flatten().collect()
            }
            (Some(rules), None) => {
                let observed = self.nft.observe(family, &name)?;
                plan(observed.as_ref(), &whole(rules, &hashes))
            }
        };
        self.nft.apply(&steps)?;
        self.installed = Some(Installed {
            rules,
            hashes,
            // If another program came in between, the next call reads the table.
            generation: generation.wrapping_add(u32::from(!steps.is_empty())),
        });
        Ok(())
    }
}
