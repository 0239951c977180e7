//! The start, step by step. Each part starts after those that it needs.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use mesh::Target;
use mesh::noise::{Fingerprint, Psk};
use node::links::LinkTable;
use tokio::sync::mpsc;
use tokio::time::sleep;
use wire::Trouble;
use wire::kernel_probe::KernelProbe;

use crate::conditions::{Conditions, unix_now};
use crate::docker::state::DockerState;
use crate::driver::forwarder::{Forwarder, LinkNotes, Running};
use crate::driver::ipam_store;
use crate::driver::mesh_config::{link_config, mesh_config};
use crate::driver::questions::{SurveyEvent, SurveyQueue, TestEvent, TestQueue};
use crate::driver::targets::{self, Remembered, Targets};
use crate::driver::{self, NodeHandle, Opening, Outlets};
use crate::driver::{names, underlay};
use crate::endpoints::addresses::{self, Pool};
use crate::endpoints::range;
use crate::endpoints::{Attachments, Endpoints, Gateway, find_pods};
use crate::handover::{Owner, Supervisor, Vault};
use crate::host::preflight::listen_address;
use crate::host::{Host, Underlay};
use crate::inventory::Inventory;
use crate::kernel_path::vxlan::{self, KernelSwitch};
use crate::kube::Cluster;
use crate::password::follow::StartPasswords;
use crate::password::sessions;
use crate::policies::enforcement::Enforcement;
use crate::reconcile::liveness::Loops;
use crate::rules::PeerRoutes;
use crate::rules::keeper;
use crate::rules::packet_rules::PacketRules;
use crate::settings::Settings;
use crate::shared::Shared;
use crate::shared::clock::unix_ms;
use crate::shortcuts::Shortcut;
use crate::state::identity::Identity;
use crate::state::{StateDir, StateFile};
use crate::status::Facts;

/// Time limit for the kernel to remove the TAP of a killed router.
const TAP_GONE: Duration = Duration::from_secs(1);

/// The handles of what runs. Each task gets only those that it needs.
pub(super) struct Router {
    pub(super) settings: Arc<Settings>,
    pub(super) state: StateDir,
    pub(super) facts: Facts,
    pub(super) conditions: Conditions,
    pub(super) loops: Loops,
    pub(super) node: NodeHandle,
    pub(super) forwarder: Forwarder,
    pub(super) host: Shared<Host>,
    pub(super) rules: PacketRules,
    pub(super) shortcut: Shortcut,
    pub(super) inventory: Inventory,
    pub(super) enforcement: Enforcement,
    pub(super) endpoints: Arc<Endpoints>,
    pub(super) targets: Arc<Targets>,
    /// The addresses of the nodes and VTEPs in the settings.
    pub(super) peer_addresses: Vec<IpAddr>,
    /// What the next router gets, and from whom.
    pub(super) notes: Option<LinkNotes>,
    pub(super) vault: Option<Vault>,
    pub(super) supervisor: Option<Supervisor>,
}

/// What a router has from the last one, and needs for the next.
pub(super) struct Succession {
    pub(super) terms: Vec<String>,
    pub(super) forwarder: Forwarder,
    pub(super) supervisor: Option<Supervisor>,
    /// The last router's data path, which runs in `forwarder`.
    pub(super) resumed: Option<Running>,
}

/// The last router's data path cannot go on.
#[derive(Debug, thiserror::Error)]
#[error("the last router had another identity, or differed in having a password")]
pub(super) struct OtherOwner;

/// What the start leaves to the tasks.
pub(super) struct Started {
    /// Whether the machine was no node before.
    pub(super) is_new: bool,
    /// The address store may still be opening.
    pub(super) opening: Opening,
    pub(super) passwords: StartPasswords,
    pub(super) keys: Vec<Psk>,
    pub(super) cluster: Option<Cluster>,
    pub(super) docker: DockerState,
    pub(super) group_messages: mpsc::Receiver<Vec<u8>>,
    pub(super) tests: (TestQueue, mpsc::Receiver<TestEvent>),
    pub(super) surveys: (SurveyQueue, mpsc::Receiver<SurveyEvent>),
    pub(super) underlay: Underlay,
    pub(super) switch: KernelSwitch,
    pub(super) kernel_probes: mpsc::Receiver<(IpAddr, KernelProbe)>,
    /// What the packet rules of the last run knew of kernel paths.
    pub(super) left: PeerRoutes,
}

/// Starts all parts. The caller removes the bridge if this fails.
pub(super) async fn start(
    settings: &Arc<Settings>,
    state: &StateDir,
    identity: &Identity,
    mut passwords: StartPasswords,
    host: &Shared<Host>,
    succession: Succession,
) -> anyhow::Result<(Router, Started)> {
    let started_unix = unix_now();
    // Also with `--docker off`: the network stays in Docker until somebody removes it.
    let docker: DockerState = StateFile::Docker.load(state.path());
    host.lock().share_bridge(docker.addresses.is_some());
    let mut attachments = Attachments::load(state);
    attachments.complete(find_pods(&settings.bridge)?);
    Enforcement::resume(settings, attachments.pods()).await;
    let mut cluster = None;
    if settings.kubernetes {
        let found = Cluster::infer(&settings.network).await?;
        let has_pods = host.lock().has_pods()?;
        passwords = passwords
            .or_from_cluster(settings, &found, has_pods)
            .await?;
        cluster = Some(found);
    }
    let keys = passwords.keys(state)?;
    let control_keys = sessions::control_keys(settings, identity, keys.clone());
    let has_password = control_keys.is_some();
    let Succession {
        terms,
        forwarder,
        supervisor,
        resumed,
    } = succession;
    let owner = Owner {
        terms,
        id: identity.id,
        public: identity.public,
        has_password,
    };
    if resumed.as_ref().is_some_and(|last| last.owner != owner) {
        return Err(OtherOwner.into());
    }

    let (peers, vteps) = tokio::join!(
        names::look_up(&settings.peers),
        names::look_up(&settings.vteps)
    );
    let peer_addresses: Vec<_> = peers.iter().chain(&vteps).map(SocketAddr::ip).collect();
    let is_new = !ipam_store::exists(&settings.state_dir) && !host.lock().has_pods()?;
    range::check_start(settings, host, is_new, &peer_addresses, cluster.as_ref()).await?;
    let Pool {
        config: addresses,
        gateways,
    } = addresses::config(settings, host)?;

    if resumed.is_none() {
        wait_for_tap(settings, host).await?;
    }
    let (underlay, mtu) = underlay::detect(settings, host, &peer_addresses, has_password)?;
    host.lock().raise_bridge(mtu, gateways)?;
    if !settings.ranges.has_ipv6() {
        host.lock().end_ipv6_forwarding()?;
    }
    let targets = targets::file::load(&settings.state_dir);
    let targets = node::Targets::new(peer_targets(settings)?, targets);
    let has_left = targets.has_left();
    let remembered = Remembered::load(state);
    let mut mesh = mesh_config(settings, identity, mtu)?;
    mesh.known = remembered.nodes();
    if settings.discovery {
        mesh.remembered = remembered.addresses().to_vec();
    }
    if settings.has_kernel_path(has_password) {
        mesh.kernel_port = settings.kernel_vxlan_port();
    }
    let running = match resumed {
        Some(running) => running,
        None => forwarder.start(settings, owner, supervisor.as_ref())?,
    };
    let received = running.received;
    // Without nftables there are no kernel paths.
    let left = keeper::left(&settings.bridge).unwrap_or_default();
    let (me, port_mtu) = ((identity.id, has_password), host.lock().port_mtu()?);
    let adopt = |datapath: &_| vxlan::adopt(settings, me, port_mtu, &left.switched, datapath);
    let switch = forwarder
        .with(adopt)
        .context("the data path has stopped")??;
    host.lock().join_tap()?;
    let bridge_mac = host.lock().bridge_mac()?;
    let own = host.lock().own_addresses()?;
    let sessions = control_keys.as_ref();
    let sessions = sessions.map(|keys| sessions::config(settings, identity, keys, state));
    let peer_links = link_config(settings, &mesh.me, &underlay, has_password)?;
    let config = node::Config {
        unix_ms: unix_ms(),
        mesh,
        addresses: Some(addresses),
        sessions: sessions.transpose()?,
        targets,
        peer_links: Some(peer_links),
        links: link_table(settings, underlay.mtu, &own),
        bridge: Some(bridge_mac),
        announces: true,
    };
    let probed = driver::UnderlaySockets {
        prober: running.prober,
        probes: received.probes,
        seal_events: received.seal_events,
        seals: running.keys,
    };
    let notes = running.kit.as_ref().map(|kit| LinkNotes {
        forwarder: forwarder.clone(),
        owner: running.owner,
        file: Shared::new(kit.notes.clone()),
    });
    let (conditions, loops) = (Conditions::default(), Loops::default());
    let (tests, test_events) = TestQueue::new();
    let (surveys, survey_events) = SurveyQueue::new();
    let inventory = Inventory::new(settings, attachments.pods());
    let shortcut = Shortcut::default();
    // It adds the saved pods of other nodes, which the driver needs.
    let enforcement = Enforcement::new(settings, inventory.clone(), conditions.clone())
        .with_shortcut(shortcut.clone());
    let outlets = Outlets {
        ranges: Some(settings.ranges),
        forwarder: forwarder.clone(),
        conditions: conditions.clone(),
        tests: tests.clone(),
        surveys: surveys.clone(),
        inventory: Some(inventory.clone()),
        loops: loops.clone(),
    };
    let control = SocketAddr::new(listen_address(settings), settings.control_port);
    let started = driver::start(
        config,
        control,
        state.clone(),
        control_keys,
        Some(probed),
        outlets,
    );
    let (node, opening) = started?;
    let targets = Targets::new(
        remembered,
        settings.control_port,
        node.clone(),
        conditions.clone(),
        has_left,
    );
    let pods = attachments.iter();
    let pods = pods.filter_map(|(of, entry)| Some((of.clone(), entry.interface(of)?)));
    let rules = PacketRules::new(
        settings,
        (
            bridge_mac,
            has_password && settings.encryption != Some(false),
        ),
        pods.collect(),
        conditions.clone(),
    )
    .with_shortcut(shortcut.clone());
    let facts = Facts {
        id: identity.id,
        fingerprint: Fingerprint::of(&identity.public),
        bridge_mac,
        mtu,
        has_password,
        control,
        started_unix,
    };
    let gateway = Gateway::new(
        settings,
        bridge_mac,
        host.clone(),
        node.clone(),
        forwarder.clone(),
    );
    let endpoints = Endpoints::new(
        Arc::clone(settings),
        mtu,
        node.clone(),
        gateway,
        rules.clone(),
        enforcement.clone(),
        attachments,
    );
    if let Some(error) = &settings.refused {
        let error = error.split_whitespace().collect::<Vec<_>>().join(" ");
        let message = format!(
            "{error}. The router continues with the settings of its last start: correct them, and \
             restart it"
        );
        conditions.raise(Trouble::SettingsInvalid, message);
    }
    let router = Router {
        settings: Arc::clone(settings),
        state: state.clone(),
        facts,
        conditions,
        loops,
        node,
        forwarder,
        host: host.clone(),
        rules,
        shortcut,
        inventory,
        enforcement,
        endpoints: Arc::new(endpoints),
        targets: Arc::new(targets),
        peer_addresses,
        notes,
        vault: running.kit.map(|kit| kit.vault),
        supervisor,
    };
    let started = Started {
        is_new,
        opening,
        passwords,
        keys,
        cluster,
        docker,
        group_messages: received.group_messages,
        tests: (tests, test_events),
        surveys: (surveys, survey_events),
        underlay,
        switch,
        kernel_probes: received.kernel_probes,
        left,
    };
    Ok((router, started))
}

/// Waits until the kernel has removed the TAP of a router that was just killed.
async fn wait_for_tap(settings: &Settings, host: &Shared<Host>) -> anyhow::Result<()> {
    let end = Instant::now() + TAP_GONE;
    loop {
        let Some(tap) = host.lock().tap_in_use()? else {
            return Ok(());
        };
        if Instant::now() > end {
            anyhow::bail!(
                "the TAP {tap} is in use by another router, with the bridge {}: stop that router, \
                or set other names with --bridge and --tap",
                settings.bridge
            );
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// The nodes in `--peer`.
fn peer_targets(settings: &Settings) -> anyhow::Result<BTreeSet<Target>> {
    let peers = settings.peers.iter();
    let targets = peers.map(|peer| Ok(peer.to_string().parse()?));
    targets.collect()
}

/// The links before any peer is known. `own` are all addresses of this machine.
fn link_table(settings: &Settings, underlay_mtu: u16, own: &[IpAddr]) -> LinkTable {
    let vteps: BTreeSet<_> = settings.vteps.iter().collect();
    let vteps = vteps.into_iter();
    let vteps = vteps.map(|vtep| (vtep.to_string(), vtep.address()));
    let (port, own) = (settings.vxlan_port, own.iter().copied());
    LinkTable::new(underlay_mtu, port, own, vteps, Duration::ZERO)
}
