//! Lets pods leave through another node: to the outside through an egress gateway, and to that
//! node's own addresses (docs/egress-gateways.md).
//!
//! `demand` finds the pods and their possible gateways, `choice` selects one, and `nodes` selects
//! the nodes' addresses. [`Egress`] gives the result to the kernel: `rules::egress` marks packets, and
//! `host::marked_routes` routes them. `follow` observes the links and this node's uplink.

mod choice;
mod demand;
pub(crate) mod follow;
mod nodes;
mod offer;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use control::{ApiError, EgressStatus, PodRef};
use hostnet::Netlink;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use crate::host::marked_routes::{self, MarkedRoutes, everywhere};
use crate::inventory::{Inventory, Snapshot};
use crate::kube::egress::Binding;
use crate::policies::enforcement::{Enforcement, Guard, Progress};
use crate::rules::egress::{EgressRules, TO_NODES, TO_PODS, own_addresses};
use crate::rules::packet_rules::PacketRules;
use crate::rules::stamp::has_filters;
use crate::settings::Settings;
use crate::shared::Shared;
use crate::state::{StateDir, StateFile};
use choice::{Choices, Chooser, Plan};
use demand::{Bindings, Demand};

/// The gateways of this node's pods. Clones share them.
#[derive(Debug, Clone)]
pub struct Egress {
    settings: Arc<Settings>,
    dir: StateDir,
    inventory: Inventory,
    enforcement: Enforcement,
    rules: PacketRules,
    started: Instant,
    /// Locked until the kernel has a change, so that an older state cannot replace a newer one.
    state: Arc<Mutex<State>>,
    status: Shared<EgressStatus>,
}

/// What the next router continues with, so that it moves no connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Saved {
    choices: Choices,
    hidden: BTreeSet<IpAddr>,
    shadowed: BTreeSet<IpAddr>,
    /// Whether a Namespace had the annotations.
    is_used: bool,
}

#[derive(Debug, Default)]
struct State {
    /// The annotated Namespaces, and the revision of the manifests that they are from.
    bindings: Arc<Bindings>,
    revision: Option<u64>,
    /// The addresses of nodes that the underlay misses.
    hidden: BTreeSet<IpAddr>,
    /// Those of distant nodes that may also belong to a machine near this one.
    shadowed: BTreeSet<IpAddr>,
    /// The change of the inventory that the next three follow from. `None` if they are outdated.
    change: Option<(u64, Progress)>,
    is_used: bool,
    demand: Demand,
    to_nodes: BTreeMap<IpAddr, IpAddr>,
    chooser: Chooser,
    /// What the kernel has. `None` if that is not known.
    rules: Option<EgressRules>,
    routes: Option<MarkedRoutes>,
    /// Why the kernel refuses the routes.
    route_error: Option<String>,
    faults: BTreeMap<String, String>,
    saved: Saved,
}

impl Egress {
    /// Continues with the choices of the last run. Changes nothing yet.
    pub fn new(
        settings: &Arc<Settings>,
        dir: &StateDir,
        inventory: &Inventory,
        enforcement: &Enforcement,
        rules: &PacketRules,
    ) -> Self {
        let saved: Saved = StateFile::Egress.load(dir.path());
        // If the state is lost, only the kernel shows that the last run may have had gateways.
        let may_be_used = !enforcement.is_restored() && has_filters(&settings.bridge);
        let state = State {
            hidden: saved.hidden.clone(),
            shadowed: saved.shadowed.clone(),
            is_used: saved.is_used || may_be_used,
            chooser: Chooser::new(saved.choices.clone()),
            rules: Some(EgressRules::default()),
            saved,
            ..State::default()
        };
        Self {
            settings: Arc::clone(settings),
            dir: dir.clone(),
            inventory: inventory.clone(),
            enforcement: enforcement.clone(),
            rules: rules.clone(),
            started: Instant::now(),
            state: Arc::new(Mutex::new(state)),
            status: Shared::default(),
        }
    }

    /// What the kernel was last told.
    pub fn status(&self) -> EgressStatus {
        self.status.lock().clone()
    }

    /// Gives a new pod of the inventory its gateway, before it gets its interface.
    ///
    /// # Errors
    /// The pod needs a gateway, and the kernel refuses the rules.
    pub async fn admit(&self, pod: &PodRef) -> Result<(), ApiError> {
        if self.settings.is_second_network() {
            return Ok(());
        }
        let mut state = self.state.lock().await;
        self.refresh(&mut state);
        if !state.is_used {
            return Ok(());
        }
        self.apply(&mut state).await;
        let is_unknown = || {
            self.enforcement
                .read(|all| all.manifests().annotations(&pod.namespace).is_none())
        };
        let may_be_bound =
            state.bindings.contains_key(&pod.namespace) || self.settings.kubernetes && is_unknown();
        match state.rules.is_none() && may_be_bound {
            true => Err(ApiError::not_ready(
                format!("the nftables rules for the egress gateway of {pod} are not in place"),
                "see weft status",
            )),
            false => Ok(()),
        }
    }

    /// Follows the manifests and the inventory.
    fn refresh(&self, state: &mut State) {
        let progress = self.enforcement.progress();
        let change = Some((*self.inventory.changes().borrow(), progress));
        if std::mem::replace(&mut state.change, change) == change {
            return;
        }
        self.enforcement.read(|policies| {
            if state.revision.replace(policies.revision()) != Some(policies.revision()) {
                let manifests = policies.manifests();
                let bindings = manifests.namespace_names().filter_map(|name| {
                    let misplaced =
                        || Some(Err(Binding::misplaced(manifests.misplaced_egress(name)?)));
                    let binding =
                        Binding::read(&manifests.annotations(name)?).or_else(misplaced)?;
                    Some((name.to_owned(), binding))
                });
                state.bindings = Arc::new(bindings.collect());
            }
        });
        let has_source = self.settings.kubernetes || self.settings.has_policies;
        let is_reading = has_source && progress == Progress::Reading;
        let inventory = self.inventory.snapshot();
        let mut offers = inventory.peers().flat_map(|(_, peer)| &peer.egress);
        state.is_used = !state.bindings.is_empty()
            || !self.settings.egress_addresses.is_empty()
            || state.is_used && is_reading
            || has_source && offers.any(|offer| !offer.is_empty());
        self.enforcement.guard(Guard::Gateways, state.is_used);
        let mut bindings = Bindings::clone(&state.bindings);
        if state.is_used {
            bindings.extend(self.unknown_namespaces(&inventory, is_reading));
        }
        state.demand = Demand::new(&inventory, &bindings);
        let mode = self.settings.pods_to_nodes;
        state.to_nodes = nodes::routes(&inventory, mode, [&state.hidden, &state.shadowed]);
    }

    /// The Namespaces of this node's pods that may have annotations which are not known.
    fn unknown_namespaces(&self, inventory: &Snapshot, is_reading: bool) -> Bindings {
        let pods = inventory.own_pods().into_iter();
        let mut names: BTreeSet<_> = pods.map(|(pod, _)| pod.namespace).collect();
        // Hosts need no manifest for a Namespace.
        let needs_manifest =
            self.settings.kubernetes || is_reading && !self.enforcement.is_restored();
        self.enforcement.read(|policies| {
            let is_missing = |name: &str| policies.manifests().annotations(name).is_none();
            names.retain(|name| name.is_empty() || needs_manifest && is_missing(name));
        });
        let why = "the pods' Namespace is not known yet, and may have weft/egress";
        let names = names.into_iter();
        names.map(|name| (name, Err(why.to_owned()))).collect()
    }

    /// Chooses the gateways, and brings the kernel up to date.
    async fn apply(&self, state: &mut State) {
        let now = self.started.elapsed();
        let plan = state.chooser.plan(&state.demand.groups, now);
        // A mark without its route would drop packets.
        let routes = self.routes(state, &plan);
        if state.routes.as_ref() != Some(&routes) {
            state.route_error = self.set_routes(routes.clone()).await.err();
            state.routes = Some(routes);
        }
        let rules = EgressRules {
            marks: self.settings.egress_marks,
            is_strict: state.is_used,
            nodes: Arc::clone(&state.demand.nodes),
            over_overlay: Arc::new(state.to_nodes.keys().copied().collect()),
            steered: plan.steered,
        };
        let rules = if rules.is_empty() {
            EgressRules::default()
        } else {
            rules
        };
        if state.rules.as_ref() != Some(&rules) {
            state.rules = None;
            state.rules = self.rules.set_egress(rules.clone()).await.then_some(rules);
        }
        state.faults = plan.faults;
        self.publish(EgressStatus {
            namespaces: plan.status,
            addresses: self.inventory.snapshot().egress().clone(),
            over_overlay: state.to_nodes.keys().copied().collect(),
        });
        let saved = Saved {
            choices: state.chooser.choices.clone(),
            hidden: state.hidden.clone(),
            shadowed: state.shadowed.clone(),
            is_used: state.is_used,
        };
        if state.saved != saved {
            // Strings and numbers can always be written as JSON.
            let json = serde_json::to_vec(&saved).unwrap_or_default();
            self.dir.store(StateFile::Egress, json);
            state.saved = saved;
        }
    }

    fn routes(&self, state: &State, plan: &Plan) -> MarkedRoutes {
        let (gateways, nodes) = (plan.gateways.iter(), state.to_nodes.iter());
        let gateways = gateways.map(|(mark, via)| ((*mark, everywhere(*via)), Some(*via)));
        let nodes = nodes.map(|(node, via)| ((TO_NODES, IpNet::from(*node)), Some(*via)));
        let serves = state.demand.groups.iter().any(|one| one.own().is_some());
        let ranges = self.settings.ranges.networks().map(|range| range.trunc());
        let ranges: Vec<_> = ranges.collect();
        let pods = ranges.iter().filter(|_| serves);
        let pods = pods.map(|range| ((TO_PODS, *range), None));
        MarkedRoutes {
            sources: own_addresses(&plan.steered),
            marks: self.settings.egress_marks,
            next_hops: gateways.chain(nodes).chain(pods).collect(),
            ranges,
        }
    }

    async fn set_routes(&self, routes: MarkedRoutes) -> Result<(), String> {
        let bridge = self.settings.bridge.clone();
        let keep = move || marked_routes::keep(&mut Netlink::open()?, &bridge, &routes);
        let kept = async { anyhow::Ok(spawn_blocking(keep).await??) };
        kept.await.map_err(|error| format!("{error:#}"))
    }

    /// Replaces the status, and logs the gateways that have changed for this node's pods.
    fn publish(&self, status: EgressStatus) {
        let mut last = self.status.lock();
        for new in status.namespaces.iter().filter(|new| new.pods > 0) {
            let mut old = last.namespaces.iter();
            let old = old.find(|old| (&old.namespace, old.ipv6) == (&new.namespace, new.ipv6));
            if old.and_then(|old| old.gateway.as_ref()) != new.gateway.as_ref() {
                let (namespace, gateway) = (&new.namespace, new.gateway.as_deref());
                tracing::info!(
                    namespace,
                    gateway,
                    ipv6 = new.ipv6,
                    "egress gateway changed"
                );
            }
        }
        *last = status;
    }
}
