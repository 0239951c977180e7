//! Collects the reports of all parts for `weft status` and the metrics.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use control::{
    ApiError, AttachmentRef, Condition, DOCKER_HOLDER, IpamStatus, MigrationStage, MigrationStatus,
    NodeStatus, OverlayStatus, SessionStatus, Status, TrackedConnections, is_of_router,
};
use hostnet::Conntrack;
use ipnet::IpNet;
use mesh::noise::Fingerprint;
use tokio::sync::watch;
use wire::{Mac, PeerId, Trouble};

use crate::conditions::Conditions;
use crate::dns::resolver::Names;
use crate::driver::forwarder::Forwarder;
use crate::driver::{NodeHandle, NodeView, refusal, reports};
use crate::endpoints::Endpoints;
use crate::flows::reader::FlowReader;
use crate::host::Underlay;
use crate::inventory::Inventory;
use crate::kernel_path;
use crate::policies::enforcement::Enforcement;
use crate::policies::rules::{ANSWERS_SKIPPED, UNRECORDED};
use crate::reconcile::changes::Changes;
use crate::reconcile::liveness::Loops;
use crate::rules::UNTRACKED;
use crate::rules::packet_rules::PacketRules;
use crate::rules::unconfirmed::NOT_FOLLOWED;
use crate::settings::Settings;
use crate::shared::Shared;
use crate::shortcuts::Shortcut;
use crate::status;

/// Reads the state of all features, and changes none.
#[derive(Debug)]
pub struct Reporter {
    pub(crate) settings: Arc<Settings>,
    pub(crate) facts: Facts,
    pub(crate) conditions: Conditions,
    pub(crate) loops: Loops,
    pub(crate) changes: Changes,
    pub(crate) node: NodeHandle,
    pub(crate) forwarder: Forwarder,
    pub(crate) underlay: watch::Receiver<Underlay>,
    pub(crate) kernel_paths: watch::Receiver<Arc<kernel_path::Report>>,
    pub(crate) rules: PacketRules,
    pub(crate) shortcut: Shortcut,
    pub(crate) enforcement: Enforcement,
    pub(crate) names: Names,
    pub(crate) endpoints: Arc<Endpoints>,
    /// Whether Docker runs and has yet to get its first network from this router.
    pub(crate) awaits_docker: Arc<AtomicBool>,
    /// Whether a readiness probe has arrived.
    pub(crate) was_probed: AtomicBool,
    /// Whether the router that this one has replaced may still return.
    pub(crate) is_on_trial: AtomicBool,
    /// HTTP connections closed to make room for new ones.
    pub(crate) http_dropped: Arc<AtomicU64>,
    /// Messages and requests of surveys that were invalid, or too many at once.
    pub(crate) surveys_refused: AtomicU64,
    pub(crate) inventory: Inventory,
    pub(crate) flows: FlowReader,
    pub(crate) traces: crate::trace::KeptTraces,
    /// `None` without `--migrate-from`.
    pub(crate) migration: Shared<Option<MigrationStatus>>,
}

/// What does not change while the router runs.
#[derive(Debug, Clone)]
pub(crate) struct Facts {
    pub(crate) id: PeerId,
    /// Of the node's public key, for operators to compare.
    pub(crate) fingerprint: Fingerprint,
    pub(crate) bridge_mac: Mac,
    /// The pods' MTU.
    pub(crate) mtu: u16,
    pub(crate) has_password: bool,
    /// The address of the mesh port.
    pub(crate) control: SocketAddr,
    /// Time of the start, in seconds since 1970.
    pub(crate) started_unix: u64,
}

impl Reporter {
    /// The node's status.
    ///
    /// # Errors
    /// A part does not answer, or has stopped.
    pub async fn status(&self) -> Result<Status, ApiError> {
        let mut ipam = reports::allocations(&self.node).await?;
        // The most important reason comes first.
        if let Some((kind, reason)) = refusal::reason(&self.conditions).filter(|_| !ipam.ready) {
            (ipam.condition, ipam.reason) = (Some(kind.name().to_owned()), Some(reason));
        }
        ipam.ipv6_network = self.settings.ranges.of_new_pods().embedded();
        show_docker(&mut ipam, self.endpoints.of_docker());
        for held in &mut ipam.allocations {
            let attachment = AttachmentRef::new(&held.container_id, &held.ifname);
            held.mac = self.endpoints.mac(&attachment);
        }
        let dropped = self.rules.dropped().await;
        let mesh = reports::mesh(&self.node).await?;
        let forwarding = self.forwarder.with(|datapath| {
            (
                (datapath.links(), datapath.gone_links()),
                datapath.macs(),
                datapath.counters(),
                datapath.capabilities(),
                datapath.queues(),
            )
        });
        let Some(((links, gone_links), macs, mut counters, offloads, queues)) = forwarding else {
            return Err(ApiError::not_ready("the router is shutting down", ""));
        };
        self.add_counters(&mut counters, &mesh, dropped);
        let tracked = Conntrack::read();
        if let Some(table) = tracked {
            counters.insert(format!("drop_{UNTRACKED}"), table.dropped);
            counters.insert("conntrack_evicted".to_owned(), table.evicted);
        }
        let conditions = self.conditions.all();
        let of_pool =
            |found: &&Condition| Trouble::named(&found.name).is_some_and(Trouble::is_of_pool);
        ipam.conditions = conditions.iter().filter(of_pool).cloned().collect();
        Ok(status::assemble(status::Reports {
            node: self.node(&mesh, &ipam),
            overlay: self.overlay(offloads, queues),
            peers: &mesh.peers,
            targets: &mesh.targets,
            named: &mesh.named,
            link_views: &mesh.links,
            link_table: &mesh.link_table,
            links: &links,
            gone_links: &gone_links,
            kernel_paths: &self.kernel_paths.borrow().clone(),
            ranges: self.settings.ranges,
            sessions: session_status(&mesh),
            macs: &macs,
            not_ready: self.not_ready(&ipam, &mesh),
            ipam,
            tracked: tracked.map(|table| TrackedConnections {
                used: table.used,
                limit: table.limit,
            }),
            pods: self.endpoints.pods(),
            counters,
            denials: self.enforcement.denials(),
            connections: self.flows.counts(),
            inventory: &self.inventory.snapshot(),
            migration: self.migration.lock().clone(),
            conditions,
            now: mesh.now,
        }))
    }

    pub(crate) fn migration_stage(&self) -> Option<MigrationStage> {
        Some(self.migration.lock().as_ref()?.stage)
    }

    fn node(&self, mesh: &NodeView, ipam: &IpamStatus) -> NodeStatus {
        let (settings, facts) = (&self.settings, &self.facts);
        let underlay = self.underlay.borrow().addresses.clone();
        let given = ipam.allocations.iter();
        let given = given.filter(|held| !is_of_router(&held.container_id));
        NodeStatus {
            name: settings.name.clone(),
            id: facts.id,
            fingerprint: facts.fingerprint.to_string(),
            started_unix: facts.started_unix,
            underlay: underlay
                .into_iter()
                .map(|address| SocketAddr::new(address, settings.vxlan_port))
                .collect(),
            control: Some(facts.control),
            left: mesh.left,
            discovery: settings.discovery,
            roaming: settings.roaming,
            started_pod: std::env::var("POD_NAME")
                .ok()
                .filter(|_| !self.is_on_trial.load(Relaxed)),
            connections: mesh.peers.iter().filter(|peer| peer.connected).count() as u64,
            conn_limit: settings.conn_limit as u64,
            pods: (given.count() + self.endpoints.foreign()) as u64,
            policies: self.enforcement.policies(),
            policy_files: self.enforcement.files(),
            late_ms: mesh.late.and_then(|late| late.as_millis().try_into().ok()),
            socket: settings.socket.display().to_string(),
            state_dir: settings.state_dir.display().to_string(),
        }
    }

    fn overlay(&self, offloads: Vec<String>, queues: usize) -> OverlayStatus {
        let (settings, facts) = (&self.settings, &self.facts);
        let password_required = facts.has_password && !settings.password_transition;
        OverlayStatus {
            bridge: settings.bridge.clone(),
            bridge_mac: facts.bridge_mac,
            bridge_addresses: self.endpoints.gateways(),
            tap: settings.tap.clone(),
            queues,
            mtu: facts.mtu,
            underlay_mtu: self.underlay.borrow().narrowest,
            vni: settings.vni.get(),
            vxlan_port: settings.vxlan_port,
            sleeve_port: settings.sleeve_port,
            offloads,
            password_required,
            encrypted: password_required && settings.encryption != Some(false),
            encrypts_public: password_required && settings.encrypts_public,
            trusted_subnets: settings.trusted_subnets.clone(),
            shortcut: settings.shortcut.map(|_| self.shortcut.status()),
        }
    }

    /// Adds the counters of all parts to those of the data path.
    fn add_counters(
        &self,
        counters: &mut BTreeMap<String, u64>,
        node: &NodeView,
        mut dropped_by_rules: BTreeMap<String, u64>,
    ) {
        let sessions = node.session_counters.iter();
        let named = sessions.flat_map(|counters| counters.each());
        let named = named.chain(node.counters.named()).chain([
            ("mesh_cut_off", node.connections.cut_off),
            ("mesh_unproven_dropped", node.connections.unproven_dropped),
            ("mesh_cargo_dropped", node.connections.cargo_dropped),
            ("mesh_gossip_dropped", node.gossip_dropped),
            ("announcements_evicted", node.announcements_evicted),
            ("netlink_overflows", self.changes.network_overflows()),
            ("surveys_refused", self.surveys_refused.load(Relaxed)),
            ("failures_omitted", self.flows.omitted()),
            ("http_connections_dropped", self.http_dropped.load(Relaxed)),
        ]);
        let named = named.chain(self.names.counters());
        let named = named.chain(self.enforcement.lookup_counters());
        let named = named.chain(self.kernel_paths.borrow().counters.named());
        let of_shortcut = self.settings.shortcut.map(|_| self.shortcut.counters());
        let named = named.chain(of_shortcut.into_iter().flatten());
        counters.extend(named.map(|(name, value)| (name.to_owned(), value)));
        for name in [UNRECORDED, ANSWERS_SKIPPED, NOT_FOLLOWED] {
            counters.extend(dropped_by_rules.remove_entry(name));
        }
        let dropped = dropped_by_rules.into_iter();
        counters.extend(dropped.map(|(name, packets)| (format!("drop_{name}"), packets)));
    }
}

/// Replaces the addresses that are reserved for Docker by their network, and counts those that its
/// containers have.
fn show_docker(ipam: &mut IpamStatus, containers: usize) {
    let held = ipam
        .allocations
        .extract_if(.., |held| held.container_id == DOCKER_HOLDER);
    let held: Vec<IpNet> = held.map(|held| held.address.addr().into()).collect();
    ipam.used = (ipam.used + containers as u64).saturating_sub(held.len() as u64);
    // The last address of the range is never reserved.
    let last = held.first().map(|_| ipam.range.broadcast().into());
    let networks = IpNet::aggregate(&held.into_iter().chain(last).collect());
    ipam.docker = networks.into_iter().min_by_key(IpNet::prefix_len);
}

fn session_status(node: &NodeView) -> Vec<SessionStatus> {
    let sessions = node.sessions.iter();
    sessions
        .map(|(peer, session)| SessionStatus {
            peer: *peer,
            cipher: session.cipher.label().to_owned(),
            age_secs: session.age.as_secs(),
        })
        .collect()
}
