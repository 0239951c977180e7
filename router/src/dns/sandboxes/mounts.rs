//! Finds the sandboxes in mount tables. Docker mounts each on `netns/ID` in its runtime directory,
//! before the container's program starts.
//!
//! The router's own table lacks them if Docker has a mount namespace, as its snap has. Docker's table
//! is missing while it restarts, and for a router in a container. So both are read.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Once;

use hostnet::poll::{PollFd, PollFlags};

use crate::dns::known_services::is_short_id;
use crate::host::Dockerd;

/// The open tables. They keep their mount namespaces alive.
#[derive(Debug)]
pub(super) struct Mounts {
    /// The router's comes last and wins, because its paths need no capability.
    tables: Vec<MountTable>,
}

#[derive(Debug)]
struct MountTable {
    file: File,
    /// Where the router finds the root directory of the table's paths.
    root: PathBuf,
}

impl Mounts {
    pub(super) fn open(daemon: Option<Dockerd>) -> io::Result<Self> {
        let mut tables = Vec::new();
        if let Some(process) = daemon.map(Dockerd::proc_dir) {
            let root = process.join("root");
            match File::open(process.join("mountinfo")) {
                Ok(file) => tables.push(MountTable { file, root }),
                // On most hosts, the router's table is enough. Otherwise `names_inexact` is raised.
                Err(error) if daemon.is_some_and(|daemon| daemon.is_running()) => {
                    static LOGGED: Once = Once::new();
                    LOGGED.call_once(|| tracing::warn!(%error, "cannot open Docker's mount table"));
                }
                // Docker has just ended.
                Err(_) => {}
            }
        }
        let (file, root) = (File::open("/proc/self/mountinfo")?, "/".into());
        tables.push(MountTable { file, root });
        Ok(Self { tables })
    }

    /// The paths of all sandboxes, by the kernel's name of the namespace.
    pub(super) fn sandboxes(&mut self) -> io::Result<BTreeMap<String, PathBuf>> {
        let mut all = BTreeMap::new();
        for MountTable { file, root } in &mut self.tables {
            let mut bytes = Vec::new();
            file.rewind()?;
            file.read_to_end(&mut bytes)?;
            let text = String::from_utf8_lossy(&bytes);
            all.extend(text.lines().filter_map(|line| sandbox(line, root)));
        }
        Ok(all)
    }

    /// Each change of a table makes one of these ready (proc_pid_mounts(5)).
    pub(super) fn changes(&self) -> impl Iterator<Item = PollFd<'_>> {
        let files = self.tables.iter().map(|table| table.file.as_fd());
        files.map(|file| PollFd::new(file, PollFlags::POLLPRI))
    }
}

/// Parses a line of proc_pid_mountinfo(5).
fn sandbox(line: &str, root: &Path) -> Option<(String, PathBuf)> {
    let mut fields = line.split(' ').skip(3);
    let (name, path) = (fields.next()?, fields.next()?);
    let (_, id) = path.rsplit_once("/netns/")?;
    let is_sandbox = name.starts_with("net:") && is_short_id(id);
    (is_sandbox && !path.starts_with(hostnet::netns::DIR))
        .then(|| (name.into(), root.join(path.trim_start_matches('/'))))
}
