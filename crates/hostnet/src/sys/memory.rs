//! Controls the allocator of glibc (mallopt(3), malloc_trim(3)).

use nix::libc;

/// Blocks of `mmap` bytes get pages of their own, and a heap with `trim` bytes free at its end
/// shrinks. No other thread may be running.
pub(crate) fn set_thresholds(mmap: libc::c_int, trim: libc::c_int) {
    for (parameter, bytes) in [
        (libc::M_MMAP_THRESHOLD, mmap),
        (libc::M_TRIM_THRESHOLD, trim),
    ] {
        // SAFETY: the call takes only numbers, and no other thread runs yet.
        unsafe { libc::mallopt(parameter, bytes) };
    }
}

/// Returns the free pages of all heaps to the kernel.
pub(crate) fn trim() {
    // SAFETY: the call takes only a number, and locks each heap in turn.
    unsafe { libc::malloc_trim(0) };
}
