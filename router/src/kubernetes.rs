//! Connects the Kubernetes watcher to the router: implements [`RouterActions`].

mod admission;
pub mod cluster;
mod events;
mod node_list;
mod proxy_check;
mod range;
pub(crate) mod range_choice;
mod reconciler;
mod registration;
mod removals;
mod takeover;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::MigrationStage;
use hostnet::errors::ResultExt as _;
use hostnet::netlink::Netlink;
use ipam::{PeerSpace, RangeId};
use ipnet::IpNet;
use mesh::Target;
use tokio::sync::Mutex;
use tokio::time::{sleep, sleep_until, timeout};
use wire::{PeerName, Trouble};

use crate::conditions::{Conditions, unix_now};
use crate::driver::names::STARTUP_TIMEOUT;
use crate::driver::targets::Targets;
use crate::driver::{NodeHandle, refusal};
use crate::inventory::{Inventory, Nodes};
use crate::kube::{ApiFailure, Cluster, Hints, Notice, api};
use crate::kubernetes::cluster::{GRACE, Selection, wrong_network};
use crate::kubernetes::events::Events;
use crate::policies::Policies;
use crate::policies::enforcement::Enforcement;
use crate::policies::watch::{NodeLabels, follow_policies};
use crate::reconcile::{Ended, Tasks};
use crate::settings::{self, NodeAddressChoice, Settings};
use crate::shared::Shared;
use crate::state::{StateDir, StateFile};
use crate::status::Reporter;
use proxy_check::ProxyCheck;
pub use range::RangeView;
pub use reconciler::{Members, ReconcilerOptions, Refused, Report, RouterActions, keep};
use removals::RemovalWatch;
pub(crate) use removals::missed_removal;

/// How long the API server may be unavailable before the condition is raised. A rolling update
/// takes that long.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// Duration of a watch, in seconds.
const WATCH_SECS: u32 = 60;
/// First and longest pause between attempts to watch.
const PAUSES: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(5)];
/// Interval between checks for new events.
const EVENTS: Duration = Duration::from_secs(15);
/// Interval of the reconciler's checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// Interval between reads of the cluster's record while nothing changes.
const RECORD_INTERVAL: Duration = Duration::from_secs(600);

/// What the watcher needs.
pub(crate) struct Handles {
    pub(crate) settings: Arc<Settings>,
    pub(crate) state: StateDir,
    pub(crate) conditions: Conditions,
    pub(crate) node: NodeHandle,
    pub(crate) targets: Arc<Targets>,
    pub(crate) enforcement: Enforcement,
    pub(crate) inventory: Inventory,
    pub(crate) reporter: Arc<Reporter>,
}

/// Starts the watcher and the check of kube-proxy.
pub(crate) fn follow(tasks: &mut Tasks, handles: Handles, cluster: Cluster) {
    if handles.settings.is_pod_network() {
        tasks.keep(ProxyCheck {
            settings: Arc::clone(&handles.settings),
            cluster: cluster.clone(),
            fits: false,
        });
    }
    tasks.spawn(watch(handles, cluster));
}

async fn watch(handles: Handles, cluster: Cluster) -> Ended {
    let settings = &handles.settings;
    let options = ReconcilerOptions {
        me: settings.name.clone(),
        range: settings.ranges.ring(),
        ranges: (!settings.lacks_ipv6).then(|| settings.ranges.to_string()),
        starts_range: settings.cluster_starts,
        sets_condition: settings.is_pod_network(),
        within: settings.node_address.as_ref().and_then(selection),
        discovery: settings.discovery,
        watch_secs: WATCH_SECS,
        pauses: PAUSES,
        turn: INTERVAL,
        look: RECORD_INTERVAL,
        grace: GRACE,
    };
    let fabric = NodeActions {
        handles: &handles,
        within: options.within.clone(),
        trouble: Shared::default(),
        node_labels: NodeLabels::default(),
        removals: RemovalWatch::default(),
        changes: Mutex::new(handles.node.clone()),
    };
    let (node, conditions) = (handles.settings.name.as_str(), &handles.conditions);
    if settings.is_range_open && !fabric.confirm_range(&cluster).await {
        return Ended::Range;
    }
    let hints = Hints::default();
    let of_pod_network = async {
        if settings.is_pod_network() {
            let watches = follow_policies(
                cluster.clone(),
                node,
                &handles.enforcement,
                &handles.inventory,
                conditions,
                &hints,
                &fabric.node_labels,
            );
            let id = handles.reporter.facts.id;
            let removals = fabric.removals.follow(&cluster, &handles.node, node, id);
            let hints = hints.publish(&cluster, node);
            tokio::join!(Box::pin(watches), hints, Box::pin(removals));
        }
    };
    // Unoptimised code copies each future several times, which would overflow the stack.
    let of_pod_network = Box::pin(of_pod_network);
    let nodes = Box::pin(keep(
        cluster.clone(),
        options,
        &handles.reporter.loops,
        &fabric,
    ));
    let events = Box::pin(publish_events(node, &handles.reporter, &cluster));
    let all = async { tokio::join!(nodes, of_pod_network, events) };
    tokio::select! {
        _ = all => "the Kubernetes watcher".into(),
        () = await_interface(settings, conditions), if fabric.within.is_none() => Ended::Interface,
        true = range_choice::is_overruled(settings, &cluster), if settings.is_range_open => Ended::Range,
    }
}

/// The addresses that the watcher will dial, and that of this node. `None` without an answer.
pub(crate) async fn first_peers(settings: &Settings, api: &Cluster) -> Option<Vec<IpAddr>> {
    let read = async {
        let mut nodes = api.first_nodes().await?;
        if !nodes.contains_key(settings.name.as_str()) {
            nodes.extend(
                api.node(settings.name.as_str())
                    .await?
                    .as_ref()
                    .and_then(api::facts),
            );
        }
        Ok::<_, ApiFailure>(nodes)
    };
    let nodes = timeout(STARTUP_TIMEOUT, read).await.ok()?.ok()?;
    let (me, within) = (
        settings.name.as_str(),
        settings.node_address.as_ref().and_then(selection),
    );
    let own = nodes
        .get(me)
        .and_then(|node| cluster::address_of(node, within.as_ref(), None));
    Some(
        cluster::peers(me, &nodes, within.as_ref())
            .into_values()
            .chain(own)
            .collect(),
    )
}

/// Publishes this node's lasting faults as Kubernetes Events.
async fn publish_events(node: &str, reporter: &Reporter, cluster: &Cluster) {
    let started = Instant::now();
    let publisher = cluster.events(node);
    let mut events = Events::default();
    let mut has_warned = false;
    loop {
        // The status has all peers.
        let intervals = (reporter.node.pace().await * 200).as_secs() / EVENTS.as_secs();
        let intervals = u32::try_from(intervals.clamp(1, 8)).unwrap_or(1);
        sleep_until(reporter.loops.next(EVENTS * intervals)).await;
        let Ok(status) = reporter.status().await else {
            continue;
        };
        let is_peer = |subject: &str| status.peers.iter().any(|peer| peer.name == subject);
        let faults = status.faults(unix_now());
        for mut notice in events.due(node, faults, is_peer, started.elapsed()) {
            if reporter.settings.is_second_network() {
                let network = &reporter.settings.network;
                notice
                    .note
                    .insert_str(0, &format!("additional network {network}: "));
            }
            match publisher.publish(&notice).await {
                Ok(()) => events.published(&notice.reason, started.elapsed()),
                // The error has the remedy.
                Err(error @ ApiFailure::Forbidden { .. }) if !has_warned => {
                    has_warned = true;
                    tracing::warn!(%error, "Kubernetes Event refused");
                }
                Err(error) => tracing::debug!(%error, "no Kubernetes Event"),
            }
        }
    }
}

/// Tells Kubernetes that this node's router cannot start, so that no new pods come. The next router
/// that can attach pods takes it back. A Node with another pod network only gets an Event.
pub fn report_failed_start(node: &str, why: &str) {
    let told = async {
        let cluster = Cluster::infer(&Default::default()).await?;
        let reason = "WeftCannotStart";
        let found = cluster.node(node).await?;
        let is_own = |node: &_| api::network_reason(node).starts_with("Weft");
        if found.is_some_and(|found| api::is_ready(&found) && !is_own(&found)) {
            let (reason, note) = (reason.to_owned(), why.to_owned());
            return cluster.events(node).publish(&Notice { reason, note }).await;
        }
        cluster.set_network_unavailable(node, reason, why).await
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let Ok(runtime) = runtime else { return };
    match runtime.block_on(async { timeout(STARTUP_TIMEOUT, told).await }) {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, "cannot report the failed start to Kubernetes"),
        Err(_) => tracing::warn!("reporting the failed start to Kubernetes timed out"),
    }
}

/// Returns once the interface of `--node-address` has an address, as after DHCP or a VPN's start.
async fn await_interface(settings: &Settings, conditions: &Conditions) {
    let Some(choice @ NodeAddressChoice::Interface(name)) = &settings.node_address else {
        return std::future::pending().await;
    };
    let message = format!(
        "WEFT_NODE_ADDRESS names the interface {name}, which has no address here, so this node \
        dials each Node's first InternalIP: start the interface, or correct the name"
    );
    conditions.raise(Trouble::NodeInterface, message);
    while selection(choice).is_none() {
        sleep(INTERVAL).await;
    }
    tracing::info!(interface = name, "address appeared: starting again");
}

/// Resolves `--node-address` on this machine.
fn selection(choice: &NodeAddressChoice) -> Option<Selection> {
    let name = match choice {
        NodeAddressChoice::Within(net) => return Some(Selection::Network(*net)),
        NodeAddressChoice::Interface(name) => name,
    };
    let found = Netlink::open().and_then(|mut netlink| {
        let link = netlink.link(name)?;
        link.map_or(Ok(Vec::new()), |link| netlink.addresses(link.index))
    });
    let link_local = |net: &IpNet| match net {
        IpNet::V4(v4) => v4.addr().is_link_local(),
        IpNet::V6(v6) => v6.addr().is_unicast_link_local(),
    };
    let mut nets = found.or_warn("cannot read the interface of --node-address")?;
    nets.retain(|net| !link_local(net));
    (!nets.is_empty()).then_some(Selection::Interface(nets))
}

struct NodeActions<'a> {
    handles: &'a Handles,
    node_labels: NodeLabels,
    removals: RemovalWatch,
    /// A handle that remembers which changes were seen.
    changes: Mutex<NodeHandle>,
    within: Option<Selection>,
    /// Since when the API server is unavailable, and the reason once the condition is raised.
    trouble: Shared<Option<(Instant, Option<String>)>>,
}

impl NodeActions<'_> {
    /// Waits for the API server and kube-proxy. Returns whether the provisional range is the cluster's.
    async fn confirm_range(&self, cluster: &Cluster) -> bool {
        let mut chosen = Settings::clone(&self.handles.settings);
        let last = settings::last_ranges(&chosen);
        let attempt = || range_choice::of_cluster(&self.handles.settings, cluster, last);
        let report = |why| self.report(Report::Trouble(why));
        chosen.set_ranges(range_choice::settle(attempt, report).await);
        let own = self.handles.settings.ranges;
        own == chosen.ranges || (chosen.lacks_ipv6 && own.ring() == chosen.ranges.ring())
    }

    /// Until a node is switched, its condition `NetworkUnavailable` belongs to the old network.
    fn serves_new_pods(&self) -> bool {
        let stage = self.handles.reporter.migration_stage();
        !matches!(
            stage,
            Some(MigrationStage::Unknown | MigrationStage::Beside)
        )
    }

    fn target(&self, address: IpAddr) -> Option<Target> {
        let port = self.handles.settings.control_port;
        SocketAddr::new(address, port).to_string().parse().ok()
    }

    async fn take_over(&self, names: Vec<PeerName>, forget: bool) -> Refused {
        match self.handles.node.remove_all(names.clone(), forget).await {
            Ok(refused) => refused
                .into_iter()
                .map(|(name, why)| (name, why.to_string()))
                .collect(),
            Err(why) => names
                .into_iter()
                .map(|name| (name, why.to_string()))
                .collect(),
        }
    }
}

impl RouterActions for NodeActions<'_> {
    async fn connect(&self, address: IpAddr) {
        // What the operator removed stays removed.
        if let Some(target) = self.target(address)
            && !self.handles.targets.has_left().await
        {
            self.handles.node.connect_target(target).await;
        }
    }

    async fn forget(&self, address: IpAddr) {
        if let Some(target) = self.target(address) {
            self.handles.node.forget_target(target).await;
        }
    }

    async fn members(&self) -> Option<Members> {
        let view = self.handles.node.pool_view().await.ok()?.agent;
        let me = &self.handles.settings.name;
        let names = |is_wanted: fn(&PeerSpace) -> bool| {
            let peers = view
                .peers
                .iter()
                .filter(|peer| peer.name != *me && is_wanted(peer));
            peers.map(|peer| peer.name.clone()).collect()
        };
        Some(Members {
            others: names(|peer| !(peer.gone && peer.owned == peer.reserved)),
            removed: names(|peer| peer.gone),
            is_admitted: view.is_admitted,
        })
    }

    async fn confirm_membership(&self) {
        self.handles.node.confirm_membership().await;
    }

    async fn remove(&self, names: Vec<PeerName>) -> Refused {
        self.take_over(names, false).await
    }

    async fn forget_blocks(&self, names: Vec<PeerName>) -> Refused {
        self.take_over(names, true).await
    }

    async fn unreached(&self, names: Vec<String>) -> BTreeSet<String> {
        let read = self.handles.node.read(|node, _| {
            let is_reached = |name: &str| name.parse().is_ok_and(|name| node.mesh().reaches(&name));
            names.into_iter().filter(|name| !is_reached(name)).collect()
        });
        read.await.unwrap_or_default()
    }

    async fn changed(&self) {
        self.changes.lock().await.changed().await;
    }

    async fn pace(&self) -> Duration {
        self.handles.node.pace().await
    }

    fn selects_nodes(&self) -> bool {
        let selects = |policies: &Policies| policies.manifests().selects_nodes();
        self.removals.needs_all_nodes()
            || self.node_labels.are_awaited()
            || self.handles.enforcement.read(selects)
    }

    async fn range(&self) -> RangeView {
        let view = self.handles.node.pool_view().await;
        view.map(RangeView::from).unwrap_or_default()
    }

    fn take_manual_removal(&self) -> bool {
        self.handles.node.take_manual_removal()
    }

    async fn start_range(&self, id: RangeId) {
        self.handles.node.start_range(id).await;
    }

    async fn freed_up_to(&self, number: Option<u32>) {
        self.handles.node.freed_up_to(number).await;
    }

    fn is_on_trial(&self) -> bool {
        self.handles.state.is_deferred(StateFile::Settings)
    }

    async fn is_ready(&self) -> bool {
        self.serves_new_pods() && self.handles.reporter.can_attach().await
    }

    fn refusal(&self) -> Option<String> {
        refusal::by_password(&self.handles.conditions).filter(|_| self.serves_new_pods())
    }

    fn nodes(&self, nodes: &Arc<Nodes>, is_complete: bool) {
        self.handles
            .inventory
            .update(|all| all.set_nodes(Arc::clone(nodes)));
        self.node_labels.set_complete(is_complete);
        self.removals.set_nodes(nodes, is_complete);
        let handles = self.handles;
        let me = handles.settings.name.as_str();
        match self
            .within
            .as_ref()
            .and_then(|net| wrong_network(me, nodes, net))
        {
            Some(message) => handles.conditions.raise(Trouble::NodeAddress, message),
            None => handles.conditions.clear(Trouble::NodeAddress),
        }
    }

    fn report(&self, report: Report) {
        let mut trouble = self.trouble.lock();
        let report = match (report, self.removals.trouble()) {
            (Report::Well, Some(why)) => Report::Trouble(why),
            (report, _) => report,
        };
        match report {
            Report::Well => {
                if let Some((_, Some(_))) = trouble.take() {
                    self.handles.conditions.clear(Trouble::KubernetesApi);
                }
            }
            Report::Trouble(why) => {
                let (since, told) = trouble.get_or_insert((Instant::now(), None));
                if since.elapsed() > GRACE_PERIOD && told.as_ref() != Some(&why) {
                    self.handles
                        .conditions
                        .raise(Trouble::KubernetesApi, why.clone());
                    *told = Some(why);
                }
            }
        }
    }
}
