//! Runs the router's background tasks. Most are reconcilers: each compares one thing with its wanted
//! state, repairs it, and reports what remains wrong.
//!
//! The runner decides when they run, turns their findings into conditions, logs their errors, and
//! shows the liveness probe a run that does not end.

pub mod changes;
pub mod files;
pub mod liveness;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;
use std::future::pending;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hostnet::errors::ResultExt as _;
use tokio::sync::{Mutex, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep_until, timeout};
use wire::Trouble;

use crate::conditions::Conditions;
use changes::Changes;
pub use changes::Source;
use files::FileWatch;
use liveness::{Loops, STALL_TIMEOUT, Ticker};

/// The interval of a reconciler that is woken for everything.
pub const RARELY: Duration = Duration::from_secs(3600);
/// Longest wait for [`Tasks::stop_lock`]. The supervisor allows 5 s for a handover.
const STOP_TIMEOUT: Duration = Duration::from_secs(4);

/// A fault that lasts until a run does not find it any more.
#[derive(Debug)]
pub struct Finding {
    /// The condition.
    pub kind: Trouble,
    /// What it is about, if there can be several.
    pub subject: String,
    /// The cause and the remedy.
    pub message: String,
}

/// The result of a run. After an error, the findings of the run before stay.
pub type Findings = anyhow::Result<Vec<Finding>>;

/// The findings for those conditions of the node that have a message.
pub fn found<const N: usize>(checked: [(Trouble, Option<String>); N]) -> Vec<Finding> {
    let finding = |(kind, message): (_, Option<_>)| {
        Some(Finding {
            kind,
            subject: String::new(),
            message: message?,
        })
    };
    checked.into_iter().filter_map(finding).collect()
}

/// Keeps one thing in its wanted state.
pub trait Reconciler: Send + 'static {
    /// Its name in the log and in the liveness probe.
    const NAME: &str;
    /// Shortest time between two runs. It gathers the wake-ups.
    const PAUSE: Duration = Duration::from_millis(20);
    /// The condition for a run that hangs, if it reads or writes files. The liveness probe passes
    /// then, because a restart repairs no disk.
    const ON_HANG: Option<Trouble> = None;
    /// How long a run may wait for others, before the liveness probe begins to count.
    const WAITS: Duration = Duration::ZERO;
    /// Conditions that the start may have raised. From the first run on, they follow the findings.
    const INHERITS: &[Trouble] = &[];
    /// What announces the changes that it has to find. It rests while there are none, if its last
    /// run has had no finding and no error.
    const SOURCE: Source = Source::Timer;

    /// Longest time until the next run, unless it rests.
    fn interval(&self) -> Duration {
        Duration::from_secs(5)
    }

    /// False while it has work that [`Self::SOURCE`] does not announce.
    fn may_rest(&self) -> bool {
        true
    }

    /// The files and directories to watch, if they are its source.
    fn files(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    /// Returns when there is a reason to run earlier. Has to be cancel safe.
    fn woken(&mut self) -> impl Future<Output = ()> + Send {
        pending()
    }

    /// Compares and repairs. The error [`Ended`] stops the router.
    fn run(&mut self) -> impl Future<Output = Findings> + Send;
}

/// Returns when the value has changed, and never if it cannot change any more.
pub async fn changed<T>(value: &mut watch::Receiver<T>) {
    if value.changed().await.is_err() {
        pending::<()>().await;
    }
}

/// Why a task has ended. The router stops with it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Ended {
    /// A worker has died, or the TAP is gone.
    #[error("the data path ended unexpectedly")]
    DataPath,
    /// The router has to start again.
    #[error("the cluster has got or lost its password")]
    Password,
    /// The router has to hand over to one that chooses the MTU again.
    #[error("a new peer changes the pods' MTU")]
    Mtu,
    /// The router has to hand over to one that enforces them.
    #[error("this host has got its first policies")]
    Policies,
    /// The router has to start again.
    #[error("the cluster has another range")]
    Range,
    /// The router has to start again.
    #[error("the interface of --node-address has got an address")]
    Interface,
    /// The router that this one has replaced has to go on.
    #[error("{0}")]
    Trial(String),
    /// The part with this name has stopped.
    #[error("{0} ended unexpectedly")]
    Part(&'static str),
    /// The task has panicked.
    #[error("a task failed: {0}")]
    Failed(String),
}

impl From<&'static str> for Ended {
    fn from(name: &'static str) -> Self {
        Self::Part(name)
    }
}

/// The tasks. They end when this is dropped.
#[derive(Debug)]
pub struct Tasks {
    /// Ends the tasks' rest.
    pub changes: Changes,
    /// Has no effect before [`Self::follow_files`].
    pub files: FileWatch,
    running: JoinSet<Ended>,
    stop_lock: Arc<Mutex<()>>,
    conditions: Conditions,
    /// The tasks' shared tick.
    pub loops: Loops,
}

impl Tasks {
    /// No tasks yet.
    pub fn new(conditions: Conditions, loops: Loops) -> Self {
        Self {
            changes: Changes::default(),
            files: FileWatch::default(),
            running: JoinSet::new(),
            stop_lock: Arc::default(),
            conditions,
            loops,
        }
    }

    /// Starts a task that has its own loop.
    pub fn spawn(&mut self, task: impl Future<Output: Into<Ended>> + Send + 'static) {
        self.running.spawn(async { task.await.into() });
    }

    /// Lets the tasks rest that follow files.
    pub fn follow_files(&mut self) {
        self.spawn(self.files.clone().listen(self.changes.clone()));
    }

    /// Starts a reconciler.
    pub fn keep(&mut self, reconciler: impl Reconciler) {
        let mut runner = self.runner(reconciler);
        self.spawn(async {
            let first = runner.run().await;
            runner.repeat(first).await
        });
    }

    /// Starts a reconciler, and waits for its first run.
    pub async fn keep_now(&mut self, reconciler: impl Reconciler) {
        let mut runner = self.runner(reconciler);
        let first = runner.run().await;
        self.spawn(runner.repeat(first));
    }

    fn runner<R: Reconciler>(&self, reconciler: R) -> Runner<R> {
        Runner {
            reconciler,
            conditions: self.conditions.clone(),
            ticker: self.loops.register(R::NAME),
            loops: self.loops.clone(),
            raised: R::INHERITS
                .iter()
                .map(|kind| (*kind, String::new()))
                .collect(),
            error: None,
            changes: self.changes.clone(),
            files: self.files.clone(),
            source: R::SOURCE,
            begun: Instant::now(),
        }
    }

    /// Waits until a task ends.
    pub async fn ended(&mut self) -> Ended {
        match self.running.join_next().await {
            Some(ended) => ended.unwrap_or_else(|error| Ended::Failed(error.to_string())),
            None => pending().await,
        }
    }

    /// A task holds this during a step that [`Self::stop`] should not interrupt.
    pub fn stop_lock(&self) -> Arc<Mutex<()>> {
        Arc::clone(&self.stop_lock)
    }

    /// Ends all tasks.
    pub async fn stop(mut self) {
        let _no_new_step = timeout(STOP_TIMEOUT, self.stop_lock.lock())
            .await
            .or_warn("interrupting a task");
        self.running.shutdown().await;
    }
}

struct Runner<R> {
    reconciler: R,
    conditions: Conditions,
    ticker: Ticker,
    loops: Loops,
    raised: BTreeSet<(Trouble, String)>,
    /// The error of the last run. It is logged once.
    error: Option<String>,
    changes: Changes,
    files: FileWatch,
    /// [`Reconciler::SOURCE`], unless the files cannot be watched.
    source: Source,
    /// When the last run began.
    begun: Instant,
}

impl<R: Reconciler> Runner<R> {
    async fn repeat(mut self, mut last: Option<Ended>) -> Ended {
        loop {
            if let Some(ended) = last {
                return ended;
            }
            let (earliest, interval) = (Instant::now() + R::PAUSE, self.reconciler.interval());
            // A starved router checks less often.
            let interval = match R::SOURCE {
                Source::Network => self.loops.slowdown().scale(interval),
                _ => interval,
            };
            let is_clean = self.raised.is_empty() && self.error.is_none();
            let source = match is_clean && self.reconciler.may_rest() {
                true => self.source,
                false => Source::Timer,
            };
            tokio::select! {
                () = self.reconciler.woken() => {}
                () = self.changes.due(source, &self.loops, interval, self.begun) => {}
            }
            if Instant::now() < earliest {
                sleep_until(earliest).await;
            }
            last = self.run().await;
        }
    }

    async fn run(&mut self) -> Option<Ended> {
        let findings = match self.watched().await.map_err(anyhow::Error::downcast) {
            Ok(findings) => findings,
            Err(Ok(ended)) => return Some(ended),
            Err(Err(error)) => {
                let error = Some(format!("{error:#}"));
                if error != self.error {
                    tracing::warn!(task = R::NAME, error, "reconciling failed");
                    self.error = error;
                }
                return None;
            }
        };
        self.error = None;
        let mut before = std::mem::take(&mut self.raised);
        for finding in findings {
            let key = (finding.kind, finding.subject);
            self.conditions.raise_for(key.0, &key.1, finding.message);
            before.remove(&key);
            self.raised.insert(key);
        }
        for (kind, subject) in before {
            self.conditions.clear_for(kind, &subject);
        }
        None
    }

    /// One run, which the liveness probe or a condition shows if it hangs.
    async fn watched(&mut self) -> Findings {
        self.begun = Instant::now();
        let mut run = pin!(async {
            let paths = self.reconciler.files();
            if !paths.is_empty() {
                let files = self.files.clone();
                self.source = spawn_blocking(move || files.watch(R::SOURCE, &paths)).await?;
            }
            self.reconciler.run().await
        });
        let Some(kind) = R::ON_HANG else {
            self.ticker.tick_in(R::WAITS);
            let result = run.await;
            self.ticker.rest();
            return result;
        };
        self.ticker.rest();
        let began = Instant::now();
        while began.elapsed() < self.loops.slowdown().scale(STALL_TIMEOUT) {
            if let Ok(result) = timeout(STALL_TIMEOUT, &mut run).await {
                return result;
            }
        }
        let message = format!(
            "{} has been waiting for a disk for more than {STALL_TIMEOUT:?}: check the kernel's log (dmesg)",
            R::NAME
        );
        self.conditions.raise_for(kind, R::NAME, message);
        let result = run.await;
        self.conditions.clear_for(kind, R::NAME);
        result
    }
}
