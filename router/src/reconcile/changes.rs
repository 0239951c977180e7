//! Lets tasks rest until something changes (docs/internals/rest.md).
//!
//! A change does not start a run. It makes a task keep its own interval for a while, so a storm of
//! changes costs no more than polling.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::liveness::Loops;

/// The slow tick. It finds the changes that nothing has announced.
pub const REST_INTERVAL: Duration = Duration::from_secs(60);
/// A task rests after a run that has begun this long after the last change. Until then, a chained
/// plugin or an editor may still be at work.
pub const SETTLING_TIME: Duration = Duration::from_secs(10);
/// Shortest interval between two reads of a source's notifications.
pub const NOTICE_PAUSE: Duration = Duration::from_secs(1);

/// What announces the changes that concern a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// Nothing, so the task never rests.
    Timer,
    /// The kernel's interfaces, routes and rules, the inventory, the peers and the address pool.
    Network,
    /// inotify, about files and their content.
    Files,
    /// The same, but only if a file is deleted or replaced. The router writes these files itself.
    FileNames,
}

/// The last changes.
#[derive(Debug, Default)]
struct Latest {
    network: Option<Instant>,
    files: Option<Instant>,
    /// The last change that a periodic check has found.
    overdue: Option<Instant>,
    network_overflows: u64,
}

/// Passes changes from their sources to the tasks. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Changes(watch::Sender<Latest>);

impl Changes {
    /// Reports a change of the network. No task rests before the first one.
    pub fn of_network(&self) {
        let now = Some(Instant::now());
        self.0.send_modify(|latest| latest.network = now);
    }

    /// Like [`Self::of_network`], with the total overflows of the kernel's notifications.
    pub fn of_notifications(&self, overflows: u64) {
        let now = Some(Instant::now());
        self.0
            .send_modify(|latest| (latest.network, latest.network_overflows) = (now, overflows));
    }

    /// How often the kernel's notifications have exceeded their queue or cache.
    pub fn network_overflows(&self) -> u64 {
        self.0.borrow().network_overflows
    }

    /// Like [`Self::of_network`] for a change that has waited for a tick already. Tasks run at once.
    pub fn overdue(&self) {
        let now = Some(Instant::now());
        self.0
            .send_modify(|latest| (latest.network, latest.overdue) = (now, now));
    }

    pub(super) fn of_files(&self) {
        let now = Some(Instant::now());
        self.0.send_modify(|latest| latest.files = now);
    }

    /// Reports each change of this value as one of the network. Never returns.
    pub async fn relay<T>(self, mut value: watch::Receiver<T>) -> &'static str {
        loop {
            super::changed(&mut value).await;
            self.of_network();
            sleep(NOTICE_PAUSE).await;
        }
    }

    /// Whether the network has not changed for [`SETTLING_TIME`].
    pub fn is_network_settled(&self) -> bool {
        let latest = self.0.borrow().network;
        latest.is_some_and(|at| at.elapsed() >= SETTLING_TIME)
    }

    /// Returns when the network has changed after this time.
    pub async fn of_network_since(&self, since: Instant) {
        let mut latest = self.0.subscribe();
        drop(latest.wait_for(|it| it.network > Some(since)).await);
    }

    /// Waits until the next run is due, of a task whose last one has `begun` then.
    pub async fn due(&self, source: Source, loops: &Loops, interval: Duration, begun: Instant) {
        if source == Source::Timer {
            return sleep_until(loops.next(interval)).await;
        }
        let is_network = source == Source::Network;
        let is_unsettled = |at: Option<Instant>| at.is_none_or(|at| begun < at + SETTLING_TIME);
        let (mut latest, mut overdue) = (self.0.subscribe(), self.0.subscribe());
        let tick = async {
            let of_source = |it: &Latest| if is_network { it.network } else { it.files };
            drop(latest.wait_for(|it| is_unsettled(of_source(it))).await);
            sleep_until(loops.next(interval)).await;
        };
        let overdue = async { drop(overdue.wait_for(|it| it.overdue > Some(begun)).await) };
        tokio::select! {
            () = tick => {}
            () = overdue, if is_network => {}
            () = sleep_until(loops.next(interval.max(REST_INTERVAL))) => {}
        }
    }
}
