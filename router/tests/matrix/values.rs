//! The values of four dimensions, one line each. The others are in [`crate::underlay`] and
//! [`crate::traffic`].

use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Result, ensure};
use lab::inside::shell;
use lab::world::Node;
use nix::sys::signal::Signal;

use crate::cluster::{CLIENTS, Cluster, SERVERS, THIRD, wait};
use crate::datagrams::IN_FLIGHT;
use crate::successor::Successor;
use crate::underlay::switch;

use Shortcut::{Cold, Off, On, Warm};

/// The first path, host and event are those of the oracle.
#[rustfmt::skip]
pub(crate) const PATHS: &[Path] = &[
    Path { name: "userspace",          datapath: "userspace", shortcut: Off,  carrier: Carrier::Router,    network: "" },
    Path { name: "kernel",             datapath: "auto",      shortcut: Off,  carrier: Carrier::Vxlan,     network: "" },
    Path { name: "encrypted",          datapath: "auto",      shortcut: Cold, carrier: Carrier::Encrypted, network: "" },
    Path { name: "relayed",            datapath: "auto",      shortcut: Cold, carrier: Carrier::Relay,     network: PARTED },
    Path { name: "direct",             datapath: "direct",    shortcut: Cold, carrier: Carrier::Routes,    network: "" },
    Path { name: "shortcut",           datapath: "auto",      shortcut: Warm, carrier: Carrier::Vxlan,     network: "" },
    Path { name: "shortcut_encrypted", datapath: "auto",      shortcut: On,   carrier: Carrier::Encrypted, network: "" },
    Path { name: "shortcut_direct",    datapath: "direct",    shortcut: Warm, carrier: Carrier::Routes,    network: "" },
];

#[rustfmt::skip]
pub(crate) const SETTINGS: &[Settings] = &[
    Settings { name: "host",          password: false, guarded: false, dual: false },
    Settings { name: "manifest",      password: true,  guarded: true,  dual: false },
    Settings { name: "dual",          password: false, guarded: false, dual: true },
    Settings { name: "dual_manifest", password: true,  guarded: true,  dual: true },
];

#[rustfmt::skip]
pub(crate) const HOSTS: &[Host] = &[
    Host { name: "clean",      nodes: "",         network: "",         routes: true,  open: true },
    Host { name: "docker",     nodes: DOCKER,     network: "",         routes: true,  open: true },
    Host { name: "firewalld",  nodes: FIREWALLD,  network: "",         routes: false, open: false },
    Host { name: "ufw",        nodes: UFW,        network: "",         routes: true,  open: false },
    Host { name: "masquerade", nodes: MASQUERADE, network: "",         routes: false, open: true },
    Host { name: "rp_filter",  nodes: RP_FILTER,  network: "",         routes: true,  open: true },
    Host { name: "only_ports", nodes: "",         network: ONLY_PORTS, routes: false, open: false },
];

#[rustfmt::skip]
pub(crate) const EVENTS: &[Event] = &[
    Event { name: "none",         happen: none,         keeps: Keeps::Packets },
    Event { name: "restart",      happen: restart,      keeps: Keeps::Packets },
    Event { name: "kill",         happen: kill,         keeps: Keeps::Packets },
    Event { name: "pause",        happen: pause,        keeps: Keeps::Packets },
    Event { name: "starve",       happen: starve,       keeps: Keeps::Packets },
    Event { name: "flush",        happen: flush,        keeps: Keeps::Denials },
    Event { name: "last_release", happen: last_release, keeps: Keeps::Packets },
    Event { name: "conntrack",    happen: conntrack,    keeps: Keeps::Packets },
    Event { name: "outage",       happen: outage,       keeps: Keeps::Denials },
    ENCRYPTION,
];

/// The cluster begins with a password and `--encryption off`, whatever its path.
#[rustfmt::skip]
pub(crate) const ENCRYPTION: Event =
    Event { name: "encryption", happen: encryption, keeps: Keeps::Denials };

/// The cluster begins with the last release, and is updated.
#[rustfmt::skip]
pub(crate) const UPDATE: Event =
    Event { name: "update", happen: update, keeps: Keeps::Packets };
#[rustfmt::skip]
pub(crate) const UPDATED: &[Path] = &[
    Path { name: "kernel", datapath: "auto",   shortcut: Cold, carrier: Carrier::Vxlan,  network: "" },
    Path { name: "vxlan",  datapath: "vxlan",  shortcut: Cold, carrier: Carrier::Vxlan,  network: "" },
    Path { name: "direct", datapath: "direct", shortcut: Cold, carrier: Carrier::Routes, network: "" },
];

/// Events of routers with a supervisor. Each has one case for each path.
#[rustfmt::skip]
pub(crate) const HANDOVERS: &[Event] = &[
    Event { name: "reload", happen: reload, keeps: Keeps::Forwarded(0) },
    Event { name: "crash",  happen: crash,  keeps: Keeps::Forwarded(IN_FLIGHT) },
];

/// The servers' node has the last release, and the clients' router is reloaded.
#[rustfmt::skip]
pub(crate) const OLD_PEER: Event =
    Event { name: "old_peer", happen: reload_clients, keeps: Keeps::Forwarded(0) };

/// The clients' router is reloaded while the third node, through which it has met its peer, is away.
#[rustfmt::skip]
pub(crate) const LONE_RELOAD: Event =
    Event { name: "lone_reload", happen: lone_reload, keeps: Keeps::Forwarded(0) };

/// A second `weft run` replaces the clients' router, passes its trial, and is killed.
#[rustfmt::skip]
pub(crate) const SURGE: Event =
    Event { name: "surge", happen: surge, keeps: Keeps::Forwarded(IN_FLIGHT) };

pub(crate) fn all_events() -> impl Iterator<Item = &'static Event> {
    EVENTS
        .iter()
        .chain(HANDOVERS)
        .chain([&UPDATE, &OLD_PEER, &LONE_RELOAD, &SURGE])
}

/// A path between the clients' and the servers' node.
pub(crate) struct Path {
    pub(crate) name: &'static str,
    /// The value of `--datapath`.
    pub(crate) datapath: &'static str,
    pub(crate) shortcut: Shortcut,
    pub(crate) carrier: Carrier,
    /// A script for the namespace of the underlay's bridge.
    pub(crate) network: &'static str,
}

/// The setting of the shortcut, and whether the judged packets have to take it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shortcut {
    Off,
    /// The default. Packets take it as they come.
    Cold,
    /// The default, and flows wait for it.
    Warm,
    /// Flows wait for it.
    On,
}

impl Shortcut {
    /// The value of `--shortcut`. `None` leaves the default.
    pub(crate) const fn setting(self) -> Option<&'static str> {
        match self {
            Off => Some("off"),
            Cold | Warm => None,
            On => Some("on"),
        }
    }

    pub(crate) const fn is_awaited(self) -> bool {
        matches!(self, Warm | On)
    }
}

/// What carries pods' packets between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Carrier {
    /// The routers, in the clear.
    Router,
    /// The routers, encrypted.
    Encrypted,
    /// The routers, through a third one.
    Relay,
    /// The kernel's VXLAN device.
    Vxlan,
    /// Direct routes.
    Routes,
}

impl Carrier {
    pub(crate) const fn is_kernel(self) -> bool {
        matches!(self, Self::Vxlan | Self::Routes)
    }
}

/// The settings of all routers.
pub(crate) struct Settings {
    pub(crate) name: &'static str,
    /// Whether there is a password. Only the path decides whether frames are encrypted.
    pub(crate) password: bool,
    /// Whether the spoof guard is on, and a policy by labels protects the server.
    pub(crate) guarded: bool,
    /// Whether pods and nodes have both families.
    pub(crate) dual: bool,
}

/// The machines and their network before weft starts.
pub(crate) struct Host {
    pub(crate) name: &'static str,
    /// A script for each node. It runs again after the rules are flushed.
    pub(crate) nodes: &'static str,
    /// A script for the namespace of the underlay's bridge.
    pub(crate) network: &'static str,
    /// Whether routed packets of pods pass unchanged.
    pub(crate) routes: bool,
    /// Whether all ports of a node can be reached from the others.
    pub(crate) open: bool,
}

/// Something that happens to a running cluster.
pub(crate) struct Event {
    pub(crate) name: &'static str,
    pub(crate) happen: fn(&mut Cluster) -> Result<()>,
    pub(crate) keeps: Keeps,
}

/// What holds during an event. Each level includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Keeps {
    /// Open connections survive, and a denied client stays denied.
    Denials,
    /// No packet that the kernel carries is lost.
    Packets,
    /// Of the datagrams that routers carry, at most this many are lost.
    Forwarded(usize),
}

const PARTED: &str = "nft 'table bridge parted { chain forward {
    type filter hook forward priority 0
    iifname { node2, node3 } oifname { node2, node3 } drop
    iifname { public2, public3 } oifname { public2, public3 } drop
}; }'";
/// The public network beside a VPN keeps working.
const OUTAGE: &str = "nft 'table bridge outage { chain forward {
    type filter hook forward priority 0
    iifname { node1, node2, node3 } drop
}; }'";
/// Routers give up a silent link within this time.
const LINK_LOST: Duration = Duration::from_secs(10);

const DOCKER: &str = include_str!("hosts/docker.sh");
const FIREWALLD: &str = include_str!("hosts/firewalld.sh");
const UFW: &str = include_str!("hosts/ufw.sh");
/// With kube-proxy's mark, weft leaves routed packets to the rule for eth0.
const MASQUERADE: &str = "for program in iptables ip6tables; do
    $program -t mangle -A FORWARD -o eth0 -j MARK --or-mark 0x4000
    $program -t nat -A POSTROUTING -o eth0 -j MASQUERADE
done
# flannel leaves this rule on a node. It would hide all clients.
iptables -t nat -A POSTROUTING -s 10.32.0.0/12 ! -d 224.0.0.0/4 -j MASQUERADE";
const RP_FILTER: &str = "sysctl -q net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.default.rp_filter=1";
const ONLY_PORTS: &str = "nft 'table bridge only_ports { chain forward {
    type filter hook forward priority 0; policy drop
    ether type arp accept
    meta l4proto { icmp, ipv6-icmp } accept
    tcp dport 6783 accept
    tcp sport 6783 accept
    udp dport { 6783, 6784, 6786 } accept
}; }'";

/// The executable of the last release.
pub(crate) fn old_executable() -> Result<PathBuf> {
    let path = PathBuf::from(env::var_os("WEFT_TEST_LAST_RELEASE").unwrap_or_default());
    ensure!(
        path.is_file(),
        "invalid WEFT_TEST_LAST_RELEASE {path:?}: set it to the path that .ci/last-release prints"
    );
    Ok(path)
}

fn none(_: &mut Cluster) -> Result<()> {
    sleep(Duration::from_secs(1));
    Ok(())
}

/// A rolling restart.
fn restart(cluster: &mut Cluster) -> Result<()> {
    let mut nodes = [CLIENTS, SERVERS, THIRD].into_iter();
    nodes.try_for_each(|node| cluster.restart(node, Signal::SIGTERM, Duration::from_secs(1)))
}

/// Each router stays away until its peer has missed several probes.
fn kill(cluster: &mut Cluster) -> Result<()> {
    let mut nodes = [CLIENTS, SERVERS].into_iter();
    nodes.try_for_each(|node| cluster.restart(node, Signal::SIGKILL, Duration::from_secs(4)))
}

fn reload(cluster: &mut Cluster) -> Result<()> {
    let mut nodes = [CLIENTS, SERVERS, THIRD].into_iter();
    nodes.try_for_each(|node| cluster.hand_over(node, Node::router_pid, Signal::SIGUSR2))
}

fn reload_clients(cluster: &mut Cluster) -> Result<()> {
    cluster.hand_over(CLIENTS, Node::router_pid, Signal::SIGUSR2)
}

fn surge(cluster: &mut Cluster) -> Result<()> {
    let world = &cluster.world;
    let has_passed = Successor::start(world, CLIENTS, &[]).passes(&world.nodes[CLIENTS]);
    ensure!(has_passed, "a good update has failed its trial");
    cluster.settle()
}

fn lone_reload(cluster: &mut Cluster) -> Result<()> {
    cluster.world.end_router(THIRD, Signal::SIGTERM)?;
    cluster.replace_router(CLIENTS, Node::router_pid, Signal::SIGUSR2)?;
    sleep(LINK_LOST);
    cluster.start(THIRD)
}

fn crash(cluster: &mut Cluster) -> Result<()> {
    let mut nodes = [CLIENTS, SERVERS, THIRD].into_iter();
    nodes.try_for_each(|node| cluster.hand_over(node, Node::supervised_pid, Signal::SIGKILL))
}

fn pause(cluster: &mut Cluster) -> Result<()> {
    for node in [CLIENTS, SERVERS] {
        cluster.signal(node, Signal::SIGSTOP)?;
        sleep(Duration::from_secs(5));
        cluster.signal(node, Signal::SIGCONT)?;
        cluster.settle()?;
    }
    Ok(())
}

/// All routers get a CPU only for moments, and one of them then for none. The others are as late as
/// on an overloaded machine, so they must not blame it.
fn starve(cluster: &mut Cluster) -> Result<()> {
    let lost = |cluster: &Cluster| {
        let log = &cluster.world.nodes[CLIENTS].layout.log;
        fs::read_to_string(log).map(|log| log.matches("link down").count())
    };
    let before = lost(cluster)?;
    for turn in 0..12 {
        for node in [CLIENTS, SERVERS, THIRD] {
            cluster.signal(node, Signal::SIGSTOP)?;
        }
        sleep(Duration::from_millis(1100));
        for node in [CLIENTS, SERVERS, THIRD] {
            if node != SERVERS || !(6..11).contains(&turn) {
                cluster.signal(node, Signal::SIGCONT)?;
            }
        }
        sleep(Duration::from_millis(100));
    }
    ensure!(
        lost(cluster)? == before,
        "a starved router has dropped a link"
    );
    cluster.settle()
}

/// A reload of the firewall, which deletes all rules and then loads the host's own.
fn flush(cluster: &mut Cluster) -> Result<()> {
    let reload = format!("nft flush ruleset\n{}", cluster.case.host.nodes);
    for node in &cluster.world.nodes {
        let before = shell(&node.netns, "nft list tables")?;
        shell(&node.netns, &reload)?;
        wait(|| {
            let after = shell(&node.netns, "nft list tables")?;
            // A trace's table exists only while a check fails.
            let is_kept = |table: &&str| table.contains("weft") && !table.contains("_trace");
            let mut ours = before.lines().filter(is_kept);
            match ours.find(|table| !after.lines().any(|line| line == *table)) {
                Some(table) => anyhow::bail!("{table} is not restored"),
                None => Ok(()),
            }
        })?;
    }
    // A direct route may have passed its trial while the firewall was open. It has to fail first.
    wait(|| cluster.check_trials_are_over())
}

fn conntrack(cluster: &mut Cluster) -> Result<()> {
    for node in [SERVERS, CLIENTS, THIRD] {
        shell(&cluster.world.nodes[node].netns, "conntrack -F")?;
        // The shortcut follows within a second.
        sleep(Duration::from_secs(1));
    }
    Ok(())
}

fn outage(cluster: &mut Cluster) -> Result<()> {
    let switch = switch(&cluster.world)?;
    shell(&switch, OUTAGE)?;
    sleep(LINK_LOST);
    shell(&switch, "nft delete table bridge outage").map(drop)
}

/// A rolling restart with `--encryption on`. The pods keep their MTU.
fn encryption(cluster: &mut Cluster) -> Result<()> {
    cluster.encrypts = true;
    for node in [CLIENTS, SERVERS, THIRD] {
        cluster.world.end_router(node, Signal::SIGTERM)?;
        cluster.start(node)?;
        wait(|| cluster.linked(node).map(drop))?;
    }
    Ok(())
}

/// The servers' node is rolled back to the last release, updated, and rolled back again. Then the
/// clients' router restarts beside it.
fn last_release(cluster: &mut Cluster) -> Result<()> {
    let old = old_executable()?;
    for weft in [old.clone(), cluster.executables[SERVERS].clone(), old] {
        cluster.executables[SERVERS] = weft;
        cluster.restart(SERVERS, Signal::SIGTERM, Duration::ZERO)?;
    }
    cluster.restart(CLIENTS, Signal::SIGTERM, Duration::ZERO)
}

fn update(cluster: &mut Cluster) -> Result<()> {
    for node in [SERVERS, CLIENTS, THIRD] {
        cluster.executables[node].clone_from(&cluster.tested);
        cluster.restart(node, Signal::SIGTERM, Duration::ZERO)?;
    }
    Ok(())
}
