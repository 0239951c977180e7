//! Processes: a child that continues with the state of its parent, and ends with it.

use std::fs;
use std::io;

use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::unistd::{ForkResult, getpid, getppid};

/// The side that [`fork`] returns on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The parent, with the child's process ID.
    Parent(i32),
    /// The child. The kernel kills it when its parent dies.
    Child,
}

/// Duplicates this process. The thread that calls this has to live as long as the child.
///
/// # Errors
/// There are other threads, whose locks would stay locked in the child, or too many processes.
pub fn fork() -> io::Result<Side> {
    let threads = fs::read_dir("/proc/self/task")?.count();
    if threads != 1 {
        return Err(io::Error::other(format!(
            "cannot duplicate a process with {threads} threads"
        )));
    }
    let parent = getpid();
    match crate::sys::process::duplicate()? {
        ForkResult::Parent { child } => Ok(Side::Parent(child.as_raw())),
        ForkResult::Child => {
            let bound = set_pdeathsig(Signal::SIGKILL);
            // The parent may have died before.
            if bound.is_err() || getppid() != parent {
                std::process::exit(1);
            }
            Ok(Side::Child)
        }
    }
}
