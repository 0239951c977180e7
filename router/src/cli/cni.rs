//! `weft install-cni` and `weft uninstall-cni`: install and remove the CNI plugin and its
//! configuration. The latter also removes what routers have left in the kernel.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use hostnet::nft::Nft;
use hostnet::{Link, LinkKind, Netlink};
use nix::sys::signal::{SigSet, Signal};

use super::print_error;
use super::router::RouterArgs;
use crate::docker::protection;
use crate::host::{self, forget_exceptions};
use crate::install::{CONFLIST, CniDirs, InstallError, Installer, PLUGIN};
use crate::kernel_path::routes;
use crate::password;
use crate::rules::keeper;
use crate::settings::{self, Options, Settings};

/// The flags that select the runtime's directories.
#[derive(Debug, clap::Args)]
pub(super) struct DirArgs {
    /// Directory where the container runtime finds CNI plugins
    /// [default: /opt/cni/bin, or that of /etc/weft/weft.toml]
    #[arg(long, env = "WEFT_CNI_BIN_DIR", value_name = "DIR")]
    bin_dir: Option<PathBuf>,

    /// Directory where the container runtime finds CNI configurations
    /// [default: /etc/cni/net.d, or that of /etc/weft/weft.toml]
    #[arg(long, env = "WEFT_CNI_CONF_DIR", value_name = "DIR")]
    conf_dir: Option<PathBuf>,
}

/// Flags of both verbs.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    dirs: DirArgs,

    #[command(flatten)]
    router: RouterArgs,
}

/// Flags of `weft install-cni`.
#[derive(Debug, clap::Args)]
pub(super) struct InstallArgs {
    #[command(flatten)]
    args: Args,

    /// Install only weft-cni, and loopback if it is missing; the router writes the configuration
    #[arg(long)]
    plugin_only: bool,
}

/// Flags of `weft uninstall-cni`.
#[derive(Debug, clap::Args)]
pub(super) struct UninstallArgs {
    #[command(flatten)]
    args: Args,

    /// Also remove bridges that still have pods, and cut these off
    #[arg(long)]
    force: bool,

    /// The routers' bridge, whose nftables rules are removed even if it is gone
    #[arg(long, env = "WEFT_BRIDGE", value_name = "NAME", default_value = "weft")]
    bridge: String,

    /// Also delete the cluster's password, which routers keep in this state directory
    #[arg(long, value_name = "DIR")]
    forget_password: Option<PathBuf>,

    /// Wait for a signal afterwards, so that a DaemonSet's pods stay running
    #[arg(long)]
    wait: bool,
}

impl DirArgs {
    pub(super) fn resolve(&self) -> CniDirs {
        // `weft run` reports an invalid file.
        let settings = settings::load(Options::default(), None, "node").ok();
        let default = settings
            .and_then(|settings| settings.cni_dirs)
            .unwrap_or_else(|| CniDirs {
                bin: "/opt/cni/bin".into(),
                conf: "/etc/cni/net.d".into(),
            });
        self.or(default)
    }

    pub(super) fn or(&self, default: CniDirs) -> CniDirs {
        CniDirs {
            bin: self.bin_dir.clone().unwrap_or(default.bin),
            conf: self.conf_dir.clone().unwrap_or(default.conf),
        }
    }
}

pub(super) fn install(args: &InstallArgs) -> ExitCode {
    let InstallArgs { args, plugin_only } = args;
    let dirs = args.dirs.resolve();
    let mut installer = Installer::new(dirs.clone(), &args.router.socket());
    let installed = match plugin_only {
        true => installer.install_plugin(),
        false => install_all(&mut installer),
    };
    if let Some(reason) = installer.unusable_plugins() {
        print_error(reason);
        return ExitCode::FAILURE;
    }
    match installed {
        Ok(true) => {
            let (bin, conf) = (dirs.bin.display(), dirs.conf.display());
            match plugin_only {
                true => println!("installed {PLUGIN} in {bin}"),
                false => println!("installed {PLUGIN} in {bin} and {CONFLIST} in {conf}"),
            }
            ExitCode::SUCCESS
        }
        Ok(false) => {
            println!("already installed");
            ExitCode::SUCCESS
        }
        Err(error) => failed(error),
    }
}

/// Waits for another program that may be writing the configuration.
fn install_all(installer: &mut Installer) -> Result<bool, InstallError> {
    let mut changed = installer.install()?;
    while installer.is_waiting() {
        std::thread::sleep(Duration::from_millis(100));
        changed |= installer.install()?;
    }
    if let Err(error) = installer.check_precedence() {
        print_error(format_args!("{:#}", anyhow::Error::from(error)));
    }
    Ok(changed)
}

pub(super) fn uninstall(args: &UninstallArgs) -> ExitCode {
    let mut end = SigSet::empty();
    end.add(Signal::SIGTERM);
    end.add(Signal::SIGINT);
    // Block signals before printing anything, so that none is missed. Process 1 of a container
    // would ignore them.
    let blocked = if args.wait {
        end.thread_block()
    } else {
        Ok(())
    };
    if let Err(error) = args.args.dirs.resolve().uninstall() {
        return failed(error);
    }
    println!("removed");
    let forgotten = args.forget_password.as_deref().map(password::forget);
    match clean_up(&args.bridge, args.force, None) {
        Ok(found) => found.iter().for_each(|line| println!("{line}")),
        Err(error) => {
            print_error(format_args!("{error:#}"));
            return ExitCode::FAILURE;
        }
    }
    if let Some(Err(error)) = forgotten {
        print_error(error);
        return ExitCode::FAILURE;
    }
    if args.wait && blocked.and_then(|()| end.wait()).is_err() {
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Removes what routers have left in the kernel: bridges with their nftables rules, routing rules and
/// packet forwarding. A bridge stays if a running router uses it, or if it has pods, unless these
/// are cut off by `force`. The rules of the bridge `expected` are removed even if it is gone.
/// With the `settings` of one network, those of `--network` stay. Returns what to say about each
/// bridge.
pub(super) fn clean_up(
    expected: &str,
    force: bool,
    settings: Option<&Settings>,
) -> anyhow::Result<Vec<String>> {
    let mut netlink = Netlink::open().context("open a netlink socket")?;
    let links = netlink.links()?;
    let ours: Vec<_> = links.iter().filter(|link| is_ours(link)).collect();
    let is_tap = |link: &Link| link.kind == Some(LinkKind::Tun);
    // The TAP disappears with its router.
    let mut is_in_use = ours.iter().any(|link| is_tap(link));
    let is_spared = |link: &Link| {
        let is_other = |own: &Settings| link.name.starts_with("weft-") || !own.network.is_default();
        link.kind == Some(LinkKind::Bridge)
            && link.name != expected
            && settings.is_some_and(is_other)
    };
    // The routes of other networks stay too.
    let only = settings.filter(|_| ours.iter().any(|link| is_spared(link)));
    let only = only.map(|settings| settings.ranges.networks().collect::<Vec<_>>());
    is_in_use |= only.is_some();
    let mut said = Vec::new();
    for bridge in &ours {
        if bridge.kind != Some(LinkKind::Bridge) || is_spared(bridge) {
            continue;
        }
        let name = &bridge.name;
        let ports = links.iter().filter(|port| {
            port.master == Some(bridge.index) && !host::devices::is_device(port, name)
        });
        let ports: Vec<_> = ports.collect();
        let addresses = netlink.addresses(bridge.index)?;
        let has_router = ports.iter().any(|port| is_tap(port));
        if !has_router {
            shortcut::remove(name, &addresses, true).context("remove the shortcut")?;
        }
        let why = if has_router {
            Some("a router uses it: stop the router, and run this again")
        } else if !ports.is_empty() && !force {
            remove_dns_rules(name)?;
            Some("it has pods: delete them, or cut them off with --force")
        } else {
            None
        };
        if let Some(why) = why {
            said.push(format!("kept the bridge {name}, because {why}"));
            is_in_use = true;
            continue;
        }
        for link in ports.into_iter().filter(|port| is_ours(port)) {
            delete(&mut netlink, link)?;
        }
        forget_exceptions(&mut netlink, bridge.index)?;
        routes::withdraw(&mut netlink, name, only.as_ref().unwrap_or(&addresses))?;
        delete(&mut netlink, bridge)?;
        remove_rules(name)?;
        said.push(format!("removed the bridge {name}"));
    }
    // After a boot without a router, Docker has made the bridge, and its containers need the rules.
    is_in_use |= protection::is_installed(expected) && netlink.link(expected)?.is_some();
    if !is_in_use || (only.is_some() && netlink.link(expected)?.is_none()) {
        // Docker or the operator may have deleted the bridge.
        routes::withdraw(&mut netlink, expected, &only.unwrap_or_default())?;
        remove_rules(expected)?;
    }
    if !is_in_use {
        crate::migration::restore_filters()?;
        for link in netlink.links()?.iter().filter(|link| is_ours(link)) {
            delete(&mut netlink, link)?;
        }
        for any in netlink.all_rules()? {
            // Otherwise it may be the rule that every machine has for the main table.
            if any.suppressed.is_some() && any.is_exception(any.rule.to) {
                netlink.del_exceptions(any.rule.to, None)?;
            }
        }
    }
    Ok(said)
}

/// Whether weft has created the interface.
fn is_ours(link: &Link) -> bool {
    let alias = link.alias.as_deref();
    alias.is_some_and(|alias| alias.starts_with("weft:"))
}

fn delete(netlink: &mut Netlink, link: &Link) -> anyhow::Result<()> {
    let deleted = netlink.delete_link(link.index);
    deleted.with_context(|| format!("delete the interface {}", link.name))
}

/// Also disables the forwarding that needs them, and removes the shortcut.
fn remove_rules(bridge: &str) -> anyhow::Result<()> {
    host::put_back();
    remove_dns_rules(bridge)?;
    shortcut::remove(bridge, &[], true).context("remove the shortcut")?;
    let removed = Nft::open().and_then(|mut nft| keeper::withdraw(&mut nft, bridge));
    removed.with_context(|| format!("delete the nftables rules of the bridge {bridge}"))
}

/// Without a router, they would keep Docker from answering some names.
fn remove_dns_rules(bridge: &str) -> anyhow::Result<()> {
    crate::dns::sandboxes::withdraw(bridge).context("delete the DNS rules in Docker's containers")
}

fn failed(error: InstallError) -> ExitCode {
    print_error(format_args!("{:#}", anyhow::Error::from(error)));
    ExitCode::FAILURE
}
