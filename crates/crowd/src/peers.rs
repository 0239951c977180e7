//! The stand-in nodes, all on one thread.
//!
//! Each peer has a key, a signed entry, addresses, pods, and the real state machines for its link
//! to the router. Peers do not talk to each other. They generate the gossip that one node of a real
//! cluster would receive.

mod addresses;
mod connection;
mod datagrams;
mod frames;
mod gossip;
mod link;
mod membership;
mod packet;
mod peer;
mod pods;
mod restarts;
mod surveys;
mod thread;
mod underlay;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh::noise::Psk;
use mesh::{EncodedEntry, Hello, Message, Timers};
use wire::PeerId;

use self::addresses::Addresses;
use self::connection::{Connection, ConnectionId};
use self::peer::Peer;
use self::surveys::Surveys;
pub(crate) use self::thread::PeerThread;
use self::underlay::Underlay;
use crate::Options;

/// All peers. They are identified by their index.
pub(crate) struct Peers {
    all: Vec<Peer>,
    by_id: HashMap<PeerId, usize>,
    password: Psk,
    options: Options,
    addresses: Addresses,
    underlay: Underlay,
    listener: TcpListener,
    connections: BTreeMap<ConnectionId, Connection>,
    last_connection: ConnectionId,
    /// Messages of the router, with their time of arrival.
    inbox: VecDeque<(Duration, ConnectionId, Message)>,
    router: Option<Hello>,
    router_entry: Option<Arc<EncodedEntry>>,
    /// Whether the incarnation in `router` has stopped.
    has_router_stopped: bool,
    /// The sequence number of the router's last broadcast.
    router_sequence: u64,
    surveys: Surveys,
    /// The pods whose pings were answered.
    admitted: BTreeSet<Ipv4Addr>,
    timers: Timers<Timer>,
    started: Instant,
    random: fastrand::Rng,
    pub(crate) counts: Counts,
}

/// What the peers have seen since their start.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counts {
    /// Control connections that were opened by either side.
    pub(crate) connections: u32,
    pub(crate) handshakes_sent: u32,
    pub(crate) handshakes_received: u32,
    pub(crate) links_lost: u32,
    /// Datagrams and connections to peers that are powered off.
    pub(crate) to_dead: u32,
    pub(crate) checks_answered: u32,
    /// Broadcasts of peers that the router has forwarded.
    pub(crate) forwarded: u32,
    /// Datagrams and messages that were handled, and those among them that waited too long.
    pub(crate) handled: u32,
    pub(crate) late: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// A peer learns of the router.
    Meet(usize),
    Dial(usize),
    Link(usize),
    Publish(usize),
    AskForPods(usize),
    RepeatPods(usize),
    /// A peer that has restarted announces all its records.
    AnnouncePods(usize),
    /// A late peer reads its next datagram.
    Delayed(usize),
    /// A peer answers the survey with this number.
    Report(usize, u64),
    HealthCheck(usize),
    Ping(ConnectionId),
    CompareDigests,
}

impl Peers {
    /// Creates a running cluster in the calling thread's network namespace.
    pub(crate) fn new(options: &Options) -> anyhow::Result<Self> {
        let nodes = options.nodes;
        let (addresses, ranges) = Addresses::new(nodes, options.range(), options.router_name())?;
        let mut peers = Self {
            all: Vec::new(),
            by_id: HashMap::new(),
            password: peer::stretched_password()?,
            options: options.clone(),
            addresses,
            underlay: Underlay::open()?,
            listener: connection::listen()?,
            connections: BTreeMap::new(),
            last_connection: 0,
            inbox: VecDeque::new(),
            router: None,
            router_entry: None,
            has_router_stopped: false,
            router_sequence: 0,
            surveys: Surveys::default(),
            admitted: BTreeSet::new(),
            timers: Timers::default(),
            started: Instant::now(),
            random: fastrand::Rng::with_seed(1),
            counts: Counts::default(),
        };
        ranges.into_iter().for_each(|range| peers.add(range));
        (0..nodes).for_each(|index| peers.choose_neighbours(index));
        (0..nodes).for_each(|index| peers.publish(index));
        Ok(peers)
    }

    /// Adds a node with its pods, and returns its index.
    pub(crate) fn join(&mut self) -> anyhow::Result<usize> {
        let index = self.all.len();
        let (range, news) = self.addresses.join(index)?;
        self.add(range);
        self.choose_neighbours(index);
        self.publish(index);
        self.publish_neighbours(index);
        self.introduce(index);
        for payload in news {
            self.broadcast(0, gossip::ADDRESSES, payload);
        }
        Ok(index)
    }

    pub(crate) const fn count(&self) -> usize {
        self.all.len()
    }

    /// Stops a peer without a last message.
    pub(crate) fn power_off(&mut self, index: usize) {
        (self.all[index].is_up, self.all[index].link) = (false, None);
        self.connections.retain(|_, it| it.peer != index);
        self.publish_neighbours(index);
    }

    /// Drops this share of the datagrams in both directions.
    pub(crate) fn set_loss(&mut self, percent: u8) {
        self.underlay.loss_percent = percent;
    }

    fn add(&mut self, range: ipam::Range) {
        let index = self.all.len();
        let peer = Peer::new(index, range, self.password.clone(), &mut self.random);
        self.by_id.insert(peer.id, index);
        self.all.push(peer);
    }

    fn handle_timer(&mut self, timer: Timer) {
        match timer {
            Timer::Meet(index) => self.meet(index),
            Timer::Dial(index) => self.dial(index),
            Timer::Link(index) => self.link_timeout(index),
            Timer::Publish(index) => self.publish(index),
            Timer::AskForPods(index) => self.ask_for_pods(index),
            Timer::RepeatPods(index) => self.repeat_pods(index),
            Timer::AnnouncePods(index) => self.announce_all(index),
            Timer::Delayed(index) => self.read_delayed(index),
            Timer::Report(index, run) => self.report(index, run),
            Timer::HealthCheck(index) => self.check_health(index),
            Timer::Ping(id) => self.ping(id),
            Timer::CompareDigests => self.compare_digests(),
        }
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn after(&mut self, wait: Duration, timer: Timer) {
        self.timers.bring_forward(timer, self.now() + wait);
    }

    fn within(&mut self, span: Duration, timer: Timer) {
        let wait = span.mul_f64(self.random.f64());
        self.after(wait, timer);
    }
}

impl Counts {
    fn note_delay(&mut self, delay: Duration, limit: Duration) {
        self.handled += 1;
        self.late += u32::from(delay > limit);
    }
}

fn seed(random: &mut fastrand::Rng) -> [u8; 32] {
    std::array::from_fn(|_| random.u8(..))
}
