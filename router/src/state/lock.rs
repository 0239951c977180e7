//! Makes sure that a state directory and an API socket have only one router.

use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use hostnet::errors::ResultExt as _;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

use crate::state::durable;

/// Anybody who can read a file can lock it (flock(2)), and so prevent the router from starting.
const MODE: u32 = 0o600;

/// A lock file. The lock is released when this is dropped or the process dies.
#[derive(Debug)]
pub struct Lock {
    _file: Flock<File>,
}

/// Why a lock could not be taken.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process holds it.
    #[error("another router ({holder}) uses {what} {}: stop it, or set {flag} to another path", path.display())]
    Held {
        /// What the lock protects.
        what: &'static str,
        /// The path of what the lock protects.
        path: PathBuf,
        /// The process that has the lock, from the file.
        holder: String,
        /// The flag for another path.
        flag: &'static str,
    },
    /// The file cannot be created or locked.
    #[error("cannot lock {}: {error}: check that its directory is writable", path.display())]
    Io {
        /// The lock file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
}

impl Lock {
    /// Name of the lock file in the state directory.
    pub const STATE: &str = "lock";

    /// Takes the lock of a state directory.
    ///
    /// # Errors
    /// See [`Lock::take`].
    pub fn of_state(dir: &Path) -> Result<Self, LockError> {
        let file = dir.join(Self::STATE);
        Self::take(&file, "the state directory", dir, "--state-dir")
    }

    /// Whether a router has the lock of a state directory. This only reads, so it needs no thread
    /// for a disk that hangs, and the caller can fork.
    pub fn is_state_held(dir: &Path) -> bool {
        let open = File::open(dir.join(Self::STATE)).or_else(|_| File::open(dir));
        let locked = open.map(|file| Flock::lock(file, FlockArg::LockSharedNonblock));
        matches!(locked, Ok(Err((_, Errno::EWOULDBLOCK))))
    }

    /// Takes the lock `file`, which protects `path`. `what` and `flag` are for the error text.
    ///
    /// # Errors
    /// Another process has the lock, or the file cannot be created.
    pub fn take(
        file: &Path,
        what: &'static str,
        path: &Path,
        flag: &'static str,
    ) -> Result<Self, LockError> {
        let io = |error| LockError::Io {
            path: file.to_owned(),
            error,
        };
        let (dir, own) = (file.parent().unwrap_or(path), file.to_owned());
        let open = durable::unless_hanging(dir, move |_| {
            let mut options = OpenOptions::new();
            options.read(true).write(true).create(true).truncate(false);
            let open = options.mode(MODE).open(own)?;
            // An earlier version created it readable for all users.
            open.set_permissions(Permissions::from_mode(MODE))?;
            Ok(open)
        });
        // A disk that is full, read-only or frozen does not keep the router from starting.
        let open = open.or_else(|error| match durable::is_of_disk(&error) {
            true => File::open(file).or_else(|_| File::open(dir)),
            false => Err(error),
        });
        let open = open.map_err(io)?;
        match Flock::lock(open, FlockArg::LockExclusiveNonblock) {
            Ok(mut file) => {
                file.set_len(0)
                    .and_then(|()| writeln!(file, "process {}", std::process::id()))
                    .ignore("only an error message needs the process ID");
                Ok(Self { _file: file })
            }
            Err((mut file, Errno::EWOULDBLOCK)) => {
                let mut holder = String::new();
                file.rewind()
                    .and_then(|()| file.take(100).read_to_string(&mut holder))
                    .ignore("the holder is called unknown");
                let holder = match holder.trim() {
                    "" => "unknown process".to_owned(),
                    holder => holder.to_owned(),
                };
                Err(LockError::Held {
                    what,
                    path: path.to_owned(),
                    holder,
                    flag,
                })
            }
            Err((_, errno)) => Err(io(errno.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_lock_fails_and_names_the_holder() {
        let dir = tempfile::tempdir().unwrap();
        let take = || Lock::of_state(dir.path());
        assert!(!Lock::is_state_held(dir.path()));
        let held = take().unwrap();
        assert!(Lock::is_state_held(dir.path()));
        let text = take().unwrap_err().to_string();
        assert!(
            text.contains(&format!("process {}", std::process::id())),
            "{text}"
        );
        assert!(text.contains("--state-dir"), "{text}");
        drop(held);
        assert!(!Lock::is_state_held(dir.path()));
        take().unwrap();
    }

    #[test]
    fn other_users_cannot_take_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["new", "old"] {
            let file = dir.path().join(name);
            if name == "old" {
                std::fs::write(&file, "").unwrap();
                std::fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
            }
            let _held = Lock::take(&file, "the socket", dir.path(), "--socket").unwrap();
            let mode = std::fs::metadata(&file).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
    }
}
