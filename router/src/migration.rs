//! Moves a running cluster from another pod network to weft (docs/migrate.md).
//!
//! Both networks run side by side, with separate addresses. A packet crosses in its destination's
//! network. Each router follows its Node's [`LABEL`]. [`plan`] and [`pods`] decide for `weft migrate`.

mod cleanup;
mod conflist;
mod keep;
pub(crate) mod plan;
pub(crate) mod pods;
mod reverse_path;
mod stranded;

use std::sync::Arc;

use crate::kube::Cluster;
use crate::reconcile::Tasks;
use crate::state::StateDir;
use crate::status::Reporter;
use keep::{Abandoned, Migration};
pub(crate) use reverse_path::restore_filters;
use stranded::StrandedPods;

/// The label of Nodes. Without it, new pods get the old network.
pub(crate) const LABEL: &str = "weft/migration";
/// Its value for a node whose new pods get weft.
pub(crate) const SWITCHED: &str = "switched";
/// Its value for a node from which the router also removes the old network.
pub(crate) const FINISHED: &str = "finished";

/// Most pods or nodes that a message names.
pub(crate) const MAX_NAMED: usize = 5;

/// Starts the tasks of a cluster's pod network.
pub(crate) fn follow(
    tasks: &mut Tasks,
    reporter: &Arc<Reporter>,
    state: &StateDir,
    cluster: &Cluster,
) {
    let settings = &reporter.settings;
    if !settings.is_pod_network() {
        return;
    }
    tasks.keep(StrandedPods::new(Arc::clone(reporter), state.clone()));
    match settings.cni_dirs.clone() {
        Some(dirs) if settings.migrate_from.is_empty() => tasks.keep(Abandoned(dirs)),
        Some(dirs) => tasks.keep(Migration::new(dirs, Arc::clone(reporter), cluster.clone())),
        None => {}
    }
}
