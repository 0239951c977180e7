//! BPF programs at an interface's tcx hooks, from Linux 6.6 on. They run before the filters of
//! [`tc`](crate::tc), and need no qdisc, so attaching one drops no packet.
//!
//! A change can block all other changes of interfaces for an RCU grace period, some 20 ms.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use crate::sys::bpf::{self, Target};
use crate::tc::Hook;

/// `LOOPBACK_IFINDEX`.
const LOOPBACK: u32 = 1;
/// `BPF_F_BEFORE`, and `BPF_F_AFTER | BPF_F_ID`.
const FIRST: u32 = 1 << 3;
const AFTER_ID: u32 = 1 << 4 | 1 << 5;

/// `BPF_TCX_INGRESS` and `BPF_TCX_EGRESS`.
const fn target((index, hook): (u32, Hook)) -> Target {
    match hook {
        Hook::Ingress => [index, 46],
        Hook::Egress => [index, 47],
    }
}

/// Whether the kernel has these hooks, and lets this process list them.
pub fn is_available() -> bool {
    programs((LOOPBACK, Hook::Ingress)).is_ok()
}

/// Whether the kernel says that it lacks these hooks. It may also forbid the question.
pub fn is_missing() -> bool {
    programs((LOOPBACK, Hook::Ingress)).is_err_and(|it| it.kind() == io::ErrorKind::InvalidInput)
}

/// The IDs of the programs, in the order in which they run.
///
/// # Errors
/// The interface is gone, or tcx is not [available](is_available).
pub fn programs(at: (u32, Hook)) -> io::Result<Vec<u32>> {
    Ok(bpf::query(target(at))?.0)
}

/// Appends a program, which stays when this process ends.
///
/// # Errors
/// The hook is full or already has the program, or as for [`programs`].
pub fn attach(at: (u32, Hook), program: BorrowedFd<'_>) -> io::Result<()> {
    bpf::attach(target(at), program)
}

/// Appends a program until the returned descriptor is closed.
///
/// # Errors
/// As for [`attach`].
pub fn link(at: (u32, Hook), program: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    bpf::link(target(at), program)
}

/// Undoes [`attach`], if the hook has this program. It goes by position, because opening the program
/// of another process needs `CAP_SYS_ADMIN`.
///
/// # Errors
/// Other programs keep changing the hook, or as for [`programs`].
pub fn detach(at: (u32, Hook), id: u32) -> io::Result<()> {
    let attempt = || {
        let (ids, revision) = bpf::query(target(at))?;
        match ids.iter().position(|other| *other == id) {
            None => Ok(()),
            Some(0) => bpf::detach(target(at), (FIRST, 0), revision),
            Some(place) => bpf::detach(target(at), (AFTER_ID, ids[place - 1]), revision),
        }
    };
    // ESTALE: the hook has changed since the query.
    attempt().or_else(|_| attempt()).or_else(|_| attempt())
}
