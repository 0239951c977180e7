//! Configuration of a mesh.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use wire::PeerId;

use super::entry::EncodedEntry;
use super::entry_cache::EntryCache;
use super::hello::Hello;
use super::members::Members;
use super::signature::Signer;
use super::statement::Statement;
use super::target::Target;
use crate::slowdown::Slowdown;

/// A node that this one has met.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownNode {
    /// Its last known entry.
    pub entry: Arc<EncodedEntry>,
    /// How long it has been unreachable; zero if it is reachable.
    pub idle: Duration,
}

/// Configuration of a [`Mesh`](crate::Mesh).
#[derive(Debug, Clone)]
pub struct Config {
    /// This node's Hello message.
    pub me: Hello,
    /// Signs entries and gossip with the key in `me`.
    pub signer: Signer,
    /// Version of this node's first entry, and its wall clock at the start: the milliseconds since
    /// 1970. If the clock was set back, neighbours return the newer entry, and this node continues
    /// from its version.
    pub first_version: u64,
    /// Addresses that the operator configured. One reachable node is enough. Targets beyond
    /// [`Limits::targets`] are ignored and counted.
    pub targets: Vec<Target>,
    /// Addresses of nodes known before the restart, dialled until one answers. Those beyond
    /// [`Limits::remembered`] are ignored.
    pub remembered: Vec<SocketAddr>,
    /// The nodes of the network before the restart, see [`Mesh::known`](crate::Mesh::known). Those
    /// that do not appear within [`Timing::recall`] count as unreachable.
    pub known: Vec<KnownNode>,
    /// Whether to dial peers learned from other nodes. Otherwise only `targets` are dialled.
    /// Connections are accepted either way.
    pub discovery: bool,
    /// Whether to start outside the network, as after [`Input::Leave`](crate::Input::Leave).
    pub away: bool,
    /// Whether peers list this node as unreachable after [`Input::Stop`](crate::Input::Stop).
    /// Otherwise they drop it until it returns.
    pub stays_member: bool,
    /// Whether this node is often off. Peers never forget it.
    pub roaming: bool,
    /// Who may be in the network: the last [`Output::Members`](crate::Output::Members).
    pub members: Members,
    /// Whether the network is known to have a member list. Without it, this node then admits nobody.
    pub needs_list: bool,
    /// Whether the node admits others without a password. A list then counts only once it has barred
    /// somebody.
    pub is_open: bool,
    /// The last [`Output::Policies`](crate::Output::Policies).
    pub policies: Option<Arc<Statement>>,
    /// The target through which this node has joined. A node without an admin takes that node's.
    pub first_target: Option<Target>,
    /// The last [`Mesh::target_peers`](crate::Mesh::target_peers) before the restart.
    pub target_peers: BTreeMap<Target, PeerId>,
    /// UDP port of the VXLAN device on this node's bridge; 0 for none.
    pub kernel_port: u16,
    /// Seed for jitter.
    pub seed: u64,
    /// Entries shared by several meshes in one process.
    pub entry_cache: Option<Arc<EntryCache>>,
    /// Table sizes.
    pub limits: Limits,
    /// Intervals.
    pub timing: Timing,
}

impl Config {
    /// The defaults: no targets, discovery on.
    pub fn new(me: Hello, signer: Signer, seed: u64) -> Self {
        Self {
            me,
            signer,
            first_version: 1,
            targets: Vec::new(),
            remembered: Vec::new(),
            known: Vec::new(),
            discovery: true,
            away: false,
            stays_member: false,
            roaming: false,
            members: Members::default(),
            needs_list: false,
            is_open: false,
            policies: None,
            first_target: None,
            target_peers: BTreeMap::new(),
            kernel_port: 0,
            seed,
            entry_cache: None,
            limits: Limits::default(),
            timing: Timing::default(),
        }
    }

    /// See [`Mesh::may_publish`](crate::Mesh::may_publish).
    pub fn may_publish(&self) -> bool {
        self.members.admin() == Some(self.me.id)
            && (self.members.list().is_some() || !self.needs_list)
    }
}

/// Table sizes. Each field says what happens when its table is full.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Known peers. A new one replaces the one that has been unreachable longest. If all are
    /// reachable, it is ignored.
    pub peers: usize,
    /// Established connections (`--conn-limit`). For one more, an unneeded connection is closed. If
    /// all are needed, the new one is refused, with the addresses of other nodes. Connections that
    /// this node needs itself are dialled regardless.
    pub connections: usize,
    /// Accepted connections in their handshake. As many again are reserved for addresses of known
    /// nodes. For one more, the oldest connection of the source with the most is closed. Anyone can
    /// open them and each may buffer 4 KiB, so the limit is low.
    pub handshakes: usize,
    /// Simultaneous dials. Further ones are queued.
    pub dials: usize,
    /// Targets from the operator. Further ones are ignored.
    pub targets: usize,
    /// Remembered addresses: from before the restart, and those that a full node suggested.
    pub remembered: usize,
    /// Active conditions. The one not observed for longest is evicted.
    pub conditions: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            // The largest simulated network.
            peers: crate::MAX_PEERS,
            // Weave's value. A node in a network of 5,000 nodes needs 16.
            connections: 200,
            handshakes: 256,
            dials: 32,
            targets: 1024,
            remembered: 64,
            conditions: 64,
        }
    }
}

/// Intervals of the mesh.
#[derive(Debug, Clone)]
pub struct Timing {
    /// Time limit for the handshake of a connection. Weave's value.
    pub handshake: Duration,
    /// Interval between pings on a connection. Short, because connections are few.
    pub ping: Duration,
    /// Silence after which a connection is closed: two unanswered pings.
    pub dead: Duration,
    /// The same for a connection in doubt: another node claims the peer's name, the peer's data
    /// link is down, or gossip was forwarded to a silent neighbour.
    pub probe: Duration,
    /// Silence after which forwarding gossip to a neighbour puts its connection in doubt.
    pub quiet: Duration,
    /// How long a new peer may take to answer its first probe. After that, it is evicted first when
    /// the table of peers is full.
    pub grace: Duration,
    /// How long a peer must be unreachable before this is reported. Usually another route is found
    /// sooner.
    pub settle: Duration,
    /// How long an unneeded connection is kept.
    pub linger: Duration,
    /// Changed entries are gathered for this long and announced in one message.
    pub flush: Duration,
    /// Requested entries are gathered for this long and sent in one message.
    pub answer: Duration,
    /// Time limit for a requested entry. Then another neighbour is asked.
    pub ask: Duration,
    /// Minimum interval between two versions of this node's entry.
    pub publish: Duration,
    /// First delay of the dial back-off. Weave's value, like the growth by half.
    pub retry: Duration,
    /// Longest delay of the dial back-off.
    pub retry_max: Duration,
    /// Interval between dials to a target that turned out to be this node.
    pub retry_rarely: Duration,
    /// Lifetime after which a lost connection resets the back-off.
    pub settled: Duration,
    /// Many nodes react to the same event. Each does so at a random time within this span.
    pub spread: Duration,
    /// Extra delay before the node with the larger identity dials. Usually only one side dials
    /// then, but the other may be unable to.
    pub yield_to_smaller: Duration,
    /// Interval between digest comparisons with a random neighbour, which repair lost entries.
    pub digest: Duration,
    /// Interval at which all nodes together dial one unreachable peer.
    pub revive: Duration,
    /// Time after a start in which the nodes of before may appear. Until then, their old entries
    /// would only contradict the current ones.
    pub recall: Duration,
    /// Longest wait of the first handshakes after a start for a newer member list.
    pub hold: Duration,
    /// Time after which an unreachable peer is forgotten. An operator may not look for weeks.
    pub forget: Duration,
    /// How long removed nodes are remembered, so that outdated entries do not bring them back.
    pub departed: Duration,
    /// Time without observation after which a condition ends.
    pub condition: Duration,
}

impl Timing {
    /// The timing of a node that is late.
    pub(super) fn slowed(&self, slowdown: Slowdown) -> Self {
        Self {
            handshake: slowdown.scale(self.handshake),
            dead: slowdown.scale(self.dead),
            probe: slowdown.scale(self.probe),
            quiet: slowdown.scale(self.quiet),
            settle: slowdown.scale(self.settle),
            ask: slowdown.scale(self.ask),
            // With these, it gathers more changes in each message.
            flush: slowdown.scale(self.flush),
            answer: slowdown.scale(self.answer),
            publish: slowdown.scale(self.publish),
            spread: slowdown.scale(self.spread),
            ..*self
        }
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            handshake: Duration::from_secs(10),
            ping: Duration::from_secs(10),
            dead: Duration::from_secs(25),
            probe: Duration::from_secs(5),
            quiet: Duration::from_secs(2),
            grace: Duration::from_secs(60),
            settle: Duration::from_secs(5),
            linger: Duration::from_secs(10),
            flush: Duration::from_millis(100),
            answer: Duration::from_millis(10),
            ask: Duration::from_secs(2),
            publish: Duration::from_secs(1),
            retry: Duration::from_secs(2),
            retry_max: Duration::from_secs(60),
            retry_rarely: Duration::from_secs(600),
            settled: Duration::from_secs(60),
            spread: Duration::from_secs(1),
            yield_to_smaller: Duration::from_secs(3),
            digest: Duration::from_secs(30),
            revive: Duration::from_secs(1),
            recall: Duration::from_secs(8),
            hold: Duration::from_secs(2),
            forget: Duration::from_secs(30 * 24 * 3600),
            departed: Duration::from_secs(3600),
            condition: Duration::from_secs(600),
        }
    }
}
