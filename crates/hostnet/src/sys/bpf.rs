//! The commands of bpf(2) for an interface's tcx hooks (`union bpf_attr`, linux/bpf.h).

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};

use nix::libc;

const PROG_ATTACH: libc::c_int = 8;
const PROG_DETACH: libc::c_int = 9;
const PROG_QUERY: libc::c_int = 16;
const LINK_CREATE: libc::c_int = 28;
/// `BPF_MPROG_MAX`.
const MAX_PROGRAMS: u32 = 64;

/// An interface's index, and a `bpf_attach_type`.
pub(crate) type Target = [u32; 2];

#[repr(C)]
struct Detach {
    index: u32,
    program: u32,
    hook: u32,
    flags: u32,
    replaced: u32,
    relative: u32,
    revision: u64,
}

#[repr(C)]
struct Query {
    target: Target,
    flags: [u32; 2],
    ids: u64,
    count: [u32; 2],
    unused: [u64; 3],
    revision: u64,
}

/// # Safety
/// `T` is the command's part of `union bpf_attr`, and its pointers are valid for the command.
unsafe fn bpf<T>(command: libc::c_int, attributes: &mut T) -> io::Result<libc::c_int> {
    let pointer = std::ptr::from_mut(attributes);
    // SAFETY: the kernel accesses at most this size behind the pointer.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, pointer, size_of::<T>()) };
    super::check(libc::c_int::try_from(result).unwrap_or(-1))
}

/// Appends a program.
pub(crate) fn attach([index, hook]: Target, program: BorrowedFd<'_>) -> io::Result<()> {
    let mut attributes = [index, program.as_raw_fd().cast_unsigned(), hook, 0];
    // SAFETY: these are the command's first fields, and none is a pointer.
    unsafe { bpf(PROG_ATTACH, &mut attributes) }.map(drop)
}

/// Appends a program until the descriptor is closed.
pub(crate) fn link([index, hook]: Target, program: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let mut attributes = [program.as_raw_fd().cast_unsigned(), index, hook, 0];
    // SAFETY: these are the command's first fields, and none is a pointer.
    let link = unsafe { bpf(LINK_CREATE, &mut attributes) }?;
    // SAFETY: the command returns a new descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(link) })
}

/// Detaches the program at a position, if the hook still has this revision.
pub(crate) fn detach(
    [index, hook]: Target,
    (flags, relative): (u32, u32),
    revision: u64,
) -> io::Result<()> {
    let mut attributes = Detach {
        index,
        program: 0,
        hook,
        flags,
        replaced: 0,
        relative,
        revision,
    };
    // SAFETY: these are the command's fields, and none is a pointer.
    unsafe { bpf(PROG_DETACH, &mut attributes) }.map(drop)
}

/// The IDs of the programs in their order, and the hook's revision.
pub(crate) fn query(target: Target) -> io::Result<(Vec<u32>, u64)> {
    let mut ids = vec![0_u32; MAX_PROGRAMS as usize];
    let mut attributes = Query {
        target,
        flags: [0; _],
        ids: ids.as_mut_ptr().expose_provenance() as u64,
        count: [MAX_PROGRAMS, 0],
        unused: [0; _],
        revision: 0,
    };
    // SAFETY: the kernel writes at most `count` IDs behind the only pointer.
    unsafe { bpf(PROG_QUERY, &mut attributes) }?;
    ids.truncate(attributes.count[0] as usize);
    Ok((ids, attributes.revision))
}
