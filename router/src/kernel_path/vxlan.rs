//! Keeps the kernel's VXLAN devices: carries out what [`VxlanController`] decides.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use datapath::{Datapath, Prober};
use hostnet::errors::ResultExt as _;
use hostnet::fdb::{FdbChange, FdbMonitor};
use hostnet::nft::Counted;
use hostnet::{LinkEvents, Netlink};
use node::Node;
use node::kernel_path::vxlan::{
    Action, Event, HostState, Members, Transmit, VxlanController, VxlanPaths,
};
use node::timing::IDLE_TICK_INTERVAL;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::sleep_until;
use wire::kernel_probe::{self, KernelProbe};
use wire::{Encapsulation, Link, LinkKey, Mac, NextHop, PeerId, PeerName, Protection, Trouble};

use super::Handles;
use crate::connectivity::task::CutOff;
use crate::driver::forwarder::Forwarder;
use crate::host::Host;
use crate::host::devices;
use crate::host::preflight::listen_address;
use crate::kernel_path::device::{Devices, Kept};
use crate::kernel_path::fdb::{Mirror, Plan, is_probing};
use crate::kernel_path::{Carried, Report, add_frames, replace_views};
use crate::rules::firewall::Blocked;
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::rules::{IpFamily, SwitchedPeers};
use crate::settings::Settings;
use crate::shared::Shared;
use crate::shared::readable::Readable;

/// Shortest interval between two complete reads of the devices' tables.
const MIN_FDB_RELOAD_INTERVAL: Duration = Duration::from_secs(15);
/// Batches of notifications that wait for the task. Further ones wait in the kernel.
const NOTIFICATIONS: usize = 8;

/// The devices and their peers.
pub(crate) struct KernelSwitch {
    me: PeerId,
    /// `None` if the settings allow no device.
    devices: Option<Shared<Devices>>,
    kept: Kept,
    /// The changes of all FDBs; `None` if some were lost.
    changes: mpsc::Receiver<Option<Vec<FdbChange>>>,
    mirror: Mirror,
    /// What the kernel and the data path have.
    members: Arc<Members>,
    by_source: BTreeMap<IpAddr, PeerId>,
    /// The MTU and the UDP port of the devices.
    mtu: u16,
    port: u16,
    prober: Prober,
    started: Instant,
}

/// Takes over the devices of the last run before the TAP joins the bridge, so that no frame notices
/// the start. Ends the paths that the settings do not allow. `left` is what the packet rules knew.
pub(crate) fn adopt(
    settings: &Settings,
    (me, has_password): (PeerId, bool),
    mtu: u16,
    left: &SwitchedPeers,
    datapath: &Datapath,
) -> anyhow::Result<KernelSwitch> {
    let (sender, changes) = mpsc::channel(NOTIFICATIONS);
    let allows = |address: &IpAddr| settings.allows_clear(*address, has_password);
    let (mut kept, mut mirror) = (Kept::default(), Mirror::default());
    let mut devices = None;
    if settings.has_kernel_path(has_password) {
        let listen = listen_address(settings);
        let devices = devices.insert(Devices::open(settings, me, listen, mtu)?);
        kept = devices.keep(None);
        // An address may have moved between two peers while no router ran.
        if left.used.len() > 1 {
            let plan = Plan::renewing(devices.entries(kept.indices)?);
            if let Err(error) = devices.apply(&plan) {
                tracing::debug!(%error, "renewing the VXLAN device's table failed");
            }
        }
        monitor(sender).context("follow the kernel's MAC addresses")?;
        mirror.load(kept.indices, devices.entries(kept.indices)?);
        mirror.complete(&left.used, || devices.entries(kept.indices))?;
    } else {
        devices::delete(&mut Netlink::open()?, &settings.bridge)?;
    }
    let mut recorded = left.used.clone();
    recorded.retain(|address, _| allows(address));
    let port = settings.kernel_vxlan_port();
    let admitted = mirror.left(&recorded);
    let used = admitted.keys().copied().collect();
    let members = Arc::new(Members { admitted, used });
    if let Some(devices) = &mut devices {
        devices.apply(&mirror.plan(&members))?;
    }
    if !members.used.is_empty() {
        tracing::info!(peers = members.used.len(), "kernel paths adopted");
    }
    let adopted = KernelSwitch {
        devices: devices.map(Shared::new),
        kept,
        changes,
        mirror,
        me,
        by_source: members.by_source(),
        members,
        mtu,
        port,
        prober: datapath.prober(),
        started: Instant::now(),
    };
    datapath.set_kernel_links(&adopted.links());
    Ok(adopted)
}

/// Starts the thread that waits for the kernel's notifications.
fn monitor(changes: mpsc::Sender<Option<Vec<FdbChange>>>) -> std::io::Result<()> {
    let mut monitor = FdbMonitor::open()?;
    let thread = std::thread::Builder::new().name("fdb".to_owned());
    let pass_on = move || loop {
        match monitor.receive().map(|batch| changes.blocking_send(batch)) {
            Ok(Ok(())) => {}
            // The router stops.
            Ok(Err(_)) => return,
            Err(error) => {
                return tracing::error!(%error, "reading the kernel's MAC addresses failed");
            }
        }
    };
    thread.spawn(pass_on).map(drop)
}

impl KernelSwitch {
    /// What the packet rules have to know.
    pub(crate) fn for_rules(&self) -> SwitchedPeers {
        let Members { admitted, used } = &*self.members;
        // Few peers are unused, so lookups in this set are cheaper than in `used`.
        let unused = &admitted.keys().copied().collect::<BTreeSet<_>>() - used;
        let mut used = self.by_source.clone();
        used.retain(|_, id| !unused.contains(id));
        let admitted = self.by_source.keys().copied().collect();
        SwitchedPeers { admitted, used }
    }

    /// The links on which the router reaches the devices of peers.
    fn links(&self) -> Vec<Link> {
        let links = self.members.in_use().map(|(id, vtep)| {
            let address = vtep.router.ip();
            Link {
                protection: Protection::Trusted(address),
                ..Link::vxlan(Some(id), SocketAddr::new(address, self.port), self.mtu)
            }
        });
        links.collect()
    }

    /// Where the router's table should have a MAC address that the kernel has seen.
    fn locate(&self, mac: Mac, remote: Option<IpAddr>) -> (Mac, Option<PeerId>) {
        let peer = remote.and_then(|remote| self.by_source.get(&remote).copied());
        (mac, peer.filter(|id| !is_probing(*id, mac)))
    }

    fn send(&self, transmit: &Transmit) {
        let send = |to: SocketAddr, frame: &[u8]| {
            self.prober
                .send(Encapsulation::Vxlan, transmit.to, to.into(), frame)
                .ignore("a frame that the kernel refuses counts as lost");
        };
        send(transmit.router, &transmit.offer.frame());
        if let Some(address) = transmit.device {
            let device = SocketAddr::new(address, self.port);
            send(device, &kernel_probe::request(self.me, self.mtu));
        }
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }
}

/// What the task gets from others.
pub(crate) struct Channels {
    pub(crate) probes: mpsc::Receiver<(IpAddr, KernelProbe)>,
    pub(crate) failed: broadcast::Receiver<CutOff>,
    pub(crate) report: watch::Sender<Arc<Report>>,
    pub(crate) forwarder: Forwarder,
    pub(crate) host: Shared<Host>,
}

/// Keeps the devices for as long as the router runs.
pub(crate) async fn keep(
    handles: Handles,
    kernel: KernelSwitch,
    channels: Channels,
) -> &'static str {
    let Channels {
        probes,
        mut failed,
        report,
        forwarder,
        host,
    } = channels;
    let mut routes = match LinkEvents::of_routes().and_then(Readable::new) {
        Ok(routes) => routes,
        Err(error) => {
            tracing::error!(%error, "cannot follow the host's routes");
            return "the kernel path";
        }
    };
    let loops = handles.loops.clone();
    let ticker = loops.register_slow("the kernel path", SLOW_COMMIT);
    let (started, mut revision) = (kernel.started, handles.node.revision.clone());
    let paths = VxlanPaths::new(kernel.me, kernel.port, kernel.members.admitted.clone());
    let aligned_to = loops.next(IDLE_TICK_INTERVAL).into_std() - started;
    let mut keeper = Keeper {
        controller: VxlanController::new(paths, aligned_to, started.elapsed()),
        handles,
        forwarder,
        host,
        kernel,
        probes,
        report,
        blocked: [None, None],
        former: BTreeMap::new(),
        carried: Carried::new(),
        joined: BTreeSet::new(),
        is_dirty: true,
        is_stale: false,
        loaded: Instant::now(),
        links_mtu: 0,
    };
    loop {
        while let Some(action) = keeper.controller.poll_action(started.elapsed()) {
            keeper.perform(action).await;
        }
        let due = started + keeper.controller.poll_timeout();
        tokio::select! {
            () = ticker.idle(sleep_until(due.into())) => {}
            Ok(()) = revision.changed(), if keeper.controller.is_at_rest() => {
                keeper.handle(Event::PeersChanged);
            }
            Some((source, probe)) = keeper.probes.recv() => keeper.received(source, probe),
            () = routes.wait() => {
                while routes.get_mut().take() {
                    keeper.handle(Event::RoutesChanged);
                }
            }
            Ok(lost) = failed.recv() => {
                let peers = keeper.report.borrow().failed(&lost, NextHop::Vxlan);
                keeper.handle(Event::ChecksFailed(peers));
            }
            Some(changes) = keeper.kernel.changes.recv() => {
                keeper.follow(changes);
                if keeper.is_dirty {
                    keeper.handle(Event::FdbDrifted);
                }
            }
        }
    }
}

struct Keeper {
    controller: VxlanController,
    probes: mpsc::Receiver<(IpAddr, KernelProbe)>,
    handles: Handles,
    forwarder: Forwarder,
    host: Shared<Host>,
    kernel: KernelSwitch,
    report: watch::Sender<Arc<Report>>,
    /// The firewall that drops the frames of each device.
    blocked: [Option<Blocked>; 2],
    /// The peers that addresses have had since the counters were last read.
    former: BTreeMap<IpAddr, PeerId>,
    carried: Carried,
    /// The peers that have come into use since the last tick.
    joined: BTreeSet<PeerId>,
    /// Whether the devices may have entries that they should not have, or lack some.
    is_dirty: bool,
    /// Whether the mirror may differ from the kernel, and when it was last read.
    is_stale: bool,
    loaded: Instant,
    /// The MTU of the data path's links to the devices.
    links_mtu: u16,
}

impl Keeper {
    fn handle(&mut self, event: Event) {
        self.controller.handle(event, self.kernel.now());
    }

    async fn perform(&mut self, action: Action) {
        match action {
            Action::ReadHost { with_firewalls } => self.read_host(with_firewalls).await,
            Action::ReadChanges(revision) => {
                self.read_node(move |node, _| Event::Changes(node.changed_peers(revision)))
                    .await;
            }
            Action::ReadPeers { scope, unlinked } => {
                let unlinked = self.named(unlinked);
                self.read_node(move |node, now| {
                    Event::Peers(node.linked_peers(&scope, now), node.memberships(unlinked))
                })
                .await;
            }
            Action::RepairDevices { with_routes: false }
                if self.handles.changes.is_network_settled() => {}
            Action::RepairDevices { with_routes } => self.keep_devices(with_routes).await,
            Action::SyncMacs { both_ways } => {
                if both_ways {
                    self.refresh();
                }
                // The peer's last frames through the router may have moved addresses back.
                let joined = std::mem::take(&mut self.joined);
                self.hand_over(&joined).await;
            }
            Action::ReadCounters => self.count().await,
            Action::ReadProbes => {
                while let Ok((source, probe)) = self.probes.try_recv() {
                    self.received(source, probe);
                }
            }
            Action::Install(members) => self.install(members).await,
            Action::RepairFdb if self.is_dirty => self.change_entries().await,
            Action::RepairFdb => {}
            Action::Publish => self.publish(),
            Action::Send(transmit) => self.kernel.send(&transmit),
        }
    }

    fn received(&mut self, source: IpAddr, probe: KernelProbe) {
        let peer = self.kernel.by_source.get(&source).copied();
        self.handle(Event::Probe {
            peer,
            source,
            probe,
        });
    }

    /// Follows the kernel's tables. The router does not see the frames that teach them.
    fn follow(&mut self, changes: Option<Vec<FdbChange>>) {
        let kernel = &mut self.kernel;
        let Some(changes) = changes else {
            kernel.mirror.counters.overruns += 1;
            self.is_stale = true;
            return;
        };
        let mut seen = Vec::new();
        for change in changes {
            let is_planned = kernel.mirror.has_planned(change);
            let found = kernel.mirror.follow(change);
            seen.extend(found.map(|(mac, remote)| kernel.locate(mac, remote)));
            self.is_dirty |= !is_planned
                && kernel.mirror.needs_plan(change, |mac, remote| {
                    let peer = kernel.by_source.get(&remote);
                    peer.is_some_and(|id| kernel.members.used.contains(id) || is_probing(*id, mac))
                });
        }
        self.forwarder.with(|datapath| datapath.learn(seen));
    }

    async fn read_node(&mut self, read: impl FnOnce(&Node, Duration) -> Event + Send + 'static) {
        if let Some(event) = self.handles.node.read(read).await {
            self.handle(event);
        }
    }

    async fn read_host(&mut self, with_firewalls: bool) {
        if with_firewalls && self.kernel.devices.is_some() {
            self.blocked = self.handles.rules.blocking_devices().await;
        }
        let offload = self.handles.conditions.message(Trouble::TunnelOffload);
        self.handle(Event::Suspended(offload));
        self.handle(Event::Host(self.host_state()));
    }

    fn host_state(&self) -> HostState {
        let kernel = &self.kernel;
        let fault = |underlay: IpFamily| {
            let blocked = self.blocked[underlay as usize].as_ref();
            let fault = kernel.kept.faults[underlay as usize].clone();
            Some((underlay.into(), fault.or(blocked.map(describe_firewall))?))
        };
        HostState {
            datapath: self.handles.settings.datapath,
            has_devices: kernel.devices.is_some(),
            port: kernel.port,
            mtu: kernel.mtu,
            has_rules: self.handles.has_rules(),
            faults: IpFamily::ALL.into_iter().filter_map(fault).collect(),
        }
    }

    /// Names the peers. After a start, the mesh does not know those whose router is stopped.
    fn named(&self, peers: BTreeMap<PeerId, Option<PeerName>>) -> Vec<(PeerId, PeerName)> {
        let announced = |id| Some(self.handles.inventory.snapshot().peer(id)?.name.clone());
        let named = |(id, name): (_, Option<_>)| Some((id, name.or_else(|| announced(id))?));
        peers.into_iter().filter_map(named).collect()
    }

    /// The rules come first, because a device must not be up without them.
    async fn install(&mut self, members: Arc<Members>) {
        let kernel = &mut self.kernel;
        let before = std::mem::replace(&mut kernel.members, members);
        let grown = kernel.members.growth(&before, &mut kernel.by_source);
        if grown.is_none() {
            self.former.append(&mut kernel.by_source);
            kernel.by_source = kernel.members.by_source();
        }
        if !self.handles.rules.set_switched(kernel.for_rules()).await {
            kernel.members = Arc::default();
            self.former.append(&mut kernel.by_source);
            self.is_dirty = true;
            self.handle(Event::RulesRefused);
        }
        self.keep_devices(true).await;
        if !self.kernel.members.in_use().eq(before.in_use()) || self.kernel.mtu != self.links_mtu {
            let links = self.kernel.links();
            self.links_mtu = self.kernel.mtu;
            self.forwarder
                .with(|datapath| datapath.set_kernel_links(&links));
        }
        match grown.filter(|_| !self.is_dirty) {
            Some(grown) => {
                let plan = self.kernel.mirror.extend(&self.kernel.members, &grown);
                self.apply(plan).await;
            }
            None => self.change_entries().await,
        }
        let joined = self.kernel.members.used.difference(&before.used);
        let joined: BTreeSet<_> = joined.copied().collect();
        self.hand_over(&joined).await;
        self.joined.extend(joined);
    }

    /// Repairs the devices, and reads their tables if the mirror may differ.
    async fn keep_devices(&mut self, with_routes: bool) {
        let kernel = &mut self.kernel;
        let Some(devices) = &kernel.devices else {
            return;
        };
        let has_rules = self.handles.has_rules();
        // A fault admits nobody, and only another attempt shows that it is over.
        let has_fault = |underlay| kernel.kept.faults[underlay as usize].is_some();
        // IPv4 comes first, so the two ends show both families.
        let ends = [
            kernel.by_source.keys().next(),
            kernel.by_source.keys().next_back(),
        ];
        let is_needed = |underlay: IpFamily| ends.into_iter().flatten().any(|at| underlay.has(*at));
        let up = IpFamily::ALL.map(|family| has_rules && (is_needed(family) || has_fault(family)));
        // It falls when the last pod with a former MTU ends.
        let mtu = self.host.blocking(|host| host.port_mtu()).await;
        let mtu = mtu.unwrap_or(kernel.mtu);
        let peers =
            (with_routes || mtu != kernel.mtu).then(|| kernel.by_source.keys().copied().collect());
        kernel.mtu = mtu;
        let rules = self.handles.rules.clone();
        let keep = move |all: &mut Devices| {
            if let Some(peers) = peers {
                all.keep_mtu(mtu, &peers);
                rules.set_cards(all.cards(), peers.len());
            }
            all.keep(Some(up))
        };
        let Ok(mut kept) = devices.blocking(keep).await else {
            return;
        };
        if std::mem::take(&mut kept.has_lost_tap) {
            tracing::info!("VXLAN device restored");
            self.host
                .blocking(Host::restore_bridge)
                .await
                .ignore("if that fails, the upkeep reports it");
        }
        let indices = kept.indices;
        let is_due = self.is_stale && self.loaded.elapsed() >= MIN_FDB_RELOAD_INTERVAL;
        if is_due || indices != kernel.mirror.devices() {
            match devices.blocking(move |all| all.entries(indices)).await {
                Ok(Ok(entries)) => {
                    kernel.mirror.load(indices, entries);
                    (self.is_stale, self.is_dirty, self.loaded) = (false, true, Instant::now());
                }
                _ => self.is_stale = true,
            }
        }
        kernel.kept = kept;
    }

    async fn change_entries(&mut self) {
        self.is_dirty = false;
        let kernel = &mut self.kernel;
        let plan = kernel.mirror.plan(&kernel.members);
        self.apply(plan).await;
    }

    async fn apply(&mut self, plan: Plan) {
        let devices = self.kernel.devices.as_ref();
        let Some(devices) = devices.filter(|_| plan != Plan::default()) else {
            return;
        };
        if let Ok(Err(error)) = devices.blocking(move |all| all.apply(&plan)).await {
            let error = format!("{error:#}");
            tracing::debug!(error, "changing the VXLAN device's table failed");
            self.is_stale = true;
        }
    }

    /// Moves the MAC addresses of these peers from the TAP to the device.
    async fn hand_over(&mut self, peers: &BTreeSet<PeerId>) {
        let kernel = &self.kernel;
        let Some(devices) = kernel.devices.as_ref().filter(|_| !peers.is_empty()) else {
            return;
        };
        let list = |all: &mut Devices| all.behind_tap().or_warn("cannot list the FDB");
        let Ok(Some(behind_tap)) = devices.blocking(list).await else {
            return;
        };
        let mut plan = Plan::default();
        let macs = self.forwarder.with(Datapath::macs);
        for (entry, link) in macs.into_iter().flatten() {
            if let Some(LinkKey::Peer(id)) = link
                && peers.contains(&id)
                && kernel.members.used.contains(&id)
                && behind_tap.contains(&entry.mac)
                && let Some(vtep) = kernel.members.admitted.get(&id)
            {
                let changes = kernel.mirror.hand_over(entry.mac, vtep.router.ip());
                plan.changes.extend(changes);
            }
        }
        self.apply(plan).await;
    }

    fn refresh(&self) {
        let current = self.kernel.mirror.current();
        let seen = current.map(|(mac, remote)| self.kernel.locate(mac, Some(remote)));
        self.forwarder.with(|datapath| datapath.learn(seen));
    }

    /// Reads what the devices have carried.
    async fn count(&mut self) {
        let (kernel, paths) = (&self.kernel, self.controller.paths());
        self.carried.retain(|id, _| paths.knows(*id));
        let former = std::mem::take(&mut self.former);
        if kernel.members.used.is_empty() {
            return;
        }
        let mut busy = Vec::new();
        for (network, counted) in self.handles.rules.carried(NextHop::Vxlan).await {
            let address = network.addr();
            let owner = kernel.by_source.get(&address).or(former.get(&address));
            if let Some(id) = owner.filter(|_| counted != <[Counted; 2]>::default()) {
                let outer = Encapsulation::Vxlan.overhead(address, false);
                let extra = i64::from(outer) - wire::ethernet::HEADER_LEN as i64;
                add_frames(self.carried.entry(*id).or_default(), &counted, extra);
                // Only this counter leaves out floods, which would make all paths busy.
                let [sent, _] = counted;
                let link_use = &self.handles.node.link_use;
                if link_use.has_frames_of_pods(*id, sent.packets, kernel.by_source.len()) {
                    busy.push(*id);
                }
            }
        }
        self.handle(Event::Traffic(busy));
    }

    fn publish(&self) {
        let views = self.controller.paths().views(self.kernel.now());
        self.report.send_modify(|report| {
            let report = Arc::make_mut(report);
            replace_views(NextHop::Vxlan, &mut report.switched, views);
            report.carried[NextHop::Vxlan as usize].clone_from(&self.carried);
            report.counters = self.kernel.mirror.counters;
        });
    }
}

fn describe_firewall(Blocked { by, command, .. }: &Blocked) -> String {
    format!("a firewall of this machine ({by}) drops the device's frames, run: {command}")
}
