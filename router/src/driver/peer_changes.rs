//! Tells a task when to read the state of all peers again.

use std::time::{Duration, Instant};

use super::NodeHandle;

/// Without a change, a task reads after this many [pauses](node::pace). That shows what has only
/// aged, or changed outside the node.
const PAUSES_AT_REST: u32 = 40;

/// What a task has seen of the peers.
#[derive(Debug, Default)]
pub(crate) struct PeerChanges {
    /// The revision of the last reading, and its time.
    last: Option<(u64, Instant)>,
    /// The current [`node::pace`].
    pub(crate) pace: Duration,
}

impl PeerChanges {
    /// Whether to read now. Always true in a small cluster. `has_news`: the task has its own reason.
    pub(crate) async fn are_due(&mut self, node: &NodeHandle, has_news: bool) -> bool {
        let read = node.read(|node, _| (node.revision(), node.mesh().size()));
        let Some((revision, size)) = read.await else {
            return false;
        };
        self.pace = node::pace(size);
        let is_due = self.last.is_none_or(|(seen, at)| {
            let pauses = if has_news || seen != revision {
                1
            } else {
                PAUSES_AT_REST
            };
            at.elapsed() >= self.pace * pauses
        });
        if is_due {
            self.last = Some((revision, Instant::now()));
        }
        is_due
    }
}
