//! The owner of the small files in the state directory. Nobody else waits for the disk.
//!
//! [`StateDir::store`] only replaces a file's next content. A file has a thread while it is being
//! written, so one that hangs or syncs does not delay the others.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep_until, timeout};
use wire::Trouble;
use zeroize::Zeroizing;

use super::lock::Lock;
use super::{PATIENCE, StateFile, durable};
use crate::conditions::Conditions;
use crate::reconcile::changes::{Changes, Source};
use crate::reconcile::liveness::Loops;

/// Interval between checks of the directory, and between attempts to write a file. Nothing announces
/// that a disk has become read-only.
const INTERVAL: Duration = Duration::from_secs(5);
/// The same after an error, or after the directory was deleted.
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between checks for free space, in turns. They write to the disk.
const PROBE_TURNS: u32 = 12;

/// The state directory. Clones share it.
#[derive(Debug, Clone)]
pub struct StateDir(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    slots: [watch::Sender<Slot>; StateFile::ALL.len()],
}

/// The state of one file.
#[derive(Debug, Default)]
struct Slot {
    /// The latest change, until it is on disk.
    unsaved: Option<Arc<Change>>,
    /// Whether changes stay in memory.
    is_deferred: bool,
    /// Numbers of the last attempt that was requested, and of the last one that has ended.
    requested: u64,
    ended: u64,
    /// Why that one failed.
    error: Option<Arc<io::Error>>,
    /// When the running attempt began.
    writing: Option<Instant>,
    /// The saved file. An open file stays readable after it is deleted, and needs no memory.
    open: Option<Arc<File>>,
}

enum Change {
    Write(Zeroizing<Vec<u8>>),
    WriteAt(u64, Vec<u8>),
    Remove,
    /// Opens the file, or writes it again if it was deleted.
    Keep,
}

impl std::fmt::Debug for Change {
    /// Omits the content, which may be a key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Change").finish_non_exhaustive()
    }
}

/// What a check of the directory has found.
#[derive(Default)]
struct Check {
    turn: u32,
    /// `None` if the directory cannot be read.
    names: Option<BTreeSet<String>>,
    /// Replaces a lock whose file was deleted.
    lock: Option<Lock>,
}

impl StateDir {
    /// The directory at this path. Does not touch the disk.
    pub fn new(path: &Path) -> Self {
        Self(Arc::new(Inner {
            path: path.to_owned(),
            slots: Default::default(),
        }))
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Replaces the content of a file, and returns at once. A failed write is repeated.
    pub fn store(&self, file: StateFile, content: Vec<u8>) {
        self.request(file, Some(Change::Write(Zeroizing::new(content))));
    }

    /// Writes into an existing file, and returns at once. Its last change has to be
    /// [saved](Self::saved).
    pub fn store_at(&self, file: StateFile, offset: u64, content: Vec<u8>) {
        self.request(file, Some(Change::WriteAt(offset, content)));
    }

    /// Removes a file, and returns at once.
    pub fn remove(&self, file: StateFile) {
        self.request(file, Some(Change::Remove));
    }

    /// Keeps changes of a file in memory, or writes them. Deferring has to precede the first change.
    pub fn defer(&self, file: StateFile, is_deferred: bool) {
        self.slot(file)
            .send_modify(|slot| slot.is_deferred = is_deferred);
        self.request(file, None);
    }

    /// Whether changes of a file stay in memory.
    pub fn is_deferred(&self, file: StateFile) -> bool {
        self.slot(file).borrow().is_deferred
    }

    /// Waits until the disk has the changes of a file so far. Repeats a write that has failed.
    ///
    /// # Errors
    /// The write fails, or takes longer than `limit`. Fails at once if the file is known to hang.
    pub async fn saved(&self, file: StateFile, limit: Duration) -> io::Result<()> {
        self.request(file, None);
        let mut slot = self.slot(file).subscribe();
        let requested = slot.borrow().requested;
        let ended = async {
            // Each attempt has its own time. An earlier one may still be running.
            loop {
                let writing = match &*slot.borrow_and_update() {
                    slot if slot.ended >= requested => return Some(slot.error.clone()),
                    slot => slot.writing,
                };
                let taken = writing.map_or(Duration::ZERO, |at| at.elapsed());
                timeout(PATIENCE.checked_sub(taken)?, slot.changed())
                    .await
                    .ok()?
                    .ok()?;
            }
        };
        let ended = timeout(limit, ended).await.ok().flatten();
        let error = ended.unwrap_or_else(|| Some(Arc::new(durable::hangs())));
        error.map_or(Ok(()), |error| Err(io::Error::new(error.kind(), error)))
    }

    /// Like [`saved`](Self::saved), for all files.
    ///
    /// # Errors
    /// That of the first file that is not saved, with the names of all of them.
    pub async fn flush(&self, limit: Duration) -> io::Result<()> {
        let results = join_all(StateFile::ALL.map(|file| self.saved(file, limit))).await;
        let results = StateFile::ALL.into_iter().zip(results);
        let failed = results.filter_map(|(file, result)| Some((file.name(), result.err()?)));
        let (names, errors): (Vec<_>, Vec<_>) = failed.unzip();
        errors.first().map_or(Ok(()), |error| {
            let text = format!("{error} (not saved: {})", names.join(", "));
            Err(io::Error::new(error.kind(), text))
        })
    }

    /// Restores deleted files, repeats failed writes, and raises the `state_*` conditions. Never
    /// returns.
    pub async fn keep(
        self,
        conditions: Conditions,
        changes: Changes,
        loops: Loops,
    ) -> &'static str {
        let mut check = Check::default();
        loop {
            let begun = tokio::time::Instant::now();
            check = self.take_turn(check, &conditions, PATIENCE).await;
            // The address store's task watches a file of this directory.
            let source = match conditions.first_of(&[Trouble::StateLost, Trouble::StateFull]) {
                Some(_) => Source::Timer,
                None => Source::FileNames,
            };
            tokio::select! {
                () = changes.due(source, &loops, REPAIR_INTERVAL, begun) => {}
                () = sleep_until(loops.next(INTERVAL)) => {}
            }
        }
    }

    async fn take_turn(&self, mut check: Check, conditions: &Conditions, limit: Duration) -> Check {
        let own = self.clone();
        let mut checking = spawn_blocking(move || (own.check(&mut check), check));
        let checked = match timeout(limit, &mut checking).await {
            Ok(checked) => checked,
            Err(_) => {
                self.report(conditions, Err(durable::hangs()), false);
                checking.await
            }
        };
        let (result, check) = checked.unwrap_or_else(|error| (Err(error.into()), Check::default()));
        let mut is_lost = true;
        if let Some(names) = &check.names {
            let is_open = |file| self.slot(file).borrow().open.is_some();
            is_lost = is_open(StateFile::Identity) && !names.contains(StateFile::Identity.name());
            for file in StateFile::ALL {
                // `weft cni uninstall --forget-password` deletes these on purpose.
                let may_go = StateFile::OF_PASSWORD.contains(&file) && !is_lost;
                match (names.contains(file.name()), is_open(file)) {
                    (false, true) if may_go => {}
                    (false, true) | (true, false) => self.request(file, Some(Change::Keep)),
                    _ => {}
                }
            }
            self.report_damaged(conditions, names);
        }
        self.report(conditions, self.flush(limit).await.and(result), is_lost);
        check
    }

    /// Lists the directory, after creating it if it was deleted, and tests that it is writable.
    fn check(&self, check: &mut Check) -> io::Result<()> {
        let dir = self.path();
        check.names = None;
        let entries = fs::read_dir(dir).or_else(|_| {
            fs::create_dir_all(dir)?;
            fs::read_dir(dir)
        });
        let names = entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        let names = check.names.insert(names.collect::<io::Result<_>>()?);
        // A failed probe is repeated in the next turn.
        durable::probe(dir, check.turn == 0)?;
        check.turn = (check.turn + 1) % PROBE_TURNS;
        if !names.contains(Lock::STATE) {
            check.lock = Some(Lock::of_state(dir).map_err(io::Error::other)?);
        }
        Ok(())
    }

    fn report(&self, conditions: &Conditions, result: io::Result<()>, is_lost: bool) {
        let dir = self.path().display();
        let Err(error) = result else {
            conditions.clear(Trouble::StateLost);
            return conditions.clear(Trouble::StateFull);
        };
        if is_lost {
            let message = format!(
                "the state directory {dir} was deleted or cannot be read, and cannot be restored: \
                 {error}. Make it writable before this router restarts, or it starts as a new node"
            );
            return conditions.raise(Trouble::StateLost, message);
        }
        let remedy = match error.kind() {
            io::ErrorKind::TimedOut => format!("Check the disk (findmnt -T {dir}; dmesg)"),
            _ => format!("Free space there (df -h {dir}), or make it writable"),
        };
        let message = format!(
            "the state directory {dir} cannot be written: {error}. Running pods are not affected, \
             but new ones may not start. {remedy}"
        );
        conditions.clear(Trouble::StateLost);
        conditions.raise(Trouble::StateFull, message);
    }

    /// Raises a condition while there are files that were set aside.
    fn report_damaged(&self, conditions: &Conditions, names: &BTreeSet<String>) {
        let damaged = names.iter().filter(|name| name.ends_with(durable::DAMAGED));
        let files = damaged.map(|name| self.path().join(name).display().to_string());
        let files = files.collect::<Vec<_>>().join(" ");
        if files.is_empty() {
            return conditions.clear(Trouble::StateDamaged);
        }
        let message = format!(
            "files of the state directory were damaged, so the router set them aside and started \
             without them: {files}. Running pods keep their addresses. Check the disk, then run: \
             rm {files}"
        );
        conditions.raise(Trouble::StateDamaged, message);
    }

    fn slot(&self, file: StateFile) -> &watch::Sender<Slot> {
        &self.0.slots[file as usize]
    }

    /// Requests an attempt to make this change, or else the one that has failed.
    fn request(&self, file: StateFile, change: Option<Change>) {
        self.slot(file).send_if_modified(|slot| {
            // An unsaved change writes the file anyway.
            let is_needed = |change: &_| !matches!(change, Change::Keep) || slot.unsaved.is_none();
            match change.filter(is_needed) {
                Some(change) => slot.unsaved = Some(Arc::new(change)),
                None if slot.unsaved.is_none() || slot.writing.is_some() => return false,
                None => {}
            }
            if slot.is_deferred {
                return false;
            }
            slot.requested += 1;
            if slot.writing.is_none() {
                let own = self.clone();
                let thread = std::thread::Builder::new().name("state".to_owned());
                match thread.spawn(move || while own.attempt(file) {}) {
                    Ok(_) => slot.writing = Some(Instant::now()),
                    Err(error) => (slot.ended, slot.error) = (slot.requested, Some(error.into())),
                }
            }
            true
        });
    }

    /// Makes the latest change of a file. Returns whether there is a newer one.
    fn attempt(&self, file: StateFile) -> bool {
        // Closing a deleted file waits for the disk, so `before` outlives the lock.
        let (number, change, before) = {
            let slot = self.slot(file).borrow();
            (slot.requested, slot.unsaved.clone(), slot.open.clone())
        };
        let Some(change) = change else {
            return false;
        };
        let result = apply(self.path(), file, &change, before.as_deref());
        let mut has_newer = false;
        self.slot(file).send_modify(|slot| {
            has_newer = slot.requested != number;
            slot.ended = number;
            slot.writing = has_newer.then(Instant::now);
            slot.error = result.map(|open| slot.open = open).err().map(Arc::new);
            slot.unsaved.take_if(|_| !has_newer && slot.error.is_none());
        });
        has_newer
    }
}

/// Makes a change, and opens the resulting file. `before` is the file that was saved last.
fn apply(
    dir: &Path,
    file: StateFile,
    change: &Change,
    before: Option<&File>,
) -> io::Result<Option<Arc<File>>> {
    let path = file.path(dir);
    match (change, before) {
        (Change::Write(content), _) => durable::write(dir, file, content)?,
        (Change::WriteAt(offset, content), _) => {
            let open = File::options().write(true).open(&path)?;
            open.write_all_at(content, *offset)?;
            open.sync_data()?;
        }
        (Change::Remove, _) => {
            // A read-only disk refuses to remove even a missing file.
            if path.try_exists()? {
                fs::remove_file(&path)?;
            }
            return Ok(None);
        }
        (Change::Keep, _) if path.try_exists()? => {}
        (Change::Keep, None) => return Ok(None),
        (Change::Keep, Some(mut deleted)) => {
            let mut content = Zeroizing::new(Vec::new());
            deleted.rewind()?;
            deleted.read_to_end(&mut content)?;
            durable::write(dir, file, &content)?;
            tracing::warn!(file = %path.display(), "state file was deleted; restored it");
        }
    }
    Ok(Some(Arc::new(File::open(path)?)))
}
