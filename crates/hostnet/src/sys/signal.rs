//! Sets signal actions (sigaction(2)).

use std::io;

use nix::sys::signal::{SigHandler, Signal, signal};

/// Restores the default action of a signal.
pub(crate) fn restore(which: Signal) -> io::Result<()> {
    // SAFETY: the default action runs no code of this process.
    unsafe { signal(which, SigHandler::SigDfl) }?;
    Ok(())
}
