//! Keeps the kernel's VXLAN devices: carries out what `kernel_path::VxlanPaths` decides.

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
use ipam::Family;
use node::Scope;
use node::kernel_path::vxlan::{Change, HostState, Members};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::sleep_until;
use wire::kernel_probe::{self, KernelProbe};
use wire::{Encapsulation, Link, LinkKey, Mac, NextHop, PeerId, PeerName, Protection, Trouble};

use super::Handles;
use crate::connectivity::task::CutOff;
use crate::driver::PeerChanges;
use crate::driver::forwarder::Forwarder;
use crate::host::Host;
use crate::host::devices;
use crate::host::preflight::listen_address;
use crate::kernel_path::device::{Devices, Kept};
use crate::kernel_path::fdb::{Mirror, Plan, is_probing};
use crate::kernel_path::{Carried, Reason, Report, VxlanPaths, add_frames, replace_views};
use crate::rules::firewall::Blocked;
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::rules::{IpFamily, SwitchedPeers};
use crate::settings::Settings;
use crate::shared::Shared;
use crate::shared::readable::Readable;

/// Shortest interval between changes of the kernel. Many peers change at once when nodes start.
const STEP: Duration = Duration::from_millis(20);
/// Interval for comparing links, devices and traffic, and the shortest one.
const TURN: Duration = Duration::from_secs(1);
const QUICK_TURN: Duration = Duration::from_millis(200);
/// Turns after which firewalls are read, and the router's table is told again what the kernel knows,
/// so that it does not expire.
const REFRESH: u32 = 5;
/// Interval between reads of the counters of all peers, in [pauses](node::pace).
const COUNT: u32 = 5;

/// Shortest interval between two complete reads of the devices' tables.
const RELOAD: Duration = Duration::from_secs(15);
/// Batches of notifications that wait for the task. Further ones wait in the kernel.
const NOTIFICATIONS: usize = 8;
/// How long routers of earlier releases may send to the device after an update. They stop when
/// `direct` has told them.
const UPDATE: Duration = Duration::from_secs(15);

/// The devices and their peers.
pub(crate) struct KernelSwitch {
    /// `None` if the settings allow no device.
    devices: Option<Shared<Devices>>,
    kept: Kept,
    /// The changes of all FDBs; `None` if some were lost.
    changes: mpsc::Receiver<Option<Vec<FdbChange>>>,
    mirror: Mirror,
    switch: VxlanPaths,
    /// What the kernel and the data path have.
    members: Members,
    by_source: BTreeMap<IpAddr, PeerId>,
    /// The addresses of routers that route to the device, until [`UPDATE`] is over.
    routing: BTreeSet<IpAddr>,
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
    let mut routing = BTreeSet::new();
    let mut devices = None;
    if settings.has_kernel_path(has_password) {
        let listen = listen_address(settings);
        let devices = devices.insert(Devices::open(settings, me, listen, mtu)?);
        if devices.has_routed_device()? {
            routing = left.admitted.iter().copied().filter(allows).collect();
        }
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
    let switch = VxlanPaths::new(me, port, mirror.left(&recorded));
    let members = switch.members();
    if let Some(devices) = &mut devices {
        devices.apply(&mirror.plan(&members, &routing))?;
    }
    if !members.used.is_empty() {
        tracing::info!(peers = members.used.len(), "kernel paths adopted");
    }
    let adopted = KernelSwitch {
        devices: devices.map(Shared::new),
        kept,
        changes,
        mirror,
        switch,
        by_source: members.by_source(),
        members,
        routing,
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
        let Members { admitted, used } = &self.members;
        // Few peers are unused, so lookups in this set are cheaper than in `used`.
        let unused = &admitted.keys().copied().collect::<BTreeSet<_>>() - used;
        let mut used = self.by_source.clone();
        used.retain(|_, id| !unused.contains(id));
        let admitted = self.by_source.keys().chain(&self.routing);
        let admitted = admitted.copied().collect();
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
        mut probes,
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
    let now = Instant::now();
    let mut keeper = Keeper {
        handles,
        forwarder,
        host,
        kernel,
        report,
        blocked: [None, None],
        former: BTreeMap::new(),
        carried: Carried::new(),
        joined: BTreeSet::new(),
        is_dirty: true,
        is_stale: false,
        loaded: now,
        turn: 0,
        peers: PeerChanges::default(),
        has_news: false,
        change: None,
        changed: now,
        counted: now,
        links_mtu: 0,
    };
    let (mut last_turn, mut next_turn, mut next_step) = (now, now, now);
    // `None`: something has happened since the last step.
    let mut due = None;
    loop {
        if Instant::now() >= next_turn {
            ticker.tick();
            last_turn = Instant::now();
            next_turn = loops.next(TURN).into_std();
            keeper.take_turn().await;
            due = None;
        }
        if Instant::now() >= due.unwrap_or(next_step) {
            // Answers that wait count, however busy this machine is.
            while let Ok(probe) = probes.try_recv() {
                keeper.received(probe);
            }
            keeper.step().await;
            next_step = Instant::now() + STEP;
            let timeout = keeper.kernel.switch.poll_timeout();
            let timeout = timeout.map_or(next_turn, |at| keeper.kernel.started + at);
            due = Some(timeout.max(next_step));
        }
        tokio::select! {
            () = sleep_until(next_turn.min(due.unwrap_or(next_step)).into()) => {}
            Some(probe) = probes.recv() => {
                if !keeper.received(probe) {
                    // The peer has its link already.
                    next_turn = next_turn.min(last_turn + QUICK_TURN);
                }
                due = None;
            }
            () = routes.wait() => {
                // The devices use copies of the host's routes.
                while routes.get_mut().take() {
                    next_turn = next_turn.min(last_turn + QUICK_TURN);
                }
            }
            Ok(lost) = failed.recv() => {
                let now = keeper.kernel.now();
                for peer in keeper.report.borrow().failed(&lost, NextHop::Vxlan) {
                    keeper.kernel.switch.check_failed(peer, now);
                }
                due = None;
            }
            Some(changes) = keeper.kernel.changes.recv() => {
                keeper.follow(changes);
                due = due.filter(|_| !keeper.is_dirty);
            }
        }
    }
}

struct Keeper {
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
    /// The peers that have come into use since the last turn.
    joined: BTreeSet<PeerId>,
    /// Whether the devices may have entries that they should not have, or lack some.
    is_dirty: bool,
    /// Whether the mirror may differ from the kernel, and when it was last read.
    is_stale: bool,
    loaded: Instant,
    turn: u32,
    peers: PeerChanges,
    /// Whether a device or a firewall has changed since the peers were read.
    has_news: bool,
    /// A change of the members that the kernel lacks, and when it got the last one.
    change: Option<Change>,
    changed: Instant,
    counted: Instant,
    /// The MTU of the data path's links to the devices.
    links_mtu: u16,
}

impl Keeper {
    /// Returns false if the sender is not admitted.
    fn received(&mut self, (source, probe): (IpAddr, KernelProbe)) -> bool {
        let (kernel, now) = (&mut self.kernel, Instant::now());
        let id = kernel.by_source.get(&source);
        id.is_some_and(|id| {
            kernel
                .switch
                .received(*id, source, probe, now - kernel.started)
        })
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

    /// Follows links, devices and traffic.
    async fn take_turn(&mut self) {
        self.turn = self.turn.wrapping_add(1);
        let is_refresh = self.turn % REFRESH == 1;
        if is_refresh && self.kernel.devices.is_some() {
            let blocked = self.handles.rules.blocking_devices().await;
            self.has_news |= blocked != self.blocked;
            self.blocked = blocked;
        }
        let suspended = self.handles.conditions.message(Trouble::TunnelOffload);
        self.kernel.switch.suspend(suspended, self.kernel.now());
        let scope = self.peers.scope(&self.handles.node, self.has_news).await;
        let has_read = scope == Some(Scope::All);
        if let Some(scope) = scope {
            self.read_peers(scope, is_refresh).await;
        }
        let now = self.kernel.now();
        if now >= UPDATE && !self.kernel.routing.is_empty() {
            self.kernel.routing.clear();
            self.handles
                .rules
                .set_switched(self.kernel.for_rules())
                .await;
        }
        if is_refresh || !self.kernel.members.admitted.is_empty() {
            self.keep_devices(is_refresh || has_read).await;
        }
        if is_refresh {
            self.refresh();
        }
        // The peer's last frames through the router may have moved addresses back.
        let joined = std::mem::take(&mut self.joined);
        self.hand_over(&joined).await;
        let interval = self.peers.pace * COUNT;
        if self.counted.elapsed() >= interval {
            self.counted = Instant::now();
            self.count(now + interval).await;
            // Otherwise a step publishes, when the kernel has the change.
            if self.kernel.switch.has(&self.kernel.members) {
                self.publish();
            }
        }
    }

    /// Tells the paths what the mesh and the links know.
    async fn read_peers(&mut self, mut scope: Scope, is_refresh: bool) {
        match &mut scope {
            Scope::All => self.has_news = false,
            Scope::Only(ids) => {
                ids.extend(self.kernel.switch.unconfirmed());
                if ids.is_empty() {
                    return;
                }
            }
        }
        let unlinked = self.kernel.switch.unlinked().filter(|_| is_refresh);
        let unlinked = self.named(unlinked.map(|(id, name)| (id, name.cloned())).collect());
        let asked = scope.clone();
        let read = self
            .handles
            .node
            .read(move |node, now| (node.linked_peers(&asked, now), node.memberships(unlinked)));
        let Some((view, unlinked)) = read.await else {
            return;
        };
        let known = self.host_state().eligibilities(&view, unlinked);
        let now = self.kernel.now();
        match scope {
            Scope::All => self.kernel.switch.update(known, now),
            Scope::Only(ids) => self.kernel.switch.update_only(ids, known, now),
        }
        if view.has_left {
            self.kernel.switch.close_all(&Reason::Departed, now);
        }
    }

    fn host_state(&self) -> HostState {
        let kernel = &self.kernel;
        let fault = |(family, underlay): (Family, IpFamily)| {
            let blocked = self.blocked[underlay as usize].as_ref();
            let fault = kernel.kept.faults[underlay as usize].clone();
            Some((family, fault.or(blocked.map(describe_firewall))?))
        };
        let families = [(Family::V4, IpFamily::V4), (Family::V6, IpFamily::V6)];
        HostState {
            datapath: self.handles.settings.datapath,
            has_devices: kernel.devices.is_some(),
            port: kernel.port,
            mtu: kernel.mtu,
            has_rules: self.handles.has_rules(),
            faults: families.into_iter().filter_map(fault).collect(),
        }
    }

    /// Names the peers. After a start, the mesh does not know those whose router is stopped.
    fn named(&self, peers: BTreeMap<PeerId, Option<PeerName>>) -> Vec<(PeerId, PeerName)> {
        let announced = |id| Some(self.handles.inventory.snapshot().peer(id)?.name.clone());
        let named = |(id, name): (_, Option<_>)| Some((id, name.or_else(|| announced(id))?));
        peers.into_iter().filter_map(named).collect()
    }

    /// Does what is due, and gives the kernel and the data path what follows from it.
    async fn step(&mut self) {
        let now = self.kernel.now();
        self.kernel.switch.handle_timeout(now);
        self.change = self.change.max(self.kernel.switch.take_change());
        let is_paused = self.changed.elapsed() < self.peers.pace;
        let change = self
            .change
            .take_if(|change| *change == Change::Urgent || !is_paused);
        if change.is_some() && !self.kernel.switch.has(&self.kernel.members) {
            self.change_members().await;
            self.changed = Instant::now();
        } else if self.is_dirty {
            self.change_entries().await;
        }
        let kernel = &mut self.kernel;
        while let Some(round) = kernel.switch.poll_transmit() {
            let send = |to, frame: &[u8]| {
                kernel
                    .prober
                    .send(Encapsulation::Vxlan, round.to, to, frame)
                    .ignore("a frame that the kernel refuses counts as lost");
            };
            send(round.router, &round.offer.frame());
            if let Some(address) = round.device {
                let device = SocketAddr::new(address, kernel.port);
                send(device, &kernel_probe::request(round.offer.from, kernel.mtu));
            }
        }
        kernel.switch.sent(now, kernel.now());
    }

    /// The rules come first, because a device must not be up without them.
    async fn change_members(&mut self) {
        let kernel = &mut self.kernel;
        let before = std::mem::replace(&mut kernel.members, kernel.switch.members());
        let grown = kernel.members.growth(&before, &mut kernel.by_source);
        if grown.is_none() {
            self.former.append(&mut kernel.by_source);
            kernel.by_source = kernel.members.by_source();
        }
        if !self.handles.rules.set_switched(kernel.for_rules()).await {
            kernel.members = Members::default();
            self.former.append(&mut kernel.by_source);
            self.is_dirty = true;
            kernel.routing.clear();
            kernel.switch.close_all(&Reason::NoRules, kernel.now());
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
        self.publish();
    }

    /// Repairs the devices, and reads their tables if the mirror may differ.
    async fn keep_devices(&mut self, with_routes: bool) {
        let kernel = &mut self.kernel;
        let Some(devices) = &kernel.devices else {
            return;
        };
        let has_rules = self.handles.has_rules();
        let admitted = || kernel.by_source.keys().chain(&kernel.routing);
        // A fault admits nobody, and only another attempt shows that it is over.
        let has_fault = |underlay| kernel.kept.faults[underlay as usize].is_some();
        // IPv4 comes first, so the two ends show both families.
        let ends = [
            kernel.by_source.keys().next(),
            kernel.by_source.keys().next_back(),
        ];
        let is_needed = |underlay: IpFamily| {
            ends.into_iter()
                .flatten()
                .chain(&kernel.routing)
                .any(|at| underlay.has(*at))
        };
        let up = IpFamily::ALL.map(|family| has_rules && (is_needed(family) || has_fault(family)));
        // It falls when the last pod with a former MTU ends.
        let mtu = self.host.blocking(|host| host.port_mtu()).await;
        let mtu = mtu.unwrap_or(kernel.mtu);
        self.has_news |= mtu != kernel.mtu || !has_rules;
        let peers = (with_routes || mtu != kernel.mtu).then(|| admitted().copied().collect());
        kernel.mtu = mtu;
        let keep = move |all: &mut Devices| {
            if let Some(peers) = peers {
                all.keep_mtu(mtu, &peers);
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
        let is_due = self.is_stale && self.loaded.elapsed() >= RELOAD;
        if is_due || indices != kernel.mirror.devices() {
            match devices.blocking(move |all| all.entries(indices)).await {
                Ok(Ok(entries)) => {
                    kernel.mirror.load(indices, entries);
                    (self.is_stale, self.is_dirty, self.loaded) = (false, true, Instant::now());
                }
                _ => self.is_stale = true,
            }
        }
        self.has_news |= kept.faults != kernel.kept.faults;
        kernel.kept = kept;
    }

    async fn change_entries(&mut self) {
        self.is_dirty = false;
        let kernel = &mut self.kernel;
        let plan = kernel.mirror.plan(&kernel.members, &kernel.routing);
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

    /// Reads what the devices have carried. Tells the paths which are busy until the next reading.
    async fn count(&mut self, next: Duration) {
        let kernel = &mut self.kernel;
        self.carried.retain(|id, _| kernel.switch.knows(*id));
        let former = std::mem::take(&mut self.former);
        if kernel.members.used.is_empty() {
            return;
        }
        for (network, counted) in self.handles.rules.carried(NextHop::Vxlan).await {
            let address = network.addr();
            let owner = kernel.by_source.get(&address).or(former.get(&address));
            if let Some(id) = owner.filter(|_| counted != <[Counted; 2]>::default()) {
                let outer = Encapsulation::Vxlan.overhead(address, false);
                let extra = i64::from(outer) - wire::ethernet::HEADER_LEN as i64;
                add_frames(self.carried.entry(*id).or_default(), &counted, extra);
                // Only this counter leaves out floods, which would make all paths busy.
                let [sent, _] = counted;
                if sent.packets > 0 {
                    kernel.switch.busy(*id, next);
                }
            }
        }
    }

    fn publish(&self) {
        let views = self.kernel.switch.views(self.kernel.now());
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
