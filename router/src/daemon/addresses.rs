//! The configuration of the address pool, and where this node's blocks are recorded.

use std::fs;

use anyhow::{Context as _, anyhow};
use control::{BRIDGE_HOLDER, GcRequest};
use ipam::NodeBlock;
use ipnet::IpNet;
use node::{AddressConfig, RangeStart};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::state_disk::DISK_PATIENCE;
use crate::api::parts::Parts;
use crate::host::Host;
use crate::settings::Settings;
use crate::shared::Shared;
use crate::state::{durable, random};

/// File in the state directory: the [`hostnet::boot::id`] of the last run.
const BOOT: &str = "boot";

/// What the start needs to know about addresses.
pub(super) struct Pool {
    pub(super) config: AddressConfig,
    /// The bridge's addresses. From the kernel, because the store may take long to open.
    pub(super) gateways: Vec<IpNet>,
}

pub(super) fn config(settings: &Settings, host: &Shared<Host>) -> anyhow::Result<Pool> {
    let mut host = host.lock();
    let mut live = host.live_addresses().unwrap_or_else(|error| {
        let error = format!("{error:#}");
        tracing::warn!(error, "cannot read the pods' addresses from the kernel");
        Vec::new()
    });
    let (ranges, ring) = (settings.ranges, settings.ranges.ring());
    // Counterparts follow from the ring, also those of an earlier IPv6 range.
    live.retain(|(_, net)| !ranges.is_counterpart(net.addr()));
    let blocks = host.blocks()?;
    let named = settings.seeds.contains(&settings.name);
    let start = match settings.cluster_starts || !(named || settings.seeds.is_empty()) {
        true => RangeStart::Never,
        false => RangeStart::IfNone { named },
    };
    // A machine with pods was not removed from the cluster.
    let has_pods = live.iter().any(|(key, _)| !key.is_of_router());
    let of_bridge = live
        .iter()
        .filter(|(key, _)| key.container_id() == BRIDGE_HOLDER);
    let gateways = of_bridge.flat_map(|(_, address)| ranges.counterparts(*address));
    let gateways = gateways.collect();
    let config = AddressConfig {
        start,
        hold_down: settings.ipam_hold_down,
        live,
        blocks,
        awaits_record: settings.cluster_starts && !has_pods,
        default_subnet: settings.default_subnet,
        seed: random::number()?,
        ..AddressConfig::new(settings.name.clone(), ring)
    };
    Ok(Pool { config, gateways })
}

/// Releases the addresses of the containers that ended with the last boot. Call this before the API
/// answers, because a new container may need one of them.
pub(super) async fn release_ended(parts: &Parts) {
    let released = timeout(DISK_PATIENCE, try_release_ended(parts)).await;
    if let Err(error) = released.unwrap_or_else(|_| Err(anyhow!("the disk does not answer"))) {
        let error = format!("{error:#}");
        tracing::warn!(
            error,
            "cannot tell whether the machine was rebooted: addresses of ended containers are \
            released later"
        );
    }
}

async fn try_release_ended(parts: &Parts) -> anyhow::Result<()> {
    let boot = hostnet::boot::id().context("read the boot ID")?;
    let file = parts.settings.state_dir.join(BOOT);
    let read = file.clone();
    let before = spawn_blocking(move || fs::read_to_string(read).ok()).await?;
    if before.as_ref() == Some(&boot) {
        return Ok(());
    }
    // Without the file, an earlier release ran before, perhaps in this boot.
    if before.is_some() {
        // First, because a full disk could keep the next start from knowing that this was done.
        let removed = file.clone();
        spawn_blocking(move || fs::remove_file(removed))
            .await?
            .with_context(|| format!("remove {}", file.display()))?;
        // A container that serves as a machine may have moved to another host, with its pods.
        let veths = parts.host.blocking(Host::veths).await??;
        let all = parts.endpoints.all().await?.into_iter();
        let keep = all.filter(|held| veths.contains(&held.host_veth()));
        let request = GcRequest {
            network: None,
            keep: keep.collect(),
        };
        let released = parts.endpoints.collect(request).await?.released.len();
        tracing::info!(
            released,
            "machine was rebooted: released the addresses of its containers"
        );
    }
    let written = file.clone();
    spawn_blocking(move || durable::write(&written, boot.as_bytes()))
        .await?
        .with_context(|| format!("write {}", file.display()))
}

/// Publishes this node's blocks on the bridge, which outlives the state directory.
pub(super) async fn follow_blocks(parts: Parts) -> &'static str {
    let mut blocks = parts.node.blocks();
    blocks.mark_changed();
    while blocks.changed().await.is_ok() {
        let latest = blocks.borrow_and_update().clone();
        // The state on disk may not be known yet.
        if !latest.is_empty() {
            note_blocks(&parts, latest).await;
        }
    }
    "the node"
}

/// Stores this node's blocks in the kernel, as names of the bridge.
async fn note_blocks(parts: &Parts, blocks: Vec<NodeBlock>) {
    let range = parts.settings.ranges.ring();
    let noted = parts
        .host
        .blocking(move |host| host.note_blocks(&blocks, range));
    if let Ok(Err(error)) = noted.await {
        let error = format!("{error:#}");
        tracing::warn!(
            error,
            "cannot store the node's blocks as names of the bridge"
        );
    }
}
