//! Waits until the routers enforce the policies, after their start or an edit.

use std::time::{Duration, Instant};

use anyhow::ensure;
use control::PolicyFilesStatus;
use control::policy_files::{self, Stamp};

use crate::interrupt::Interrupt;
use crate::progress::Progress;
use crate::world::World;

/// A router needs two seconds, or longer on a busy machine.
const ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns once each router enforces the files as they are now.
pub(crate) fn wait(
    world: &World,
    interrupt: &Interrupt,
    progress: &mut Progress,
) -> anyhow::Result<()> {
    if !world.has_policies() {
        return Ok(());
    }
    progress.step("waiting for the routers to enforce the policies");
    let (directory, started) = (world.layout().policies(), Instant::now());
    for node in &world.nodes {
        loop {
            let files = policy_files::list(&directory)?;
            let stamps = files.iter();
            let stamps = stamps.map(|(path, (_, data))| (path, Stamp::of(data.as_ref())));
            let wanted = PolicyFilesStatus {
                version: policy_files::version(stamps),
                enforced: true,
            };
            // A router of 0.3.0 does not say, and one with policies turned off enforces nothing.
            let status = node.client().status()?.node;
            let has = status.policies.and(status.policy_files);
            if has.is_none_or(|has| has == wanted) {
                break;
            }
            ensure!(
                started.elapsed() < ENFORCEMENT_TIMEOUT,
                "{name} does not enforce the files in {} after {} s: see `weft lab exec {name} -- \
                 weft status`",
                directory.display(),
                ENFORCEMENT_TIMEOUT.as_secs(),
                name = node.layout.name
            );
            interrupt.sleep(POLL_INTERVAL)?;
        }
    }
    Ok(())
}
