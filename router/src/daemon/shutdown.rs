//! Stops everything.

use std::time::Duration;

use hostnet::Netlink;
use hostnet::errors::ResultExt as _;
use hostnet::nft::Nft;
use tokio::task::{JoinError, JoinSet, spawn_blocking};
use tokio::time::timeout;

use super::start::Router;
use crate::docker::state::DockerState;
use crate::driver::forwarder::{Forwarder, LinkNotes};
use crate::host::{Host, devices, put_back};
use crate::kernel_path::routes;
use crate::reconcile::Tasks;
use crate::rules::{OtherGate, TableKind};
use crate::settings::Settings;
use crate::state::StateFile;

/// Time limit for each step.
const STEP: Duration = Duration::from_secs(3);

/// Finishes requests and closes files. Frames are forwarded meanwhile.
pub(super) async fn wind_down(router: &Router, mut servers: JoinSet<&'static str>, tasks: Tasks) {
    let answered = async { while servers.join_next().await.is_some() {} };
    if timeout(STEP, answered).await.is_err() {
        tracing::warn!("some requests were not answered in time");
    }
    servers.shutdown().await;
    tasks.stop().await;
    // So that the next start connects to the peers at once, and knows their pods.
    let saved = async {
        tokio::join!(
            router.targets.remember_peers(),
            router.enforcement.save(&router.base.state),
            router.base.shortcut.stop()
        )
    };
    if timeout(STEP, saved).await.is_err() {
        tracing::warn!("saving the peers' addresses and pods timed out");
    }
    // weft 0.4 would take them for another program's.
    let bridge = router.base.settings.bridge.clone();
    if let Ok(removed) = spawn_blocking(move || shortcut::remove_filters(&bridge)).await {
        removed.or_warn("cannot remove the shortcut");
    }
    if let Err(error) = router.node.close_pool().await {
        tracing::warn!(%error, "cannot close the address pool");
    }
}

/// Leaves everything to the next router. Peers are not told, so they go on sending.
pub(super) async fn hand_over(router: &Router, notes: &LinkNotes) {
    let queue = async { router.base.host.blocking(Host::lengthen_queue).await? };
    let (noted, lengthened) = tokio::join!(timeout(STEP, notes.write(true)), timeout(STEP, queue));
    if let Err(error) = noted.unwrap_or_else(|late| Err(late.into())) {
        tracing::warn!(%error, "cannot leave the links to the next router");
    }
    if let Err(error) = lengthened.unwrap_or_else(|late| Err(late.into())) {
        let error = format!("{error:#}");
        tracing::warn!(
            error,
            "cannot lengthen the TAP's queue: the handover may lose frames"
        );
    }
}

/// Stops the workers before the process ends, unless one hangs.
pub(super) fn stop_at_last(forwarder: Forwarder) {
    let (stopping, stopped) = std::sync::mpsc::channel::<()>();
    let started = std::thread::Builder::new().spawn(move || {
        forwarder.stop();
        stopping.send(()).ignore("the wait has timed out");
    });
    if started.or_warn("cannot stop the workers").is_some() {
        stopped
            .recv_timeout(STEP)
            .or_warn("cannot stop the workers");
    }
}

/// Tells the peers, stops forwarding, and removes what neither pods nor other machines need.
pub(super) async fn shut_down(router: &Router) {
    if let Some(supervisor) = &router.supervisor {
        supervisor.release();
    }
    if timeout(STEP, router.node.leave()).await.is_err() {
        tracing::warn!("notifying the peers timed out");
    }
    match timeout(STEP, stop_forwarding(router)).await {
        Ok(Ok(Ok(true))) => {
            tracing::info!("bridge removed");
            let bridge = router.base.settings.bridge.clone();
            let networks: Vec<_> = router.base.settings.ranges.networks().collect();
            let withdraw =
                move |_: &mut Host| routes::withdraw(&mut Netlink::open()?, &bridge, &networks);
            if let Ok(Err(error)) = router.base.host.blocking(withdraw).await {
                let error = format!("{error:#}");
                tracing::warn!(error, "cannot delete the routes to pods of other nodes");
            }
            let bridge = router.base.settings.bridge.clone();
            if let Ok(Err(error)) =
                spawn_blocking(move || shortcut::remove(&bridge, &[], true)).await
            {
                tracing::warn!(%error, "cannot remove the shortcut");
            }
            spawn_blocking(put_back)
                .await
                .or_warn("cannot restore the sysctls");
            router.rules.withdraw().await;
        }
        Ok(Ok(Ok(false))) => {
            close_other_networks(router).await;
            spawn_blocking(put_back)
                .await
                .or_warn("cannot restore the sysctls");
        }
        Ok(Ok(Err(error))) => {
            tracing::warn!(error = format!("{error:#}"), "cannot remove the bridge");
        }
        Ok(Err(error)) => tracing::error!(%error, "shutdown failed"),
        Err(_) => tracing::error!("stopping the data path timed out"),
    }
    // Nobody reads their log now.
    let bridge = router.base.settings.bridge.clone();
    let withdraw = move || Nft::open()?.apply(&TableKind::Refusals.deletion(&bridge));
    let withdrawn = async { anyhow::Ok(timeout(STEP, spawn_blocking(withdraw)).await???) };
    withdrawn
        .await
        .or_warn("cannot delete the rules that log refusals");
}

/// See [`OtherGate`].
async fn close_other_networks(router: &Router) {
    let settings = &router.base.settings;
    let docker: DockerState = StateFile::Docker.load(&settings.state_dir);
    let subnets = docker.gated_subnets(settings);
    if !subnets.is_empty()
        && let Ok(ports) = router.base.host.blocking(Host::veths).await
        && let Some(ports) = ports.or_warn("cannot close Docker's other networks")
    {
        router
            .rules
            .set_other_gate(OtherGate::new(subnets, &ports))
            .await;
    }
}

/// Stops the data path and removes the bridge if it has no pods. Returns whether it is gone.
///
/// If pods' frames are encrypted, the bridge stays until this node has left the network. Without
/// the bridge's route, the machine would send its own packets for pods in the clear.
async fn stop_forwarding(router: &Router) -> Result<anyhow::Result<bool>, JoinError> {
    let forwarder = router.base.forwarder.clone();
    spawn_blocking(move || forwarder.stop()).await?;
    let bridge = router.base.settings.bridge.clone();
    let take_over = move |_: &mut Host| devices::take_over_floods(&mut Netlink::open()?, &bridge);
    if let Err(error) = router.base.host.blocking(take_over).await? {
        let error = format!("{error:#}");
        tracing::warn!(error, "cannot let the VXLAN device flood unknown unicast");
    }
    if forwards_for_others(&router.base.settings) && !router.targets.has_left().await {
        tracing::info!("keeping the bridge, because other machines reach pods through this one");
        return Ok(Ok(false));
    }
    let has_route = !router.base.settings.is_second_network();
    if router.facts.has_password && has_route && !router.targets.has_left().await {
        tracing::info!("keeping the bridge, because there is a password");
        return Ok(Ok(false));
    }
    router.base.host.blocking(Host::lower_bridge).await
}

/// Whether other machines may reach pods through this one: by a route, or by a Service's node port.
fn forwards_for_others(settings: &Settings) -> bool {
    let is_routed = !settings.masquerade || !settings.masquerade_except.is_empty();
    (is_routed || settings.kubernetes) && !settings.is_second_network()
}
