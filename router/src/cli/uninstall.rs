//! `weft uninstall`: takes this host out of the network, and removes all that weft has installed or
//! changed there.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use control::{
    AttachmentRef, Client, ClientError, IpamPeer, Members, Network, Status, is_of_router,
};
use hostnet::Netlink;
use nix::sys::socket::{getsockopt, sockopt};
use wire::Trouble;

use super::cni::clean_up;
use super::print_error;
use super::protect_docker::{delete_unmarked_bridge, remove_units};
use super::router::DEADLINE;
use crate::docker::api::{self, Docker};
use crate::docker::protection;
use crate::docker::state::DockerState;
use crate::host::Dockerd;
use crate::install::podman;
use crate::settings::{self, DockerChoice, Options, Settings};
use crate::state::StateFile;

/// Stands for the node's name if the settings have none. The router may have got one by a flag.
const UNNAMED: &str = "NAME";
/// The kernel deletes the interfaces of an ended container in the background.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Flags of `weft uninstall`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Cut off containers that still run, and continue if the host cannot leave its network
    #[arg(long)]
    force: bool,

    /// The router's configuration file, which names its directories
    /// [default: /etc/weft/weft.toml, if it exists]
    #[arg(long, env = "WEFT_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,

    /// The network to remove, if this host has several
    #[arg(long, env = "WEFT_NETWORK", value_name = "NAME")]
    network: Option<Network>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    if !nix::unistd::geteuid().is_root() {
        bail!("only root can remove weft from a host: try sudo");
    }
    let flags = args
        .network
        .as_ref()
        .map(Options::of_network)
        .unwrap_or_default();
    let settings = settings::load(flags, args.config.as_deref(), UNNAMED)?;
    // Directories with other names may also contain files of other programs.
    let own = settings.network.unit();
    let unit = &format!("{own}.service");

    let client = Client::new(&settings.socket, DEADLINE).patient();
    match client.status() {
        Ok(status) => {
            if !args.force {
                refuse_containers(&client)?;
            }
            check(&status, args.force)?;
            if !is_run_by_systemd(&client, unit).context("find the router's process")? {
                let first = if status.node.left {
                    ""
                } else {
                    "run `weft leave`, "
                };
                bail!(
                    "systemd does not run this router: {first}end `weft run` (kill {}), and run \
                     this again",
                    router_pid(&client)?
                );
            }
            // Only the closing advice needs them.
            let members = client.members().unwrap_or_default();
            if !status.node.left {
                leave(&client, args.force)?;
            }
            disable(unit)?;
            if others(&status).next().is_some() {
                println!(
                    "{}",
                    last_step(status.node.name.as_str(), &settings.network, &members)
                );
            }
        }
        Err(ClientError::Connect { .. }) => println!(
            "no router runs. If this host was in a network with others: {}",
            last_step(
                settings.name.as_str(),
                &settings.network,
                &Members::default()
            )
        ),
        Err(error) => return Err(error.into()),
    }

    if remove_from_docker(&settings, args.force).context("remove the network from Docker")? {
        println!("removed the network {} from Docker", settings.network);
    }
    for line in clean_up(&settings.bridge, args.force, Some(&settings))? {
        println!("{line}");
    }
    if Netlink::open()?.link(&settings.bridge)?.is_some() {
        bail!("the rest stays until then");
    }
    crate::host::unreachable::set(&settings.bridge, &[])?;
    if is_enabled(unit) {
        disable(unit)?;
    }
    if settings.socket == settings.network.socket() && podman::uninstall(&settings.network)? {
        println!("removed the network {} from Podman", settings.network);
    }
    if settings.network.is_default() {
        settings.cni_dirs.unwrap_or_default().uninstall()?;
        println!("removed the plugin and its configuration");
    }
    for dir in [Some(&*settings.state_dir), settings.socket.parent()] {
        let Some(dir) = dir.filter(|dir| dir.exists()) else {
            continue;
        };
        // The state may be on another disk.
        let real = dir.canonicalize()?;
        if real.ends_with(&own) {
            let removed = remove(&real).and_then(|()| match dir.is_symlink() {
                true => fs::remove_file(dir),
                false => Ok(()),
            });
            removed.with_context(|| format!("remove {}", dir.display()))?;
            println!("removed {}", dir.display());
        } else {
            println!("kept {}, which may have files of others", real.display());
        }
    }
    Ok(())
}

/// Returns whether Docker had the network. It needs to run.
pub(super) fn remove_from_docker(settings: &Settings, force: bool) -> anyhow::Result<bool> {
    let name = settings.network.as_str();
    let socket = match &settings.docker {
        DockerChoice::Socket(socket) => socket,
        DockerChoice::Auto | DockerChoice::Off => Path::new(api::SOCKET),
    };
    if Dockerd::find().is_none() {
        let docker: DockerState = StateFile::Docker.load(&settings.state_dir);
        if docker.addresses.is_some() {
            println!("Docker does not run. When it does: docker network rm {name}");
        } else if protection::is_used() && !protection::has_docker()? {
            remove_units(settings)?;
        }
        return Ok(false);
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let Ok(mut docker) = Docker::connect(socket).await else {
            return Ok(false);
        };
        let found = docker.network(name).await?;
        let Some(network) = found.filter(|network| network.is_of(&settings.bridge)) else {
            remove_units(settings)?;
            return Ok(false);
        };
        for container in network.containers.keys().filter(|_| force) {
            docker.leave(name, container).await?;
        }
        docker.remove(&network.id).await?;
        docker.remove_stand_ins(name, &[]).await?;
        delete_unmarked_bridge(&settings.bridge)?;
        remove_units(settings)?;
        Ok(true)
    })
}

/// Removes a directory. Only its files, if something is mounted there.
fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            let is_empty = fs::read_dir(dir)?.next().is_none();
            if is_empty { Ok(()) } else { Err(error) }
        }
        removed => removed,
    }
}

/// Refuses to cut off containers.
fn refuse_containers(client: &Client) -> anyhow::Result<()> {
    let end = Instant::now() + TEARDOWN_TIMEOUT;
    loop {
        match interfaces(&client.status()?)? {
            0 => return Ok(()),
            _ if Instant::now() < end => sleep(TEARDOWN_TIMEOUT / 20),
            count => bail!(
                "containers use the network (interfaces: {count}): end those in weft ps, or cut \
                 them off with --force"
            ),
        }
    }
}

/// Counts the interfaces of containers. The router learns late that one has ended, and only after
/// minutes if the runtime sends no `DEL`. So the kernel decides for those on the bridge.
fn interfaces(status: &Status) -> anyhow::Result<usize> {
    let links = Netlink::open()?.links()?;
    let given = status.ipam.allocations.iter();
    let given = given.filter(|held| !is_of_router(&held.container_id));
    let given = given.map(|held| AttachmentRef::new(&held.container_id, &held.ifname));
    let mut used: BTreeSet<_> = given.collect();
    for pod in &status.pods {
        let attachment = AttachmentRef::new(&pod.container_id, &pod.ifname);
        let exists = links.iter().any(|link| {
            let owner = link.alias.as_deref().and_then(AttachmentRef::of_alias);
            link.name == pod.node_interface || owner.as_ref() == Some(&attachment)
        });
        // A starting container of Docker has no known port yet.
        match exists || pod.node_interface.is_empty() {
            true => used.insert(attachment),
            false => used.remove(&attachment),
        };
    }
    Ok(used.len())
}

/// Refuses to lose addresses that no other host can take now.
fn check(status: &Status, force: bool) -> anyhow::Result<()> {
    if force {
        return Ok(());
    }
    let mut others = others(status).peekable();
    if !status.node.left && others.peek().is_some() && !others.any(|other| other.connected) {
        bail!(
            "no other host is reachable to take this one's addresses (weft status ipam): connect \
             it, or continue with --force"
        );
    }
    Ok(())
}

/// The other hosts that have addresses.
fn others(status: &Status) -> impl Iterator<Item = &IpamPeer> {
    // They have taken a removed host's addresses already.
    let is_member = !status.has_condition(Trouble::NotMember);
    let peers = status.ipam.peers.iter();
    peers.filter(move |peer| is_member && peer.name != status.node.name && !peer.gone)
}

/// Gives this host's addresses to the others. A host alone in its network keeps them, which does
/// not matter any more.
fn leave(client: &Client, force: bool) -> anyhow::Result<()> {
    match client.leave() {
        Ok(left) => println!(
            "left the network: {} addresses were given to other nodes",
            left.given
        ),
        Err(error) if force => print_error(format_args!("cannot leave the network: {error}")),
        Err(error) => bail!("cannot leave the network: {error}. --force continues anyway"),
    }
    Ok(())
}

/// A node that leaves keeps its own block, and addresses that no other node could take.
fn last_step(name: &str, network: &Network, members: &Members) -> String {
    let flag = network.flag();
    if members.is_admin {
        return format!(
            "this host was the admin: run `weft admin{flag} NAME` on each other host, then \
             `weft remove{flag} {name}` on NAME"
        );
    }
    if let Some(admin) = &members.admin {
        return format!(
            "run `weft remove{flag} {name}` on {admin}, which bars this host, frees its addresses \
             and ends all tokens. `weft rmpeer{flag} --forget {name}` only frees the addresses"
        );
    }
    let mut text = format!(
        "run `weft rmpeer{flag} --forget {name}` on another host, which frees the addresses that this \
         one still has"
    );
    if name == UNNAMED {
        text += &format!(" ({UNNAMED} is this host's name in `weft status ipam` there)");
    }
    text
}

/// Whether systemd starts the router with the host.
pub(super) fn is_enabled(unit: &str) -> bool {
    let mut systemctl = Command::new("systemctl");
    // Even with --quiet, it prints an error if there is no such unit.
    let output = systemctl.args(["is-enabled", unit]).output();
    output.is_ok_and(|output| output.status.success())
}

/// Stops the router, and keeps systemd from starting it again.
fn disable(unit: &str) -> anyhow::Result<()> {
    let mut systemctl = Command::new("systemctl");
    let status = systemctl.args(["disable", "--now", unit]).status();
    if !status.context("run systemctl")?.success() {
        bail!("systemctl could not stop and disable {unit}");
    }
    println!("stopped and disabled {unit}");
    Ok(())
}

fn router_pid(client: &Client) -> anyhow::Result<i32> {
    Ok(getsockopt(&client.connection()?, sockopt::PeerCredentials)?.pid())
}

/// systemd names a service's control group after its unit.
pub(super) fn is_run_by_systemd(client: &Client, unit: &str) -> anyhow::Result<bool> {
    let groups = || {
        let path = format!("/proc/{}/cgroup", router_pid(client)?);
        anyhow::Ok(fs::read_to_string(path)?)
    };
    // The router may just have handed over to the next one.
    let groups = groups().or_else(|_| groups())?;
    let unit = format!("/{unit}");
    Ok(groups.lines().any(|group| group.ends_with(&unit)))
}
