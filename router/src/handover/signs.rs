//! The signs that this virtual machine was restored from a snapshot.
//!
//! The hypervisor's VMClock device, if there is one, reports a disruption. Or the wall clock is set
//! forward, because a restored machine has the time of its snapshot until something corrects it.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use crate::shared::clock::{since_1970, since_boot};

/// Minimum correction of the clock that counts. Corrections of running clocks are smaller.
const JUMP: Duration = Duration::from_secs(1);
/// Interval between checks with a VMClock, which shows a restore at once.
pub(crate) const VMCLOCK_INTERVAL: Duration = Duration::from_millis(100);

/// The device of Linux's driver `ptp_vmclock`.
pub(crate) fn vmclock() -> Option<File> {
    File::open("/dev/vmclock0").ok()
}

/// The state of both signs at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Signs {
    /// The time of the boot, by the wall clock.
    pub(crate) boot: Duration,
    /// Changes with each restore and each migration.
    pub(crate) marker: u64,
}

impl Signs {
    pub(crate) fn now(vmclock: Option<&File>) -> Self {
        Self {
            boot: since_1970().saturating_sub(since_boot()),
            marker: vmclock.and_then(disruption_marker).unwrap_or_default(),
        }
    }

    /// Returns the sign of a restore between two moments, if there is one.
    pub(crate) fn restored(self, later: Self) -> Option<&'static str> {
        if self.marker != later.marker {
            return Some("the hypervisor reported a disruption");
        }
        (later.boot > self.boot + JUMP).then_some("the clock was set forward")
    }

    /// Whether nothing has happened between two distant moments. A clock that was set back could
    /// hide a restore.
    pub(crate) fn are_like(self, other: Self) -> bool {
        self.restored(other).or(other.restored(self)).is_none()
    }
}

/// `disruption_marker` of `struct vmclock_abi` (linux/vmclock-abi.h).
fn disruption_marker(vmclock: &File) -> Option<u64> {
    let mut head = [0; 24];
    vmclock.read_exact_at(&mut head, 0).ok()?;
    let marker = head.last_chunk().copied().map(u64::from_le_bytes);
    marker.filter(|_| head.starts_with(b"VCLK"))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn clock_set_forward_is_detected() {
        let before = Signs::now(None);
        for (wall, restored, are_like) in [
            (60.0, false, true),
            (60.9, false, true),
            (0.0, false, false),
            (61.1, true, false),
            (1e6, true, false),
        ] {
            let boot = before.boot + Duration::from_secs_f64(wall) - Duration::from_secs(60);
            let after = Signs { boot, ..before };
            let found = (before.restored(after).is_some(), before.are_like(after));
            assert_eq!(found, (restored, are_like), "{wall} s in 60 s");
        }
    }

    /// In the layout of `struct vmclock_abi`: magic, size, version, counter, time, sequence,
    /// marker.
    #[test]
    fn changed_disruption_marker_is_detected() {
        let signs = |magic: &[u8; 4], marker: u64| {
            let mut device = tempfile::tempfile().unwrap();
            let head = [&magic[..], &[0, 16, 0, 0, 1, 0, 1, 0, 4, 0, 0, 0]].concat();
            device.write_all(&head).unwrap();
            device.write_all(&marker.to_le_bytes()).unwrap();
            Signs::now(Some(&device))
        };
        let before = signs(b"VCLK", 7);
        assert_eq!(before.marker, 7);
        assert_eq!(before.restored(signs(b"VCLK", 7)), None);
        assert!(before.restored(signs(b"VCLK", 8)).is_some());
        assert_eq!(signs(b"else", 7).marker, 0);
    }
}
