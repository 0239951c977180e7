//! Runs this node's endpoint: carries out what `connectivity::Tester` and `connectivity::Watch`
//! decide.

mod cause;
mod endpoint;
mod offload;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::{ApiError, TestReport, TestRequest};
use futures::future::join_all;
use hostnet::errors::ResultExt as _;
use mesh::PeerView;
use mesh::links::LinkView;
use node::kernel_path::TestEndpoint;
use node::kernel_path::offer::{Offer, Ping, ProbeKind};
use tokio::sync::{broadcast, mpsc, oneshot, watch as latest};
use tokio::time::sleep;
use wire::{Mac, PeerId, PeerName};

use crate::conditions::Conditions;
use crate::connectivity::Tester;
use crate::connectivity::checks::{Outcome, Probe};
use crate::connectivity::message::{CHANNEL, Message, Target};
use crate::connectivity::patience::{mesh_delay, round_trip};
use crate::connectivity::tester::{Candidate, Input, Output};
use crate::connectivity::watch::{Own, Turn};
use crate::driver::forwarder::Forwarder;
use crate::driver::questions::TestEvent;
use crate::driver::{NodeHandle, reports};
use crate::endpoints::Endpoints;
use crate::inventory::Inventory;
use crate::reconcile::changes::Changes;
use crate::reconcile::liveness::Loops;
use crate::rules::IpFamily;
use crate::rules::packet_rules::{PacketRules, SLOW_COMMIT};
use crate::settings::Settings;
use crate::shared::random;
use crate::shortcuts::Shortcut;
use crate::state::StateDir;
use endpoint::keep_endpoint;
pub(crate) use offload::Broken;
use watch::keep_watch;

/// Queue between the tasks for messages, for the endpoint and for its permanent checks.
const QUEUE: usize = 16;
/// Queue for probes of direct routes. Further ones are lost, as on any network.
const PINGS: usize = 2048;

type Reply = oneshot::Sender<Result<TestReport, ApiError>>;

/// A command for the endpoint.
#[derive(Debug)]
pub(crate) enum Command {
    /// A test needs the endpoint.
    Attach(u64),
    /// Make the checks of the test. The links have these round trips.
    Check(Vec<Target>, BTreeMap<PeerName, Duration>),
    /// The test is over.
    Detach,
    /// Make these checks besides, from this address of the endpoint.
    Watch(IpAddr, Turn, oneshot::Sender<Vec<Outcome>>),
    /// Make these checks from the second port, in the family of this address.
    Trial(IpAddr, Vec<Probe>, oneshot::Sender<Vec<Outcome>>),
    /// Create the ports again, because another program may have changed them.
    Renew,
    /// Send a probe of a direct route.
    Probe {
        /// The destination.
        to: IpAddr,
        /// The bridge's MAC address.
        via: Mac,
        /// Its kind.
        kind: ProbeKind,
        /// What it carries.
        offer: Offer,
    },
}

/// The permanent checks have lost pods' packets to these peers.
#[derive(Debug, Clone)]
pub(crate) struct CutOff {
    pub(crate) peers: Vec<PeerId>,
    pub(crate) family: IpFamily,
}

/// What the endpoint needs.
pub(crate) struct Handles {
    pub(crate) settings: Arc<Settings>,
    pub(crate) id: PeerId,
    pub(crate) conditions: Conditions,
    pub(crate) loops: Loops,
    pub(crate) node: NodeHandle,
    pub(crate) forwarder: Forwarder,
    pub(crate) rules: PacketRules,
    pub(crate) endpoints: Arc<Endpoints>,
    pub(crate) inventory: Inventory,
    pub(crate) failed: broadcast::Sender<CutOff>,
    pub(crate) state: StateDir,
    pub(crate) shortcut: Shortcut,
    pub(crate) changes: Changes,
    /// What the last run knew of the network card.
    pub(crate) broken: Option<Broken>,
}

/// What the direct routes get from the node's endpoint.
pub(crate) struct EndpointChannels {
    /// This node's endpoint.
    pub(crate) own: latest::Receiver<Option<Own>>,
    /// Sends probes from it.
    pub(crate) commands: mpsc::Sender<Command>,
    /// Endpoints of other nodes.
    pub(crate) found: mpsc::Receiver<Found>,
    /// Probes of other nodes, and answers.
    pub(crate) pings: mpsc::Receiver<Ping>,
    /// Losses that its permanent checks have found.
    pub(crate) failed: broadcast::Receiver<CutOff>,
}

/// A peer's endpoint, and when its router told it.
pub(crate) type Found = (PeerId, TestEndpoint, Instant);

/// Returns the task that keeps the endpoint for as long as the router runs, and its channels.
pub(crate) fn take_part(
    handles: Handles,
    requests: mpsc::Receiver<TestEvent>,
) -> (EndpointChannels, impl Future<Output = &'static str>) {
    let (commands, inbox) = mpsc::channel(QUEUE);
    let (attached, own) = latest::channel(None);
    let (found_for_path, found_by_path) = mpsc::channel(PINGS);
    let (pings, received) = mpsc::channel(PINGS);
    let channels = EndpointChannels {
        own: own.clone(),
        commands: commands.clone(),
        found: found_by_path,
        pings: received,
        failed: handles.failed.subscribe(),
    };
    let task = async move {
        let (events, done) = mpsc::channel(QUEUE);
        let mut found = vec![found_for_path];
        let watches = join_all(handles.settings.ranges.networks().map(|range| {
            let (found_for_watch, endpoints) = mpsc::channel(QUEUE);
            found.push(found_for_watch);
            keep_watch(&handles, range, own.clone(), commands.clone(), endpoints)
        }));
        tokio::join!(
            decide(&handles, requests, commands, done, (own, found)),
            keep_endpoint(&handles, inbox, events, (attached, pings)),
            watches,
        );
        "the checks between nodes"
    };
    (channels, task)
}

async fn decide(
    handles: &Handles,
    mut requests: mpsc::Receiver<TestEvent>,
    commands: mpsc::Sender<Command>,
    mut done: mpsc::Receiver<Input>,
    (own, found): (latest::Receiver<Option<Own>>, Vec<mpsc::Sender<Found>>),
) {
    let started = Instant::now();
    let (me, name) = (handles.id, handles.settings.name.clone());
    let mut tester = Tester::new(me, name);
    let ticker = handles
        .loops
        .register_slow("the task of weft test", SLOW_COMMIT);
    let mut waiting: Option<Reply> = None;
    loop {
        while let Some(output) = tester.poll_output() {
            let command = match output {
                Output::Send { to, message } => {
                    let sent = handles.node.gossip(Some(to), CHANNEL, message.encode());
                    if let Err(error) = sent.await {
                        tracing::error!(%error, "cannot send a test message");
                    }
                    continue;
                }
                Output::Answer(answer) => {
                    if let Some(reply) = waiting.take() {
                        reply.send(answer).ignore("the caller may have gone");
                    }
                    continue;
                }
                Output::Attach { run } => Command::Attach(run),
                Output::Check { mut targets } => {
                    for node in handles.inventory.snapshot().nodes() {
                        if let Some(to) =
                            targets.iter_mut().find(|to| to.name.as_str() == node.name)
                        {
                            to.addresses = Vec::from_iter(BTreeSet::from_iter(node.addresses));
                        }
                    }
                    let links = links(&handles.node).await;
                    let rtts = links
                        .iter()
                        .map(|link| (link.name.clone(), round_trip(link)));
                    Command::Check(targets, rtts.collect())
                }
                Output::Detach => Command::Detach,
            };
            // The endpoint's task may be waiting for room in `done`.
            let room = loop {
                tokio::select! {
                    room = commands.reserve() => break room,
                    Some(input) = done.recv() => tester.handle(input, started.elapsed()),
                }
            };
            match room {
                Ok(room) => room.send(command),
                Err(_) => return,
            }
        }
        let due = tester.poll_timeout();
        let due = due.map(|due| due.saturating_sub(started.elapsed()));
        let input = tokio::select! {
            Some(event) = ticker.idle(requests.recv()) => match event {
                TestEvent::Gossip {
                    from,
                    name,
                    channel,
                    payload,
                } => match Message::decode(&payload).filter(|_| channel == CHANNEL) {
                    Some(Message::Where) => {
                        let own = own.borrow().map(|own| own.ready);
                        if let Some(ready) = own {
                            let here = Message::Here { ready }.encode();
                            let sent = handles.node.gossip(Some(from), CHANNEL, here).await;
                            sent.or_warn("cannot announce the test endpoint");
                        }
                        continue;
                    }
                    Some(Message::Here { ready }) => {
                        for found in &found {
                            let sent = found.try_send((from, ready, Instant::now()));
                            sent.ignore("the node is asked again");
                        }
                        continue;
                    }
                    Some(message) => Input::Message {
                        from,
                        name,
                        message,
                    },
                    None => {
                        tracing::debug!(peer = %name, channel, "invalid test message");
                        continue;
                    }
                },
                TestEvent::Ask(request, reply) => {
                    match begin(handles, &mut tester, request, started.elapsed()).await {
                        Ok(()) => waiting = Some(reply),
                        Err(error) => {
                            reply.send(Err(error)).ignore("the caller may have gone");
                        }
                    }
                    continue;
                }
            },
            Some(input) = done.recv() => input,
            () = caller_gone(&mut waiting) => {
                waiting = None;
                Input::Abandoned
            }
            () = sleep(due.unwrap_or_default()), if due.is_some() => Input::Timeout,
        };
        tester.handle(input, started.elapsed());
    }
}

/// Returns when the caller of a test has gone.
async fn caller_gone(waiting: &mut Option<Reply>) {
    match waiting {
        Some(reply) => reply.closed().await,
        None => pending().await,
    }
}

/// Begins a test among the nodes in the request, or all nodes.
async fn begin(
    handles: &Handles,
    tester: &mut Tester,
    request: TestRequest,
    now: Duration,
) -> Result<(), ApiError> {
    let mut nodes = nodes(&handles.node, handles.id, &handles.settings.name).await;
    if request.nodes.is_empty() {
        forget_removed(&handles.node, &mut nodes).await?;
    } else {
        if let Some(unknown) = request.nodes.iter().find(|name| !nodes.contains_key(name)) {
            return Err(ApiError::not_found(
                format!("no node is named {unknown}"),
                "run weft status peers for the names",
            ));
        }
        nodes.retain(|name, _| request.nodes.contains(name));
    }
    let run = random::number().map_err(|error| ApiError::internal(error.to_string(), ""))?;
    let delay = mesh_delay(&links(&handles.node).await);
    tester.begin(run, nodes.into_values().collect(), delay, now)
}

/// The links to all peers.
pub(crate) async fn links(node: &NodeHandle) -> Vec<LinkView> {
    node.read(node::Node::peer_links).await.unwrap_or_default()
}

/// All known nodes, this one included.
pub(crate) async fn nodes(
    node: &NodeHandle,
    id: PeerId,
    name: &PeerName,
) -> BTreeMap<PeerName, Candidate> {
    let own = Candidate {
        id,
        name: name.clone(),
        version: Some(env!("CARGO_PKG_VERSION").to_owned()),
        unreachable: None,
    };
    // A machine that was reinstalled appears twice, with an old and a new identity.
    let mut nodes = BTreeMap::new();
    let mut peers = node.peers().await;
    peers.sort_by_key(|peer| peer.hops.is_some());
    for candidate in peers.into_iter().map(candidate).chain([own]) {
        nodes.insert(candidate.name.clone(), candidate);
    }
    nodes
}

/// Leaves out unreachable nodes that roam, or were removed from the cluster.
pub(crate) async fn forget_removed(
    node: &NodeHandle,
    nodes: &mut BTreeMap<PeerName, Candidate>,
) -> Result<(), ApiError> {
    let plan = reports::allocations(node).await?.peers;
    let gone = plan.into_iter().filter(|node| node.gone);
    let mut excused = reports::read(node, |node, _| node.mesh().roaming()).await?;
    excused.extend(gone.map(|node| node.name));
    nodes.retain(|name, node| node.unreachable.is_none() || !excused.contains(name));
    Ok(())
}

fn candidate(peer: PeerView) -> Candidate {
    let unreachable = peer.hops.is_none().then(|| match peer.reason {
        Some(reason) => format!("unreachable: {reason}"),
        None => "unreachable".to_owned(),
    });
    Candidate {
        id: peer.id,
        name: peer.name,
        version: peer.version,
        unreachable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::tests::stuck_node;
    use crate::endpoints::reconciler_tests::endpoints;
    use crate::host::tests::machine::{on_machine, pass};

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn stuck_test_fails_the_liveness_probe_and_a_missing_address_does_not() {
        on_machine("stuck-test", &[], async |mut machine| {
            let handles = Handles {
                forwarder: Forwarder::default(),
                inventory: Inventory::new(&machine.settings, std::iter::empty()),
                shortcut: Shortcut::default(),
                endpoints: endpoints(&machine, stuck_node()),
                state: StateDir::new(&machine.settings.state_dir),
                broken: None,
                changes: Changes::default(),
                settings: machine.settings,
                id: PeerId([1; 8]),
                conditions: Conditions::default(),
                loops: machine.bench.loops.clone(),
                node: stuck_node(),
                rules: machine.rules,
                failed: broadcast::Sender::new(1),
            };
            let (requests, inbox) = mpsc::channel(1);
            machine.bench.tasks.spawn(take_part(handles, inbox).1);
            pass(100_000).await;
            assert_eq!(machine.bench.stuck(), [""; 0]);
            let ask = TestEvent::Ask(TestRequest::default(), oneshot::channel().0);
            requests.send(ask).await.unwrap();
            pass(100_000).await;
            assert_eq!(machine.bench.stuck(), ["the task of weft test"]);
        });
    }
}
