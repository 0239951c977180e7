//! Returns freed memory to the kernel, and reads the size of the machine's memory.
//!
//! glibc gives threads heaps of their own, and each stays as large as it ever was. Work that moves
//! between threads thus costs its peak several times. Other C libraries need none of this.

use std::fs;
use std::io;
use std::time::{Duration, Instant};

use nix::sys::prctl::set_thp_disable;
use nix::sys::sysinfo::sysinfo;

use crate::errors::ResultExt as _;

/// Free pages are returned after this time, or when the process has grown by this many.
const KEPT: Duration = Duration::from_secs(30);
const GROWTH: u64 = 256;
/// Twice glibc's initial threshold. A lower one costs more system calls.
#[cfg(target_env = "gnu")]
const TRIM: i32 = 256 * 1024;
/// Below the size of a packet buffer. A zeroed block from a heap is resident at once, and one with
/// its own pages only where it is used. Each worker has 6 MB of such buffers.
#[cfg(target_env = "gnu")]
const LARGE: i32 = 60 * 1024;

/// Gives large blocks pages of their own, and makes heaps shrink when much of their end is free. By
/// default, glibc raises both thresholds with each large block that is freed. Call it before other
/// threads start.
pub fn keep_heaps_small() {
    // The kernel would merge the used pages of buffers and stacks, and so fill the gaps.
    set_thp_disable(true).or_warn("cannot disable transparent huge pages");
    #[cfg(target_env = "gnu")]
    crate::sys::memory::set_thresholds(LARGE, TRIM);
}

/// The machine's memory in bytes.
pub fn total() -> io::Result<u64> {
    Ok(sysinfo()?.ram_total())
}

/// The heaps after the last release: the pages of the process without files, and the time.
#[derive(Debug, Default)]
pub struct Heaps(Option<(u64, Instant)>);

impl Heaps {
    /// Returns the free pages within the heaps.
    pub fn release_unused() -> Self {
        #[cfg(target_env = "gnu")]
        crate::sys::memory::trim();
        Self(own_pages().zip(Some(Instant::now())))
    }

    /// Whether another release is worth its system calls and page faults.
    pub fn are_due(&self) -> bool {
        self.0.is_none_or(|(pages, at)| {
            at.elapsed() >= KEPT || own_pages().is_none_or(|now| now > pages + GROWTH)
        })
    }
}

/// Resident pages less the shared ones (proc_pid_statm(5)).
fn own_pages() -> Option<u64> {
    let text = fs::read_to_string("/proc/self/statm").ok()?;
    let mut numbers = text.split(' ').skip(1).map(str::parse::<u64>);
    numbers.next()?.ok()?.checked_sub(numbers.next()?.ok()?)
}
