//! Finds Docker's daemon among the processes. Its socket does not say whether it runs: systemd
//! keeps that open, and starts Docker for whoever connects.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::dns::rules::HostAskers;

/// Where the control groups of version 2 are, without and with those of version 1.
const HIERARCHIES: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// A running daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dockerd {
    pid: u32,
}

impl Dockerd {
    /// The daemon in this network namespace. Any other has other bridges.
    pub fn find() -> Option<Self> {
        // Each network namespace has its own files there. Unlike `ns/net`, they need no capability.
        let namespace =
            |process: &str| Some(fs::metadata(format!("/proc/{process}/net/dev")).ok()?.ino());
        let own = namespace("self")?;
        let processes = fs::read_dir("/proc").ok()?.flatten();
        let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let pid = pids.find(|pid: &u32| {
            let name = fs::read(format!("/proc/{pid}/comm"));
            name.is_ok_and(|name| name == b"dockerd\n") && namespace(&pid.to_string()) == Some(own)
        })?;
        Some(Self { pid })
    }

    /// How packet rules can recognise its questions.
    pub fn askers(self) -> HostAskers {
        self.control_group()
            .map_or(HostAskers::All, HostAskers::ControlGroup)
    }

    /// The ID of a control group is the inode of its directory.
    fn control_group(self) -> Option<u64> {
        let groups = fs::read_to_string(format!("/proc/{}/cgroup", self.pid)).ok()?;
        let path = groups.lines().find_map(|line| line.strip_prefix("0::/"));
        let path = path.filter(|path| !path.is_empty() && !path.starts_with(".."))?;
        let mut hierarchies = HIERARCHIES.iter().map(Path::new);
        let root = hierarchies.find(|root| root.join("cgroup.controllers").exists())?;
        Some(fs::metadata(root.join(path)).ok()?.ino())
    }
}
