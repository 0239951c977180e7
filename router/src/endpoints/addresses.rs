//! The configuration of the address pool, and where this node's blocks and addresses are published.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use control::{BRIDGE_HOLDER, GcRequest};
use hostnet::Netlink;
use hostnet::errors::ResultExt as _;
use ipam::NodeBlock;
use ipnet::IpNet;
use node::{AddressConfig, RangeStart};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Endpoints;
use crate::host::{Host, Underlay};
use crate::inventory::Inventory;
use crate::reconcile::{Findings, RARELY, Reconciler, Source, changed};
use crate::settings::Settings;
use crate::shared::Shared;
use crate::shared::random;
use crate::state::{PATIENCE, StateDir, StateFile, durable};

/// What the start needs to know about addresses.
pub(crate) struct Pool {
    pub(crate) config: AddressConfig,
    /// The bridge's addresses. From the kernel, because the store may take long to open.
    pub(crate) gateways: Vec<IpNet>,
}

pub(crate) fn config(settings: &Settings, host: &Shared<Host>) -> anyhow::Result<Pool> {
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
    let has_ports = host.has_pods()?;
    // An address of an earlier range may lie in the new one, but not in this node's block.
    let stays = |net: &IpNet| !settings.is_second_network() && (has_ports || net.trunc() == ring);
    live.retain(|(key, net)| key.container_id() != BRIDGE_HOLDER || stays(net));
    let of_bridge = live
        .iter()
        .filter(|(key, _)| key.container_id() == BRIDGE_HOLDER);
    let gateways = of_bridge.flat_map(|(_, address)| ranges.counterparts(*address));
    let gateways = gateways.collect();
    let config = AddressConfig {
        start,
        seeds: settings.seeds.clone(),
        hold_down: settings.ipam_hold_down,
        live,
        blocks,
        awaits_record: settings.cluster_starts && !has_pods,
        roaming: settings.roaming,
        resumes_fixed: !settings.kubernetes,
        default_subnet: settings.default_subnet,
        seed: random::number()?,
        ..AddressConfig::new(settings.name.clone(), ring)
    };
    Ok(Pool { config, gateways })
}

/// Releases the addresses of the containers that ended with the last boot. Call this before the API
/// answers, because a new container may need one of them.
///
/// The file `boot` holds the kernel's boot ID and the network namespace's cookie. If either has
/// changed, no earlier container can exist. The cookie covers nodes that are themselves containers
/// and share the host's boot ID. Before Linux 5.14, which lacks cookies, such nodes release an
/// address after two minutes without an interface.
pub(super) async fn release_ended(endpoints: &Endpoints, state: &StateDir, host: &Shared<Host>) {
    if let Err(error) = try_release_ended(endpoints, state, host).await {
        let error = format!("{error:#}");
        tracing::warn!(
            error,
            "cannot check for a reboot: addresses of ended containers may be released later"
        );
    }
}

async fn try_release_ended(
    endpoints: &Endpoints,
    state: &StateDir,
    host: &Shared<Host>,
) -> anyhow::Result<()> {
    let boot = hostnet::boot::id().context("read the boot ID")?;
    let dir = state.clone();
    let before = spawn_blocking(move || StateFile::Boot.read(dir.path()));
    let before = timeout(PATIENCE, before).await;
    match before.map_err(|_| durable::hangs())?? {
        Some(before) if before == boot.as_bytes() => return Ok(()),
        Some(_) => {}
        // A router may have run before, perhaps in this boot.
        None => {
            state.store(StateFile::Boot, boot.into());
            return Ok(());
        }
    }
    let released = timeout(2 * PATIENCE, release_without_veth(endpoints, host)).await;
    // The file changes only now, so that a router that is killed leaves the rest to the next one.
    // Once the API answers, the release must not be repeated, and a full disk can only remove.
    state.remove(StateFile::Boot);
    let removed = state.saved(StateFile::Boot, PATIENCE).await;
    state.store(StateFile::Boot, boot.into());
    let released = released.map_err(|_| durable::hangs())??;
    tracing::info!(
        released,
        "machine was rebooted: released the addresses of its containers"
    );
    removed.context("remove the last boot ID")
}

/// Returns the number of released attachments.
async fn release_without_veth(endpoints: &Endpoints, host: &Shared<Host>) -> anyhow::Result<usize> {
    // A container that serves as a machine may have moved to another host, with its pods.
    let veths = host.blocking(Host::veths).await??;
    let all = endpoints.all().await?.into_iter();
    let keep = all.filter(|held| veths.contains(&held.host_veth()));
    let request = GcRequest {
        network: None,
        keep: keep.collect(),
    };
    Ok(endpoints.collect(request).await?.released.len())
}

/// Publishes this node's blocks on the bridge, which outlives the state directory.
#[derive(Debug)]
pub(super) struct BlockNames {
    pub(super) blocks: watch::Receiver<Vec<NodeBlock>>,
    pub(super) range: IpNet,
    pub(super) host: Shared<Host>,
}

impl Reconciler for BlockNames {
    const NAME: &str = "the names of the node's blocks";

    fn interval(&self) -> Duration {
        RARELY
    }

    async fn woken(&mut self) {
        changed(&mut self.blocks).await;
    }

    async fn run(&mut self) -> Findings {
        let (blocks, range) = (self.blocks.borrow_and_update().clone(), self.range);
        // The state on disk may not be known yet.
        if !blocks.is_empty() {
            let note = move |host: &mut Host| host.note_blocks(&blocks, range);
            self.host.blocking(note).await??;
        }
        Ok(Vec::new())
    }
}

/// Gives the inventory this node's addresses, which other nodes' policies may name.
#[derive(Debug)]
pub(super) struct OwnAddresses {
    pub(super) settings: Arc<Settings>,
    pub(super) underlay: watch::Receiver<Underlay>,
    pub(super) gateways: watch::Receiver<Vec<IpNet>>,
    pub(super) inventory: Inventory,
}

impl Reconciler for OwnAddresses {
    const NAME: &str = "the node's addresses";
    const SOURCE: Source = Source::Network;

    async fn woken(&mut self) {
        tokio::select! {
            () = changed(&mut self.underlay) => {}
            () = changed(&mut self.gateways) => {}
        }
    }

    async fn run(&mut self) -> Findings {
        let underlay = self.underlay.borrow_and_update().addresses.clone();
        let mut gateways = self.gateways.borrow_and_update().clone();
        if gateways.is_empty() {
            // Until the address pool is open, the bridge has those of the last run.
            gateways = bridge_addresses(&self.settings.bridge).unwrap_or_default();
            gateways.retain(|gateway| self.settings.ranges.contains(gateway.addr()));
        }
        self.inventory
            .set_addresses(underlay, gateways.iter().map(IpNet::addr));
        Ok(Vec::new())
    }
}

fn bridge_addresses(bridge: &str) -> Option<Vec<IpNet>> {
    let mut netlink = Netlink::open().or_warn("cannot open a netlink socket")?;
    let bridge = netlink
        .link(bridge)
        .or_warn("cannot look up an interface")??;
    netlink
        .addresses(bridge.index)
        .or_warn("cannot list the bridge's addresses")
}
