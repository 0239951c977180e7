//! Answers what other nodes ask in surveys, and asks them for callers of the API.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use control::{ApiError, FlowQuery, Flows, NodeReport, Survey, SurveyRequest};
use hostnet::netlink::Netlink;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{MissedTickBehavior, interval, sleep, sleep_until, timeout_at};
use wire::PeerId;

use super::connectivity::{forget_removed, nodes};
use crate::api::Api;
use crate::flows::reader::COLD;
use crate::flows::workload;
use crate::policies::Policies;
use crate::questions::SurveyEvent;
use crate::shared::Shared;
use crate::state::random;
use crate::status::conditions::unix_now;
use crate::survey::{
    CHANNEL, Gathering, Inputs, MOST_FLOWS, Message, Meter, PodCounters, Sample, report,
};

/// How long the asking node waits for reports.
const PATIENCE: Duration = Duration::from_secs(1);
/// The nodes of a large cluster answer within this time, not all at once.
const SPREAD: Duration = Duration::from_millis(300);
/// Part of [`SPREAD`] for each node.
const SPREAD_OF_NODE: Duration = Duration::from_millis(3);
/// The run of a question that needs no answer: with it, nodes begin to measure.
const MEASURE: u64 = 0;
/// Pause until the next question.
const MEASURING: Duration = Duration::from_millis(1100);
/// Most questions in preparation: of the API or of one other node, and of all other nodes. Further
/// ones are refused.
const MOST_AT_ONCE: usize = 16;
const MOST_OF_PEERS: usize = 4 * MOST_AT_ONCE;
/// Interval of the history.
const MINUTE: Duration = Duration::from_secs(60);

/// Takes part for as long as the router runs.
pub(super) async fn take_part(
    api: Arc<Api>,
    mut events: mpsc::Receiver<SurveyEvent>,
) -> &'static str {
    let surveys = Surveys {
        api,
        started: Instant::now(),
        meter: Shared::default(),
        running: Shared::default(),
        asked: Shared::default(),
    };
    let (mut tasks, mut answers) = (JoinSet::new(), JoinSet::new());
    // Who has asked for each of the answers.
    let mut askers = HashMap::new();
    let refused = || surveys.api.surveys_refused.fetch_add(1, Relaxed);
    let mut minutes = interval(MINUTE);
    minutes.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = minutes.tick() => surveys.end_minute().await,
            Some(_) = tasks.join_next() => {}
            Some(ended) = answers.join_next_with_id() => {
                askers.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
            }
            event = events.recv() => match event {
                Some(SurveyEvent::Ask(_, reply)) if tasks.len() >= MOST_AT_ONCE => {
                    refused();
                    let error = ApiError::conflict(
                        format!("this node is already asked {MOST_AT_ONCE} times"),
                        "try again in a few seconds",
                    );
                    // The caller may have gone.
                    let _ = reply.send(Err(error));
                }
                Some(SurveyEvent::Ask(request, mut reply)) => {
                    let surveys = surveys.clone();
                    tasks.spawn(async move {
                        tokio::select! {
                            // The caller may have gone.
                            survey = surveys.survey(&request) => drop(reply.send(survey)),
                            () = reply.closed() => {}
                        }
                    });
                }
                Some(SurveyEvent::Gossip { from, name, payload, .. }) => {
                    let has_room = askers.len() < MOST_OF_PEERS
                        && askers.values().filter(|id| **id == from).count() < MOST_AT_ONCE;
                    match Message::decode(&payload) {
                        Some(Message::Ask { run, request }) if has_room => {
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

/// A report, with the node that has sent it.
type Received = (PeerId, NodeReport);

#[derive(Debug, Clone)]
struct Surveys {
    api: Arc<Api>,
    /// Zero of the meter's clock.
    started: Instant,
    meter: Shared<Meter>,
    /// The surveys that wait for reports.
    running: Shared<BTreeMap<u64, mpsc::Sender<Received>>>,
    /// When nodes were last asked for the rates of their counters, and for flows.
    asked: Shared<[Option<Instant>; 2]>,
}

impl Surveys {
    /// Asks all nodes. The first time, they only begin to measure.
    async fn survey(&self, request: &SurveyRequest) -> Result<Survey, ApiError> {
        request.check()?;
        if self.is_cold(request) {
            self.ask(MEASURE, request).await;
            self.report(request).await?;
            sleep(MEASURING).await;
        }
        let parts = &self.api.parts;
        let run = random::number().map_err(|error| ApiError::internal(error.to_string(), ""))?;
        let mut nodes = nodes(parts).await;
        forget_removed(parts, &mut nodes).await?;
        nodes.remove(&parts.settings.name);
        let (sender, mut reports) = mpsc::channel(nodes.len().max(1));
        self.running.lock().insert(run, sender);
        let _running = Running(self, run);
        let until = tokio::time::Instant::now() + PATIENCE;
        self.ask(run, request).await;
        let mut gathering = Gathering::new(self.report(request).await?, nodes.into_values());
        while !gathering.is_complete() {
            match timeout_at(until, reports.recv()).await {
                Ok(Some((from, report))) => gathering.add(from, report),
                Ok(None) | Err(_) => break,
            }
        }
        Ok(gathering.finish(env!("CARGO_PKG_VERSION"), request.flows.as_ref()))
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
        let request = request.clone();
        let message = Message::Ask { run, request }.encode();
        // A request is limited by the API, and smaller than a message.
        let _ = self.api.parts.node.gossip(None, CHANNEL, message).await;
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
        let node = &self.api.parts.node;
        let count = u32::try_from(node.peers().await.len()).unwrap_or(u32::MAX);
        let spread = SPREAD_OF_NODE.saturating_mul(count).min(SPREAD);
        let part = random::number().unwrap_or_default() as f64 / u64::MAX as f64;
        sleep_until(asked + spread.mul_f64(part)).await;
        loop {
            let message = Message::Report {
                run,
                report: Box::new(report.clone()),
            };
            let sent = node.gossip(Some(from), CHANNEL, message.encode()).await;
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
            // There is room for one report of each node.
            let _ = survey.try_send((from, report));
        }
    }

    /// What this node sees.
    async fn report(&self, request: &SurveyRequest) -> Result<NodeReport, ApiError> {
        let parts = &self.api.parts;
        let mut denied = parts.enforcement.denied().await?.connections;
        for one in &mut denied {
            one.last = unix_now().saturating_sub(one.last);
        }
        let flows = match &request.flows {
            Some(query) => {
                // A workload that is small here may be large in all.
                let limit = query.limit.max(FlowQuery::MOST).saturating_mul(4);
                let query = FlowQuery {
                    limit: limit.min(MOST_FLOWS),
                    ..query.clone()
                };
                parts.flows.answer(query, denied.clone()).await
            }
            None => Flows::default(),
        };
        if request.only_flows {
            return Ok(NodeReport {
                node: parts.settings.name.to_string(),
                flows,
                ..NodeReport::default()
            });
        }
        let now = self.started.elapsed();
        let status = self.api.status().await?;
        let pods = self.pods().await;
        {
            let mut meter = self.meter.lock();
            if meter.is_due(now) {
                meter.add(Sample::new(now, &status, &pods));
            }
        }
        Ok(report(Inputs {
            request,
            status: &status,
            meter: &self.meter.lock(),
            pods: &pods,
            flows,
            denied,
            now: unix_now(),
        }))
    }

    async fn end_minute(&self) {
        match self.api.status().await {
            Ok(status) => {
                let sample = Sample::new(self.started.elapsed(), &status, &[]);
                self.meter.lock().end_minute(sample);
            }
            Err(error) => tracing::debug!(%error, "no history of this minute"),
        }
    }

    /// This node's pods, with the counters of their interfaces.
    async fn pods(&self) -> Vec<PodCounters> {
        let own = self.api.parts.enforcement.read(Policies::own_pods);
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
