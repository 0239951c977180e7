//! The node's packet rules, and exceptions for pods in the host's firewalls.

mod firewalls;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use control::AttachmentRef;
use hostnet::errors::ResultExt as _;
use hostnet::nft::NftError;
use ipnet::IpNet;
use wire::{Mac, NextHop, Trouble};

use super::egress::EgressRules;
use super::keeper::RulesKeeper;
use super::route_counters::Totals;
use crate::conditions::Conditions;
use crate::rules::{
    ContainerRules, DockerShare, Edge, HostAccess, IpFamily, OtherGate, OuterInterfaces,
    PeerRoutes, PodInterface, RuleSettings, SwitchedPeers,
};
use crate::settings::Settings;
use crate::shared::Shared;
use crate::shortcuts::Shortcut;

/// How long a transaction may wait while the kernel checks a large set of policies.
pub const SLOW_COMMIT: Duration = Duration::from_secs(60);

/// The packet rules. If the kernel refuses a change, they raise a condition and the node goes on:
/// pods can talk without rules, and the operator decides whether they should.
#[derive(Debug, Clone)]
pub struct PacketRules {
    /// `None` if the kernel lacks nftables.
    keeper: Option<Shared<RulesKeeper>>,
    tap: String,
    host_access: HostAccess,
    conditions: Conditions,
    shortcut: Shortcut,
}

impl PacketRules {
    /// The rules for these settings and the pods that already exist. `seals`: pods' frames are
    /// encrypted. Changes nothing yet.
    pub fn new(
        settings: &Settings,
        (bridge_mac, seals): (Mac, bool),
        pods: BTreeMap<AttachmentRef, PodInterface>,
        conditions: Conditions,
        shortcut: Shortcut,
    ) -> Self {
        let rules = RuleSettings {
            bridge: settings.bridge.clone(),
            bridge_mac,
            tap: settings.tap.clone(),
            ranges: settings.ranges,
            seals,
            trusts_subnets: !settings.trusted_subnets.is_empty(),
            control_port: settings.control_port,
            vxlan_port: settings.vxlan_port,
            vni: settings.vni,
            sleeve_port: settings.sleeve_port,
            masquerade: settings.masquerade,
            spoof_guard: settings.spoof_guard,
            edge: match settings.is_second_network() {
                true => Edge::Closed,
                false => Edge::Routed(settings.masquerade_except.clone()),
            },
            fixed: settings.fixed_subnet(),
        };
        let keeper = match RulesKeeper::open(rules, pods) {
            Ok(keeper) => Some(Shared::new(keeper)),
            Err(error) => {
                conditions.raise(Trouble::PacketRules, error.to_string());
                None
            }
        };
        Self {
            keeper,
            tap: settings.tap.clone(),
            host_access: HostAccess::new(settings),
            conditions,
            shortcut,
        }
    }

    /// Restores the rules and the exceptions if another program has changed them. Returns whether
    /// the rules are in place.
    pub async fn restore(&self, outer: Option<OuterInterfaces>) -> bool {
        let restored = self.change(|rules| rules.assert(outer)).await;
        if let Some(restored) = restored {
            self.conditions.clear(Trouble::PacketRules);
            if restored {
                tracing::info!("nftables rules restored");
            }
        }
        self.pass_firewalls().await;
        restored.is_some()
    }

    /// Whether another [`Self::restore`] is of no use until something changes.
    pub fn are_complete(&self) -> bool {
        let kinds = [
            Trouble::PacketRules,
            Trouble::ForwardingUnclear,
            Trouble::KernelFeature,
        ];
        self.conditions.first_of(&kinds).is_none()
    }

    /// Adds the rules of a pod. They have to exist before its interface, so that its first frame is
    /// already checked.
    pub async fn add(&self, attachment: AttachmentRef, pod: PodInterface) {
        self.change(move |rules| rules.add(attachment, pod)).await;
    }

    /// Removes the rules of a pod.
    pub async fn remove(&self, attachment: AttachmentRef) {
        self.change(move |rules| rules.remove(&attachment)).await;
    }

    /// Says which addresses Docker's containers may use.
    pub async fn set_docker(&self, share: DockerShare) {
        let set = move |all: &mut ContainerRules| all.docker = share;
        self.change(move |rules| rules.change_containers(set)).await;
    }

    /// See [`ContainerRules::is_gated`].
    pub async fn set_gated(&self, is_gated: bool) {
        let set = move |all: &mut ContainerRules| all.is_gated = is_gated;
        self.change(move |rules| rules.change_containers(set)).await;
    }

    /// Replaces the gate of Docker's other networks.
    pub async fn set_other_gate(&self, gate: OtherGate) {
        self.change(move |rules| rules.set_other_gate(gate)).await;
    }

    /// Says whether any node has containers of Docker or Podman.
    pub async fn set_containers_used(&self, is_used: bool) {
        let set = move |all: &mut ContainerRules| all.is_used = is_used;
        self.change(move |rules| rules.change_containers(set)).await;
    }

    /// Lets pods' packets take these direct routes. Returns whether the rules are in place.
    pub async fn set_routes(&self, routes: PeerRoutes) -> bool {
        let interfaces = routes.neighbours.iter().map(|(name, _)| name.clone());
        // Attaching the program interrupts an interface, so routes that are only probed get none.
        let used = interfaces.filter(|_| !routes.selected.is_empty());
        self.shortcut.set_routes(used.collect());
        let set = move |all: &mut PeerRoutes| {
            let PeerRoutes {
                switched,
                nodes,
                old_ranges,
                egress,
                ..
            } = std::mem::replace(all, routes);
            (all.switched, all.nodes, all.old_ranges) = (switched, nodes, old_ranges);
            all.egress = egress;
        };
        let changed = self.change(move |rules| rules.change_paths(set)).await;
        changed.is_some()
    }

    /// Admits these peers to the kernel's VXLAN devices. Returns whether the rules are in place.
    pub async fn set_switched(&self, peers: SwitchedPeers) -> bool {
        let set = move |all: &mut PeerRoutes| all.switched = peers;
        let changed = self.change(move |rules| rules.change_paths(set)).await;
        changed.is_some()
    }

    /// See [`Shortcut::set_tunnels`].
    pub fn set_cards(&self, cards: &BTreeMap<IpAddr, u32>, peers: usize) {
        self.shortcut.set_tunnels(cards, peers);
    }

    /// Says which addresses in routed networks are those of nodes. Returns whether the rules are in
    /// place.
    pub async fn set_nodes(&self, nodes: BTreeSet<IpAddr>) -> bool {
        let set = move |all: &mut PeerRoutes| all.nodes = nodes;
        self.change(move |rules| rules.change_paths(set))
            .await
            .is_some()
    }

    /// Says which ranges belong to a pod network that weft is replacing. Returns whether the rules are
    /// in place.
    pub async fn set_old_ranges(&self, ranges: Vec<IpNet>) -> bool {
        let set = move |all: &mut PeerRoutes| all.old_ranges = ranges;
        self.change(move |rules| rules.change_paths(set))
            .await
            .is_some()
    }

    /// Says which packets leave through gateways. Returns whether the rules are in place.
    pub async fn set_egress(&self, egress: EgressRules) -> bool {
        let changed = self.change(move |rules| rules.change_egress(egress));
        changed.await.is_some()
    }

    /// See [`RulesKeeper::carried`].
    pub async fn carried(&self, hop: NextHop) -> Totals {
        let Some(keeper) = &self.keeper else {
            return Totals::new();
        };
        let bypassed = self.shortcut.take_carried(hop).await;
        let read = keeper.blocking(move |rules| rules.carried(hop, &bypassed));
        read.await
            .ok()
            .and_then(|read| read.or_warn("cannot read the rules' counters"))
            .unwrap_or_default()
    }

    /// Removes all rules.
    pub async fn withdraw(&self) {
        self.change(RulesKeeper::withdraw).await;
    }

    /// Packets that the rules have dropped, by counter.
    pub async fn dropped(&self) -> BTreeMap<String, u64> {
        let Some(keeper) = &self.keeper else {
            return BTreeMap::new();
        };
        let read = keeper.blocking(RulesKeeper::dropped).await;
        read.ok()
            .and_then(|read| read.or_warn("cannot read the rules' counters"))
            .unwrap_or_default()
    }

    /// Packets of the node's endpoint that would have left the node. `None` without the rule.
    pub async fn endpoint_left(&self, family: IpFamily) -> Option<u64> {
        let read = self
            .keeper
            .as_ref()?
            .blocking(move |rules| rules.endpoint_left(family))
            .await;
        read.ok()?.or_warn("cannot read the rules' counters")?
    }

    async fn change<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut RulesKeeper) -> Result<T, NftError> + Send + 'static,
    ) -> Option<T> {
        let changed = self.keeper.as_ref()?.blocking(change).await;
        self.shortcut.invalidate();
        match changed {
            Ok(Ok(value)) => Some(value),
            Ok(Err(error)) => {
                let message = format!(
                    "the nftables rules are not in place: {:#}. Until they are, nothing is \
                    masqueraded and pods can use any source address",
                    anyhow::Error::from(error)
                );
                self.conditions.raise(Trouble::PacketRules, message);
                None
            }
            Err(error) => {
                tracing::error!(%error, "changing the nftables rules failed");
                None
            }
        }
    }
}
