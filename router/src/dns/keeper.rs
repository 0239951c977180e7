//! Keeps the table for the names of containers in the kernel.
//!
//! Its set has an element for each name in the cluster. So the set is changed by differences, and
//! read back only after another program has changed some rules.

use std::collections::BTreeSet;

use hostnet::nft::{Elements, Family, Nft, NftError, Step, plan};

use super::Directory;
use super::firewall::Queries;
use super::rules::{AROUND_FIREWALL, HostAskers, NameRules, counter, name_hashes};
use crate::rules::{TCP, TableKind, UDP};

/// A change also fails if another program deletes the table at that moment.
const ATTEMPTS: u32 = 3;

/// The table.
#[derive(Debug)]
pub struct NamesKeeper {
    table: String,
    nft: Option<Nft>,
    /// What the kernel had after the last change.
    installed: Option<Installed>,
    /// Whether the kernel has refused rules for control groups.
    lacks_groups: bool,
}

#[derive(Debug)]
struct Installed {
    rules: Option<NameRules>,
    hashes: BTreeSet<u32>,
    /// The kernel's number of its last transaction.
    generation: u32,
}

impl NamesKeeper {
    /// For the router with this bridge. Changes nothing yet.
    pub fn new(bridge: &str) -> Self {
        Self {
            table: TableKind::Names.name(bridge),
            nft: None,
            installed: None,
            lacks_groups: false,
        }
    }

    /// Installs the table, or removes it if there are no `rules`. `has_changed`: the names may differ
    /// from those of the last call.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn keep(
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
                "the kernel cannot tell Docker's DNS queries from others: this host may resolve the short names of containers, too"
            );
        }
        Ok(())
    }

    /// Reads the counters of UDP and TCP; `None` without the table.
    pub(super) fn queries(&mut self) -> Option<[Queries; 2]> {
        self.installed.as_ref()?.rules.as_ref()?;
        let counters = self.nft.as_mut()?.counters(Family::Inet, &self.table);
        let counters = counters.ok()?;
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
        let nft = match &mut self.nft {
            Some(nft) => nft,
            none => none.insert(Nft::open()?),
        };
        let generation = nft.generation()?;
        let last = self.installed.take().filter(|last| last.rules == rules);
        let last = last.filter(|last| last.generation == generation);
        if last.is_some() && !has_changed {
            self.installed = last;
            return Ok(());
        }
        let hashes = names.spellings().flat_map(|name| name_hashes(&name));
        let hashes: BTreeSet<_> = hashes.collect();
        let steps = match (&rules, last) {
            (None, Some(_)) => Vec::new(),
            (None, None) => {
                let exists = nft.tables(Family::Inet)?.contains_key(&self.table);
                Vec::from_iter(exists.then(|| Step::Delete(Family::Inet, self.table.clone())))
            }
            (Some(rules), Some(last)) => {
                let [gone, new] = [
                    last.hashes.difference(&hashes),
                    hashes.difference(&last.hashes),
                ];
                let elements =
                    |elements: Elements| (!elements.elements.is_empty()).then_some(elements);
                let gone = elements(rules.elements(gone.copied())).map(Step::DelElements);
                let new = elements(rules.elements(new.copied())).map(Step::AddElements);
                gone.into_iter().chain(new).collect()
            }
            (Some(rules), None) => {
                let observed = nft.observe(Family::Inet, &self.table)?;
                plan(observed.as_ref(), &rules.table(hashes.iter().copied()))
            }
        };
        nft.apply(&steps)?;
        self.installed = Some(Installed {
            rules,
            hashes,
            // If another program came in between, the next call reads the table.
            generation: generation.wrapping_add(u32::from(!steps.is_empty())),
        });
        Ok(())
    }
}
