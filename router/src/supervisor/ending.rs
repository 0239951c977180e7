//! How and why a router has ended.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::panic;

use hostnet::errors::ResultExt as _;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::wait::WaitStatus;

/// Exit status of a router that ended although nobody stopped it.
pub const CRASHED: u8 = 70;
/// Exit status of a router that ended so that another one starts.
pub const RESTARTS: u8 = 71;
/// Exit status of a Rust program whose main thread has panicked.
const PANICKED: u8 = 101;
/// Longest text that is kept, in bytes.
const LONGEST: usize = 500;

/// Why a router ends, in memory that outlives it.
#[derive(Debug)]
pub struct LastError(pub(super) File);

impl LastError {
    pub(super) fn new() -> io::Result<Self> {
        let memory = memfd_create(c"last error", MFdFlags::MFD_CLOEXEC)?;
        Ok(Self(memory.into()))
    }

    /// Replaces the text.
    pub fn write(&self, text: &str) {
        let end = text.floor_char_boundary(LONGEST);
        self.0
            .set_len(0)
            .and_then(|()| self.0.write_all_at(&text.as_bytes()[..end], 0))
            .ignore("the text is also in the log");
    }

    /// Also keeps the text of panics.
    pub fn keep_panics(&self) -> io::Result<()> {
        let (error, print) = (Self(self.0.try_clone()?), panic::take_hook());
        panic::set_hook(Box::new(move |panic| {
            error.write(&panic.to_string());
            print(panic);
        }));
        Ok(())
    }

    pub(super) fn read(&mut self) -> String {
        let mut text = String::new();
        self.0
            .rewind()
            .and_then(|()| self.0.read_to_string(&mut text))
            .or_warn("cannot read the router's last error");
        text
    }
}

/// How the router ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// It was stopped or cannot start: its exit status.
    Final(u8),
    Restart,
    Crash(String),
}

pub(super) fn ending(status: WaitStatus) -> Ending {
    match status {
        WaitStatus::Exited(_, code) => match u8::try_from(code).unwrap_or(u8::MAX) {
            PANICKED => Ending::Crash("it panicked".to_owned()),
            CRASHED => Ending::Crash("it ended by itself".to_owned()),
            RESTARTS => Ending::Restart,
            code => Ending::Final(code),
        },
        WaitStatus::Signaled(_, signal, _) => Ending::Crash(format!("it was ended by {signal}")),
        WaitStatus::Stopped(..)
        | WaitStatus::PtraceEvent(..)
        | WaitStatus::PtraceSyscall(..)
        | WaitStatus::Continued(..)
        | WaitStatus::StillAlive => Ending::Crash("it ended by itself".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use nix::sys::signal::Signal;
    use nix::unistd::Pid;

    use super::*;

    #[test]
    fn only_crashes_are_repeated() {
        let pid = Pid::from_raw(7);
        for code in [0, 1, 64] {
            let status = WaitStatus::Exited(pid, code);
            assert_eq!(ending(status), Ending::Final(u8::try_from(code).unwrap()));
        }
        let restarts = WaitStatus::Exited(pid, i32::from(RESTARTS));
        assert_eq!(ending(restarts), Ending::Restart);
        for status in [
            WaitStatus::Exited(pid, i32::from(CRASHED)),
            WaitStatus::Exited(pid, i32::from(PANICKED)),
            WaitStatus::Signaled(pid, Signal::SIGABRT, true),
        ] {
            assert_matches!(ending(status), Ending::Crash(_), "{status:?}");
        }
    }
}
