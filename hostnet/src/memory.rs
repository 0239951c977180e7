//! Returns freed memory to the kernel.
//!
//! glibc gives threads heaps of their own, and each stays as large as it ever was. Work that moves
//! between threads thus costs its peak several times. Other C libraries need none of this.

/// Twice glibc's initial threshold. A lower one costs more system calls.
#[cfg(target_env = "gnu")]
const THRESHOLD: i32 = 256 * 1024;

/// Gives large blocks pages of their own, and makes heaps shrink when much of their end is free. By
/// default, glibc raises both thresholds with each large block that is freed. Call it before other
/// threads start.
pub fn keep_heaps_small() {
    #[cfg(target_env = "gnu")]
    crate::sys::memory::set_threshold(THRESHOLD);
}

/// Returns the free pages within the heaps.
pub fn release_unused() {
    #[cfg(target_env = "gnu")]
    crate::sys::memory::trim();
}
