//! A disk that tests can fill.

use std::path::Path;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

/// Runs a test on a disk of `size`, such as `4m`. Only the test's thread sees the mount.
pub(crate) fn on_small_disk(size: &str, test: impl FnOnce(&Path) + Send) {
    let dir = tempfile::tempdir().unwrap();
    let run = || {
        unshare(CloneFlags::CLONE_NEWNS).expect("this test needs root: it mounts a small disk");
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        let size = format!("size={size}");
        let (tmpfs, flags) = (Some("tmpfs"), MsFlags::empty());
        mount(tmpfs, dir.path(), tmpfs, flags, Some(size.as_str())).unwrap();
        test(dir.path());
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap());
}
