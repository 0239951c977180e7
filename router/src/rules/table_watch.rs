//! Notices that another program has deleted tables of the router, for example with `nft flush
//! ruleset`, or has loaded saved copies of them.
//!
//! The kernel could send a message about each change, but would need memory for every element that
//! any program adds. Its number of the last transaction costs some microseconds.

use std::collections::BTreeMap;
use std::time::Duration;

use hostnet::nft::{Family, Nft, NftError, TableRef};
use tokio::sync::watch;

use super::{containers_table_of, names_table_of, policy_table_of, refusals_table_of, table_of};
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

/// Wakes the owners of the tables when one is lost.
#[derive(Debug)]
pub(crate) struct LostTables {
    tables: Shared<TableWatch>,
    lost: watch::Sender<()>,
}

impl LostTables {
    /// Watches all tables of the router with this bridge.
    pub(crate) fn open(bridge: &str, lost: watch::Sender<()>) -> Result<Self, NftError> {
        let tables = [
            table_of,
            policy_table_of,
            containers_table_of,
            names_table_of,
            refusals_table_of,
        ];
        let tables = Shared::new(TableWatch::open(tables.map(|of| of(bridge)).into())?);
        Ok(Self { tables, lost })
    }
}

impl Reconciler for LostTables {
    const NAME: &str = "the nftables monitor";

    fn interval(&self) -> Duration {
        Duration::from_millis(250)
    }

    async fn run(&mut self) -> Findings {
        let is_same = {
            // The kernel answers this without a lock, so it needs no thread.
            let mut tables = self.tables.lock();
            Some(tables.nft.generation()?) == tables.generation
        };
        if !is_same && self.tables.blocking(TableWatch::lost).await?? {
            self.lost.send_replace(());
        }
        Ok(Vec::new())
    }
}
