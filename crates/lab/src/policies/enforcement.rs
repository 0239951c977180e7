//! Waits until the routers enforce the policies, after their start or an edit.

use std::time::{Duration, Instant};

use anyhow::bail;
use control::PolicyFilesStatus;
use control::policy_files::{self, Stamp};

use crate::interrupt::Interrupt;
use crate::progress::Progress;
use crate::world::{Node, World};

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
            // A new router may not answer: it restarts if its first link is narrower than it thought.
            let Err(error) = ensure_enforced(node, &policy_files::version(stamps)) else {
                break;
            };
            if !world.has_running_router(node) {
                return Err(error.context(format!("the router of {} has ended", node.layout.name)));
            }
            if started.elapsed() > ENFORCEMENT_TIMEOUT {
                return Err(error.context(format!(
                    "the policies in {} are not in force on {} after {} s",
                    directory.display(),
                    node.layout.name,
                    ENFORCEMENT_TIMEOUT.as_secs()
                )));
            }
            interrupt.sleep(POLL_INTERVAL)?;
        }
    }
    Ok(())
}

/// Fails while the router has to be waited for.
fn ensure_enforced(node: &Node, version: &str) -> anyhow::Result<()> {
    let status = node.client().status()?;
    let reason = unready(status.node.policy_files.as_ref(), version);
    // A router with policies turned off enforces nothing.
    let Some(reason) = reason.filter(|_| status.node.policies.is_some()) else {
        return Ok(());
    };
    // A lab that fails to start is removed, so the user cannot ask the router.
    let conditions = status.conditions.iter();
    let messages = conditions.map(|condition| format!("\n  {}", condition.message));
    bail!("the router {reason} them{}", String::from_iter(messages))
}

/// Why a router is waited for, if the files have this version.
fn unready(read: Option<&PolicyFilesStatus>, version: &str) -> Option<&'static str> {
    match read {
        Some(read) if read.version == version => (!read.enforced).then_some("does not enforce"),
        _ => Some("has not read"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_router_that_has_read_nothing_is_waited_for() {
        assert_eq!(unready(None, "a"), Some("has not read"));
    }

    #[test]
    fn a_router_is_ready_once_it_enforces_the_current_files() {
        for (version, enforced, expected) in [
            ("old", true, Some("has not read")),
            ("new", false, Some("does not enforce")),
            ("new", true, None),
        ] {
            let version = version.to_owned();
            let read = PolicyFilesStatus { version, enforced };
            assert_eq!(unready(Some(&read), "new"), expected, "{read:?}");
        }
    }
}
