//! `weft started`: the startup probe of a pod that replaces another one.
//!
//! Both pods have the same ports, so a probe by HTTP could reach either router.

use anyhow::{Context as _, ensure};

use super::router::{DEADLINE, RouterArgs};

pub(super) fn run(router: &RouterArgs) -> anyhow::Result<()> {
    let pod = std::env::var("POD_NAME").context("cannot read POD_NAME")?;
    let status = router.client_within(DEADLINE).status()?;
    ensure!(
        status.node.started_pod == Some(pod),
        "the router of this pod is still on trial"
    );
    Ok(())
}
