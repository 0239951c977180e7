//! Notices that another program has deleted tables of the router, for example with `nft flush
//! ruleset`, or has loaded saved copies of them.
//!
//! The kernel could send a message about each change, but would need memory for every element that
//! any program adds. Its number of the last transaction costs some microseconds.

use std::collections::BTreeMap;
use std::time::Duration;

use hostnet::nft::{Family, Nft, NftError, TableRef};
use tokio::sync::watch;

use super::TableKind;
use crate::reconcile::{Findings, Reconciler};
use crate::shared::Shared;

/// The tables.
#[derive(Debug)]
pub struct TableWatch {
    nft: Nft,
    names: Vec<String>,
    /// The last transaction that was looked at.
    generation: Option<u32>,
    /// The tables that existed after it, with their handles.
    present: BTreeMap<TableRef, u64>,
}

impl TableWatch {
    /// Watches tables with these names in the calling thread's network namespace.
    ///
    /// # Errors
    /// The kernel does not open a socket.
    pub fn open(names: Vec<String>) -> Result<Self, NftError> {
        Ok(Self {
            nft: Nft::open()?,
            names,
            generation: None,
            present: BTreeMap::new(),
        })
    }

    /// Whether a table is gone or was replaced since the last call.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn lost(&mut self) -> Result<bool, NftError> {
        let generation = self.nft.generation()?;
        if self.generation == Some(generation) {
            return Ok(false);
        }
        let mut present = BTreeMap::new();
        for family in [Family::Inet, Family::Bridge] {
            let tables = self.nft.tables(family)?.into_iter();
            let own = tables.filter(|(name, _)| self.names.contains(name));
            present.extend(own.map(|(name, handle)| (TableRef { family, name }, handle)));
        }
        let mut before = self.present.iter();
        let lost = before.any(|(table, handle)| present.get(table) != Some(handle));
        (self.generation, self.present) = (Some(generation), present);
        Ok(lost)
    }
}

/// The events of [`LostTables`]. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct TableEvents {
    /// A table of the router is gone or was replaced.
    pub(crate) lost: watch::Sender<()>,
    /// The number of the last transaction, by any program.
    pub(crate) generation: watch::Sender<u32>,
}

/// Publishes the generation, and wakes the owners of the tables when one is lost.
#[derive(Debug)]
pub(crate) struct LostTables {
    tables: Shared<TableWatch>,
    events: TableEvents,
}

impl LostTables {
    /// Watches all tables of the router with this bridge.
    pub(crate) fn open(bridge: &str, events: TableEvents) -> Result<Self, NftError> {
        let names = TableKind::restored().map(|kind| kind.name(bridge));
        let tables = Shared::new(TableWatch::open(names.collect())?);
        Ok(Self { tables, events })
    }
}

impl Reconciler for LostTables {
    const NAME: &str = "the nftables monitor";

    fn interval(&self) -> Duration {
        Duration::from_millis(250)
    }

    async fn run(&mut self) -> Findings {
        // The kernel answers this without a lock, so it needs no thread.
        let generation = self.tables.lock().nft.generation()?;
        let replace = |last: &mut u32| std::mem::replace(last, generation) != generation;
        self.events.generation.send_if_modified(replace);
        let is_same = self.tables.lock().generation == Some(generation);
        if !is_same && self.tables.blocking(TableWatch::lost).await?? {
            self.events.lost.send_replace(());
        }
        Ok(Vec::new())
    }
}
