//! Passes the pods' IGMP and MLD messages to the node, which learns their groups from them.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;

use super::NodeHandle;
use crate::reconcile::Ended;

/// Minimum pause between bursts, however fast pods come and go. Joins take effect within a second.
const PAUSE: Duration = Duration::from_millis(50);
/// Messages that are passed on at once.
const BURST: usize = 1024;

pub(super) async fn pass_on(node: NodeHandle, mut messages: mpsc::Receiver<Vec<u8>>) -> Ended {
    let mut burst = Vec::new();
    while messages.recv_many(&mut burst, BURST).await > 0 {
        node.group_messages(std::mem::take(&mut burst)).await;
        sleep(PAUSE).await;
    }
    Ended::DataPath
}
