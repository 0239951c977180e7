//! Finds and removes the remains of a lab.
//!
//! Only touches what certainly belongs to the lab: namespaces with its names, routers recorded in
//! its `lab.json` that are still the same processes, and routers in its namespaces with its sockets
//! as arguments. Interfaces disappear with their namespaces.

use std::collections::BTreeMap;
use std::fs;
use std::io;

use hostnet::netns::{self, NetNs};

use super::layout::{self, Layout};
use super::process::{self, ProcessId};
use super::state::LabState;

/// The remains of a lab.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Leftovers {
    lab: String,
    namespaces: Vec<String>,
    /// The processes of each node's router, which may have a supervisor.
    routers: BTreeMap<String, Vec<ProcessId>>,
    files: bool,
}

/// Why a lab could not be removed completely.
#[derive(Debug, thiserror::Error)]
#[error("the lab {lab} could not be removed completely: {}", problems.join("; "))]
pub struct CleanupError {
    lab: String,
    problems: Vec<String>,
}

impl Leftovers {
    /// Finds the remains of the lab with this name.
    pub fn find(lab: &str) -> Self {
        let namespaces = lab_netns(lab);
        let mut found = LabState::load(lab)
            .map(|state| state.routers)
            .unwrap_or_default();
        // The names of the namespaces show how many nodes there were.
        let names = Layout {
            name: lab.to_owned(),
            nodes: layout::MAX_NODES,
            pods: 1,
            underlay_mtu: 0,
            underlay: layout::Families::Ipv4,
        };
        for node in names
            .nodes()
            .filter(|node| namespaces.contains(&node.netns))
        {
            let netns = NetNs::path(&node.netns);
            let processes = process::in_netns_with_argument(&netns, node.socket.as_os_str());
            found.extend(processes.into_iter().map(|one| (node.name.clone(), one)));
        }
        let mut routers: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (node, process) in found.into_iter().filter(|(_, process)| process.is_alive()) {
            let known = routers.entry(node).or_default();
            if !known.contains(&process) {
                known.push(process);
            }
        }
        let files = lab_files(lab).next().is_some();
        Self {
            lab: lab.to_owned(),
            namespaces,
            routers,
            files,
        }
    }

    /// Whether there is nothing to remove.
    pub fn is_empty(&self) -> bool {
        self.namespaces.is_empty() && self.routers.is_empty() && !self.files
    }

    /// A short description for progress messages.
    pub fn summary(&self) -> String {
        format!(
            "{} and {}",
            counted(self.namespaces.len(), "namespace"),
            counted(self.routers.len(), "router")
        )
    }

    /// Removes everything. Continues after errors.
    pub fn remove(self) -> Result<(), CleanupError> {
        let mut problems = Vec::new();
        let processes: Vec<_> = self.routers.into_values().flatten().collect();
        if let Err(error) = ProcessId::end_all(&processes) {
            problems.push(error.to_string());
        }
        for name in &self.namespaces {
            if let Err(error) = NetNs::remove(name) {
                problems.push(error.to_string());
            }
        }
        for entry in lab_files(&self.lab) {
            let path = entry.path();
            let removed = match entry.file_type() {
                Ok(kind) if kind.is_dir() => fs::remove_dir_all(&path),
                _ => fs::remove_file(&path),
            };
            match removed {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    problems.push(format!("{}: {error}", path.display()));
                }
                _ => {}
            }
        }
        if problems.is_empty() {
            Ok(())
        } else {
            Err(CleanupError {
                lab: self.lab,
                problems,
            })
        }
    }
}

/// The names of the lab's existing namespaces.
fn lab_netns(lab: &str) -> Vec<String> {
    let Ok(entries) = fs::read_dir(netns::DIR) else {
        return Vec::new();
    };
    let mut names: Vec<_> = entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| Layout::owns_netns(lab, name))
        .collect();
    names.sort();
    names
}

/// The files in the lab's directory, except for the lock, which the caller holds.
fn lab_files(lab: &str) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(layout::dir_of(lab))
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| entry.file_name() != "lock")
}

/// `1 router`, `2 routers`.
pub fn counted(number: usize, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    /// Removes the namespaces of the test, even if it fails. The processes end at the end of their
    /// input.
    struct Remove<'a> {
        node: &'a str,
        stranger: &'a str,
        lab: &'a str,
    }

    impl Drop for Remove<'_> {
        fn drop(&mut self) {
            let _ = NetNs::remove(self.node);
            let _ = NetNs::remove(self.stranger);
            let _ = fs::remove_dir_all(layout::dir_of(self.lab));
        }
    }

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn only_the_remains_of_the_lab_are_removed() {
        let lab = format!("weft-test-left-{}", std::process::id());
        let layout = Layout {
            name: lab.clone(),
            nodes: 1,
            pods: 1,
            underlay_mtu: 1500,
            underlay: layout::Families::Ipv4,
        };
        let node = layout.node(1);
        let stranger = format!("{lab}-mine");
        assert!(Leftovers::find(&lab).is_empty());

        let _remove = Remove {
            node: &node.netns,
            stranger: &stranger,
            lab: &lab,
        };
        let netns = NetNs::create(&node.netns).expect("needs root");
        NetNs::create(&stranger).unwrap();
        fs::create_dir_all(&node.dir).unwrap();
        // The lab died before it recorded this router, which has the node's socket as an argument.
        let spawn = |marker: &std::ffi::OsStr| {
            let mut command = Command::new("/bin/sh");
            command
                .args(["-c", "read _"])
                .arg(marker)
                .stdin(Stdio::piped());
            let child = netns.run(|| command.spawn()).unwrap().unwrap();
            ProcessId::started(child.id(), marker).unwrap();
            child
        };
        let mut router = spawn(node.socket.as_os_str());
        let mut supervised = spawn(node.socket.as_os_str());
        let mut visitor = spawn("somebody's shell".as_ref());

        let leftovers = Leftovers::find(&lab);
        assert_eq!(leftovers.summary(), "1 namespace and 1 router");
        leftovers.remove().unwrap();
        assert!(!router.wait().unwrap().success());
        assert!(!supervised.wait().unwrap().success());
        assert!(
            visitor.try_wait().unwrap().is_none(),
            "an unrelated process was killed"
        );
        assert!(!NetNs::path(&node.netns).exists() && NetNs::path(&stranger).exists());
        assert!(Leftovers::find(&lab).is_empty());

        visitor.kill().unwrap();
        visitor.wait().unwrap();
        // The directory has to be empty.
        fs::remove_dir(layout::dir_of(&lab)).unwrap();
    }
}
