//! The trial of a router that has replaced another one with `--replace`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::handover::Supervisor;
use crate::reconcile::Ended;
use crate::settings;
use crate::state::{StateDir, StateFile};
use crate::status::Reporter;
use crate::supervisor::Predecessor;
use crate::supervisor::trial::{Loss, Trial};

const INTERVAL: Duration = Duration::from_secs(1);
/// Two intervals of the readiness probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Sets whether the password and the settings stay off the disk. The replaced router would return
/// with them.
pub(super) fn defer_files(state: &StateDir, is_deferred: bool) {
    for file in [StateFile::Keys, StateFile::Secret, StateFile::Settings] {
        state.defer(file, is_deferred);
    }
}

/// Returns if the replaced router has to go on.
pub(super) async fn watch(
    predecessor: Predecessor,
    supervisor: Supervisor,
    reporter: Arc<Reporter>,
    state: StateDir,
) -> Ended {
    let mut trial = Trial::default();
    let needs_probe = settings::has_moved_probes(&reporter.settings);
    while predecessor.is_in_pod || predecessor.is_waiting() {
        supervisor.keep_alive();
        let mut losses = match reporter.status().await {
            Ok(status) => predecessor.baseline.losses(&status),
            Err(error) => vec![Loss::new("it has no status", &error.message)],
        };
        // The rollout has gone on to other nodes, which explains lost links.
        if !predecessor.is_waiting() {
            losses.retain(|loss| !loss.is_of_peer);
        }
        let slowdown = reporter.loops.slowdown();
        match trial.judge(&losses, slowdown, predecessor.replaced.elapsed()) {
            None => tokio::time::sleep(INTERVAL.max(reporter.node.pace().await * 2)).await,
            Some(Ok(())) => break,
            Some(Err(Loss {
                summary, detail, ..
            })) => {
                return Ended::Trial(format!("trial failed: {summary}\n{detail}"));
            }
        }
    }
    // Kubelet begins the other probes after that of the start.
    reporter.is_on_trial.store(false, Relaxed);
    let end = Instant::now() + PROBE_TIMEOUT;
    // Without answers, it would end both routers.
    while needs_probe && !reporter.was_probed.load(Relaxed) {
        if Instant::now() >= end {
            let remedy = "give the pod's probes the port of WEFT_HEALTH_ADDRESS";
            return Ended::Trial(format!(
                "trial failed: it gets no readiness probe\n{remedy}"
            ));
        }
        supervisor.keep_alive();
        tokio::time::sleep(INTERVAL).await;
    }
    tracing::info!("trial over");
    defer_files(&state, false);
    supervisor.pass();
    drop(predecessor);
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use wire::Trouble;

    use crate::supervisor::trial::Baseline;

    #[test]
    fn only_new_conditions_that_a_router_can_cause_are_losses() {
        let mut status = crate::status::sample::status();
        status.conditions.clear();
        let baseline = Baseline::of(&status);
        let before = baseline.losses(&status).len();
        for (kind, is_loss) in [(Trouble::BridgeLost, true), (Trouble::PodsStranded, false)] {
            status.conditions = vec![control::Condition {
                name: kind.name().to_owned(),
                subject: String::new(),
                message: String::new(),
                reason: String::new(),
                since: 0,
            }];
            let losses = baseline.losses(&status).len() - before;
            assert_eq!(losses, usize::from(is_loss), "{kind:?}");
        }
    }
}
