//! Runs a scenario for many seeds and reports the first failure.

use std::any::Any;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::Cluster;

/// Distance between the seeds of two rounds. No test has more seeds.
const ROUND: u64 = 1_000_000;
/// Environment variable: number of rounds, each with other seeds.
const ROUNDS: &str = "WEFT_SIM_ROUNDS";
/// Environment variable: the only seed to run.
const SEED: &str = "WEFT_SIM_SEED";

/// Runs a scenario for the first tenth of the seeds, on all processors.
///
/// `WEFT_SIM_ROUNDS=1` in the environment runs all seeds, and `n` runs n times as many.
/// `WEFT_SIM_SEED=n` runs a single one.
///
/// # Panics
/// If the scenario fails, panics or exceeds the cluster's budget. The message has the seed, the
/// error, the last events, and the command that repeats the run.
#[track_caller]
pub fn run(seeds: Range<u64>, scenario: impl Fn(&mut Cluster) -> Result<(), String> + Sync) {
    let number = |name| {
        let text = std::env::var(name).ok()?;
        let invalid = |_| panic!("invalid {name} {text:?}: must be a number");
        Some(text.parse::<u64>().unwrap_or_else(invalid))
    };
    let all = number(SEED).map_or_else(|| sample(seeds, number(ROUNDS)), |seed| vec![seed]);
    assert!(!all.is_empty(), "invalid {ROUNDS} 0: must be at least 1");
    let repeat = repeat_command();
    let next = Mutex::new(all.into_iter());
    let failed = AtomicBool::new(false);
    let failures = Mutex::new(Vec::new());
    let work = || {
        while !failed.load(Ordering::Relaxed) {
            let Some(seed) = next.lock().ok().and_then(|mut seeds| seeds.next()) else {
                return;
            };
            let error = play(&mut Cluster::new(seed), &scenario).err();
            if let Some(error) = error {
                failed.store(true, Ordering::Relaxed);
                if let Ok(mut failures) = failures.lock() {
                    failures.push((seed, error));
                }
            }
        }
    };
    thread::scope(|scope| {
        for _ in 1..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
        work();
    });
    let mut failures = failures.into_inner().unwrap_or_default();
    failures.sort();
    let Some((seed, error)) = failures.into_iter().next() else {
        return;
    };
    let mut cluster = Cluster::new(seed);
    cluster.write_trace();
    let again = play(&mut cluster, &scenario).err();
    assert_eq!(
        again.as_ref(),
        Some(&error),
        "seed {seed} is not reproducible"
    );
    panic!(
        "seed {seed}: {error}\n{}again: {SEED}={seed} {repeat}",
        cluster.trace_end()
    );
}

fn sample(Range { start, end }: Range<u64>, rounds: Option<u64>) -> Vec<u64> {
    match rounds {
        None => (start..start + (end - start).div_ceil(10)).collect(),
        Some(rounds) => (0..rounds)
            .flat_map(|round| start + round * ROUND..end + round * ROUND)
            .collect(),
    }
}

/// Runs one seed. A panic counts as a failure.
fn play(
    cluster: &mut Cluster,
    scenario: &impl Fn(&mut Cluster) -> Result<(), String>,
) -> Result<(), String> {
    // After a panic, only the cluster's trace is read.
    catch_unwind(AssertUnwindSafe(|| scenario(cluster)))
        .unwrap_or_else(|panic| Err(text(panic.as_ref())))
}

fn text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("panic without a text").to_owned()
}

/// The command that runs the calling test.
fn repeat_command() -> String {
    let current = thread::current();
    let test = current.name().filter(|name| *name != "main");
    format!(
        "cargo test --test scenarios -- --include-ignored {}",
        test.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn complaint(scenario: impl Fn(&mut Cluster) -> Result<(), String> + Sync) -> String {
        let failed = catch_unwind(AssertUnwindSafe(|| run(7..8, scenario)));
        text(failed.expect_err("it fails").as_ref())
    }

    #[test]
    fn a_failure_reports_its_seed_and_the_command_to_repeat_it() {
        let said = complaint(|_| Err("so".to_owned()));
        assert!(said.starts_with("seed 7: so\n"), "{said}");
        assert!(said.contains("again: WEFT_SIM_SEED=7 cargo test"), "{said}");
        assert!(complaint(|_| panic!("no")).starts_with("seed 7: no\n"));
    }

    #[test]
    fn the_sample_is_a_tenth_or_whole_rounds() {
        assert_eq!(sample(100..130, None), [100, 101, 102]);
        assert_eq!(sample(7..8, None), [7]);
        assert_eq!(sample(7..9, Some(2)), [7, 8, ROUND + 7, ROUND + 8]);
    }

    #[test]
    fn an_endless_scenario_fails() {
        let said = complaint(|cluster| {
            loop {
                cluster.run_for(Duration::from_secs(3600));
            }
        });
        assert!(said.contains("does not end"), "{said}");
        let said = complaint(|cluster| {
            cluster.budget.steps = 100;
            for number in cluster.add(5) {
                cluster.target(number, 0);
                cluster.start(number);
            }
            cluster.run_for(Duration::from_secs(60));
            Ok(())
        });
        assert!(said.contains("does not end: 101 steps"), "{said}");
        assert!(said.contains("starts, run"), "the trace is missing: {said}");
    }
}
