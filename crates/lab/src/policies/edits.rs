//! Waits until the routers enforce an edit of the policies.

use std::time::{Duration, Instant};

use anyhow::ensure;
use control::PolicyFilesStatus;
use control::policy_files::{self, Stamp};

use crate::interrupt::Interrupt;
use crate::world::World;

const PATIENCE: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);

/// Returns once each router enforces the files as they are now.
pub(crate) fn wait(world: &World, interrupt: &Interrupt) -> anyhow::Result<()> {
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
            // A router of 0.3.0 does not say.
            let has = node.client().status()?.node.policy_files;
            if has.is_none_or(|has| has == wanted) {
                break;
            }
            ensure!(
                started.elapsed() < PATIENCE,
                "{name} does not enforce the files in {} after {} s: see `weft lab exec {name} -- \
                 weft status`",
                directory.display(),
                PATIENCE.as_secs(),
                name = node.layout.name
            );
            interrupt.sleep(POLL)?;
        }
    }
    Ok(())
}
