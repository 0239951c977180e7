//! Ends all sessions when this virtual machine is restored from a snapshot. Otherwise it would
//! reuse their counters, which breaks the encryption.
//! A false alarm costs one handshake with each peer.

use std::fs::File;
use std::time::Duration;

use crate::driver::NodeHandle;
use crate::handover::{Signs, VMCLOCK_INTERVAL, Vault, vmclock};
use crate::reconcile::{Ended, Findings, Reconciler};
use crate::shared::clock::unix_ms;
use crate::shared::random;
use crate::state::StateDir;
use crate::state::identity::next_start;

/// Interval between checks.
const INTERVAL: Duration = Duration::from_secs(1);

/// Checks for the signs.
#[derive(Debug)]
pub(crate) struct Snapshots {
    node: NodeHandle,
    state: StateDir,
    vmclock: Option<File>,
    signs: Signs,
    /// Its keys may be older than this task.
    vault: Option<Vault>,
}

impl Snapshots {
    pub(crate) fn new(node: NodeHandle, state: StateDir, vault: Option<Vault>) -> Self {
        let (vmclock, since) = (vmclock(), vault.as_ref().map(Vault::signs));
        Self {
            node,
            state,
            signs: since.unwrap_or_else(|| Signs::now(vmclock.as_ref())),
            vmclock,
            vault,
        }
    }
}

impl Reconciler for Snapshots {
    const NAME: &str = "the check for snapshots";

    fn interval(&self) -> Duration {
        self.vmclock.as_ref().map_or(INTERVAL, |_| VMCLOCK_INTERVAL)
    }

    async fn run(&mut self) -> Findings {
        let before = std::mem::replace(&mut self.signs, Signs::now(self.vmclock.as_ref()));
        if let Some(sign) = before.restored(self.signs) {
            tracing::warn!(
                sign,
                "this machine may have been restored from a snapshot: renewing all sessions"
            );
            let seed = random::bytes().map_err(|_| Ended::Part("the source of random numbers"))?;
            self.node.restored(unix_ms(), seed, self.signs).await;
            // The next start needs a larger number than this one.
            let state = self.state.clone();
            drop(tokio::task::spawn_blocking(move || next_start(&state)));
        } else if let Some(vault) = &self.vault
            // Otherwise the node has yet to end its sessions.
            && vault.signs().are_like(before)
        {
            vault.set_signs(self.signs);
        }
        Ok(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_restore_counts_as_a_new_start() {
        use crate::reconcile::tests::{Bench, held};
        for (set_forward, files) in [(Duration::ZERO, 0), (10 * INTERVAL, 1)] {
            let (dir, mut bench) = (tempfile::tempdir().unwrap(), Bench::new());
            let state = StateDir::new(dir.path());
            let mut check = Snapshots::new(crate::driver::tests::lone_node(), state.clone(), None);
            check.signs.boot -= set_forward;
            bench.tasks.keep(check);
            tokio::time::sleep(3 * INTERVAL).await;
            held(state.flush(INTERVAL)).await.unwrap();
            assert_eq!(dir.path().read_dir().unwrap().count(), files);
        }
    }
}
