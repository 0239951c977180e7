//! `weft protect-docker`: the services and the packages run it for [`protection`].

use std::path::Path;

use anyhow::{Context as _, ensure};
use control::Network;
use hostnet::Netlink;
use hostnet::nft::Nft;

use crate::docker::api::{Docker, SOCKET};
use crate::docker::protection;
use crate::docker::state::DockerState;
use crate::driver::members;
use crate::host::{Dockerd, unreachable};
use crate::policies::published;
use crate::rules::OtherGate;
use crate::rules::keeper;
use crate::settings::{self, Options, Settings};
use crate::state::StateFile;

/// Flags of `weft protect-docker`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Close the ports until a router starts, and install no systemd unit
    #[arg(long)]
    now: bool,

    /// Delete weft's unused networks in Docker and their systemd units, before you remove weft
    #[arg(long, conflicts_with = "now")]
    prune: bool,

    /// The network to protect, if this host has several
    #[arg(long, env = "WEFT_NETWORK", value_name = "NAME")]
    network: Option<Network>,

    /// The network's bridge [default: that of its settings]
    #[arg(long, env = "WEFT_BRIDGE", value_name = "NAME")]
    bridge: Option<String>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "only root can protect Docker's containers: try sudo"
    );
    if args.prune {
        return prune();
    }
    let network = args.network.clone().unwrap_or_default();
    let named = args.bridge.clone().filter(|bridge| !bridge.is_empty());
    let own = settings::load_or_last(Options::of_network(&network), None, "node").ok();
    // `weft run` reports the error. Another bridge has its unit from an earlier start.
    let bridge = named.or(own.map(|own| own.bridge));
    let bridge = bridge.unwrap_or_else(|| default_bridge(&network));
    ensure!(
        bridge.len() < nix::libc::IFNAMSIZ && !bridge.contains(['/', ' ']),
        "invalid --bridge {bridge:?}: use at most 15 bytes, without slashes and spaces"
    );
    let networks = protection::networks().into_iter().chain([network.clone()]);
    let mut last = networks.filter_map(|network| settings::of_service(&network));
    let mut last = last.find(|last| last.bridge == bridge);
    last.iter_mut().for_each(published::adopt);
    if args.now || Netlink::open()?.link(&bridge)?.is_some() {
        let ports = Netlink::open()?.links()?.into_iter().map(|link| link.name);
        let gated = last.as_ref().and_then(|last| {
            let docker: DockerState = StateFile::Docker.load(&last.state_dir);
            let others = OtherGate::new(docker.gated_subnets(last), &ports.collect());
            let is_gated = docker.addresses.is_some() && docker.is_gated(last);
            is_gated.then_some((last.ranges.ring(), others))
        });
        protection::close(&bridge, gated).context("install the nftables rules")?;
    }
    if let Some(last) = last {
        unreachable::set(&bridge, &Vec::from_iter(last.ranges.networks()))?;
    }
    if args.now {
        return Ok(());
    }
    ensure!(
        protection::has_systemd(),
        "systemd does not run this host: run `weft protect-docker --now` before Docker starts"
    );
    protection::install(&bridge, Some(&network))?;
    // The router's service runs this before each start, and may not write there itself.
    members::keep_mark(&network)
}

fn default_bridge(network: &Network) -> String {
    network
        .default_of("bridge")
        .unwrap_or_else(|| "weft".to_owned())
}

/// Removes the units of a network that Docker does not have.
pub(super) fn remove_units(settings: &Settings) -> anyhow::Result<()> {
    // A start with invalid settings has protected the default bridge.
    let default = default_bridge(&settings.network);
    if Netlink::open()?.link(&default)?.is_none() {
        protection::remove(&default)?;
    }
    protection::remove(&settings.bridge)
}

/// Deletes the bridge of a removed network if no router has marked it. Docker creates it at a boot,
/// but deletes only bridges that it created together with their network.
pub(super) fn delete_unmarked_bridge(name: &str) -> anyhow::Result<()> {
    let mut netlink = Netlink::open()?;
    if let Some(bridge) = netlink.link(name)?.filter(|link| link.alias.is_none())
        && netlink
            .links()?
            .iter()
            .all(|port| port.master != Some(bridge.index))
    {
        netlink.delete_link(bridge.index)?;
        keeper::withdraw(&mut Nft::open()?, name)?;
    }
    Ok(())
}

fn prune() -> anyhow::Result<()> {
    unreachable::remove_all()?;
    if !protection::is_used() {
        return Ok(());
    }
    if Dockerd::find().is_some() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let kept = runtime.block_on(remove_unused_networks());
        protection::remove_except(&kept.context("remove unused networks from Docker")?)?;
    } else if !protection::has_docker()? {
        protection::remove_except(&[])?;
    }
    if protection::is_used() {
        println!(
            "kept weft-protect@.service, because Docker may start containers in weft's networks. \
             To remove it later, see: systemctl cat weft-protect@"
        );
    }
    Ok(())
}

/// Returns the bridges of the unprotected networks that have containers.
async fn remove_unused_networks() -> anyhow::Result<Vec<String>> {
    let mut docker = Docker::connect(Path::new(SOCKET)).await?;
    let (containers, mut kept) = (docker.containers().await?, Vec::new());
    for network in docker.networks().await? {
        let (name, Some(bridge)) = (&network.name, network.unprotected_bridge()) else {
            continue;
        };
        if containers.iter().any(|one| one.network_id(name).is_some()) {
            kept.push(bridge.to_owned());
        } else {
            docker.remove(&network.id).await?;
            docker.remove_stand_ins(name, &[]).await?;
            delete_unmarked_bridge(bridge)?;
            println!("removed the network {name} from Docker");
        }
    }
    Ok(kept)
}
