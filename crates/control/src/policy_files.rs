//! The files in a directory of policies, as the router and its clients see them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::attach::digest;

/// Most files and folders.
const MAX_FILES: usize = 10_000;
/// How the names of manifests end, in any case.
const MANIFESTS: [&str; 3] = [".yaml", ".yml", ".json"];
/// How the names of copies end that editors and package managers leave, or people who switch a
/// policy off.
const COPIES: [&str; 14] = [
    "~",
    ".bak",
    ".backup",
    ".disabled",
    ".dpkg-dist",
    ".dpkg-old",
    ".off",
    ".old",
    ".orig",
    ".rej",
    ".rpmnew",
    ".rpmsave",
    ".swp",
    ".tmp",
];

/// What the name of a file says about its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// YAML or JSON.
    Manifests,
    /// Another file. It has a problem if it has policies.
    Other,
    /// A copy, or a hidden file.
    Ignored,
}

fn role(name: &str) -> Role {
    let name = name.to_lowercase();
    let ends = |with: &[&str]| with.iter().any(|end| name.ends_with(end));
    // Emacs locks `.#a.yaml`, and macOS keeps attributes in `._a.yaml`.
    let is_by_product = ["#", ".#", "._", "~$"]
        .iter()
        .any(|start| name.starts_with(start));
    if is_by_product || ends(&COPIES) {
        Role::Ignored
    } else if ends(&MANIFESTS) {
        Role::Manifests
    } else if name.starts_with('.') {
        Role::Ignored
    } else {
        Role::Other
    }
}

/// The files of a directory and its folders, also behind links, with what is known of them.
///
/// Kubernetes mounts a ConfigMap as links to files in a hidden folder, which does not count.
///
/// # Errors
/// A folder cannot be read, or there are too many files.
pub fn list(directory: &Path) -> io::Result<BTreeMap<PathBuf, (Role, Option<Metadata>)>> {
    let mut files = BTreeMap::new();
    let mut folders = vec![directory.to_owned()];
    let mut visited = BTreeSet::new();
    let mut count = 0;
    while let Some(folder) = folders.pop() {
        let failed = |error: io::Error| {
            let message = format!("cannot read the directory {}: {error}", folder.display());
            io::Error::new(error.kind(), message)
        };
        // Links can lead to a folder twice.
        let data = fs::metadata(&folder).map_err(failed)?;
        if !visited.insert((data.dev(), data.ino())) {
            continue;
        }
        for entry in fs::read_dir(&folder).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            count += 1;
            if count > MAX_FILES {
                let message = format!(
                    "{} has more than {MAX_FILES} files: give the policies a directory of their own",
                    directory.display()
                );
                return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
            }
            let (path, name) = (entry.path(), entry.file_name());
            let name = name.to_string_lossy();
            // That of the file behind a link. It may just have been deleted.
            let data = fs::metadata(&path).ok();
            match role(&name) {
                _ if data.as_ref().is_some_and(Metadata::is_dir) => {
                    if !name.starts_with('.') {
                        folders.push(path);
                    }
                }
                Role::Ignored => {}
                role => drop(files.insert(path, (role, data))),
            }
        }
    }
    Ok(files)
}

/// The inode of a file, when it was changed, and its length.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Stamp(u64, i64, i64, u64);

impl Stamp {
    /// That of a file in the [`list`].
    pub fn of(data: Option<&Metadata>) -> Self {
        data.map_or_default(|data| Self(data.ino(), data.ctime(), data.ctime_nsec(), data.len()))
    }
}

/// A text that changes whenever one of the files is added, edited, renamed or removed. It can be
/// compared only on one machine.
pub fn version<'a>(files: impl Iterator<Item = (&'a PathBuf, Stamp)>) -> String {
    let lines = files.map(|(path, Stamp(inode, secs, nanos, length))| {
        format!("{} {inode} {secs} {nanos} {length}\n", path.display())
    });
    format!("{:016x}", digest(lines.flat_map(String::into_bytes)))
}
