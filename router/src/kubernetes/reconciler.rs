//! Watches the cluster's nodes and adapts the router to them.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use ipam::RangeId;
use ipnet::IpNet;
use kube::runtime::watcher;
use tokio::time::{Instant, sleep_until};
use wire::PeerName;

use super::admission::{AdmissionState, NO, admitted_key};
use super::cluster::{
    Departures, MOST_TARGETS, Selection, deleted_key, is_gone, node_key, peers, targets,
};
use super::node_list::{NodeList, is_among_first};
use super::range::RangeState;
use super::range::RangeView;
use crate::inventory::Nodes;
use crate::kube::api::{ApiFailure, Cluster, FIRST_NODES};
use crate::kube::slim_node::SlimNode;
use crate::kube::{Watched, watched};
use crate::reconcile::liveness::Loops;
use crate::shared::random;

/// [Pauses](node::pace) between two comparisons of Nodes and members while they agree.
const PAUSES_AT_REST: u32 = 20;

/// Intervals from one turn to the next at rest.
const INTERVALS_AT_REST: u32 = 10;

/// Grace periods without a router of the first page, after which this one does their work.
const GRACES_ALONE: u32 = 6;

/// Turns of a round. If there are too many Nodes to dial, the next ones follow after two.
const ROUND: u32 = 4;

/// The nodes that cannot be removed, with the reasons.
pub type Refused = BTreeMap<PeerName, String>;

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

    /// Removes members that are gone: this node takes over their parts of the pool.
    fn remove(&self, names: Vec<PeerName>) -> impl Future<Output = Refused> + Send;

    /// Returns the blocks of removed nodes to the pool.
    fn forget_blocks(&self, names: Vec<PeerName>) -> impl Future<Output = Refused> + Send;

    /// Those of these nodes that the mesh does not reach.
    fn unreached(&self, names: Vec<String>) -> impl Future<Output = BTreeSet<String>> + Send;

    /// Returns when a peer or the address pool has changed. Has to be cancel safe.
    fn changed(&self) -> impl Future<Output = ()> + Send;

    /// The [`node::pace`] of the mesh.
    fn pace(&self) -> impl Future<Output = Duration> + Send;

    /// Whether a network policy needs the labels of all Nodes, or a removal their identities.
    fn selects_nodes(&self) -> bool;

    /// The state of the range and of the blocks.
    fn range(&self) -> impl Future<Output = RangeView> + Send;

    /// Whether `weft rmpeer` has run on this node since the last call.
    fn take_manual_removal(&self) -> bool;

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

    /// Tells network policies which nodes there are, and whether these are all.
    fn nodes(&self, nodes: &Arc<Nodes>, is_complete: bool);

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
    /// Whether the mesh dials the nodes that it learns from others.
    pub discovery: bool,
    /// Which of the other nodes' addresses are dialled.
    pub within: Option<Selection>,
    /// Duration of one watch, in seconds. A server that answers nothing but keep-alive probes is
    /// noticed 5 s after that.
    pub watch_secs: u32,
    /// First and longest pause after a failed watch. Up to the same time is added at random.
    pub pauses: [Duration; 2],
    /// Interval between checks while something changes.
    pub turn: Duration,
    /// Interval between reads of the cluster's record while nothing changes.
    pub look: Duration,
    /// How long a node must be gone before its addresses are taken over.
    pub grace: Duration,
}

/// Never returns.
pub async fn keep<F: RouterActions>(
    cluster: Cluster,
    options: ReconcilerOptions,
    loops: &Loops,
    actions: &F,
) {
    let departures = Departures::new(options.grace);
    let mut reconciler = Reconciler {
        cluster,
        options,
        actions,
        list: NodeList::default(),
        started: Instant::now(),
        listed: Instant::now(),
        compared: None,
        changed: Instant::now(),
        unreached: BTreeSet::new(),
        reaches_any: false,
        reached_first: Instant::now(),
        first_round: random::bytes().map_or(0, u8::from_ne_bytes).into(),
        is_successor: false,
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
    let (mut stream, mut due) = (reconciler.watch(), None);
    loop {
        let is_at_rest = reconciler.is_at_rest();
        let intervals = if is_at_rest { INTERVALS_AT_REST } else { 1 };
        let next = loops.next(reconciler.options.turn * intervals);
        // Events must not delay a turn.
        let next = *due.insert(due.map_or(next, |due| next.min(due)));
        let needs_other_watch = tokio::select! {
            Some(event) = stream.next() => reconciler.take(event),
            () = actions.changed(), if is_at_rest => {
                reconciler.changed = Instant::now();
                false
            }
            () = sleep_until(next) => {
                due = None;
                reconciler.turn().await;
                reconciler.lists_again()
            }
        };
        if needs_other_watch {
            stream = reconciler.watch();
        }
    }
}

pub(crate) struct Reconciler<'a, F> {
    pub(crate) cluster: Cluster,
    pub(crate) options: ReconcilerOptions,
    pub(crate) actions: &'a F,
    pub(super) list: NodeList,
    pub(crate) started: Instant,
    /// When the watch began.
    listed: Instant,
    /// When the Nodes were last compared with the mesh and the members. `None` if that is urgent.
    pub(super) compared: Option<Instant>,
    /// When something last changed, failed or was pending.
    changed: Instant,
    /// The other Nodes that the mesh did not reach in the last comparison.
    pub(super) unreached: BTreeSet<String>,
    /// Whether it reached any.
    pub(super) reaches_any: bool,
    /// When it last reached one on the first page.
    reached_first: Instant,
    /// Random, so that routers dial different Nodes.
    first_round: usize,
    /// Whether the record has named this node as a successor.
    pub(super) is_successor: bool,
    /// The watch's last error, until it works again.
    failed: Option<String>,
    /// The addresses that the mesh connects to, each with the name of a node.
    connected: BTreeMap<IpAddr, String>,
    /// This node's UID in the record.
    pub(crate) registered: Option<String>,
    reported_available: bool,
    /// Whether the Node's condition says that other nodes refuse this one.
    reported_refused: bool,
    pub(super) departures: Departures,
    pub(crate) range: RangeState,
    pub(super) admission: AdmissionState,
    /// Nodes whose successor is this one, and whose entries in the record can be removed.
    pub(crate) taken_over: BTreeSet<(PeerName, String)>,
}

impl<F: RouterActions> Reconciler<'_, F> {
    fn watch(&mut self) -> BoxStream<'static, Watched<SlimNode>> {
        let mut config = watcher::Config::default()
            .timeout(self.options.watch_secs)
            .page_size(FIRST_NODES.into());
        if self.list.first.is_some() {
            config = config.fields(&format!("metadata.name={}", self.options.me));
        }
        self.listed = Instant::now();
        let events = watcher(self.cluster.slim_nodes(), config);
        watched("nodes".to_owned(), events, self.options.pauses).boxed()
    }

    /// Returns true if another watch is needed.
    fn take(&mut self, event: Watched<SlimNode>) -> bool {
        match event {
            Watched::Event(event) => {
                let was_complete = self.list.is_complete;
                let needs_all =
                    matches!(event, watcher::Event::InitApply(_)) && self.needs_all_nodes();
                let is_enough = self.list.take(event, self.options.me.as_str(), needs_all);
                if self.list.is_complete && !was_complete {
                    self.range.settled = None;
                }
                return is_enough;
            }
            Watched::Failed(failure) => self.failed = Some(failure.to_string()),
            Watched::Recovered => self.failed = None,
        }
        false
    }

    /// Whether this router has to watch all Nodes, whatever its name. The first ones may have no
    /// routers.
    fn needs_all_nodes(&self) -> bool {
        !self.options.discovery
            || self.is_successor
            || self.range.first_have_none
            || !self.taken_over.is_empty()
            || self.reached_first.elapsed() > self.options.grace * GRACES_ALONE
            || self.actions.selects_nodes()
    }

    /// Returns true if the Nodes have to be listed from the beginning, to decide which to watch.
    fn lists_again(&mut self) -> bool {
        let (Some(nodes), None) = (&self.list.nodes, &self.failed) else {
            return false;
        };
        let is_old = self.listed.elapsed() >= self.options.look;
        let is_due = match self.list.first {
            Some(_) => is_old || self.needs_all_nodes(),
            None => {
                is_old
                    && !is_among_first(nodes, self.options.me.as_str())
                    && !self.needs_all_nodes()
            }
        };
        if is_due {
            self.list.first = None;
        }
        is_due
    }

    /// The number of running nodes with a lower name.
    pub(super) fn rank(&self, nodes: &Nodes) -> u32 {
        let lower = nodes
            .keys()
            .take_while(|name| name.as_str() < self.options.me.as_str());
        let running = lower.filter(|name| !self.unreached.contains(*name) && !is_gone(nodes, name));
        u32::try_from(running.count()).unwrap_or(u32::MAX)
    }

    /// Whether a comparison has followed the last change, and nothing is pending.
    fn is_at_rest(&self) -> bool {
        let dials_in_rounds = self.unreached.len() > MOST_TARGETS
            && (self.list.is_complete || !self.connected.is_empty());
        let is_recorded = self.range.settled.is_some() && self.admission.was_recorded;
        self.compared
            .is_some_and(|at| at > self.changed + self.options.turn)
            && !self.list.has_changed
            && self.failed.is_none()
            && !dials_in_rounds
            && !self.departures.is_waiting(self.started.elapsed())
            && self.taken_over.is_empty()
            && (is_recorded || !self.options.starts_range)
    }

    /// Whether to compare all Nodes with the mesh and the members in this turn.
    async fn compares(&mut self) -> bool {
        let is_settled = self.connected.is_empty()
            && !self.departures.is_waiting(self.started.elapsed())
            && self.taken_over.is_empty()
            && self.admission.is_decided;
        let pause = match self.is_at_rest() {
            // Keeps `reached_first` current.
            true => self.options.grace * GRACES_ALONE / 3,
            false => self.actions.pace().await * if is_settled { PAUSES_AT_REST } else { 2 },
        };
        let is_due = self.compared.is_none_or(|at| at.elapsed() >= pause);
        if is_due {
            self.compared = Some(Instant::now());
        }
        is_due
    }

    async fn turn(&mut self) {
        let mut trouble = self.failed.clone();
        if let Some(nodes) = self.list.nodes.clone() {
            if std::mem::take(&mut self.list.has_changed) {
                self.changed = Instant::now();
                self.actions.nodes(&nodes, self.list.is_complete);
            }
            if std::mem::take(&mut self.list.is_urgent) {
                self.compared = None;
            }
            let compares = self.compares().await;
            if compares {
                self.update_targets(&nodes).await;
            }
            let range =
                match self.options.starts_range && nodes.contains_key(self.options.me.as_str()) {
                    true => self.settle_range(&nodes).await,
                    false => Ok(()),
                };
            for result in [
                range,
                self.register(&nodes).await,
                self.update_availability(&nodes).await,
                match compares {
                    true => self.settle_members(&nodes).await,
                    false => Ok(()),
                },
            ] {
                if let Err(error) = result {
                    self.changed = Instant::now();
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
        let me = self.options.me.as_str();
        let others = nodes.keys().filter(|name| *name != me).cloned().collect();
        let before = std::mem::replace(&mut self.unreached, self.actions.unreached(others).await);
        self.reaches_any = self.unreached.len() + 1 < nodes.len();
        let reaches_first = nodes
            .keys()
            .take(FIRST_NODES.into())
            .any(|name| !self.unreached.contains(name));
        if reaches_first {
            self.reached_first = Instant::now();
        }
        let mut wanted = peers(me, nodes, self.options.within.as_ref());
        if reaches_first && !self.list.is_complete {
            // The page may be outdated, and its routers dial whoever is missing.
            wanted.clear();
        } else if self.options.discovery
            && (MOST_TARGETS + 1..before.len()).contains(&self.unreached.len())
        {
            // The mesh is finding them by itself.
            wanted.retain(|name, address| {
                self.connected.contains_key(address) && self.unreached.contains(name)
            });
        } else if self.options.discovery {
            let rounds =
                self.started.elapsed().as_millis() / (self.options.turn * ROUND).as_millis();
            // Most Nodes may have no router. But those that have registered may be down.
            if !self.reaches_any
                && wanted.len() > MOST_TARGETS
                && !self.range.routers.is_empty()
                && rounds.is_multiple_of(2)
            {
                wanted.retain(|name, _| self.range.routers.contains(name));
            }
            wanted = targets(
                wanted,
                &self.unreached,
                self.first_round + usize::try_from(rounds / 2).unwrap_or_default(),
            );
        }
        // A renamed machine has two Nodes until the old one is deleted.
        let wanted: BTreeMap<_, _> = wanted.into_iter().map(|(name, at)| (at, name)).collect();
        for (address, name) in &self.connected {
            if !wanted.contains_key(address) {
                tracing::debug!(node = name, %address, "no longer connecting to node");
                self.actions.forget(*address).await;
            }
        }
        for (address, name) in &wanted {
            if !self.connected.contains_key(address) {
                tracing::debug!(node = name, %address, "connecting to node");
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
        let admitted = (!self.admission.is_recorded).then_some(NO);
        match self.write_own(&own.uid, admitted, &changes).await {
            Ok(_) => self.registered = Some(own.uid.clone()),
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
            self.changed = Instant::now();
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
        if !self.list.is_complete {
            return admission;
        }
        self.take_over_gone(nodes, &members).await.and(admission)
    }
}
