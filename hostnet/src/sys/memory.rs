//! Controls the allocator of glibc (mallopt(3), malloc_trim(3)).

use nix::libc;

/// Blocks of this size get pages of their own, and a heap with that much free at its end shrinks.
/// No other thread may be running.
pub(crate) fn set_threshold(bytes: libc::c_int) {
    for parameter in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: the call takes only numbers, and no other thread runs yet.
        unsafe { libc::mallopt(parameter, bytes) };
    }
}

/// Returns the free pages of all heaps to the kernel.
pub(crate) fn trim() {
    // SAFETY: the call takes only a number, and locks each heap in turn.
    unsafe { libc::malloc_trim(0) };
}
