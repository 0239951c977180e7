//! The range and the blocks of deleted nodes in the cluster's record.
//!
//! The node that creates the record starts the range, and the API server lets only one create it.
//! If the record is missing later, a node with a range writes it again.

use std::collections::{BTreeMap, BTreeSet};

use ipam::RangeId;
use node::addresses::AddressView;
use tokio::time::Instant;
use wire::{PeerName, Trouble};

use super::admission::{admitted_key, is_intact};
use super::cluster::{
    BlockTask, MOST_TARGETS, Search, block_tasks, deleted_key, freed_key, is_gone, node_key,
    registered,
};
use super::node_list::is_among_first;
use super::reconciler::{Reconciler, RouterActions};
use crate::inventory::Nodes;
use crate::kube::api::{ApiFailure, FIRST_NODES, Record};
use crate::shared::clock::since_1970;
use crate::shared::random;

/// The state of ranges and blocks that the cluster's record is about.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RangeView {
    /// The range that this node is in, if any.
    pub range: Option<RangeId>,
    /// Reachable nodes without a range.
    pub without: BTreeSet<PeerName>,
    /// The number of each node's block.
    pub blocks: BTreeMap<PeerName, u32>,
    /// Whether this node may not use its block before [`RouterActions::freed_up_to`] is called.
    pub awaits_record: bool,
    /// Whether all this is about an earlier range or name, which pods still use.
    pub is_foreign: bool,
}

impl From<AddressView> for RangeView {
    fn from(view: AddressView) -> Self {
        Self {
            range: view.range,
            without: view.without_range,
            blocks: view.block_numbers.into_iter().collect(),
            awaits_record: view.awaits_record,
            is_foreign: view.refusal_notice == Some(Trouble::IpamForeign),
        }
    }
}

/// The reconciler's state of the range.
#[derive(Debug, Default)]
pub(crate) struct RangeState {
    /// Whether the router knows which of its blocks were freed while it was away.
    reported_freed: bool,
    /// Whether this node may register in the record.
    pub(crate) is_read: bool,
    /// Whether the router was on trial in the last turn.
    was_on_trial: bool,
    /// Whether its Node was out of service then.
    was_gone: bool,
    /// Some other Nodes whose routers have registered.
    pub(super) routers: BTreeSet<String>,
    /// Whether routers have registered, but none on the first page.
    pub(super) first_have_none: bool,
    /// When the record was last found to be correct.
    pub(super) settled: Option<Instant>,
    /// About the size of the ConfigMap then, in pages of Nodes. It is random, so that the nodes of
    /// a rolling update do not leave a large ConfigMap together.
    pages: u32,
    /// Whether that was less than one page.
    pub(super) is_small: bool,
}

impl RangeState {
    /// `sample` has the lowest names with a Registration.
    fn note_routers(&mut self, record: &Record, sample: &[String], nodes: &Nodes, me: &str) {
        let page = usize::from(FIRST_NODES);
        let listed = || registered(&record.data).map(|(name, _)| name);
        let names = || sample.iter().map(String::as_str).chain(listed());
        let is_other = |name: &&str| *name != me && nodes.contains_key(*name);
        self.routers = names()
            .filter(is_other)
            .take(page)
            .map(str::to_owned)
            .collect();
        self.first_have_none = names()
            .min()
            .is_some_and(|name| !is_among_first(nodes, name));
        let pages = u32::try_from(listed().count() / page).unwrap_or(1);
        let random = u32::from_ne_bytes(random::bytes().unwrap_or_default());
        (self.pages, self.is_small) = (pages.div_ceil(2) + random % pages.max(1), pages == 0);
    }
}

impl<F: RouterActions> Reconciler<'_, F> {
    /// Makes sure that there is one range, and that the record names it.
    pub(crate) async fn settle_range(&mut self, nodes: &Nodes) -> Result<(), ApiFailure> {
        if self.actions.take_manual_removal() {
            // The record still admits the removed node, and names the range before a reset.
            (self.range.settled, self.compared) = (None, None);
            self.admission.has_removed = true;
        }
        let is_on_trial = self.actions.is_on_trial();
        if std::mem::replace(&mut self.range.was_on_trial, is_on_trial) != is_on_trial {
            self.range.settled = None;
        }
        // A take-over has ended the registration.
        let is_gone = is_gone(nodes, self.options.me.as_str());
        if std::mem::replace(&mut self.range.was_gone, is_gone) && !is_gone {
            self.range.settled = None;
        }
        let settled = self.range.settled;
        // So the bytes per second do not grow with the record.
        let looks = if self.list.is_complete {
            1
        } else {
            self.range.pages.max(1)
        };
        if settled.is_some_and(|at| at.elapsed() < self.options.look * looks) {
            return Ok(());
        }
        let mut record = self.own_record(nodes).await?;
        // A later read of this turn may find it, but only this one notes its routers.
        let is_new = record.is_none();
        let me = self.options.me.as_str();
        if let Some(record) = &record {
            let limit = u32::try_from(MOST_TARGETS + 1).ok();
            let sample = self.cluster.registered(limit).await?;
            self.range.note_routers(record, &sample, nodes, me);
            if record.has_registration {
                // So the cluster's requests per second do not grow either.
                let members = self.actions.members().await;
                let pages = members.map_or(0, |all| all.others.len() / usize::from(FIRST_NODES));
                self.range.pages = u32::try_from(pages).unwrap_or(u32::MAX);
            }
        }
        let own = record.as_ref().zip(nodes.get(me));
        self.admission.is_recorded =
            own.is_some_and(|(record, own)| is_intact(&record.data, me, &own.uid));
        // On a full disk, the router could not store this yet.
        if !self.range.reported_freed || self.actions.range().await.awaits_record {
            record = self.report_freed(nodes, record).await?;
        }
        if let Some(started) = record.as_ref().and_then(|record| record.data.get("range"))
            && *started != self.options.range.to_string()
        {
            return Err(ApiFailure::Unusable(format!(
                "the cluster's range is {started}, and this node's --range is {}: set the same \
                --range on all nodes",
                self.options.range
            )));
        }
        let view = self.actions.range().await;
        if view.is_foreign {
            return Ok(());
        }
        let Some(id) = view.range else {
            return self.start_range(nodes, &view, record.as_ref()).await;
        };
        let written = record.as_ref().and_then(|record| record.data.get("id"));
        let written: Option<RangeId> = written.and_then(|id| id.parse().ok());
        // Of two ranges that meet, the greater ID wins.
        if written.is_none_or(|written| written < id) {
            self.write_range(record.as_ref(), id).await?;
        } else if let Some(ranges) = self.options.ranges.as_ref().filter(|_| settled.is_none())
            && !is_on_trial
            && record
                .as_ref()
                .is_some_and(|record| record.data.get("ranges") != Some(ranges))
        {
            // The router that has started last has the newest settings.
            let change = ("ranges".to_owned(), Some(ranges.as_str()));
            self.cluster.change_record(None, &[change]).await?;
        }
        self.cluster.note_password(record.as_ref()).await?;
        let me = self.options.me.as_str();
        let (is_new, record) = (is_new || record.is_none(), record.unwrap_or_default());
        // Somebody may have deleted the record since.
        if record.data.get(&node_key(me)) != self.registered.as_ref() {
            self.registered = None;
        }
        self.resume_takeovers(nodes, &record).await?;
        // A router that is starting or cut off may not know all blocks.
        let is_current = self.admission.is_decided && self.reaches_any;
        let is_lowest = nodes
            .keys()
            .next()
            .is_some_and(|first| first == self.options.me.as_str());
        if self.list.is_complete && (is_lowest || (is_current && self.rank(nodes) == 0)) {
            self.free_blocks(nodes, &view, &record).await?;
        }
        if !view.awaits_record && (settled.is_some() || self.range.is_small) {
            self.leave_config_map(nodes, &record).await?;
        }
        // The node gets no block while it waits for the record.
        self.range.settled = (!view.awaits_record && !is_new).then(Instant::now);
        Ok(())
    }

    /// Tells the router which of its blocks were freed. Returns the resulting record.
    async fn report_freed(
        &mut self,
        nodes: &Nodes,
        record: Option<Record>,
    ) -> Result<Option<Record>, ApiFailure> {
        let me = self.options.me.as_str().to_owned();
        let has = |key| {
            record
                .as_ref()
                .is_some_and(|record| record.data.contains_key(&key))
        };
        let known = has(node_key(&me)) || has(deleted_key(&me));
        if !known {
            self.actions.freed_up_to(None).await;
            // A restarted router must not skip this.
            if self.actions.range().await.awaits_record {
                return Ok(record);
            }
        }
        self.range.is_read = true;
        // After registration, no node frees the block.
        self.register(nodes).await?;
        let record = self.own_record(nodes).await?;
        if known {
            let freed = record
                .as_ref()
                .and_then(|record| record.data.get(&freed_key(&me)));
            let freed = freed.and_then(|number| number.parse().ok());
            self.actions.freed_up_to(Some(freed.unwrap_or(0))).await;
        }
        self.range.reported_freed = true;
        Ok(record)
    }

    async fn start_range(
        &self,
        nodes: &Nodes,
        view: &RangeView,
        record: Option<&Record>,
    ) -> Result<(), ApiFailure> {
        let me = self.options.me.as_str();
        let lacks = |name: &str| view.without.iter().any(|without| without.as_str() == name);
        let search = Search {
            time: self.started.elapsed(),
            none_has: nodes.keys().all(|name| name == me || lacks(name)),
            is_lowest: nodes.keys().next().is_some_and(|first| first == me),
            recorded: record.is_some(),
        };
        if !search.is_over() {
            return Ok(());
        }
        // The time alone distinguishes almost all ranges.
        let random = u32::from_ne_bytes(random::bytes().unwrap_or_default());
        let now = u64::try_from(since_1970().as_millis()).unwrap_or(u64::MAX);
        let id = RangeId::new(now, random);
        match self.write_range(record, id).await {
            Ok(()) => self.actions.start_range(id).await,
            // Another node was faster: join its range.
            Err(ApiFailure::Conflict) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn write_range(&self, record: Option<&Record>, id: RangeId) -> Result<(), ApiFailure> {
        let mut data = BTreeMap::from([
            ("range".to_owned(), self.options.range.to_string()),
            ("id".to_owned(), id.to_string()),
        ]);
        data.extend(
            self.options
                .ranges
                .clone()
                .map(|all| ("ranges".to_owned(), all)),
        );
        match record {
            None => {
                data.insert("seeds".to_owned(), self.options.me.to_string());
                self.cluster.create_record(data).await?;
                tracing::info!("cluster's record written");
            }
            Some(record) => {
                let changes = data
                    .iter()
                    .map(|(key, value)| (key.clone(), Some(value.as_str())));
                let changes: Vec<_> = changes.collect();
                let version = record.version.as_deref();
                self.cluster.change_record(version, &changes).await?;
            }
        }
        Ok(())
    }

    /// Returns the blocks of nodes that were deleted a day ago to the pool. The running node with the
    /// lowest name does this. It is harmless if two nodes do.
    async fn free_blocks(
        &self,
        nodes: &Nodes,
        view: &RangeView,
        record: &Record,
    ) -> Result<(), ApiFailure> {
        let (mut changes, mut freed) = (Vec::new(), Vec::new());
        for task in block_tasks(&record.data, nodes, &view.blocks, since_1970().as_secs()) {
            if let BlockTask::Free(name, _) | BlockTask::FreeAgain(name) = &task {
                freed.extend(name.parse::<PeerName>());
            }
            let (name, number) = match task {
                BlockTask::Free(name, number) => (name, Some(number.to_string())),
                BlockTask::Forget(name) => (name, None),
                BlockTask::FreeAgain(_) => continue,
            };
            changes.extend([
                (deleted_key(&name), None),
                (admitted_key(&name), None),
                (freed_key(&name), number),
            ]);
        }
        // The record comes first, because a returning node reads it before it uses its block.
        if !changes.is_empty() {
            let changes = changes
                .iter()
                .map(|(key, value)| (key.clone(), value.as_deref()));
            self.cluster
                .change_record(record.version.as_deref(), &Vec::from_iter(changes))
                .await?;
        }
        if !freed.is_empty() {
            tracing::info!(nodes = freed.len(), "freeing the blocks of deleted nodes");
            for (node, reason) in self.actions.forget_blocks(freed).await {
                tracing::warn!(%node, reason, "cannot free the block of a deleted node yet");
            }
        }
        Ok(())
    }
}
