//! Installs the CNI plugin and its configuration.
//!
//! A container runtime uses the first file of its configuration directory for all pods. So the
//! configuration is only installed once pods can be attached, and atomically. The plugin is
//! installed before the configuration, and removed after it.
//!
//! containerd also needs the plugin `loopback`. Where the directory has none, weft provides it.

mod chained;
mod conflist;
mod copy;
mod executables;
pub(crate) mod keep;
mod merge;
pub mod podman;

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

pub use crate::settings::CniDirs;
use chained::SupportedVersions;
pub use chained::newest;
pub use cni_shim::{CONFLIST, LOOPBACK};
use conflist::ConflistFile;
use executables::PluginCopy;

use crate::shared::kubernetes::in_pod_or;
pub use executables::is_installed;

/// Name of the plugin's executable.
pub const PLUGIN: &str = "weft-cni";

/// The configuration that selects the network of new pods during a migration.
pub(crate) const SELECTED_CONFLIST: &str = "00-weft-migration.conflist";

/// Replaces a configuration atomically.
pub(crate) fn write_conflist(file: &Path, text: &str) -> Result<(), InstallError> {
    copy::replace(file, 0o600, |out| writeln!(out, "{text}")).map_err(error("write", file))
}

/// Removes [`SELECTED_CONFLIST`], if it exists.
pub(crate) fn remove_selected(dir: &Path) -> Result<(), InstallError> {
    let file = dir.join(SELECTED_CONFLIST);
    match file.exists() {
        true => fs::remove_file(&file).map_err(error("remove", &file)),
        false => Ok(()),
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

/// The configuration that the runtime uses, unless that is weft's or passes pods on to weft, as
/// those of Multus and Istio do.
pub fn rival(dir: &Path) -> Option<String> {
    let first = configurations(dir).ok()?.into_iter().next()?;
    let text = fs::read_to_string(dir.join(&first)).unwrap_or_default();
    (first != CONFLIST && !text.contains(PLUGIN) && !text.contains(CONFLIST)).then_some(first)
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
    /// Removes the plugin, its configuration, and weft's `loopback` unless another network may need
    /// it. Missing files are ignored.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn uninstall(&self) -> Result<(), InstallError> {
        remove_selected(&self.conf)?;
        let (conflist, plugin) = (self.conf.join(CONFLIST), self.bin.join(PLUGIN));
        let loopback = self.bin.join(LOOPBACK);
        let mut files = Vec::from([&conflist, &plugin, &loopback].map(|file| copy::draft(file)));
        files.extend([conflist::backup(&conflist), conflist, plugin]);
        let networks = configurations(&self.conf).unwrap_or_default();
        if networks.iter().all(|name| name == CONFLIST) && executables::has_trailer(&loopback) {
            files.push(loopback);
        }
        for file in files {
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
    plugin: PluginCopy,
    loopback: PluginCopy,
    conflist: ConflistFile,
    spoken: SupportedVersions,
    unusable: Vec<String>,
}

impl Installer {
    /// Installs into `dirs`. The plugin will use the router at `socket`.
    pub fn new(dirs: CniDirs, socket: &Path) -> Self {
        Self {
            dirs,
            socket: socket.to_owned(),
            plugin: PluginCopy::default(),
            loopback: PluginCopy::shared(),
            conflist: ConflistFile::default(),
            spoken: SupportedVersions::default(),
            unusable: Vec::new(),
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
        let (changed, loopback) = (self.copy_plugin()?, self.copy_loopback());
        // Not all runtimes need `loopback`, so its failure does not hold back the configuration.
        Ok(changed | self.install_conflist()? | loopback?)
    }

    fn install_conflist(&mut self) -> Result<bool, InstallError> {
        let (bin, file) = (&self.dirs.bin, self.dirs.conf.join(CONFLIST));
        self.conflist.update(&file, |list| {
            let is_installed = |name: &str| is_installed(bin, name);
            list.update_plugins(&self.socket.to_string_lossy(), is_installed);
            let chained = list.types().into_iter().filter(|name| name != PLUGIN);
            let (installed, missing): (Vec<_>, Vec<_>) =
                chained.partition(|name| is_installed(name));
            let versions = self.spoken.by_all(bin, &installed);
            list.update_versions(versions);
            let newest = versions[versions.len() - 1];
            let unfit = installed
                .iter()
                .filter(|name| self.spoken.lacks(name, newest));
            let unfit = unfit.map(|name| format!("{name:?} does not support CNI {newest}"));
            let bin = bin.display();
            let missing = missing
                .iter()
                .map(|name| format!("{name:?} is not in {bin}"));
            self.unusable = missing.chain(unfit).collect();
        })
    }

    /// Whether [`install`](Self::install) has found an invalid configuration that another program
    /// may still be writing. A later call replaces it.
    pub const fn is_waiting(&self) -> bool {
        self.conflist.is_unfinished()
    }

    /// Checks `loopback`. [`install`](Self::install) never replaces a copy that weft did not write.
    ///
    /// # Errors
    /// The runtime cannot execute it.
    pub fn check_loopback(&self) -> Result<(), InstallError> {
        if is_installed(&self.dirs.bin, LOOPBACK) {
            return Ok(());
        }
        let remedy = "containerd needs it for each pod: repair it, or remove it so that weft \
            installs its own";
        let file = self.dirs.bin.join(LOOPBACK);
        Err(error("execute", &file)(io::Error::other(remedy)))
    }

    /// Checks that the runtime gives new pods to weft.
    ///
    /// # Errors
    /// It uses the configuration of another network.
    pub fn check_precedence(&self) -> Result<(), InstallError> {
        rival(&self.dirs.conf).map_or(Ok(()), |other| {
            let remedy = in_pod_or(
                "If pods use that network: kubectl weft migrate plan. Otherwise remove its file",
                "Remove its file, unless containers use that network",
            );
            let reason =
                format!("the runtime gives new pods to {other:?}, which sorts first. {remedy}");
            let file = self.dirs.conf.join(CONFLIST);
            Err(error("activate", &file)(io::Error::other(reason)))
        })
    }

    /// Why the runtime cannot run the plugins that others have added to the configuration. They stay
    /// there, because pods without the plugin of a service mesh would bypass the mesh.
    pub fn unusable_plugins(&self) -> Option<String> {
        const NAMED: usize = 3;
        let reasons = self.unusable[..self.unusable.len().min(NAMED)].join(", and ");
        (!reasons.is_empty()).then(|| {
            format!(
                "new pods cannot start, because the runtime cannot run a plugin of {CONFLIST}: \
                 {reasons}. Install or update the plugin, or remove its entry from the file"
            )
        })
    }

    /// The configuration of another network, if the runtime has one and not weft's. weft's would
    /// come first and move the host's new containers.
    pub fn other_network(&self) -> Option<String> {
        let mut found = configurations(&self.dirs.conf).ok()?;
        (!found.is_empty() && !found.iter().any(|name| name == CONFLIST)).then(|| found.remove(0))
    }

    /// Installs only the executables. They have no effect without a configuration.
    ///
    /// # Errors
    /// The directory is missing or cannot be written.
    pub fn install_plugin(&mut self) -> Result<bool, InstallError> {
        // The router has to start also without `loopback`. It reports that failure itself.
        Ok(self.copy_plugin()? | self.copy_loopback().unwrap_or(false))
    }

    fn copy_plugin(&mut self) -> Result<bool, InstallError> {
        self.plugin.update(&plugin()?, &self.dirs.bin.join(PLUGIN))
    }

    fn copy_loopback(&mut self) -> Result<bool, InstallError> {
        self.loopback
            .update(&plugin()?, &self.dirs.bin.join(LOOPBACK))
    }
}

/// The plugin's own executable is smaller than this one.
fn plugin() -> Result<PathBuf, InstallError> {
    let own = std::env::current_exe().map_err(error("find", Path::new("/proc/self/exe")))?;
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
    use std::time::SystemTime;

    use serde_json::{Value, json};

    use super::chained::tests::plugin;
    use super::copy::Stamp;
    use super::*;

    /// Installs, and returns the configuration.
    fn installed(installer: &mut Installer) -> Value {
        installer.install().unwrap();
        serde_json::from_slice(&fs::read(installer.dirs.conf.join(CONFLIST)).unwrap()).unwrap()
    }

    /// Adds a plugin, like the agent of a service mesh.
    fn append(installer: &mut Installer, name: &str) -> PathBuf {
        let mut list = installed(installer);
        let plugins = list["plugins"].as_array_mut().unwrap();
        plugins.push(json!({ "type": name }));
        let file = installer.dirs.conf.join(CONFLIST);
        fs::write(&file, format!("{list:#}")).unwrap();
        file
    }

    /// As if the file was written long ago.
    fn age(file: &Path) {
        let file = fs::File::open(file).unwrap();
        let then = SystemTime::now() - conflist::UNFINISHED;
        file.set_modified(then).unwrap();
    }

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
    #[ignore = "slow: .ci/run"]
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
        age(&dirs.conf.join(CONFLIST));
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
    fn loopback_of_another_program_outlives_weft() {
        let (_dir, dirs) = dirs();
        let mut installer = installer(&dirs);
        installer.install_plugin().unwrap();
        let loopback = dirs.bin.join(LOOPBACK);
        assert!(is_installed(&dirs.bin, LOOPBACK));
        fs::write(&loopback, "theirs").unwrap();
        assert!(!installer.install_plugin().unwrap(), "weft-cni is whole");
        dirs.uninstall().unwrap();
        assert_eq!(fs::read(&loopback).unwrap(), b"theirs");
    }

    #[test]
    fn loopback_stays_for_the_next_network() {
        let (_dir, dirs) = dirs();
        installer(&dirs).install().unwrap();
        fs::write(dirs.conf.join("20-next.conflist"), "{}").unwrap();
        dirs.uninstall().unwrap();
        assert!(is_installed(&dirs.bin, LOOPBACK) && !is_installed(&dirs.bin, PLUGIN));
    }

    #[test]
    fn a_configuration_that_sorts_first_is_a_fault_unless_it_delegates() {
        let (_dir, dirs) = dirs();
        let mut installer = installer(&dirs);
        installer.install().unwrap();
        for (name, text, is_fault) in [
            (
                "10-calico.conflist",
                r#"{"plugins": [{"type": "calico"}]}"#,
                true,
            ),
            ("05-empty.conf", "", true),
            ("87-podman.conflist", "{}", false),
            ("10-calico.conflist.disabled", "{}", false),
            (
                "00-multus.conf",
                r#"{"delegates": [{"type": "weft-cni"}]}"#,
                false,
            ),
            (
                "00-multus.conf",
                r#"{"clusterNetwork": "/net.d/10-weft.conflist"}"#,
                false,
            ),
        ] {
            fs::write(dirs.conf.join(name), text).unwrap();
            assert_eq!(installer.check_precedence().is_err(), is_fault, "{name}");
            fs::remove_file(dirs.conf.join(name)).unwrap();
        }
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
        let list = installed(&mut Installer::new(
            dirs.clone(),
            Path::new("/run/other.sock"),
        ));
        assert_eq!(types(&list), ["weft-cni"]);
        assert_eq!(list["plugins"][0]["socket"], "/run/other.sock");
        assert_eq!(list["cniVersion"], "1.0.0");
        assert_eq!(list["cniVersions"], json!(["0.4.0", "1.0.0", "1.1.0"]));
        fs::remove_file(dirs.conf.join(CONFLIST)).unwrap();
        plugin(&dirs.bin, "portmap", r#""1.0.0""#);
        fs::write(dirs.bin.join("bandwidth"), "not executable").unwrap();
        let list = installed(&mut installer(&dirs));
        assert_eq!(types(&list), ["weft-cni", "portmap"]);
        assert!(list["plugins"][0].get("socket").is_none());
        assert_eq!(list["plugins"][1]["capabilities"]["portMappings"], true);
    }

    #[test]
    fn plugin_of_another_program_stays_and_is_checked() {
        let (_dir, dirs) = dirs();
        let mut first = installer(&dirs);
        plugin(&dirs.bin, "mesh", r#""1.0.0","1.1.0""#);
        let file = append(&mut first, "mesh");
        let written = Stamp::of_entry(&file);
        assert!(!first.install().unwrap() && !installer(&dirs).install().unwrap());
        assert_eq!(Stamp::of_entry(&file), written);
        assert_eq!(first.unusable_plugins(), None);

        fs::remove_file(dirs.bin.join("mesh")).unwrap();
        assert!(!first.install().unwrap());
        let reason = first.unusable_plugins().unwrap();
        assert!(reason.contains("\"mesh\" is not in /"), "{reason}");

        plugin(&dirs.bin, "mesh", r#""0.2.0""#);
        first.install().unwrap();
        let reason = first.unusable_plugins().unwrap();
        assert!(reason.contains("\"mesh\" does not support"), "{reason}");

        plugin(&dirs.bin, "mesh", r#""0.4.0","1.0.0""#);
        assert_eq!(installed(&mut first)["cniVersions"][1], "1.0.0");
        assert_eq!(installed(&mut first)["cniVersions"][2], Value::Null);
        assert_eq!(first.unusable_plugins(), None);
    }

    #[test]
    fn invalid_configuration_is_replaced_when_nobody_finishes_it() {
        let (_dir, dirs) = dirs();
        let mut first = installer(&dirs);
        let file = append(&mut first, "mesh");
        first.install().unwrap();
        let whole = fs::read(&file).unwrap();
        for half in [&whole[..0], &whole[..whole.len() / 2], b"[]", b"\xff"] {
            fs::write(&file, half).unwrap();
            // It stays new, however long the next step takes.
            let later = SystemTime::now() + 100 * conflist::UNFINISHED;
            fs::File::open(&file).unwrap().set_modified(later).unwrap();
            assert!(!first.install().unwrap() && first.is_waiting());
            assert_eq!(fs::read(&file).unwrap(), half);
            age(&file);
            assert!(first.install().unwrap() && !first.is_waiting());
            assert_eq!(fs::read(&file).unwrap(), whole);
            assert_eq!(fs::read(conflist::backup(&file)).unwrap(), half);
            assert_eq!(configurations(&dirs.conf).unwrap(), [CONFLIST]);
        }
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
