//! Decides when a worker busy-polls instead of sleeping.
//!
//! Waking a sleeping worker takes tens of microseconds, which is most of a round trip between
//! nodes. Busy-polling avoids that, but keeps a CPU busy. A worker therefore only spins for a short
//! time after it had work, and only under two conditions:
//!
//! - Recent waits were short, and spinning found some of the work ([`SpinPredictor`]).
//! - The machine has spare CPU time: idle time plus time spent spinning is at least half a CPU ([`FreeCore`]).
//!
//! While spinning, it yields to other threads. A router with a CPU quota does not spin, because
//! that would use up the quota.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError, TryLockError};
use std::time::{Duration, Instant};

/// How long a worker may spin: the configured time, or zero if this process has a CPU quota.
pub(super) fn granted(window: Duration) -> Duration {
    if !window.is_zero() && is_limited() {
        tracing::info!(
            ?window,
            "busy polling disabled: the router's cgroup has a CPU quota (cpu.max). \
             Remove the quota, or set --spin to off"
        );
        return Duration::ZERO;
    }
    window
}

/// Predicts from a worker's recent waits whether spinning will help.
///
/// After a short wait, the next one is probably short too. If spinning has failed several times in
/// a row, the worker skips it for many waits and then tries again. KVM uses a similar method for
/// halt polling (Documentation/virt/kvm/halt-polling.rst).
#[derive(Debug, Default)]
pub(super) struct SpinPredictor {
    /// Whether the last wait was short.
    short: bool,
    /// Number of consecutive spins without success.
    failed: u32,
    /// Number of waits until the next attempt.
    pause: u32,
}

/// How a wait for work ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    /// Spinning found work.
    Spun,
    /// Spinning found nothing, and the worker slept. The duration includes both.
    NotFound(Duration),
    /// The worker slept without spinning.
    Slept(Duration),
}

/// Maximum duration of a short wait: a round trip between two nodes with sleeping workers.
const SHORT: Duration = Duration::from_micros(200);
/// Number of unsuccessful spins before a pause.
const TRIES: u32 = 16;
/// Length of a pause, in waits.
const PAUSE: u32 = 64;

impl SpinPredictor {
    /// Whether to spin before the next sleep.
    pub(super) const fn spins(&self) -> bool {
        self.short && self.pause == 0
    }

    /// Updates the prediction after a wait.
    pub(super) fn waited(&mut self, wait: Wait) {
        match wait {
            Wait::Spun => (self.short, self.failed) = (true, 0),
            Wait::NotFound(time) => (self.short, self.failed) = (time <= SHORT, self.failed + 1),
            Wait::Slept(time) => {
                self.short = time <= SHORT;
                self.pause = self.pause.saturating_sub(1);
            }
        }
        if self.failed >= TRIES {
            (self.failed, self.pause) = (0, PAUSE);
        }
    }
}

/// Measures whether the machine has spare CPU time. Shared by all workers.
#[derive(Debug)]
pub(super) struct FreeCore {
    free: AtomicBool,
    /// Nanoseconds that workers have spent spinning since the last measurement.
    spun: AtomicU64,
    meter: Mutex<Meter>,
}

/// The idle time of all CPUs at the last measurement.
#[derive(Debug, Clone, Copy)]
struct Meter {
    read_at: Instant,
    idle: Duration,
}

/// Time between measurements. Short, so that spinning soon follows the load. The kernel counts in
/// steps of 10 ms, and a measurement takes about 50 us.
const INTERVAL: Duration = Duration::from_millis(50);
/// The required spare time is one CPU divided by this number. Half a CPU is enough: on small
/// machines, wakeups for single packets use the other half, and spinning avoids these.
const SPARE: u32 = 2;
/// `USER_HZ`, the unit of /proc/stat: 100 on every architecture that Rust's standard library
/// supports.
const TICKS_PER_SECOND: u64 = 100;

impl FreeCore {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            free: AtomicBool::new(false),
            spun: AtomicU64::new(0),
            meter: Mutex::new(Meter {
                read_at: now,
                idle: idle_time().unwrap_or_default(),
            }),
        }
    }

    /// Whether a worker may spin now. Takes a measurement if one is due.
    pub(super) fn is_free(&self, now: Instant) -> bool {
        let mut meter = match self.meter.try_lock() {
            Ok(meter) => meter,
            Err(TryLockError::Poisoned(poisoned)) => PoisonError::into_inner(poisoned),
            Err(TryLockError::WouldBlock) => return self.free.load(Relaxed),
        };
        let elapsed = now.saturating_duration_since(meter.read_at);
        if elapsed >= INTERVAL {
            // If /proc/stat is unreadable, the idle time counts as zero.
            let idle = idle_time().unwrap_or_default();
            let spun = Duration::from_nanos(self.spun.swap(0, Relaxed));
            let spare = idle.saturating_sub(meter.idle) + spun;
            self.free.store(spare >= elapsed / SPARE, Relaxed);
            *meter = Meter { read_at: now, idle };
        }
        self.free.load(Relaxed)
    }

    /// Adds time that a worker has spent spinning.
    pub(super) fn add_spun(&self, time: Duration) {
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.spun.fetch_add(nanos, Relaxed);
    }
}

/// Idle time of all CPUs since boot.
fn idle_time() -> Option<Duration> {
    parse(&fs::read_to_string("/proc/stat").ok()?)
}

/// Whether a control group of this process has a CPU quota.
fn is_limited() -> bool {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    limits(&groups).any(|path| fs::read_to_string(path).is_ok_and(|limit| is_limit(&limit)))
}

/// Paths of the quota files for these control groups and all their ancestors (cgroups(7)). In a
/// container, the paths start at its own group.
fn limits(groups: &str) -> impl Iterator<Item = PathBuf> {
    groups.lines().flat_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let controllers = fields.next().unwrap_or_default();
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "cpu.max"),
            _ => ("/sys/fs/cgroup/cpu", "cpu.cfs_quota_us"),
        };
        let has_cpu = controllers.is_empty() || controllers.split(',').any(|c| c == "cpu");
        let group = fields
            .next()
            .filter(|_| has_cpu)
            .map(|group| Path::new(group.trim_start_matches('/')));
        let around = group.into_iter().flat_map(Path::ancestors);
        around.map(move |group| Path::new(root).join(group).join(file))
    })
}

/// `cpu.max` has "max" or a number of microseconds, and a period. `cpu.cfs_quota_us` has -1 or a
/// number of microseconds.
fn is_limit(text: &str) -> bool {
    let quota = text.split_whitespace().next();
    quota.is_some_and(|quota| quota.parse::<u64>().is_ok())
}

/// Adds the fourth and fifth number of the line for all CPUs: idle time and I/O wait (proc(5)).
fn parse(stat: &str) -> Option<Duration> {
    let line = stat.lines().find_map(|line| line.strip_prefix("cpu "))?;
    let mut figures = line.split_whitespace().skip(3);
    let mut next = || figures.next()?.parse::<u64>().ok();
    let ticks = next()?.saturating_add(next()?);
    Some(Duration::from_millis(
        ticks.saturating_mul(1000 / TICKS_PER_SECOND),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_spins_while_waits_are_short_and_spinning_succeeds() {
        let mut predictor = SpinPredictor::default();
        assert!(!predictor.spins());
        predictor.waited(Wait::Slept(SHORT * 2));
        assert!(!predictor.spins());
        // Work arrives soon, although all workers sleep.
        predictor.waited(Wait::Slept(SHORT));
        assert!(predictor.spins());
        for _ in 1..TRIES {
            predictor.waited(Wait::NotFound(SHORT));
            assert!(predictor.spins());
        }
        // A success resets the counter.
        predictor.waited(Wait::Spun);
        for _ in 1..TRIES {
            predictor.waited(Wait::NotFound(SHORT));
            assert!(predictor.spins());
        }
        // Spinning fails too often.
        predictor.waited(Wait::NotFound(SHORT));
        for _ in 0..PAUSE {
            assert!(!predictor.spins());
            predictor.waited(Wait::Slept(SHORT));
        }
        // After the pause it tries again, until waits get long.
        assert!(predictor.spins());
        predictor.waited(Wait::NotFound(SHORT * 2));
        assert!(!predictor.spins());
    }

    #[test]
    fn cpu_quotas_are_found_in_all_parent_groups() {
        let paths = |groups| limits(groups).collect::<Vec<_>>();
        assert_eq!(
            paths("0::/kubepods/weft\n"),
            [
                "/sys/fs/cgroup/kubepods/weft/cpu.max",
                "/sys/fs/cgroup/kubepods/cpu.max",
                "/sys/fs/cgroup/cpu.max",
            ]
            .map(PathBuf::from)
        );
        assert_eq!(
            paths("4:memory:/a\n3:cpu,cpuacct:/\n1:name=systemd:/b\n"),
            ["/sys/fs/cgroup/cpu/cpu.cfs_quota_us"].map(PathBuf::from)
        );
        assert!(paths("").is_empty());
        assert!(is_limit("50000 100000\n") && is_limit("20000\n"));
        assert!(!is_limit("max 100000\n") && !is_limit("-1\n") && !is_limit(""));
    }

    #[test]
    fn idle_time_is_read() {
        let idle = parse("cpu  10 0 20 500 7 1 2 9 0 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n");
        assert_eq!(idle, Some(Duration::from_millis(5070)));
        assert_eq!(parse("intr 1 2 3\n"), None);
        assert_eq!(parse("cpu  1 2 3\n"), None);
        assert!(idle_time().is_some());
    }

    #[test]
    fn spinning_needs_half_a_cpu_of_idle_and_spinning_time() {
        let start = Instant::now();
        let busy_since = |idle: Duration| {
            let cores = FreeCore::new(start);
            cores.meter.lock().unwrap().idle = idle;
            cores
        };
        // With this initial value, the measured idle time is zero.
        let cores = busy_since(Duration::MAX);
        assert!(!cores.is_free(start + INTERVAL));
        // Time spent spinning counts as idle.
        let cores = busy_since(Duration::MAX);
        cores.add_spun(INTERVAL / 2 - Duration::from_nanos(1));
        assert!(!cores.is_free(start + INTERVAL));
        let cores = busy_since(Duration::MAX);
        cores.add_spun(INTERVAL / 2);
        assert!(cores.is_free(start + INTERVAL));
        // The result stays until the next measurement.
        assert!(cores.is_free(start + INTERVAL * 3 / 2));
        cores.meter.lock().unwrap().idle = Duration::MAX;
        assert!(!cores.is_free(start + INTERVAL * 2));
    }
}
