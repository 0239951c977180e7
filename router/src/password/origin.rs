//! Recognises the password file from which the stored keys were derived.
//!
//! Deriving them again takes a quarter of a start's CPU time, and 64 MiB. A hash of the password
//! would spare that too, but would let its reader test guesses without Argon2.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use mesh::noise::Psk;
use ring::digest::{Context, SHA256};

use crate::state::identity::hex;
use crate::state::{StateDir, StateFile};

/// One version of a file: its device, inode and time of change. No write or copy preserves that.
#[derive(PartialEq, Eq)]
pub(crate) struct Origin(String);

impl Origin {
    /// Calls `read`, and returns the version of the file that it has seen, if that is certain.
    pub(super) fn during<T>(file: &Path, read: impl FnOnce() -> T) -> (T, Option<Self>) {
        let (before, result, after) = (Self::of(file), read(), Self::of(file));
        (
            result,
            before.filter(|before| after.as_ref() == Some(before)),
        )
    }

    /// `None` if the time has whole seconds, as in squashfs. Two builds of an image may share it.
    fn of(file: &Path) -> Option<Self> {
        let file = fs::metadata(file).ok().filter(|it| it.ctime_nsec() != 0)?;
        let version = (file.dev(), file.ino(), file.ctime(), file.ctime_nsec());
        Some(Self(format!("{version:?}")))
    }

    /// Whether an earlier start has derived these keys from this version of the file.
    pub(super) fn has_derived(&self, keys: &[Psk], state_dir: &Path) -> bool {
        StateFile::KeysOrigin.read(state_dir) == Some(self.record(keys))
    }

    /// Notes that these keys are derived from this version of the file.
    pub(super) fn store(&self, keys: &[Psk], state: &StateDir) {
        state.store(StateFile::KeysOrigin, self.record(keys));
    }

    /// Covers the keys, because a running router replaces them.
    fn record(&self, keys: &[Psk]) -> Vec<u8> {
        let mut hash = Context::new(&SHA256);
        hash.update(self.0.as_bytes());
        for key in keys {
            hash.update(key.bytes());
        }
        hex(hash.finish().as_ref()).into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_the_same_file_and_keys_match() {
        let dir = tempfile::tempdir().unwrap();
        let [older, file, link] = ["older", "file", "link"].map(|name| dir.path().join(name));
        fs::write(&older, "one").unwrap();
        fs::write(&file, "two").unwrap();
        symlink(&file, &link).unwrap();
        let (state, keys) = (StateDir::new(dir.path()), [Psk::new([1; 32])]);
        let matches = |file, keys| Origin::of(file).unwrap().has_derived(keys, dir.path());
        assert!(!matches(&link, &keys));
        Origin::of(&link).unwrap().store(&keys, &state);
        state.settle();
        assert!(matches(&link, &keys) && matches(&file, &keys));
        assert!(!matches(&older, &keys));
        let other_keys = [Psk::new([2; 32])];
        assert!(!matches(&file, &other_keys));

        fs::remove_file(&link).unwrap();
        symlink(&older, &link).unwrap();
        assert!(!matches(&link, &keys));

        // As `cp -p` does, after a tick of the filesystem's clock.
        let modified = fs::metadata(&file).unwrap().modified().unwrap();
        std::thread::sleep(Duration::from_millis(20));
        fs::write(&file, "six").unwrap();
        let written = fs::File::open(&file).unwrap();
        written.set_modified(modified).unwrap();
        assert!(!matches(&file, &keys));
    }

    #[test]
    fn a_file_that_is_replaced_during_its_read_has_no_origin() {
        let dir = tempfile::tempdir().unwrap();
        let [file, next] = ["file", "next"].map(|name| dir.path().join(name));
        fs::write(&file, "one").unwrap();
        fs::write(&next, "two").unwrap();
        assert!(Origin::during(&file, || ()).1.is_some());
        let replace = || fs::rename(&next, &file).unwrap();
        assert!(Origin::during(&file, replace).1.is_none());
    }
}
