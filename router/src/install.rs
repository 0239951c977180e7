//! Installs the CNI plugin and its configuration.
//!
//! A container runtime uses the first file of its configuration directory for all pods. So the
//! configuration is only installed once pods can be attached, and atomically. The plugin is
//! installed before the configuration, and removed after it.

mod chained;
mod copy;
pub mod podman;

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

pub use chained::newest;
use chained::{CHAINED, SupportedVersions};
pub use cni_shim::CONFLIST;
use copy::Stamp;

/// Name of the plugin's executable.
pub const PLUGIN: &str = "weft-cni";

/// Directories of the container runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CniDirs {
    /// Plugins, usually `/opt/cni/bin`.
    pub bin: PathBuf,
    /// Configurations, usually `/etc/cni/net.d`.
    pub conf: PathBuf,
}

/// Where runtimes look by default.
impl Default for CniDirs {
    fn default() -> Self {
        Self {
            bin: "/opt/cni/bin".into(),
            conf: "/etc/cni/net.d".into(),
        }
    }
}

/// The network configurations in a runtime's directory, in the order in which the runtime reads
/// them.
///
/// # Errors
/// The directory cannot be read.
pub fn configurations(dir: &Path) -> io::Result<Vec<String>> {
    let names = fs::read_dir(dir)?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let counts = |name: &String| {
        let kinds = [".conflist", ".conf", ".json"];
        kinds.iter().any(|kind| name.ends_with(kind))
    };
    let mut names: Vec<_> = names.filter(counts).collect();
    names.sort();
    Ok(names)
}

/// Why installing or removing failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {}", path.display())]
pub struct InstallError {
    action: &'static str,
    path: PathBuf,
    source: io::Error,
}

impl CniDirs {
    /// Removes the plugin and its configuration. Missing files are ignored.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn uninstall(&self) -> Result<(), InstallError> {
        let files = [self.conf.join(CONFLIST), self.bin.join(PLUGIN)];
        for file in files
            .into_iter()
            .flat_map(|file| [copy::draft(&file), file])
        {
            match fs::remove_file(&file) {
                Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
                    return Err(error("remove", &file)(cause));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Installs the plugin and its configuration, and keeps them up to date.
#[derive(Debug)]
pub struct Installer {
    dirs: CniDirs,
    /// The API socket that the plugin uses.
    socket: PathBuf,
    /// The state of the plugin and its copy when they were last found equal.
    equal: Option<(Stamp, Stamp)>,
    spoken: SupportedVersions,
}

impl Installer {
    /// Installs into `dirs`. The plugin will use the router at `socket`.
    pub fn new(dirs: CniDirs, socket: &Path) -> Self {
        Self {
            dirs,
            socket: socket.to_owned(),
            equal: None,
            spoken: SupportedVersions::default(),
        }
    }

    /// Installs missing or outdated files. Returns whether there were any. The plugin is next to
    /// this executable, or is this executable itself.
    ///
    /// # Errors
    /// A directory is missing or cannot be written.
    pub fn install(&mut self) -> Result<bool, InstallError> {
        for dir in [&self.dirs.bin, &self.dirs.conf] {
            if !dir.is_dir() {
                let remedy =
                    "create this directory, or set the one that the container runtime uses";
                let missing = io::Error::new(io::ErrorKind::NotFound, remedy);
                return Err(error("find", dir)(missing));
            }
        }
        let changed = self.install_plugin()?;
        let file = self.dirs.conf.join(CONFLIST);
        let conflist = self.conflist().to_string() + "\n";
        if fs::read(&file).is_ok_and(|has| has == conflist.as_bytes()) {
            return Ok(changed);
        }
        // The file is only for the container runtime, which runs as root.
        copy::replace(&file, 0o600, |out| out.write_all(conflist.as_bytes()))
            .map_err(error("write", &file))?;
        Ok(true)
    }

    /// The configuration of another network, if the runtime has one and not weft's. weft's would
    /// come first and move the host's new containers.
    pub fn other_network(&self) -> Option<String> {
        let mut found = configurations(&self.dirs.conf).ok()?;
        (!found.is_empty() && !found.iter().any(|name| name == CONFLIST)).then(|| found.remove(0))
    }

    /// Installs only the plugin. It has no effect without a configuration.
    ///
    /// # Errors
    /// The directory is missing or cannot be written.
    pub fn install_plugin(&mut self) -> Result<bool, InstallError> {
        let plugin = plugin().map_err(error("find", Path::new("/proc/self/exe")))?;
        let installed = self.dirs.bin.join(PLUGIN);
        let stamps = [&plugin, &installed].map(|file| Stamp::of(file).ok());
        let before = stamps[0].zip(stamps[1]);
        if before.is_some() && before == self.equal {
            return Ok(false);
        }
        let equal = before.is_some() && copy::are_equal(&plugin, &installed).unwrap_or(false);
        if !equal {
            let mut source = fs::File::open(&plugin).map_err(error("read", &plugin))?;
            copy::replace(&installed, 0o755, |out| {
                io::copy(&mut source, out).map(drop)
            })
            .map_err(error("write", &installed))?;
        }
        // A new copy is compared at the next call.
        self.equal = before.filter(|_| equal);
        Ok(!equal)
    }

    /// The network configuration.
    fn conflist(&mut self) -> Value {
        let mut ours = json!({ "type": PLUGIN });
        if self.socket != Path::new(control::DEFAULT_SOCKET) {
            ours["socket"] = json!(self.socket);
        }
        let mut plugins = vec![ours];
        for (name, capability) in CHAINED {
            if self.dirs.bin.join(name).is_file() {
                plugins.push(json!({ "type": name, "capabilities": { capability: true } }));
            }
        }
        let versions = self.spoken.by_all(&self.dirs.bin);
        // Runtimes without support for `cniVersions` read `cniVersion`, and support 1.0.0 at most.
        let old = versions.iter().rfind(|version| **version <= "1.0.0");
        json!({
            "cniVersion": old, "cniVersions": versions, "name": "weft", "plugins": plugins,
        })
    }
}

/// The plugin's own executable is smaller than this one.
fn plugin() -> io::Result<PathBuf> {
    let own = std::env::current_exe()?;
    let beside = own.with_file_name(PLUGIN);
    Ok(if beside.is_file() { beside } else { own })
}

fn error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> InstallError {
    let path = path.to_owned();
    move |source| InstallError {
        action,
        path,
        source,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn dirs() -> (tempfile::TempDir, CniDirs) {
        let dir = tempfile::tempdir().unwrap();
        let dirs = CniDirs {
            bin: dir.path().join("bin"),
            conf: dir.path().join("conf"),
        };
        fs::create_dir(&dirs.bin).unwrap();
        fs::create_dir(&dirs.conf).unwrap();
        (dir, dirs)
    }

    fn installer(dirs: &CniDirs) -> Installer {
        Installer::new(dirs.clone(), Path::new(control::DEFAULT_SOCKET))
    }

    #[test]
    fn files_are_installed_restored_and_removed() {
        let (_dir, dirs) = dirs();
        let mut first = installer(&dirs);
        assert!(first.install().unwrap());
        assert!(!first.install().unwrap(), "nothing has changed");
        assert!(
            !installer(&dirs).install().unwrap(),
            "nothing has changed after a restart"
        );
        let plugin = dirs.bin.join(PLUGIN);
        let mode = fs::metadata(&plugin).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o755);
        let names = |dir: &Path| {
            let entries = fs::read_dir(dir).unwrap();
            entries.map(|e| e.unwrap().file_name()).collect::<Vec<_>>()
        };
        assert_eq!(names(&dirs.conf), [CONFLIST], "no draft remains");
        fs::write(dirs.conf.join(CONFLIST), "{").unwrap();
        assert!(first.install().unwrap(), "the configuration is restored");
        let size = fs::metadata(&plugin).unwrap().len();
        fs::write(&plugin, "other").unwrap();
        assert!(first.install().unwrap(), "the plugin is restored");
        assert_eq!(fs::metadata(&plugin).unwrap().len(), size);
        fs::remove_file(&plugin).unwrap();
        assert!(first.install().unwrap(), "the plugin is installed again");
        dirs.uninstall().unwrap();
        dirs.uninstall().unwrap();
        assert!(names(&dirs.conf).is_empty() && names(&dirs.bin).is_empty());
    }

    #[test]
    fn other_networks_are_found_until_the_own_is_installed() {
        let (_dir, dirs) = dirs();
        let mut installer = installer(&dirs);
        fs::write(dirs.conf.join("README"), "").unwrap();
        assert_eq!(installer.other_network(), None);
        for name in ["87-podman.conflist", "100-crio.conf"] {
            fs::write(dirs.conf.join(name), "{}").unwrap();
        }
        assert_eq!(installer.other_network().unwrap(), "100-crio.conf");
        installer.install().unwrap();
        assert_eq!(installer.other_network(), None);
    }

    #[test]
    fn only_installed_plugins_are_chained() {
        let (_dir, dirs) = dirs();
        let types = |list: &Value| {
            let plugins = list["plugins"].as_array().unwrap().iter();
            plugins
                .map(|plugin| plugin["type"].as_str().unwrap().to_owned())
                .collect::<Vec<_>>()
        };
        let list = Installer::new(dirs.clone(), Path::new("/run/other.sock")).conflist();
        assert_eq!(types(&list), ["weft-cni"]);
        assert_eq!(list["plugins"][0]["socket"], "/run/other.sock");
        assert_eq!(list["cniVersion"], "1.0.0");
        assert_eq!(list["cniVersions"], json!(["0.4.0", "1.0.0", "1.1.0"]));
        fs::write(dirs.bin.join("portmap"), "").unwrap();
        let list = installer(&dirs).conflist();
        assert_eq!(types(&list), ["weft-cni", "portmap"]);
        assert!(list["plugins"][0].get("socket").is_none());
        assert_eq!(list["plugins"][1]["capabilities"]["portMappings"], true);
    }

    #[test]
    fn missing_directory_is_named() {
        let (_dir, mut dirs) = dirs();
        dirs.conf = dirs.conf.join("missing");
        let error = installer(&dirs).install().unwrap_err();
        let text = format!("{:#}", anyhow::Error::from(error));
        assert!(text.contains("missing: create this directory"), "{text}");
    }
}
