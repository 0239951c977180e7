//! Tells a task when to read the state of peers again, and of which.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use node::Scope;
use wire::PeerId;

use super::NodeHandle;

/// Without a change, a task reads all peers after this many [pauses](node::pace). That shows what
/// has only aged, or changed outside the node.
const PAUSES_AT_REST: u32 = 60;

/// The pauses for which a task gathers changes before it stores all peers.
pub(super) const PAUSES_FOR_RECORDS: u32 = 20;

/// What a task has seen of the peers.
#[derive(Debug, Default)]
pub(crate) struct PeerChanges {
    revision: u64,
    /// When it last read all.
    read_all_at: Option<Instant>,
    /// When it last read changes. Applying them may take a pass over all.
    read_changes_at: Option<Instant>,
    /// The current [`node::pace`].
    pub(crate) pace: Duration,
}

impl PeerChanges {
    /// The peers to read now: always all in a small cluster. `has_news`: the task has its own reason
    /// to read all.
    pub(crate) async fn scope(&mut self, node: &NodeHandle, has_news: bool) -> Option<Scope> {
        let (latest, changed) = self.ask(node).await?;
        let pauses = if has_news || changed.is_none() {
            1
        } else {
            PAUSES_AT_REST
        };
        let scope = match self.begin_reading(pauses) {
            true => Scope::All,
            false
                if self
                    .read_changes_at
                    .is_some_and(|at| at.elapsed() < self.pace) =>
            {
                return None;
            }
            false => Scope::Only(changed?),
        };
        if latest != self.revision {
            self.read_changes_at = Some(Instant::now());
        }
        self.revision = latest;
        Some(scope)
    }

    /// Whether a task that stores all peers reads them now. Always true in a small cluster.
    /// `is_urgent`: changes are not gathered.
    pub(crate) async fn are_due(&mut self, node: &NodeHandle, is_urgent: bool) -> bool {
        let Some((latest, _)) = self.ask(node).await else {
            return false;
        };
        let pauses = if latest == self.revision {
            PAUSES_AT_REST
        } else if is_urgent {
            1
        } else {
            PAUSES_FOR_RECORDS
        };
        let is_due = self.begin_reading(pauses);
        if is_due {
            self.revision = latest;
        }
        is_due
    }

    /// Waits for a change of a peer, then for [`PAUSES_FOR_RECORDS`].
    pub(crate) async fn gathered(&self, node: &NodeHandle) {
        let mut latest = node.revision.clone();
        if latest.wait_for(|at| *at > self.revision).await.is_err() {
            return std::future::pending().await;
        }
        tokio::time::sleep(self.pace * PAUSES_FOR_RECORDS).await;
    }

    async fn ask(&mut self, node: &NodeHandle) -> Option<(u64, Option<BTreeSet<PeerId>>)> {
        let seen = self.revision;
        let read = node.read(move |node, _| {
            let revisions = node.revisions();
            (
                node.mesh().size(),
                revisions.latest(),
                revisions.since(seen),
            )
        });
        let (size, latest, changed) = read.await?;
        self.pace = node::pace(size);
        Some((latest, changed))
    }

    fn begin_reading(&mut self, pauses: u32) -> bool {
        let is_due = self
            .read_all_at
            .is_none_or(|at| at.elapsed() >= self.pace * pauses);
        if is_due {
            self.read_all_at = Some(Instant::now());
        }
        is_due
    }
}
