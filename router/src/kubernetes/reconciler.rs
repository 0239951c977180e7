//! Watches the cluster's nodes and adapts the router to them.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt as _;
use ipam::RangeId;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::reflector::{self, Store};
use kube::runtime::{WatchStreamExt as _, watcher};
use tokio::time::{Instant, MissedTickBehavior, interval};
use wire::PeerName;

use super::admission::{AdmissionState, NO, admitted_key};
use super::cluster::{Departures, Task, deleted_key, node_key, peers, successor_key, task};
use super::range::RangeState;
use super::range::RangeView;
use crate::inventory::Nodes;
use crate::kube::api::{ApiFailure, Cluster, facts};
use crate::kube::{Watched, watched};
use crate::shared::clock::since_1970;

/// The router's actions that the cluster decides about. Tests have their own implementation.
pub trait RouterActions: Send + Sync {
    /// Connects to a node.
    fn connect(&self, address: IpAddr) -> impl Future<Output = ()> + Send;

    /// Stops trying to connect to a node.
    fn forget(&self, address: IpAddr) -> impl Future<Output = ()> + Send;

    /// The members of the address pool. `None` if not known now.
    fn members(&self) -> impl Future<Output = Option<Members>> + Send;

    /// Reports that no node has removed this one while it was away.
    fn confirm_membership(&self) -> impl Future<Output = ()> + Send;

    /// Removes a member that is gone: this node takes over its part of the pool.
    fn remove(&self, name: PeerName) -> impl Future<Output = Result<(), String>> + Send;

    /// Returns the block of a removed node to the pool.
    fn forget_block(&self, name: PeerName) -> impl Future<Output = Result<(), String>> + Send;

    /// The state of the range and of the blocks.
    fn range(&self) -> impl Future<Output = RangeView> + Send;

    /// Whether the address pool was reset on this node since the last call.
    fn take_pool_reset(&self) -> bool;

    /// Starts the range on this node.
    fn start_range(&self, id: RangeId) -> impl Future<Output = ()> + Send;

    /// Reports that blocks of this node up to this number were freed while it was away; 0 for none.
    /// `None` if the record does not know this node.
    fn freed_up_to(&self, number: Option<u32>) -> impl Future<Output = ()> + Send;

    /// Whether the router that this one has replaced may still return.
    fn is_on_trial(&self) -> bool;

    /// Whether pods can be attached.
    fn is_ready(&self) -> impl Future<Output = bool> + Send;

    /// Why all other nodes refuse this one, if they do.
    fn refusal(&self) -> Option<String>;

    /// Tells network policies which nodes there are.
    fn nodes(&self, nodes: &Nodes);

    /// Reports the state of the connection to the API server.
    fn report(&self, report: Report);
}

/// The members of the address pool.
#[derive(Debug, Clone)]
pub struct Members {
    /// The other nodes, without those that are completely removed.
    pub others: Vec<PeerName>,
    /// The nodes that are removed, completely or not.
    pub removed: Vec<PeerName>,
    /// Whether this node may use its part of the pool.
    pub is_admitted: bool,
}

/// State of the connection to the API server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Report {
    /// No failure.
    Well,
    /// A request failed and will be repeated.
    Trouble(String),
}

/// Options of the reconciler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReconcilerOptions {
    /// This node's name.
    pub me: PeerName,
    /// The overlay's range.
    pub range: IpNet,
    /// The value of `--range` for new nodes; `None` if this node serves only a part of it.
    pub ranges: Option<String>,
    /// Whether the cluster's record decides who starts the range.
    pub starts_range: bool,
    /// Whether the Node's condition `NetworkUnavailable` is about this network.
    pub sets_condition: bool,
    /// The network that other nodes' addresses must belong to.
    pub within: Option<IpNet>,
    /// Duration of one watch, in seconds. A server that answers nothing but keep-alive probes is
    /// noticed 5 s after that.
    pub watch_secs: u32,
    /// First and longest pause after a failed watch. Up to the same time is added at random.
    pub pauses: [Duration; 2],
    /// Interval between checks.
    pub turn: Duration,
    /// Interval between reads of the cluster's record while nothing changes.
    pub look: Duration,
    /// How long a node must be gone before its addresses are taken over.
    pub grace: Duration,
}

/// Never returns.
pub async fn keep<F: RouterActions>(cluster: Cluster, options: ReconcilerOptions, actions: &F) {
    let (store, writer) = reflector::store();
    let config = watcher::Config::default().timeout(options.watch_secs);
    let stream = watcher(cluster.nodes(), config)
        .modify(|node: &mut Node| {
            // The largest fields, and unused here.
            node.metadata.managed_fields = None;
            node.metadata.annotations = None;
            if let Some(status) = &mut node.status {
                status.images = None;
                status.volumes_in_use = None;
                status.volumes_attached = None;
            }
        })
        .reflect(writer);
    let mut stream = pin!(watched("nodes".to_owned(), stream, options.pauses));
    let departures = Departures::new(options.grace);
    let mut reconciler = Reconciler {
        cluster,
        options,
        actions,
        store,
        started: Instant::now(),
        listed: false,
        failed: None,
        connected: BTreeMap::new(),
        registered: None,
        reported_available: false,
        reported_refused: false,
        departures,
        range: RangeState::default(),
        admission: AdmissionState::default(),
        taken_over: BTreeSet::new(),
    };
    let mut turns = interval(reconciler.options.turn);
    turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(event) = stream.next() => reconciler.take(event),
            _ = turns.tick() => reconciler.turn().await,
        }
    }
}

pub(crate) struct Reconciler<'a, F> {
    pub(crate) cluster: Cluster,
    pub(crate) options: ReconcilerOptions,
    pub(crate) actions: &'a F,
    store: Store<Node>,
    pub(crate) started: Instant,
    /// Whether a complete list of the nodes has arrived.
    listed: bool,
    /// The watch's last error, until it works again.
    failed: Option<String>,
    /// The addresses that the mesh connects to, each with the name of a node.
    connected: BTreeMap<IpAddr, String>,
    /// This node's UID in the record.
    pub(crate) registered: Option<String>,
    reported_available: bool,
    /// Whether the Node's condition says that other nodes refuse this one.
    reported_refused: bool,
    departures: Departures,
    pub(crate) range: RangeState,
    pub(super) admission: AdmissionState,
    /// Nodes whose successor is this one, and whose entries in the record can be removed.
    pub(crate) taken_over: BTreeSet<(PeerName, String)>,
}

impl<F: RouterActions> Reconciler<'_, F> {
    fn take(&mut self, event: Watched<Node>) {
        match event {
            Watched::Event(event) => self.listed |= matches!(event, watcher::Event::InitDone),
            Watched::Failed(failure) => self.failed = Some(failure.to_string()),
            Watched::Recovered => self.failed = None,
        }
    }

    async fn turn(&mut self) {
        let mut trouble = self.failed.clone();
        if self.listed {
            let nodes: Nodes = self.store.state().iter().filter_map(|n| facts(n)).collect();
            self.actions.nodes(&nodes);
            self.update_targets(&nodes).await;
            let range =
                match self.options.starts_range && nodes.contains_key(self.options.me.as_str()) {
                    true => self.settle_range(&nodes).await,
                    false => Ok(()),
                };
            for result in [
                range,
                self.register(&nodes).await,
                self.update_availability(&nodes).await,
                self.settle_members(&nodes).await,
            ] {
                if let Err(error) = result {
                    trouble.get_or_insert_with(|| error.to_string());
                }
            }
        }
        self.actions
            .report(trouble.map_or(Report::Well, Report::Trouble));
    }

    /// Updates the mesh's targets. Ignores a list without this node itself, because it must be
    /// wrong.
    async fn update_targets(&mut self, nodes: &Nodes) {
        if !nodes.contains_key(self.options.me.as_str()) {
            return;
        }
        let wanted = peers(self.options.me.as_str(), nodes, self.options.within);
        // A renamed machine has two Nodes until the old one is deleted.
        let wanted: BTreeMap<_, _> = wanted.into_iter().map(|(name, at)| (at, name)).collect();
        for (address, name) in &self.connected {
            if !wanted.contains_key(address) {
                tracing::info!(node = name, %address, "no longer connecting to node");
                self.actions.forget(*address).await;
            }
        }
        for (address, name) in &wanted {
            if !self.connected.contains_key(address) {
                tracing::info!(node = name, %address, "connecting to node");
                self.actions.connect(*address).await;
            }
        }
        self.connected = wanted;
    }

    /// Records the UID of this router's Node, to distinguish it from a later Node with the same
    /// name.
    pub(crate) async fn register(&mut self, nodes: &Nodes) -> Result<(), ApiFailure> {
        // First read what the record says about this node.
        if self.options.starts_range && !self.range.is_read {
            return Ok(());
        }
        let me = self.options.me.as_str();
        let Some(own) = nodes.get(me).filter(|own| !own.uid.is_empty()) else {
            return Ok(());
        };
        if self.registered.as_ref() == Some(&own.uid) {
            return Ok(());
        }
        let mut changes = vec![
            (node_key(me), Some(own.uid.as_str())),
            // The node is back within a day, so it keeps its block.
            (deleted_key(me), None),
        ];
        // The registration hides that the Node was deleted.
        self.admission.is_recorded &= self.registered.is_none();
        if !self.admission.is_recorded {
            changes.push((
                admitted_key(me),
                (!self.actions.is_on_trial()).then_some(NO),
            ));
        }
        match self.cluster.change_record(None, &changes).await {
            Ok(()) => self.registered = Some(own.uid.clone()),
            // There is no record yet, or the range does not use one.
            Err(ApiFailure::NotFound { .. }) => {
                self.registered = (!self.options.starts_range).then(|| own.uid.clone());
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn update_availability(&mut self, nodes: &Nodes) -> Result<(), ApiFailure> {
        let me = self.options.me.as_str();
        let Some(own) = nodes.get(me).filter(|_| self.options.sets_condition) else {
            return Ok(());
        };
        if let Some(why) = self.actions.refusal() {
            if !self.reported_refused {
                let reason = "WeftPasswordRefused";
                self.cluster
                    .set_network_unavailable(me, reason, &why)
                    .await?;
                (self.reported_refused, self.reported_available) = (true, false);
            }
            return Ok(());
        }
        // The watch may not show the last change yet.
        let said = own.network_unavailable == Some(false) && !self.reported_refused;
        if said || (self.reported_available && own.network_unavailable.is_none()) {
            return Ok(());
        }
        if !self.actions.is_ready().await {
            return Ok(());
        }
        self.cluster.set_network_available(me).await?;
        (self.reported_refused, self.reported_available) = (false, true);
        Ok(())
    }

    async fn settle_members(&mut self, nodes: &Nodes) -> Result<(), ApiFailure> {
        let Some(members) = self.actions.members().await else {
            return Ok(());
        };
        let admission = self.settle_admission(nodes, &members).await;
        self.take_over_gone(nodes, &members.others)
            .await
            .and(admission)
    }

    /// Takes over the addresses of nodes that are deleted or out of service. Each has exactly one
    /// successor.
    async fn take_over_gone(
        &mut self,
        nodes: &Nodes,
        members: &[PeerName],
    ) -> Result<(), ApiFailure> {
        let now = self.started.elapsed();
        let me = self.options.me.clone();
        let me = me.as_str();
        let due = self.departures.due(me, nodes, members, now);
        self.remove_finished(members).await?;
        if due.is_empty() {
            return Ok(());
        }
        // The watch may be behind.
        let Some(record) = self.cluster.record().await? else {
            return Ok(());
        };
        for name in due {
            match task(&record.data, name.as_str(), me, nodes) {
                Task::NotOurs | Task::Theirs(_) => {}
                Task::Claim { uid } => {
                    let change = (successor_key(&uid), Some(me));
                    let version = record.version.as_deref();
                    match self.cluster.change_record(version, &[change]).await {
                        Ok(()) => {
                            tracing::info!(node = %name, uid, "taking over addresses of a departed node")
                        }
                        // Another node changed the record first.
                        Err(ApiFailure::Conflict) => {}
                        Err(error) => return Err(error),
                    }
                    // The version has changed, so the rest has to wait for the next turn.
                    return Ok(());
                }
                Task::Ours { uid } => self.take_over(name, uid).await?,
            }
        }
        Ok(())
    }

    async fn take_over(&mut self, name: PeerName, uid: String) -> Result<(), ApiFailure> {
        // Checks again that the Node is gone. A node that has returned keeps its addresses.
        let node = self.cluster.node(name.as_str()).await?;
        if node.is_some_and(|node| facts(&node).is_none_or(|(_, node)| !node.is_out_of_service)) {
            return Ok(());
        }
        match self.actions.remove(name.clone()).await {
            Ok(()) => {
                self.taken_over.insert((name, uid));
            }
            Err(reason) => {
                // Its router runs until its pod is deleted, usually for most of a minute.
                if self.departures.is_new_failure(&name, &reason) {
                    tracing::warn!(node = %name, reason, "cannot take over addresses of a departed node yet");
                }
            }
        }
        Ok(())
    }

    /// Removes nodes from the record that have no addresses left.
    async fn remove_finished(&mut self, members: &[PeerName]) -> Result<(), ApiFailure> {
        let over = self
            .taken_over
            .iter()
            .find(|(name, _)| !members.contains(name));
        let Some((name, uid)) = over.cloned() else {
            return Ok(());
        };
        if let Some(record) = self.cluster.record().await? {
            let now = since_1970().as_secs().to_string();
            let mut changes = vec![(successor_key(&uid), None)];
            if record.data.get(&node_key(name.as_str())) == Some(&uid) {
                changes.push((node_key(name.as_str()), None));
                changes.push((admitted_key(name.as_str()), None));
                changes.push((deleted_key(name.as_str()), Some(now.as_str())));
            }
            let version = record.version.as_deref();
            match self.cluster.change_record(version, &changes).await {
                Ok(()) => tracing::info!(node = %name, "took over addresses of a departed node"),
                Err(ApiFailure::Conflict) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        self.taken_over.remove(&(name, uid));
        Ok(())
    }
}
