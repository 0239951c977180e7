//! Stops everything.

use std::time::Duration;

use hostnet::Netlink;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;

use crate::api::parts::Parts;
use crate::host::Host;
use crate::kernel_path::routes;

/// Time limit for each step.
const STEP: Duration = Duration::from_secs(3);

/// Frames are forwarded until the peers are told, so the slow steps come first: finishing requests
/// and closing files.
pub(super) async fn shut_down(
    parts: &Parts,
    mut servers: JoinSet<&'static str>,
    mut tasks: JoinSet<&'static str>,
) {
    let answered = async { while servers.join_next().await.is_some() {} };
    if timeout(STEP, answered).await.is_err() {
        tracing::warn!("some requests were not answered in time");
    }
    servers.shutdown().await;
    // So that the next start connects to them at once.
    if timeout(STEP, parts.targets.remember_peers()).await.is_err() {
        tracing::warn!("saving the peers' addresses timed out");
    }
    tasks.shutdown().await;
    if let Err(error) = parts.node.close_pool().await {
        tracing::warn!(%error, "cannot close the address pool");
    }
    if timeout(STEP, parts.node.leave()).await.is_err() {
        tracing::warn!("notifying the peers timed out");
    }
    match timeout(STEP, stop_forwarding(parts)).await {
        Ok(Ok(Ok(true))) => {
            tracing::info!("bridge removed");
            let bridge = parts.settings.bridge.clone();
            let networks: Vec<_> = parts.settings.ranges.networks().collect();
            let withdraw =
                move |_: &mut Host| routes::withdraw(&mut Netlink::open()?, &bridge, &networks);
            if let Ok(Err(error)) = parts.host.blocking(withdraw).await {
                let error = format!("{error:#}");
                tracing::warn!(error, "cannot delete the routes to pods of other nodes");
            }
            parts.rules.withdraw().await;
        }
        Ok(Ok(Ok(false))) => super::forwarding::end(parts).await,
        Ok(Ok(Err(error))) => {
            tracing::warn!(error = format!("{error:#}"), "cannot remove the bridge");
        }
        Ok(Err(error)) => tracing::error!(%error, "shutdown failed"),
        Err(_) => tracing::error!("stopping the data path timed out"),
    }
}

/// Stops the data path and removes the bridge if it has no pods. Returns whether it is gone.
///
/// If pods' frames are encrypted, the bridge stays until this node has left the network. Without
/// the bridge's route, the machine would send its own packets for pods in the clear.
async fn stop_forwarding(parts: &Parts) -> Result<anyhow::Result<bool>, JoinError> {
    parts.forwarder.stop().await?;
    if parts.facts.has_password && !parts.targets.has_left().await {
        tracing::info!("keeping the bridge, because there is a password");
        return Ok(Ok(false));
    }
    parts.host.blocking(Host::lower_bridge).await
}
