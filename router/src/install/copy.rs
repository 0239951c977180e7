//! Replaces files atomically, and compares them without loading them into memory.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use hostnet::errors::ResultExt as _;

/// Bytes read at a time.
const BLOCK: usize = 64 << 10;

/// Changes whenever a file is written or replaced. The kernel sets the last of these itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    device: u64,
    inode: u64,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl Stamp {
    pub(super) fn of(file: &Path) -> io::Result<Self> {
        fs::metadata(file).map(|facts| Self::from(&facts))
    }

    /// Does not follow a symbolic link. `None` if nothing has this name.
    pub(super) fn of_entry(file: &Path) -> Option<Self> {
        let facts = fs::symlink_metadata(file).ok()?;
        Some(Self::from(&facts))
    }
}

impl From<&fs::Metadata> for Stamp {
    fn from(facts: &fs::Metadata) -> Self {
        Self {
            device: facts.dev(),
            inode: facts.ino(),
            size: facts.size(),
            modified: (facts.mtime(), facts.mtime_nsec()),
            changed: (facts.ctime(), facts.ctime_nsec()),
        }
    }
}

/// Whether `other` consists of the content of `one` and the `trailer`.
pub(super) fn are_equal(one: &Path, trailer: &[u8], other: &Path) -> io::Result<bool> {
    let (one, other) = (File::open(one)?, File::open(other)?);
    if one.metadata()?.size() + trailer.len() as u64 != other.metadata()?.size() {
        return Ok(false);
    }
    let mut one = BufReader::with_capacity(BLOCK, one.chain(trailer));
    let mut other = BufReader::with_capacity(BLOCK, other);
    loop {
        let (left, right) = (one.fill_buf()?, other.fill_buf()?);
        let len = left.len().min(right.len());
        if len == 0 || left[..len] != right[..len] {
            return Ok(left.is_empty() && right.is_empty());
        }
        one.consume(len);
        other.consume(len);
    }
}

/// Where a new version is written. It stays there if the process is killed meanwhile.
pub(super) fn draft(file: &Path) -> PathBuf {
    file.with_extension("weft-new")
}

/// Replaces a file atomically. Running programs keep the old one.
pub(super) fn replace(
    file: &Path,
    mode: u32,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let publish = |draft: &Path| fs::rename(draft, file).map(|()| true);
    write_draft(file, mode, write, publish).map(drop)
}

/// Like [`replace`], for a file that other programs write too. Returns false and leaves the file
/// alone if its [`Stamp::of_entry`] is no longer `seen`.
pub(super) fn replace_unchanged(
    file: &Path,
    seen: Option<Stamp>,
    mode: u32,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<bool> {
    write_draft(file, mode, write, |draft| {
        if Stamp::of_entry(file) != seen {
            return Ok(false);
        }
        fs::rename(draft, file).map(|()| true)
    })
}

fn write_draft(
    file: &Path,
    mode: u32,
    write: impl FnOnce(&mut File) -> io::Result<()>,
    publish: impl FnOnce(&Path) -> io::Result<bool>,
) -> io::Result<bool> {
    let draft = draft(file);
    let published = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        // The directory's owner must not redirect root's write.
        .custom_flags(nix::libc::O_NOFOLLOW)
        .mode(mode)
        .open(&draft)
        .and_then(|mut out| {
            write(&mut out)?;
            out.set_permissions(Permissions::from_mode(mode))?;
            out.sync_all()
        })
        .and_then(|()| publish(&draft));
    match (&published, file.parent()) {
        (Ok(true), Some(dir)) => File::open(dir)?.sync_all()?,
        _ => fs::remove_file(&draft).ignore("runtimes ignore drafts"),
    }
    published
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_changes_during_a_write_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        for theirs in ["created", "written again"] {
            let seen = Stamp::of_entry(&file);
            let is_replaced = replace_unchanged(&file, seen, 0o600, |_| fs::write(&file, theirs));
            assert!(!is_replaced.unwrap());
            assert_eq!(fs::read_to_string(&file).unwrap(), theirs);
            assert!(!draft(&file).exists());
        }
    }

    #[test]
    fn link_in_place_of_the_draft_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let (file, other) = (dir.path().join("file"), dir.path().join("other"));
        std::os::unix::fs::symlink(&other, draft(&file)).unwrap();
        assert!(replace(&file, 0o600, |_| Ok(())).is_err());
        replace(&file, 0o600, |_| Ok(())).unwrap();
        assert!(file.is_file() && !other.exists());
    }

    #[test]
    fn files_are_compared_to_their_last_byte() {
        let dir = tempfile::tempdir().unwrap();
        let (one, other) = (dir.path().join("one"), dir.path().join("other"));
        let mut bytes = vec![7; 3 * BLOCK + 1];
        fs::write(&one, &bytes).unwrap();
        fs::write(&other, &bytes).unwrap();
        assert!(are_equal(&one, b"", &other).unwrap());
        *bytes.last_mut().unwrap() = 8;
        fs::write(&other, &bytes).unwrap();
        assert!(!are_equal(&one, b"", &other).unwrap());
        fs::write(&other, &bytes[1..]).unwrap();
        assert!(!are_equal(&one, b"", &other).unwrap());
        assert!(are_equal(&one, b"", &dir.path().join("missing")).is_err());
    }
}
