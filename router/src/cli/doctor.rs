//! `weft doctor`: finds faults on this node and prints what to do.

use std::fs::{self, OpenOptions};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use control::{Client, Ranges};
use hostnet::netlink::Netlink;
use hostnet::nft::{Family, Nft, NftError};
use ipnet::IpNet;
use serde::Deserialize;

use super::router::RouterArgs;
use crate::host::firewall::Blocked;
use crate::host::{forwarding_off, network};
use crate::install::{CONFLIST, PLUGIN, configurations, newest};
use crate::io::rules_keeper;
use crate::state::clock::since_1970;
use crate::status::doctor::{Level, NeighbourTable, Observations, examine};

/// Time limit for the router's answer.
const DEADLINE: Duration = Duration::from_secs(5);

/// Flags of `weft doctor`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    router: RouterArgs,

    /// Directory where the container runtime finds CNI plugins
    #[arg(
        long,
        env = "WEFT_CNI_BIN_DIR",
        value_name = "DIR",
        default_value = "/opt/cni/bin"
    )]
    bin_dir: PathBuf,

    /// Directory where the container runtime finds CNI configurations
    #[arg(
        long,
        env = "WEFT_CNI_CONF_DIR",
        value_name = "DIR",
        default_value = "/etc/cni/net.d"
    )]
    conf_dir: PathBuf,

    /// TCP port of the connections between routers
    #[arg(
        long,
        env = "WEFT_CONTROL_PORT",
        value_name = "PORT",
        default_value_t = 6783
    )]
    control_port: u16,

    /// UDP port of the data path
    #[arg(
        long,
        env = "WEFT_VXLAN_PORT",
        value_name = "PORT",
        default_value_t = 6784
    )]
    vxlan_port: u16,

    /// Address ranges of the pods
    #[arg(
        long,
        env = "WEFT_RANGE",
        value_name = "CIDR",
        default_value = "10.32.0.0/12"
    )]
    range: Ranges,
}

/// Defaults, unless a running router reports other names.
const BRIDGE: &str = "weft";
const TAP: &str = "weft-tap";

pub(super) fn run(args: &Args) -> ExitCode {
    let found = examine(&inspect(args));
    for finding in &found {
        println!("{finding}");
    }
    if found.iter().any(|finding| finding.level == Level::Bad) {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

fn inspect(args: &Args) -> Observations {
    let router = Client::new(args.router.socket(), DEADLINE).status();
    let tun = OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/net/tun");
    let (bridge, tap, networks): (_, _, Vec<_>) = match &router {
        Ok(status) => (
            &status.overlay.bridge[..],
            &status.overlay.tap[..],
            status.ipam.networks().collect(),
        ),
        Err(_) => (BRIDGE, TAP, args.range.networks().collect()),
    };
    let (nftables, blocked) = match firewalls(bridge, tap, &networks) {
        Ok(blocked) => (None, blocked),
        Err(error) => (Some(error.to_string()), Vec::new()),
    };
    let network = Netlink::open().and_then(|mut netlink| network(&mut netlink, bridge, &[]));
    let network = network.unwrap_or_default();
    let (offered, chained) = cni_network(args).unwrap_or_default();
    Observations {
        tun: tun.err().map(|error| error.to_string()),
        nftables,
        forwarding: networks
            .iter()
            .find_map(|range| forwarding_off(bridge, *range)),
        blocked,
        overlap: network.refusal(networks.iter().copied()),
        wider: networks
            .iter()
            .flat_map(|range| network.wider(*range))
            .collect(),
        neighbours: networks
            .iter()
            .filter_map(|range| neighbours(*range))
            .collect(),
        // A running router uses them itself.
        ports: match router {
            Ok(_) => Vec::new(),
            Err(_) => ports(args),
        },
        conflists: configurations(&args.conf_dir).ok(),
        plugin: args.bin_dir.join(PLUGIN).is_file(),
        offered,
        chained,
        clock: since_1970().as_secs(),
        router: Some(router.map_err(|error| error.to_string())),
    }
}

/// Only the machine's first network namespace has the setting.
fn neighbours(range: IpNet) -> Option<NeighbourTable> {
    let ipv6 = range.addr().is_ipv6();
    let limit = hostnet::sysctl::read(&NeighbourTable::setting(ipv6)).ok()?;
    let limit = limit.parse().ok()?;
    Some(NeighbourTable { ipv6, limit })
}

fn firewalls(bridge: &str, tap: &str, networks: &[IpNet]) -> Result<Vec<Blocked>, NftError> {
    let mut nft = Nft::open()?;
    nft.observe(Family::Bridge, "weft")?;
    Ok(rules_keeper::firewalls(&mut nft, bridge, tap, networks.iter().copied())?.1)
}

fn ports(args: &Args) -> Vec<String> {
    let any = Ipv4Addr::UNSPECIFIED;
    let mut held = Vec::new();
    if TcpListener::bind((any, args.control_port)).is_err() {
        held.push(format!("TCP {}", args.control_port));
    }
    for port in [args.control_port, args.vxlan_port] {
        if UdpSocket::bind((any, port)).is_err() {
            held.push(format!("UDP {port}"));
        }
    }
    held
}

/// A chained plugin, and the CNI versions that it supports, if it answers.
type Chained = (String, Option<Vec<String>>);

/// The newest CNI version of the installed network, and the plugins after `weft-cni`.
fn cni_network(args: &Args) -> Option<(Option<String>, Vec<Chained>)> {
    #[derive(Deserialize)]
    struct Network {
        #[serde(rename = "cniVersion")]
        version: String,
        #[serde(rename = "cniVersions", default)]
        versions: Vec<String>,
        plugins: Vec<Plugin>,
    }
    #[derive(Deserialize)]
    struct Plugin {
        #[serde(rename = "type")]
        name: String,
    }
    let text = fs::read(args.conf_dir.join(CONFLIST)).ok()?;
    let mut network: Network = serde_json::from_slice(&text).ok()?;
    network.versions.push(network.version);
    let others = network.plugins.into_iter().map(|plugin| plugin.name);
    let others = others.filter(|name| name != PLUGIN).map(|name| {
        let versions = cni_shim::versions_of(&args.bin_dir.join(&name));
        (name, versions)
    });
    let offered = newest(&network.versions).map(str::to_owned);
    Some((offered, others.collect()))
}
