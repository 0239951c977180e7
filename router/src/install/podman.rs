//! Installs weft's network in Podman: a file that describes it, and a link to this executable.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use cni_shim::netavark::{DRIVER, create};
use control::Network;
use hostnet::errors::ResultExt as _;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::{InstallError, copy, error};

const PODMAN: [&str; 2] = ["/usr/bin/podman", "/usr/local/bin/podman"];
const NETWORKS: &str = "/etc/containers/networks";
/// Where Podman looks for plugins (`netavark_plugin_dirs` in containers.conf(5)). Packages of weft
/// use the second one.
const PLUGINS: [&str; 2] = ["/usr/local/lib/netavark", "/usr/lib/netavark"];

/// Installs what is missing, if this host has Podman. Returns whether something was. A network of
/// this name that exists already stays.
///
/// # Errors
/// A directory cannot be written.
pub fn install(network: &Network) -> Result<bool, InstallError> {
    if !PODMAN.iter().any(|path| Path::new(path).exists()) {
        return Ok(false);
    }
    let links = PLUGINS.map(|dir| Path::new(dir).join(DRIVER));
    let lacks_link = !links.iter().any(|link| link.exists());
    if lacks_link {
        link(&links[0]).map_err(error("link this executable as", &links[0]))?;
    }
    let file = file(network);
    if file.exists() {
        return Ok(lacks_link);
    }
    let id = digest(&SHA256, network.unit().as_bytes());
    let id: String = id
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let config = json!({ "name": network.as_str(), "id": id, "driver": DRIVER });
    let written = create(config).map_err(io::Error::other).and_then(|config| {
        fs::create_dir_all(NETWORKS)?;
        copy::replace(&file, 0o644, |out| writeln!(out, "{config:#}"))
    });
    written.map(|()| true).map_err(error("write", &file))
}

/// The paths that [`install`] looks at.
pub fn files(network: &Network) -> Vec<PathBuf> {
    let links = PLUGINS.map(|dir| Path::new(dir).join(DRIVER));
    let all = PODMAN.map(PathBuf::from).into_iter().chain(links);
    all.chain([file(network)]).collect()
}

/// Removes the network, and with the last one the link. Returns whether there was one.
///
/// # Errors
/// A file cannot be removed.
pub fn uninstall(network: &Network) -> Result<bool, InstallError> {
    let file = file(network);
    if !is_ours(&file) {
        return Ok(false);
    }
    fs::remove_file(&file).map_err(error("remove", &file))?;
    let others = fs::read_dir(NETWORKS).map_err(error("list", Path::new(NETWORKS)))?;
    if !others.flatten().any(|other| is_ours(&other.path())) {
        // A package has its link elsewhere.
        let link = Path::new(PLUGINS[0]).join(DRIVER);
        if link.is_symlink() {
            fs::remove_file(&link).map_err(error("remove", &link))?;
        }
        fs::remove_dir(PLUGINS[0]).ignore("the directory may have other plugins");
    }
    Ok(true)
}

fn file(network: &Network) -> PathBuf {
    Path::new(NETWORKS).join(format!("{network}.json"))
}

fn is_ours(file: &Path) -> bool {
    let config = fs::read(file)
        .ok()
        .and_then(|text| serde_json::from_slice::<Value>(&text).ok());
    config.is_some_and(|config| config["driver"] == DRIVER)
}

/// Replaces a link that leads nowhere.
fn link(link: &Path) -> io::Result<()> {
    fs::create_dir_all(PLUGINS[0])?;
    if link.is_symlink() {
        fs::remove_file(link)?;
    }
    symlink(std::env::current_exe()?, link)
}
