//! The runner on tokio's paused clock, and what the tests of reconcilers share.

use std::sync::Arc;

use proptest::prelude::*;
use tokio::time::sleep;

use super::*;
use crate::shared::Shared;

const S: fn(u64) -> Duration = Duration::from_secs;
const MS: fn(u64) -> Duration = Duration::from_millis;

/// A runner with its conditions and its liveness probe.
pub(crate) struct Bench {
    pub(crate) tasks: Tasks,
    pub(crate) conditions: Conditions,
    pub(crate) loops: Loops,
}

impl Bench {
    pub(crate) fn new() -> Self {
        let (conditions, loops) = (Conditions::default(), Loops::default());
        Self {
            tasks: Tasks::new(conditions.clone(), loops.clone()),
            conditions,
            loops,
        }
    }

    /// The loops that fail the liveness probe.
    pub(crate) fn stuck(&self) -> Vec<&'static str> {
        let stalled = self.loops.stalled(STALL_TIMEOUT).into_iter();
        stalled.map(|(name, _)| name).collect()
    }

    pub(crate) fn kinds(&self) -> Vec<Trouble> {
        self.conditions.kinds().into_iter().collect()
    }
}

/// Runs a test on the paused clock, in the calling thread's network namespace.
pub(crate) fn paused<T>(test: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build().unwrap();
    runtime.block_on(test)
}

/// Holds the paused clock while a future waits for a thread, such as that of a disk.
pub(crate) async fn held<T>(future: impl Future<Output = T>) -> T {
    let (_hold, released) = std::sync::mpsc::channel::<()>();
    drop(tokio::task::spawn_blocking(move || released.recv()));
    future.await
}

/// Lets the paused clock advance by a millisecond at a time, and only while all tasks wait. Tasks
/// that talk over sockets then answer each other before their timers end, even on a slow machine.
pub(crate) fn step_clock() {
    tokio::spawn(async {
        loop {
            // Time for the kernel to deliver what was sent.
            std::thread::sleep(MS(1));
            sleep(MS(1)).await;
        }
    });
}

/// What the next run does.
#[derive(Debug, Clone, Default)]
struct Script {
    takes: Duration,
    subjects: Vec<&'static str>,
    error: Option<Option<Ended>>,
    runs: Vec<Instant>,
}

struct Scripted<const ON_DISK: bool>(Shared<Script>, watch::Receiver<()>);

impl<const ON_DISK: bool> Reconciler for Scripted<ON_DISK> {
    const NAME: &str = "the script";
    const PAUSE: Duration = Duration::from_millis(100);
    const ON_HANG: Option<Trouble> = if ON_DISK {
        Some(Trouble::PolicyFiles)
    } else {
        None
    };

    async fn woken(&mut self) {
        changed(&mut self.1).await;
    }

    async fn run(&mut self) -> Findings {
        self.0.lock().runs.push(Instant::now());
        let script = self.0.lock().clone();
        sleep(script.takes).await;
        let finding = |subject: &str| Finding {
            kind: Trouble::PolicyProblem,
            subject: subject.to_owned(),
            message: "wrong".to_owned(),
        };
        match script.error {
            Some(Some(ended)) => Err(ended.into()),
            Some(None) => anyhow::bail!("no answer"),
            None => Ok(script.subjects.into_iter().map(finding).collect()),
        }
    }
}

async fn start<const ON_DISK: bool>() -> (Bench, Shared<Script>, Arc<watch::Sender<()>>) {
    let (mut bench, script) = (Bench::new(), Shared::<Script>::default());
    let (wake, woken) = watch::channel(());
    let scripted = Scripted::<ON_DISK>(script.clone(), woken);
    bench.tasks.keep_now(scripted).await;
    (bench, script, Arc::new(wake))
}

#[tokio::test(start_paused = true)]
async fn conditions_follow_the_findings_and_outlast_errors() {
    let (bench, script, _wake) = start::<false>().await;
    let of_others = "of another task".to_owned();
    (bench.conditions).raise_for(Trouble::PolicyProblem, "z", of_others);
    sleep(S(1)).await;
    for (subjects, error, expected) in [
        (vec!["a", "b"], None, "abz"),
        (vec!["b", "c"], None, "bcz"),
        (vec![], Some(None), "bcz"),
        (vec![], None, "z"),
    ] {
        *script.lock() = Script {
            subjects,
            error,
            ..Script::default()
        };
        sleep(S(5)).await;
        let raised = bench.conditions.all().into_iter();
        assert_eq!(raised.map(|one| one.subject).collect::<String>(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_run_that_hangs_fails_the_liveness_probe() {
    let (bench, script, wake) = start::<false>().await;
    // Also without anybody who could wake it.
    drop(wake);
    sleep(S(61)).await;
    assert_eq!(bench.loops.stalled(MS(1)), []);
    assert_eq!(script.lock().runs.len(), 13);
    script.lock().takes = S(30);
    sleep(S(20)).await;
    assert_eq!(bench.loops.stalled(STALL_TIMEOUT), [("the script", S(16))]);
    script.lock().takes = S(0);
    sleep(S(20)).await;
    assert_eq!(bench.loops.stalled(MS(1)), []);
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_hangs_is_a_condition_and_no_reason_to_restart() {
    let (bench, script, _wake) = start::<true>().await;
    script.lock().takes = S(30);
    sleep(S(14)).await;
    assert_eq!(bench.kinds(), []);
    script.lock().takes = S(0);
    sleep(S(2)).await;
    assert_eq!(bench.kinds(), [Trouble::PolicyFiles]);
    assert_eq!(bench.loops.stalled(MS(1)), []);
    sleep(S(20)).await;
    assert_eq!(bench.kinds(), []);
}

#[tokio::test(start_paused = true)]
async fn a_reconciler_can_end_the_router() {
    let (mut bench, script, _wake) = start::<false>().await;
    script.lock().error = Some(Some(Ended::DataPath));
    assert_eq!(bench.tasks.ended().await, Ended::DataPath);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_wake_up_is_lost_and_runs_keep_their_distance(
        pauses in prop::collection::vec(prop_oneof![0..150_u64, 0..7000_u64], 1..30),
        takes in 0..300_u64,
    ) {
        let (wakes, runs) = paused(async {
            let (_bench, script, wake) = start::<false>().await;
            script.lock().takes = MS(takes);
            let mut wakes = Vec::new();
            for pause in pauses {
                sleep(MS(pause)).await;
                wakes.push(Instant::now());
                wake.send_replace(());
            }
            sleep(S(1)).await;
            let runs = script.lock().runs.clone();
            (wakes, runs)
        });
        for wake in wakes {
            let soon = wake..=wake + MS(takes + 100);
            prop_assert!(runs.iter().any(|run| soon.contains(run)));
        }
        for pair in runs.windows(2) {
            prop_assert!((MS(100)..=MS(takes + 5100)).contains(&(pair[1] - pair[0])));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn stop_waits_for_a_locked_step_unless_it_hangs() {
    for step in [1, 500, 3900, 4100, 60_000].map(Duration::from_millis) {
        let mut tasks = Tasks::new(Conditions::default(), Loops::default());
        let (held, (finish, finished)) =
            (tasks.stop_lock().lock_owned().await, watch::channel(false));
        tasks.spawn(async move {
            sleep(step).await;
            finish.send_replace(true);
            drop(held);
            pending::<Ended>().await
        });
        let began = Instant::now();
        tasks.stop().await;
        assert_eq!(*finished.borrow(), step < STOP_TIMEOUT);
        assert_eq!(began.elapsed(), step.min(STOP_TIMEOUT));
    }
}
