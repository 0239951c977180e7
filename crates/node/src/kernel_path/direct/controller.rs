//! Decides when the direct routes' task reads the node and the host, and changes the kernel.
//!
//! A *tick* follows the links, the underlay and the traffic. A *flush* runs the paths' timers. The
//! stages yield their [`Action`]s in this order.
//!
//! | stage | acts if |
//! | --- | --- |
//! | `Idle` | never. A tick begins at `ReadPeers`, and a flush alone at `ReadProbes` |
//! | `Idle` without an endpoint | [`NO_ENDPOINT_TIMEOUT`] ends. No other stage follows |
//! | `ReadPeers` | always |
//! | `LookUp` | a link has a new address, or the tick is a [refresh](TICKS_PER_REFRESH) |
//! | `ReadCounters`, `Install`, `Publish` | always |
//! | `ReadProbes` | a flush is allowed. Otherwise `Send` follows |
//! | `Flush` | always |
//! | `Send` | probes are due. It repeats until none is left, then `Idle` follows |

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipam::Family;
use ipnet::IpNet;
use wire::{Owner, PeerId};

use super::{DirectPaths, Gateways, HostState, Table, Transmit};
use crate::LinkedPeers;
use crate::kernel_path::offer::Ping;
use crate::kernel_path::{KernelPathView, TICKS_PER_REFRESH, TestEndpoint};
use crate::timing::TICK_INTERVAL;

/// Shortest interval between two flushes. Many routes change at once when nodes start.
const MIN_FLUSH_INTERVAL: Duration = Duration::from_millis(50);
/// For this time after the start, each flush has a tick. Peers should learn soon which adopted
/// routes end.
const STARTUP_PERIOD: Duration = Duration::from_secs(3);
/// How long pods' packets take routes that cannot be probed. The endpoint returns at once, unless
/// pods need all addresses.
const NO_ENDPOINT_TIMEOUT: Duration = Duration::from_secs(10);

/// Work for the caller. It reports the result, if there is one, before it polls again.
#[derive(Debug)]
pub enum Action {
    /// Report [`Event::Peers`] with all peers.
    ReadPeers,
    /// For each range, report the [`Event::Gateways`] to these addresses of links.
    LookUp(BTreeMap<IpAddr, PeerId>),
    /// Report [`Event::Traffic`].
    ReadCounters,
    /// Report each [`Event::Ping`] that waits. Answers count, however busy this machine is.
    ReadProbes,
    /// Give the kernel these routes. Report each [`Event::Refused`].
    Install {
        /// The routes of all ranges.
        table: Table,
        /// This node's endpoint, which has their source addresses and MTU.
        endpoint: TestEndpoint,
        /// Whether to compare even an unchanged table, because other programs delete routes.
        verify: bool,
    },
    /// Keep the routes, but let pods' packets take the bridge.
    Deselect,
    /// Show the [views](DirectController::views) and the counters to status and links.
    Publish,
    /// Send a message.
    Send(Transmit),
}

/// The result of an [`Action`], or something that has happened while the controller was idle.
#[derive(Debug)]
pub enum Event {
    /// The current state of all peers, and of the host.
    Peers(LinkedPeers, HostState),
    /// The kernel's answer to [`Action::LookUp`].
    Gateways {
        /// The range whose packets take them.
        range: IpNet,
        /// The gateway to each address.
        found: Gateways,
        /// The gateways that have a new MAC address.
        moved: Vec<IpAddr>,
    },
    /// The route to this network of a peer has carried packets since the last reading.
    Traffic(PeerId, IpNet),
    /// The kernel has refused the route to this network of a peer.
    Refused(PeerId, IpNet),
    /// This node's endpoint was attached or detached.
    OwnEndpoint(Option<TestEndpoint>),
    /// A peer has told its endpoint.
    PeerEndpoint(PeerId, TestEndpoint),
    /// A probe or an answer has arrived.
    Ping(Ping),
    /// Health checks have lost pods' packets of this family to these peers.
    ChecksFailed(Family, Vec<PeerId>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Idle,
    ReadPeers,
    LookUp,
    ReadCounters,
    Install,
    Publish,
    ReadProbes,
    Flush,
    Send,
}

/// The paths of one of the overlay's ranges.
#[derive(Debug)]
struct Network {
    range: IpNet,
    paths: DirectPaths,
    gateways: Gateways,
}

/// Runs the paths of all ranges. Its clock begins with its task.
#[derive(Debug)]
pub struct DirectController {
    networks: Vec<Network>,
    stage: Stage,
    endpoint: Option<TestEndpoint>,
    /// The end of [`NO_ENDPOINT_TIMEOUT`], while it runs.
    deselect_at: Option<Duration>,
    host: HostState,
    /// The peers of this tick, until the paths have them.
    peers: Option<LinkedPeers>,
    ticks: u32,
    is_refresh: bool,
    /// Whether the next installation compares the kernel's routes.
    is_unverified: bool,
    next_tick: Duration,
    earliest_flush: Duration,
}

impl DirectController {
    /// Waits for [`Event::OwnEndpoint`]. `adopted` are the blocks to which the last run has left
    /// routes, and whether pods' packets take them. `nonce` is random.
    pub fn new(
        me: PeerId,
        nonce: u32,
        ranges: impl IntoIterator<Item = IpNet>,
        adopted: &BTreeMap<IpNet, bool>,
    ) -> Self {
        let network = |range: IpNet| {
            let mut adopted = adopted.clone();
            adopted.retain(|block, _| range.contains(block));
            Network {
                range,
                paths: DirectPaths::new(me, nonce, adopted),
                gateways: Gateways::new(),
            }
        };
        Self {
            networks: ranges.into_iter().map(network).collect(),
            stage: Stage::Idle,
            endpoint: None,
            deselect_at: None,
            // Until the first tick, nothing says that the routes are unwanted.
            host: HostState {
                is_direct: true,
                ..HostState::default()
            },
            peers: None,
            ticks: 0,
            is_refresh: false,
            is_unverified: false,
            next_tick: Duration::ZERO,
            earliest_flush: Duration::ZERO,
        }
    }

    /// The host's state at the last tick.
    pub const fn host(&self) -> &HostState {
        &self.host
    }

    /// The paths of each range. Without `--datapath direct`, only those still in use.
    pub fn views(
        &self,
        now: Duration,
    ) -> impl Iterator<Item = (IpNet, BTreeMap<PeerId, KernelPathView>)> {
        self.networks.iter().map(move |network| {
            let mut views = network.paths.views(now);
            views.retain(|_, view| self.host.is_direct || view.hop.is_some());
            (network.range, views)
        })
    }

    /// Whether this run wants no routes, and has none left.
    pub fn is_done(&self) -> bool {
        !self.host.is_direct && self.paths().all(DirectPaths::is_idle)
    }

    /// When an idle controller has work again.
    pub fn poll_timeout(&self) -> Option<Duration> {
        if self.endpoint.is_none() {
            return self.deselect_at;
        }
        let due = self.paths().filter_map(DirectPaths::poll_timeout).min();
        let flush = due.map_or(self.next_tick, |due| due.max(self.earliest_flush));
        Some(self.next_tick.min(flush))
    }

    /// Returns the next action. `None` ends a pass, even if another one is due, so that events get
    /// their turn on a slow machine.
    pub fn poll_action(&mut self, now: Duration) -> Option<Action> {
        let Some(endpoint) = self.endpoint else {
            self.deselect_at.take_if(|at| now >= *at)?;
            return Some(Action::Deselect);
        };
        loop {
            let (action, next) = self.run_stage(endpoint, now);
            self.stage = next;
            if action.is_some() || next == Stage::Idle {
                return action;
            }
        }
    }

    /// Handles an event. Then poll the actions.
    pub fn handle(&mut self, event: Event, now: Duration) {
        match event {
            Event::Peers(peers, host) => (self.peers, self.host) = (Some(peers), host),
            Event::Gateways {
                range,
                found,
                moved,
            } => {
                if let Some(network) = self.network(Family::of(range.addr())) {
                    network.gateways.extend(found);
                    for address in moved {
                        network.paths.moved(address, now);
                    }
                }
            }
            Event::Traffic(id, to) => self.with_paths(to.addr(), |paths| paths.busy(id, now)),
            Event::Refused(id, to) => self.with_paths(to.addr(), |paths| paths.refused(id, now)),
            Event::OwnEndpoint(endpoint) => {
                self.endpoint = endpoint;
                self.deselect_at = endpoint.is_none().then_some(now + NO_ENDPOINT_TIMEOUT);
            }
            Event::PeerEndpoint(id, endpoint) => {
                for one in endpoint.families() {
                    self.with_paths(one.address, |paths| paths.found(id, one, now));
                }
            }
            Event::Ping(Ping::Offer(from, offer)) => {
                self.with_paths(from, |paths| paths.received(from, offer, now));
            }
            Event::Ping(Ping::Answer {
                from,
                nonce,
                translated,
            }) => self.with_paths(from, |paths| paths.answered(nonce, translated, now)),
            Event::ChecksFailed(family, peers) => {
                if let Some(network) = self.network(family) {
                    for id in peers {
                        network.paths.check_failed(id, now);
                    }
                }
            }
        }
    }

    /// Whether a route of the last run still lacks its peer.
    pub fn has_adopted_routes(&self) -> bool {
        let mut networks = self.networks.iter();
        networks.any(|network| !network.paths.adopted.is_empty())
    }

    /// Returns the current stage's action, and the next stage.
    fn run_stage(&mut self, endpoint: TestEndpoint, now: Duration) -> (Option<Action>, Stage) {
        match self.stage {
            Stage::Idle if now >= self.next_tick => (None, Stage::ReadPeers),
            Stage::Idle => (None, Stage::ReadProbes),
            Stage::ReadPeers => {
                self.begin_tick(now);
                (Some(Action::ReadPeers), Stage::LookUp)
            }
            // The node has stopped.
            Stage::LookUp if self.peers.is_none() => (None, Stage::Idle),
            Stage::LookUp => (self.look_up(), Stage::ReadCounters),
            Stage::ReadCounters => {
                self.update_paths(endpoint.mtu, now);
                (Some(Action::ReadCounters), Stage::Install)
            }
            // Status must not name a route before the kernel has it (I8).
            Stage::Install => (Some(self.install(endpoint)), Stage::Publish),
            Stage::Publish => {
                self.is_unverified = self.is_refresh;
                (Some(Action::Publish), Stage::ReadProbes)
            }
            Stage::ReadProbes if now < self.earliest_flush => (None, Stage::Send),
            Stage::ReadProbes => {
                self.earliest_flush = now + MIN_FLUSH_INTERVAL;
                (Some(Action::ReadProbes), Stage::Flush)
            }
            Stage::Flush => {
                self.paths_mut().for_each(|paths| paths.handle_timeout(now));
                // Routes come first, because the probes take them.
                (Some(self.install(endpoint)), Stage::Send)
            }
            Stage::Send => {
                if let Some(transmit) = self.paths_mut().find_map(DirectPaths::poll_transmit) {
                    return (Some(Action::Send(transmit)), Stage::Send);
                }
                self.paths_mut().for_each(|paths| paths.sent(now));
                (None, Stage::Idle)
            }
        }
    }

    fn begin_tick(&mut self, now: Duration) {
        self.ticks = self.ticks.wrapping_add(1);
        self.next_tick = match now < STARTUP_PERIOD {
            true => now + MIN_FLUSH_INTERVAL,
            false => now + TICK_INTERVAL,
        };
        // A neighbour may have a new network card, or another program may have deleted a route.
        let is_losing = self.paths().any(DirectPaths::is_losing);
        self.is_refresh = is_losing || self.ticks.is_multiple_of(TICKS_PER_REFRESH);
    }

    fn look_up(&mut self) -> Option<Action> {
        let peers = self.peers.as_ref().filter(|peers| !peers.has_left)?;
        let links = peers.links.iter();
        let mut links: BTreeMap<_, _> = links
            .map(|(id, (_, link))| (link.endpoint.ip(), *id))
            .collect();
        for network in &mut self.networks {
            network.gateways.retain(|at, _| links.contains_key(at));
        }
        let is_known = |at: &_| {
            self.networks
                .iter()
                .all(|one| one.gateways.contains_key(at))
        };
        links.retain(|at, _| self.is_refresh || !is_known(at));
        (!links.is_empty()).then_some(Action::LookUp(links))
    }

    fn update_paths(&mut self, mtu: u16, now: Duration) {
        let Some(peers) = self.peers.take() else {
            return;
        };
        for network in &mut self.networks {
            network.paths.set_mtu(mtu);
            if peers.has_left {
                network.paths.clear();
            } else {
                let known = self.host.facts(network.range, &peers, &network.gateways);
                let own = self.host.blocks_of(Owner::Me, network.range);
                let paths = &mut network.paths.peers;
                paths.retain(|id, _| !peers.excluded.contains(id));
                network.paths.update(known, &own, now);
                network
                    .paths
                    .adopted
                    .retain(|block, _| !self.host.is_released(*block));
            }
        }
    }

    fn install(&mut self, endpoint: TestEndpoint) -> Action {
        let mut table = Table::default();
        for mut part in self.paths().map(DirectPaths::table) {
            table.routes.append(&mut part.routes);
            table.selected.append(&mut part.selected);
        }
        let verify = std::mem::take(&mut self.is_unverified);
        Action::Install {
            table,
            endpoint,
            verify,
        }
    }

    fn paths(&self) -> impl Iterator<Item = &DirectPaths> {
        self.networks.iter().map(|network| &network.paths)
    }

    fn paths_mut(&mut self) -> impl Iterator<Item = &mut DirectPaths> {
        self.networks.iter_mut().map(|network| &mut network.paths)
    }

    fn network(&mut self, family: Family) -> Option<&mut Network> {
        let mut networks = self.networks.iter_mut();
        networks.find(|network| Family::of(network.range.addr()) == family)
    }

    /// Calls the paths in the family of this address, if there are any.
    fn with_paths(&mut self, address: IpAddr, call: impl FnOnce(&mut DirectPaths)) {
        if let Some(network) = self.network(Family::of(address)) {
            call(&mut network.paths);
        }
    }
}

#[cfg(test)]
mod tests;
