//! Brings a node to the stage of the migration that its label asks for.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::bail;
use control::{MigrationStage, MigrationStatus};
use hostnet::Netlink;
use hostnet::route::Route;
use kube::ResourceExt as _;
use policy::Pod;
use tokio::sync::watch;
use wire::Trouble;

use super::reverse_path::{loosen_filter, restore_filters};
use super::{FINISHED, LABEL, SWITCHED, cleanup, conflist};
use crate::install::{CONFLIST, CniDirs, SELECTED_CONFLIST, rival};
use crate::inventory::Snapshot;
use crate::kube::Cluster;
use crate::old_networks::{OldNetwork, k3s_runs_flannel};
use crate::policies::enforcement::Progress;
use crate::reconcile::{Findings, RARELY, Reconciler, changed, found};
use crate::shared::Shared;
use crate::status::Reporter;

/// Follows the label, and publishes the node's stage.
#[derive(Debug)]
pub(crate) struct Migration {
    reporter: Arc<Reporter>,
    cluster: Cluster,
    changes: watch::Receiver<u64>,
    node: Shared<NodeState>,
    /// Whether the rules for the old ranges, with which the router starts, are gone.
    has_dropped_rules: bool,
    /// The last result of [`Self::k3s_objection`], and its time.
    k3s: Option<(Option<String>, Instant)>,
}

#[derive(Debug)]
struct NodeState {
    dirs: CniDirs,
    status: MigrationStatus,
}

impl Migration {
    pub(crate) fn new(dirs: CniDirs, reporter: Arc<Reporter>, cluster: Cluster) -> Self {
        let status = MigrationStatus::default();
        Self {
            changes: reporter.inventory.changes(),
            node: Shared::new(NodeState { dirs, status }),
            reporter,
            cluster,
            has_dropped_rules: false,
            k3s: None,
        }
    }

    /// Why this node cannot remove the old network yet.
    async fn objection(&mut self, inventory: &Snapshot) -> Option<String> {
        let mut status = MigrationStatus::default();
        count_pods(&mut status, inventory);
        if status.remaining > 0 {
            return Some(format!(
                "only {status}. Run kubectl weft migrate node --all"
            ));
        }
        let daemon = inventory.host_pods().find_map(OldNetwork::of_daemon);
        match daemon {
            Some(network) => Some(format!("{network} still runs here. Delete its DaemonSet")),
            None => self.k3s_objection().await,
        }
    }

    /// flannel in k3s has no pod. Only the servers' Nodes tell whether it is on.
    async fn k3s_objection(&mut self) -> Option<String> {
        if let Some((objection, at)) = &self.k3s
            && at.elapsed() < self.interval()
        {
            return objection.clone();
        }
        let objection = match self.cluster.control_plane().await {
            Ok(nodes) => nodes
                .iter()
                .find(|node| k3s_runs_flannel(node.annotations()))
                .map(|node| {
                    let name = node.name_any();
                    format!("k3s on {name} runs flannel. Restart it with flannel-backend: none")
                }),
            Err(error) => Some(error.to_string()),
        };
        self.k3s = Some((objection.clone(), Instant::now()));
        objection
    }
}

impl Reconciler for Migration {
    const NAME: &str = "the migration";
    /// Any pod's change wakes it, and a run counts all pods. Half the interval at which `weft migrate`
    /// polls gathers those changes without delaying the command.
    const PAUSE: Duration = Duration::from_millis(500);
    const ON_HANG: Option<Trouble> = Some(Trouble::Migration);

    async fn woken(&mut self) {
        changed(&mut self.changes).await;
    }

    async fn run(&mut self) -> Findings {
        // Read first: an earlier snapshot could lack the pods of peers.
        let is_enforcing = self.reporter.enforcement.progress() == Progress::Current;
        let inventory = self.reporter.inventory.snapshot();
        let knows_pods = is_enforcing && inventory.is_listed();
        let label = inventory.own_node().and_then(|node| node.labels.get(LABEL));
        let is_finishing = label.is_some_and(|label| label == FINISHED)
            && self.reporter.migration_stage() != Some(MigrationStage::Finished);
        let objection = match is_finishing && knows_pods {
            true => self.objection(&inventory).await,
            false => None,
        };
        let Reporter {
            settings,
            rules,
            migration,
            ..
        } = &*self.reporter;
        let update = move |node: &mut NodeState| {
            (
                node.update(&inventory, knows_pods, objection),
                node.status.clone(),
            )
        };
        let (result, status) = self.node.blocking(update).await?;
        let is_alone = |stage| matches!(stage, MigrationStage::Alone | MigrationStage::Finished);
        if is_alone(status.stage) != self.has_dropped_rules {
            let old_ranges = if self.has_dropped_rules {
                settings.migrate_from.clone()
            } else {
                Vec::new()
            };
            if rules.set_old_ranges(old_ranges).await {
                self.has_dropped_rules = is_alone(status.stage);
            }
        }
        if status.stage == MigrationStage::Finished
            && self.reporter.migration_stage() != Some(status.stage)
        {
            // The reason of this condition tells which network a Node has.
            self.cluster
                .set_network_available(settings.name.as_str())
                .await?;
        }
        *migration.lock() = Some(status);
        Ok(found([(
            Trouble::Migration,
            result.err().map(|error| format!("{error:#}")),
        )]))
    }
}

/// Undoes weft's own changes if the operator has removed the old network without `finish`.
#[derive(Debug)]
pub(super) struct Abandoned(pub(super) CniDirs);

impl Reconciler for Abandoned {
    const NAME: &str = "the end of a migration";
    const ON_HANG: Option<Trouble> = Some(Trouble::CniInstall);

    fn interval(&self) -> Duration {
        RARELY
    }

    async fn run(&mut self) -> Findings {
        let dir = self.0.conf.clone();
        let undo = move || {
            if conflist::old_file(&dir)?.is_none() {
                conflist::end_selection(&dir)?;
                restore_filters()?;
            }
            let message =
                "WEFT_MIGRATE_FROM was removed during a migration: set it again, and finish";
            Ok(found([(
                Trouble::Migration,
                dir.join(SELECTED_CONFLIST)
                    .exists()
                    .then(|| message.to_owned()),
            )]))
        };
        tokio::task::spawn_blocking(undo).await?
    }
}

impl NodeState {
    /// `knows_pods`: the inventory has those of the whole cluster. `objection`: why the old network
    /// has to stay.
    fn update(
        &mut self,
        inventory: &Snapshot,
        knows_pods: bool,
        objection: Option<String>,
    ) -> anyhow::Result<()> {
        count_pods(&mut self.status, inventory);
        let Some(node) = inventory.own_node() else {
            return Ok(());
        };
        match node.labels.get(LABEL).map(String::as_str) {
            None => self.select(inventory, false, knows_pods),
            Some(SWITCHED) => self.select(inventory, true, knows_pods),
            Some(FINISHED) if self.status.stage == MigrationStage::Finished => Ok(()),
            Some(FINISHED) => {
                self.select(inventory, true, knows_pods)?;
                if knows_pods {
                    self.finish(inventory, objection)
                } else {
                    Ok(())
                }
            }
            Some(other) => bail!(
                "invalid label {LABEL}={other} of this Node: use {SWITCHED} or {FINISHED}, or \
                 remove it"
            ),
        }
    }

    fn select(
        &mut self,
        inventory: &Snapshot,
        wants_weft: bool,
        knows_pods: bool,
    ) -> anyhow::Result<()> {
        let dir = &self.dirs.conf;
        let old_file = conflist::old_file(dir)?;
        let is_over = old_file.is_none() && !wants_weft && knows_pods && self.status.remaining == 0;
        let is_routed = !is_over && loosen_filters(inventory)?;
        let is_switched = wants_weft && dir.join(CONFLIST).exists();
        match &old_file {
            Some(file) => {
                conflist::select(dir, file, is_switched, inventory.interfaces().len() > 0)?
            }
            None if !wants_weft && inventory.old_pods().next().is_some() => {
                self.status.stage = MigrationStage::Beside;
                bail!(
                    "cannot find the old network's CNI file: set the chart's cni.confDir to its \
                     directory"
                );
            }
            None => conflist::end_selection(dir)?,
        }
        if let Some(other) =
            rival(dir).filter(|first| Some(first) != old_file.as_ref() && first.as_str() < CONFLIST)
        {
            self.status.stage = MigrationStage::Beside;
            bail!(
                "the runtime gives new pods to {other:?}, which weft cannot switch: see \
                 docs/migrate.md"
            );
        }
        self.status.stage = match old_file {
            Some(_) if !is_switched => MigrationStage::Beside,
            None if !is_routed => MigrationStage::Alone,
            _ => MigrationStage::Switched,
        };
        Ok(())
    }

    fn finish(&mut self, inventory: &Snapshot, objection: Option<String>) -> anyhow::Result<()> {
        let status = &mut self.status;
        if let Some(objection) = objection {
            bail!("cannot remove the old network: {objection}");
        }
        status.leftovers = cleanup::remove(&self.dirs, inventory)?;
        restore_filters()?;
        status.stage = MigrationStage::Finished;
        tracing::info!(leftovers = ?status.leftovers, "old network removed");
        Ok(())
    }
}

fn count_pods(status: &mut MigrationStatus, inventory: &Snapshot) {
    let is_old = |pod: &&Arc<Pod>| pod.addresses.iter().any(|has| inventory.is_old(has));
    let remote = inventory
        .peers()
        .flat_map(|(_, peer)| &peer.pods)
        .filter(is_old)
        .count();
    let counts = inventory.pod_counts();
    status.moved = (counts.local + counts.remote - remote) as u64;
    status.remaining = (remote + inventory.old_pods().count()) as u64;
}

/// Loosens the filters of the interfaces that lead to other nodes' pods. Returns whether this node
/// has routes of the old network.
fn loosen_filters(inventory: &Snapshot) -> anyhow::Result<bool> {
    let mut netlink = Netlink::open()?;
    let routes = netlink.routes(None)?;
    let is_old = |route: &Route| cleanup::is_old_route(route, inventory);
    if !routes.iter().any(is_old) {
        return Ok(false);
    }
    let to_nodes = routes.iter().filter(|route| {
        route.gateway.is_some() && (is_old(route) || inventory.ranges().ring().contains(&route.dst))
    });
    for index in BTreeSet::from_iter(to_nodes.filter_map(|route| route.oif)) {
        if let Some(link) = netlink.link_by_index(index)? {
            loosen_filter(&link.name)?;
        }
    }
    Ok(true)
}
