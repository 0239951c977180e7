//! A FIFO in place of a file's draft makes its write hang.

use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};

use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use proptest::prelude::*;

use super::*;
use crate::reconcile::tests::{held, paused};
use crate::state::small_disk::on_small_disk;

/// Time limit for a write that cannot end.
const SHORT: Duration = Duration::from_millis(20);

/// The clock stands still, so a slow disk does not count as one that hangs.
fn block_on<T>(test: impl Future<Output = T>) -> T {
    paused(held(test))
}

impl StateDir {
    /// Waits until all files are saved.
    pub(crate) fn settle(&self) {
        block_on(self.flush(PATIENCE)).unwrap();
    }
}

/// A directory with its watcher.
struct Watched {
    state: StateDir,
    conditions: Conditions,
    check: Check,
}

impl Watched {
    fn new(dir: &Path) -> Self {
        Self {
            state: StateDir::new(dir),
            conditions: Conditions::default(),
            check: Check::default(),
        }
    }

    /// Returns the conditions afterwards.
    async fn turn(&mut self, limit: Duration) -> Vec<Trouble> {
        let check = std::mem::take(&mut self.check);
        self.check = self.state.take_turn(check, &self.conditions, limit).await;
        self.conditions.kinds().into_iter().collect()
    }

    fn content(&self, file: StateFile) -> Option<Vec<u8>> {
        file.read(self.state.path())
    }
}

/// Lets the write that waits for this FIFO go on, and waits until its thread has ended.
async fn end_hang(state: &StateDir, file: StateFile) {
    let mut options = fs::OpenOptions::new();
    options.read(true).custom_flags(OFlag::O_NONBLOCK.bits());
    let _reader = options.open(file.draft(state.path())).unwrap();
    let mut slot = state.slot(file).subscribe();
    slot.wait_for(|slot| slot.writing.is_none()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn file_that_hangs_is_a_condition_and_delays_no_other() {
    for hanging in StateFile::ALL {
        let dir = tempfile::tempdir().unwrap();
        let mut watched = Watched::new(dir.path());
        let state = watched.state.clone();
        mkfifo(&hanging.draft(dir.path()), Mode::S_IRWXU).unwrap();
        for content in ["first", "latest"] {
            for file in StateFile::ALL {
                state.store(file, content.into());
            }
        }
        for file in StateFile::ALL.into_iter().filter(|file| *file != hanging) {
            held(state.saved(file, PATIENCE)).await.unwrap();
            assert_eq!(watched.content(file).unwrap(), b"latest");
        }
        let error = state.saved(hanging, SHORT).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(watched.turn(SHORT).await, [Trouble::StateFull]);
        let message = watched.conditions.message(Trouble::StateFull).unwrap();
        let cause = format!("does not answer (not saved: {})", hanging.name());
        assert!(message.contains(&cause), "{message}");

        end_hang(&state, hanging).await;
        assert_eq!(held(watched.turn(PATIENCE)).await, []);
        assert_eq!(watched.content(hanging).unwrap(), b"latest");
    }
}

#[tokio::test(start_paused = true)]
async fn nobody_waits_for_a_file_that_is_known_to_hang() {
    let state = StateDir::new(Path::new("/nowhere"));
    state.slot(StateFile::Attachments).send_modify(|slot| {
        slot.writing = Instant::now().checked_sub(PATIENCE);
    });
    state.store(StateFile::Attachments, Vec::new());
    let began = tokio::time::Instant::now();
    let saved = state.saved(StateFile::Attachments, PATIENCE).await;
    assert_eq!(saved.unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn full_disk_keeps_the_old_content_until_there_is_space() {
    on_small_disk("1m", |dir| {
        block_on(async {
            let mut watched = Watched::new(dir);
            let store = |state: &StateDir, content: &str| {
                StateFile::ALL.map(|file| state.store(file, content.into()))
            };
            store(&watched.state, "old");
            assert_eq!(watched.turn(PATIENCE).await, []);
            fs::write(dir.join("ballast"), vec![0; 1 << 20]).unwrap_err();
            store(&watched.state, "new");
            assert_eq!(watched.turn(PATIENCE).await, [Trouble::StateFull]);
            for file in StateFile::ALL {
                let error = watched.state.saved(file, PATIENCE).await.unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::StorageFull);
                assert_eq!(watched.content(file).unwrap(), b"old");
            }
            fs::remove_file(dir.join("ballast")).unwrap();
            assert_eq!(watched.turn(PATIENCE).await, []);
            for file in StateFile::ALL {
                assert_eq!(watched.content(file).unwrap(), b"new");
            }
        });
    });
}

#[tokio::test(start_paused = true)]
async fn deleted_directory_is_a_condition_until_it_is_restored() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("state");
    fs::create_dir(&dir).unwrap();
    // From an earlier run.
    for file in StateFile::ALL {
        fs::write(file.path(&dir), file.name()).unwrap();
    }
    let mut watched = Watched::new(&dir);
    assert_eq!(held(watched.turn(PATIENCE)).await, []);
    fs::remove_dir_all(&dir).unwrap();
    fs::write(&dir, "in the way").unwrap();
    assert_eq!(held(watched.turn(PATIENCE)).await, [Trouble::StateLost]);
    fs::remove_file(&dir).unwrap();
    assert_eq!(held(watched.turn(PATIENCE)).await, []);
    for file in StateFile::ALL {
        assert_eq!(watched.content(file).unwrap(), file.name().as_bytes());
        let is_private = fs::metadata(file.path(&dir)).unwrap().mode() & 0o777 == 0o600;
        assert!(is_private || matches!(file, StateFile::Attachments | StateFile::Starts));
    }
    assert!(Lock::of_state(&dir).is_err(), "another router could start");

    fs::remove_file(StateFile::Keys.path(&dir)).unwrap();
    fs::write(dir.join("ipam.redb.damaged"), "").unwrap();
    assert_eq!(held(watched.turn(PATIENCE)).await, [Trouble::StateDamaged]);
    assert_eq!(watched.content(StateFile::Keys), None);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Whatever happens between two turns, the files end up with their latest content.
    #[test]
    fn files_have_their_latest_content(
        steps in prop::collection::vec((0..StateFile::ALL.len(), 0..6, 0..3_usize), 1..40),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut watched = Watched::new(dir.path());
        let mut latest = vec![None; StateFile::ALL.len()];
        block_on(async {
            for (index, step, len) in steps {
                let file = StateFile::ALL[index];
                match step {
                    0 | 1 => {
                        watched.state.store(file, vec![b'x'; len]);
                        latest[index] = Some(vec![b'x'; len]);
                    }
                    2 => {
                        watched.state.remove(file);
                        latest[index] = None;
                    }
                    3 => assert_eq!(watched.turn(PATIENCE).await, []),
                    _ => {
                        watched.state.saved(file, PATIENCE).await.unwrap();
                        fs::write(file.draft(dir.path()), "a longer half").unwrap();
                        if !StateFile::OF_PASSWORD.contains(&file) {
                            drop(fs::remove_file(file.path(dir.path())));
                        }
                    }
                }
            }
            assert_eq!(watched.turn(PATIENCE).await, []);
        });
        prop_assert_eq!(StateFile::ALL.map(|file| watched.content(file)).to_vec(), latest);
    }
}
