//! The start, step by step. Each part starts after those that it needs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use mesh::Target;
use mesh::noise::{Fingerprint, Psk};
use node::AddressConfig;
use node::links::LinkTable;
use tokio::sync::mpsc;
use tokio::time::sleep;
use wire::kernel_probe::KernelProbe;
use wire::{PeerId, Trouble};

use super::signals::Relayed;
use crate::conditions::{Conditions, unix_now};
use crate::dns::KnownServices;
use crate::docker::state::DockerState;
use crate::driver::forwarder::{Forwarder, LinkNotes, Running};
use crate::driver::ipam_store;
use crate::driver::mesh_config::{link_config, mesh_config};
use crate::driver::questions::{
    SurveyEvent, SurveyQueue, TestEvent, TestQueue, TraceEvent, TraceQueue,
};
use crate::driver::targets::{self, Remembered, Targets};
use crate::driver::{self, ControlKeys, NodeHandle, Opening, Outlets, UnderlaySockets};
use crate::driver::{members, names, underlay};
use crate::egress::Egress;
use crate::endpoints::addresses;
use crate::endpoints::range;
use crate::endpoints::{self, Attachments, Endpoints, Gateway, find_pods};
use crate::handover::{HeldSockets, Owner, Supervisor, Vault};
use crate::host::preflight::listen_address;
use crate::host::{Host, Underlay};
use crate::inventory::{Inventory, Publication};
use crate::kernel_path::vxlan::{self, KernelSwitch};
use crate::kube::Cluster;
use crate::kubernetes;
use crate::kubernetes::missed_removal;
use crate::password::follow::StartPasswords;
use crate::password::sessions;
use crate::policies::enforcement::Enforcement;
use crate::policies::published;
use crate::reconcile::liveness::Loops;
use crate::rules::PeerRoutes;
use crate::rules::keeper;
use crate::rules::packet_rules::PacketRules;
use crate::rules::table_watch::TableEvents;
use crate::settings::Settings;
use crate::shared::Shared;
use crate::shared::clock::unix_ms;
use crate::shortcuts::Shortcut;
use crate::state::identity::Identity;
use crate::state::{StateDir, StateFile};
use crate::status::Facts;
use crate::supervisor::Predecessor;

/// Time limit for the kernel to remove the TAP of a killed router.
const TAP_GONE: Duration = Duration::from_secs(1);

/// The handles that exist before any part starts.
pub(super) struct Base {
    pub(super) settings: Arc<Settings>,
    pub(super) state: StateDir,
    pub(super) host: Shared<Host>,
    pub(super) forwarder: Forwarder,
    pub(super) conditions: Conditions,
    pub(super) loops: Loops,
    pub(super) inventory: Inventory,
    pub(super) shortcut: Shortcut,
    pub(super) tables: TableEvents,
}

/// The handles of what runs. Each task gets only those that it needs.
pub(super) struct Router {
    pub(super) base: Base,
    pub(super) facts: Facts,
    pub(super) node: NodeHandle,
    pub(super) rules: PacketRules,
    pub(super) enforcement: Enforcement,
    pub(super) endpoints: Arc<Endpoints>,
    pub(super) targets: Arc<Targets>,
    /// The addresses of the nodes and VTEPs in the settings.
    pub(super) peer_addresses: Vec<IpAddr>,
    /// What the next router gets, and from whom.
    pub(super) notes: Option<LinkNotes>,
    pub(super) vault: Option<Vault>,
    pub(super) supervisor: Option<Supervisor>,
    pub(super) sockets: HeldSockets,
}

/// What a router has from the last one, and needs for the next.
pub(super) struct Succession {
    pub(super) terms: Vec<String>,
    pub(super) forwarder: Forwarder,
    pub(super) supervisor: Option<Supervisor>,
    pub(super) sockets: HeldSockets,
    pub(super) signals: Option<Relayed>,
    /// Set if this router is on trial.
    pub(super) predecessor: Option<Predecessor>,
    /// The last router's data path, which runs in `forwarder`.
    pub(super) resumed: Option<Running>,
}

impl Succession {
    /// This router as the owner of a data path. A resumed one must have the same owner.
    fn owner(&self, identity: &Identity, has_password: bool) -> Result<Owner, OtherOwner> {
        let owner = Owner {
            terms: self.terms.clone(),
            id: identity.id,
            public: identity.public,
            has_password,
        };
        match &self.resumed {
            Some(last) if last.owner != owner => Err(OtherOwner),
            _ => Ok(owner),
        }
    }
}

/// The last router's data path cannot go on.
#[derive(Debug, thiserror::Error)]
#[error("the last router had another identity or range, or differed in having a password")]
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
    pub(super) services: KnownServices,
    pub(super) questions: Questions,
    pub(super) paths: Paths,
}

/// The queues of `weft test`, surveys and traces.
pub(super) struct Questions {
    pub(super) tests: (TestQueue, mpsc::Receiver<TestEvent>),
    pub(super) surveys: (SurveyQueue, mpsc::Receiver<SurveyEvent>),
    pub(super) traces: (TraceQueue, mpsc::Receiver<TraceEvent>),
}

/// The inputs of the tasks that keep frames moving.
pub(super) struct Paths {
    pub(super) underlay: Underlay,
    /// Where the links of the last run have reached the peers.
    pub(super) linked: BTreeMap<PeerId, IpAddr>,
    pub(super) group_messages: mpsc::Receiver<Vec<u8>>,
    pub(super) switch: KernelSwitch,
    pub(super) kernel_probes: mpsc::Receiver<(IpAddr, KernelProbe)>,
    /// What the packet rules of the last run knew of kernel paths.
    pub(super) left: PeerRoutes,
}

/// The machine, once it has the bridge.
struct Machine {
    is_new: bool,
    peer_addresses: Vec<IpAddr>,
    linked: BTreeMap<PeerId, IpAddr>,
    addresses: AddressConfig,
    underlay: Underlay,
    /// The pods' MTU.
    mtu: u16,
}

/// Starts all parts. The caller removes the bridge if this fails.
pub(super) async fn start(
    settings: &Arc<Settings>,
    state: &StateDir,
    identity: &Identity,
    passwords: StartPasswords,
    host: &Shared<Host>,
    succession: Succession,
) -> anyhow::Result<(Router, Started)> {
    let started_unix = unix_now();
    // Also with `--docker off`: the network stays in Docker until somebody removes it.
    let docker: DockerState = StateFile::Docker.load(state.path());
    host.lock().share_bridge(docker.addresses.is_some());
    let services = StateFile::Services.load(state.path());
    let mut attachments = Attachments::load(state);
    attachments.complete(find_pods(&settings.bridge)?);
    Enforcement::resume(settings, attachments.pods()).await;
    let base = Base::new(settings, state, host, &succession.forwarder, &attachments);

    let (cluster, passwords, admitted) = base.find_cluster(passwords, identity.id).await?;
    let keys = passwords.keys(state)?;
    let control_keys = sessions::control_keys(settings, identity, keys.clone());
    let has_password = control_keys.is_some();
    let owner = succession.owner(identity, has_password)?;
    let (resumed, supervisor) = (succession.resumed, succession.supervisor);
    let machine = base.raise_bridge(cluster.as_ref(), &owner, resumed.as_ref());
    let machine = machine.await?;
    let running = match resumed {
        Some(running) => running,
        None => base.forwarder.start(settings, owner, supervisor.as_ref())?,
    };
    let (switch, left) = base.join_ports(&running.owner)?;
    let facts = Facts {
        id: identity.id,
        fingerprint: Fingerprint::of(&identity.public),
        bridge_mac: host.lock().bridge_mac()?,
        mtu: machine.mtu,
        has_password,
        control: SocketAddr::new(listen_address(settings), settings.control_port),
        started_unix,
    };

    let remembered = Remembered::load(state);
    let mut config = base.node_config(identity, &machine, &remembered, control_keys.as_ref())?;
    if admitted.is_some() {
        config.mesh.members.allow(admitted);
        state.store(StateFile::Members, config.mesh.members.encode());
    }
    let has_left = config.targets.has_left();
    let notes = LinkNotes::new(&base.forwarder, &running);
    let sockets = UnderlaySockets {
        prober: running.prober,
        probes: running.received.probes,
        seal_events: running.received.seal_events,
        seals: running.keys,
    };
    // It adds the saved pods of other nodes, which the driver needs.
    let enforcement = base.enforcement().with_sockets(succession.sockets.clone());
    let (node, opening, questions) = base.start_node(config, &facts, control_keys, sockets)?;
    let (port, conditions) = (settings.control_port, base.conditions.clone());
    let targets = Targets::new(remembered, port, node.clone(), conditions, has_left);
    let rules = base.rules(&facts, &attachments);
    let endpoints = base.endpoints(&facts, &node, &rules, &enforcement, attachments);
    base.report_refused_settings();

    let router = Router {
        base,
        facts,
        node,
        rules,
        enforcement,
        endpoints: Arc::new(endpoints),
        targets: Arc::new(targets),
        peer_addresses: machine.peer_addresses,
        notes,
        vault: running.kit.map(|kit| kit.vault),
        supervisor,
        sockets: succession.sockets,
    };
    let started = Started {
        is_new: machine.is_new,
        opening,
        passwords,
        keys,
        cluster,
        docker,
        services,
        questions,
        paths: Paths {
            underlay: machine.underlay,
            linked: machine.linked,
            group_messages: running.received.group_messages,
            switch,
            kernel_probes: running.received.kernel_probes,
            left,
        },
    };
    Ok((router, started))
}

impl Base {
    fn new(
        settings: &Arc<Settings>,
        state: &StateDir,
        host: &Shared<Host>,
        forwarder: &Forwarder,
        attachments: &Attachments,
    ) -> Self {
        Self {
            settings: Arc::clone(settings),
            state: state.clone(),
            host: host.clone(),
            forwarder: forwarder.clone(),
            conditions: Conditions::default(),
            loops: Loops::default(),
            inventory: Inventory::new(settings, attachments.pods()),
            shortcut: Shortcut::default(),
            tables: TableEvents::default(),
        }
    }

    /// With `--kubernetes`, finds the cluster, its password, and its members after a missed removal.
    async fn find_cluster(
        &self,
        passwords: StartPasswords,
        id: PeerId,
    ) -> anyhow::Result<(Option<Cluster>, StartPasswords, Option<BTreeSet<PeerId>>)> {
        if !self.settings.kubernetes {
            return Ok((None, passwords, None));
        }
        let cluster = Cluster::infer(&self.settings.network).await?;
        let has_pods = self.host.lock().has_pods()?;
        let (passwords, admitted) = tokio::join!(
            passwords.or_from_cluster(&self.settings, &cluster, has_pods),
            missed_removal(&cluster, &self.settings, id)
        );
        Ok((Some(cluster), passwords?, admitted))
    }

    /// Checks the range, detects the underlay, and creates or adopts the bridge.
    async fn raise_bridge(
        &self,
        cluster: Option<&Cluster>,
        owner: &Owner,
        resumed: Option<&Running>,
    ) -> anyhow::Result<Machine> {
        let Self { settings, host, .. } = self;
        let (peers, vteps) = tokio::join!(
            names::look_up(&settings.peers),
            names::look_up(&settings.vteps)
        );
        let peers: Vec<_> = peers.iter().chain(&vteps).map(SocketAddr::ip).collect();
        let is_new = !ipam_store::exists(&settings.state_dir) && !host.lock().has_pods()?;
        let linked = underlay::peers::linked(&self.state);
        let (checked, learned) = tokio::join!(
            range::check_start(settings, host, is_new, &peers, cluster),
            self.learned_peers(&linked, cluster)
        );
        checked?;
        range::displaced::record(settings, is_new, &self.state, &self.conditions);
        host.lock().learn_peers(learned?);
        host.lock()
            .recall_underlay(StateFile::Underlay.load(self.state.path()));
        let pool = addresses::config(settings, host)?;
        if resumed.is_none() {
            wait_for_tap(settings, host).await?;
        }
        let (underlay, mtu) = underlay::detect(settings, host, &peers, owner.has_password)?;
        host.lock().raise_bridge(mtu, pool.gateways)?;
        if !settings.ranges.has_ipv6() {
            host.lock().end_ipv6_forwarding()?;
        }
        Ok(Machine {
            is_new,
            peer_addresses: peers,
            linked,
            addresses: pool.config,
            underlay,
            mtu,
        })
    }

    /// The peers' addresses from the best source: the last links, Kubernetes, or the mesh.
    async fn learned_peers(
        &self,
        linked: &BTreeMap<PeerId, IpAddr>,
        cluster: Option<&Cluster>,
    ) -> anyhow::Result<Vec<IpAddr>> {
        if !linked.is_empty() {
            return Ok(linked.values().copied().collect());
        }
        // Running pods keep their MTU, and must not wait for the API server.
        let has_pods = self.host.lock().has_pods()?;
        if let Some(cluster) = cluster.filter(|_| !has_pods)
            && let Some(nodes) = kubernetes::first_peers(&self.settings, cluster).await
        {
            return Ok(nodes);
        }
        let remembered: Vec<SocketAddr> = StateFile::Peers.load(self.state.path());
        Ok(remembered.iter().map(SocketAddr::ip).collect())
    }

    /// Adopts the VXLAN devices of the last run, then adds the TAP to the bridge.
    fn join_ports(&self, owner: &Owner) -> anyhow::Result<(KernelSwitch, PeerRoutes)> {
        let Self { settings, host, .. } = self;
        // Without nftables there are no kernel paths.
        let left = keeper::left(&settings.bridge).unwrap_or_default();
        let (me, port_mtu) = ((owner.id, owner.has_password), host.lock().port_mtu());
        let adopt = |datapath: &_| vxlan::adopt(settings, me, port_mtu, &left.switched, datapath);
        let switch = self.forwarder.with(adopt);
        let switch = switch.context("the data path has stopped")??;
        host.lock().join_tap()?;
        Ok((switch, left))
    }

    /// The place of the [`members::mark`], if this router has the host's settings.
    fn mark(&self) -> Option<PathBuf> {
        let (settings, network) = (&self.settings, &self.settings.network);
        let is_of_host = settings.has_host_files && !settings.kubernetes && network.file().exists();
        is_of_host.then(|| members::mark(network))
    }

    fn node_config(
        &self,
        identity: &Identity,
        machine: &Machine,
        remembered: &Remembered,
        keys: Option<&ControlKeys>,
    ) -> anyhow::Result<node::Config> {
        let (settings, has_password) = (&self.settings, keys.is_some());
        let targets = targets::file::load(&settings.state_dir);
        let targets = node::Targets::new(peer_targets(settings)?, targets);
        let mut mesh = mesh_config(settings, identity, machine.mtu)?;
        mesh.known = remembered.nodes();
        mesh.target_peers = remembered.target_peers();
        mesh.members = members::load(&settings.state_dir);
        mesh.is_open = !has_password || settings.password_transition;
        if has_password && !settings.kubernetes {
            if let Some(mark) = self.mark().filter(|_| mesh.members.list().is_some()) {
                members::try_to_mark(&mark);
            }
            mesh.needs_list = settings.has_host_files && members::mark(&settings.network).exists();
            mesh.policies = published::stored(&settings.state_dir);
            // `weft init` sets no peer, and `weft join` one.
            match &settings.peers[..] {
                [] if mesh.members.admin().is_none() => {
                    mesh.members.set_admin(identity.id);
                    self.state.store(StateFile::Members, mesh.members.encode());
                }
                [peer] => mesh.first_target = Some(peer.to_string().parse()?),
                _ => {}
            }
        }
        let publication = Publication::new(identity.id, mesh.may_publish(), mesh.policies.clone());
        self.inventory.set_publication(publication);
        if settings.discovery {
            mesh.remembered = remembered.addresses().to_vec();
        }
        if settings.has_kernel_path(has_password) {
            mesh.kernel_port = settings.kernel_vxlan_port();
        }
        let own = self.host.lock().own_addresses()?;
        let sessions = keys.map(|keys| sessions::config(settings, identity, keys, &self.state));
        let mut peer_links = link_config(settings, &mesh.me, &machine.underlay, has_password)?;
        peer_links.last_addresses.clone_from(&machine.linked);
        Ok(node::Config {
            unix_ms: unix_ms(),
            mesh,
            addresses: Some(machine.addresses.clone()),
            sessions: sessions.transpose()?,
            targets,
            peer_links: Some(peer_links),
            links: link_table(settings, machine.underlay.mtu, &own),
            bridge: Some(self.host.lock().bridge_mac()?),
            announces: true,
        })
    }

    fn enforcement(&self) -> Enforcement {
        let (inventory, conditions) = (self.inventory.clone(), self.conditions.clone());
        Enforcement::new(&self.settings, inventory, conditions, self.shortcut.clone())
    }

    fn start_node(
        &self,
        config: node::Config,
        facts: &Facts,
        keys: Option<ControlKeys>,
        sockets: UnderlaySockets,
    ) -> anyhow::Result<(NodeHandle, Opening, Questions)> {
        let (tests, surveys, traces) = (TestQueue::new(), SurveyQueue::new(), TraceQueue::new());
        let outlets = Outlets {
            ranges: Some(self.settings.ranges),
            mark: self.mark(),
            forwarder: self.forwarder.clone(),
            conditions: self.conditions.clone(),
            tests: tests.0.clone(),
            surveys: surveys.0.clone(),
            traces: traces.0.clone(),
            inventory: Some(self.inventory.clone()),
            loops: self.loops.clone(),
        };
        let (control, state) = (facts.control, self.state.clone());
        let (node, opening) = driver::start(config, control, state, keys, Some(sockets), outlets)?;
        Ok((
            node,
            opening,
            Questions {
                tests,
                surveys,
                traces,
            },
        ))
    }

    fn rules(&self, facts: &Facts, attachments: &Attachments) -> PacketRules {
        let pods = attachments.iter().filter(|(_, entry)| !entry.is_held());
        let pods = pods.filter_map(|(of, entry)| Some((of.clone(), entry.interface(of)?)));
        let seals = facts.has_password && self.settings.encryption != Some(false);
        PacketRules::new(
            &self.settings,
            (facts.bridge_mac, seals),
            pods.collect(),
            self.conditions.clone(),
            self.shortcut.clone(),
        )
    }

    fn endpoints(
        &self,
        facts: &Facts,
        node: &NodeHandle,
        rules: &PacketRules,
        enforcement: &Enforcement,
        attachments: Attachments,
    ) -> Endpoints {
        let gateway = Gateway::new(
            &self.settings,
            facts.bridge_mac,
            self.host.clone(),
            node.clone(),
            self.forwarder.clone(),
        );
        let handles = endpoints::Handles {
            settings: Arc::clone(&self.settings),
            node: node.clone(),
            rules: rules.clone(),
            inventory: self.inventory.clone(),
            enforcement: enforcement.clone(),
            egress: Egress::new(
                &self.settings,
                &self.state,
                &self.inventory,
                enforcement,
                rules,
            ),
            shortcut: self.shortcut.clone(),
        };
        Endpoints::new(handles, facts.mtu, gateway, attachments)
    }

    fn report_refused_settings(&self) {
        if let Some(error) = &self.settings.refused {
            let error = error.split_whitespace().collect::<Vec<_>>().join(" ");
            let stop = if error.ends_with('?') { "" } else { "." };
            let message = format!(
                "{error}{stop} The router continues with the settings of its last start: correct them, \
                 and restart it"
            );
            self.conditions.raise(Trouble::SettingsInvalid, message);
        }
    }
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
