//! Installs the CNI plugin once pods can be attached, and the network in Podman. Installs them again
//! if somebody removes them.
//!
//! A host without Kubernetes may have containers in another network. There the router waits for
//! `weft install-cni` before it installs a configuration.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{MissedTickBehavior, interval, sleep};
use wire::Trouble;

use crate::api::Api;
use crate::install::{CniDirs, InstallError, Installer, podman};
use crate::settings::Settings;
use crate::shared::Shared;

/// Interval between checks whether pods can be attached.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks of the installed files, in multiples of [`INTERVAL`].
const CHECK_EVERY: u32 = 30;

/// Never returns. The plugin stays installed when the node is no longer ready: `STATUS` reports
/// that, and pods still have to be detached.
pub(super) async fn keep(api: Arc<Api>, dirs: CniDirs) -> &'static str {
    let mut turns = interval(INTERVAL);
    turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut turn = 0u32;
    let mut was_ready = false;
    let conditions = &api.parts.conditions;
    let settings = &api.parts.settings;
    let installer = Shared::new(Installer::new(dirs, &settings.socket));
    let is_only_network = settings.kubernetes;
    loop {
        turns.tick().await;
        turn = turn.wrapping_add(1);
        if was_ready && !turn.is_multiple_of(CHECK_EVERY) {
            continue;
        }
        if !was_ready && !api.can_attach().await {
            continue;
        }
        let install = move |installer: &mut Installer| install(installer, is_only_network);
        match installer.blocking(install).await {
            Ok(Ok(changed)) => {
                was_ready = true;
                conditions.clear(Trouble::CniInstall);
                if changed {
                    tracing::info!("CNI plugin installed");
                }
            }
            Ok(Err(error)) => {
                was_ready = true;
                let error = format!("{:#}", anyhow::Error::from(error));
                conditions.raise(Trouble::CniInstall, error);
            }
            Err(error) => tracing::error!(%error, "installing the CNI plugin failed"),
        }
    }
}

/// Never returns. The plugin finds the router by the network's name, so it serves no router with
/// another socket, such as those of the lab.
pub(super) async fn keep_podman(settings: Arc<Settings>) -> &'static str {
    let mut has_failed = false;
    while settings.socket == settings.network.socket() {
        let network = settings.network.clone();
        match spawn_blocking(move || podman::install(&network)).await {
            Ok(Ok(true)) => {
                tracing::info!(network = %settings.network, "network installed in Podman")
            }
            // No condition: many hosts have Podman and do not need weft there.
            Ok(Err(error)) if !std::mem::replace(&mut has_failed, true) => {
                let error = format!("{:#}", anyhow::Error::from(error));
                tracing::warn!(error, "cannot install the network in Podman");
            }
            _ => {}
        }
        sleep(5 * INTERVAL).await;
    }
    std::future::pending().await
}

fn install(installer: &mut Installer, is_only_network: bool) -> Result<bool, InstallError> {
    let Some(other) = installer.other_network().filter(|_| !is_only_network) else {
        return installer.install();
    };
    let changed = installer.install_plugin()?;
    if changed {
        tracing::warn!(
            file = other,
            "containers keep their other network: `weft install-cni` gives new ones weft's"
        );
    }
    Ok(changed)
}
