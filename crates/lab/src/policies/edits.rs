//! Tells how long the routers may still need to apply an edit of the policies.

use std::path::Path;
use std::time::{Duration, SystemTime};
use std::{fs, io};

/// A router looks at the files each second, and reads one once it has found it unchanged.
const READ_DELAY: Duration = Duration::from_secs(3);

/// The time from `now` until the last change in the directory is in force.
pub(crate) fn pending(directory: &Path, now: SystemTime) -> io::Result<Duration> {
    // A file that is removed or renamed changes the directory.
    let mut last = fs::metadata(directory)?.modified()?;
    for entry in fs::read_dir(directory)? {
        last = last.max(entry?.metadata()?.modified()?);
    }
    let age = now.duration_since(last).unwrap_or_default();
    Ok(READ_DELAY.saturating_sub(age))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_change_of_a_file_or_of_the_directory_counts() {
        let directory = tempfile::tempdir().unwrap();
        let file = fs::File::create(directory.path().join("a.yaml")).unwrap();
        let folder = fs::File::open(directory.path()).unwrap();
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        for (of_file, of_folder, left) in [(10, 10, 0), (99, 10, 2), (10, 98, 1), (500, 10, 3)] {
            file.set_modified(at(of_file)).unwrap();
            folder.set_modified(at(of_folder)).unwrap();
            let pending = pending(directory.path(), at(100)).unwrap();
            assert_eq!(pending.as_secs(), left, "{of_file} {of_folder}");
        }
    }
}
