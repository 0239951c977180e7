//! Waits for descriptors, and wakes waiting threads.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::time::TimeSpec;

use crate::errors::ResultExt as _;

pub use nix::poll::{PollFd, PollFlags};

/// Waits until a descriptor is ready. Returns the number of ready descriptors, or 0 after the
/// timeout. `None` waits forever. A signal also ends the wait and returns 0.
pub fn poll(fds: &mut [PollFd<'_>], timeout: Option<Duration>) -> io::Result<usize> {
    match nix::poll::ppoll(fds, timeout.map(TimeSpec::from_duration), None) {
        Ok(count) => Ok(usize::try_from(count).unwrap_or(0)),
        Err(Errno::EINTR) => Ok(0),
        Err(e) => Err(e.into()),
    }
}

/// Makes the kernel end this thread's waits on time. By default they can last 50 us longer
/// (`PR_SET_TIMERSLACK`).
pub fn disable_timer_slack() -> io::Result<()> {
    Ok(nix::sys::prctl::set_timerslack(1)?)
}

/// Wakes a thread that polls it (eventfd(2)).
#[derive(Debug)]
pub struct Waker {
    event: EventFd,
}

impl Waker {
    /// Creates a waker that is not ready.
    pub fn new() -> io::Result<Self> {
        let flags = EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK;
        Ok(Self {
            event: EventFd::from_value_and_flags(0, flags)?,
        })
    }

    /// Makes it ready until [`Self::reset`] is called.
    pub fn wake(&self) {
        self.event
            .write(1)
            .ignore("EAGAIN: the counter is full, so it is already ready");
    }

    /// Resets it. Returns whether it was ready.
    pub fn reset(&self) -> bool {
        self.event.read().is_ok()
    }
}

impl AsFd for Waker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waker_is_ready_until_it_is_reset() {
        let waker = Waker::new().unwrap();
        let ready = |timeout| {
            let mut fds = [PollFd::new(waker.as_fd(), PollFlags::POLLIN)];
            poll(&mut fds, Some(timeout)).unwrap()
        };
        assert_eq!(ready(Duration::ZERO), 0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                waker.wake();
                waker.wake();
            });
            assert_eq!(ready(Duration::from_secs(120)), 1);
        });
        assert!(waker.reset());
        assert!(!waker.reset());
        assert_eq!(ready(Duration::ZERO), 0);
    }
}
