//! The handle of the running node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::{ApiError, IpamStatus, Left, RemoveRequest, Removed, Targets};
use hostnet::errors::ResultExt as _;
use ipam::{AllocationKey, HandedOver, NodeBlock, RangeId};
use ipnet::IpNet;
use mesh::links::{Activity, LinkInput, LinkView};
use mesh::noise::{Psk, SessionCounters, SessionView};
use mesh::{Counters, Input, MAX_GOSSIP, MemberChange, MemberError, PeerView, Target, TargetView};
use node::addresses::{AddressView, Addresses};
use node::links::LinkTable;
use node::{JoinRequest, LinkedPeers, Node, PeerReader, STORE_DELAY_PAUSES, Scope};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use wire::{OwnedRange, PeerId, PeerName};

use super::connections::ConnectionCounters;
use super::link_use::LinkUse;
use super::pool_status::{count, pool_status};
use super::requests::{Content, Dialled, Reply, api_error};
use crate::handover::Signs;

/// How much longer than its deadline a caller waits, to get the reason from the pool.
const GRACE: Duration = Duration::from_millis(500);
/// Time limit for requests without one of their own. A sync takes milliseconds; a disk that needs
/// longer than this has failed.
pub(super) const DEADLINE: Duration = Duration::from_secs(10);

/// [`Addresses::view`], or [`Addresses::summary`], which is cheaper with many pods or nodes.
pub(super) type PoolReader = fn(&Addresses) -> AddressView;

/// A message is too large.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("gossip of {len} bytes on channel {channel} exceeds the limit of {MAX_GOSSIP}: split it")]
pub struct GossipTooLarge {
    /// The channel.
    pub channel: u8,
    /// The length in bytes.
    pub len: usize,
}

/// The handle of the running node. The node stops with its last handle.
#[derive(Debug, Clone)]
pub struct NodeHandle {
    pub(super) requests: mpsc::Sender<Request>,
    pub(super) address: SocketAddr,
    /// Zero of the node's clock.
    pub(super) started: Instant,
    pub(super) owners: watch::Receiver<Vec<OwnedRange>>,
    pub(super) blocks: watch::Receiver<Vec<NodeBlock>>,
    /// The number of the last change of a peer.
    pub(crate) revision: watch::Receiver<u64>,
    pub(crate) link_use: Arc<LinkUse>,
    /// `weft rmpeer` has run, and the cluster's record does not say so yet.
    pub(super) manual_removal: watch::Sender<bool>,
}

/// Reads the node at a time of its clock.
pub(super) struct Reader(pub(super) Box<Read>);

type Read = dyn FnOnce(&Node, Duration) + Send;

impl std::fmt::Debug for Reader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reader").finish_non_exhaustive()
    }
}

/// A request to the driver.
#[derive(Debug)]
pub(super) enum Request {
    View(oneshot::Sender<NodeView>),
    Read(Reader),
    Input(node::Input),
    /// A request to the address pool.
    Pool(node::Request, Reply),
    /// A request to join or leave the network.
    Join(JoinRequest, Reply),
    /// Answered when the members are on disk.
    Members(
        MemberChange,
        oneshot::Sender<std::io::Result<Result<(), MemberError>>>,
    ),
    /// Changes the passwords.
    Passwords(Vec<Psk>),
    /// This machine was restored from a snapshot.
    Restored {
        start: u64,
        seed: [u8; 32],
        signs: Signs,
    },
    /// Answered when all peers are notified or the time limit is over.
    Leave(oneshot::Sender<()>),
    /// Closes the file of the address pool.
    Close(oneshot::Sender<()>),
}

/// The state of mesh and sessions at one moment.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// All peers, ordered by ID.
    pub peers: Vec<PeerView>,
    /// All targets.
    pub targets: Vec<TargetView>,
    /// The links that are probed.
    pub links: Vec<LinkView>,
    /// The links that frames take.
    pub link_table: LinkTable,
    /// The node's clock.
    pub now: Duration,
    /// Where the settings and the operator let this node look for others.
    pub named: node::Targets,
    /// The longest recent delay of the router, if it is late again and again.
    pub late: Option<Duration>,
    /// Whether this node has left the network.
    pub left: bool,
    /// Whether another node answers on its mesh port, even if it refuses this node.
    pub answered: bool,
    /// Nodes whose announcements were dropped because too many nodes were away.
    pub announcements_evicted: u64,
    /// Counters of the mesh.
    pub counters: Counters,
    /// The error of a dialled node with another password, if there is no control connection.
    pub password_refusal: Option<String>,
    /// Counters of the control connections.
    pub connections: ConnectionCounters,
    /// Gossip dropped because its receiver in this router was busy.
    pub gossip_dropped: u64,
    /// The session with each peer.
    pub sessions: BTreeMap<PeerId, SessionView>,
    /// Counters of the sessions, if this node has a password.
    pub session_counters: Option<SessionCounters>,
}

impl NodeHandle {
    /// The address of the mesh port, with the actual port.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Asks the node a question, with the time of its clock. The node does nothing else meanwhile.
    /// `None` if it has stopped.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Node, Duration) -> T + Send + 'static,
    ) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        let read = Reader(Box::new(|node, now| {
            reply
                .send(read(node, now))
                .ignore("the caller may have gone")
        }));
        self.send(Request::Read(read)).await;
        answer.await.ok()
    }

    /// Like [`read`](Self::read), for a request of the API.
    pub(super) async fn ask_node<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Node, Duration) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        self.read(read).await.ok_or_else(stopped)
    }

    /// After a start, waits until each stored member has appeared or counts as unreachable, except
    /// those that are often off.
    pub(crate) async fn await_members(&self) {
        let is_awaiting = |node: &Node, _| node.mesh().awaited().any(|peer| !peer.roaming);
        while self.read(is_awaiting).await.unwrap_or_default() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// See [`Input::Publish`].
    pub async fn publish(&self, policies: Vec<u8>) {
        let input = node::Input::Mesh(Input::Publish(policies));
        self.send(Request::Input(input)).await;
    }

    /// Changes who is a member, and waits for the disk.
    pub(super) async fn change_members(
        &self,
        change: MemberChange,
    ) -> Result<Result<(), MemberError>, ApiError> {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Members(change, reply)).await;
        answer.await.map_err(|_| stopped())?.map_err(|error| {
            ApiError::internal(
                format!("the members have changed, but cannot be stored: {error}"),
                "repair the disk of the state directory, and repeat the command",
            )
        })
    }

    /// Admits only these nodes, now and after a restart. `None` admits all that have the password.
    pub async fn admit(&self, allowed: Option<BTreeSet<PeerId>>) {
        self.tell(Input::Admit(allowed)).await;
    }

    /// Copies the state of all peers; `None` if the node has stopped.
    pub async fn view(&self) -> Option<NodeView> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(Request::View(reply)).await.ok()?;
        answer.await.ok()
    }

    /// The [`node::pace`] of this cluster.
    pub async fn pace(&self) -> Duration {
        self.read(|node, _| node::pace(node.mesh().size()))
            .await
            .unwrap_or_default()
    }

    /// All peers and their links; `None` if the node has stopped.
    pub async fn linked_peers(&self) -> Option<LinkedPeers> {
        self.read(|node, now| node.linked_peers(&Scope::All, now))
            .await
    }

    /// See [`PeerReader::are_due`]. False if the node has stopped.
    pub(crate) async fn are_peers_due(&self, reader: &mut PeerReader, is_urgent: bool) -> bool {
        let revision = reader.revision();
        let changed = self.read(move |node, _| node.changed_peers(revision)).await;
        changed.is_some_and(|changed| reader.are_due(&changed, is_urgent, self.started.elapsed()))
    }

    /// Waits for a change of a peer, then for [`STORE_DELAY_PAUSES`].
    pub(crate) async fn gather_peer_changes(&self, reader: &PeerReader) {
        let mut latest = self.revision.clone();
        if latest.wait_for(|at| *at > reader.revision()).await.is_err() {
            return std::future::pending().await;
        }
        tokio::time::sleep(reader.pace() * STORE_DELAY_PAUSES).await;
    }

    /// All peers, ordered by ID; none if the node has stopped.
    pub async fn peers(&self) -> Vec<PeerView> {
        self.read(|node, now| node.mesh().peers(now))
            .await
            .unwrap_or_default()
    }

    /// Addresses where a later start can find the network; `None` if the node has stopped.
    pub async fn peer_addresses(&self) -> Option<Vec<SocketAddr>> {
        self.read(|node, _| node.mesh().addresses()).await
    }

    /// The ranges of addresses whose owners are known.
    pub fn owners(&self) -> watch::Receiver<Vec<OwnedRange>> {
        self.owners.clone()
    }

    /// This node's blocks of addresses, once they are known and on disk.
    pub fn blocks(&self) -> watch::Receiver<Vec<NodeBlock>> {
        self.blocks.clone()
    }

    /// Reports a change of the underlay: its MTU in bytes, this node's addresses on it, and all
    /// addresses of this machine.
    pub async fn underlay(&self, mtu: u16, addresses: Vec<IpAddr>, own: Vec<IpAddr>) {
        let own = node::Input::OwnAddresses(own);
        self.send(Request::Input(own)).await;
        self.tell_links(LinkInput::UnderlayMtu(mtu)).await;
        self.tell_links(LinkInput::Addresses(addresses)).await;
    }

    /// Says which of this node's addresses peers should use.
    pub async fn prefer_addresses(&self, addresses: Vec<IpAddr>) {
        self.tell(Input::PreferredAddresses(addresses)).await;
    }

    /// Measures the loss of links with traffic more closely for this time.
    pub async fn examine_links(&self, span: Duration) {
        self.tell_links(LinkInput::Examine(span)).await;
    }

    /// Probes these links for a few seconds like those with traffic, so that a failure shows soon.
    pub async fn probe_as_busy(&self, ids: BTreeSet<PeerId>) {
        let (sent, received) = (1, 1);
        let busy = ids.into_iter().map(|id| Activity { id, sent, received });
        self.tell_links(LinkInput::Activity(busy.collect())).await;
    }

    /// Adds a target.
    pub async fn connect_target(&self, target: Target) {
        self.tell(Input::Connect(target)).await;
    }

    /// Removes a target. Its connection stays.
    pub async fn forget_target(&self, target: Target) {
        self.tell(Input::Forget(target)).await;
    }

    /// Sends gossip to one peer, or to all reachable ones.
    ///
    /// # Errors
    /// The message is too large.
    pub async fn gossip(
        &self,
        to: Option<PeerId>,
        channel: u8,
        payload: Vec<u8>,
    ) -> Result<(), GossipTooLarge> {
        if payload.len() > MAX_GOSSIP {
            return Err(GossipTooLarge {
                channel,
                len: payload.len(),
            });
        }
        self.tell(Input::SendGossip {
            to,
            channel,
            payload,
        })
        .await;
        Ok(())
    }

    /// Announces these records to all other nodes, instead of the last ones.
    pub async fn announce(&self, records: BTreeSet<Vec<u8>>) {
        self.send(Request::Input(node::Input::Announce(records)))
            .await;
    }

    /// Says that the pods are open again after a time without the stamp.
    pub async fn pods_reopened(&self) {
        self.send(Request::Input(node::Input::PodsReopened)).await;
    }

    /// Says that no rule has the former pods of a reinstalled peer any more.
    pub async fn may_link(&self, id: PeerId) {
        self.send(Request::Input(node::Input::MayLink(id))).await;
    }

    /// Passes on IGMP and MLD messages of pods.
    pub async fn group_messages(&self, frames: Vec<Vec<u8>>) {
        self.send(Request::Input(node::Input::GroupMessages(frames)))
            .await;
    }

    /// Reports the address of a VTEP, or why it is unknown.
    pub async fn vtep_resolved(&self, name: String, resolved: Result<SocketAddr, String>) {
        self.send(Request::Input(node::Input::Vtep { name, resolved }))
            .await;
    }

    /// Changes the passwords. The first is used, and all are accepted. Connections and sessions
    /// with other passwords end.
    pub async fn set_passwords(&self, passwords: Vec<Psk>) {
        self.send(Request::Passwords(passwords)).await;
    }

    /// Ends all encrypted connections and sessions, because this machine was restored from a
    /// snapshot and would reuse their counters. `start` and `seed` are as in
    /// [`mesh::noise::SessionInput::Restored`].
    pub(crate) async fn restored(&self, start: u64, seed: [u8; 32], signs: Signs) {
        self.send(Request::Restored { start, seed, signs }).await;
    }

    /// Notifies all peers that this node stops. Returns when they know or the time limit is over.
    pub async fn leave(&self) {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Leave(reply)).await;
        answer
            .await
            .ignore("an error means that the node has already stopped");
    }

    /// Allocates an address for `key`: the lowest free one of `subnet` or the whole range, or
    /// exactly `address`. It is on disk when this returns. Repeated calls for a key return the same
    /// address.
    ///
    /// # Errors
    /// There is none, or not within the deadline. After a deadline, the address may be allocated
    /// anyway: repeat the call, or release the key.
    pub async fn allocate(
        &self,
        key: AllocationKey,
        subnet: Option<IpNet>,
        address: Option<IpAddr>,
        deadline: Duration,
    ) -> Result<IpNet, ApiError> {
        let request = node::Request::Allocate {
            key,
            subnet,
            address,
            until: self.started.elapsed() + deadline,
        };
        self.ask(|reply| Request::Pool(request, reply), deadline)
            .await
    }

    /// Releases and returns all addresses of `key`. Returns none for an unknown key.
    ///
    /// # Errors
    /// The disk fails, or does not answer within 10 s.
    pub async fn release(&self, key: AllocationKey) -> Result<Vec<IpNet>, ApiError> {
        self.ask_pool(node::Request::Release(key)).await
    }

    /// The first address of `key`.
    ///
    /// # Errors
    /// The pool does not answer within 10 s, or has ended.
    pub async fn lookup(&self, key: AllocationKey) -> Result<Option<IpNet>, ApiError> {
        self.ask_pool(node::Request::Lookup(key)).await
    }

    /// The range, this node's part of it, and the addresses in use, without conditions.
    ///
    /// # Errors
    /// The pool does not answer within 10 s, or has ended.
    pub async fn pool_status(&self) -> Result<IpamStatus, ApiError> {
        self.pool_view().await.map(pool_status)
    }

    /// Like [`pool_status`](Self::pool_status), but does not wait for the disk. So it may show
    /// changes that are not stored yet.
    ///
    /// # Errors
    /// The pool has ended.
    pub(super) async fn pool_report(&self, read: PoolReader) -> Result<IpamStatus, ApiError> {
        let view = self.read(move |node, _| node.addresses().map(read)).await;
        view.flatten().map(pool_status).ok_or_else(stopped)
    }

    /// The state of the address pool.
    ///
    /// # Errors
    /// The pool does not answer within 10 s, or has ended.
    pub async fn pool_view(&self) -> Result<AddressView, ApiError> {
        let view: Box<AddressView> = self.ask_pool(node::Request::View).await?;
        Ok(*view)
    }

    /// Starts a range with this ID, unless this node is already in one.
    pub async fn start_range(&self, id: RangeId) {
        self.ask_pool::<()>(node::Request::StartRange(id))
            .await
            .ignore("the caller looks at the pool afterwards, and tries again");
    }

    /// See [`ipam::Agent::freed_up_to`].
    pub async fn freed_up_to(&self, number: Option<u32>) {
        self.ask_pool::<()>(node::Request::FreedUpTo(number))
            .await
            .ignore("the caller looks at the pool afterwards, and tries again");
    }

    /// See [`ipam::Agent::confirm_membership`].
    pub async fn confirm_membership(&self) {
        self.ask_pool::<()>(node::Request::ConfirmMembership)
            .await
            .ignore("a peer's answer admits the node too");
    }

    /// See [`ipam::Agent::spread`].
    pub async fn spread(&self, subnets: Vec<IpNet>) {
        self.ask_pool::<()>(node::Request::Spread(subnets))
            .await
            .ignore("the caller repeats it");
    }

    /// Whether an address is outside of this node's blocks, and a new one would be inside.
    pub async fn is_misplaced(&self, address: IpAddr) -> bool {
        let has_it = |block: &NodeBlock| block.range.covers(&ipam::Range::of(address.into()));
        let is_inside = self.blocks.borrow().iter().any(has_it);
        let has_room = |view: AddressView| view.refusal.is_none() && view.agent.has_room_in_blocks;
        let summary = |node: &Node, _| node.addresses().map(Addresses::summary);
        !is_inside && self.read(summary).await.flatten().is_some_and(has_room)
    }

    /// Returns when a peer or the owners of addresses have changed since this handle's last call,
    /// or a manual removal is pending.
    pub(crate) async fn changed(&mut self) {
        let mut removal = self.manual_removal.subscribe();
        tokio::select! {
            _ = removal.wait_for(|is_pending| *is_pending) => {}
            () = crate::reconcile::changed(&mut self.revision) => {}
            () = crate::reconcile::changed(&mut self.owners) => {}
        }
    }

    /// Returns whether `weft rmpeer` has run since the last call.
    pub fn take_manual_removal(&self) -> bool {
        self.manual_removal.send_replace(false)
    }

    /// Removes a node that is gone: this one takes over its part of the pool, and more if the
    /// request says so.
    ///
    /// # Errors
    /// The node is connected or unknown, or the disk fails.
    pub async fn remove(&self, request: RemoveRequest) -> Result<Removed, ApiError> {
        let (name, forget, resets) = (request.name, request.forget, request.reset_pool);
        let request = match resets {
            true => node::Request::ResetPool(name),
            false => node::Request::Remove { name, forget },
        };
        let removed: node::addresses::Removed = self.ask_pool(request).await?;
        self.manual_removal.send_replace(true);
        let reserved = removed.reserved.iter().map(ToString::to_string);
        let reserved_blocks: Vec<String> = reserved.collect();
        Ok(Removed {
            taken: count(removed.taken),
            reserved: reserved_blocks.first().cloned(),
            reserved_blocks,
            waiting: removed.waiting,
            unheard: removed.unheard,
        })
    }

    /// Removes several nodes in one take-over. Returns those that cannot be removed.
    ///
    /// # Errors
    /// The disk fails.
    pub async fn remove_all(
        &self,
        names: Vec<PeerName>,
        forget: bool,
    ) -> Result<Vec<(PeerName, ipam::RemoveError)>, ApiError> {
        self.ask_pool(node::Request::RemoveAll { names, forget })
            .await
    }

    /// Changes where this node looks for others. The result has the targets that it dials now.
    ///
    /// # Errors
    /// There are too many targets, or the disk fails.
    pub async fn change_targets(&self, request: JoinRequest) -> Result<Targets, ApiError> {
        let asked = self.ask(|reply| Request::Join(request, reply), DEADLINE);
        let Dialled { all, unknown } = asked.await?;
        let text = |targets: BTreeSet<Target>| targets.iter().map(ToString::to_string).collect();
        Ok(Targets {
            targets: text(all),
            unknown: text(unknown),
        })
    }

    /// Gives away all free addresses and takes this node out of the network.
    ///
    /// # Errors
    /// The disk fails, or does not answer within 10 s.
    pub async fn leave_network(&self) -> Result<Left, ApiError> {
        let asked = self.ask(|reply| Request::Join(JoinRequest::Leave, reply), DEADLINE);
        let handed: HandedOver = asked.await?;
        Ok(Left {
            given: count(handed.given),
            kept: count(handed.kept),
        })
    }

    /// Closes the file of the address pool. Later requests are refused.
    ///
    /// # Errors
    /// The disk does not answer within 10 s.
    pub async fn close_pool(&self) -> Result<(), ApiError> {
        let (reply, answer) = oneshot::channel();
        self.send(Request::Close(reply)).await;
        let closed = timeout(DEADLINE, answer).await;
        // The pool may be closed already.
        closed.map(drop).map_err(|_| no_answer(DEADLINE))
    }

    async fn tell(&self, input: Input) {
        self.send(Request::Input(node::Input::Mesh(input))).await;
    }

    pub(super) async fn tell_links(&self, input: LinkInput) {
        self.send(Request::Input(node::Input::Link(input))).await;
    }

    async fn send(&self, request: Request) {
        self.requests
            .send(request)
            .await
            .ignore("a stopped node needs no input");
    }

    async fn ask_pool<T: Content>(&self, request: node::Request) -> Result<T, ApiError> {
        self.ask(|reply| Request::Pool(request, reply), DEADLINE)
            .await
    }

    /// Waits for an answer a little longer than the deadline, to get the reason from the node.
    async fn ask<T: Content>(
        &self,
        request: impl FnOnce(Reply) -> Request,
        deadline: Duration,
    ) -> Result<T, ApiError> {
        let (reply, answer) = oneshot::channel();
        let asked = async {
            let sent = self.requests.send(request(reply)).await;
            sent.map_err(|_| stopped())?;
            answer.await.map_err(|_| stopped())?.map_err(api_error)
        };
        let answered = timeout(deadline + GRACE, asked).await;
        let answer = answered.unwrap_or_else(|_| Err(no_answer(deadline)))?;
        T::of(answer).map_err(|other| {
            ApiError::internal(format!("unexpected answer: {other:?}"), "report this bug")
        })
    }
}

fn no_answer(deadline: Duration) -> ApiError {
    ApiError::deadline(
        format!("no answer from the address pool within {deadline:?}"),
        "try again; if it happens again, check the disk",
    )
}

fn stopped() -> ApiError {
    ApiError::not_ready("the address pool has stopped", "restart the router")
}
