//! Answers what other nodes ask in surveys, and asks them for callers of the API.

mod other_clients;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use control::{
    ApiError, DeniedConnection, FlowQuery, Flows, NodeReport, Survey, SurveyRequest,
    connection_problems,
};
use hostnet::errors::ResultExt as _;
use hostnet::netlink::Netlink;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{interval, sleep, sleep_until, timeout_at};
use wire::{PeerId, PeerName};

use crate::conditions::unix_now;
use crate::connectivity::patience::mesh_delay;
use crate::connectivity::task::{forget_removed, links, nodes};
use crate::driver::NodeHandle;
use crate::driver::questions::{SURVEYS, SurveyEvent};
use crate::flows::mute;
use crate::flows::reader::{COLD, FlowReader};
use crate::inventory::{Inventory, workload};
use crate::kube::Services;
use crate::policies::enforcement::Enforcement;
use crate::reconcile::liveness::Loops;
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::shared::Shared;
use crate::shared::random;
use crate::status::Reporter;
use crate::survey::services::{add_aliases, name_servers};
use crate::survey::{
    FaultHistory, Gathering, Inputs, LastReports, MOST_FLOWS, Message, Meter, PodCounters, Sample,
    log, report,
};

/// How long the asking node waits for reports, on a fast network and on any.
const PATIENCE: Duration = Duration::from_secs(1);
const LONGEST_PATIENCE: Duration = Duration::from_secs(6);
/// The nodes of a large cluster answer within this time, not all at once.
const SPREAD: Duration = Duration::from_secs(3);
/// Part of [`SPREAD`] for each node.
const SPREAD_OF_NODE: Duration = Duration::from_millis(1);
/// The run of a question that needs no answer: with it, nodes begin to measure.
const MEASURE: u64 = 0;
/// Pause until the next question.
const MEASURING: Duration = Duration::from_millis(1100);
/// Most questions in preparation: of the API or of one other node, and of all other nodes. Further
/// ones are refused.
const MOST_AT_ONCE: usize = 16;
const MOST_OF_PEERS: usize = 4 * MOST_AT_ONCE;
/// Interval between two looks at the node's faults, and their number in a minute.
const LOOK: Duration = Duration::from_secs(10);
const LOOKS: u32 = 6;

/// What the task needs.
#[derive(Debug)]
pub(crate) struct Handles {
    pub(crate) id: PeerId,
    pub(crate) mute: Vec<control::Mute>,
    pub(crate) name: PeerName,
    pub(crate) loops: Loops,
    pub(crate) node: NodeHandle,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) enforcement: Enforcement,
    pub(crate) inventory: Inventory,
    pub(crate) flows: FlowReader,
    pub(crate) services: Services,
}

/// Takes part for as long as the router runs.
pub(crate) async fn take_part(
    handles: Handles,
    mut events: mpsc::Receiver<SurveyEvent>,
) -> &'static str {
    // The status waits for the nftables rules.
    let ticker = handles.loops.register_slow("the survey task", SLOW_COMMIT);
    let surveys = Surveys {
        handles: Arc::new(handles),
        started: Instant::now(),
        meter: Shared::default(),
        faults: Shared::default(),
        running: Shared::default(),
        last: Shared::default(),
        asked: Shared::default(),
    };
    let (mut tasks, mut answers) = (JoinSet::new(), JoinSet::new());
    // Who has asked for each of the answers.
    let mut askers = HashMap::new();
    let refused = || {
        surveys
            .handles
            .reporter
            .surveys_refused
            .fetch_add(1, Relaxed)
    };
    let (mut looks, mut numbers) = (interval(LOOK), (0..LOOKS).cycle());
    loop {
        tokio::select! {
            _ = looks.tick() => {
                surveys.look(numbers.next() == Some(0)).await;
                looks.reset_at(surveys.handles.loops.next(LOOK));
            }
            Some(_) = tasks.join_next() => {}
            Some(ended) = answers.join_next_with_id() => {
                askers.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
            }
            event = ticker.idle(events.recv()) => match event {
                Some(SurveyEvent::Ask(_, reply)) if tasks.len() >= MOST_AT_ONCE => {
                    refused();
                    let error = ApiError::conflict(
                        format!("this node is already asked {MOST_AT_ONCE} times"),
                        "try again in a few seconds",
                    );
                    reply.send(Err(error)).ignore("the caller may have gone");
                }
                Some(SurveyEvent::Ask(request, mut reply)) => {
                    let surveys = surveys.clone();
                    tasks.spawn(async move {
                        tokio::select! {
                            survey = surveys.survey(&request) => {
                                reply.send(survey).ignore("the caller may have gone");
                            }
                            () = reply.closed() => {}
                        }
                    });
                }
                Some(SurveyEvent::Gossip { from, name, payload, .. }) => {
                    let has_room = askers.len() < MOST_OF_PEERS
                        && askers.values().filter(|id| **id == from).count() < MOST_AT_ONCE;
                    match Message::decode(&payload) {
                        Some(Message::Ask { run, request, .. }) if has_room => {
                            let surveys = surveys.clone();
                            let answer = async move { surveys.answer(from, run, &request).await };
                            askers.insert(answers.spawn(answer).id(), from);
                        }
                        Some(Message::Report { run, report }) => surveys.take(from, run, *report),
                        Some(Message::Ask { .. }) | None => {
                            refused();
                            tracing::debug!(peer = %name, "survey message refused");
                        }
                    }
                }
                None => return "the surveys",
            }
        }
    }
}

fn spread(nodes: usize) -> Duration {
    SPREAD_OF_NODE.mul_f64(nodes as f64).min(SPREAD)
}

/// A report, with the node that has sent it.
type Received = (PeerId, NodeReport);

#[derive(Debug, Clone)]
struct Surveys {
    handles: Arc<Handles>,
    /// Zero of the meter's clock.
    started: Instant,
    meter: Shared<Meter>,
    faults: Shared<FaultHistory>,
    /// The surveys that wait for reports.
    running: Shared<BTreeMap<u64, mpsc::Sender<Received>>>,
    last: Shared<LastReports>,
    /// When nodes were last asked for the rates of their counters, and for flows.
    asked: Shared<[Option<Instant>; 2]>,
}

impl Surveys {
    /// Asks all nodes. The first time, they only begin to measure.
    async fn survey(&self, request: &SurveyRequest) -> Result<Survey, ApiError> {
        request.check()?;
        let (handles, mut request) = (&self.handles, request.clone());
        if let Some(query) = request
            .flows
            .as_mut()
            .filter(|query| query.names().count() > 0)
        {
            let cluster = handles.inventory.snapshot().cluster();
            add_aliases(query, &cluster, &handles.services).await;
        }
        let request = &request;
        if self.is_cold(request) {
            self.ask(MEASURE, request).await;
            self.report(request).await?;
            sleep(MEASURING).await;
        }
        let run = random::number().map_err(|error| ApiError::internal(error.to_string(), ""))?;
        let mut nodes = nodes(&handles.node, handles.id, &handles.name).await;
        forget_removed(&handles.node, &mut nodes).await?;
        nodes.remove(&handles.name);
        let ids = HashMap::from_iter(nodes.values().map(|node| (node.name.to_string(), node.id)));
        let (sender, mut reports) = mpsc::channel(nodes.len().max(1));
        self.running.lock().insert(run, sender);
        let _running = Running(self, run);
        let patience = PATIENCE + spread(nodes.len()) + mesh_delay(&links(&handles.node).await);
        let now = tokio::time::Instant::now;
        let (mut until, latest) = (now() + patience, now() + LONGEST_PATIENCE);
        self.ask(run, request).await;
        let mut gathering = Gathering::new(self.report(request).await?, nodes.into_values());
        while !gathering.is_complete() {
            match timeout_at(until.min(latest), reports.recv()).await {
                Ok(Some((from, report))) => gathering.add(from, report),
                Ok(None) | Err(_) => break,
            }
            // The others may be waiting behind this one.
            until = until.max(now() + PATIENCE / 2);
        }
        if !request.only_flows {
            gathering.add_late(&mut self.last.lock(), self.started.elapsed());
        }
        let mut survey = gathering.finish(env!("CARGO_PKG_VERSION"), request.flows.as_ref());
        self.add_other_clients(&mut survey, &ids).await;
        name_servers(&mut survey, &handles.services).await;
        self.mute(&mut survey.reports);
        Ok(survey)
    }

    fn mute(&self, reports: &mut [NodeReport]) {
        mute::apply(
            reports,
            &self.handles.mute,
            &self.handles.inventory.snapshot(),
        );
    }

    /// Whether the nodes have to begin to measure. From now on, they do.
    fn is_cold(&self, request: &SurveyRequest) -> bool {
        let mut asked = self.asked.lock();
        let parts = asked
            .iter_mut()
            .zip([!request.only_flows, request.flows.is_some()]);
        let last =
            parts.filter_map(|(last, is_asked)| is_asked.then(|| last.replace(Instant::now())));
        let cold = last.filter(|last| last.is_none_or(|last| last.elapsed() > COLD));
        cold.count() > 0
    }

    async fn ask(&self, run: u64, request: &SurveyRequest) {
        let request = Box::new(request.clone());
        let message = Message::Ask {
            run,
            request,
            reads_traces: true,
        }
        .encode();
        self.handles
            .node
            .gossip(None, SURVEYS, message)
            .await
            .or_warn("cannot ask the other nodes for reports");
    }

    /// Answers another node.
    async fn answer(&self, from: PeerId, run: u64, request: &SurveyRequest) {
        let asked = tokio::time::Instant::now();
        let mut report = match self.report(request).await {
            Ok(report) => report,
            Err(error) => return tracing::debug!(%error, "cannot answer a survey"),
        };
        if run == MEASURE {
            return;
        }
        self.mute(std::slice::from_mut(&mut report));
        let node = &self.handles.node;
        let spread = spread(
            node.read(|node, _| node.mesh().size())
                .await
                .unwrap_or_default(),
        );
        let part = random::number().unwrap_or_default() as f64 / u64::MAX as f64;
        sleep_until(asked + spread.mul_f64(part)).await;
        loop {
            let message = Message::Report {
                run,
                report: Box::new(report.clone()),
            };
            let sent = node.gossip(Some(from), SURVEYS, message.encode()).await;
            let rows = &mut report.flows.rows;
            match sent {
                Err(_) if !rows.is_empty() => rows.truncate(rows.len() / 2),
                Err(error) => return tracing::warn!(%error, "cannot answer a survey"),
                Ok(()) => return,
            }
        }
    }

    /// Passes on another node's report, unless its survey is over.
    fn take(&self, from: PeerId, run: u64, report: NodeReport) {
        if let Some(survey) = self.running.lock().get(&run) {
            survey
                .try_send((from, report))
                .ignore("there is room for one report of each node");
        }
    }

    /// What this node sees.
    async fn report(&self, request: &SurveyRequest) -> Result<NodeReport, ApiError> {
        let handles = &self.handles;
        let denied = self.denied().await?;
        let flows = async {
            let Some(query) = &request.flows else {
                return Flows::default();
            };
            // A workload that is small here may be large in all.
            let limit = query.limit.max(FlowQuery::MOST).saturating_mul(4);
            let query = FlowQuery {
                limit: limit.min(MOST_FLOWS),
                ..query.clone()
            };
            handles.flows.answer(query, denied.clone()).await
        };
        if request.only_flows {
            return Ok(NodeReport {
                node: handles.name.to_string(),
                flows: flows.await,
                other_clients: handles.flows.other_clients(&request.failing).await,
                ..NodeReport::default()
            });
        }
        handles.node.examine_links(COLD).await;
        // Both may wait for a reading.
        let (flows, failures) = tokio::join!(flows, handles.flows.failures(request.since_secs));
        let now = self.started.elapsed();
        let status = self.handles.reporter.status().await?;
        self.faults.lock().look(&status, unix_now(), now);
        let pods = self.pods().await;
        {
            let mut meter = self.meter.lock();
            if meter.is_due(now) {
                meter.add(Sample::new(now, &status, &pods));
            }
        }
        let mut report = report(Inputs {
            request,
            status: &status,
            meter: &self.meter.lock(),
            pods: &pods,
            flows,
            denied,
            failures,
            past_faults: self.faults.lock().past(request.since_secs, now),
            now: unix_now(),
        });
        report.traces = handles
            .reporter
            .traces
            .of(report.failures.as_deref().unwrap_or_default());
        Ok(report)
    }

    /// The connections that this node has denied, with their age.
    async fn denied(&self) -> Result<Vec<DeniedConnection>, ApiError> {
        let mut denied = self.handles.enforcement.denied().await?.connections;
        for one in &mut denied {
            one.last = unix_now().saturating_sub(one.last);
        }
        Ok(denied)
    }

    /// Finds the problems of the connections that this node sees, for its log and its metrics.
    ///
    /// Unlike in a survey, a Service appears as its address, and failures count even if a broken
    /// link explains them. These problems do not change the node's readiness.
    async fn find_own_problems(&self) {
        let flows = &self.handles.flows;
        let own = NodeReport {
            node: self.handles.name.to_string(),
            failures: Some(flows.known_failures()),
            denied: self.denied().await.unwrap_or_default(),
            ..NodeReport::default()
        };
        let mut survey = Survey {
            reports: vec![own],
            ..Survey::default()
        };
        if mute::needs_services(&self.handles.mute, &self.handles.inventory.snapshot()) {
            name_servers(&mut survey, &self.handles.services).await;
        }
        self.mute(&mut survey.reports);
        let problems = connection_problems(&survey);
        flows.update_problems(|known| log::replace(known, problems));
    }

    /// Adds the present to the history.
    async fn look(&self, ends_minute: bool) {
        self.find_own_problems().await;
        self.last.lock().forget(self.started.elapsed());
        // The status has all peers, so a large cluster has one look a minute.
        if !ends_minute && self.handles.node.pace().await * 100 > LOOK {
            return;
        }
        let status = match self.handles.reporter.status().await {
            Ok(status) => status,
            Err(error) => return tracing::debug!(%error, "no history of this moment"),
        };
        let now = self.started.elapsed();
        self.faults.lock().look(&status, unix_now(), now);
        if ends_minute {
            self.meter.lock().end_minute(Sample::new(now, &status, &[]));
        }
    }

    /// This node's pods, with the counters of their interfaces.
    async fn pods(&self) -> Vec<PodCounters> {
        let own = self.handles.inventory.snapshot().own_pods();
        let links = spawn_blocking(|| Netlink::open()?.links()).await;
        let links = match links {
            Ok(Ok(links)) => links,
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot read the traffic of pods");
                return Vec::new();
            }
            Err(_) => return Vec::new(),
        };
        let links: BTreeMap<_, _> = links.iter().map(|link| (&link.name, link.stats)).collect();
        let pods = own.into_iter().filter_map(|(pod, interface)| {
            let stats = links.get(&interface)?;
            Some(PodCounters {
                pod: pod.to_string(),
                workload: workload(&pod).map(|name| pod.qualified(name)),
                address: pod.addresses.first().copied(),
                // What the node receives, the pod has sent.
                sent: stats.rx_bytes,
                received: stats.tx_bytes,
                interface,
            })
        });
        pods.collect()
    }
}

/// Forgets a survey when it ends, whatever the reason.
struct Running<'a>(&'a Surveys, u64);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.running.lock().remove(&self.1);
    }
}
