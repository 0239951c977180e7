//! Keeps the kernel path: carries out what `kernel_path::Paths` decides.

mod hops;

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hostnet::nft::Counted;
use ipnet::IpNet;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep_until, timeout};
use wire::{NextHop, Owner, PeerId};

use super::connectivity::Command;
use crate::api::parts::Parts;
use crate::connectivity::message::{CHANNEL, Message, Ready};
use crate::connectivity::watch::Own;
use crate::io::driver::NodeView;
use crate::io::route_counters::Carried;
use crate::kernel_path::paths::{Facts, Output};
use crate::kernel_path::routes::KernelRoutes;
use crate::kernel_path::{Paths, Ping, Report, Table, View};
use crate::rules::{IpFamily, PeerRoutes};
use crate::shared::Shared;
use crate::state::random;
use hops::{Hops, Underlays};

/// Shortest interval between changes of the routes. Many change at once when nodes start.
const STEP: Duration = Duration::from_millis(100);
/// Interval for comparing links and traffic.
const TURN: Duration = Duration::from_secs(1);
/// Turns after which routes and neighbours are compared with the kernel's.
const CHECK: u32 = 5;

/// How long pods' packets take paths that nobody watches.
const UNWATCHED: Duration = Duration::from_secs(10);

/// What the kernel path gets from the node's endpoint.
pub(super) struct EndpointChannels {
    /// This node's endpoint.
    pub(super) own: watch::Receiver<Option<Own>>,
    /// Sends pings from it.
    pub(super) commands: mpsc::Sender<Command>,
    /// Endpoints of other nodes.
    pub(super) found: mpsc::Receiver<(PeerId, Ready)>,
    /// Pings of other nodes, and answers.
    pub(super) pings: mpsc::Receiver<Ping>,
}

/// The routes of the kernel, and what the last run has left.
pub(super) struct KernelPath {
    routes: Shared<KernelRoutes>,
    networks: Vec<Network>,
    report: watch::Sender<Arc<Report>>,
}

/// The paths of one of the overlay's networks.
struct Network {
    range: IpNet,
    paths: Paths,
    /// The next hops to each address on the underlay.
    hops: BTreeMap<IpAddr, Hops>,
}

/// Takes over the routes of the last run, so that no packet notices the start. If pods' frames are
/// encrypted now, deletes them first.
pub(super) async fn adopt(
    parts: &Parts,
    report: watch::Sender<Arc<Report>>,
) -> anyhow::Result<KernelPath> {
    let (settings, facts) = (&parts.settings, &parts.facts);
    let mut routes = KernelRoutes::open(settings, facts.id, facts.mtu)?;
    let before = parts.rules.left().await;
    // With another range, they lead nowhere.
    routes.delete(&before.networks)?;
    let left = routes.left(before.vteps)?;
    let is_sealed = facts.has_password && settings.encryption != Some(false);
    let kept = match is_sealed || settings.next_hops.is_empty() {
        true => {
            routes.clear()?;
            BTreeMap::new()
        }
        false => {
            let selected = before.selected;
            let table = Table::left(&left, &selected);
            let rules = PeerRoutes {
                own: before.own,
                ..routes.for_rules(&table)?
            };
            parts.rules.adopt(rules);
            let left = left
                .into_iter()
                .filter(|(net, _)| net.prefix_len() < net.max_prefix_len());
            left.map(|(net, hop)| (net, (hop, selected.contains(&net))))
                .collect()
        }
    };
    if !kept.is_empty() {
        tracing::info!(
            routes = kept.len(),
            "kept the routes to pods of other nodes"
        );
    }
    let nonce = u32::from_ne_bytes(random::bytes()?);
    let networks = settings.ranges.networks().map(|range| {
        let own = kept.iter().filter(|(net, _)| range.contains(*net));
        let own = own.map(|(net, route)| (*net, *route)).collect();
        Network {
            range,
            paths: Paths::new(facts.id, nonce, own),
            hops: BTreeMap::new(),
        }
    });
    Ok(KernelPath {
        routes: Shared::new(routes),
        networks: networks.collect(),
        report,
    })
}

/// Keeps the paths for as long as the router runs.
pub(super) async fn keep(parts: &Parts, path: KernelPath, mut channels: EndpointChannels) {
    let KernelPath {
        routes,
        networks,
        report,
    } = path;
    let mut keeper = Keeper {
        parts,
        routes,
        networks,
        report,
        started: Instant::now(),
        applied: None,
        carried: Carried::new(),
        owners: BTreeMap::new(),
        own: Vec::new(),
        turn: 0,
    };
    let (mut next_turn, mut next_step) = (Instant::now(), Instant::now());
    loop {
        let Some(own) = *channels.own.borrow_and_update() else {
            // It returns at once, unless pods need all addresses. Then nobody watches the paths.
            if timeout(UNWATCHED, channels.own.changed()).await.is_err() {
                keeper.pause().await;
                if channels.own.changed().await.is_err() {
                    return;
                }
            }
            continue;
        };
        if Instant::now() >= next_turn {
            next_turn = Instant::now() + TURN;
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
            match output {
                Output::Ask(id) => {
                    let ask = Message::Where.encode();
                    // Never too large.
                    let _ = parts.node.gossip(Some(id), CHANNEL, ask).await;
                }
                Output::Probe { to, data } => {
                    let ping = Command::Ping {
                        to,
                        via: parts.facts.bridge_mac,
                        data,
                    };
                    if channels.commands.send(ping).await.is_err() {
                        return;
                    }
                }
            }
        }
        let networks = keeper.networks.iter();
        let due = networks.filter_map(|one| one.paths.poll_timeout()).min();
        let due = due.map_or(next_turn, |due| keeper.started + due);
        let wake = next_turn.min(due.max(next_step));
        tokio::select! {
            () = sleep_until(wake.into()) => {}
            Some((id, ready)) = channels.found.recv() => keeper.found(id, ready),
            Some(ping) = channels.pings.recv() => keeper.received(ping),
            changed = channels.own.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

struct Keeper<'a> {
    parts: &'a Parts,
    routes: Shared<KernelRoutes>,
    networks: Vec<Network>,
    report: watch::Sender<Arc<Report>>,
    started: Instant,
    /// The table that the kernel has, and this node's addresses in it.
    applied: Option<(Table, Vec<IpAddr>)>,
    carried: Carried,
    /// The last known owner of each network with traffic.
    owners: BTreeMap<IpNet, PeerId>,
    /// This node's blocks.
    own: Vec<IpNet>,
    turn: u32,
}

impl Keeper<'_> {
    /// The paths that lead to this address.
    fn paths_to(&mut self, address: IpAddr) -> Option<&mut Paths> {
        let mut networks = self.networks.iter_mut();
        let network = networks.find(|one| IpFamily::from(one.range).has(address))?;
        Some(&mut network.paths)
    }

    fn poll_output(&mut self) -> Option<Output> {
        let mut networks = self.networks.iter_mut();
        networks.find_map(|one| one.paths.poll_output())
    }

    fn found(&mut self, id: PeerId, ready: Ready) {
        let now = self.started.elapsed();
        for ready in ready.families() {
            if let Some(paths) = self.paths_to(ready.address) {
                paths.found(id, ready, now);
            }
        }
    }

    fn received(&mut self, ping: Ping) {
        let now = self.started.elapsed();
        match self.paths_to(ping.from) {
            Some(paths) if ping.is_answer => paths.answered(ping.offer, now),
            Some(paths) => paths.received(ping.from, ping.offer, now),
            None => {}
        }
    }

    /// Follows links, addresses and traffic.
    async fn take_turn(&mut self, own: Own) {
        self.turn = self.turn.wrapping_add(1);
        // Neighbours may have new network cards, and somebody may have deleted a route.
        let is_losing = self.networks.iter().any(|one| one.paths.is_losing());
        let is_check = self.turn.is_multiple_of(CHECK) || is_losing;
        let Some(view) = self.parts.node.view().await else {
            return;
        };
        let now = self.started.elapsed();
        let blocks = self.blocks();
        self.own = blocks.of(Owner::Me).collect();
        for network in &mut self.networks {
            network.paths.set_mtu(own.ready.mtu);
            if view.left {
                network.paths.clear();
                continue;
            }
            let look_up = network.look_up_hops(self.parts, &self.routes, &view, is_check);
            for address in look_up.await {
                network.paths.moved(address, self.started.elapsed());
            }
            network.update(self.parts, &view, &blocks, now);
        }
        let carried = self.count(&blocks, now).await;
        let mut report = Report {
            carried,
            ..Report::default()
        };
        for Network { range, paths, .. } in &self.networks {
            let before = self.report.borrow();
            let (before, views) = match *range == self.parts.settings.ranges.ring() {
                true => (&before.views, &mut report.views),
                false => (&before.ipv6_views, &mut report.ipv6_views),
            };
            *views = paths.views(now);
            log_changes(*range, before, views);
        }
        self.report.send_replace(Arc::new(report));
        if is_check {
            self.applied = None;
        }
    }

    /// What the routes to each peer have carried. Tells the paths which are busy.
    async fn count(&mut self, blocks: &Blocks, now: Duration) -> BTreeMap<PeerId, [Counted; 2]> {
        let carried = self.parts.rules.carried().await;
        // A peer whose router is down has traffic too, but owns nothing in the address plan.
        self.owners
            .retain(|network, _| carried.contains_key(network));
        for (owner, blocks) in &blocks.0 {
            if let Owner::Peer(id) = owner {
                self.owners.extend(blocks.iter().map(|block| (*block, *id)));
            }
        }
        let mut peers = BTreeMap::new();
        for (network, counted) in &carried {
            let Some(id) = self.owners.get(network).copied() else {
                continue;
            };
            if self.carried.get(network) != Some(counted)
                && let Some(paths) = self.paths_to(network.addr())
            {
                paths.busy(id, now);
            }
            let totals: &mut [Counted; 2] = peers.entry(id).or_default();
            for (total, counted) in totals.iter_mut().zip(counted) {
                total.packets += counted.packets;
                // The kernel counts packets, and the router frames.
                total.bytes += counted.bytes + counted.packets * wire::ethernet::HEADER_LEN as u64;
            }
        }
        self.carried = carried;
        peers
    }

    fn blocks(&self) -> Blocks {
        let mut blocks = Blocks::default();
        for (owner, block) in self.parts.node.owned_blocks().borrow().iter() {
            let both = self.parts.settings.ranges.counterparts(*block);
            blocks.0.entry(*owner).or_default().extend(both);
        }
        blocks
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
        let is_passed = self.parts.rules.set_routes(both).await;
        if !is_passed {
            // Routes can still end.
            wanted
                .routes
                .retain(|net, _| before.routes.contains_key(net));
        }
        let sources = hosts.clone();
        let applied = self
            .routes
            .blocking(move |routes| routes.apply(&wanted, &sources));
        match applied.await {
            Ok(Ok(refused)) => {
                let now = self.started.elapsed();
                for (dst, route) in refused {
                    if let Some(paths) = self.paths_to(dst.addr()) {
                        paths.refused(route.peer, route.hop, now);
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
        self.parts.rules.set_routes(rules).await;
        self.applied = Some((table, hosts));
    }
}

/// The blocks of all nodes, with their counterparts.
#[derive(Default)]
struct Blocks(HashMap<Owner, Vec<IpNet>>);

impl Blocks {
    fn of(&self, owner: Owner) -> impl Iterator<Item = IpNet> {
        self.0.get(&owner).into_iter().flatten().copied()
    }
}

impl Network {
    /// Asks the kernel how it reaches the peers. `again`: also those that are known. Returns the
    /// gateways that have another network card.
    async fn look_up_hops(
        &mut self,
        parts: &Parts,
        routes: &Shared<KernelRoutes>,
        view: &NodeView,
        again: bool,
    ) -> Vec<IpAddr> {
        let links = view.link_table.peers().iter();
        let links = links.map(|(id, (_, link))| (link.endpoint.ip(), *id));
        let links: BTreeMap<_, _> = links.collect();
        self.hops.retain(|address, _| links.contains_key(address));
        let asked = links.into_iter();
        let asked = asked.filter(|(at, _)| again || !self.hops.contains_key(at));
        let asked: Underlays = asked
            .map(|(at, id)| (at, hops::candidates(parts, id)))
            .collect();
        if asked.is_empty() {
            return Vec::new();
        }
        let (bridge, family) = (parts.settings.bridge.clone(), self.range.into());
        let look = move |routes: &mut KernelRoutes| hops::look_up(routes, &bridge, family, asked);
        let (found, moved) = routes.blocking(look).await.unwrap_or_default();
        self.hops.extend(found);
        moved
    }

    /// Tells the paths what is known without probes.
    fn update(&mut self, parts: &Parts, view: &NodeView, blocks: &Blocks, now: Duration) {
        let family = IpFamily::from(self.range);
        let blocks_of = |owner| -> Vec<_> {
            let blocks = blocks.of(owner);
            blocks.filter(|block| family.has(block.addr())).collect()
        };
        let known = view.link_table.peers().iter().map(|(id, (name, link))| {
            let found = self.hops.get(&link.endpoint.ip());
            let facts = Facts {
                name: name.clone(),
                blocks: blocks_of(Owner::Peer(*id)),
                hops: hops::of_peer(parts, self.range, (*id, name, link), found),
            };
            (*id, facts)
        });
        let known = known.collect();
        self.paths.update(known, &blocks_of(Owner::Me), now);
    }
}

fn log_changes(range: IpNet, before: &BTreeMap<PeerId, View>, now: &BTreeMap<PeerId, View>) {
    for (id, now) in now {
        if before.get(id).and_then(|old| old.hop) != now.hop {
            let path = now.hop.map_or("the router", NextHop::as_str);
            let reason = now.reason.as_deref().unwrap_or_default();
            tracing::info!(peer = %now.name, %range, path, reason, "pods' packets take another path");
        }
    }
}
