//! CPU scheduling of threads (sched(7), sched_setattr(2)).

use std::io;
use std::time::Duration;

use nix::libc;

use crate::sys;

/// The schedule of a thread with batch work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    /// From -20 (largest CPU share) to 19 (smallest). Other values are clamped. Lowering it needs
    /// `CAP_SYS_NICE`.
    pub nice: i8,
    /// How long the thread runs before it yields to others. Shorter slices are scheduled sooner.
    /// The kernel limits it to 0.1 to 100 ms, and ignores it before Linux 6.12.
    pub slice: Duration,
}

/// Sets the schedule of the calling thread, with the policy `SCHED_BATCH`. The thread then does not
/// preempt the one that wakes it, which may be about to provide more work.
///
/// # Errors
/// EPERM: `CAP_SYS_NICE` is missing, or a seccomp filter applies. Nothing has changed.
pub fn batch(schedule: Schedule) -> io::Result<()> {
    sys::schedule::set(&libc::sched_attr {
        size: 0,
        sched_policy: u32::try_from(libc::SCHED_BATCH).map_err(io::Error::other)?,
        sched_flags: 0,
        sched_nice: schedule.nice.into(),
        sched_priority: 0,
        sched_runtime: u64::try_from(schedule.slice.as_nanos()).unwrap_or(u64::MAX),
        sched_deadline: 0,
        sched_period: 0,
    })
}

/// How long the threads of a process have waited for a CPU, together. Zero if the process is gone,
/// or the kernel lacks `CONFIG_SCHED_INFO`.
pub fn cpu_wait(pid: i32) -> Duration {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter();
    let waits = threads.flatten().flatten().filter_map(|thread| {
        let fields = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        fields.split(' ').nth(1)?.parse().ok()
    });
    waits.map(Duration::from_nanos).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nice value and policy of the calling thread, fields 19 and 41 of proc_pid_stat(5).
    fn seen() -> (i8, i32) {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        let behind_name = stat.rsplit_once(") ").unwrap().1;
        let fields: Vec<_> = behind_name.split(' ').collect();
        (
            fields[19 - 3].parse().unwrap(),
            fields[41 - 3].parse().unwrap(),
        )
    }

    #[test]
    #[ignore = "needs root: .ci/run"]
    fn the_schedule_affects_only_the_calling_thread() {
        let before = seen();
        let slice = Duration::from_micros(300);
        std::thread::spawn(move || {
            batch(Schedule { nice: -10, slice }).unwrap();
            assert_eq!(seen(), (-10, libc::SCHED_BATCH));
            batch(Schedule { nice: 3, slice }).unwrap();
            assert_eq!(seen(), (3, libc::SCHED_BATCH));
        })
        .join()
        .unwrap();
        assert_eq!(seen(), before);
        assert_ne!(before, (-10, libc::SCHED_BATCH));
    }
}
