//! Decides which direct routes lead to the pods of other nodes.
//!
//! Both ends of a path decide for themselves, and tell each other in their probes ([`Offer`]). The
//! probes go from endpoint to endpoint, and open new connections. So whatever stops or translates
//! pods' packets does the same to them.
//!
//! 1. The peer's endpoint alone gets a route.
//! 2. Its probes pass: the peer's blocks get the same route.
//! 3. The peer has routes back: the packet rules select the blocks. Some nodes drop packets from
//!    addresses to which they have no such route (`rp_filter`).
//!
//! Each change is told at once, so both ends change at about the same time.
//!
//! To leave a path, the steps go backwards. That is also how the routes of the last run end if this
//! one wants none. A path that failed is tried again later.
//!
//! A router that does not answer is no failure while its kernel does: it restarts, and its pods'
//! packets still arrive.

mod controller;
mod eligibility;
mod lookup;
mod path;
mod round;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use wire::PeerId;

use super::offer::{Offer, PROBES_PER_ROUND, ProbeKind};
use super::schedule::{Batches, DuePeer, idle_interval};
use super::{ADOPTED_PATH_TIMEOUT, Fault, KernelPathView, TestEndpoint};
pub use controller::{Action, DirectController, Event};
use eligibility::{Eligibility, RouteFacts};
pub use eligibility::{Gateways, HostState};
use path::DirectPath;

/// Where the kernel sends packets for a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gateway {
    /// The peer's address on the underlay.
    pub address: IpAddr,
    /// Index of the interface that leads there.
    pub interface: u32,
}

/// A route to pods of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The peer.
    pub peer: PeerId,
    /// The next hop.
    pub gateway: Gateway,
}

/// The routes that the kernel should have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    /// The routes by destination. `None`: one of the last run stays as it is.
    pub routes: BTreeMap<IpNet, Option<Route>>,
    /// The destinations whose packets from pods take them.
    pub selected: BTreeSet<IpNet>,
}

/// A message to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transmit {
    /// Ask a peer for its endpoint.
    AskEndpoint(PeerId),
    /// Send a small ping to a peer's endpoint by the bridge, whatever the routes are.
    BridgedPing {
        /// The peer.
        peer: PeerId,
        /// The address of its endpoint.
        to: IpAddr,
        /// What the ping carries.
        offer: Offer,
    },
    /// Send a probe from this node's endpoint by the routes.
    Probe {
        /// The destination.
        to: IpAddr,
        /// Its kind.
        kind: ProbeKind,
        /// What it carries.
        offer: Offer,
    },
}

/// The direct routes of one node, for one family of the pods.
#[derive(Debug)]
struct DirectPaths {
    me: PeerId,
    /// The MTU of this node's endpoint.
    mtu: u16,
    nonce: u32,
    peers: BTreeMap<PeerId, DirectPath>,
    /// The peers by the number of their last probes.
    rounds: BTreeMap<u32, PeerId>,
    /// Blocks with a route of the last run, and whether they were selected.
    adopted: BTreeMap<IpNet, bool>,
    /// When the last batch was handled.
    last_batch: Duration,
    batches: Batches,
    transmits: VecDeque<Transmit>,
}

impl DirectPaths {
    /// The paths of the node `me`, with the routes that the last run has left to blocks. `nonce` is
    /// random.
    fn new(me: PeerId, nonce: u32, adopted: BTreeMap<IpNet, bool>) -> Self {
        Self {
            me,
            mtu: 0,
            nonce,
            peers: BTreeMap::new(),
            rounds: BTreeMap::new(),
            adopted,
            last_batch: Duration::ZERO,
            batches: Batches::default(),
            transmits: VecDeque::new(),
        }
    }

    /// Sets the MTU of this node's endpoint.
    const fn set_mtu(&mut self, mtu: u16) {
        self.mtu = mtu;
    }

    /// Replaces what is known without probes. A missing peer may be restarting: it keeps its routes
    /// for as long as its kernel answers, unless somebody else has its blocks. `own` are the blocks
    /// of this node.
    fn update(&mut self, known: BTreeMap<PeerId, RouteFacts>, own: &[IpNet], now: Duration) {
        let of_peers = known.values().flat_map(|facts| &facts.blocks);
        let taken: BTreeSet<IpNet> = of_peers.chain(own).copied().collect();
        self.adopted
            .retain(|net, _| !own.contains(net) && now < ADOPTED_PATH_TIMEOUT);
        self.peers
            .retain(|id, peer| known.contains_key(id) || peer.link_lost(&taken, now));
        let spread = mesh::links::LinkTiming::greeting_spread(known.len());
        for (id, facts) in known {
            let peer = self.peers.entry(id);
            let peer = peer.or_insert_with(|| DirectPath::new(facts.name.clone(), now));
            // The blocks of a peer may be known later than its link.
            for net in &facts.blocks {
                if let Some(selected) = self.adopted.remove(net)
                    && !peer.is_routed()
                {
                    peer.adopt(selected, now);
                }
            }
            (peer.mtu, peer.greeting_spread) = (self.mtu, spread);
            peer.update(facts, &taken, now);
        }
        self.rounds.retain(|_, id| self.peers.contains_key(id));
    }

    /// Ends all paths, because this node has left the network.
    fn clear(&mut self) {
        self.peers.clear();
        self.adopted.clear();
        self.rounds.clear();
    }

    /// The endpoint of a peer.
    fn found(&mut self, id: PeerId, endpoint: TestEndpoint, now: Duration) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.found(endpoint, now);
        }
    }

    /// The peer at this underlay address has another network card. What failed may work now.
    fn moved(&mut self, address: IpAddr, now: Duration) {
        for peer in self.peers.values_mut() {
            peer.moved(address, now);
        }
    }

    /// The kernel refuses a route to a peer.
    fn refused(&mut self, id: PeerId, now: Duration) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.fail(Fault::Refused, now);
        }
    }

    /// Pods' packets to a peer are lost, although the probes may pass.
    fn check_failed(&mut self, id: PeerId, now: Duration) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.check_failed(now);
        }
    }

    /// Whether there is no route, and no peer has yet to learn that.
    fn is_idle(&self) -> bool {
        self.adopted.is_empty() && self.peers.values().all(DirectPath::is_idle)
    }

    /// Whether a path in use gets no answers.
    fn is_losing(&self) -> bool {
        self.peers.values().any(DirectPath::is_losing)
    }

    /// Pods on this node and on a peer have talked.
    fn busy(&mut self, id: PeerId, now: Duration) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.probes.busy(now);
        }
    }

    /// A ping from the endpoint of another node.
    fn received(&mut self, from: IpAddr, offer: Offer, now: Duration) {
        if let Some(peer) = self.peers.get_mut(&offer.from) {
            peer.received(from, offer, now);
        }
    }

    /// An answer to a probe of this node, which arrived with another source address if `translated`.
    fn answered(&mut self, nonce: u32, translated: Option<IpAddr>, now: Duration) {
        let first = nonce - nonce % PROBES_PER_ROUND;
        if let Some(id) = self.rounds.get(&first)
            && let Some(peer) = self.peers.get_mut(id)
        {
            peer.answered(nonce, translated, now);
        }
    }

    /// Does what is due.
    fn handle_timeout(&mut self, now: Duration) {
        self.last_batch = now;
        let idle = idle_interval(self.peers.len());
        for id in self.batches.take(self.due(), now) {
            let Some(peer) = self.peers.get_mut(&id) else {
                continue;
            };
            if peer.handle_timeout(idle, now) {
                if peer.probes.is_over() {
                    self.nonce =
                        (self.nonce - self.nonce % PROBES_PER_ROUND).wrapping_add(PROBES_PER_ROUND);
                    self.rounds.remove(&peer.renumber(self.nonce));
                    self.rounds.insert(self.nonce, id);
                }
                self.transmits.extend(peer.attempt(self.me, id, now));
            }
            if peer.asks(now) {
                self.transmits.push_back(Transmit::AskEndpoint(id));
            }
        }
    }

    fn due(&self) -> Vec<DuePeer> {
        let idle = idle_interval(self.peers.len());
        let due = |(&id, peer): (_, &DirectPath)| peer.due(idle).map(|at| DuePeer { at, id });
        self.peers.iter().filter_map(due).collect()
    }

    /// The probes of the last [`handle_timeout`](Self::handle_timeout) have left. They waited for
    /// the kernel's routes, and that time does not count against the path.
    fn sent(&mut self, now: Duration) {
        for peer in self.peers.values_mut() {
            peer.probes.delay(self.last_batch, now);
        }
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    fn poll_timeout(&self) -> Option<Duration> {
        self.batches.next(&self.due())
    }

    /// The next message.
    fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// The routes that the kernel should have.
    fn table(&self) -> Table {
        let mut table = Table::default();
        for (net, selected) in &self.adopted {
            table.routes.insert(*net, None);
            table.selected.extend(selected.then_some(*net));
        }
        for (id, peer) in &self.peers {
            peer.add_routes(*id, &mut table);
        }
        table
    }

    /// The path to each peer.
    fn views(&self, now: Duration) -> BTreeMap<PeerId, KernelPathView> {
        let view = |(id, peer): (&PeerId, &DirectPath)| (*id, peer.view(now));
        self.peers.iter().map(view).collect()
    }
}

#[cfg(test)]
mod tests;
