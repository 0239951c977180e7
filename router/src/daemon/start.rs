//! The start, step by step. Each part starts after those that it needs.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh::Target;
use mesh::noise::{Fingerprint, Psk};
use node::links::LinkTable;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use wire::Trouble;

use super::addresses::{self, Pool};
use super::mesh_config::{link_config, mesh_config};
use super::password::StartPasswords;
use super::{names, range, sessions, underlay};
use crate::api::parts::{Facts, Parts};
use crate::endpoints::{Attachments, Endpoints, Gateway, find_pods};
use crate::flows::reader::FlowReader;
use crate::forwarder::{self, Forwarder};
use crate::host::preflight::listen_address;
use crate::host::{Host, Underlay};
use crate::http::health::Loops;
use crate::io::dns::Names;
use crate::io::driver::{self, Opening, Outlets};
use crate::io::ipam_store;
use crate::io::kube::Cluster;
use crate::kernel_path;
use crate::packet_rules::PacketRules;
use crate::policies::enforcement::{Enforcement, SavedPolicies};
use crate::questions::{SurveyEvent, SurveyQueue, TestEvent, TestQueue};
use crate::settings::Settings;
use crate::shared::Shared;
use crate::state::clock::unix_ms;
use crate::state::docker::DockerState;
use crate::state::identity::Identity;
use crate::status::conditions::{Conditions, unix_now};
use crate::targets::{self, Remembered, Targets};

/// Time limit for the kernel to remove the TAP of a killed router.
const TAP_GONE: Duration = Duration::from_secs(1);

/// The parts that run, and what their tasks need.
pub(super) struct Started {
    pub(super) parts: Parts,
    /// The address store may still be opening.
    pub(super) opening: Opening,
    pub(super) passwords: StartPasswords,
    pub(super) keys: Vec<Psk>,
    pub(super) cluster: Option<Cluster>,
    pub(super) docker: DockerState,
    pub(super) group_messages: mpsc::Receiver<Vec<u8>>,
    pub(super) test_events: mpsc::Receiver<TestEvent>,
    pub(super) survey_events: mpsc::Receiver<SurveyEvent>,
    pub(super) underlay: watch::Sender<Underlay>,
    pub(super) kernel_paths: watch::Sender<Arc<kernel_path::Report>>,
}

/// Starts all parts. The caller removes the bridge if this fails.
pub(super) async fn start(
    settings: &Arc<Settings>,
    identity: &Identity,
    mut passwords: StartPasswords,
    host: &Shared<Host>,
) -> anyhow::Result<Started> {
    let started_unix = unix_now();
    // Also with `--docker off`: the network stays in Docker until somebody removes it.
    let docker = DockerState::load(&settings.state_dir);
    host.lock().share_bridge(docker.addresses.is_some());
    let mut attachments = Attachments::load(&settings.state_dir);
    attachments.complete(find_pods(&settings.bridge)?);
    SavedPolicies::enforce(settings, attachments.pods()).await;
    let mut cluster = None;
    if settings.kubernetes {
        let found = Cluster::infer().await?;
        let has_pods = host.lock().has_pods()?;
        passwords = passwords
            .or_from_cluster(settings, &found, has_pods)
            .await?;
        cluster = Some(found);
    }
    let keys = passwords.keys(&settings.state_dir)?;
    let control_keys = sessions::control_keys(settings, identity, keys.clone());
    let has_password = control_keys.is_some();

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

    wait_for_tap(settings, host).await?;
    let (underlay, mtu) = underlay::detect(settings, host, &peer_addresses, has_password)?;
    host.lock().raise_bridge(mtu, gateways)?;
    if !settings.ranges.has_ipv6() {
        host.lock().end_ipv6_forwarding()?;
    }
    let targets = targets::file::load(&settings.state_dir);
    let targets = node::Targets::new(peer_targets(settings)?, targets);
    let has_left = targets.has_left();
    let remembered = Remembered::load(&settings.state_dir);
    let mut mesh = mesh_config(settings, identity, mtu)?;
    mesh.known = remembered.nodes();
    if settings.discovery {
        mesh.remembered = remembered.addresses().to_vec();
    }
    let (datapath, received) = forwarder::start(settings, identity, has_password)?;
    host.lock().join_tap()?;
    let bridge_mac = host.lock().bridge_mac()?;
    let own = host.lock().own_addresses()?;
    let sessions = control_keys.as_ref();
    let sessions = sessions.map(|keys| sessions::config(settings, identity, keys));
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
        prober: datapath.prober(),
        probes: received.probes,
        seal_events: received.seal_events,
        seals: datapath.seals(),
    };
    let forwarder = Forwarder::new(datapath);
    let (conditions, loops) = (Conditions::default(), Loops::default());
    let (tests, test_events) = TestQueue::new();
    let (surveys, survey_events) = SurveyQueue::new();
    let enforcement = Enforcement::new(settings, attachments.pods(), conditions.clone());
    let outlets = Outlets {
        ranges: Some(settings.ranges),
        forwarder: forwarder.clone(),
        conditions: conditions.clone(),
        tests: tests.clone(),
        surveys: surveys.clone(),
        enforcement: Some(enforcement.clone()),
        loops: loops.clone(),
    };
    let control = SocketAddr::new(listen_address(settings), settings.control_port);
    let state_dir = settings.state_dir.clone();
    let started = driver::start(
        config,
        control,
        state_dir,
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
    let rules = PacketRules::new(
        settings,
        (
            bridge_mac,
            has_password && settings.encryption != Some(false),
        ),
        &attachments,
        conditions.clone(),
    );
    let facts = Facts {
        id: identity.id,
        fingerprint: Fingerprint::of(&identity.public),
        bridge_mac,
        mtu,
        has_password,
        control,
        peer_addresses,
        started_unix,
        is_new,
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
    let (underlay, latest_underlay) = watch::channel(underlay);
    let (kernel_paths, latest_kernel_paths) = watch::channel(Arc::default());
    let parts = Parts {
        settings: Arc::clone(settings),
        facts: Arc::new(facts),
        conditions,
        loops,
        node,
        forwarder,
        host: host.clone(),
        underlay: latest_underlay,
        kernel_paths: latest_kernel_paths,
        rules,
        flows: FlowReader::new(enforcement.clone()),
        enforcement,
        names: Names::default(),
        awaits_docker: Arc::default(),
        endpoints: Arc::new(endpoints),
        targets: Arc::new(targets),
        tests,
        surveys,
    };
    underlay::check_mtu(&parts);
    if let Some(error) = &settings.refused {
        let error = error.split_whitespace().collect::<Vec<_>>().join(" ");
        let message = format!(
            "{error}. The router goes on with the settings of its last start: correct them, and \
             restart it"
        );
        parts.conditions.raise(Trouble::SettingsInvalid, message);
    }
    Ok(Started {
        parts,
        opening,
        passwords,
        keys,
        cluster,
        docker,
        group_messages: received.group_messages,
        test_events,
        survey_events,
        underlay,
        kernel_paths,
    })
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
