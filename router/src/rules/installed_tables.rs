//! nftables tables that the router keeps in the kernel, although other programs may change or
//! delete them.

use std::collections::BTreeMap;

use hostnet::nft::{Family, Nft, NftError, Observed, Step, Table, TableRef, plan};

/// The tables.
#[derive(Debug)]
pub struct InstalledTables {
    /// The socket, also for other requests.
    pub nft: Nft,
    /// What the kernel had after the last change. Other programs may have changed it since.
    last_seen: BTreeMap<TableRef, Observed>,
    /// The kernel's last transaction when the tables were found complete.
    checked: Option<u32>,
    /// Counters of tables that were replaced since.
    counted: BTreeMap<String, u64>,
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
            counted: BTreeMap::new(),
        })
    }

    /// Whether no program has changed any rule since [`restore`](Self::restore) found the tables
    /// complete. Reading them takes long if they are large.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn is_intact(&mut self) -> Result<bool, NftError> {
        Ok(self.checked == Some(self.nft.generation()?))
    }

    /// Installs the tables if the kernel's differ. Returns whether another program had changed
    /// them.
    ///
    /// # Errors
    /// The kernel refuses. Then its rules are unchanged.
    pub fn restore(&mut self, tables: &[Table]) -> Result<bool, NftError> {
        self.checked = None;
        let generation = self.nft.generation()?;
        let mut steps = Vec::new();
        let mut lost = BTreeMap::new();
        let mut is_changed = false;
        for table in tables {
            let observed = self.nft.observe(table.family, &table.name)?;
            let of_table = plan(observed.as_ref(), table);
            if !of_table.is_empty() {
                let last_seen = self.last_seen.get(&table.reference());
                is_changed |= last_seen.is_some_and(|seen| of_table != plan(Some(seen), table));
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
        self.remember(tables);
        self.checked = steps.is_empty().then_some(generation);
        Ok(is_changed)
    }

    /// Installs the tables without reading the kernel's first.
    ///
    /// # Errors
    /// As [`restore`](Self::restore).
    pub fn change(&mut self, tables: &[Table]) -> Result<(), NftError> {
        let steps: Vec<_> = tables
            .iter()
            .flat_map(|table| plan(self.last_seen.get(&table.reference()), table))
            .collect();
        match self.nft.apply(&steps) {
            Ok(()) => {
                self.remember(tables);
                Ok(())
            }
            // Another program has changed a table.
            Err(_) => self.restore(tables).map(drop),
        }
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

    fn remember(&mut self, tables: &[Table]) {
        let tables = tables.iter();
        self.last_seen = tables
            .map(|table| (table.reference(), table.as_observed()))
            .collect();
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
