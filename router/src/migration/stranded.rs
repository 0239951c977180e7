//! Reports running pods that are not on weft, unless a migration keeps their network working.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::first_few;
use hostnet::Netlink;
use policy::Pod;
use wire::Trouble;

use super::MAX_NAMED;
use crate::driver::reports;
use crate::inventory::Snapshot;
use crate::old_networks::OldNetwork;
use crate::reconcile::{Finding, Findings, Reconciler, Source};
use crate::state::{StateDir, StateFile};
use crate::status::Reporter;

/// A pod's status lags behind its sandbox, and a daemon may be restarting.
const REPORT_GRACE_PERIOD: Duration = Duration::from_secs(14);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// No interface of this node leads to its own pod.
    Detached,
    /// No route leads to an old pod of another node.
    Unrouted,
    /// The old network's pod on this node has ended.
    DaemonStopped,
    /// The pod has another network, which `--migrate-from` does not name.
    OtherNetwork,
}

/// Compares the pods' addresses with this node's routes.
#[derive(Debug)]
pub(crate) struct StrandedPods {
    reporter: Arc<Reporter>,
    state: StateDir,
    had_daemon: bool,
    /// The affected pods, and since when.
    suspects: BTreeMap<(Cause, String), Instant>,
}

impl Cause {
    fn finding(self, pods: &[&str]) -> Finding {
        let pods = first_few(pods, MAX_NAMED);
        let moving = "Restore that network, or run kubectl weft migrate node --all --force";
        let (kind, message) = match self {
            Self::Detached => (
                Trouble::PodsStranded,
                format!(
                    "no interface of this node leads to {pods}: their network is gone. Recreate them with \
                     kubectl delete pod"
                ),
            ),
            Self::Unrouted => (
                Trouble::PodsStranded,
                format!(
                    "this node has no route to pods on the old network, such as {pods}. {moving}"
                ),
            ),
            Self::DaemonStopped => (
                Trouble::Migration,
                format!(
                    "the old network's daemon has stopped, but pods still use it: {pods}. {moving}"
                ),
            ),
            Self::OtherNetwork => (
                Trouble::Migration,
                format!(
                    "another network has attached {pods}, so weft's policies do not cover them. To move \
                     them: kubectl weft migrate plan"
                ),
            ),
        };
        Finding {
            kind,
            subject: format!("{self:?}"),
            message,
        }
    }
}

impl StrandedPods {
    pub(crate) const fn new(reporter: Arc<Reporter>, state: StateDir) -> Self {
        Self {
            reporter,
            state,
            had_daemon: false,
            suspects: BTreeMap::new(),
        }
    }

    /// The foreign pods of this node that are not being deleted.
    async fn local_pods(&self, inventory: &Snapshot) -> anyhow::Result<Vec<Pod>> {
        let running = inventory
            .foreign_pods()
            .filter(|(_, description)| !description.is_terminating);
        let mut pods: Vec<_> = running.map(|(pod, _)| pod).collect();
        if pods.iter().any(|pod| !inventory.is_old(&pod.addresses[0])) {
            // Another plugin may get its addresses from weft, and a pod's record may be lost.
            let allocations = reports::allocations(&self.reporter.node).await?.allocations;
            let mut own: BTreeSet<_> = allocations.iter().map(|held| held.address.addr()).collect();
            own.extend(inventory.interfaces().flat_map(|pod| &pod.addresses));
            pods.retain(|pod| !pod.addresses.iter().any(|address| own.contains(address)));
        }
        Ok(pods)
    }

    fn examine(
        &mut self,
        inventory: &Snapshot,
        local: &[Pod],
    ) -> anyhow::Result<Vec<(Cause, String)>> {
        if local.is_empty() && inventory.old_ranges().is_empty() {
            return Ok(Vec::new());
        }
        let has_daemon = inventory
            .host_pods()
            .any(|name| OldNetwork::of_daemon(name).is_some());
        self.had_daemon |= has_daemon;
        let (mut netlink, mut found) = (Netlink::open()?, Vec::new());
        let bridge = netlink
            .link(&self.reporter.settings.bridge)?
            .map(|link| link.index);
        for pod in local {
            let address = pod.addresses[0];
            // Cilium's next hop is an address of the node itself.
            let route = netlink.route_to(address)?.filter(|route| {
                Some(route.oif) != bridge && (route.gateway.is_none() || route.gateway == route.src)
            });
            let cause = match route {
                None => Cause::Detached,
                Some(_) if !inventory.is_old(&address) => Cause::OtherNetwork,
                Some(_) if self.had_daemon && !has_daemon => Cause::DaemonStopped,
                Some(_) => continue,
            };
            found.push((cause, format!("{pod} ({address})")));
        }
        let old_address = |pod: &Pod| {
            pod.addresses
                .iter()
                .copied()
                .find(|has| inventory.is_old(has))
        };
        for (_, peer) in inventory.peers().filter(|(_, peer)| !peer.is_away) {
            if let Some((pod, address)) = peer
                .pods
                .iter()
                .find_map(|pod| Some((pod, old_address(pod)?)))
                && !has_old_route(&mut netlink, inventory, address)?
            {
                found.push((Cause::Unrouted, format!("{pod} ({address})")));
            }
        }
        Ok(found)
    }
}

fn has_old_route(
    netlink: &mut Netlink,
    inventory: &Snapshot,
    address: IpAddr,
) -> anyhow::Result<bool> {
    let route = netlink.selected(address)?;
    Ok(route.is_some_and(|(route, _)| {
        inventory
            .old_ranges()
            .iter()
            .any(|old| old.contains(&route.dst))
    }))
}

impl Reconciler for StrandedPods {
    const NAME: &str = "the check of other networks' pods";
    const SOURCE: Source = Source::Network;

    fn may_rest(&self) -> bool {
        self.suspects.is_empty() && !self.state.is_deferred(StateFile::Settings)
    }

    async fn run(&mut self) -> Findings {
        let inventory = self.reporter.inventory.snapshot();
        // An update must not fail its trial because of pods that the last release has overlooked.
        if !inventory.is_listed() || self.state.is_deferred(StateFile::Settings) {
            return Ok(Vec::new());
        }
        let local = self.local_pods(&inventory).await?;
        let found = self
            .examine(&inventory, &local)?
            .into_iter()
            .map(|suspect| {
                let since = self.suspects.get(&suspect).copied();
                (suspect, since.unwrap_or_else(Instant::now))
            });
        self.suspects = found.collect();
        let mut by_cause = BTreeMap::<_, Vec<_>>::new();
        for ((cause, pod), since) in &self.suspects {
            if since.elapsed() >= REPORT_GRACE_PERIOD {
                by_cause.entry(*cause).or_default().push(pod.as_str());
            }
        }
        Ok(by_cause
            .iter()
            .map(|(cause, pods)| cause.finding(pods))
            .collect())
    }
}
