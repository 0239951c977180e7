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
    drop(spawn_blocking(move || released.recv()));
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

/// Notes its runs, and has a finding while the script has a subject.
struct Resting<const FILES: bool>(Shared<Script>, Vec<PathBuf>);

impl<const FILES: bool> Reconciler for Resting<FILES> {
    const NAME: &str = "the resting task";
    const SOURCE: Source = if FILES {
        Source::Files
    } else {
        Source::Network
    };

    fn files(&self) -> Vec<PathBuf> {
        self.1.clone()
    }

    async fn run(&mut self) -> Findings {
        let mut script = self.0.lock();
        script.runs.push(Instant::now());
        let message = script.subjects.first().map(ToString::to_string);
        Ok(found([(Trouble::PolicyProblem, message)]))
    }
}

/// The number of runs from now on in this many seconds.
async fn runs_within(script: &Shared<Script>, seconds: u64) -> usize {
    script.lock().runs.clear();
    sleep(S(seconds)).await;
    script.lock().runs.len()
}

/// Waits until the tasks rest, and the slow tick has just passed.
pub(crate) async fn come_to_rest(loops: &Loops) {
    sleep(2 * changes::SETTLING_TIME).await;
    sleep_until(loops.next(changes::REST_INTERVAL) + MS(100)).await;
}

#[tokio::test(start_paused = true)]
async fn a_task_rests_only_with_a_source_and_without_findings() {
    let (mut bench, script) = (Bench::new(), Shared::<Script>::default());
    bench
        .tasks
        .keep(Resting::<false>(script.clone(), Vec::new()));
    come_to_rest(&bench.loops).await;
    assert_eq!(runs_within(&script, 120).await, 24);
    bench.tasks.changes.of_network();
    come_to_rest(&bench.loops).await;
    assert_eq!(runs_within(&script, 120).await, 2);
    script.lock().subjects = vec!["wrong"];
    bench.tasks.changes.overdue();
    assert_eq!(runs_within(&script, 1).await, 1);
    come_to_rest(&bench.loops).await;
    assert_eq!(runs_within(&script, 120).await, 24);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn rest_delays_no_repair_and_changes_add_no_runs(
        pauses in prop::collection::vec(prop_oneof![0..150_u64, 0..100_000_u64], 1..30),
    ) {
        let (changes, runs) = paused(async {
            let (mut bench, script) = (Bench::new(), Shared::<Script>::default());
            bench.tasks.keep_now(Resting::<false>(script.clone(), Vec::new())).await;
            let mut changes = Vec::new();
            for pause in pauses {
                sleep(MS(pause)).await;
                changes.push(Instant::now());
                bench.tasks.changes.of_network();
            }
            sleep(S(20)).await;
            let runs = script.lock().runs.clone();
            (changes, runs)
        });
        for change in changes {
            for from in [change, change + changes::SETTLING_TIME] {
                prop_assert!(runs.iter().any(|run| (from..=from + S(5)).contains(run)));
            }
        }
        for pair in runs.windows(2) {
            prop_assert!((S(5)..=changes::REST_INTERVAL).contains(&(pair[1] - pair[0])));
        }
    }
}

/// Each case has the script that prepares a directory, and changes to the path `a/b` in it.
#[test]
fn each_way_to_change_a_file_ends_the_rest() {
    let cases: [(&str, &[&str]); 5] = [
        (
            "mkdir a; touch a/b",
            &[
                "echo 1 >>a/b",
                "touch a/c; mv a/c a/b",
                "chmod 400 a/b",
                "mv a z",
            ],
        ),
        (
            "true",
            &[
                "mkdir a",
                "touch a/b",
                "rm a/b",
                "ln -s ../c a/b",
                "touch c",
            ],
        ),
        (
            "mkdir -p a/..1 a/..2; touch a/..1/b a/..2/b; ln -s ..1 a/..data; ln -s ..data/b a/b",
            &["ln -s ..2 a/new; mv -T a/new a/..data", "echo 1 >a/..2/b"],
        ),
        (
            "mkdir -p a/b",
            &[
                "mkdir a/b/c",
                "touch a/b/c/d",
                "echo 1 >a/b/c/d",
                "rm a/b/c/d",
            ],
        ),
        (
            "mkdir -p a/b x; touch x/c; ln -s ../../x/c a/b/c",
            &["echo 1 >x/c", "mv x y", "mv y x"],
        ),
    ];
    for (start, changes) in cases {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let shell = |script: &str| {
            let mut shell = std::process::Command::new("sh");
            let status = shell.args(["-ec", script]).current_dir(&dir).status();
            assert!(status.unwrap().success(), "{script}");
        };
        shell(start);
        paused(async {
            let (mut bench, script) = (Bench::new(), Shared::<Script>::default());
            bench.tasks.follow_files();
            let paths = vec![dir.path().join("a/b")];
            bench.tasks.keep(Resting::<true>(script.clone(), paths));
            for change in changes {
                come_to_rest(&bench.loops).await;
                assert_eq!(runs_within(&script, 20).await, 0, "before {change}");
                shell(change);
                // The runtime sees the event before the paused clock advances.
                tokio::task::yield_now().await;
                assert_eq!(runs_within(&script, 5).await, 1, "{change}");
            }
        });
    }
}

#[tokio::test(start_paused = true)]
async fn files_that_cannot_be_watched_are_polled() {
    let dir = tempfile::tempdir().unwrap();
    let circle = dir.path().join("circle");
    std::os::unix::fs::symlink(&circle, &circle).unwrap();
    for path in [circle, "/proc/version".into()] {
        let (mut bench, script) = (Bench::new(), Shared::<Script>::default());
        bench.tasks.follow_files();
        bench
            .tasks
            .keep(Resting::<true>(script.clone(), vec![path]));
        come_to_rest(&bench.loops).await;
        assert_eq!(runs_within(&script, 60).await, 12);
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
