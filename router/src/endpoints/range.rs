//! Checks that this machine does not use addresses of the overlay's range otherwise.

pub(crate) mod displaced;

use std::net::IpAddr;

use control::Ranges;
use tokio::time::timeout;
use wire::Trouble;

use crate::driver::NodeHandle;
use crate::driver::names::STARTUP_TIMEOUT;
use crate::host::Host;
use crate::kube::Cluster;
use crate::reconcile::{Findings, Reconciler, Source, found};
use crate::settings::Settings;
use crate::shared::Shared;

/// Refuses a range that this machine uses otherwise. On a machine that was a node before, its pods
/// come first: the router starts, and [`RangeCheck`] raises a condition.
pub(crate) async fn check_start(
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
            // `RangeCheck` does it again later.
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

/// Finds another network of the machine that has addresses of the range.
#[derive(Debug)]
pub(super) struct RangeCheck {
    pub(super) ranges: Ranges,
    pub(super) is_roaming: bool,
    /// The addresses of the nodes in the settings.
    pub(super) peers: Vec<IpAddr>,
    pub(super) node: NodeHandle,
    pub(super) host: Shared<Host>,
}

impl Reconciler for RangeCheck {
    const NAME: &str = "the check of the range";
    const SOURCE: Source = Source::Network;

    async fn run(&mut self) -> Findings {
        let mut nodes = self.peers.clone();
        let targets = self.node.read(|node, now| node.mesh().targets(now)).await;
        let targets = targets.into_iter().flatten();
        nodes.extend(targets.filter_map(|view| Some(view.target.literal()?.ip())));
        let network = self.host.blocking(move |host| host.network(&nodes));
        let network = network.await??;
        let mut refusal = network.refusal(self.ranges.networks());
        if let Some(refusal) = refusal.as_mut().filter(|_| self.is_roaming) {
            let ranges = self.ranges.networks();
            let conflicts = Vec::from_iter(ranges.flat_map(|range| network.conflicts(range)));
            *refusal = format!(
                "the network that this host is in now overlaps the range {}, by {}: use another \
                 network, or stop weft while you are here",
                self.ranges,
                conflicts.join(", ")
            );
        }
        Ok(found([(Trouble::RangeInUse, refusal)]))
    }
}
