//! Installs, restores and removes the node's packet rules.
//!
//! The complete rules are kept here, so that a flushed table can be restored. Calls block for one
//! nftables transaction. It takes less than a millisecond, unless other programs change many rules
//! at the same time.

use std::collections::BTreeMap;

use control::AttachmentRef;
use hostnet::netlink::Netlink;
use hostnet::nft::{ClosedChain, Family, Nft, NftError, Observed, Passage, Step, Table, TableRef};
use hostnet::{iptables, sysctl};
use ipnet::IpNet;

use super::capture;
use super::installed_tables::InstalledTables;
use super::route_counters::{Carried, RouteCounters};
use crate::host::firewall::{Blocked, LegacyIptables, blocked, dropped};
use crate::host::{LOOPBACK, outer_interfaces, put_back};
use crate::rules::{
    ContainerRules, IpFamily, LEFT, NETWORKS, OWN, OuterInterfaces, PeerRoutes, PodInterface,
    RECEIVED, RuleSettings, SELECTED, SENT, VETH_PREFIX, VTEPS, containers_table_of,
    names_table_of, peer_routes, policy_table_of, table_of,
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
    carried: RouteCounters,
    /// See [`RuleSettings::tables`].
    knows_way_back: bool,
    /// Whether this run has installed the rules.
    is_installed: bool,
}

/// Removes the rules of the router with this bridge, and disables the forwarding that needs them.
///
/// # Errors
/// The kernel refuses.
pub fn withdraw(nft: &mut Nft, bridge: &str) -> Result<(), NftError> {
    if let Err(error) = put_back() {
        tracing::warn!(%error, "cannot disable packet forwarding");
    }
    capture::clear(nft)?;
    withdraw_policies(nft, bridge)?;
    for table in [table_of, containers_table_of, names_table_of] {
        let delete = |family| Step::Delete(family, table(bridge));
        nft.apply(&[Family::Bridge, Family::Inet].map(delete))?;
    }
    for step in nft.remove_accept_rules(bridge)? {
        // Separately, because another program may have deleted one of them.
        if let Err(error) = nft.apply(&[step]) {
            tracing::debug!(%error, "cannot delete an exception from the host's firewall");
        }
    }
    Ok(())
}

/// Removes the rules that enforce network policies.
///
/// # Errors
/// The kernel refuses.
pub fn withdraw_policies(nft: &mut Nft, bridge: &str) -> Result<(), NftError> {
    let delete = |family| Step::Delete(family, policy_table_of(bridge));
    nft.apply(&[Family::Bridge, Family::Inet].map(delete))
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
            installed: InstalledTables::open()?,
            pods,
            outer: OuterInterfaces::default(),
            routes: PeerRoutes::default(),
            containers: ContainerRules::default(),
            carried: RouteCounters::default(),
            knows_way_back: true,
            is_installed: false,
        })
    }

    /// Installs the rules if the kernel's differ. Returns whether another program had changed them.
    ///
    /// # Errors
    /// The kernel refuses. Then its rules are unchanged.
    pub fn assert(&mut self) -> Result<bool, NftError> {
        // Without masquerading, the router enables no forwarding.
        let forwarded = self.settings.ranges.networks();
        match outer_interfaces(forwarded.filter(|_| self.settings.masquerade)) {
            Ok(found) => self.outer = found,
            Err(error) => tracing::warn!(%error, "cannot read the machine's interfaces"),
        }
        let is_restored = match self.installed.restore(&self.tables()) {
            Err(error) if error.is_unsupported() && self.knows_way_back => {
                self.knows_way_back = false;
                let restored = self.installed.restore(&self.tables());
                // Otherwise the kernel lacks something else.
                self.knows_way_back = restored.is_err();
                restored?
            }
            restored => restored?,
        };
        self.route_loopback();
        if let Err(error) = capture::clear(&mut self.installed.nft) {
            let error = format!("{error:#}");
            tracing::debug!(error, "cannot look for the rules of killed captures");
        }
        if is_restored || !self.is_installed {
            self.is_installed = true;
            if let Err(error) = self.forget_untranslated() {
                let error = format!("{error:#}");
                tracing::debug!(error, "cannot check the connections that have no answer");
            }
        }
        Ok(is_restored)
    }

    fn tables(&self) -> [Table; 4] {
        self.settings.tables(
            self.pods.values(),
            &self.outer,
            &self.routes,
            self.containers,
            self.knows_way_back,
        )
    }

    /// Forgets connections that began without the rules. They would keep their client's address as
    /// long as they send, and get no answer.
    fn forget_untranslated(&mut self) -> anyhow::Result<()> {
        let (settings, nft) = (&self.settings, &mut self.installed.nft);
        let found = nft.unanswered(|client, server| settings.translates(client, server))?;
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
                let route = netlink.route_to(address).ok().flatten();
                route.map(|route| route.oif)
            })
        };
        let mut forgotten = 0u32;
        for connection in found {
            let (to_client, to_server) = (leads_to(connection.client), leads_to(connection.server));
            let is_of_pod = settings.ranges.contains(connection.client);
            let is_wrong = match is_of_pod {
                true => to_server.is_some_and(|to| to != bridge.index && to != LOOPBACK),
                false => to_client == Some(LOOPBACK) && to_server == Some(bridge.index),
            };
            if is_wrong {
                nft.forget(&connection)?;
                forgotten += 1;
            }
        }
        if forgotten > 0 {
            tracing::info!(
                connections = forgotten,
                "connections that began without packet rules get their address now"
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
        let (closed, blocked) = firewalls(&mut self.installed.nft, bridge, tap, ranges.networks())?;
        for chain in closed.iter().filter(|chain| chain.is_iptables()) {
            let steps = chain.accept(bridge);
            if !steps.is_empty() {
                self.installed.nft.apply(&steps)?;
                tracing::info!(chain = %chain.name, bridge, "added an exception for pods to the host's firewall");
            }
        }
        Ok(blocked)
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
        let before = self.pods.insert(attachment, pod);
        match needs_rules || before.is_some() {
            true => self.apply_pods(),
            false => Ok(()),
        }
    }

    /// Removes the rules of a pod.
    ///
    /// # Errors
    /// As [`RulesKeeper::assert`].
    pub fn remove(&mut self, attachment: &AttachmentRef) -> Result<(), NftError> {
        match self.pods.remove(attachment) {
            Some(pod) if self.needs_rules(&pod) => self.apply_pods(),
            _ => Ok(()),
        }
    }

    /// What the rules of the last run knew of routes to other nodes.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn left(&mut self) -> Result<PeerRoutes, NftError> {
        let table = self.settings.table();
        let [frames, packets] =
            [Family::Bridge, Family::Inet].map(|family| self.installed.nft.observe(family, &table));
        let (frames, packets) = (frames?, packets?);
        let elements = |table: &Option<Observed>, name| {
            let sets = IpFamily::ALL.map(|family| table.as_ref()?.sets.get(&family.name(name)));
            let sets = sets.into_iter().flatten();
            sets.flat_map(|set| set.elements.iter().cloned()).collect()
        };
        Ok(PeerRoutes {
            networks: peer_routes::networks(&elements(&frames, NETWORKS)),
            selected: peer_routes::networks(&elements(&frames, SELECTED)),
            own: peer_routes::networks(&elements(&frames, OWN)),
            vteps: peer_routes::addresses(&elements(&packets, VTEPS)),
            ..PeerRoutes::default()
        })
    }

    /// Takes over routes that exist already. [`RulesKeeper::assert`] installs their rules.
    pub fn adopt(&mut self, routes: PeerRoutes) {
        self.routes = routes;
    }

    /// Lets pods' packets take these routes.
    ///
    /// # Errors
    /// As [`RulesKeeper::assert`].
    pub fn set_routes(&mut self, routes: PeerRoutes) -> Result<(), NftError> {
        if self.routes == routes {
            return Ok(());
        }
        // Their elements lose their counters.
        let removed = self.routes.networks.difference(&routes.networks);
        if removed.count() > 0 {
            self.count()?;
        }
        let before = std::mem::replace(&mut self.routes, routes);
        self.apply().inspect_err(|_| self.routes = before)
    }

    /// What was sent to each network by a route, and received from it, since the router started.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn carried(&mut self) -> Result<Carried, NftError> {
        self.count()?;
        Ok(self.carried.totals().clone())
    }

    fn count(&mut self) -> Result<(), NftError> {
        let table = self.settings.table();
        let mut now = [BTreeMap::new(), BTreeMap::new()];
        for family in self.settings.ranges.networks().map(IpFamily::from) {
            for (counted, set) in now.iter_mut().zip([SENT, RECEIVED]) {
                let nft = &mut self.installed.nft;
                counted.extend(nft.counted_by_element(Family::Inet, &table, &family.name(set))?);
            }
        }
        self.carried.add(&self.routes.networks, &now);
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
            true => self.apply(),
            false => Ok(()),
        }
    }

    fn needs_rules(&self, pod: &PodInterface) -> bool {
        self.settings.spoof_guard || !pod.ports.is_empty() || !pod.veth.starts_with(VETH_PREFIX)
    }

    /// Applies a change of the pods.
    fn apply_pods(&mut self) -> Result<(), NftError> {
        self.apply()?;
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

    /// Applies a change without reading the kernel's rules first.
    fn apply(&mut self) -> Result<(), NftError> {
        let tables = self.tables();
        self.installed.change(&tables)
    }

    /// Packets that the rules have dropped since the router started, by counter.
    ///
    /// # Errors
    /// The kernel does not answer.
    pub fn dropped(&mut self) -> Result<BTreeMap<String, u64>, NftError> {
        let names = [
            self.settings.table(),
            policy_table_of(&self.settings.bridge),
            containers_table_of(&self.settings.bridge),
            names_table_of(&self.settings.bridge),
        ];
        let tables = names.into_iter().flat_map(|name| {
            [Family::Bridge, Family::Inet].map(|family| TableRef {
                family,
                name: name.clone(),
            })
        });
        let mut counted = self.installed.counted(tables)?;
        counted.retain(|name, _| !name.starts_with(LEFT));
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
