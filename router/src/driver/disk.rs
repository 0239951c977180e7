//! The thread of the address store. Everything else goes on while the disk is slow.

use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use hostnet::errors::ResultExt as _;
use ipam::Universe;
use node::addresses::{Batch, Stored};
use node::{Input, RequestError};
use tokio::sync::{mpsc, oneshot};
use wire::PeerName;

use super::Report;
use super::ipam_store::{FILE, Store, StoreError};
use crate::reconcile::{Findings, Reconciler, Source};
use crate::state::{PATIENCE, durable};

/// What the thread is asked to do.
#[derive(Debug)]
pub(super) enum Job {
    Load,
    Store(Batch),
    /// Restores the file if it was deleted, and then drops the sender.
    Check(oneshot::Sender<()>),
    /// Closes the file, and then answers.
    Close(oneshot::Sender<()>),
}

/// What the thread reports.
#[derive(Debug)]
pub(super) enum DiskReport {
    /// The result of a job.
    Done(Input),
    /// Why a deleted file cannot be restored, or that all is well again.
    Deleted(Option<RequestError>),
}

/// Where the state is, and whose it is.
#[derive(Debug, Clone)]
pub(super) struct Location {
    pub(super) state_dir: PathBuf,
    pub(super) me: PeerName,
    pub(super) range: Universe,
}

/// The thread. It ends with this handle.
pub(super) struct Disk {
    jobs: Arc<Sender<Job>>,
    file: PathBuf,
    thread: JoinHandle<()>,
    /// The error of a job that takes too long.
    hangs: RequestError,
    progress: Progress,
}

/// The job that the node has asked for. It has one at a time.
enum Progress {
    Idle,
    Loading(Instant),
    Storing(Instant),
    /// The node was told that the job has failed, but the thread is still in it.
    Overdue,
    /// An overdue load has ended. It answers the next one, so that a very slow disk opens at all.
    Loaded(Box<Input>),
}

impl Disk {
    /// Starts the thread.
    ///
    /// # Errors
    /// The kernel cannot start a thread.
    pub(super) fn start(location: Location, reports: mpsc::Sender<Report>) -> anyhow::Result<Self> {
        let (jobs, queue) = channel();
        let file = location.state_dir.join(FILE);
        let hangs = format!("{}: {}", file.display(), durable::hangs());
        let mut worker = Worker {
            location,
            store: None,
            reports,
            is_created: false,
            is_deleted: false,
        };
        let thread = std::thread::Builder::new()
            .name("disk".to_owned())
            .spawn(move || worker.run(&queue))
            .context("cannot start the thread for the disk")?;
        Ok(Self {
            jobs: Arc::new(jobs),
            file,
            thread,
            hangs: RequestError::Disk(hangs.into()),
            progress: Progress::Idle,
        })
    }

    pub(super) fn check(&self) -> StoreCheck {
        StoreCheck(Arc::downgrade(&self.jobs), self.file.clone())
    }

    /// Queues a job, or returns its result at once. After a failure, the node only asks to load.
    pub(super) fn ask(&mut self, job: Job) -> Option<Input> {
        if matches!(self.progress, Progress::Overdue) {
            return Some(Input::Loaded(Err(self.hangs.clone())));
        }
        self.progress = match (std::mem::replace(&mut self.progress, Progress::Idle), &job) {
            (Progress::Loaded(loaded), Job::Load) => return Some(*loaded),
            (_, Job::Load) => Progress::Loading(Instant::now()),
            _ => Progress::Storing(Instant::now()),
        };
        self.jobs
            .send(job)
            .ignore("fails if the thread has ended, which the driver checks");
        None
    }

    /// Returns the result of a job, unless it is overdue.
    pub(super) fn done(&mut self, result: Input) -> Option<Input> {
        match (
            std::mem::replace(&mut self.progress, Progress::Idle),
            result,
        ) {
            (Progress::Overdue, loaded @ Input::Loaded(_)) => {
                self.progress = Progress::Loaded(Box::new(loaded));
            }
            (Progress::Overdue, _) => {}
            (_, result) => return Some(result),
        }
        None
    }

    /// Fails a job that takes too long. The node allows for a failed write that has happened.
    pub(super) fn overdue(&mut self, now: Instant) -> Option<Input> {
        let error = self.hangs.clone();
        let failed = match self.progress {
            Progress::Loading(since) if now > since + PATIENCE => Input::Loaded(Err(error)),
            Progress::Storing(since) if now > since + PATIENCE => Input::Stored(Err(error)),
            _ => return None,
        };
        self.progress = Progress::Overdue;
        Some(failed)
    }

    /// Whether a job can become [overdue](Self::overdue).
    pub(super) const fn is_working(&self) -> bool {
        matches!(self.progress, Progress::Loading(_) | Progress::Storing(_))
    }

    /// Whether the thread has panicked.
    pub(super) fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }
}

/// Makes the thread check that nobody has deleted the file.
#[derive(Debug, Clone, Default)]
pub(super) struct StoreCheck(Weak<Sender<Job>>, PathBuf);

impl Reconciler for StoreCheck {
    const NAME: &str = "the check of the address store";
    /// The check of the state directory reports a disk that hangs.
    const WAITS: Duration = Duration::MAX;
    const SOURCE: Source = Source::FileNames;

    fn interval(&self) -> Duration {
        Duration::from_secs(1)
    }

    fn files(&self) -> Vec<PathBuf> {
        vec![self.1.clone()]
    }

    async fn run(&mut self) -> Findings {
        let (done, ended) = oneshot::channel();
        let sent = self.0.upgrade().map(|jobs| jobs.send(Job::Check(done)));
        sent.transpose().ignore("the driver checks the thread");
        ended.await.ignore("the thread only drops the sender");
        Ok(Vec::new())
    }
}

struct Worker {
    location: Location,
    store: Option<Store>,
    reports: mpsc::Sender<Report>,
    /// The file exists since the start. If it is missing later, an empty one would not know the
    /// addresses of running pods.
    is_created: bool,
    /// Whether restoring the file has failed.
    is_deleted: bool,
}

impl Worker {
    fn run(&mut self, queue: &Receiver<Job>) {
        for job in queue {
            match job {
                Job::Check(_done) => self.keep_file(),
                Job::Load => {
                    let loaded = self.load().map_err(|error| failed(&error));
                    self.report(DiskReport::Done(Input::Loaded(loaded)));
                }
                Job::Store(batch) => {
                    let stored = match &self.store {
                        Some(store) => self.write(store, &batch).map_err(|error| failed(&error)),
                        None => Err(RequestError::Disk("its file is not open".into())),
                    };
                    if stored.is_err() {
                        // After an error, redb has to be opened again.
                        self.store = None;
                    }
                    self.report(DiskReport::Done(Input::Stored(stored)));
                }
                Job::Close(closed) => {
                    self.store = None;
                    closed.send(()).ignore("the caller may have given up");
                    return;
                }
            }
        }
    }

    fn report(&self, report: DiskReport) {
        self.reports
            .blocking_send(Report::Disk(report))
            .ignore("fails only when the router stops");
    }

    fn load(&mut self) -> Result<Stored, StoreError> {
        let Location {
            state_dir,
            me,
            range,
        } = &self.location;
        // Closed first, because it is locked.
        self.store = None;
        if !self.is_created {
            Store::create(state_dir, me, *range)?;
        }
        let (store, stored) = match Store::open(state_dir) {
            // The node finds its addresses in the kernel, as without a state directory.
            Err(StoreError::Damaged { path, detail })
                if !self.is_created && durable::set_aside(&path, &detail).is_ok() =>
            {
                Store::create(state_dir, me, *range)?;
                Store::open(state_dir)?
            }
            opened => opened?,
        };
        self.is_created = true;
        self.store = Some(store);
        Ok(stored)
    }

    fn write(&self, store: &Store, batch: &Batch) -> Result<(), StoreError> {
        if batch.reset {
            store.reset(&self.location.me, self.location.range)?;
        }
        store.commit(&batch.writes)
    }

    /// Restores the file if somebody deleted or replaced it, because the next start would read it.
    fn keep_file(&mut self) {
        let moved = self.store.as_ref().filter(|store| !store.is_at_its_path());
        let Some(store) = moved else {
            if std::mem::take(&mut self.is_deleted) {
                self.report(DiskReport::Deleted(None));
            }
            return;
        };
        let written = store.restore();
        match written.and_then(|()| Store::open(&self.location.state_dir)) {
            Ok((store, _)) => {
                let file = store.path().display();
                tracing::warn!(%file, "address store was deleted or replaced; restored it");
                self.store = Some(store);
            }
            Err(error) => {
                self.is_deleted = true;
                self.report(DiskReport::Deleted(Some(failed(&error))));
            }
        }
    }
}

/// An error and its causes on one line.
fn failed(error: &StoreError) -> RequestError {
    let mut text = error.to_string();
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        text.push_str(&format!(" ({cause})"));
        source = cause.source();
    }
    RequestError::Disk(Arc::from(text))
}
