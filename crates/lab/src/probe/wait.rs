//! Waits for a state in a test.

use std::thread;
use std::time::{Duration, Instant};

/// Time limit for things that take milliseconds on an idle machine.
pub const PATIENCE: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_millis(20);

/// Repeats a check until it succeeds.
///
/// # Panics
/// It still fails after [`PATIENCE`].
#[track_caller]
pub fn eventually(what: &str, mut answer: impl FnMut() -> bool) {
    let end = Instant::now() + PATIENCE;
    while !answer() {
        assert!(Instant::now() < end, "not within {PATIENCE:?}: {what}");
        thread::sleep(INTERVAL);
    }
}
