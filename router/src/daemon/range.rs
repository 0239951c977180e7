//! Checks that this machine does not use addresses of the overlay's range otherwise.

use std::net::IpAddr;

use tokio::time::timeout;

use wire::Trouble;

use super::STARTUP_TIMEOUT;
use crate::api::parts::Parts;
use crate::host::Host;
use crate::io::kube::Cluster;
use crate::settings::Settings;
use crate::shared::Shared;

/// Refuses a range that this machine uses otherwise. On a machine that was a node before, its pods
/// come first: the router starts, and [`check`] raises a condition.
pub(super) async fn check_start(
    settings: &Settings,
    host: &Shared<Host>,
    is_new: bool,
    peers: &[IpAddr],
    cluster: Option<&Cluster>,
) -> anyhow::Result<()> {
    let mut nodes = peers.to_vec();
    if let (true, Some(cluster)) = (is_new, cluster) {
        match timeout(STARTUP_TIMEOUT, cluster.node_addresses()).await {
            Ok(Ok(addresses)) => nodes.extend(addresses),
            // `check` does it again later.
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot compare the range with the nodes' addresses");
            }
            Err(_) => tracing::warn!("comparing the range with the nodes' addresses timed out"),
        }
    }
    let network = host.lock().network(&nodes)?;
    if let (true, Some(refusal)) = (is_new, network.refusal(settings.ranges.networks())) {
        anyhow::bail!(refusal);
    }
    for range in settings.ranges.networks() {
        for wider in network.wider(range) {
            tracing::warn!(
                %range, route = wider,
                "the range overlaps a larger network: machines there with addresses of the range \
                are unreachable"
            );
        }
    }
    Ok(())
}

/// Raises a condition if another network of the machine has addresses of the range.
pub(super) async fn check(parts: &Parts) {
    let mut nodes = parts.facts.peer_addresses.clone();
    let targets = parts.node.view().await.map(|mesh| mesh.targets);
    let targets = targets.into_iter().flatten();
    nodes.extend(targets.filter_map(|view| Some(view.target.literal()?.ip())));
    let read = parts.host.blocking(move |host| host.network(&nodes));
    let network = match read.await {
        Ok(Ok(network)) => network,
        Ok(Err(error)) => {
            tracing::debug!(%error, "cannot read the machine's networks");
            return;
        }
        Err(error) => {
            tracing::error!(%error, "reading the machine's networks failed");
            return;
        }
    };
    match network.refusal(parts.settings.ranges.networks()) {
        Some(refusal) => parts.conditions.raise(Trouble::RangeInUse, refusal),
        None => parts.conditions.clear(Trouble::RangeInUse),
    }
}
