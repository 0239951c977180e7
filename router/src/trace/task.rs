//! Watches for other nodes, and asks them to watch for callers of the API and for failing flows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use control::{ApiError, MissingNode, TraceReport, TraceRequest, first_few};
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use hostnet::errors::ResultExt as _;
use hostnet::nft::Nft;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};
use wire::{PeerId, PeerName};

use super::kept::KeptTraces;
use super::question::{self, MAX_NODES, Owners};
use super::round::{MARGIN_MILLIS, Observation, Round};
pub(crate) use super::watch::Watcher;
use super::{MAX_EVENTS, MAX_PASSES, Message, Reasons, Watch, Watched};
use crate::connectivity::task::nodes;
use crate::connectivity::tester::Candidate;
use crate::driver::NodeHandle;
use crate::driver::questions::{Event, TRACES, TraceEvent};
use crate::flows::reader::FlowReader;
use crate::inventory::may_be_service;
use crate::kube::Services;
use crate::rules::trace::{self, Filter};
use crate::shared::kubernetes::in_pod_or;
use crate::shared::{Shared, random};

/// Most watches of a node at once, and most traces that it makes for callers.
pub(super) const MAX_WATCHES: usize = 6;
/// Those that problems leave free. When a server fails, the nodes of all its clients ask at once.
const WATCHES_FOR_CALLERS: usize = 3;
/// A further watch follows each translation that was not known: a Service, and masquerading after it.
const MAX_ROUNDS: usize = 3;
/// How long a node may take beyond the watch itself.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// A caller gets "not yet" after this time, within the API's deadline.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// A trace ends, and its result is forgotten, if no caller has asked for this long.
const CALLER_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest name in bytes: a namespace, a slash and a pod.
const MAX_NAME_LEN: usize = 63 + 1 + 253;

/// What the task needs.
pub(crate) struct Handles {
    pub(crate) id: PeerId,
    pub(crate) node: NodeHandle,
    pub(crate) services: Services,
    pub(crate) watcher: Watcher,
    pub(crate) flows: FlowReader,
    pub(crate) kept: KeptTraces,
}

type Outcome = futures::future::Shared<BoxFuture<'static, Result<TraceReport, ApiError>>>;
type Replies = BTreeMap<(u64, PeerId), oneshot::Sender<Result<Watched, String>>>;

#[derive(Clone)]
pub(super) struct Tracer {
    pub(super) handles: Arc<Handles>,
    watches: Arc<Semaphore>,
    /// The callers' traces. Callers with the same request share one.
    running: Shared<BTreeMap<TraceRequest, Outcome>>,
    /// The nodes whose results are awaited, by run.
    awaited: Shared<Replies>,
}

/// Takes part for as long as the router runs.
pub(crate) async fn take_part(
    handles: Handles,
    mut events: mpsc::Receiver<TraceEvent>,
) -> &'static str {
    let cleared = spawn_blocking(|| trace::clear(&mut Nft::open()?)).await;
    cleared.ignore("without nftables there are no tables");
    let tracer = Tracer {
        handles: Arc::new(handles),
        watches: Arc::new(Semaphore::new(MAX_WATCHES)),
        running: Shared::default(),
        awaited: Shared::default(),
    };
    let (mut tasks, mut answers) = (JoinSet::new(), BTreeMap::<_, AbortHandle>::new());
    tasks.spawn(tracer.handles.kept.clone().keep(tracer.clone()));
    while let Some(event) = events.recv().await {
        while tasks.try_join_next().is_some() {}
        answers.retain(|_, task| !task.is_finished());
        let tracer = tracer.clone();
        match event {
            Event::Ask(request, mut reply) => {
                let outcome = tracer.outcome(&request, &mut tasks);
                tasks.spawn(async move {
                    let answer = async {
                        let outcome = outcome?;
                        let result = timeout(POLL_TIMEOUT, outcome.clone()).await.ok();
                        if result.is_some() {
                            tracer.forget(&outcome);
                        }
                        result.transpose()
                    };
                    tokio::select! {
                        answer = answer => reply.send(answer).ignore("the caller may have gone"),
                        () = reply.closed() => {}
                    }
                });
            }
            Event::Gossip { from, payload, .. } => match serde_json::from_slice(&payload) {
                Ok(Message::Watch(watch)) => {
                    let key = (watch.run, from);
                    answers.insert(
                        key,
                        tasks.spawn(async move { tracer.answer(from, watch).await }),
                    );
                }
                Ok(Message::Stop { run }) => answers
                    .remove(&(run, from))
                    .iter()
                    .for_each(AbortHandle::abort),
                Ok(Message::Watched { run, watched }) => {
                    if let Some(reply) = tracer.awaited.lock().remove(&(run, from)) {
                        reply.send(watched).ignore("the trace may be over");
                    }
                }
                Err(error) => tracing::debug!(%error, "trace message refused"),
            },
        }
    }
    "the traces"
}

impl Tracer {
    /// The running trace with this request, or a new one.
    fn outcome(
        &self,
        request: &TraceRequest,
        tasks: &mut JoinSet<()>,
    ) -> Result<Outcome, ApiError> {
        let mut running = self.running.lock();
        if let Some(outcome) = running.get(request) {
            return Ok(outcome.clone());
        }
        if running.len() >= MAX_WATCHES {
            let message = format!("this node already makes {MAX_WATCHES} traces");
            return Err(ApiError::conflict(message, "try again when one has ended"));
        }
        let (tracer, asked) = (self.clone(), request.clone());
        let outcome = async move { tracer.trace_named(&asked).await }
            .boxed()
            .shared();
        running.insert(request.clone(), outcome.clone());
        let (tracer, awaited) = (self.clone(), outcome.clone());
        tasks.spawn(async move {
            // Two references are this task's and the list's. Further ones are those of callers.
            let mut called = Instant::now();
            while called.elapsed() < CALLER_TIMEOUT {
                match timeout(CALLER_TIMEOUT / 4, awaited.clone()).await {
                    Ok(_) => sleep(CALLER_TIMEOUT).await,
                    Err(_) if awaited.strong_count() > Some(2) => called = Instant::now(),
                    Err(_) => {}
                }
            }
            tracer.forget(&awaited);
        });
        Ok(outcome)
    }

    /// The next caller with the same request wants a new trace.
    fn forget(&self, outcome: &Outcome) {
        self.running
            .lock()
            .retain(|_, other| !other.ptr_eq(outcome));
    }

    async fn trace_named(&self, request: &TraceRequest) -> Result<TraceReport, ApiError> {
        let secs = match request.secs {
            0 => TraceRequest::DEFAULT_SECS,
            secs if secs <= TraceRequest::MAX_SECS => secs,
            secs => {
                let remedy = format!("the limit is {} s", TraceRequest::MAX_SECS);
                return Err(ApiError::bad_request(
                    format!("{secs} s is too long for a trace"),
                    remedy,
                ));
            }
        };
        let names = [&request.from, &request.to, &request.port];
        if let Some(name) = names.iter().find(|name| name.len() > MAX_NAME_LEN) {
            let message = format!("a name of {} bytes is too long", name.len());
            return Err(ApiError::bad_request(
                message,
                format!("the limit is {MAX_NAME_LEN}"),
            ));
        }
        let cluster = self.handles.watcher.inventory.snapshot().cluster();
        let mut services = [None, None];
        for (service, name) in services.iter_mut().zip(names) {
            // A workload and its Service often have one name. The Service has both meanings.
            if name.contains('/') && name == &request.to || may_be_service(&cluster, name) {
                *service = self.handles.services.find(name).await;
            }
        }
        let (filter, notes) = question::filter(request, &cluster, &services)?;
        let mut report = self.trace(&filter, secs, false).await;
        report.notes.splice(..0, notes);
        Ok(report)
    }

    pub(super) async fn trace(&self, asked: &Filter, secs: u64, is_automatic: bool) -> TraceReport {
        let Handles {
            id, node, watcher, ..
        } = &*self.handles;
        let name = &watcher.settings.name;
        let before = watcher.inventory.snapshot().cluster();
        let members = nodes(node, *id, name).await;
        let [mut watchers, mut left_out] = Owners::new(&[&before]).watchers(asked, name.as_str());
        let mut watch = Watch {
            run: 0,
            filter: asked.clone(),
            secs,
            is_automatic,
        };
        let mut report = TraceReport::default();
        for _ in 0..MAX_ROUNDS {
            watch.run = random::number().unwrap_or_default();
            let (observations, unwatched) = self.ask_all(&watchers, &members, &watch).await;
            // Pods may have begun or ended meanwhile.
            let owners = Owners::new(&[&watcher.inventory.snapshot().cluster(), &before]);
            let (asked, watched) = (asked.clone(), watch.filter.clone());
            let joined = spawn_blocking(move || {
                let round = Round::new(&asked, &watched, &owners, &observations);
                let (mut report, unexplained) = round.report();
                report
                    .notes
                    .extend(blind_spots(&observations, &unexplained));
                (report, round.widened())
            });
            let Ok((joined, (wider, nodes))) = joined.await else {
                break;
            };
            // A rare client may not come again.
            if joined.connections == 0 && report.connections > 0 {
                break;
            }
            report = TraceReport {
                secs,
                unwatched,
                ..joined
            };
            if wider == watch.filter && nodes.is_subset(&watchers) {
                break;
            }
            let more = Vec::from_iter(nodes.difference(&watchers).take(MAX_NODES).cloned());
            watchers.extend(more);
            watch.filter = wider;
        }
        left_out.retain(|node| !report.nodes.contains(node));
        report
            .unwatched
            .extend((!left_out.is_empty()).then(|| MissingNode {
                name: first_few(left_out, 1),
                reason: format!("a trace covers {MAX_NODES} nodes of clients"),
            }));
        report
    }

    async fn ask_all(
        &self,
        watchers: &BTreeSet<String>,
        members: &BTreeMap<PeerName, Candidate>,
        watch: &Watch,
    ) -> (BTreeMap<String, Observation>, Vec<MissingNode>) {
        let member = |name: &String| members.get(&name.parse().ok()?);
        let began = Instant::now();
        let results = join_all(
            watchers
                .iter()
                .map(|name| self.ask(member(name), watch, began)),
        );
        let (mut observations, mut unwatched) = (BTreeMap::new(), Vec::new());
        for (name, result) in watchers.iter().cloned().zip(results.await) {
            match result {
                Ok(observation) => drop(observations.insert(name, observation)),
                Err(reason) => unwatched.push(MissingNode { name, reason }),
            }
        }
        (observations, unwatched)
    }

    /// Lets one node watch. The result has times since `began`.
    async fn ask(
        &self,
        node: Option<&Candidate>,
        watch: &Watch,
        began: Instant,
    ) -> Result<Observation, String> {
        let node = node.ok_or("it has no router")?;
        let watched = match &node.unreachable {
            Some(reason) => return Err(reason.clone()),
            None if node.id == self.handles.id => self.watch(watch.clone()).await?,
            None => {
                let (reply, result) = oneshot::channel();
                self.awaited.lock().insert((watch.run, node.id), reply);
                let _awaited = Awaited(self, watch.run, node.id);
                self.send(node.id, &Message::Watch(watch.clone())).await;
                let result = timeout(Duration::from_secs(watch.secs) + REPLY_TIMEOUT, result).await;
                result
                    .ok()
                    .and_then(Result::ok)
                    .ok_or("its router does not answer")??
            }
        };
        if watched.passes.len() > MAX_PASSES || watched.events.len() > MAX_EVENTS {
            return Err("its answer exceeds the limits".to_owned());
        }
        let now = i64::try_from(began.elapsed().as_millis()).unwrap_or(0);
        Ok(Observation {
            start_millis: now - i64::from(watched.age_millis) - i64::from(watched.millis),
            watched,
        })
    }

    async fn answer(&self, to: PeerId, watch: Watch) {
        let (run, watched) = (watch.run, self.watch(watch).await);
        self.send(to, &Message::Watched { run, watched }).await;
    }

    async fn watch(&self, watch: Watch) -> Result<Watched, String> {
        let Watch {
            run,
            filter,
            secs,
            is_automatic,
        } = watch;
        if !filter.is_within_limits() || filter.protocol.is_none() || secs > TraceRequest::MAX_SECS
        {
            return Err("the request exceeds its limits".to_owned());
        }
        let reserved = if is_automatic { WATCHES_FOR_CALLERS } else { 0 };
        let permit = Arc::clone(&self.watches).try_acquire_owned().ok();
        let permit = permit.filter(|_| self.watches.available_permits() >= reserved);
        let permit = permit.ok_or("it takes part in too many traces, try again")?;
        let duration = Duration::from_secs(secs) + Duration::from_millis(MARGIN_MILLIS);
        let (watcher, (done, result)) = (self.handles.watcher.clone(), oneshot::channel());
        spawn_blocking(move || {
            let watched = watcher.watch(run, &filter, duration, || !done.is_closed());
            drop(permit);
            done.send(watched).ignore("the router may be stopping");
        });
        let watched = result.await.map_err(|_| "its router is stopping")?;
        watched.map_err(|error| format!("{error:#}"))
    }

    async fn send(&self, to: PeerId, message: &Message) {
        // Addresses, numbers and texts can always be written as JSON.
        let payload = serde_json::to_vec(message).unwrap_or_default();
        let sent = self.handles.node.gossip(Some(to), TRACES, payload).await;
        sent.or_warn("cannot send a message of a trace");
    }
}

/// Stops another node's watch if the trace ends before its result has come.
struct Awaited<'a>(&'a Tracer, u64, PeerId);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        let (tracer, run, node) = (self.0.clone(), self.1, self.2);
        if self.0.awaited.lock().remove(&(run, node)).is_some()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move { tracer.send(node, &Message::Stop { run }).await });
        }
    }
}

/// What the nodes have not seen. A drop reason could explain failures on the nodes `unexplained`.
fn blind_spots(
    observations: &BTreeMap<String, Observation>,
    unexplained: &BTreeSet<String>,
) -> Vec<String> {
    let (mut sampled, mut unserved, mut notes) = (Vec::new(), Vec::new(), Vec::new());
    for (node, Observation { watched, .. }) in observations {
        sampled.extend((!watched.sampled.is_empty()).then_some(node));
        match &watched.reasons {
            _ if !unexplained.contains(node) => {}
            Reasons::Complete => {}
            Reasons::NotServed => unserved.push(node),
            Reasons::Incomplete(why) => {
                notes.push(format!("drop reasons from {node} are missing: {why}"))
            }
        }
    }
    if !sampled.is_empty() {
        let nodes = first_few(sampled, 3);
        notes.push(format!(
            "{nodes} saw more packets than a trace follows, so the counts are a sample"
        ));
    }
    if !unserved.is_empty() {
        let nodes = first_few(unserved, 3);
        let remedy = in_pod_or(
            "set the chart value dropReasons",
            "run this there as root, or weft trace --serve",
        );
        notes.push(format!(
            "no drop reasons from {nodes}, which also show drops inside pods: {remedy}"
        ));
    }
    notes
}
