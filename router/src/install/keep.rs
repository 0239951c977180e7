//! Installs the CNI plugin once pods can be attached, and the network in Podman. Installs them again
//! if they are removed.
//!
//! A host without Kubernetes may have containers in another network. There the router waits for
//! `weft install-cni` before it installs a configuration.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use control::{MigrationStage, Network};
use tokio::task::spawn_blocking;
use wire::Trouble;

use crate::install::{CniDirs, InstallError, Installer, podman};
use crate::reconcile::{Findings, Reconciler, Source, found};
use crate::settings::Settings;
use crate::shared::Shared;
use crate::status::Reporter;

/// The plugin stays installed when the node is no longer ready: `STATUS` reports that, and pods
/// still have to be detached.
#[derive(Debug)]
pub(crate) struct Plugin {
    installer: Shared<Installer>,
    dirs: CniDirs,
    is_only_network: bool,
    /// A migration decides itself which configuration comes first.
    checks_precedence: bool,
    /// Tells when pods can be attached; `None` once they could.
    awaited: Option<Arc<Reporter>>,
}

impl Plugin {
    pub(crate) fn new(settings: &Settings, dirs: CniDirs, reporter: Arc<Reporter>) -> Self {
        Self {
            installer: Shared::new(Installer::new(dirs.clone(), &settings.socket)),
            dirs,
            is_only_network: settings.kubernetes,
            checks_precedence: settings.kubernetes && settings.migrate_from.is_empty(),
            awaited: Some(reporter),
        }
    }
}

impl Reconciler for Plugin {
    const NAME: &str = "the installation of the CNI plugin";
    const ON_HANG: Option<Trouble> = Some(Trouble::CniInstall);
    const SOURCE: Source = Source::Files;

    fn may_rest(&self) -> bool {
        self.awaited.is_none()
    }

    fn files(&self) -> Vec<PathBuf> {
        vec![self.dirs.bin.clone(), self.dirs.conf.clone()]
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(if self.awaited.is_some() { 1 } else { 5 })
    }

    async fn run(&mut self) -> Findings {
        if let Some(node) = &self.awaited
            && (node.migration_stage() == Some(MigrationStage::Unknown) || !node.can_attach().await)
        {
            return Ok(Vec::new());
        }
        self.awaited = None;
        let (is_only_network, checks_precedence) = (self.is_only_network, self.checks_precedence);
        let install = move |installer: &mut Installer| {
            let mut installed = install(installer, is_only_network);
            if checks_precedence && installed.is_ok() {
                installed = installer.check_precedence().and(installed);
            }
            (installed, installer.unusable_plugins())
        };
        let (installed, unusable) = self.installer.blocking(install).await?;
        if let Ok(true) = installed {
            tracing::info!("CNI plugin installed");
        }
        let error = installed
            .err()
            .map(|error| format!("{:#}", anyhow::Error::from(error)));
        Ok(found([
            (Trouble::CniChain, unusable),
            (Trouble::CniInstall, error),
        ]))
    }
}

/// A failure is no condition: many hosts have Podman and do not need weft there.
#[derive(Debug)]
pub(crate) struct PodmanNetwork(pub(crate) Network);

impl Reconciler for PodmanNetwork {
    const NAME: &str = "the installation in Podman";
    const ON_HANG: Option<Trouble> = Some(Trouble::CniInstall);
    const SOURCE: Source = Source::Files;

    fn files(&self) -> Vec<PathBuf> {
        podman::files(&self.0)
    }

    async fn run(&mut self) -> Findings {
        let network = self.0.clone();
        let installed = spawn_blocking(move || podman::install(&network)).await?;
        if installed.context("cannot install the network in Podman")? {
            tracing::info!(network = %self.0, "network installed in Podman");
        }
        Ok(Vec::new())
    }
}

fn install(installer: &mut Installer, is_only_network: bool) -> Result<bool, InstallError> {
    let Some(other) = installer.other_network().filter(|_| !is_only_network) else {
        let changed = installer.install()?;
        installer.check_loopback()?;
        return Ok(changed);
    };
    let changed = installer.install_plugin()?;
    if changed {
        tracing::warn!(
            file = other,
            "containers keep their other network: `weft install-cni` gives new ones weft's"
        );
    }
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::host::tests::machine::pass;
    use crate::host::tests::shell;
    use crate::install::{CONFLIST, CniDirs};
    use crate::reconcile::tests::{Bench, paused};
    use crate::state::small_disk::on_small_disk;

    #[tokio::test(start_paused = true)]
    async fn the_configuration_returns_or_is_reported() {
        let (dir, mut bench) = (tempfile::tempdir().unwrap(), Bench::new());
        let [bin, conf] = ["bin", "conf"].map(|name| dir.path().join(name));
        fs::create_dir(&bin).unwrap();
        fs::write(&conf, "no directory").unwrap();
        let file = conf.join(CONFLIST);
        let dirs = CniDirs {
            bin,
            conf: conf.clone(),
        };
        bench.tasks.keep(Plugin {
            dirs: dirs.clone(),
            installer: Shared::new(Installer::new(dirs, control::DEFAULT_SOCKET.as_ref())),
            is_only_network: true,
            checks_precedence: true,
            awaited: None,
        });
        pass(0).await;
        assert!(bench.kinds().contains(&Trouble::CniInstall));
        fs::remove_file(&conf).unwrap();
        fs::create_dir(&conf).unwrap();
        for _ in 0..2 {
            pass(5000).await;
            assert!(!bench.kinds().contains(&Trouble::CniInstall));
            fs::remove_file(&file).unwrap();
        }
    }

    #[test]
    #[ignore = "needs namespaces: .ci/test"]
    fn podman_gets_the_network_when_it_appears() {
        on_small_disk("1m", |_| {
            shell("mount -t tmpfs none /usr/local && mount -t tmpfs none /etc");
            let has_network = || fs::exists("/etc/containers/networks/weft.json").unwrap();
            paused(async {
                let mut bench = Bench::new();
                bench.tasks.keep(PodmanNetwork(Network::default()));
                pass(0).await;
                assert_eq!(has_network(), fs::exists("/usr/bin/podman").unwrap());
                for change in [
                    "install -D /dev/null /usr/local/bin/podman",
                    "rm -r /etc/containers",
                ] {
                    shell(change);
                    pass(5000).await;
                    assert!(has_network(), "{change}");
                }
            });
        });
    }
}
