//! The task that owns the node: it passes on what arrives, and does what the node decides.
//!
//! Nothing here waits for a peer, the disk or another task. Each has a queue with a limit.

mod bare;
mod connection;
mod connections;
mod dial;
mod disk;
pub(crate) mod follow;
pub mod forwarder;
mod groups;
mod handle;
pub mod ipam_store;
mod keys;
mod lateness;
mod link_use;
mod listener;
pub(crate) mod members;
pub(crate) mod mesh_config;
pub(crate) mod names;
mod outlets;
mod pool_status;
mod probes;
pub mod questions;
pub mod refusal;
pub mod reports;
mod requests;
mod secure;
pub mod targets;
mod traffic;
pub(crate) mod underlay;

use std::collections::BTreeMap;
use std::iter::from_fn;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use hostnet::errors::ResultExt as _;
use ipam::{NodeBlock, Notice, Universe};
use mesh::ConnId;
use mesh::links::LinkInput;
use node::timing::{IDLE_TICK_INTERVAL, TICK_INTERVAL};
use node::{Node, Output, RequestError, SessionEvent, TargetChanges};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, sleep_until, timeout};

use wire::{OwnedRange, Trouble};

use crate::shared::clock::unix_ms;
use crate::state::{StateDir, StateFile};
pub use bare::{Bare, start_bare};
use connection::Transport;
use connections::{AbortOnDrop, Connections};
use datapath::{Datapath, ProbeArrival, Prober, SealEvent};
use disk::{Disk, DiskReport, Job, Location};
use handle::Request;
pub use handle::{GossipTooLarge, NodeHandle, NodeView};
pub use keys::Keys;
use lateness::Lateness;
pub use listener::listen;
pub use outlets::Outlets;
use outlets::{Unpublished, log_link};
use probes::Probes;
use requests::Callers;
pub use secure::ControlKeys;
use secure::SecureError;

/// Reports from other tasks and the disk.
#[derive(Debug)]
enum Report {
    Input(mesh::Input),
    /// The peer does not read what is sent to it.
    Stuck(ConnId, String),
    /// A dial succeeded.
    Dialled(ConnId, Transport, SocketAddr),
    /// The other side of an incoming connection has sent data or, with a password, proven to be a
    /// member.
    Admitted(Transport, SocketAddr),
    /// A dial has reached `weft join`, which treats the connection as its own call.
    Joining(TcpStream, SocketAddr),
    /// The other side of an incoming connection is not a member.
    Refused(SocketAddr, SecureError),
    Disk(DiskReport),
    /// These targets are on disk, or why they are not.
    TargetsStored(Result<TargetChanges, String>),
}

/// Queue of requests. When it is full, callers wait.
const REQUEST_QUEUE: usize = 256;
/// Queue of reports, each of at most [`connection::READ_LEN`] bytes. When it is full, readers wait,
/// and TCP makes the peers wait.
const REPORT_QUEUE: usize = 1024;
/// The disk has a queue of its own, so that a busy mesh does not look like a slow disk.
const DISK_QUEUE: usize = 4;

/// Most probes, and most handshakes, between two other events.
const DATAGRAMS: usize = 64;

/// Accepted connections that are not processed yet. The kernel queues the others.
const ACCEPT_QUEUE: usize = 16;
/// Time limit for notifying the peers when this node stops.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends and receives datagrams of the control plane on the underlay.
#[derive(Debug)]
pub struct UnderlaySockets {
    /// Sends probes.
    pub prober: Prober,
    /// Incoming probes.
    pub probes: mpsc::Receiver<ProbeArrival>,
    /// Handshakes, and requests for keys.
    pub seal_events: mpsc::Receiver<SealEvent>,
    /// The workers' keys, if this node has a password.
    pub seals: Option<Keys>,
}

/// The state of the address pool is being read. Requests wait until that is done.
#[derive(Debug)]
pub struct Opening(
    oneshot::Receiver<Result<(), RequestError>>,
    disk::StoreCheck,
);

impl Opening {
    /// The task that restores the file if it is deleted.
    pub fn store_check(&self) -> impl crate::reconcile::Reconciler + use<> {
        self.1.clone()
    }

    /// Waits until the address pool answers requests.
    ///
    /// # Errors
    /// Its file is in use, damaged or not accessible. The state of another node or range is no
    /// error: existing addresses are served, and no new ones are allocated.
    pub async fn finish(self) -> anyhow::Result<()> {
        let opened = self.0.await.context("the node has stopped")?;
        let opened = opened.map_err(|error| match error {
            RequestError::Disk(text) => anyhow::anyhow!(text),
            error => anyhow::anyhow!("{error}: {}", error.remedy()),
        });
        opened.context("cannot start the address pool")
    }
}

/// Listens on `listen` and starts the node in the current runtime. With `keys`, connections are
/// encrypted, and only those of members reach the node. Without an underlay, no probes are sent.
///
/// # Errors
/// The port is not available, or the range is invalid. The error names it and the remedy.
pub fn start(
    mut config: node::Config,
    listen: SocketAddr,
    state: StateDir,
    keys: Option<ControlKeys>,
    underlay: Option<UnderlaySockets>,
    outlets: Outlets,
) -> anyhow::Result<(NodeHandle, Opening)> {
    let listener = listener::bind(listen)?;
    let address = listener.local_addr()?;
    if listen.port() == 0 {
        config.mesh.me.control_port = address.port();
    }
    let (requests, inbox) = mpsc::channel(REQUEST_QUEUE);
    let (reports, reported) = mpsc::channel(REPORT_QUEUE);
    let (disk_reports, of_disk) = mpsc::channel(DISK_QUEUE);
    let (arrivals, arrived) = mpsc::channel(ACCEPT_QUEUE);
    let disk = match &config.addresses {
        Some(addresses) => {
            let location = Location {
                state_dir: state.path().to_owned(),
                me: addresses.me.clone(),
                range: Universe::new(addresses.range)?,
            };
            Some(Disk::start(location, disk_reports)?)
        }
        None => None,
    };
    let store_check = disk.as_ref().map(Disk::check).unwrap_or_default();
    let targets = config.targets.changes().clone();
    let (opened, opening) = oneshot::channel();
    let (owners_sender, owners) = watch::channel(Vec::new());
    let (block_sender, blocks) = watch::channel(Vec::new());
    let (revision_sender, revision) = watch::channel(0);
    let mut node = Node::start(config, Duration::ZERO)?;
    if let Some(inventory) = &outlets.inventory {
        for (id, peer) in inventory.snapshot().peers() {
            let saved = node::Input::Recall(id, peer.name.clone(), peer.encoded_records());
            node.handle(saved, Duration::ZERO);
        }
    }
    if let Some(links) = outlets.forwarder.with(Datapath::inherited) {
        node.handle(node::Input::Inherit(links), Duration::ZERO);
    }
    let accepting = tokio::spawn(listener::accept(listener, arrivals));
    let started = Instant::now();
    let (prober, probes, seal_events, seals) = match underlay {
        Some(underlay) => (
            Some(underlay.prober),
            underlay.probes,
            underlay.seal_events,
            underlay.seals,
        ),
        None => (None, mpsc::channel(1).1, mpsc::channel(1).1, None),
    };
    let driver = Driver {
        node,
        started,
        connections: Connections::new(keys, reports.clone(), outlets.loops.clone()),
        reports,
        targets,
        state,
        _accepting: AbortOnDrop(accepting),
        probes: Probes::new(prober),
        keys: seals,
        disk,
        deleted: None,
        callers: Callers::default(),
        opened: Some(opened),
        owners: owners_sender,
        blocks: block_sender,
        revision: revision_sender,
        has_worked: true,
        outlets,
        gossip_dropped: 0,
        lateness: Lateness::default(),
        unpublished: Unpublished::default(),
        unsent: Vec::new(),
    };
    let inboxes = Inboxes {
        requests: inbox,
        reports: reported,
        disk: of_disk,
        arrivals: arrived,
        probes,
        seal_events,
    };
    tokio::spawn(driver.run(inboxes));
    let handle = NodeHandle {
        requests,
        address,
        started,
        owners,
        blocks,
        revision,
        link_use: Default::default(),
        manual_removal: Default::default(),
    };
    Ok((handle, Opening(opening, store_check)))
}

/// What the task waits for.
struct Inboxes {
    requests: mpsc::Receiver<Request>,
    reports: mpsc::Receiver<Report>,
    disk: mpsc::Receiver<Report>,
    arrivals: mpsc::Receiver<(TcpStream, SocketAddr)>,
    probes: mpsc::Receiver<ProbeArrival>,
    seal_events: mpsc::Receiver<SealEvent>,
}

impl Inboxes {
    /// Whether anything from peers waits.
    fn has_backlog(&self) -> bool {
        !(self.reports.is_empty() && self.probes.is_empty() && self.seal_events.is_empty())
    }
}

/// The task's state.
struct Driver {
    node: Node,
    /// Zero of the node's clock.
    started: Instant,
    connections: Connections,
    reports: mpsc::Sender<Report>,
    /// The targets on disk.
    targets: TargetChanges,
    state: StateDir,
    /// Holds the port while the node runs.
    _accepting: AbortOnDrop,
    probes: Probes,
    /// The keys of the data path, if this node has a password.
    keys: Option<Keys>,
    /// `None` once its files are closed.
    disk: Option<Disk>,
    /// Why the file of the address pool, which somebody deleted, could not be restored.
    deleted: Option<RequestError>,
    callers: Callers,
    /// Told once when the address pool answers requests.
    opened: Option<oneshot::Sender<Result<(), RequestError>>>,
    owners: watch::Sender<Vec<OwnedRange>>,
    blocks: watch::Sender<Vec<NodeBlock>>,
    revision: watch::Sender<u64>,
    /// Whether the node has had an input since the last turn.
    has_worked: bool,
    outlets: Outlets,
    gossip_dropped: u64,
    lateness: Lateness,
    unpublished: Unpublished,
    /// Probes that could not be sent, for the next turn of the loop. Each input runs the timers, which
    /// may send further probes without end.
    unsent: Vec<LinkInput>,
}

impl Driver {
    async fn run(mut self, mut inboxes: Inboxes) {
        let ticker = self.outlets.loops.register("the node");
        let mut next_turn = self.outlets.loops.next(IDLE_TICK_INTERVAL);
        let (mut has_backlog, mut deadline) = (false, Duration::ZERO);
        loop {
            self.note_delay(self.now().saturating_sub(deadline));
            self.take_datagrams(&mut inboxes);
            if has_backlog != inboxes.has_backlog() {
                has_backlog = !has_backlog;
                self.handle(node::Input::Link(LinkInput::Backlog(has_backlog)));
            }
            // The writers of closed connections go on until their queues are empty.
            drop(self.carry_out());
            let due = [
                self.node.poll_timeout(),
                self.unpublished.due(),
                (!self.unsent.is_empty()).then_some(Duration::ZERO),
            ]
            .into_iter()
            .flatten()
            .min();
            if !self.is_at_rest() {
                next_turn = next_turn.min(self.outlets.loops.next(TICK_INTERVAL));
            }
            let until_turn = next_turn.saturating_duration_since(tokio::time::Instant::now());
            let wait = due.map_or(until_turn, |due| due.saturating_sub(self.now()));
            deadline = self.now() + wait.min(until_turn);
            tokio::select! {
                request = ticker.idle(inboxes.requests.recv()) => match request {
                    Some(request) => self.answer(request),
                    None => return,
                },
                report = inboxes.reports.recv() => match report {
                    Some(report) => self.take(report),
                    None => return,
                },
                Some(report) = inboxes.disk.recv() => self.take(report),
                Some((stream, remote)) = inboxes.arrivals.recv() => self.examine(stream, remote),
                Some(probe) = inboxes.probes.recv() => self.handle(node::Input::Link(probes::arrived(probe))),
                Some(event) = inboxes.seal_events.recv() => {
                    self.handle(node::Input::Session(keys::session_event(event)));
                }
                () = sleep_until(next_turn) => {
                    next_turn = self.outlets.loops.next(IDLE_TICK_INTERVAL);
                    if self.disk.as_ref().is_some_and(Disk::has_ended) {
                        tracing::error!("the thread for the disk has ended");
                        return;
                    }
                    while let Ok(report) = inboxes.disk.try_recv() {
                        self.take(report);
                    }
                    self.take_turn();
                }
                () = sleep(wait), if due.is_some() => self.handle(node::Input::Timeout),
            }
        }
    }

    /// Probes and handshakes come before gossip, because a late answer counts as lost.
    fn take_datagrams(&mut self, inboxes: &mut Inboxes) {
        for failed in std::mem::take(&mut self.unsent) {
            self.handle(node::Input::Link(failed));
        }
        for event in from_fn(|| inboxes.seal_events.try_recv().ok()).take(DATAGRAMS) {
            self.handle(node::Input::Session(keys::session_event(event)));
        }
        for probe in from_fn(|| inboxes.probes.try_recv().ok()).take(DATAGRAMS) {
            self.handle(node::Input::Link(probes::arrived(probe)));
        }
    }

    fn note_delay(&mut self, delay: Duration) {
        self.lateness.note(delay, self.now());
        let slowdown = self.lateness.slowdown(self.now());
        if self.outlets.loops.set_slowdown(slowdown) {
            tracing::debug!(?slowdown, "timeouts follow the router's own delay");
            self.handle(node::Input::Slowdown(slowdown));
        }
    }

    /// Whether the next turn would find nothing new. After a delay, turns show whether it recurs.
    fn is_at_rest(&self) -> bool {
        !(self.has_worked
            || self.lateness.has_recent(self.now())
            || self.disk.as_ref().is_some_and(Disk::is_working)
            || self.keys.as_ref().is_some_and(Keys::has_inherited))
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn handle(&mut self, input: node::Input) {
        let now = self.now();
        self.has_worked = true;
        // Otherwise nobody would release the addresses of callers that have given up.
        for ticket in self.callers.abandoned() {
            self.node.handle(node::Input::Cancelled(ticket), now);
        }
        self.node.handle(input, now);
    }

    fn mesh(&mut self, input: mesh::Input) {
        self.handle(node::Input::Mesh(input));
    }

    fn mesh_all(&mut self, inputs: impl IntoIterator<Item = mesh::Input>) {
        for input in inputs {
            self.mesh(input);
        }
    }

    /// Reports what has no event of its own: each second, unless the node is at rest.
    fn take_turn(&mut self) {
        self.handle(node::Input::Clock(unix_ms()));
        let disk = self.disk.as_mut();
        if let Some(failed) = disk.and_then(|disk| disk.overdue(Instant::now())) {
            // The start goes on without the store.
            if let Some(opened) = self.opened.take() {
                opened
                    .send(Ok(()))
                    .ignore("fails only when the router stops");
            }
            self.handle(failed);
        }
        if let Some(active) = self.keys.as_mut().map(Keys::active) {
            self.handle(node::Input::Session(SessionEvent::Active(active)));
        }
        if let Some(addresses) = self.node.addresses() {
            let deleted = self.deleted.iter().map(|error| Notice {
                kind: Trouble::IpamDisk,
                message: error.with_remedy(),
            });
            let notices = deleted.chain(addresses.notices()).collect();
            self.outlets.update_notices(notices);
        }
        self.has_worked = false;
    }

    fn examine(&mut self, stream: TcpStream, remote: SocketAddr) {
        let known = self.node.is_known_address(remote.ip(), self.now());
        let invitation = self.node.mesh().members().invitation().cloned();
        self.connections.examine(stream, remote, known, invitation);
    }

    fn answer(&mut self, request: Request) {
        match request {
            Request::View(reply) => reply.send(self.view()).ignore("the caller may have gone"),
            Request::Read(read) => (read.0)(&self.node, self.now()),
            Request::Input(input) => {
                if let node::Input::OwnAddresses(own) = &input {
                    let inputs = self.connections.set_own_addresses(own);
                    self.mesh_all(inputs);
                }
                self.handle(input);
            }
            // The caller notices that its reply is dropped.
            Request::Pool(..) | Request::Join(..) if self.disk.is_none() => {}
            Request::Pool(request, reply) => {
                let ticket = self.callers.add(reply);
                self.handle(node::Input::Request(ticket, request));
            }
            Request::Join(request, reply) => {
                let ticket = self.callers.add(reply);
                self.handle(node::Input::Join(ticket, request));
            }
            Request::Members(change, reply) => {
                let changed = self.node.change_members(change, self.now());
                drop(self.carry_out());
                let state = self.state.clone();
                tokio::spawn(async move {
                    let saved = state.saved(StateFile::Members, handle::DEADLINE).await;
                    let answer = saved.map(|()| changed);
                    reply.send(answer).ignore("the caller may have gone");
                });
            }
            Request::Passwords(passwords) => {
                let inputs = self.connections.set_passwords(passwords.clone());
                self.mesh_all(inputs);
                self.handle(node::Input::Session(SessionEvent::Passwords(passwords)));
                // Their password is unknown.
                self.keys.iter_mut().for_each(Keys::end_inherited);
            }
            Request::Restored { start, seed, signs } => {
                self.handle(node::Input::Session(SessionEvent::Restored { start, seed }));
                drop(self.carry_out());
                self.keys.iter_mut().for_each(|keys| keys.restored(signs));
                let reason = "machine restored from a snapshot";
                let inputs = self.connections.end_secured(reason, |_| false);
                self.mesh_all(inputs);
            }
            Request::Leave(reply) => {
                self.mesh(mesh::Input::Stop);
                let writers = self.carry_out();
                tokio::spawn(async move {
                    flush(writers).await;
                    reply.send(()).ignore("the caller may have gone");
                });
            }
            Request::Close(reply) => {
                // They notice that their replies are dropped.
                self.callers = Callers::default();
                if let Some(mut disk) = self.disk.take() {
                    disk.ask(Job::Close(reply));
                }
            }
        }
    }

    fn view(&self) -> NodeView {
        let (mesh, now) = (self.node.mesh(), self.now());
        let (sessions, keys) = (self.node.sessions(), self.keys.as_ref());
        let addresses = self.node.addresses();
        let view = |id| Some((id, sessions?.view(id, now)?));
        let peers = keys.into_iter().flat_map(Keys::peers);
        let links = self.node.peer_links(now);
        // An inherited link shows that its peer is not missing.
        let up = links
            .iter()
            .filter(|link| link.state == mesh::links::LinkState::Up);
        let up: std::collections::BTreeSet<_> = up.map(|link| &link.name).collect();
        let awaited = mesh.awaited().filter(|peer| !up.contains(&peer.name));
        NodeView {
            peers: mesh.peers(now).into_iter().chain(awaited).collect(),
            targets: mesh.targets(now),
            links,
            link_table: self.node.links().clone(),
            now,
            named: self.node.targets().clone(),
            late: self.lateness.longest(now),
            left: mesh.has_left(),
            answered: mesh.is_answered(),
            announcements_evicted: self.node.announcements_evicted(),
            counters: mesh.counters(),
            password_refusal: mesh.password_refusal().map(str::to_owned),
            connections: self.connections.counters(),
            gossip_dropped: self.gossip_dropped
                + addresses.map_or(0, |pool| pool.counters().dropped),
            sessions: peers.filter_map(view).collect::<BTreeMap<_, _>>(),
            session_counters: sessions.map(node::PeerSessions::counters),
        }
    }

    fn take(&mut self, report: Report) {
        match report {
            Report::Input(input) => {
                let input = self.connections.reported(input);
                self.mesh_all(input);
            }
            Report::Stuck(conn, reason) => {
                let input = self.connections.cut_off(conn, reason);
                self.mesh_all(input);
            }
            Report::Dialled(conn, transport, remote) => {
                let inputs = self.connections.dialled(conn, transport, remote);
                self.mesh_all(inputs);
            }
            Report::Admitted(transport, remote) => {
                let inputs = self.connections.admitted(transport, remote);
                self.mesh_all(inputs);
            }
            Report::Joining(stream, remote) => self.examine(stream, remote),
            Report::Refused(remote, error) => {
                self.mesh_all(Connections::refused(remote, error));
            }
            Report::Disk(DiskReport::Done(input)) => self.with_disk(|disk| disk.done(input)),
            Report::TargetsStored(stored) => {
                let stored = stored.map(|changes| self.targets = changes);
                let stored = stored.map_err(|error| RequestError::Targets(error.into()));
                self.handle(node::Input::TargetsStored(stored));
            }
            Report::Disk(DiskReport::Deleted(error)) => {
                (self.deleted, self.has_worked) = (error, true);
            }
        }
    }

    /// Carries out the node's outputs until there are none. Returns the writers of the connections
    /// that were closed.
    fn carry_out(&mut self) -> Vec<JoinHandle<()>> {
        let mut writers = Vec::new();
        while let Some(output) = self.node.poll_output() {
            match output {
                Output::Links => self.unpublished.links = true,
                Output::PodGroups(wanted) => self.unpublished.groups.push((None, wanted)),
                Output::Mesh(mesh::Output::Groups { id, groups: wanted }) => {
                    self.unpublished.groups.push((Some(id), wanted));
                }
                Output::Mesh(mesh::Output::Close { conn, reason }) => {
                    tracing::debug!(%conn, reason, "closing a control connection");
                    writers.extend(self.connections.close(conn));
                }
                output => self.carry_out_one(output),
            }
        }
        let now = self.now();
        self.unpublished
            .publish(&self.node, &self.outlets.forwarder, now);
        let latest = self.node.revisions().latest();
        self.revision
            .send_if_modified(|known| std::mem::replace(known, latest) != latest);
        writers
    }

    fn carry_out_one(&mut self, output: Output) {
        match output {
            Output::Mesh(output) => self.carry_out_for_mesh(output),
            Output::Probe(probe) => {
                if let Some(failed) = self.probes.send(probe, self.started.elapsed()) {
                    self.unsent.push(failed);
                }
            }
            Output::Handshake { to, ends, message } => {
                if let Some(keys) = &self.keys {
                    keys.handle().send_handshake(to, ends, &message);
                }
            }
            Output::ConfirmKey { to, ends } => {
                if let Some(keys) = &self.keys {
                    keys.handle().confirm(to, ends);
                }
            }
            Output::Keys { id, keys: new } => {
                if let Some(keys) = &mut self.keys {
                    keys.set(id, &new);
                }
                self.probes.send_waiting(id, self.started.elapsed());
            }
            Output::Link(change) => {
                log_link(&change);
                self.unpublished.note(&change);
            }
            Output::ToPods(frames) => self.outlets.send_to_pods(&frames),
            Output::Owners(owners) => {
                self.outlets.set_owners(&owners);
                if let Some(inventory) = &self.outlets.inventory {
                    inventory.set_owners(owners.clone());
                }
                self.owners.send_replace(owners);
            }
            Output::Blocks(blocks) => drop(self.blocks.send_replace(blocks)),
            Output::Announced { id, name, records } => {
                if let Some(inventory) = &self.outlets.inventory {
                    inventory.announced(id, name, records);
                }
            }
            Output::Away(id) => {
                if let Some(inventory) = &self.outlets.inventory {
                    inventory.away(id);
                }
            }
            Output::Reinstalled(id) => match &self.outlets.inventory {
                Some(inventory) => inventory.reinstalled(id),
                None => self.node.handle(node::Input::MayLink(id), self.now()),
            },
            Output::Load => self.with_disk(|disk| disk.ask(Job::Load)),
            Output::Store(batch) => self.with_disk(|disk| disk.ask(Job::Store(batch))),
            Output::StoreTargets(changes) => self.store_targets(changes),
            Output::Started(result) => {
                if let Some(opened) = self.opened.take() {
                    opened.send(result).ignore("the router may be stopping");
                }
            }
            Output::Answer(ticket, answer) => self.callers.answer(ticket, answer),
            // `carry_out` collects them.
            Output::Links | Output::PodGroups(_) => {}
        }
    }

    fn carry_out_for_mesh(&mut self, output: mesh::Output) {
        match output {
            mesh::Output::Dial {
                conn,
                target,
                avoid,
            } => self.connections.dial(conn, target, avoid),
            mesh::Output::Send { conn, bytes, cargo } => {
                let input = self.connections.send(conn, bytes, cargo);
                self.mesh_all(input);
            }
            mesh::Output::Reachable { name, .. } => {
                tracing::debug!(peer = %name, reachable = true, "peer");
            }
            mesh::Output::Unreachable { name, .. } => {
                tracing::debug!(peer = %name, reachable = false, "peer");
            }
            mesh::Output::Gossip {
                from,
                name,
                channel,
                payload,
            } => {
                let passed = self.outlets.gossip(from, name, channel, payload);
                self.gossip_dropped += u64::from(!passed);
            }
            mesh::Output::Members(members) => {
                self.state.store(StateFile::Members, members.encode());
                if let Some(mark) = self.outlets.mark.take_if(|_| members.list().is_some()) {
                    tokio::task::spawn_blocking(move || members::try_to_mark(&mark));
                }
                self.outlets.set_publication(self.node.mesh());
            }
            mesh::Output::Policies(policies) => {
                self.state
                    .store(StateFile::Published, policies.bytes().to_vec());
                self.outlets.set_publication(self.node.mesh());
            }
            mesh::Output::Excluded { id, name, .. } => {
                tracing::info!(peer = %name, %id, "peer removed");
                if let Some(keys) = &mut self.keys {
                    keys.end_inherited_of(id);
                }
                let forwarder = &self.outlets.forwarder;
                forwarder.with(|datapath| datapath.end_inherited(&[id].into()));
            }
            mesh::Output::Condition(change) => self.outlets.change_condition(change),
            // `carry_out` collects the first two, and the node keeps the others.
            mesh::Output::Close { .. }
            | mesh::Output::Groups { .. }
            | mesh::Output::Peer(_)
            | mesh::Output::Left(_)
            | mesh::Output::NameTakenOver { .. }
            | mesh::Output::Blocks { .. }
            | mesh::Output::Connected { .. } => {}
        }
    }

    /// Once the files are closed, nothing is written or answered.
    fn with_disk(&mut self, call: impl FnOnce(&mut Disk) -> Option<node::Input>) {
        if let Some(result) = self.disk.as_mut().and_then(call) {
            self.handle(result);
        }
    }

    /// The node stores one change at a time.
    fn store_targets(&self, changes: TargetChanges) {
        let (state, before) = (self.state.clone(), self.targets.clone());
        let reports = self.reports.clone();
        tokio::spawn(async move {
            let stored = targets::file::replace(&state, &before, &changes).await;
            // Fails only when the router stops.
            drop(
                reports
                    .send(Report::TargetsStored(stored.map(|()| changes)))
                    .await,
            );
        });
    }
}

/// Waits until the queues of closed connections are sent.
async fn flush(writers: Vec<JoinHandle<()>>) {
    let flushed = async {
        for writer in writers {
            writer
                .await
                .ignore("a failed writer cannot send anything more");
        }
    };
    if timeout(LEAVE_TIMEOUT, flushed).await.is_err() {
        tracing::warn!("notifying some peers timed out");
    }
}

#[cfg(test)]
pub(crate) mod tests;
