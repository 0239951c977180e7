//! Raises a condition while the task that follows Docker hangs. The liveness probe passes then,
//! because a restart of the router does not repair Docker.

use wire::Trouble;

use crate::reconcile::liveness::{Loops, STALL_TIMEOUT, Ticker};
use crate::reconcile::{Finding, Findings, Reconciler, Tasks};
use crate::rules::packet_rules::SLOW_COMMIT;

/// Starts the watchdog. The task reports its turns to the result.
pub(super) fn start(tasks: &mut Tasks) -> Ticker {
    let loops = Loops::default();
    let ticker = loops.register_slow("the Docker watcher", SLOW_COMMIT);
    tasks.keep(Watchdog(loops));
    ticker
}

struct Watchdog(Loops);

impl Reconciler for Watchdog {
    const NAME: &str = "the check of the Docker watcher";

    async fn run(&mut self) -> Findings {
        let stalled = self.0.stalled(STALL_TIMEOUT).into_iter();
        let findings = stalled.map(|(name, _)| Finding {
            kind: Trouble::DockerApi,
            subject: name.to_owned(),
            message: format!(
                "{name} has been stuck for more than {SLOW_COMMIT:?}, so new containers are \
                 unknown. If `docker ps` hangs too, see Docker's log. Otherwise restart the router"
            ),
        });
        Ok(findings.collect())
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::reconcile::tests::Bench;

    #[tokio::test(start_paused = true)]
    async fn hang_is_a_condition_and_passes_the_liveness_probe() {
        let mut bench = Bench::new();
        let ticker = start(&mut bench.tasks);
        for _ in 0..2 {
            sleep(SLOW_COMMIT).await;
            assert_eq!(bench.kinds(), []);
            sleep(2 * STALL_TIMEOUT).await;
            assert_eq!(bench.kinds(), [Trouble::DockerApi]);
            assert_eq!(bench.loops.stalled(STALL_TIMEOUT), []);
            ticker.tick();
        }
    }
}
