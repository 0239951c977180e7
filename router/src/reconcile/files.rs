//! Follows files with inotify(7). It watches inodes, so each directory and each symbolic link on a
//! file's path needs a watch too: Kubernetes replaces a link, and editors rename.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use hostnet::errors::ResultExt as _;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::time::sleep;

use super::changes::{Changes, NOTICE_PAUSE, Source};
use crate::shared::readable::Readable;

/// Most paths that one task watches. A task with more, or with a loop of links, polls.
const MAX_PATHS: u32 = 512;
/// The filesystems on which this kernel sees each change (statfs(2)): ext4, XFS, Btrfs, F2FS, ZFS,
/// tmpfs and overlayfs.
const LOCAL_FILESYSTEMS: [i128; 7] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0xf2f5_2010,
    0x2fc1_2fc1,
    0x0102_1994,
    0x794c_7630,
];
const REMOVAL_EVENTS: WatchFlags = WatchFlags::DELETE_SELF.union(WatchFlags::MOVE_SELF);
const CREATION_EVENTS: WatchFlags = WatchFlags::CREATE.union(WatchFlags::MOVED_TO);
const CONTENT_EVENTS: WatchFlags = CREATION_EVENTS
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVED_FROM)
    .union(WatchFlags::MODIFY)
    .union(WatchFlags::ATTRIB);

/// The router's inotify instance. All programs of a user share 128 by default. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct FileWatch(Arc<OnceLock<Arc<OwnedFd>>>);

impl FileWatch {
    /// Opens the instance, and announces its events. Never returns.
    pub(super) async fn listen(self, changes: Changes) -> &'static str {
        let opened = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK);
        let opened = opened.map(Arc::new).map_err(io::Error::from);
        let opened = opened.and_then(Readable::new);
        let Some(mut events) = opened.or_warn("polling files, because inotify is unavailable")
        else {
            return std::future::pending().await;
        };
        self.0.get_or_init(|| Arc::clone(events.get_mut()));
        loop {
            // An overflow of the queue is an event too.
            while rustix::io::read(events.get_mut(), &mut [0; 4096]).is_ok() {}
            changes.of_files();
            sleep(NOTICE_PAUSE).await;
            events.wait().await;
        }
    }

    /// Watches what these paths lead to now. Returns the source of their next change, which is
    /// [`Source::Timer`] if inotify may miss it. Blocks.
    pub fn watch(&self, source: Source, paths: &[PathBuf]) -> Source {
        let Some(inotify) = self.0.get() else {
            return Source::Timer;
        };
        let (left, has_content) = (MAX_PATHS, source == Source::Files);
        let mut walk = Walk { inotify, left };
        let watched = paths.iter().try_for_each(|path| {
            let path = std::path::absolute(path)?;
            walk.names(&path, has_content)?;
            match has_content && path.exists() {
                true => walk.content(&path),
                false => Ok(()),
            }
        });
        let log = |error: &io::Error| tracing::debug!(%error, ?paths, "polling files");
        watched.inspect_err(log).map_or(Source::Timer, |()| source)
    }
}

struct Walk<'a> {
    inotify: &'a OwnedFd,
    left: u32,
}

impl Walk<'_> {
    /// Watches the parts of a path, for a change of what it leads to.
    fn names(&mut self, path: &Path, may_miss: bool) -> io::Result<()> {
        let parts = Vec::from_iter(path.ancestors());
        for pair in parts.windows(2).rev() {
            let (part, parent) = (pair[0], pair[1]);
            let data = match fs::symlink_metadata(part) {
                Err(error) if error.kind() == io::ErrorKind::NotFound && may_miss => {
                    self.add(parent, CREATION_EVENTS)?;
                    // It may have appeared before the watch.
                    return fs::symlink_metadata(part).map_or(Ok(()), |_| Err(error));
                }
                data => data?,
            };
            // An open file is not deleted yet, but its number of links changes. A directory would
            // report the attributes of its entries.
            let mut events = REMOVAL_EVENTS | WatchFlags::DONT_FOLLOW;
            events.set(WatchFlags::ATTRIB, !data.is_dir());
            self.add(part, events)?;
            if data.is_symlink() {
                self.names(&parent.join(fs::read_link(part)?), may_miss)?;
            }
        }
        match path.exists() && !LOCAL_FILESYSTEMS.contains(&rustix::fs::statfs(path)?.f_type.into())
        {
            true => Err(io::Error::other("the filesystem is not local")),
            false => Ok(()),
        }
    }

    /// Watches a file, or a directory with all but its hidden folders.
    fn content(&mut self, path: &Path) -> io::Result<()> {
        self.add(path, CONTENT_EVENTS)?;
        if !path.is_dir() {
            return Ok(());
        }
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let (path, kind) = (entry.path(), entry.file_type()?);
            if kind.is_symlink() {
                self.names(&path, true)?;
            }
            let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
            if path.exists() && !(is_hidden && path.is_dir()) {
                self.content(&path)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, path: &Path, events: WatchFlags) -> io::Result<()> {
        let left = self.left.checked_sub(1);
        self.left = left.ok_or_else(|| io::Error::other("there are too many files"))?;
        inotify::add_watch(self.inotify, path, events | WatchFlags::MASK_ADD)?;
        Ok(())
    }
}
