//! nftables tables that the router keeps in the kernel, although other programs may change or
//! delete them. If the kernel lacks a feature, they are [adapted](Fallback).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use hostnet::Netlink;
use hostnet::errors::ResultExt as _;
use hostnet::kernel::{Feature, Missing};
use hostnet::nft::{Elements, Family, Nft, NftError, Observed, Set, Step, Table, TableRef, plan};

use super::fallback::Fallback;
use super::stamp;

/// How often a missing feature is probed, because the operator may install its module.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(15);
/// Large sets are compared with the kernel's only after this time for each element above
/// [`QUICKLY_READ`]. Programs such as kube-proxy change other tables all the time.
const PAUSE_PER_ELEMENT: Duration = Duration::from_millis(3);
const QUICKLY_READ: usize = 1000;

/// Whether nftables lacks the family `bridge`. It is no module, so one probe is enough.
pub fn lacks_bridge_tables() -> bool {
    static LACKS: LazyLock<Option<bool>> = LazyLock::new(|| {
        Feature::BridgeTables
            .is_missing()
            .or_warn("cannot probe nftables")
    });
    *LACKS == Some(true)
}

/// The steps that delete elements from sets of an `inet` table, and then add others.
pub fn replace_elements(table: String, old: Vec<Set>, new: Vec<Set>) -> Vec<Step> {
    let table = TableRef {
        family: Family::Inet,
        name: table,
    };
    let of = |set: Set| {
        (!set.elements.is_empty()).then(|| Elements {
            table: table.clone(),
            set: set.name,
            elements: set.elements,
        })
    };
    let deleted = old.into_iter().filter_map(of).map(Step::DelElements);
    deleted
        .chain(new.into_iter().filter_map(of).map(Step::AddElements))
        .collect()
}

/// The tables.
#[derive(Debug)]
pub struct InstalledTables {
    /// The socket, also for other requests.
    pub nft: Nft,
    /// What the kernel had after the last change. Other programs may have changed it since.
    last_seen: BTreeMap<TableRef, Observed>,
    /// The kernel's last transaction when the tables were found complete.
    checked: Option<u32>,
    /// The sets that grow with the cluster. `last_seen` lacks their elements.
    large: Vec<String>,
    /// When they are compared again.
    large_due: Instant,
    /// Counters of tables that were replaced since.
    counted: BTreeMap<String, u64>,
    fallback: Fallback,
    /// When its features were last probed.
    probed: Instant,
    /// The bridge, if the tables may have a [stamp].
    bridge: Option<String>,
    /// Whether the stamp's chains were left empty.
    lacks_stamp: bool,
    /// Whether they have been filled since the last [`Self::take_reopened`].
    has_reopened: bool,
}

impl InstalledTables {
    /// Opens a netlink socket in the calling thread's network namespace. Changes nothing yet.
    ///
    /// # Errors
    /// The kernel does not open a socket.
    pub fn open() -> Result<Self, NftError> {
        Ok(Self {
            nft: Nft::open()?,
            last_seen: BTreeMap::new(),
            checked: None,
            large: Vec::new(),
            large_due: Instant::now(),
            counted: BTreeMap::new(),
            fallback: Fallback::default(),
            probed: Instant::now(),
            bridge: None,
            lacks_stamp: false,
            has_reopened: false,
        })
    }

    /// Lets the tables stamp the frames of this bridge.
    #[must_use]
    pub fn with_stamp(self, bridge: String) -> Self {
        let bridge = Some(bridge);
        Self { bridge, ..self }
    }

    /// Whether the stamp waits for the node's other rules.
    pub const fn lacks_stamp(&self) -> bool {
        self.lacks_stamp
    }

    /// Whether the stamp has begun or returned since the last call.
    pub const fn take_reopened(&mut self) -> bool {
        std::mem::replace(&mut self.has_reopened, false)
    }

    /// A new table does not stamp yet. If it still exists after the other rules were seen, no flush
    /// has come in between.
    fn stamping<'a>(
        &mut self,
        table: &'a Table,
        has: Option<&Observed>,
    ) -> Result<Cow<'a, Table>, NftError> {
        let mut table = Cow::Borrowed(table);
        if !stamp::has_chains(&table) || has.is_some_and(stamp::is_stamping) {
            return Ok(table);
        }
        let exists = has.is_some_and(|has| !has.is_copy() && !has.chains.is_empty());
        if !exists || !self.has_other_rules()? {
            stamp::suspend(table.to_mut());
            self.lacks_stamp = true;
        } else {
            self.has_reopened = true;
        }
        Ok(table)
    }

    fn has_other_rules(&mut self) -> Result<bool, NftError> {
        let bridge = self.bridge.as_deref();
        bridge.map_or(Ok(true), |own| stamp::has_other_rules(&mut self.nft, own))
    }

    /// Names the sets whose elements the caller changes itself, see [`Self::try_change`].
    #[must_use]
    pub fn with_large_sets(self, large: Vec<String>) -> Self {
        Self { large, ..self }
    }

    /// Whether [`restore`](Self::restore) is unnecessary. Reading all elements takes long.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn is_intact(&mut self) -> Result<bool, NftError> {
        self.update_fallback()?;
        if self.lacks_stamp && self.has_other_rules()? {
            return Ok(false);
        }
        if self.checked == Some(self.nft.generation()?) {
            return Ok(true);
        }
        if Instant::now() >= self.large_due {
            return Ok(false);
        }
        for (table, seen) in self
            .last_seen
            .iter()
            .filter(|(_, seen)| !seen.chains.is_empty())
        {
            if self
                .nft
                .observe_without(table.family, &table.name, &self.large)?
                .as_ref()
                != Some(seen)
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Installs the tables if the kernel's differ. Returns whether another program had changed
    /// them.
    ///
    /// # Errors
    /// The kernel refuses. Then its rules are unchanged.
    pub fn restore(&mut self, tables: &[Table]) -> Result<bool, NftError> {
        let is_changed = self.restore_once(tables)?;
        if self.lacks_stamp && self.has_other_rules()? {
            self.restore_once(tables)?;
        }
        Ok(is_changed)
    }

    fn restore_once(&mut self, tables: &[Table]) -> Result<bool, NftError> {
        loop {
            self.update_fallback()?;
            match self.restore_adapted(&self.adapted(tables)) {
                Err(NftError::Missing(Missing(new))) if !new.is_subset(&self.fallback.missing) => {
                    self.fallback.missing.extend(new);
                    self.probed = Instant::now();
                }
                restored => return restored,
            }
        }
    }

    fn adapted<'a>(&self, tables: &'a [Table]) -> Cow<'a, [Table]> {
        let adapt = |table: &Table| self.fallback.adapt(table.clone());
        match self.fallback.missing.is_empty() {
            true => tables.into(),
            false => tables.iter().map(adapt).collect(),
        }
    }

    /// Follows the kernel's modules and the machine's addresses. A change makes a restore due.
    fn update_fallback(&mut self) -> Result<(), NftError> {
        let mut new = self.fallback.clone();
        if !new.missing.is_empty() && self.probed.elapsed() >= PROBE_INTERVAL {
            new.missing = self.nft.missing(&new.missing)?;
            self.probed = Instant::now();
        }
        if new.missing.contains(&Feature::Fib) {
            let local = Netlink::open().and_then(|mut netlink| netlink.local_networks());
            if let Some(local) = local.or_warn("cannot list this machine's addresses") {
                new.local = local.into_iter().collect();
            }
        }
        if new != self.fallback {
            (self.fallback, self.checked, self.large_due) = (new, None, Instant::now());
        }
        Ok(())
    }

    fn restore_adapted(&mut self, tables: &[Table]) -> Result<bool, NftError> {
        (self.checked, self.large_due) = (None, Instant::now());
        let generation = self.nft.generation()?;
        let mut steps = Vec::new();
        let mut lost = BTreeMap::new();
        let (mut is_changed, mut installed) = (false, Vec::new());
        self.lacks_stamp = false;
        for table in tables {
            let observed = self.nft.observe(table.family, &table.name)?;
            let table = &**installed.push_mut(self.stamping(table, observed.as_ref())?);
            let of_table = plan(observed.as_ref(), table);
            if !of_table.is_empty()
                && let Some(mut seen) = self.last_seen.get(&table.reference()).cloned()
            {
                let sets = table.as_observed().sets.into_iter();
                seen.sets
                    .extend(sets.filter(|(name, _)| self.large.contains(name)));
                is_changed |= of_table != plan(Some(&seen), table);
            }
            // The counters of a copy are from the time when it was saved.
            let has_counted = observed.is_some_and(|observed| !observed.is_copy());
            if has_counted && matches!(&of_table[..], [Step::Replace(_)]) {
                lost.extend(self.nft.counters(table.family, &table.name)?);
            }
            steps.extend(of_table);
        }
        self.nft.apply(&steps)?;
        for (name, counted) in lost {
            *self.counted.entry(name).or_default() += counted.packets;
        }
        self.remember(installed.iter().map(Cow::as_ref));
        let large = tables
            .iter()
            .flat_map(|table| &table.sets)
            .filter(|set| self.large.contains(&set.name));
        let elements: usize = large.map(|set| set.elements.len()).sum();
        self.large_due += PAUSE_PER_ELEMENT.mul_f64(elements.saturating_sub(QUICKLY_READ) as f64);
        self.checked = steps.is_empty().then_some(generation);
        Ok(is_changed)
    }

    /// Changes some of the tables, whose large sets are given empty. `of_large` changes the elements
    /// of these sets in the same transaction.
    ///
    /// # Errors
    /// The kernel refuses. [`restore`](Self::restore) may then succeed.
    pub fn try_change(&mut self, tables: &[Table], of_large: Vec<Step>) -> Result<(), NftError> {
        let (mut steps, mut changed) = (of_large, Vec::new());
        let tables = self.adapted(tables);
        for table in tables.iter() {
            let seen = self.last_seen.get(&table.reference());
            let mut table = Cow::Borrowed(table);
            // Only a restore may begin to stamp.
            if stamp::has_chains(&table) && !seen.is_some_and(stamp::is_stamping) {
                stamp::suspend(table.to_mut());
                self.lacks_stamp = true;
            }
            let of_table = plan(seen, &table);
            changed.extend((!of_table.is_empty()).then_some(table));
            steps.extend(of_table);
        }
        self.nft.apply(&steps)?;
        self.remember(changed.iter().map(Cow::as_ref));
        Ok(())
    }

    /// Deletes the tables with this name if they [are copies](Observed::is_copy). Returns whether
    /// there were any.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn delete_copies(&mut self, name: &str) -> Result<bool, NftError> {
        let mut steps = Vec::new();
        for family in [Family::Inet, Family::Bridge] {
            let observed = self.nft.observe(family, name)?;
            if observed.is_some_and(|observed| observed.is_copy()) {
                steps.push(Step::Delete(family, name.to_owned()));
            }
        }
        self.nft.apply(&steps)?;
        Ok(!steps.is_empty())
    }

    fn remember<'a>(&mut self, tables: impl IntoIterator<Item = &'a Table>) {
        for table in tables {
            let mut seen = table.as_observed();
            for (_, set) in seen
                .sets
                .iter_mut()
                .filter(|(name, _)| self.large.contains(name))
            {
                set.elements.clear();
            }
            self.last_seen.insert(table.reference(), seen);
        }
    }

    /// Packets that these tables have counted since the router started, by counter.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn counted(
        &mut self,
        tables: impl Iterator<Item = TableRef>,
    ) -> Result<BTreeMap<String, u64>, NftError> {
        let mut all = self.counted.clone();
        for table in tables {
            for (name, counted) in self.nft.counters(table.family, &table.name)? {
                *all.entry(name).or_default() += counted.packets;
            }
        }
        Ok(all)
    }
}
