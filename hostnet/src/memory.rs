//! Returns freed memory to the kernel.
//!
//! glibc gives threads heaps of their own, and each stays as large as it ever was. Work that moves
//! between threads thus costs its peak several times. Other C libraries need none of this.

/// Makes heaps shrink when much of their end is free. By default, glibc raises the threshold for
/// that with each large block that is freed, up to 64 MB. Call it before other threads start.
pub fn keep_heaps_small() {
    #[cfg(target_env = "gnu")]
    crate::sys::memory::set_threshold(256 * 1024);
}

/// Returns the free pages within the heaps.
pub fn release_unused() {
    #[cfg(target_env = "gnu")]
    crate::sys::memory::trim();
}
