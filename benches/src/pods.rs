//! Temporary network namespaces of a run.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{env, fs, io};

use anyhow::Context as _;
use hostnet::netns::{self, NetNs};

use crate::rootless;

/// Prefix for names of namespaces and directories. The PID of this process follows.
const PREFIX: &str = "weft-bench-";

/// A name for a namespace or directory of this run.
pub(crate) fn name(what: &str) -> String {
    format!("{PREFIX}{}-{what}", std::process::id())
}

/// Namespaces that represent pods. Removed when dropped.
#[derive(Debug, Default)]
pub(crate) struct Pods {
    names: Vec<String>,
}

impl Pods {
    /// Creates `count` namespaces.
    pub(crate) fn create(kind: &str, count: usize) -> anyhow::Result<Self> {
        let mut pods = Self::default();
        for number in 0..count {
            let name = name(&format!("{kind}{number}"));
            NetNs::create(&name)?;
            pods.names.push(name);
        }
        Ok(pods)
    }

    /// Opens them, in order.
    pub(crate) fn open(&self) -> anyhow::Result<Vec<NetNs>> {
        let open = |name: &String| Ok(NetNs::open(&NetNs::path(name))?);
        self.names.iter().map(open).collect()
    }

    /// Their names, which are also used as container IDs.
    pub(crate) fn names(&self) -> &[String] {
        &self.names
    }
}

impl Drop for Pods {
    fn drop(&mut self) {
        for name in &self.names {
            if let Err(error) = NetNs::remove(name) {
                eprintln!("weft-bench: {error}");
            }
        }
    }
}

/// Removes the remains of runs that were killed.
pub(crate) fn remove_leftovers() -> anyhow::Result<()> {
    for name in leftovers(Path::new(netns::DIR))? {
        NetNs::remove(&name)?;
    }
    let user = rootless::user()?;
    let directories = env::temp_dir();
    for name in leftovers(&directories)? {
        let path = directories.join(name);
        // Only root may remove the directories of other users.
        if !fs::metadata(&path).is_ok_and(|directory| directory.uid() == user) {
            continue;
        }
        fs::remove_dir_all(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

/// Names in a directory that belong to runs that have ended.
fn leftovers(directory: &Path) -> anyhow::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => {
            return Err(error).with_context(|| format!("cannot list {}", directory.display()));
        }
    };
    Ok(entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| owner(name).is_some_and(|pid| !runs_a_bench(pid)))
        .collect())
}

/// The PID in the name of a namespace or directory.
fn owner(name: &str) -> Option<u32> {
    name.strip_prefix(PREFIX)?.split_once('-')?.0.parse().ok()
}

/// Whether this process may be any build of this program.
fn runs_a_bench(pid: u32) -> bool {
    match fs::read_link(format!("/proc/{pid}/exe")) {
        Ok(path) => path.ends_with("weft-bench"),
        // A process in another user namespace hides its executable.
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_program_have_an_owner() {
        assert_eq!(owner(&name("p0")), Some(std::process::id()));
        for foreign in [
            "blue",
            "weft-bench",
            "weft-bench-",
            "weft-bench-x-p0",
            "weft-lab-7-p0",
        ] {
            assert_eq!(owner(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn what_dead_runs_left_is_found_and_nothing_else() {
        let directory = tempfile::tempdir().unwrap();
        let dead = format!("{PREFIX}4194305-p0"); // above PID_MAX_LIMIT, so no process has it
        for name in [dead.as_str(), "weft-bench-x-p0", "other"] {
            fs::create_dir(directory.path().join(name)).unwrap();
        }
        assert_eq!(leftovers(directory.path()).unwrap(), [dead]);
        assert!(
            leftovers(&directory.path().join("missing"))
                .unwrap()
                .is_empty()
        );
    }
}
