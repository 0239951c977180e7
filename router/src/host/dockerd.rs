//! Finds Docker's daemon among the processes. Its socket does not say whether it runs: systemd
//! keeps that open, and starts Docker for whoever connects.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use hostnet::errors::ResultExt as _;

/// Where the control groups of version 2 are, without and with those of version 1.
const HIERARCHIES: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// A daemon that was running when it was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dockerd {
    pid: u32,
}

impl Dockerd {
    /// The daemon in this network namespace. Any other has other bridges.
    pub fn find() -> Option<Self> {
        let processes = fs::read_dir("/proc")
            .or_warn("cannot list the processes")?
            .flatten();
        let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.map(|pid| Self { pid }).find(Self::is_running)
    }

    /// Whether the process ID belongs to a daemon of root in this network namespace. Any user can
    /// give a process that name, as rootless Docker does.
    pub fn is_running(&self) -> bool {
        // Each network namespace has its own files there. Unlike `ns/net`, they need no capability.
        let namespace = |process: &Path| Some(fs::metadata(process.join("net/dev")).ok()?.ino());
        let process = self.proc_dir();
        fs::read(process.join("comm")).is_ok_and(|name| name == b"dockerd\n")
            && fs::read_to_string(process.join("status"))
                .is_ok_and(|status| status.contains("\nUid:\t0\t"))
            && namespace(&process).is_some_and(|its| Some(its) == namespace("/proc/self".as_ref()))
    }

    /// Its directory in `/proc`.
    pub fn proc_dir(self) -> PathBuf {
        format!("/proc/{}", self.pid).into()
    }

    /// The ID of its cgroup, which is the inode of that directory.
    pub fn control_group(self) -> Option<u64> {
        let groups = fs::read_to_string(self.proc_dir().join("cgroup")).ok()?;
        let path = groups.lines().find_map(|line| line.strip_prefix("0::/"));
        let path = path.filter(|path| !path.is_empty() && !path.starts_with(".."))?;
        let mut hierarchies = HIERARCHIES.iter().map(Path::new);
        let root = hierarchies.find(|root| root.join("cgroup.controllers").exists())?;
        Some(fs::metadata(root.join(path)).ok()?.ino())
    }
}
