//! Enters each sandbox as soon as Docker mounts it. Docker starts the container's program some tens
//! of milliseconds later, so this has its own thread and does nothing that grows with the network.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use hostnet::poll::{PollFd, PollFlags, Waker, poll};
use tokio::sync::watch;

use super::Handles;
use super::entry::Entry;
use crate::dns::sandbox::{self, MOUNTS};
use crate::shared::Shared;

/// Interval between attempts after a failure.
const RETRY: Duration = Duration::from_secs(2);

/// The sandboxes that exist.
#[derive(Debug, Clone, Default)]
pub(super) struct Entered {
    /// By the kernel's name of the namespace.
    pub(super) entries: BTreeMap<String, Shared<Entry>>,
    /// Why one is missing.
    pub(super) problem: Option<String>,
}

impl Entered {
    /// `is_first`: the sandboxes were there before this router.
    fn next(&self, handles: &Handles, is_first: bool) -> Self {
        let mut next = Self::default();
        let mounted = match sandbox::list() {
            Ok(mounted) => mounted,
            Err(error) => {
                let problem = Some(format!("cannot read {MOUNTS}: {error}"));
                return Self {
                    problem,
                    ..self.clone()
                };
            }
        };
        for (name, path) in mounted {
            let enter = || Entry::enter(handles, &name, &path, is_first).map(Shared::new);
            match self.entries.get(&name).cloned().map_or_else(enter, Ok) {
                Ok(entry) => drop(next.entries.insert(name, entry)),
                Err(error) => {
                    next.problem = next.problem.or_else(|| handles.explain(&name, &error))
                }
            }
        }
        next
    }
}

/// The thread. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct Arrivals {
    pub(super) entered: watch::Receiver<Entered>,
    stopped: Arc<Waker>,
}

impl Arrivals {
    /// Enters the sandboxes that exist, and starts the thread.
    pub(super) fn start(handles: &Arc<Handles>) -> io::Result<Self> {
        let (mounts, stopped) = (File::open(MOUNTS)?, Arc::new(Waker::new()?));
        let (sender, entered) = watch::channel(Entered::default().next(handles, true));
        let (handles, stop) = (Arc::clone(handles), Arc::clone(&stopped));
        let thread = thread::Builder::new().name("sandboxes".to_owned());
        thread.spawn(move || follow(&handles, &mounts, &stop, &sender))?;
        Ok(Self { entered, stopped })
    }
}

impl Drop for Arrivals {
    fn drop(&mut self) {
        self.stopped.wake();
    }
}

fn follow(handles: &Handles, mounts: &File, stopped: &Waker, entered: &watch::Sender<Entered>) {
    loop {
        let last = entered.borrow().clone();
        let mut both = [
            PollFd::new(mounts.as_fd(), PollFlags::POLLPRI),
            PollFd::new(stopped.as_fd(), PollFlags::POLLIN),
        ];
        if poll(&mut both, last.problem.is_some().then_some(RETRY)).is_err() {
            thread::sleep(RETRY);
        }
        if stopped.reset() {
            return;
        }
        let next = last.next(handles, false);
        if next.problem != last.problem || next.entries.keys().ne(last.entries.keys()) {
            entered.send_replace(next);
        }
    }
}
