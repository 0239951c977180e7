//! Keeps the direct routes: carries out what `kernel_path::DirectPaths` decides.

mod hops;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hostnet::errors::ResultExt as _;
use hostnet::nft::{Family, Nft};
use ipnet::IpNet;
use node::kernel_path::Reason;
use node::kernel_path::TestEndpoint;
use node::kernel_path::direct::{Gateways, HostState, Output};
use node::kernel_path::offer::{Ping, ProbeKind};
use node::{LinkedPeers, Scope};
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout};
use wire::{Mac, NextHop, Owner, PeerId};

use super::Handles;
use crate::connectivity::first_port;
use crate::connectivity::message::{CHANNEL, Message};
use crate::connectivity::task::{Command, EndpointChannels};
use crate::connectivity::watch::Own;
use crate::kernel_path::routes::KernelRoutes;
use crate::kernel_path::{Carried, DirectPaths, Report, Table, add_frames, replace_views};
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::rules::route_counters::Totals;
use crate::rules::{IpFamily, PeerRoutes, peer_routes};
use crate::shared::Shared;
use crate::shared::random;
use hops::Underlays;

/// Shortest interval between changes of the routes. Many change at once when nodes start.
const STEP: Duration = Duration::from_millis(50);
/// Interval for comparing links and traffic.
const TURN: Duration = Duration::from_secs(1);
/// For this time after the start, each step is a turn.
const EARLY: Duration = Duration::from_secs(3);
/// Turns after which routes and neighbours are compared with the kernel's.
const CHECK: u32 = 5;

/// How long pods' packets take paths that nobody watches.
const UNWATCHED: Duration = Duration::from_secs(10);

/// The reason against all routes if the kernel denies their rule.
const FORBIDDEN: &str = "the kernel forbids rewriting frames, as it does in a user namespace";

/// The routes of the kernel, and what the last run has left.
pub(crate) struct DirectRoutes {
    routes: Shared<KernelRoutes>,
    networks: Vec<Network>,
    report: watch::Sender<Arc<Report>>,
}

/// The paths of one of the overlay's networks.
struct Network {
    range: IpNet,
    paths: DirectPaths,
    /// The next hop to each address on the underlay.
    hops: Gateways,
    /// Whether the kernel denies the rule that puts frames on a route.
    is_forbidden: bool,
}

/// Takes over the routes of the last run, so that no packet notices the start. If pods' frames are
/// encrypted now, deletes them first. `before` is what the packet rules knew.
pub(crate) async fn adopt(
    handles: &Handles,
    (me, has_password): (PeerId, bool),
    before: &PeerRoutes,
    report: watch::Sender<Arc<Report>>,
) -> anyhow::Result<DirectRoutes> {
    let settings = &handles.settings;
    let mut routes = KernelRoutes::open(settings.ranges)?;
    // With another range, they lead nowhere.
    routes.delete(&before.networks)?;
    let mut kept = BTreeMap::new();
    if has_password && settings.encryption != Some(false) {
        routes.clear()?;
    } else {
        let left = routes.left()?;
        let table = Table {
            routes: left.iter().map(|net| (*net, None)).collect(),
            selected: left.intersection(&before.selected).copied().collect(),
        };
        let rules = PeerRoutes {
            own: before.own.clone(),
            ..routes.for_rules(&table)?
        };
        handles.rules.set_routes(rules).await;
        // Routes of an earlier release have gone with its VXLAN device. Their peers must learn that.
        let had = before
            .networks
            .iter()
            .filter(|_| !before.switched.admitted.is_empty());
        let blocks = left.iter().chain(had);
        let blocks = blocks.filter(|net| net.prefix_len() < net.max_prefix_len());
        kept.extend(blocks.map(|net| (*net, table.selected.contains(net))));
    }
    if !kept.is_empty() {
        tracing::info!(routes = kept.len(), "direct routes adopted");
    }
    let nonce = u32::from_ne_bytes(random::bytes()?);
    let is_forbidden = settings.datapath == Some(NextHop::Direct)
        && Nft::open().is_ok_and(|mut nft| nft.forbids(Family::Bridge, peer_routes::rewriting()));
    let networks = settings.ranges.networks().map(|range| {
        let own = kept.iter().filter(|(net, _)| range.contains(*net));
        let own = own.map(|(net, route)| (*net, *route)).collect();
        Network {
            range,
            paths: DirectPaths::new(me, nonce, own),
            hops: BTreeMap::new(),
            is_forbidden,
        }
    });
    Ok(DirectRoutes {
        routes: Shared::new(routes),
        networks: networks.collect(),
        report,
    })
}

/// Keeps the routes for as long as the router runs. Without `--datapath direct`, only until those of
/// the last run are gone. `via` is the bridge.
pub(crate) async fn keep(
    handles: &Handles,
    path: DirectRoutes,
    via: Mac,
    mut channels: EndpointChannels,
) {
    let DirectRoutes {
        routes,
        networks,
        report,
    } = path;
    let mut keeper = Keeper {
        handles,
        routes,
        networks,
        report,
        started: Instant::now(),
        applied: None,
        carried: Totals::new(),
        owners: BTreeMap::new(),
        own: Vec::new(),
        mtu: 0,
        turn: 0,
    };
    let ticker = handles
        .loops
        .register_slow("the upkeep of direct routes", SLOW_COMMIT);
    let (mut next_turn, mut next_step) = (Instant::now(), Instant::now());
    loop {
        ticker.tick();
        let Some(own) = *channels.own.borrow_and_update() else {
            // It returns at once, unless pods need all addresses. Then nobody watches the paths.
            if timeout(UNWATCHED, channels.own.changed()).await.is_err() {
                keeper.pause().await;
                if ticker.idle(channels.own.changed()).await.is_err() {
                    return;
                }
            }
            continue;
        };
        if Instant::now() >= next_turn {
            // Peers should learn soon which routes of the last run end.
            let is_early = keeper.started.elapsed() < EARLY;
            next_turn = Instant::now() + if is_early { STEP } else { TURN };
            keeper.take_turn(own).await;
        }
        if Instant::now() >= next_step {
            next_step = Instant::now() + STEP;
            // Answers that wait count, however busy this machine is.
            while let Ok(ping) = channels.pings.try_recv() {
                keeper.received(ping);
            }
            for network in &mut keeper.networks {
                network.paths.handle_timeout(keeper.started.elapsed());
            }
            // Routes come first, because the probes take them.
            keeper.apply(own).await;
        }
        while let Some(output) = keeper.poll_output() {
            let (to, via, kind, offer) = match output {
                Output::AskEndpoint(id) => {
                    let ask = Message::Where.encode();
                    handles
                        .node
                        .gossip(Some(id), CHANNEL, ask)
                        .await
                        .or_warn("cannot ask for a peer's test endpoint");
                    continue;
                }
                Output::BridgedPing { peer, to, offer } => {
                    let port = first_port(peer, &handles.settings.bridge);
                    (to, port.mac(), ProbeKind::Ping(0), offer)
                }
                Output::Probe { to, kind, offer } => (to, via, kind, offer),
            };
            let probe = Command::Probe {
                to,
                via,
                kind,
                offer,
            };
            if channels.commands.send(probe).await.is_err() {
                return;
            }
        }
        for network in &mut keeper.networks {
            network.paths.sent(keeper.started.elapsed());
        }
        if keeper.is_done() {
            return keeper.end().await;
        }
        let networks = keeper.networks.iter();
        let due = networks.filter_map(|one| one.paths.poll_timeout()).min();
        let due = due.map_or(next_turn, |due| keeper.started + due);
        let wake = next_turn.min(due.max(next_step));
        tokio::select! {
            () = sleep_until(wake.into()) => {}
            Some((id, ready, _)) = channels.found.recv() => keeper.found(id, ready),
            Some(ping) = channels.pings.recv() => {
                keeper.received(ping);
                // Each pass of the loop visits all peers.
                while let Ok(ping) = channels.pings.try_recv() {
                    keeper.received(ping);
                }
            }
            Ok(lost) = channels.failed.recv() => {
                let failed = keeper.report.borrow().failed(&lost, NextHop::Direct);
                let mut networks = keeper.networks.iter_mut();
                if let Some(network) = networks.find(|one| IpFamily::from(one.range) == lost.family) {
                    for peer in failed {
                        network.paths.check_failed(peer, keeper.started.elapsed());
                    }
                }
            }
            changed = channels.own.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

struct Keeper<'a> {
    handles: &'a Handles,
    routes: Shared<KernelRoutes>,
    networks: Vec<Network>,
    report: watch::Sender<Arc<Report>>,
    started: Instant,
    /// The table that the kernel has, and this node's addresses in it.
    applied: Option<(Table, Vec<IpAddr>)>,
    carried: Totals,
    /// The last known owner of each network with traffic.
    owners: BTreeMap<IpNet, PeerId>,
    /// This node's blocks.
    own: Vec<IpNet>,
    /// The pods' MTU, once the test endpoint has told it.
    mtu: u16,
    turn: u32,
}

impl Keeper<'_> {
    /// The paths that lead to this address.
    fn paths_to(&mut self, address: IpAddr) -> Option<&mut DirectPaths> {
        let mut networks = self.networks.iter_mut();
        let network = networks.find(|one| IpFamily::from(one.range).has(address))?;
        Some(&mut network.paths)
    }

    fn poll_output(&mut self) -> Option<Output> {
        let mut networks = self.networks.iter_mut();
        networks.find_map(|one| one.paths.poll_output())
    }

    fn found(&mut self, id: PeerId, ready: TestEndpoint) {
        let now = self.started.elapsed();
        for ready in ready.families() {
            if let Some(paths) = self.paths_to(ready.address) {
                paths.found(id, ready, now);
            }
        }
    }

    fn received(&mut self, ping: Ping) {
        let now = self.started.elapsed();
        let (Ping::Offer(from, _) | Ping::Answer { from, .. }) = ping;
        let Some(paths) = self.paths_to(from) else {
            return;
        };
        match ping {
            Ping::Offer(_, offer) => paths.received(from, offer, now),
            Ping::Answer {
                nonce, translated, ..
            } => paths.answered(nonce, translated, now),
        }
    }

    /// Whether this run wants no routes, and has none.
    fn is_done(&self) -> bool {
        self.handles.settings.datapath != Some(NextHop::Direct)
            && self.networks.iter().all(|one| one.paths.is_idle())
    }

    /// Removes what the packet rules and the report have of routes.
    async fn end(&mut self) {
        self.own.clear();
        self.set(Table::default(), Vec::new()).await;
        self.report
            .send_modify(|report| Arc::make_mut(report).routed = Default::default());
    }

    /// Follows links, addresses and traffic.
    async fn take_turn(&mut self, own: Own) {
        self.turn = self.turn.wrapping_add(1);
        // Neighbours may have new network cards, and somebody may have deleted a route.
        let is_losing = self.networks.iter().any(|one| one.paths.is_losing());
        let is_check = self.turn.is_multiple_of(CHECK) || is_losing;
        let Some(view) = self.handles.node.linked_peers(Scope::All).await else {
            return;
        };
        let now = self.started.elapsed();
        let host = hops::host_state(self.handles);
        self.own = host.blocks.get(&Owner::Me).cloned().unwrap_or_default();
        for network in &mut self.networks {
            network.paths.set_mtu(own.ready.mtu);
            if view.has_left {
                network.paths.clear();
                continue;
            }
            let look_up = network.look_up_hops(self.handles, &self.routes, &view, is_check);
            for address in look_up.await {
                network.paths.moved(address, self.started.elapsed());
            }
            let known = host.facts(network.range, &view, &network.hops);
            network
                .paths
                .update(known, &host.blocks_of(Owner::Me, network.range), now);
        }
        let carried = self.count(&host, now).await;
        // The report must not name a route before the kernel has it.
        self.apply(own).await;
        let now = self.started.elapsed();
        let is_wanted = self.handles.settings.datapath == Some(NextHop::Direct);
        self.report.send_modify(|report| {
            let report = Arc::make_mut(report);
            report.carried[NextHop::Direct as usize] = carried;
            for Network { range, paths, .. } in &self.networks {
                let mut views = paths.views(now);
                views.retain(|_, view| is_wanted || view.hop.is_some());
                let before = &mut report.routed[IpFamily::from(*range) as usize];
                replace_views(NextHop::Direct, before, views);
            }
        });
        if is_check {
            self.applied = None;
        }
    }

    /// What the routes to each peer have carried. Tells the paths which are busy.
    async fn count(&mut self, host: &HostState, now: Duration) -> Carried {
        let carried = self.handles.rules.carried(NextHop::Direct).await;
        // A peer whose router is down has traffic too, but owns nothing in the address plan.
        self.owners
            .retain(|network, _| carried.contains_key(network));
        for (owner, blocks) in &host.blocks {
            if let Owner::Peer(id) = owner {
                self.owners.extend(blocks.iter().map(|block| (*block, *id)));
            }
        }
        let mut peers = Carried::new();
        for (network, counted) in &carried {
            let Some(id) = self.owners.get(network).copied() else {
                continue;
            };
            if self.carried.get(network) != Some(counted)
                && let Some(paths) = self.paths_to(network.addr())
            {
                paths.busy(id, now);
            }
            // The kernel counts packets, and the router frames.
            let extra = -(wire::ethernet::HEADER_LEN as i64);
            add_frames(peers.entry(id).or_default(), counted, extra);
        }
        self.carried = carried;
        peers
    }

    /// Gives the kernel the routes and the packet rules that fit. The rules pass packets before
    /// there is a route, and pods' packets take it last; and the other way round at the end.
    async fn apply(&mut self, own: Own) {
        let mut table = Table::default();
        for network in &self.networks {
            let Table { routes, selected } = network.paths.table();
            table.routes.extend(routes);
            table.selected.extend(selected);
        }
        let hosts = own.ready.families().map(|ready| ready.host);
        self.mtu = own.ready.mtu;
        self.set(table, hosts.collect()).await;
    }

    /// Lets pods' packets take the router.
    async fn pause(&mut self) {
        if let Some((mut table, hosts)) = self.applied.clone() {
            table.selected.clear();
            self.set(table, hosts).await;
        }
    }

    async fn set(&mut self, table: Table, hosts: Vec<IpAddr>) {
        let before = match &self.applied {
            Some((before, addresses)) if (before, addresses) == (&table, &hosts) => return,
            Some((before, _)) => before.clone(),
            None => table.clone(),
        };
        let wanted = table.clone();
        let applied = self
            .routes
            .blocking(move |routes| routes.for_rules(&wanted))
            .await;
        let rules = match applied {
            Ok(Ok(rules)) => rules,
            Ok(Err(error)) => {
                tracing::debug!(error = format!("{error:#}"), "cannot read the neighbours");
                return;
            }
            Err(error) => return tracing::error!(%error, "reading the neighbours failed"),
        };
        let rules = PeerRoutes {
            own: self.own.iter().copied().collect(),
            ..rules
        };
        let both = PeerRoutes {
            networks: rules
                .networks
                .iter()
                .chain(before.routes.keys())
                .copied()
                .collect(),
            selected: rules
                .selected
                .intersection(&before.selected)
                .copied()
                .collect(),
            ..rules.clone()
        };
        let mut wanted = table.clone();
        let is_passed = self.handles.rules.set_routes(both).await;
        if !is_passed {
            // Routes can still end.
            wanted
                .routes
                .retain(|net, _| before.routes.contains_key(net));
        }
        let (sources, mtu) = (hosts.clone(), self.mtu);
        let applied = self
            .routes
            .blocking(move |routes| routes.apply(&wanted, &sources, mtu));
        match applied.await {
            Ok(Ok(refused)) => {
                let now = self.started.elapsed();
                for (dst, route) in refused {
                    if let Some(paths) = self.paths_to(dst.addr()) {
                        paths.refused(route.peer, now);
                    }
                }
            }
            Ok(Err(error)) => {
                let error = format!("{error:#}");
                tracing::warn!(error, "cannot read or delete routes to other nodes");
            }
            Err(error) => {
                return tracing::error!(%error, "setting the routes to other nodes failed");
            }
        }
        if !is_passed {
            return;
        }
        self.handles.rules.set_routes(rules).await;
        self.applied = Some((table, hosts));
    }
}

impl Network {
    /// Asks the kernel how it reaches the peers. `again`: also those that are known. Returns the
    /// gateways that have another network card.
    async fn look_up_hops(
        &mut self,
        handles: &Handles,
        routes: &Shared<KernelRoutes>,
        view: &LinkedPeers,
        again: bool,
    ) -> Vec<IpAddr> {
        let links = view.links.iter();
        let links = links.map(|(id, (_, link))| (link.endpoint.ip(), *id));
        let links: BTreeMap<_, _> = links.collect();
        self.hops.retain(|address, _| links.contains_key(address));
        let asked = links.into_iter();
        let asked = asked.filter(|(at, _)| again || !self.hops.contains_key(at));
        let asked: Underlays = asked
            .map(|(at, id)| (at, hops::candidates(handles, id)))
            .collect();
        if asked.is_empty() {
            return Vec::new();
        }
        let (bridge, family) = (handles.settings.bridge.clone(), self.range.into());
        let is_wanted = handles.settings.datapath == Some(NextHop::Direct);
        let look = move |routes: &mut KernelRoutes| {
            if is_wanted {
                hops::loosen_rp_filter(&bridge);
            }
            hops::look_up(routes, &bridge, family, asked)
        };
        let (mut found, moved) = routes.blocking(look).await.unwrap_or_default();
        for gateway in found.values_mut().filter(|_| self.is_forbidden) {
            if gateway.is_ok() {
                *gateway = Err(Reason::Host(FORBIDDEN.to_owned()));
            }
        }
        self.hops.extend(found);
        moved
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{broadcast, mpsc};

    use super::*;
    use crate::driver::tests::stuck_node;
    use crate::host::tests::machine::{on_machine, pass};
    use crate::inventory::Inventory;

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn stuck_turn_fails_the_liveness_probe_and_a_missing_endpoint_does_not() {
        on_machine("stuck-routes", &[], async |machine| {
            let handles = Handles {
                inventory: Inventory::new(&machine.settings, std::iter::empty()),
                settings: machine.settings,
                conditions: <_>::default(),
                loops: machine.bench.loops.clone(),
                node: stuck_node(),
                rules: machine.rules,
            };
            let (me, mac) = ((PeerId([1; 8]), false), Mac([2; 6]));
            let routes = adopt(&handles, me, &<_>::default(), <_>::default()).await;
            let (attached, own) = watch::channel(None);
            let channels = EndpointChannels {
                own,
                commands: mpsc::channel(1).0,
                found: mpsc::channel(1).1,
                pings: mpsc::channel(1).1,
                failed: broadcast::channel(1).1,
            };
            tokio::spawn(async move { keep(&handles, routes.unwrap(), mac, channels).await });
            pass(100_000).await;
            assert_eq!(machine.bench.stuck(), [""; 0]);
            let ready = TestEndpoint {
                address: [10, 32, 0, 2].into(),
                host: [10, 32, 0, 1].into(),
                mtu: 1450,
                direct: true,
                counterparts: None,
            };
            attached.send_replace(Some(Own { ready, twin: mac }));
            pass(100_000).await;
            assert_eq!(machine.bench.stuck(), ["the upkeep of direct routes"]);
        });
    }
}
