//! Enters each sandbox as soon as Docker mounts it. Docker starts the container's program some tens
//! of milliseconds later, so this has its own thread and does nothing that grows with the network.

use std::collections::BTreeMap;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use std::{io, thread};

use hostnet::errors::ResultExt as _;
use hostnet::poll::{PollFd, PollFlags, Waker, poll};
use tokio::sync::watch;

use super::Handles;
use super::entry::Entry;
use super::mounts::Mounts;
use crate::host::Dockerd;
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
    fn next(&self, handles: &Handles, mounts: &mut Mounts, is_first: bool) -> Self {
        let mut next = Self::default();
        let mounted = match mounts.sandboxes() {
            Ok(mounted) => mounted,
            Err(error) => {
                let problem = Some(format!("cannot read the mount tables: {error}"));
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
    handles: Arc<Handles>,
    /// The daemon whose mount table the thread has.
    daemon: Option<Dockerd>,
    orders: Arc<Orders>,
}

/// The task's requests to the thread.
#[derive(Debug)]
struct Orders {
    stop: AtomicBool,
    /// The tables that replace the thread's.
    mounts: Shared<Option<Mounts>>,
    waker: Waker,
}

impl Arrivals {
    /// Enters the sandboxes that exist, and starts the thread.
    pub(super) fn start(handles: &Arc<Handles>) -> io::Result<Self> {
        let daemon = handles.daemon();
        let mut mounts = Mounts::open(daemon)?;
        let (sender, entered) = watch::channel(Entered::default().next(handles, &mut mounts, true));
        let arrivals = Self {
            entered,
            handles: Arc::clone(handles),
            daemon,
            orders: Arc::new(Orders {
                stop: false.into(),
                mounts: Shared::default(),
                waker: Waker::new()?,
            }),
        };
        let (handles, orders) = (Arc::clone(handles), Arc::clone(&arrivals.orders));
        let thread = thread::Builder::new().name("sandboxes".to_owned());
        thread.spawn(move || follow(&handles, mounts, &orders, &sender))?;
        Ok(arrivals)
    }

    /// Gives the thread other tables if Docker has started or ended.
    pub(super) fn follow_daemon(&mut self) -> io::Result<()> {
        let daemon = self.handles.daemon();
        if daemon != self.daemon {
            *self.orders.mounts.lock() = Some(Mounts::open(daemon)?);
            self.orders.waker.wake();
            self.daemon = daemon;
        }
        Ok(())
    }
}

impl Drop for Arrivals {
    fn drop(&mut self) {
        self.orders.stop.store(true, SeqCst);
        self.orders.waker.wake();
    }
}

fn follow(
    handles: &Handles,
    mut mounts: Mounts,
    orders: &Orders,
    entered: &watch::Sender<Entered>,
) {
    loop {
        let last = entered.borrow().clone();
        let woken = PollFd::new(orders.waker.as_fd(), PollFlags::POLLIN);
        let mut all = Vec::from_iter(mounts.changes().chain([woken]));
        let woken = poll(&mut all, last.problem.is_some().then_some(RETRY));
        if woken.or_warn("cannot wait for new containers").is_none() {
            thread::sleep(RETRY);
        }
        orders.waker.reset();
        if orders.stop.load(SeqCst) {
            return;
        }
        let replacement = orders.mounts.lock().take();
        mounts = replacement.unwrap_or(mounts);
        let next = last.next(handles, &mut mounts, false);
        if next.problem != last.problem || next.entries.keys().ne(last.entries.keys()) {
            entered.send_replace(next);
        }
    }
}
