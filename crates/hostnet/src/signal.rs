//! Signal actions.

use std::io;

use nix::sys::signal::Signal;

/// Lets `SIGPIPE` terminate this process, as usual for commands in a pipe such as `ls | head`. Rust
/// programs ignore it by default, and then `println!` panics when the reader is gone. Sockets are
/// not affected, because std sends with `MSG_NOSIGNAL`.
///
/// # Errors
/// If the system call fails.
pub fn end_on_broken_pipe() -> io::Result<()> {
    crate::sys::signal::restore(Signal::SIGPIPE)
}

/// Lets the kernel report the end of child processes, although the parent of this process may have
/// it ignore `SIGCHLD`.
///
/// # Errors
/// If the system call fails.
pub fn report_children() -> io::Result<()> {
    crate::sys::signal::restore(Signal::SIGCHLD)
}
