//! Tells a task when to read the state of peers again, and of which.

use std::collections::BTreeSet;
use std::time::Duration;

use wire::PeerId;

use crate::{Node, Scope, pace};

/// Without a change, a task reads all peers after this many [pauses](pace). That shows what has
/// only aged, or changed outside the node.
const IDLE_READ_PAUSES: u32 = 60;

/// The pauses for which a task gathers changes before it stores all peers.
pub const STORE_DELAY_PAUSES: u32 = 20;

/// The changes of peers after a revision.
#[derive(Debug, Clone, Default)]
pub struct ChangedPeers {
    cluster_size: usize,
    latest: u64,
    /// `None`: any peer may have changed.
    ids: Option<BTreeSet<PeerId>>,
}

impl Node {
    /// Returns the changes after a [`PeerReader::revision`].
    pub fn changed_peers(&self, revision: u64) -> ChangedPeers {
        ChangedPeers {
            cluster_size: self.mesh().size(),
            latest: self.revisions().latest(),
            ids: self.revisions().since(revision),
        }
    }
}

/// Remembers which changes a task has read, and when.
#[derive(Debug, Default)]
pub struct PeerReader {
    revision: u64,
    read_all_at: Option<Duration>,
    /// Applying changes may take a pass over all peers, so they are paced too.
    read_changes_at: Option<Duration>,
    pace: Duration,
}

impl PeerReader {
    /// The last revision that the task has read.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// The cluster's [`pace`] at the last question.
    pub const fn pace(&self) -> Duration {
        self.pace
    }

    /// The peers to read now: always all in a small cluster. `needs_all`: the task has its own
    /// reason to read all.
    pub(crate) fn scope(
        &mut self,
        changed: ChangedPeers,
        needs_all: bool,
        now: Duration,
    ) -> Option<Scope> {
        self.pace = pace(changed.cluster_size);
        let pauses = if needs_all || changed.ids.is_none() {
            1
        } else {
            IDLE_READ_PAUSES
        };
        let scope = if self.begin_reading_all(pauses, now) {
            Scope::All
        } else if self.read_changes_at.is_some_and(|at| now < at + self.pace) {
            return None;
        } else {
            Scope::Only(changed.ids?)
        };
        if changed.latest != self.revision {
            self.read_changes_at = Some(now);
        }
        self.revision = changed.latest;
        Some(scope)
    }

    /// Whether a task that stores all peers reads them now. Always true in a small cluster.
    /// `is_urgent`: changes are not gathered.
    pub fn are_due(&mut self, changed: &ChangedPeers, is_urgent: bool, now: Duration) -> bool {
        self.pace = pace(changed.cluster_size);
        let pauses = if changed.latest == self.revision {
            IDLE_READ_PAUSES
        } else if is_urgent {
            1
        } else {
            STORE_DELAY_PAUSES
        };
        let is_due = self.begin_reading_all(pauses, now);
        if is_due {
            self.revision = changed.latest;
        }
        is_due
    }

    fn begin_reading_all(&mut self, pauses: u32, now: Duration) -> bool {
        let is_due = self
            .read_all_at
            .is_none_or(|at| now >= at + self.pace * pauses);
        if is_due {
            self.read_all_at = Some(now);
        }
        is_due
    }
}
