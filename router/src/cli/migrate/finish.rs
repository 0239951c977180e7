//! `weft migrate finish`: lets the routers remove the old network.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use control::{MigrationStage, first_few};
use kube::ResourceExt as _;

use super::session::{Session, label, say};
use crate::kube::api::is_ready;
use crate::migration::{FINISHED, MAX_NAMED};
use crate::old_networks::k3s_runs_flannel;

pub(super) fn run(session: &Session) -> anyhow::Result<()> {
    check_unused(session)?;
    let (mut ready, mut down) = (Vec::new(), Vec::new());
    let nodes = session.nodes(|node| {
        (
            node.name_any(),
            is_ready(node),
            k3s_runs_flannel(node.annotations()),
        )
    })?;
    for (name, is_ready, runs_flannel) in nodes {
        ensure!(
            !runs_flannel,
            "k3s still runs flannel on {name}: see \"Remove the old network\" in kubectl weft migrate plan"
        );
        if is_ready { &mut ready } else { &mut down }.push(name);
    }
    label(&ready, Some(FINISHED))?;
    label(&down, Some(FINISHED))?;
    let mut leftovers = BTreeMap::<_, Vec<_>>::new();
    for report in session.await_stage(&ready, &[MigrationStage::Finished])? {
        for leftover in report.migration.unwrap_or_default().leftovers {
            leftovers
                .entry(leftover)
                .or_default()
                .push(report.node.clone());
        }
    }
    label(&ready, None)?;
    say(&format!(
        "The old network is removed from {}.",
        first_few(ready, MAX_NAMED)
    ))?;
    for (leftover, nodes) in leftovers {
        say(&format!(
            "Left on {}: {leftover}",
            first_few(nodes, MAX_NAMED)
        ))?;
    }
    ensure!(
        down.is_empty(),
        "not Ready: {}. Their routers finish when they return. Then repeat this",
        first_few(down, MAX_NAMED)
    );
    say(
        "Its RBAC objects, ConfigMaps and CRDs are yours to delete. For the last \
         steps: kubectl weft migrate plan",
    )
}

fn check_unused(session: &Session) -> anyhow::Result<()> {
    let pods = session.pods("")?;
    if let Some(old) = session.old_pods(&pods) {
        bail!("pods still run on the old network:{old}");
    }
    match pods.iter().find_map(|pod| Some((pod, pod.daemon?))) {
        Some((pod, network)) => bail!(
            "{network} still runs as {pod}: delete its DaemonSet, and wait until its pods have gone"
        ),
        None => Ok(()),
    }
}
