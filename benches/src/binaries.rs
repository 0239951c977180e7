//! The executables to measure, which were built together with this one.

use std::env;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use lab::layout::Layout;
use lab::world::WorldOptions;

/// Paths of `weft` and `weft-cni`.
#[derive(Debug)]
pub(crate) struct Binaries {
    /// The router.
    pub(crate) weft: PathBuf,
    /// The CNI plugin.
    pub(crate) weft_cni: PathBuf,
}

impl Binaries {
    /// A cluster of these routers with default settings, and with `pods` on each node.
    pub(crate) fn world(self, name: &str, nodes: u16, pods: u16) -> WorldOptions {
        WorldOptions {
            layout: Layout {
                name: format!("{name}{}", std::process::id()),
                nodes,
                pods,
                underlay_mtu: 1500,
                underlay: lab::layout::Families::Ipv4,
            },
            weft: self.weft,
            cni: None,
            detached: false,
            supervised: false,
            policies: None,
            encrypted: false,
            router_args: Vec::new(),
        }
    }

    /// Finds them in the directory of this executable.
    pub(crate) fn find() -> anyhow::Result<Self> {
        Self::beside(&own_directory()?)
    }

    /// Uses this executable for both, which works under their names. Sufficient for benchmarks that
    /// do not depend on the size or start time of the plugin.
    pub(crate) fn own() -> anyhow::Result<Self> {
        let this = env::current_exe().context("cannot tell where weft-bench is")?;
        Ok(Self {
            weft: this.clone(),
            weft_cni: this,
        })
    }

    /// Uses an executable that works as router and plugin, depending on its name.
    pub(crate) fn one(path: &Path) -> Self {
        Self {
            weft: path.to_owned(),
            weft_cni: path.to_owned(),
        }
    }

    fn beside(directory: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            weft: find_in(directory, "weft")?,
            weft_cni: find_in(directory, "weft-cni")?,
        })
    }
}

/// Finds the router in the directory of this executable.
pub(crate) fn find_router() -> anyhow::Result<PathBuf> {
    find_in(&own_directory()?, "weft")
}

fn own_directory() -> anyhow::Result<PathBuf> {
    let this = env::current_exe().context("cannot tell where weft-bench is")?;
    Ok(this.parent().unwrap_or(Path::new("/")).to_owned())
}

fn find_in(directory: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let path = directory.join(name);
    if !path.is_file() {
        let debug = directory.file_name().is_some_and(|name| name == "debug");
        let release = if debug { "" } else { "--release " };
        bail!(
            "{name} is not in {}: build it with `cargo build {release}-p weft -p cni-shim`",
            directory.display()
        );
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn what_is_missing_is_named_with_the_command_that_builds_it() {
        let target = tempfile::tempdir().unwrap();
        let release = target.path().join("release");
        fs::create_dir(&release).unwrap();
        fs::write(release.join("weft"), "").unwrap();
        let error = Binaries::beside(&release).unwrap_err().to_string();
        assert!(error.starts_with("weft-cni is not in "), "{error}");
        assert!(
            error.ends_with("`cargo build --release -p weft -p cni-shim`"),
            "{error}"
        );
        fs::write(release.join("weft-cni"), "").unwrap();
        let found = Binaries::beside(&release).unwrap();
        assert_eq!(found.weft_cni, release.join("weft-cni"));
    }
}
