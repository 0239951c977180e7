//! `weft doctor`: finds faults on this node and prints what to do.

pub(super) mod checks;
mod samples;

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args as _, Command, FromArgMatches as _};
use control::{ClientError, Status};
use hostnet::kernel::{Feature, Features};
use hostnet::netlink::Netlink;
use hostnet::nft::{Family, Nft, NftError, plan};
use ipnet::IpNet;
use serde::Deserialize;
use wire::Mac;

use super::cni::DirArgs;
use super::doctor::checks::{Finding, HELPERS, Level, Observations, Rejected, examine};
use super::router::RouterArgs;
use super::{EXIT_USAGE, print_error};
use crate::host::devices::is_device;
use crate::host::{forwarding_off, network};
use crate::install::{CONFLIST, CniDirs, PLUGIN, configurations, is_installed, newest, rival};
use crate::rules::fallback::Fallback;
use crate::rules::firewall::Blocked;
use crate::rules::keeper;
use crate::rules::{HostAccess, RuleSettings};
use crate::settings::{self, Options, Settings};
use crate::shared::clock::since_1970;
use crate::shared::kubernetes::is_in_pod;
use crate::state::StateFile;

/// Time limit for the router's answer.
const DEADLINE: Duration = Duration::from_secs(5);

/// Flags of `weft doctor`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    router: RouterArgs,

    #[command(flatten)]
    dirs: DirArgs,

    /// TCP port of the connections between routers [default: 6783, or the network's setting]
    #[arg(long, env = "WEFT_CONTROL_PORT", value_name = "PORT")]
    control_port: Option<u16>,

    /// UDP port of VXLAN [default: 6784, or the network's setting]
    #[arg(long, env = "WEFT_VXLAN_PORT", value_name = "PORT")]
    vxlan_port: Option<u16>,

    /// Address ranges of the pods [default: 10.32.0.0/12, or the network's setting]
    #[arg(long, env = "WEFT_RANGE", value_name = "CIDR")]
    range: Option<String>,
}

/// The directories that containerd creates: by default, and in k3s and RKE2.
const CONTAINERD: [&str; 2] = ["/run/containerd", "/run/k3s/containerd"];

/// The settings that are also read from the environment, as `weft run` does.
const VARIABLES: [&str; 4] = ["bridge", "tap", "sleeve_port", "datapath"];

impl Args {
    /// Selects the router. The other flags come from their variables.
    pub(super) fn of(router: RouterArgs) -> Result<Self, clap::Error> {
        let command = Self::augment_args(Command::new("doctor"));
        let args = Self::from_arg_matches(&command.try_get_matches_from(["doctor"])?)?;
        Ok(Self { router, ..args })
    }

    /// Runs all checks.
    pub(super) fn findings(&self) -> anyhow::Result<Vec<Finding>> {
        let (settings, invalid) = self.settings()?;
        Ok(examine(&inspect(self, &settings, invalid)))
    }

    /// The settings with which the network's router would start. If they are invalid, the network's
    /// defaults, and why.
    fn settings(&self) -> anyhow::Result<(Settings, Option<String>)> {
        let network = &self.router.implied_network();
        let range = self.range.as_ref().filter(|range| !range.is_empty());
        let flags = [
            (!network.is_default()).then(|| format!("--network={network}")),
            self.control_port
                .map(|port| format!("--control-port={port}")),
            self.vxlan_port.map(|port| format!("--vxlan-port={port}")),
            // The manifest sets the variable to nothing.
            range.map(|range| format!("--range={range}")),
        ];
        let command = Options::augment_args(Command::new("doctor").no_binary_name(true));
        let command = command.mut_args(|arg| match VARIABLES.contains(&arg.get_id().as_str()) {
            true => arg,
            false => arg.env(None),
        });
        let flags = command.try_get_matches_from(flags.into_iter().flatten())?;
        let flags = Options::from_arg_matches(&flags)?;
        let file = std::env::var_os("WEFT_CONFIG").filter(|file| !file.is_empty());
        match settings::load(flags.clone(), file.as_ref().map(Path::new), "node") {
            Ok(settings) => Ok((settings, None)),
            Err(error) => {
                let defaults = |flags| settings::load(flags, Some(Path::new("/dev/null")), "node");
                let defaults = defaults(flags).or_else(|_| defaults(Options::of_network(network)));
                Ok((defaults?, Some(error.to_string())))
            }
        }
    }
}

pub(super) fn run(args: &Args) -> ExitCode {
    let found = match args.findings() {
        Ok(found) => found,
        Err(error) => {
            print_error(error);
            return ExitCode::from(EXIT_USAGE);
        }
    };
    for finding in &found {
        println!("{finding}");
    }
    if found.iter().any(|finding| finding.level == Level::Bad) {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

fn inspect(args: &Args, settings: &Settings, invalid_settings: Option<String>) -> Observations {
    let router = args.router.client_within(DEADLINE).patient().status();
    let tun = OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/net/tun");
    let rules = rules(settings, router.as_ref().ok());
    let (bridge, tap) = (&rules.bridge, &rules.tap);
    let networks: Vec<_> = rules.ranges.networks().collect();
    // A running router uses its ports itself.
    let is_down = matches!(router, Err(ClientError::Connect { .. }));
    let (nftables, blocked) = match firewalls(bridge, tap, &networks) {
        Ok(blocked) => {
            let access = host_access(settings, &rules);
            let limited = blocked.into_iter().map(|one| access.limit(one));
            (None, limited.collect())
        }
        Err(error) => (Some(error.to_string()), Vec::new()),
    };
    let network = Netlink::open().and_then(|mut netlink| network(&mut netlink, bridge, &[]));
    let network = network.unwrap_or_default();
    let dirs = settings.cni_dirs.clone();
    let dirs = dirs.map_or_else(|| args.dirs.resolve(), |dirs| args.dirs.or(dirs));
    let (invalid, (offered, chained)) = match cni_network(&dirs) {
        Ok(network) => (None, network),
        Err(error) => (Some(error.to_string()), Default::default()),
    };
    let helpers = HELPERS.iter().map(|(name, ..)| *name);
    let needed = helpers.chain(chained.iter().map(|(name, _)| name.as_str()));
    let missing = needed.filter(|name| !is_installed(&dirs.bin, name));
    let missing: BTreeSet<_> = missing.map(str::to_owned).collect();
    let probe = |one: &Feature| (*one, one.is_missing().map_err(|error| error.to_string()));
    let features: Vec<_> = Feature::ALL.iter().map(probe).collect();
    let lacking = features.iter().filter(|(_, lacks)| *lacks == Ok(true));
    Observations {
        network: settings.network.clone(),
        invalid_settings: invalid_settings.filter(|_| is_down),
        is_unprivileged: !hostnet::caps::has_net_admin(),
        will_forward: is_down && settings.masquerade,
        tun: tun.err().map(|error| error.to_string()),
        nftables,
        rejected: rejected(&rules, lacking.map(|(one, _)| *one).collect()),
        features,
        forwarding: networks
            .iter()
            .find_map(|range| forwarding_off(bridge, *range)),
        blocked,
        overlap: network.refusal(networks.iter().copied()),
        wider: networks
            .iter()
            .flat_map(|range| network.wider(*range))
            .collect(),
        ports: match is_down {
            true => taken_ports(settings),
            false => Vec::new(),
        },
        kernel_port: is_down.then(|| taken_kernel_port(settings)).flatten(),
        conflists: conflists(&dirs.conf),
        plugin: is_installed(&dirs.bin, PLUGIN),
        missing: missing.into_iter().collect(),
        containerd: CONTAINERD.iter().any(|path| Path::new(path).exists()),
        invalid,
        offered,
        chained,
        clock: since_1970().as_secs(),
        router: Some(router.map_err(|error| error.to_string())),
    }
}

/// The runtime's configurations, without those that only come before weft's to pass pods on to it.
fn conflists(dir: &Path) -> Option<Vec<String>> {
    let mut names = configurations(dir).ok()?;
    if rival(dir).is_none() {
        names.retain(|name| name.as_str() >= CONFLIST);
    }
    Some(names)
}

pub(super) fn firewalls(
    bridge: &str,
    tap: &str,
    networks: &[IpNet],
) -> Result<Vec<Blocked>, NftError> {
    let mut nft = Nft::open()?;
    nft.observe(Family::Bridge, "weft")?;
    Ok(keeper::firewalls(&mut nft, bridge, tap, networks.iter().copied())?.1)
}

/// The interfaces, ranges and ports of the running router, or else those of the settings.
fn rules(settings: &Settings, router: Option<&Status>) -> RuleSettings {
    let mut rules = RuleSettings {
        bridge: settings.bridge.clone(),
        bridge_mac: Mac([2, 0, 0, 0, 0, 1]),
        tap: settings.tap.clone(),
        ranges: settings.ranges,
        seals: false,
        trusts_subnets: false,
        control_port: settings.control_port,
        vxlan_port: settings.vxlan_port,
        vni: settings.vni,
        sleeve_port: settings.sleeve_port,
        masquerade: true,
        spoof_guard: true,
        edge: Default::default(),
        fixed: settings.fixed_subnet(),
    };
    if let Some(Status {
        node,
        overlay,
        ipam,
        ..
    }) = router
    {
        rules.ranges = ipam.ranges();
        (rules.bridge, rules.tap) = (overlay.bridge.clone(), overlay.tap.clone());
        (rules.vxlan_port, rules.sleeve_port) = (overlay.vxlan_port, overlay.sleeve_port);
        rules.control_port = node.control.map_or(rules.control_port, |at| at.port());
    }
    rules
}

/// What the containers of the router with these rules need from their host.
fn host_access(settings: &Settings, rules: &RuleSettings) -> HostAccess {
    let mut running = settings.clone();
    (running.bridge, running.ranges) = (rules.bridge.clone(), rules.ranges);
    (running.vxlan_port, running.sleeve_port) = (rules.vxlan_port, rules.sleeve_port);
    // The settings lack the variables of the manifest.
    running.kubernetes |= is_in_pod() || StateFile::Settings.path(&settings.state_dir).exists();
    HostAccess::new(&running)
}

/// Lets the kernel check the router's rules. The host's rules stay as they are.
fn rejected(settings: &RuleSettings, missing: Features) -> Vec<Rejected> {
    let fallback = Fallback {
        missing,
        ..Fallback::default()
    };
    let rejected = settings.samples().into_iter().filter_map(|sample| {
        let tables = sample.tables.into_iter().map(|one| fallback.adapt(one));
        let steps: Vec<_> = tables.flat_map(|table| plan(None, &table)).collect();
        let error = Nft::open().and_then(|mut nft| nft.check(&steps)).err()?;
        // A missing feature has its own finding.
        (!matches!(error, NftError::Missing(_))).then(|| Rejected {
            feature: sample.feature,
            is_essential: sample.is_essential,
            reason: format!("{:#}", anyhow::Error::from(error)),
        })
    });
    rejected.collect()
}

fn taken_ports(settings: &Settings) -> Vec<String> {
    let address = settings.listen.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    let tcp = [settings.control_port].into_iter();
    let tcp = tcp.filter(|port| is_taken(TcpListener::bind((address, *port))));
    let udp = [settings.sleeve_port, settings.vxlan_port].into_iter();
    let udp = udp.filter(|port| is_taken(UdpSocket::bind((address, *port))));
    let tcp = tcp.map(|port| format!("TCP {port}"));
    tcp.chain(udp.map(|port| format!("UDP {port}"))).collect()
}

/// The network's own VXLAN device outlives the router, and keeps this port.
fn taken_kernel_port(settings: &Settings) -> Option<u16> {
    let links = Netlink::open().ok()?.links().ok()?;
    let is_own = links.iter().any(|link| is_device(link, &settings.bridge));
    let is_needed = settings.has_kernel_path(settings.password_file.is_some()) && !is_own;
    let port = settings.kernel_vxlan_port();
    (is_needed && is_taken(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)))).then_some(port)
}

fn is_taken<T>(bound: io::Result<T>) -> bool {
    bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// A chained plugin, and the CNI versions that it supports, if it answers.
type Chained = (String, Option<Vec<String>>);

/// The newest CNI version of the installed network, and the plugins after `weft-cni`.
fn cni_network(dirs: &CniDirs) -> serde_json::Result<(Option<String>, Vec<Chained>)> {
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
    let Ok(text) = fs::read(dirs.conf.join(CONFLIST)) else {
        return Ok(Default::default());
    };
    let mut network: Network = serde_json::from_slice(&text)?;
    network.versions.push(network.version);
    let others = network.plugins.into_iter().map(|plugin| plugin.name);
    let others = others.filter(|name| name != PLUGIN).map(|name| {
        let program = is_installed(&dirs.bin, &name).then(|| dirs.bin.join(&name));
        let versions = program.and_then(|program| cni_shim::versions_of(&program));
        (name, versions)
    });
    let offered = newest(&network.versions).map(str::to_owned);
    Ok((offered, others.collect()))
}
