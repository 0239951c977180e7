//! Creates processes (fork(2)).

use std::io;

use nix::unistd::{ForkResult, fork};

/// Duplicates the process. No other thread may be running, because it could hold a lock, which
/// would stay locked in the child.
pub(crate) fn duplicate() -> io::Result<ForkResult> {
    // SAFETY: this is the only thread, so the child may call any function.
    Ok(unsafe { fork() }?)
}
