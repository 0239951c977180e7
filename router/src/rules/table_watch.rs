//! Notices that another program has deleted tables of the router, for example with `nft flush
//! ruleset`, or has loaded saved copies of them.
//!
//! The kernel could send a message about each change, but would need 8 kB for every element that any
//! program adds in a transaction. Its number of the last transaction costs some microseconds.

use std::collections::BTreeMap;
use std::time::Duration;

use hostnet::nft::{Family, Nft, NftError, TableRef};
use tokio::sync::watch;
use tokio::time::Instant;

use super::TableKind;
use crate::reconcile::changes::{Changes, SETTLING_TIME};
use crate::reconcile::{Findings, Reconciler};
use crate::shared::Shared;
use crate::shortcuts::keep::CAPTURE_TABLE;

/// Interval between polls after a transaction, and while there are policies, whose loss closes pods.
const INTERVAL: Duration = Duration::from_millis(250);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The tables.
#[derive(Debug)]
pub struct TableWatch {
    nft: Nft,
    names: Vec<String>,
    /// The last transaction that was looked at.
    generation: Option<u32>,
    /// The tables that existed after it, with their handles.
    present: BTreeMap<TableRef, u64>,
    /// The tables that were deleted lately, and when.
    missing: BTreeMap<TableRef, Instant>,
    /// Whether `weft capture` has a table. Its end may cause no transaction.
    has_capture: bool,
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
            missing: BTreeMap::new(),
            has_capture: false,
        })
    }

    /// Whether a table is gone or was replaced since the last call. For a while, each transaction
    /// counts if a deleted table is still missing: it may have been restored and deleted again.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn lost(&mut self) -> Result<bool, NftError> {
        let generation = self.nft.generation()?;
        if self.generation == Some(generation) && !self.has_capture {
            return Ok(false);
        }
        let mut present = BTreeMap::new();
        let mut has_capture = false;
        for family in [Family::Inet, Family::Bridge] {
            let tables = self.nft.tables(family)?;
            has_capture |= tables.keys().any(|name| name.starts_with(CAPTURE_TABLE));
            let tables = tables.into_iter();
            let own = tables.filter(|(name, _)| self.names.contains(name));
            present.extend(own.map(|(name, handle)| (TableRef { family, name }, handle)));
        }
        let mut before = self.present.iter();
        let lost = before.any(|(table, handle)| present.get(table) != Some(handle));
        let (before, now) = (
            std::mem::replace(&mut self.present, present),
            Instant::now(),
        );
        self.missing.extend(before.into_keys().map(|it| (it, now)));
        self.missing
            .retain(|table, at| !self.present.contains_key(table) && now < *at + SETTLING_TIME);
        (self.generation, self.has_capture) = (Some(generation), has_capture);
        Ok(lost || !self.missing.is_empty())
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
    changes: Changes,
    policies: String,
    changed: Instant,
}

impl LostTables {
    /// Watches all tables of the router with this bridge.
    pub(crate) fn open(
        bridge: &str,
        events: TableEvents,
        changes: Changes,
    ) -> Result<Self, NftError> {
        let names = TableKind::restored().map(|kind| kind.name(bridge));
        let tables = Shared::new(TableWatch::open(names.collect())?);
        Ok(Self {
            tables,
            events,
            changes,
            policies: TableKind::Policy.name(bridge),
            changed: Instant::now(),
        })
    }
}

impl Reconciler for LostTables {
    const NAME: &str = "the nftables monitor";

    fn interval(&self) -> Duration {
        let tables = self.tables.lock();
        let has_policies = tables.present.keys().any(|it| it.name == self.policies);
        match has_policies || self.changed.elapsed() < SETTLING_TIME {
            true => INTERVAL,
            false => IDLE_INTERVAL,
        }
    }

    async fn run(&mut self) -> Findings {
        // The kernel answers this without a lock, so it needs no thread.
        let generation = self.tables.lock().nft.generation()?;
        let replace = |last: &mut u32| std::mem::replace(last, generation) != generation;
        self.events.generation.send_if_modified(replace);
        let is_same = self.tables.lock().generation == Some(generation);
        if is_same && !self.tables.lock().has_capture {
            return Ok(Vec::new());
        }
        self.changed = Instant::now();
        self.changes.of_network();
        if self.tables.blocking(TableWatch::lost).await?? {
            self.events.lost.send_replace(());
        }
        Ok(Vec::new())
    }
}
