//! Starts and stops a network's router.

use std::fs::File;
use std::io::{self, Seek as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use control::Network;
use nix::sys::memfd::{MFdFlags, memfd_create};

use super::Setup;
use crate::cli::uninstall::{is_enabled, is_run_by_systemd};
use crate::handover::namespaces;
use crate::settings;

/// What runs the router.
pub(super) enum Service {
    /// systemd, as this unit.
    Unit(String),
    /// The operator, who has started it.
    Foreign,
    /// Nothing yet. A child process with its log tries the settings.
    Trial(Network, Option<(Child, File)>),
}

impl Service {
    pub(super) fn find(setup: &Setup) -> Self {
        let network = &setup.settings.network;
        let unit = format!("{}.service", network.unit());
        match setup.running {
            Some(_) if is_run_by_systemd(&setup.client(), &unit).unwrap_or(false) => {
                Self::Unit(unit)
            }
            Some(_) => Self::Foreign,
            // sd_booted(3)
            None if Path::new("/run/systemd/system").exists() && is_installed(&unit) => {
                Self::Unit(unit)
            }
            None => Self::Trial(network.clone(), None),
        }
    }

    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Unit(unit) => drop(systemctl(&["start", unit])?),
            Self::Foreign => {}
            Self::Trial(network, running) => {
                // The router inherits this, because it has no supervisor.
                namespaces::drop_capabilities().context("drop the supervisor's capabilities")?;
                let log = File::from(memfd_create("log", MFdFlags::MFD_CLOEXEC)?);
                let child = Command::new(std::env::current_exe()?)
                    .args(["run", "--exit-with-stdin", "--network", network.as_str()])
                    .env_clear()
                    .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
                    .envs(settings::unit_variables(network))
                    // After Ctrl-C, it has yet to leave the network.
                    .process_group(0)
                    .stdin(Stdio::piped())
                    .stdout(Stdio::null())
                    .stderr(log.try_clone()?)
                    .spawn();
                *running = Some((child.context("cannot start weft run")?, log));
            }
        }
        Ok(())
    }

    /// Makes a running router read its settings again. Returns false if the operator has to.
    pub(super) fn reload(&self) -> anyhow::Result<bool> {
        match self {
            Self::Unit(unit) => systemctl(&["reload", unit]).map(|_| true),
            Self::Foreign | Self::Trial(..) => Ok(false),
        }
    }

    pub(super) fn stop(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Unit(unit) => drop(systemctl(&["stop", unit])?),
            Self::Foreign => {}
            Self::Trial(_, running) => {
                if let Some((mut child, _)) = running.take() {
                    // This closes its standard input first.
                    child.wait()?;
                }
            }
        }
        Ok(())
    }

    /// Fails with the router's error if it has exited.
    pub(super) fn check(&mut self) -> anyhow::Result<()> {
        let log = match self {
            Self::Unit(unit) if !is_active(unit) => {
                let log = output("journalctl", &["-o", "cat", "-n", "20", "-u", unit]);
                format!(
                    "weft: see journalctl -u {unit}\n{}",
                    log.unwrap_or_default()
                )
            }
            Self::Trial(_, Some((child, log))) => {
                let Some(status) = child.try_wait()? else {
                    return Ok(());
                };
                log.rewind()?;
                format!("weft: {status}\n{}", io::read_to_string(log)?)
            }
            _ => return Ok(()),
        };
        // An error continues in indented lines.
        let log = log.replace("\n  ", " ");
        let error = log
            .lines()
            .rev()
            .find_map(|line| line.strip_prefix("weft: "));
        bail!("the router does not start: {}", error.unwrap_or_default())
    }

    /// Makes the router start with the host, or returns how the operator does that.
    pub(super) fn keep(&mut self) -> anyhow::Result<Option<String>> {
        match self {
            Self::Unit(unit) if !is_enabled(unit) => systemctl(&["enable", unit]).map(|_| None),
            Self::Unit(_) | Self::Foreign => Ok(None),
            Self::Trial(network, _) => {
                let advice = format!(
                    "This host has no systemd unit {}, so the router has stopped again.\n\
                     Start it now and at each boot:  weft run{}",
                    network.unit(),
                    network.flag()
                );
                self.stop().map(|()| Some(advice))
            }
        }
    }
}

pub(super) fn is_active(unit: &str) -> bool {
    systemctl(&["is-active", unit]).is_ok()
}

fn is_installed(unit: &str) -> bool {
    let state = systemctl(&["show", "--property=LoadState", "--value", unit]);
    state.is_ok_and(|state| state.trim() != "not-found")
}

fn systemctl(args: &[&str]) -> anyhow::Result<String> {
    output("systemctl", args)
}

fn output(program: &str, args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(program).args(args).process_group(0).output();
    let output = output.with_context(|| format!("cannot run {program}"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{program} {} failed: {}",
        args.join(" "),
        error.trim()
    );
    Ok(String::from_utf8_lossy_owned(output.stdout))
}
