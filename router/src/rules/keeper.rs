//! Installs, restores and removes the node's packet rules.
//!
//! The complete rules are kept here, so that a flushed table can be restored. Calls block for one
//! nftables transaction. It takes less than a millisecond, unless other programs change many rules
//! at the same time.

use std::collections::BTreeMap;
use std::net::IpAddr;

use control::{AttachmentRef, PublishedPorts};
use hostnet::errors::ResultExt as _;
use hostnet::netlink::Netlink;
use hostnet::nft::{ClosedChain, Counted, Family, Nft, NftError, Observed, Passage, Step, Table};
use hostnet::{iptables, sysctl};
use ipnet::IpNet;
use shortcut::Routed;
use wire::NextHop;

use super::capture::log;
use super::egress::EgressRules;
use super::firewall::{Blocked, LegacyIptables, blocked, dropped};
use super::installed_tables::{InstalledTables, lacks_bridge_tables, replace_elements};
use super::leftovers::{Flows, clear_portmap, redirect_flows};
use super::route_counters::{ByElement, RouteCounters, Totals};
use crate::rules::switch::{ADMITTED, SWITCHED, SWITCHED_TOTAL, USED};
use crate::rules::{
    ContainerRules, Edge, IpFamily, LEFT, LOOPBACK_INDEX, NETWORKS, OWN, OtherGate,
    OuterInterfaces, PeerRoutes, PodInterface, ROUTED, RuleSettings, SELECTED, SwitchedPeers,
    TableKind, VETH_PREFIX, peer_routes,
};

/// The packet rules of a node.
#[derive(Debug)]
pub struct RulesKeeper {
    settings: RuleSettings,
    installed: InstalledTables,
    pods: BTreeMap<AttachmentRef, PodInterface>,
    outer: OuterInterfaces,
    routes: PeerRoutes,
    containers: ContainerRules,
    other_gate: OtherGate,
    /// By [`NextHop`].
    carried: [RouteCounters; 2],
    /// [`SWITCHED_TOTAL`] when the counters of the VXLAN devices were last read.
    switched_total: Option<Counted>,
    /// See [`RuleSettings::tables`].
    knows_way_back: bool,
    /// Whether this run has installed the rules.
    is_installed: bool,
    /// Whether a change has restored them since the last [`RulesKeeper::assert`].
    was_restored: bool,
    firewalls: Scan<(u32, Vec<LegacyIptables>), Vec<Blocked>>,
    blocking: Scan<u32, [Option<Blocked>; 2]>,
}

/// The result of reading all rules of the host, with what it depends on.
type Scan<K, T> = Option<(K, T)>;

/// Removes the rules of the router with this bridge.
///
/// # Errors
/// The kernel refuses.
pub fn withdraw(nft: &mut Nft, bridge: &str) -> Result<(), NftError> {
    Netlink::open()
        .and_then(|mut netlink| netlink.waive_stamp(bridge))
        .or_warn("cannot remove the bridge's filters");
    log::clear(nft)?;
    super::trace::clear(nft)?;
    for kind in TableKind::ALL {
        nft.apply(&kind.deletion(bridge))?;
    }
    for step in nft.remove_accept_rules(bridge)? {
        // Separately, because another program may have deleted one of them.
        if let Err(error) = nft.apply(&[step]) {
            tracing::debug!(%error, "cannot delete an exception from the host's firewall");
        }
    }
    Ok(())
}

/// What the rules of the last run with this bridge knew of kernel paths.
///
/// # Errors
/// The kernel does not answer.
pub fn left(bridge: &str) -> Result<PeerRoutes, NftError> {
    let (mut nft, table) = (Nft::open()?, TableKind::Main.name(bridge));
    let [frames, packets] =
        [Family::Bridge, Family::Inet].map(|family| nft.observe(family, &table));
    let (frames, packets) = (frames?, packets?);
    let elements = |table: &Option<Observed>, name| {
        let sets = IpFamily::ALL.map(|family| table.as_ref()?.sets.get(&family.name(name)));
        let sets = sets.into_iter().flatten();
        sets.flat_map(|set| set.elements.iter().cloned()).collect()
    };
    // The routes of a saved copy may be those of an earlier boot. Its peers only count if the VXLAN
    // device has them too.
    let frames = frames.filter(|table| !table.is_copy());
    Ok(PeerRoutes {
        networks: peer_routes::networks(&elements(&frames, NETWORKS)),
        selected: peer_routes::networks(&elements(&frames, SELECTED)),
        own: peer_routes::networks(&elements(&frames, OWN)),
        switched: SwitchedPeers::read(&elements(&packets, ADMITTED), &elements(&packets, USED)),
        ..PeerRoutes::default()
    })
}

impl RulesKeeper {
    /// Opens a netlink socket in the calling thread's network namespace. Changes nothing yet.
    ///
    /// # Errors
    /// The kernel does not open a socket.
    pub fn open(
        settings: RuleSettings,
        pods: BTreeMap<AttachmentRef, PodInterface>,
    ) -> Result<Self, NftError> {
        Ok(Self {
            settings,
            installed: InstalledTables::open()?.with_large_sets(SwitchedPeers::set_names()),
            pods,
            outer: OuterInterfaces::default(),
            routes: PeerRoutes::default(),
            containers: ContainerRules::default(),
            other_gate: OtherGate::default(),
            carried: Default::default(),
            switched_total: None,
            knows_way_back: true,
            is_installed: false,
            was_restored: false,
            firewalls: None,
            blocking: None,
        })
    }

    /// Installs the rules if the kernel's differ. Returns whether another program had changed them.
    /// Without `outer`, the last interfaces count.
    ///
    /// # Errors
    /// The kernel refuses. Then its rules are unchanged.
    pub fn assert(&mut self, outer: Option<OuterInterfaces>) -> Result<bool, NftError> {
        let outer = outer.unwrap_or_else(|| self.outer.clone());
        let is_intact = outer == self.outer && self.installed.is_intact()?;
        self.outer = outer;
        let restored = match is_intact {
            true => Ok(false),
            false => self.installed.restore(&self.tables()),
        };
        let is_restored = match restored {
            Err(error) if error.is_unsupported() && self.knows_way_back => {
                self.knows_way_back = false;
                let restored = self.installed.restore(&self.tables());
                // Otherwise the kernel lacks something else.
                self.knows_way_back = restored.is_err();
                restored?
            }
            restored => restored?,
        };
        let is_restored = std::mem::take(&mut self.was_restored) || is_restored;
        self.route_loopback();
        if let Err(error) = log::clear(&mut self.installed.nft) {
            let error = format!("{error:#}");
            tracing::debug!(error, "cannot look for the rules of killed captures");
        }
        if !is_intact && let Err(error) = self.delete_unowned_copies() {
            let error = format!("{error:#}");
            tracing::debug!(error, "cannot look for saved rules of other networks");
        }
        if is_restored || !self.is_installed {
            self.is_installed = true;
            let ports = self.pods.values().flat_map(|pod| &pod.ports);
            redirect_flows(
                &mut self.installed.nft,
                &self.settings,
                &self.pods,
                ports,
                Flows::Untranslated,
            );
            if let Err(error) = self.forget_untranslated() {
                let error = format!("{error:#}");
                tracing::debug!(error, "cannot check the connections that have no answer");
            }
            self.forget_misrouted(&EgressRules::default());
        }
        Ok(is_restored)
    }

    fn tables(&self) -> [Table; 4] {
        let mut tables = self.settings.tables(
            self.pods.values(),
            &self.outer,
            &self.routes,
            self.containers,
            self.knows_way_back,
        );
        let [_, packets, docker, _] = &mut tables;
        self.other_gate.add_to(docker);
        if lacks_bridge_tables() {
            packets.chains.push(self.settings.encapsulated_floods());
        }
        tables
    }

    /// Deletes the saved copies of tables that no router replaces: those of traces, and those of
    /// networks without a bridge on this machine.
    fn delete_unowned_copies(&mut self) -> anyhow::Result<()> {
        let mut netlink = Netlink::open()?;
        for table in self.installed.nft.tables(Family::Inet)?.into_keys() {
            let Some((bridge, kind)) = TableKind::parse(&table) else {
                continue;
            };
            let is_unowned = kind.is_temporary() || netlink.link(bridge)?.is_none();
            if is_unowned && self.installed.delete_copies(&table)? {
                tracing::info!(table, "saved copy of nftables rules deleted");
            }
        }
        Ok(())
    }

    /// Forgets connections that began without the rules. They would keep their client's address as
    /// long as they send, and get no answer.
    fn forget_untranslated(&mut self) -> anyhow::Result<()> {
        let (settings, nft) = (&self.settings, &mut self.installed.nft);
        let nodes = &self.routes.nodes;
        let found = nft.unanswered(|client, server| settings.translates(client, server, nodes))?;
        if found.is_empty() {
            return Ok(());
        }
        let mut netlink = Netlink::open()?;
        let Some(bridge) = netlink.link(&settings.bridge)? else {
            return Ok(());
        };
        let mut routes = BTreeMap::new();
        let mut leads_to = |address| {
            *routes.entry(address).or_insert_with(|| {
                let route = netlink
                    .route_to(address)
                    .or_warn("cannot look up a route")
                    .flatten();
                route.map(|route| route.oif)
            })
        };
        let mut forgotten = 0u32;
        for connection in found {
            let (to_client, to_server) = (leads_to(connection.client), leads_to(connection.server));
            let is_of_pod = settings.ranges.contains(connection.client);
            let is_wrong = match is_of_pod {
                true => to_server.is_some_and(|to| to != bridge.index && to != LOOPBACK_INDEX),
                false => to_client == Some(LOOPBACK_INDEX) && to_server == Some(bridge.index),
            };
            if is_wrong {
                nft.forget(&connection)?;
                forgotten += 1;
            }
        }
        if forgotten > 0 {
            tracing::info!(
                connections = forgotten,
                "masquerading the connections that began without nftables rules"
            );
        }
        Ok(())
    }

    /// Adds exceptions for pods to chains of the host's firewall that drop by default. Returns the
    /// firewalls that only the operator can change. Docker and others may rewrite their rules at
    /// any time.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn pass_firewalls(&mut self, tap: &str) -> Result<Vec<Blocked>, NftError> {
        let RuleSettings { bridge, ranges, .. } = &self.settings;
        let legacy = ranges
            .networks()
            .map(|range| legacy_iptables(range, bridge));
        let now = (self.installed.nft.generation()?, legacy.collect());
        if let Some((_, blocked)) = self.firewalls.as_ref().filter(|(then, _)| *then == now) {
            return Ok(blocked.clone());
        }
        let (closed, blocked) = firewalls(&mut self.installed.nft, bridge, tap, ranges.networks())?;
        for chain in closed.iter().filter(|chain| chain.is_iptables()) {
            let steps = chain.accept(bridge);
            if !steps.is_empty() {
                self.installed.nft.apply(&steps)?;
                tracing::info!(chain = %chain.name, bridge, "added an exception for pods to the host's firewall");
            }
        }
        self.firewalls = Some((now, blocked.clone()));
        Ok(blocked)
    }

    /// The firewall that drops the frames of each VXLAN device, by the family of its underlay.
    /// Probes pass no rules of the bridge.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn blocking_devices(&mut self) -> Result<[Option<Blocked>; 2], NftError> {
        let now = self.installed.nft.generation()?;
        if let Some((_, blocking)) = self.blocking.as_ref().filter(|(then, _)| *then == now) {
            return Ok(blocking.clone());
        }
        let mut blocking = [None, None];
        for (blocked, device) in blocking.iter_mut().zip(self.settings.devices()) {
            let chains = self.installed.nft.chains_dropping_port(&device)?;
            let bridge = &self.settings.bridge;
            *blocked = chains.first().map(|chain| dropped(chain, bridge, &device));
        }
        self.blocking = Some((now, blocking.clone()));
        Ok(blocking)
    }

    /// Adds the rules of a pod before it gets its interface.
    ///
    /// # Errors
    /// As [`RulesKeeper::assert`].
    pub fn add(&mut self, attachment: AttachmentRef, pod: PodInterface) -> Result<(), NftError> {
        if self.pods.get(&attachment) == Some(&pod) {
            return Ok(());
        }
        let needs_rules = self.needs_rules(&pod);
        let mut ports = pod.ports.clone();
        let before = self.pods.insert(attachment, pod);
        ports.extend(before.iter().flat_map(|pod| &pod.ports));
        match needs_rules || before.is_some() {
            true => self.apply_pods(&ports),
            false => Ok(()),
        }
    }

    /// Removes the rules of a pod.
    ///
    /// # Errors
    /// As [`RulesKeeper::assert`].
    pub fn remove(&mut self, attachment: &AttachmentRef) -> Result<(), NftError> {
        clear_portmap(&mut self.installed.nft, attachment);
        match self.pods.remove(attachment) {
            Some(pod) if self.needs_rules(&pod) => self.apply_pods(&pod.ports),
            _ => Ok(()),
        }
    }

    /// Changes what the rules know of kernel paths. Before [`RulesKeeper::assert`], that is only
    /// noted.
    ///
    /// # Errors
    /// As [`RulesKeeper::assert`].
    pub fn change_paths(&mut self, change: impl FnOnce(&mut PeerRoutes)) -> Result<(), NftError> {
        let mut paths = self.routes.clone();
        change(&mut paths);
        if self.routes == paths || !self.is_installed {
            self.routes = paths;
            return Ok(());
        }
        let (old, new) = (&self.routes.switched, &paths.switched);
        let (ended, started) = (old.without(new), new.without(old));
        // Elements that are removed lose their counters.
        if !self.routes.networks.is_subset(&paths.networks) {
            self.read_counters(NextHop::Direct)?;
        }
        if !ended.used.is_empty() {
            self.read_counters(NextHop::Vxlan)?;
        }
        let before = std::mem::replace(&mut self.routes, paths);
        let steps = replace_elements(self.settings.table(), ended.sets(), started.sets());
        self.apply(steps).inspect_err(|_| self.routes = before)
    }

    /// Changes which packets leave through gateways. Before [`RulesKeeper::assert`], that is only
    /// noted.
    ///
    /// # Errors
    /// As [`RulesKeeper::assert`].
    pub fn change_egress(&mut self, egress: EgressRules) -> Result<(), NftError> {
        let before = self.routes.egress.clone();
        self.change_paths(|all| all.egress = egress)?;
        if self.is_installed {
            self.forget_misrouted(&before);
        }
        Ok(())
    }

    /// Forgets connections whose source NAT does not fit their exit any more. The rules drop their
    /// packets, and each of these would keep the entry alive.
    fn forget_misrouted(&mut self, before: &EgressRules) {
        let (egress, nft) = (&self.routes.egress, &mut self.installed.nft);
        if egress.has_exits_of(before) {
            return;
        }
        let mut forget = || {
            let mut inside = Netlink::open()?.local_networks()?;
            inside.extend(self.settings.ranges.networks());
            inside.extend(&self.routes.old_ranges);
            anyhow::Ok(nft.forget_by_source(|client, server, source| {
                egress.is_misrouted(before, (client, server), source)
                    && !inside.iter().any(|network| network.contains(&server))
            })?)
        };
        forget().or_warn("cannot forget the connections that have another gateway now");
    }

    /// What a kernel path has sent to each network and received from it, since the router started.
    /// For the VXLAN devices, these are addresses on the underlay, and it is the traffic since the
    /// last call: nodes come and go. `bypassed` is what the shortcut has carried meanwhile.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn carried(&mut self, hop: NextHop, bypassed: &Routed) -> Result<Totals, NftError> {
        match hop {
            NextHop::Direct => self.read_counters(hop)?,
            NextHop::Vxlan => self.read_switched_counters()?,
        }
        let counters = &mut self.carried[hop as usize];
        Ok(match hop {
            NextHop::Direct => {
                counters.add_bypassed(&self.routes.networks, bypassed);
                counters.totals.clone()
            }
            NextHop::Vxlan => {
                let peers = bypassed.keys().map(|address| IpNet::from(*address));
                counters.add_bypassed(&peers.collect(), bypassed);
                std::mem::take(&mut counters.totals)
            }
        })
    }

    fn read_switched_counters(&mut self) -> Result<(), NftError> {
        let table = self.settings.table();
        let mut counters = self.installed.nft.counters(Family::Inet, &table)?;
        let total = counters.remove(SWITCHED_TOTAL);
        if total.is_none() || total != self.switched_total {
            self.read_counters(NextHop::Vxlan)?;
            self.switched_total = total;
        }
        Ok(())
    }

    fn read_counters(&mut self, hop: NextHop) -> Result<(), NftError> {
        let table = self.settings.table();
        let (networks, switched) = (&self.routes.networks, &self.routes.switched);
        let (sets, firsts): (_, BTreeMap<_, _>) = match hop {
            NextHop::Direct => (
                ROUTED,
                networks.iter().map(|net| (net.network(), *net)).collect(),
            ),
            // A sample shows the families.
            NextHop::Vxlan => (
                SWITCHED,
                switched
                    .sample()
                    .used
                    .keys()
                    .map(|at| (*at, (*at).into()))
                    .collect(),
            ),
        };
        let network = |first: IpAddr| match hop {
            NextHop::Direct => firsts.get(&first).copied(),
            NextHop::Vxlan => switched.used.contains_key(&first).then(|| first.into()),
        };
        let is_used = |family: &IpFamily| firsts.keys().any(|first| family.has(*first));
        let mut now = <[ByElement; 2]>::default();
        for family in IpFamily::ALL.into_iter().filter(is_used) {
            for (counted, set) in now.iter_mut().zip(sets) {
                let nft = &mut self.installed.nft;
                counted.extend(nft.counted_by_address(Family::Inet, &table, &family.name(set))?);
            }
        }
        self.carried[hop as usize].add(network, now);
        Ok(())
    }

    /// Changes the rules for the containers of Docker and Podman. Before [`RulesKeeper::assert`],
    /// they are only noted.
    ///
    /// # Errors
    /// As [`RulesKeeper::assert`].
    pub fn change_containers(
        &mut self,
        change: impl FnOnce(&mut ContainerRules),
    ) -> Result<(), NftError> {
        let before = self.containers;
        change(&mut self.containers);
        match self.containers != before && self.is_installed {
            true => self.apply(Vec::new()),
            false => Ok(()),
        }
    }

    /// Replaces the gate of Docker's other networks. Before [`RulesKeeper::assert`], it is only noted.
    ///
    /// # Errors
    /// As [`RulesKeeper::assert`].
    pub fn set_other_gate(&mut self, gate: OtherGate) -> Result<(), NftError> {
        let is_new = std::mem::replace(&mut self.other_gate, gate) != self.other_gate;
        match is_new && self.is_installed {
            true => self.apply(Vec::new()),
            false => Ok(()),
        }
    }

    fn needs_rules(&self, pod: &PodInterface) -> bool {
        let has_all = self.settings.spoof_guard || self.settings.edge != Edge::Closed;
        has_all || !pod.ports.is_empty() || !pod.veth.starts_with(VETH_PREFIX)
    }

    /// Applies a change of the pods, which concerns these ports.
    fn apply_pods(&mut self, ports: &[PublishedPorts]) -> Result<(), NftError> {
        self.apply(Vec::new())?;
        redirect_flows(
            &mut self.installed.nft,
            &self.settings,
            &self.pods,
            ports,
            Flows::All,
        );
        self.route_loopback();
        Ok(())
    }

    /// Lets connections to 127.0.0.1 reach published ports, as long as there are any. weft writes 2,
    /// so it leaves the setting of other programs alone.
    fn route_loopback(&self) {
        const BY_WEFT: &str = "2";
        let name = sysctl::interface(sysctl::Family::V4, &self.settings.bridge, "route_localnet");
        let is_needed = self.pods.values().any(|pod| !pod.ports.is_empty());
        let wanted = match (sysctl::read(&name).as_deref(), is_needed) {
            (Ok("0"), true) => BY_WEFT,
            (Ok(BY_WEFT), false) => "0",
            _ => return,
        };
        if let Err(error) = sysctl::write(&name, wanted) {
            tracing::warn!(%error, "cannot open published ports on 127.0.0.1");
        }
    }

    /// Applies a change without reading the kernel's rules first. `of_peers` changes the sets of the
    /// VXLAN devices' peers.
    fn apply(&mut self, of_peers: Vec<Step>) -> Result<(), NftError> {
        let sample = self.routes.switched.sample();
        let all = std::mem::replace(&mut self.routes.switched, sample);
        let (mut tables, large) = (self.tables(), SwitchedPeers::set_names());
        self.routes.switched = all;
        let sets = tables.iter_mut().flat_map(|table| &mut table.sets);
        for set in sets.filter(|set| large.contains(&set.name)) {
            set.elements.clear();
        }
        if !self.is_installed || self.installed.try_change(&tables, of_peers).is_err() {
            // Another program may have changed a table.
            self.was_restored |= self.installed.restore(&self.tables())?;
        }
        Ok(())
    }

    /// Packets that the rules have dropped since the router started, by counter.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn dropped(&mut self) -> Result<BTreeMap<String, u64>, NftError> {
        let tables = TableKind::restored().flat_map(|kind| kind.tables(&self.settings.bridge));
        let mut counted = self.installed.counted(tables)?;
        let others = [LEFT, super::QUERIES, super::refusals::COUNTER];
        counted.retain(|name, _| !others.iter().any(|other| name.starts_with(other)));
        Ok(counted)
    }

    /// Packets of the node's endpoint that would have left the node. `None` without the rule.
    ///
    /// # Errors
    /// As [`RulesKeeper::dropped`].
    pub fn endpoint_left(&mut self, family: IpFamily) -> Result<Option<u64>, NftError> {
        let counters = self
            .installed
            .nft
            .counters(Family::Inet, &self.settings.table())?;
        Ok(counters
            .get(&family.name(LEFT))
            .map(|counted| counted.packets))
    }

    /// Removes the rules.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn withdraw(&mut self) -> Result<(), NftError> {
        withdraw(&mut self.installed.nft, &self.settings.bridge)
    }
}

/// The chains that drop by default, and the firewalls that only the operator can change.
///
/// # Errors
/// The kernel does not answer.
pub fn firewalls(
    nft: &mut Nft,
    bridge: &str,
    tap: &str,
    networks: impl IntoIterator<Item = IpNet>,
) -> Result<(Vec<ClosedChain>, Vec<Blocked>), NftError> {
    let (mut all_closed, mut all) = (Vec::new(), Vec::new());
    for range in networks {
        let closed = nft.closed_chains(bridge, range)?;
        let dropping = nft.dropping_chains(bridge, tap, VETH_PREFIX, range)?;
        let mut found = blocked(&closed, legacy_iptables(range, bridge), bridge);
        found.extend(dropping.iter().map(|chain| dropped(chain, bridge, tap)));
        // Some tables serve both families.
        found.retain(|firewall| !all.contains(firewall));
        all.extend(found);
        all_closed.extend(closed);
    }
    Ok((all_closed, all))
}

/// The rules of iptables-legacy that affect pods.
fn legacy_iptables(range: IpNet, bridge: &str) -> LegacyIptables {
    let program = match range {
        IpNet::V4(_) => "iptables-legacy",
        IpNet::V6(_) => "ip6tables-legacy",
    };
    let pods = iptables::forward(bridge, range).unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot read the rules of iptables-legacy");
        Passage::Open
    });
    LegacyIptables { program, pods }
}
