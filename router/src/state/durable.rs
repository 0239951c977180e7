//! Blocking access to the state directory: files that survive a crash, and a disk that fails.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use hostnet::errors::ResultExt as _;
use nix::errno::Errno;
use zeroize::Zeroizing;

use super::StateFile;

/// Size of the file that [`probe`] writes, in bytes.
const PROBE: usize = 64 << 10;
/// End of the names of damaged files.
pub(super) const DAMAGED: &str = ".damaged";
/// Time limit for each step of the start that writes to the disk.
pub const START_PATIENCE: Duration = Duration::from_secs(1);

/// The error of a disk that hangs.
pub fn hangs() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the disk does not answer")
}

/// Whether an error is about the disk, which may recover: it is full, read-only, hangs or fails.
pub fn is_of_disk(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    error.kind() == io::ErrorKind::TimedOut
        || matches!(
            errno,
            Some(Errno::ENOSPC | Errno::EDQUOT | Errno::EROFS | Errno::EIO)
        )
}

/// Whether the router can start although this error keeps it from writing to its state directory. A
/// new node needs a directory that is only full for now.
pub fn can_start(state_dir: &Path, error: &io::Error) -> bool {
    let is_known = StateFile::Identity.path(state_dir).exists();
    is_of_disk(error) && (is_known || error.kind() == io::ErrorKind::StorageFull)
}

/// Runs a step of the start that writes to a directory. A node whose identity is there may have
/// pods, so it waits only briefly.
///
/// # Errors
/// The step fails or hangs.
pub fn unless_hanging<T: Send + 'static>(
    dir: &Path,
    step: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if !StateFile::Identity.path(dir).exists() {
        return step(dir);
    }
    let ((done, result), dir) = (mpsc::channel(), dir.to_owned());
    std::thread::Builder::new()
        .spawn(move || done.send(step(&dir)).ignore("the wait has timed out"))?;
    result.recv_timeout(START_PATIENCE).map_err(|_| hangs())?
}

/// Finds out whether a directory can be written, without keeping anything. Only the test for
/// `space` writes: a read-only or frozen filesystem refuses to remove even a missing file.
///
/// # Errors
/// It cannot, or the disk is full.
pub fn probe(dir: &Path, space: bool) -> io::Result<()> {
    let file = dir.join(".writable");
    let written = match space {
        true => fs::write(&file, [0; PROBE]),
        false => Ok(()),
    };
    match fs::remove_file(&file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => written.and(Err(error)),
        _ => written,
    }
}

/// Renames a damaged file, so that the router can start without it.
///
/// # Errors
/// The directory cannot be written to.
pub fn set_aside(path: &Path, fault: &str) -> io::Result<()> {
    let mut aside = path.to_owned().into_os_string();
    aside.push(DAMAGED);
    fs::rename(path, &aside)?;
    let aside = Path::new(&aside).display();
    tracing::error!(path = %path.display(), fault, %aside, "file is damaged: continuing without it");
    Ok(())
}

/// Replaces the content of a file atomically, unless it is the same.
pub(super) fn write(dir: &Path, file: StateFile, content: &[u8]) -> io::Result<()> {
    let (path, draft) = (file.path(dir), file.draft(dir));
    if fs::metadata(&path).is_ok_and(|old| old.len() == content.len() as u64)
        && fs::read(&path).is_ok_and(|old| *Zeroizing::new(old) == content)
    {
        return Ok(());
    }
    let mode = match file {
        StateFile::Attachments | StateFile::Starts => 0o666,
        _ => 0o600,
    };
    // New pods wait for their records, and the kernel knows enough of them after a crash.
    let sync = |open: &File| match file {
        StateFile::Attachments => Ok(()),
        _ => open.sync_all(),
    };
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(mode);
    let written = options.open(&draft).and_then(|mut open| {
        if !open.metadata()?.is_file() {
            return Err(io::Error::other("its draft is not a regular file"));
        }
        open.write_all(content)?;
        sync(&open)?;
        fs::rename(&draft, &path)
    });
    // The draft is incomplete, and on a full disk it takes space.
    written.inspect_err(|_| fs::remove_file(&draft).ignore("the first error is returned"))?;
    sync(&File::open(dir)?)
}
