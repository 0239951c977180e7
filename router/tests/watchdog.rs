//! The scripts in `.ci` fail a hanging test by name.
//!
//! With `HANGING` set, this executable is also the suite that hangs.
#![expect(clippy::unwrap_used, reason = "any unexpected result fails the test")]

use std::env;
use std::process::Command;

use libtest_mimic::{Arguments, Trial};

const HANGING: &str = "WEFT_TEST_HANGING";
const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Output is no progress. The child holds descriptor 9, so `run` returns only once it is killed.
const HANG: &str = "while sleep 1; do echo waiting; done";

fn hang() {
    Command::new("sh").args(["-c", HANG]).status().unwrap();
}

/// Runs a script, in which `$0` is this executable. Returns its exit code and its output.
fn run(timeout: u32, script: &str) -> (Option<i32>, String) {
    let output = Command::new("bash")
        .args(["-euc", &format!("exec 2>&1 9>&1; {script}")])
        .arg(env::current_exe().unwrap())
        .current_dir(REPOSITORY)
        .env("WEFT_TEST_TIMEOUT", timeout.to_string())
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    (output.status.code(), text)
}

#[track_caller]
fn assert_only_failure((code, text): (Option<i32>, String), name: &str) {
    let failed = text.lines().filter(|line| line.ends_with("... FAILED"));
    let expected = format!("test {name} ... FAILED");
    assert_eq!(Vec::from_iter(failed), [expected], "{text}");
    let closing = "test result: FAILED. 1 passed; 1 failed; 0 ignored;\n";
    assert!(code != Some(0) && text.ends_with(closing), "{text}");
}

fn suite(threads: u8, name: &str, others: &str) -> (Option<i32>, String) {
    let variables = format!("{HANGING}=1 RUST_TEST_THREADS={threads}");
    let script = format!("{variables} .ci/watchdog \"$0\" --exact {name} {others}");
    run(5, &script)
}

#[test]
fn any_ending_is_passed_on() {
    for (script, code) in [("exit 0", 0), ("exit 7", 7), ("kill -PIPE $$", 141)] {
        let script = format!(".ci/watchdog sh -c 'echo \" one\"; printf two; {script}'");
        assert_eq!(run(600, &script), (Some(code), " one\ntwo".to_owned()));
    }
}

/// A shell's background jobs ignore SIGINT, which tests send to their programs.
#[test]
fn no_further_signal_is_ignored() {
    let ignored = |runner| run(600, &format!("{runner} grep SigIgn /proc/self/status; :"));
    assert_eq!(ignored(".ci/watchdog"), ignored(""));
}

#[test]
fn hanging_test_is_named_among_parallel_ones() {
    if env::var_os(HANGING).is_some() {
        hang();
    }
    let name = "hanging_test_is_named_among_parallel_ones";
    assert_only_failure(suite(2, name, "bad_timeout_is_refused"), name);
}

#[test]
fn hanging_test_is_named_with_one_thread() {
    if env::var_os(HANGING).is_some() {
        hang();
    }
    let name = "hanging_test_is_named_with_one_thread";
    let others = "bad_timeout_is_refused shell_test_that_hangs_is_named";
    assert_only_failure(suite(1, name, others), name);
}

#[test]
fn hanging_step_of_a_custom_runner_is_named() {
    if env::var_os(HANGING).is_some() {
        let hangs = Trial::test("second", || {
            hang();
            Ok(())
        });
        let steps = [Trial::test("the::first", || Ok(())), hangs];
        let steps = steps.map(|step| step.with_kind("variant"));
        let arguments = Arguments::from_iter(["steps", "--test-threads=1"]);
        libtest_mimic::run(&arguments, steps.into()).exit();
    }
    let name = "hanging_step_of_a_custom_runner_is_named";
    assert_only_failure(suite(2, name, ""), "second");
}

#[test]
fn shell_test_that_hangs_is_named() {
    let script = format!(". .ci/common; check first sh -c '{HANG}'; check second true; finish");
    assert_only_failure(run(5, &script), "first");
}

#[test]
fn shell_test_ends_at_its_first_failure() {
    let script = ". .ci/common; two() { false; true; }; check first two; check second true; finish";
    assert_only_failure(run(600, script), "first");
}

#[test]
fn bad_timeout_is_refused() {
    let (code, text) = run(0, ".ci/watchdog true");
    assert!(code == Some(1) && text.contains("invalid WEFT_TEST_TIMEOUT '0'"));
}
