//! Creates, opens, enters and removes network namespaces (network_namespaces(7)).
//!
//! [`NetNs::run`] runs code in another namespace on a new thread, so the calling thread stays in
//! its own.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread;

use nix::errno::Errno;
use nix::libc;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{NSFS_MAGIC, fstatfs};

use crate::errors::ResultExt as _;
use crate::netlink::{Netlink, NetlinkError};
use crate::sys;

/// Directory of named namespaces, shared with iproute2 (ip-netns(8)).
pub const DIR: &str = "/run/netns";

/// A handle that keeps a network namespace alive.
#[derive(Debug)]
pub struct NetNs {
    fd: OwnedFd,
}

/// The reason why an operation on a namespace failed.
#[derive(Debug, thiserror::Error)]
pub enum NetNsError {
    /// The path does not exist.
    #[error("network namespace {} does not exist", path.display())]
    Missing {
        /// The path.
        path: PathBuf,
    },
    /// The file is not a network namespace.
    #[error("{} is not a network namespace", path.display())]
    NotANetNs {
        /// The path.
        path: PathBuf,
    },
    /// A namespace with this name exists.
    #[error(
        "network namespace {name} exists: remove it with `ip netns del {name}` or choose another name"
    )]
    Exists {
        /// The name.
        name: String,
    },
    /// The name is not a valid file name.
    #[error(
        "invalid network namespace name {name:?}: use 1 to 255 bytes without '/', and not '.' or '..'"
    )]
    BadName {
        /// The name.
        name: String,
    },
    /// A capability is missing.
    #[error("{action} network namespace {subject} needs CAP_SYS_ADMIN: run as root")]
    Denied {
        /// The operation.
        action: &'static str,
        /// Name or path.
        subject: String,
    },
    /// Any other system error.
    #[error("{action} network namespace {subject}: {call}")]
    Io {
        /// The operation.
        action: &'static str,
        /// Name or path.
        subject: String,
        /// The system call that failed.
        call: &'static str,
        /// The system error.
        source: io::Error,
    },
    /// The loopback interface of a new namespace could not be brought up.
    #[error("bring up lo in the new network namespace {name}")]
    Loopback {
        /// The name.
        name: String,
        /// The error.
        source: Box<NetlinkError>,
    },
}

impl NetNs {
    /// The namespace of the calling thread.
    pub fn current() -> Result<Self, NetNsError> {
        Self::open(Path::new("/proc/thread-self/ns/net"))
    }

    /// Opens the namespace at a path, such as `/run/netns/blue` or `/proc/4711/ns/net`.
    pub fn open(path: &Path) -> Result<Self, NetNsError> {
        let failed = |call| move |source| error("open", &path.display(), call, source);
        // The path may be untrusted. O_NONBLOCK avoids blocking on a FIFO.
        let file = match OpenOptions::new()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(path)
        {
            Ok(file) => file,
            Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => {
                return Err(NetNsError::Missing {
                    path: path.to_owned(),
                });
            }
            Err(e) => return Err(failed("open")(e)),
        };
        let on_nsfs = fstatfs(&file)
            .map_err(|e| failed("fstatfs")(e.into()))?
            .filesystem_type()
            == NSFS_MAGIC;
        if !on_nsfs
            || sys::namespace::kind(file.as_fd()).map_err(failed("ioctl NS_GET_NSTYPE"))?
                != libc::CLONE_NEWNET
        {
            return Err(NetNsError::NotANetNs {
                path: path.to_owned(),
            });
        }
        Ok(Self { fd: file.into() })
    }

    /// Creates a named namespace that is visible to `ip netns`. Its loopback interface is up.
    pub fn create(name: &str) -> Result<Self, NetNsError> {
        check_name(name)?;
        let failed = |call| move |source| error("create", &name, call, source);
        share_dir().map_err(failed("prepare /run/netns"))?;
        let path = Self::path(name);
        match OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o444)
            .open(&path)
        {
            Ok(_) => {}
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                return Err(NetNsError::Exists {
                    name: name.to_owned(),
                });
            }
            Err(e) => return Err(failed("create its file")(e)),
        }
        let made = on_new_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET).map_err(|e| failed("unshare")(e.into()))?;
            Netlink::open()
                .and_then(|mut netlink| netlink.set_up(LOOPBACK))
                .map_err(|e| NetNsError::Loopback {
                    name: name.to_owned(),
                    source: Box::new(e),
                })?;
            mount(
                Some("/proc/thread-self/ns/net"),
                &path,
                NO_TYPE,
                MsFlags::MS_BIND,
                NO_TYPE,
            )
            .map_err(|e| failed("mount")(e.into()))?;
            Self::current()
        });
        made.map_err(failed("start a thread"))
            .flatten()
            .inspect_err(|_| {
                Self::remove(name).ignore("the first error is returned");
            })
    }

    /// Removes the name. The namespace itself is deleted with its last process and handle. Succeeds
    /// if the name does not exist.
    pub fn remove(name: &str) -> Result<(), NetNsError> {
        check_name(name)?;
        let path = Self::path(name);
        match umount2(&path, MntFlags::MNT_DETACH) {
            // EINVAL: a plain file from an interrupted creation.
            Ok(()) | Err(Errno::ENOENT | Errno::EINVAL) => {}
            Err(e) => return Err(error("remove", &name, "umount", e.into())),
        }
        match fs::remove_file(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                Err(error("remove", &name, "unlink", e))
            }
            _ => Ok(()),
        }
    }

    /// The path of the namespace with this name.
    pub fn path(name: &str) -> PathBuf {
        Path::new(DIR).join(name)
    }

    /// Whether both handles refer to the same namespace.
    pub fn same_as(&self, other: &Self) -> bool {
        match (self.identity(), other.identity()) {
            (Some(mine), Some(theirs)) => mine == theirs,
            _ => false,
        }
    }

    /// Runs `f` in the namespace on a new thread and waits for it. Processes and sockets that `f`
    /// creates stay in the namespace. A panic in `f` is propagated.
    pub fn run<T: Send>(&self, f: impl FnOnce() -> T + Send) -> Result<T, NetNsError> {
        let failed = |call| move |source| error("enter", &"by its handle", call, source);
        on_new_thread(|| {
            setns(&self.fd, CloneFlags::CLONE_NEWNET).map_err(|e| failed("setns")(e.into()))?;
            Ok(f())
        })
        .map_err(failed("start a thread"))?
    }

    /// Device and inode number, which identify a namespace (namespaces(7)).
    fn identity(&self) -> Option<(u64, u64)> {
        let file = File::from(self.fd.try_clone().ok()?);
        let meta = file.metadata().ok()?;
        Some((meta.dev(), meta.ino()))
    }
}

impl From<OwnedFd> for NetNs {
    /// Takes a namespace that another process has opened.
    fn from(fd: OwnedFd) -> Self {
        Self { fd }
    }
}

impl AsFd for NetNs {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// The index of `lo` in every namespace (`LOOPBACK_IFINDEX`, linux/net/net_namespace.h).
const LOOPBACK: u32 = 1;

/// For mount(2) without a file system type or data.
const NO_TYPE: Option<&Path> = None;

fn on_new_thread<T: Send>(f: impl FnOnce() -> T + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let thread = thread::Builder::new()
            .name("netns".to_owned())
            .spawn_scoped(scope, f)?;
        Ok(thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Makes [`DIR`] a shared mount, like `ip netns`. Then names are added and removed in other mount
/// namespaces too, and no copy there keeps a removed namespace alive.
fn share_dir() -> io::Result<()> {
    fs::create_dir_all(DIR)?;
    let share = || {
        mount(
            NO_TYPE,
            DIR,
            NO_TYPE,
            MsFlags::MS_SHARED | MsFlags::MS_REC,
            NO_TYPE,
        )
    };
    match share() {
        // EINVAL: `DIR` is not a mount point yet.
        Err(Errno::EINVAL) => {
            mount(
                Some(DIR),
                DIR,
                NO_TYPE,
                MsFlags::MS_BIND | MsFlags::MS_REC,
                NO_TYPE,
            )?;
            Ok(share()?)
        }
        other => Ok(other?),
    }
}

fn check_name(name: &str) -> Result<(), NetNsError> {
    let good = (1..=255).contains(&name.len())
        && !name.contains(['/', '\0'])
        && name != "."
        && name != "..";
    if good {
        Ok(())
    } else {
        Err(NetNsError::BadName {
            name: name.to_owned(),
        })
    }
}

fn error(
    action: &'static str,
    subject: &dyn fmt::Display,
    call: &'static str,
    source: io::Error,
) -> NetNsError {
    let subject = subject.to_string();
    if matches!(source.raw_os_error(), Some(libc::EPERM | libc::EACCES)) {
        NetNsError::Denied { action, subject }
    } else {
        NetNsError::Io {
            action,
            subject,
            call,
            source,
        }
    }
}
