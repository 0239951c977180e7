//! The recorded state of a lab, which later commands use to find or remove it, and the lock that
//! keeps two runs apart.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use hostnet::errors::ResultExt as _;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use wire::Mac;

use super::layout::{self, Layout};
use super::policies::Identity;
use super::process::ProcessId;

/// The state of a lab, stored as `lab.json` in its directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabState {
    /// Its size and names.
    pub layout: Layout,
    /// Whether it should outlive the command that built it.
    pub detached: bool,
    /// Whether it enforces network policies.
    #[serde(default)]
    pub has_policies: bool,
    /// Whether it is complete.
    pub ready: bool,
    /// The routers started so far, each with the name of its node.
    pub routers: Vec<(String, ProcessId)>,
    /// The pods attached so far.
    pub pods: Vec<PodState>,
}

/// An attached pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodState {
    /// Its name.
    pub name: String,
    /// Who it is for network policies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<Identity>,
    /// Its address with the prefix length of the overlay's range.
    pub address: IpNet,
    /// Its address of the other family, if it has both.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_address: Option<IpNet>,
    /// Its gateway, which is the bridge's address on its node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<std::net::IpAddr>,
    /// The MAC address of its interface.
    pub mac: Mac,
}

impl LabState {
    /// Path of the file.
    fn path(lab: &str) -> PathBuf {
        layout::dir_of(lab).join("lab.json")
    }

    /// Reads the state of a lab. `None` if there is no lab, or it died before it wrote the file.
    pub fn load(lab: &str) -> Option<Self> {
        serde_json::from_slice(&fs::read(Self::path(lab)).ok()?).ok()
    }

    /// Replaces the file atomically.
    pub fn save(&self) -> io::Result<()> {
        let path = Self::path(&self.layout.name);
        let new = path.with_extension("json.new");
        fs::write(&new, serde_json::to_vec_pretty(self)?)?;
        fs::rename(new, path)
    }

    /// Whether the lab is complete and at least one of its routers is running.
    pub fn is_up(&self) -> bool {
        self.ready && self.routers.iter().any(|(_, process)| process.is_alive())
    }
}

/// The lock for building or removing a lab. Released when dropped.
#[derive(Debug)]
pub struct LabLock {
    file: File,
    path: PathBuf,
}

/// Why the lock could not be taken.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process has the lock.
    #[error(
        "another `weft lab` is running{}: wait until it ends, or stop it with Ctrl-C",
        holder.as_ref().map(|pid| format!(" (process {pid})")).unwrap_or_default()
    )]
    Held {
        /// The PID of that process, if known.
        holder: Option<String>,
    },
    /// The file cannot be created.
    #[error("cannot lock {}: {error}", path.display())]
    Io {
        /// The lock file.
        path: PathBuf,
        /// The kernel's error.
        error: io::Error,
    },
}

impl LabLock {
    /// Takes the lock, or fails immediately.
    pub fn take(lab: &str) -> Result<Self, LockError> {
        let dir = layout::dir_of(lab);
        let path = dir.join("lock");
        let io = |error| LockError::Io {
            path: path.clone(),
            error,
        };
        loop {
            fs::create_dir_all(&dir).map_err(io)?;
            let opened = OpenOptions::new()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                // Anybody who can read the file can lock it.
                .mode(0o600)
                .open(&path);
            let mut file = match opened {
                Ok(file) => file,
                // The previous holder has just removed the directory.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(io(error)),
            };
            match file.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => {
                    let holder = fs::read_to_string(&path).ok();
                    let holder = holder.map(|text| text.trim().to_owned());
                    return Err(LockError::Held {
                        holder: holder.filter(|pid| !pid.is_empty()),
                    });
                }
                Err(TryLockError::Error(error)) => return Err(io(error)),
            }
            if is_same_file(&file, &path) {
                file.set_len(0).map_err(io)?;
                writeln!(file, "{}", std::process::id()).map_err(io)?;
                return Ok(Self { file, path });
            }
            // The previous holder has removed the file in the meantime, so this lock is useless.
        }
    }

    /// Removes the lock's file, and the lab's directory if it is empty.
    pub fn remove(self) -> io::Result<()> {
        fs::remove_file(&self.path)?;
        if let Some(dir) = self.path.parent() {
            fs::remove_dir(dir).ignore("not empty if there is a running lab");
        }
        self.file.unlock()
    }
}

/// Whether an open file is still the one at the path.
fn is_same_file(file: &File, path: &Path) -> bool {
    match (file.metadata(), fs::metadata(path)) {
        (Ok(open), Ok(named)) => open.dev() == named.dev() && open.ino() == named.ino(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// A name for a lab that only this test uses.
    fn name(of: &str) -> String {
        format!("weft-test-{of}-{}", std::process::id())
    }

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn lock_is_exclusive_and_names_its_holder() {
        let lab = name("lock");
        let lock = LabLock::take(&lab).unwrap();
        let refused = LabLock::take(&lab).unwrap_err();
        let pid = std::process::id().to_string();
        assert_matches!(&refused, LockError::Held { holder: Some(holder) } if *holder == pid);
        assert!(refused.to_string().contains(&pid), "{refused}");
        lock.remove().unwrap();
        assert!(!layout::dir_of(&lab).exists());
        LabLock::take(&lab).unwrap().remove().unwrap();
    }

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn state_round_trips_and_damaged_file_is_ignored() {
        let lab = name("state");
        fs::create_dir_all(layout::dir_of(&lab)).unwrap();
        let layout = Layout {
            name: lab.clone(),
            nodes: 2,
            pods: 1,
            underlay_mtu: 1500,
            underlay: layout::Families::Ipv4,
        };
        let process = ProcessId {
            pid: 1,
            start_time: 7,
            executable: "/sbin/weft".into(),
        };
        let state = LabState {
            layout,
            detached: true,
            has_policies: false,
            ready: true,
            routers: vec![("node1".to_owned(), process)],
            pods: vec![PodState {
                name: "node1-pod1".to_owned(),
                identity: None,
                address: "10.32.0.2/12".parse().unwrap(),
                gateway: Some("10.32.0.1".parse().unwrap()),
                mac: Mac([2, 0, 0, 0, 0, 1]),
                second_address: None,
            }],
        };
        state.save().unwrap();
        assert_eq!(LabState::load(&lab), Some(state.clone()));
        assert!(!state.is_up(), "process 1 is not what the state says");
        fs::write(LabState::path(&lab), "{\"layout\": {").unwrap();
        assert_eq!(LabState::load(&lab), None);
        fs::remove_dir_all(layout::dir_of(&lab)).unwrap();
    }
}
