//! Observes the links to gateways and nodes, and this node's own uplink.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hostnet::Netlink;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use wire::{Link, PeerId, Trouble};

use super::choice::Health;
use super::demand::{Bindings, Group};
use super::{Egress, State, nodes, offer};
use crate::conditions::Conditions;
use crate::driver::NodeHandle;
use crate::host::marked_routes::MarkedRoutes;
use crate::reconcile::{Finding, Findings, Reconciler, Source, Tasks, changed, found};
use crate::rules::packet_rules::SLOW_COMMIT;
use crate::settings::PodsToNodes;

/// Interval between looks at the links to the gateways of this node's pods. It adds to the failover.
const LINK_INTERVAL: Duration = Duration::from_millis(250);
/// Shortest interval between looks at all links, and at this machine's addresses and routes.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// Starts the task, and waits for its first run.
pub(crate) async fn follow(
    tasks: &mut Tasks,
    egress: &Egress,
    conditions: &Conditions,
    node: &NodeHandle,
    has_kernel_path: impl Fn(PeerId) -> bool + Send + Sync + 'static,
) {
    if egress.settings.is_second_network() {
        return;
    }
    let follower = Follower {
        egress: egress.clone(),
        conditions: conditions.clone(),
        node: node.clone(),
        has_kernel_path,
        changes: egress.inventory.changes(),
        interval: IDLE_INTERVAL,
        pace: Duration::ZERO,
        surveyed: None,
        failure: None,
        relays: nodes::Relays::default(),
    };
    tasks.keep_now(follower).await;
}

struct Follower<F> {
    egress: Egress,
    conditions: Conditions,
    node: NodeHandle,
    has_kernel_path: F,
    changes: watch::Receiver<u64>,
    interval: Duration,
    /// See [`node::pace`].
    pace: Duration,
    surveyed: Option<Instant>,
    /// Why the last survey has failed.
    failure: Option<String>,
    relays: nodes::Relays,
}

impl<F: Fn(PeerId) -> bool + Send + Sync + 'static> Reconciler for Follower<F> {
    const NAME: &str = "the egress gateways";
    const WAITS: Duration = SLOW_COMMIT;
    const SOURCE: Source = Source::Network;

    fn may_rest(&self) -> bool {
        let has_offer = !self.egress.settings.egress_addresses.is_empty();
        self.interval == IDLE_INTERVAL && !has_offer && !self.relays.is_waiting
    }

    fn interval(&self) -> Duration {
        self.interval
    }

    async fn woken(&mut self) {
        changed(&mut self.changes).await;
        tokio::time::sleep(self.pace).await;
    }

    async fn run(&mut self) -> Findings {
        let egress = self.egress.clone();
        let mut state = egress.state.lock().await;
        egress.refresh(&mut state);
        // A timer may be a little early.
        let pause = SURVEY_INTERVAL - LINK_INTERVAL / 2 + self.pace * 2;
        if self.surveyed.is_none_or(|last| last.elapsed() >= pause) {
            if let Some(last) = self.surveyed.filter(|_| self.may_rest()) {
                let time = last.elapsed().saturating_sub(IDLE_INTERVAL);
                self.relays.rested(last - egress.started, time);
            }
            (self.surveyed, self.pace) = (Some(Instant::now()), self.node.pace().await);
            self.failure = self
                .survey(&mut state)
                .await
                .err()
                .map(|error| format!("{error:#}"));
            egress.refresh(&mut state);
        }
        let is_watching = self.observe_gateways(&mut state).await;
        egress.apply(&mut state).await;
        self.interval = match (is_watching, state.is_used) {
            (true, _) => LINK_INTERVAL,
            (false, true) => SURVEY_INTERVAL,
            (false, false) => IDLE_INTERVAL,
        };
        match &self.failure {
            Some(failure) => Err(anyhow::anyhow!("{failure}")),
            None => Ok(findings(&state)),
        }
    }
}

impl<F: Fn(PeerId) -> bool + Send + Sync> Follower<F> {
    /// Looks at all links, and at this machine.
    async fn survey(&mut self, state: &mut State) -> anyhow::Result<()> {
        let settings = Arc::clone(&self.egress.settings);
        // Another program may have deleted routes, or put a routing rule before them.
        let has_error = state.route_error.is_some();
        let needs_check = |routes: &mut MarkedRoutes| {
            has_error || !routes.next_hops.is_empty() || !routes.sources.is_empty()
        };
        state.routes.take_if(needs_check);
        if !settings.egress_addresses.is_empty() {
            self.announce(Arc::clone(&state.bindings)).await?;
        }
        let (hidden, shadowed) = match settings.pods_to_nodes {
            PodsToNodes::Auto | PodsToNodes::Encrypted => {
                self.hidden(&(&state.hidden | &state.shadowed)).await?
            }
            PodsToNodes::Overlay | PodsToNodes::Underlay => Default::default(),
        };
        if hidden != state.hidden || shadowed != state.shadowed {
            (state.hidden, state.shadowed, state.change) = (hidden, shadowed, None);
        }
        Ok(())
    }

    /// The addresses of nodes that the underlay misses. This machine may have a route to one, or to
    /// another machine with the same address: two homes often use the same subnet. These come second.
    async fn hidden(
        &mut self,
        before: &BTreeSet<IpAddr>,
    ) -> anyhow::Result<(BTreeSet<IpAddr>, BTreeSet<IpAddr>)> {
        let links = self.node.read(|node, _| {
            let direct = |link: &Link| link.relay.is_none().then(|| link.endpoint.ip());
            let links = node.links().peers().iter();
            links.map(|(id, (_, link))| (*id, direct(link))).collect()
        });
        let links = links.await.unwrap_or_default();
        let links = self.relays.settled(links, self.egress.started.elapsed());
        let mut hidden = nodes::hidden(&self.egress.inventory.snapshot(), &links, before);
        if hidden.is_empty() {
            return Ok(Default::default());
        }
        let unrouted = move || {
            let mut netlink = Netlink::open()?;
            let mut shadowed = BTreeSet::new();
            for address in hidden.clone() {
                // Some VPNs replace the default route by its two halves.
                let route = netlink.next_hops(address, None)?;
                if route.is_some_and(|(route, _)| route.dst.prefix_len() > 1) {
                    shadowed.extend(hidden.take(&address));
                }
            }
            Ok((hidden, shadowed))
        };
        spawn_blocking(unrouted).await?
    }

    /// Puts this node's egress addresses into the inventory.
    async fn announce(&self, bindings: Arc<Bindings>) -> anyhow::Result<()> {
        let (settings, inventory) = (Arc::clone(&self.egress.settings), &self.egress.inventory);
        let find = move || offer::find(&mut Netlink::open()?, &settings, &bindings);
        let mut offer = spawn_blocking(find).await??;
        let is_cut_off = |subject| {
            let kinds = [
                Trouble::OutsideCutOff,
                Trouble::ForwardingOff,
                Trouble::PacketRules,
            ];
            kinds.iter().any(|kind| self.conditions.has(*kind, subject))
                || self
                    .conditions
                    .kinds()
                    .contains(&Trouble::ForwardingBlocked)
        };
        for (address, works) in &mut offer {
            *works &= !(is_cut_off("") || address.is_ipv6() && is_cut_off("IPv6"));
        }
        if *inventory.snapshot().egress() != offer {
            inventory.update(|all| all.set_egress(offer));
        }
        Ok(())
    }

    /// Returns whether pods on this node depend on a link.
    async fn observe_gateways(&self, state: &mut State) -> bool {
        let groups = || state.demand.groups.iter();
        let needed = peers(groups().filter(|group| !group.local.is_empty()));
        let all = peers(groups());
        if all.is_empty() {
            return false;
        }
        let links = self.node.read(move |node, now| {
            let link = |id| node.probed_links()?.view(id, now);
            let states = all
                .into_iter()
                .map(|id| (id, link(id).map(|it| (it.state, it.since))));
            Vec::from_iter(states)
        });
        let now = self.egress.started.elapsed();
        let health = links.await.into_iter().flatten();
        let health =
            health.map(|(id, link)| (id, Health::new(link, (self.has_kernel_path)(id), now)));
        state.chooser.observe(health.collect(), now);
        let is_watching = !needed.is_empty();
        if is_watching {
            self.node.probe_as_busy(needed).await;
        }
        is_watching
    }
}

/// The other nodes that could be the gateway of these groups.
fn peers<'a>(groups: impl Iterator<Item = &'a Group>) -> BTreeSet<PeerId> {
    let candidates = groups.flat_map(|group| &group.candidates);
    candidates.filter_map(|one| Some(one.peer?.0)).collect()
}

fn findings(state: &State) -> Vec<Finding> {
    let refused = state.route_error.as_ref();
    let refused = refused.map(|error| format!("{error}. The router tries again"));
    let mut findings = found([(Trouble::EgressRoutes, refused)]);
    findings.extend(state.faults.iter().map(|(namespace, why)| Finding {
        kind: Trouble::EgressStopped,
        subject: namespace.clone(),
        message: format!("Namespace {namespace:?}: {why}"),
    }));
    findings
}
