//! Keeps the direct routes: carries out what [`DirectController`] decides.

mod hops;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use hostnet::errors::ResultExt as _;
use hostnet::nft::{Family, Nft};
use ipnet::IpNet;
use node::kernel_path::Reason;
use node::kernel_path::direct::{Action, DirectController, Event, Table, Transmit};
use node::kernel_path::offer::ProbeKind;
use tokio::sync::watch;
use tokio::time::sleep_until;
use wire::{Mac, NextHop, Owner, PeerId};

use super::Handles;
use crate::connectivity::first_port;
use crate::connectivity::message::{CHANNEL, Message};
use crate::connectivity::task::{Command, EndpointChannels};
use crate::kernel_path::routes::KernelRoutes;
use crate::kernel_path::{Carried, Report, add_frames, replace_views};
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::rules::route_counters::Totals;
use crate::rules::{IpFamily, PeerRoutes, peer_routes};
use crate::shared::Shared;
use crate::shared::random;
use hops::Underlays;

/// The reason against all routes if the kernel denies their rule.
const FORBIDDEN: &str = "the kernel forbids rewriting frames, as it does in a user namespace";

/// The routes of the kernel, and what the last run has left.
pub(crate) struct DirectRoutes {
    routes: Shared<KernelRoutes>,
    controller: DirectController,
    report: watch::Sender<Arc<Report>>,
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
        let blocks = left
            .iter()
            .filter(|net| net.prefix_len() < net.max_prefix_len());
        kept.extend(blocks.map(|net| (*net, table.selected.contains(net))));
    }
    if !kept.is_empty() {
        tracing::info!(routes = kept.len(), "direct routes adopted");
    }
    let nonce = u32::from_ne_bytes(random::bytes()?);
    let is_forbidden = settings.datapath == Some(NextHop::Direct)
        && Nft::open().is_ok_and(|mut nft| nft.forbids(Family::Bridge, peer_routes::rewriting()));
    Ok(DirectRoutes {
        routes: Shared::new(routes),
        controller: DirectController::new(me, nonce, settings.ranges.networks(), &kept),
        is_forbidden,
        report,
    })
}

/// Keeps the routes for as long as the router runs. Without `--datapath direct`, only until those of
/// the last run are gone. `via` is the bridge.
pub(crate) async fn keep(
    handles: &Handles,
    path: DirectRoutes,
    via: Mac,
    channels: EndpointChannels,
) {
    let started = Instant::now();
    let mut keeper = Keeper {
        handles,
        routes: path.routes,
        controller: path.controller,
        report: path.report,
        is_forbidden: path.is_forbidden,
        via,
        channels,
        started,
        applied: None,
        carried: Totals::new(),
        owners: BTreeMap::new(),
        own: Vec::new(),
        mtu: 0,
    };
    let ticker = handles
        .loops
        .register_slow("the upkeep of direct routes", SLOW_COMMIT);
    keeper.read_endpoint();
    loop {
        ticker.tick();
        if keeper.channels.own.has_changed().is_ok_and(|has| has) {
            keeper.read_endpoint();
        }
        while let Some(action) = keeper.controller.poll_action(started.elapsed()) {
            keeper.perform(action).await;
        }
        if keeper.controller.is_done() {
            return keeper.end().await;
        }
        let due = keeper.controller.poll_timeout();
        let channels = &mut keeper.channels;
        let has_endpoint = channels.own.borrow().is_some();
        tokio::select! {
            () = sleep_until((started + due.unwrap_or_default()).into()), if due.is_some() => {}
            Some((id, endpoint, _)) = channels.found.recv(), if has_endpoint => {
                keeper.handle(Event::PeerEndpoint(id, endpoint));
            }
            Some(ping) = channels.pings.recv(), if has_endpoint => {
                keeper.handle(Event::Ping(ping));
                // Each pass of the loop visits all peers.
                keeper.read_pings();
            }
            Ok(lost) = channels.failed.recv(), if has_endpoint => {
                let peers = keeper.report.borrow().failed(&lost, NextHop::Direct);
                keeper.handle(Event::ChecksFailed(lost.family.into(), peers));
            }
            changed = ticker.idle(channels.own.changed()) => {
                if changed.is_err() {
                    return;
                }
                keeper.read_endpoint();
            }
        }
    }
}

struct Keeper<'a> {
    handles: &'a Handles,
    routes: Shared<KernelRoutes>,
    controller: DirectController,
    report: watch::Sender<Arc<Report>>,
    is_forbidden: bool,
    via: Mac,
    channels: EndpointChannels,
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
}

impl Keeper<'_> {
    fn handle(&mut self, event: Event) {
        self.controller.handle(event, self.started.elapsed());
    }

    async fn perform(&mut self, action: Action) {
        match action {
            Action::ReadPeers => {
                if let Some(peers) = self.handles.node.linked_peers().await {
                    let mut host = hops::host_state(self.handles);
                    if self.controller.has_adopted_routes() {
                        hops::add_removed_blocks(self.handles, &mut host).await;
                    }
                    self.own = host.blocks.get(&Owner::Me).cloned().unwrap_or_default();
                    self.handle(Event::Peers(peers, host));
                }
            }
            Action::LookUp(links) => {
                for range in self.handles.settings.ranges.networks() {
                    self.look_up(range, &links).await;
                }
            }
            Action::ReadCounters => self.count().await,
            Action::ReadProbes => self.read_pings(),
            Action::Install {
                table,
                endpoint,
                verify,
            } => {
                if verify {
                    self.applied = None;
                }
                self.mtu = endpoint.mtu;
                let hosts = endpoint.families().map(|one| one.host);
                self.install(table, hosts.collect()).await;
            }
            Action::Deselect => self.deselect().await,
            Action::Publish => self.publish(),
            Action::Send(transmit) => self.send(transmit).await,
        }
    }

    fn read_endpoint(&mut self) {
        let own = *self.channels.own.borrow_and_update();
        self.handle(Event::OwnEndpoint(own.map(|own| own.ready)));
    }

    fn read_pings(&mut self) {
        while let Ok(ping) = self.channels.pings.try_recv() {
            self.handle(Event::Ping(ping));
        }
    }

    async fn send(&self, transmit: Transmit) {
        let (to, via, kind, offer) = match transmit {
            Transmit::AskEndpoint(id) => {
                let ask = Message::Where.encode();
                let sent = self.handles.node.gossip(Some(id), CHANNEL, ask).await;
                sent.or_warn("cannot ask for a peer's test endpoint");
                return;
            }
            Transmit::BridgedPing { peer, to, offer } => {
                let port = first_port(peer, &self.handles.settings.bridge);
                (to, port.mac(), ProbeKind::Ping(0), offer)
            }
            Transmit::Probe { to, kind, offer } => (to, self.via, kind, offer),
        };
        let probe = Command::Probe {
            to,
            via,
            kind,
            offer,
        };
        let sent = self.channels.commands.send(probe).await;
        sent.ignore("fails only when the router stops");
    }

    /// Removes what the packet rules and the report have of routes.
    async fn end(&mut self) {
        self.own.clear();
        self.install(Table::default(), Vec::new()).await;
        self.report
            .send_modify(|report| Arc::make_mut(report).routed = Default::default());
    }

    /// Asks the kernel how packets for `range` reach the peers at these addresses.
    async fn look_up(&mut self, range: IpNet, links: &BTreeMap<IpAddr, PeerId>) {
        let asked: Underlays = links
            .iter()
            .map(|(at, id)| (*at, hops::candidates(self.handles, *id)))
            .collect();
        let bridge = self.handles.settings.bridge.clone();
        let is_direct = self.controller.host().is_direct;
        let look = move |routes: &mut KernelRoutes| {
            if is_direct {
                hops::loosen_rp_filter(&bridge);
            }
            hops::look_up(routes, &bridge, range.into(), asked)
        };
        let (mut found, moved) = self.routes.blocking(look).await.unwrap_or_default();
        if self.is_forbidden {
            for gateway in found.values_mut().filter(|gateway| gateway.is_ok()) {
                *gateway = Err(Reason::Host(FORBIDDEN.to_owned()));
            }
        }
        self.handle(Event::Gateways {
            range,
            found,
            moved,
        });
    }

    /// Reads what the routes have carried.
    async fn count(&mut self) {
        let carried = self.handles.rules.carried(NextHop::Direct).await;
        // A peer whose router is down has traffic too, but owns nothing in the address plan.
        self.owners
            .retain(|network, _| carried.contains_key(network));
        for (owner, blocks) in &self.controller.host().blocks {
            if let Owner::Peer(id) = owner {
                self.owners.extend(blocks.iter().map(|block| (*block, *id)));
            }
        }
        for (network, counted) in &carried {
            let [sent, _] = self.carried.get(network).copied().unwrap_or_default();
            let sent = counted[0].packets.saturating_sub(sent.packets);
            let link_use = &self.handles.node.link_use;
            if sent > 0
                && let Some(id) = self.owners.get(network)
                && link_use.has_frames_of_pods(*id, sent, carried.len())
            {
                self.handle(Event::Traffic(*id, *network));
            }
        }
        self.carried = carried;
    }

    fn publish(&self) {
        let mut peers = Carried::new();
        for (network, counted) in &self.carried {
            if let Some(id) = self.owners.get(network) {
                // The kernel counts packets, and the router frames.
                let extra = -(wire::ethernet::HEADER_LEN as i64);
                add_frames(peers.entry(*id).or_default(), counted, extra);
            }
        }
        self.report.send_modify(|report| {
            let report = Arc::make_mut(report);
            report.carried[NextHop::Direct as usize] = peers;
            for (range, views) in self.controller.views(self.started.elapsed()) {
                let before = &mut report.routed[IpFamily::from(range) as usize];
                replace_views(NextHop::Direct, before, views);
            }
        });
    }

    async fn deselect(&mut self) {
        if let Some((mut table, hosts)) = self.applied.clone() {
            table.selected.clear();
            self.install(table, hosts).await;
        }
    }

    /// Gives the kernel the routes and the packet rules that fit. The rules pass packets before
    /// there is a route, and pods' packets take it last; and the other way round at the end.
    async fn install(&mut self, table: Table, hosts: Vec<IpAddr>) {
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
                for (dst, route) in refused {
                    self.handle(Event::Refused(route.peer, dst));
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

#[cfg(test)]
mod tests {
    use node::kernel_path::TestEndpoint;
    use tokio::sync::{broadcast, mpsc};

    use super::*;
    use crate::connectivity::watch::Own;
    use crate::driver::tests::stuck_node;
    use crate::host::tests::machine::{on_machine, pass};
    use crate::inventory::Inventory;

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn stuck_turn_fails_the_liveness_probe_and_a_missing_endpoint_does_not() {
        on_machine("stuck-routes", &[], async |machine| {
            let handles = Handles {
                changes: Default::default(),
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
