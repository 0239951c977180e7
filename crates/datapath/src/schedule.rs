//! CPU scheduling of the workers.
//!
//! Unlike the kernel's own forwarding, a worker competes with the pods for CPU time. Workers
//! therefore get a larger share and short time slices, so that they are scheduled soon. They use
//! `SCHED_BATCH` and do not preempt the thread that wakes them: a pod that sends a packet often
//! sends more, and one batch can handle them together.

use std::thread;
use std::time::Duration;

use hostnet::schedule::{Schedule, batch};

/// Default nice value of the workers, which gives nine times the CPU share of a normal thread. It
/// only applies within the router's own control group.
pub const WORKER_NICE: i8 = -10;
/// Enough time for ten trains of 64 KB.
const SLICE: Duration = Duration::from_micros(300);

/// Returns the schedule that the kernel allows.
pub(super) fn granted(nice: i8) -> Option<Schedule> {
    lowered(nice, tried)
}

fn lowered(nice: i8, ask: impl Fn(Schedule) -> std::io::Result<()>) -> Option<Schedule> {
    let wanted = Schedule { nice, slice: SLICE };
    let Err(error) = ask(wanted) else {
        return Some(wanted);
    };
    // The time slice needs no capability, unless the router was started with a larger nice value.
    let pause = Schedule { nice: 0, ..wanted };
    let granted = ask(pause).is_ok().then_some(pause);
    tracing::info!(
        %error, wanted = nice, ?granted,
        "setting the workers' nice value failed: grant CAP_SYS_NICE outside of a user namespace, \
         or set --worker-nice to 0 or off"
    );
    granted
}

/// Tries a schedule on a temporary thread.
fn tried(schedule: Schedule) -> std::io::Result<()> {
    let asking = thread::spawn(move || batch(schedule));
    asking
        .join()
        .unwrap_or_else(|_| Err(std::io::Error::other("the test thread panicked")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denied_nice_value_falls_back_to_zero() {
        let with = |nice| Schedule { nice, slice: SLICE };
        // Every user may ask for the smallest share.
        assert_eq!(granted(19), Some(with(19)));
        assert_eq!(lowered(-3, |_| Ok(())), Some(with(-3)));
        let refused = || Err(std::io::ErrorKind::PermissionDenied.into());
        let without_capability = |schedule: Schedule| match schedule.nice {
            0 => Ok(()),
            _ => refused(),
        };
        assert_eq!(lowered(-3, without_capability), Some(with(0)));
        assert_eq!(lowered(-3, |_| refused()), None);
    }
}
