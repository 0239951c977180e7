//! Two nodes with a pod each, in network namespaces, connected by a veth. There is one testbed per
//! overlay. All are built before the first measurement, and idle while others are measured.

mod kernel;
mod peer;
mod routed;
mod rules;
pub(crate) mod weft;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::process::Child;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::ValueEnum;
use clap::builder::PossibleValue;
use control::NextHop;
use hostnet::ethtool::{self, Feature};
use hostnet::link::VethRequest;
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use hostnet::sysctl;
use ipnet::IpNet;
use lab::interrupt::Interrupt;
use tempfile::TempDir;
use wire::vxlan;

use crate::binaries::Binaries;
use crate::pods;
use crate::process::{busy, children, resident, workers};
use crate::record::NotRun;
use crate::traffic::Ends;

pub(crate) use peer::Peer;

/// The network between the pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Overlay {
    /// The limit: the nodes themselves send and receive, with connection tracking.
    Nodes,
    /// Each node routes between its pod's veth and the underlay, with Calico's rules.
    Routed,
    /// Each node routes between its pod's bridge and a VXLAN device, with flannel's rules.
    RoutedVxlan,
    /// Each node routes between its pod's veth and a VXLAN device, with Calico's rules.
    CalicoVxlan,
    /// None: the underlay veth is a port of both bridges.
    None,
    /// The kernel's VXLAN device as a port of each bridge.
    Kernel,
    /// The same, with connection tracking of the pods' packets, as on every Kubernetes node.
    KernelTracked,
    /// weft with its defaults: the kernel's VXLAN device, and the shortcut if it is available.
    Weft,
    /// The same with `--shortcut off`.
    NoShortcut,
    /// weft with direct routes: the kernel sends pods' packets without encapsulation.
    WeftDirect,
    /// [`Self::Weft`], [`Self::WeftDirect`] and [`Self::WeftSealed`] with `--shortcut on`.
    Shortcut,
    ShortcutDirect,
    ShortcutSealed,
    /// weft with all frames carried by the router.
    WeftUserspace,
    /// weft with a password: all frames are encrypted.
    WeftSealed,
    /// The router without offloads: one frame per system call.
    WeftPlain,
    /// Another build of weft (`--beside`).
    Beside,
    /// A daemon of another project.
    Peer(Peer),
}

impl Overlay {
    /// All overlays, in the order of the table's columns.
    pub(crate) const ALL: &[Self] = &[
        Self::Nodes,
        Self::Routed,
        Self::RoutedVxlan,
        Self::CalicoVxlan,
        Self::None,
        Self::Kernel,
        Self::KernelTracked,
        Self::Weft,
        Self::NoShortcut,
        Self::WeftDirect,
        Self::WeftUserspace,
        Self::WeftSealed,
        Self::Shortcut,
        Self::ShortcutDirect,
        Self::ShortcutSealed,
        Self::WeftPlain,
        Self::Beside,
        Self::Peer(Peer::OpenVSwitch),
        Self::Peer(Peer::VpnCloud),
        Self::Peer(Peer::Tinc),
        Self::Peer(Peer::N2n),
        Self::Peer(Peer::BoringTun),
        Self::Peer(Peer::GotaTun),
        Self::Peer(Peer::WireGuardGo),
        Self::Peer(Peer::Nebula),
    ];

    /// The name in tables.
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Nodes => "nodes without pods",
            Self::Routed => "routed veths (as Calico)",
            Self::RoutedVxlan => "routed VXLAN (as flannel)",
            Self::CalicoVxlan => "routed VXLAN (as Calico)",
            Self::None => "no overlay",
            Self::Kernel => "kernel VXLAN",
            Self::KernelTracked => "kernel VXLAN with connection tracking",
            Self::Weft => "weft",
            Self::NoShortcut => "weft, no shortcut",
            Self::WeftDirect => "weft, direct routes",
            Self::WeftUserspace => "weft, userspace",
            Self::WeftSealed => "weft, encrypted",
            Self::Shortcut => "weft, shortcut",
            Self::ShortcutDirect => "weft, direct routes, shortcut",
            Self::ShortcutSealed => "weft, encrypted, shortcut",
            Self::WeftPlain => "weft, offloads off",
            Self::Beside => "weft, other build",
            Self::Peer(peer) => peer.label(),
        }
    }

    /// The reference for ratios: the kernel's VXLAN, with connection tracking if that is available.
    pub(crate) fn baseline() -> Self {
        match Self::KernelTracked.missing() {
            None => Self::KernelTracked,
            Some(_) => Self::Kernel,
        }
    }

    const fn is_weft(self) -> bool {
        !matches!(
            self,
            Self::Nodes
                | Self::Routed
                | Self::RoutedVxlan
                | Self::CalicoVxlan
                | Self::None
                | Self::Kernel
                | Self::KernelTracked
                | Self::Peer(_)
        )
    }

    const fn demands_shortcut(self) -> bool {
        matches!(
            self,
            Self::Shortcut | Self::ShortcutDirect | Self::ShortcutSealed
        )
    }

    /// Why it is not available; `None` if it is.
    pub(crate) fn missing(self) -> Option<NotRun> {
        match self {
            Self::Peer(peer) => peer.missing(),
            Self::KernelTracked | Self::RoutedVxlan => kernel::no_bridge_tracking(self),
            Self::WeftSealed | Self::ShortcutSealed => weft::no_encryption(),
            _ => None,
        }
    }
}

impl ValueEnum for Overlay {
    fn value_variants<'a>() -> &'a [Self] {
        Self::ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        let name = match self {
            Self::Nodes => "nodes",
            Self::Routed => "routed",
            Self::RoutedVxlan => "routed-vxlan",
            Self::CalicoVxlan => "calico-vxlan",
            Self::None => "none",
            Self::Kernel => "kernel",
            Self::KernelTracked => "kernel-tracked",
            Self::Weft => "weft",
            Self::NoShortcut => "weft-no-shortcut",
            Self::WeftDirect => "weft-direct",
            Self::WeftUserspace => "weft-userspace",
            Self::WeftSealed => "weft-encrypted",
            Self::Shortcut => "weft-shortcut",
            Self::ShortcutDirect => "weft-direct-shortcut",
            Self::ShortcutSealed => "weft-encrypted-shortcut",
            Self::WeftPlain => "weft-plain",
            Self::Beside => "beside",
            Self::Peer(peer) => peer.name(),
        };
        let value = PossibleValue::new(name).aliases((*self == Self::Weft).then_some("weft-vxlan"));
        // The other build has its own flag.
        Some(value.hide(*self == Self::Beside))
    }
}

/// How the underlay treats frames longer than its MTU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Underlay {
    /// A veth with default offloads, which passes frames of 64 KB unsegmented
    Veth,
    /// Like a NIC: the sender segments frames to the MTU, and the receiver merges them (GRO)
    #[value(alias = "nooff")]
    Card,
    /// Like a NIC that cannot merge VXLAN: the sender segments frames, and the receiver has no GRO
    NoGro,
}

impl fmt::Display for Underlay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Veth => "veth, default offloads",
            Self::Card => "veth like a network card (tso off, gro on)",
            Self::NoGro => "veth like a network card (tso off, gro off)",
        })
    }
}

/// Options for building a testbed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) overlay: Overlay,
    pub(crate) underlay: Underlay,
    /// Whether the underlay uses IPv6 instead of IPv4.
    pub(crate) v6: bool,
    /// MTU of the underlay, in bytes.
    pub(crate) underlay_mtu: u16,
    /// MTU of the pods, in bytes; `None` to let weft choose, and to use the same value for other
    /// overlays.
    pub(crate) pod_mtu: Option<u16>,
    /// Whether weft runs with the spoof guard and a network policy.
    pub(crate) policy: bool,
    /// Whether weft's nodes have kube-proxy's rules, which flannel's and Calico's always have.
    pub(crate) services: bool,
    /// Whether the first node has a second pod. Only for weft, flannel and Calico.
    pub(crate) neighbour: bool,
    /// The path that [`Overlay::Beside`] has to use; `None` for any.
    pub(crate) beside_path: Option<NextHop>,
    /// Whether it encrypts.
    pub(crate) beside_encrypted: bool,
}

impl Setup {
    /// An IPv4 underlay with an MTU of 1500, and the matching MTU of the pods.
    pub(crate) const fn new(overlay: Overlay, underlay: Underlay) -> Self {
        Self {
            overlay,
            underlay,
            v6: false,
            underlay_mtu: 1500,
            pod_mtu: None,
            policy: false,
            services: false,
            neighbour: false,
            beside_path: None,
            beside_encrypted: false,
        }
    }

    /// Why it cannot be built; `None` if it can.
    pub(crate) fn missing(&self) -> Option<NotRun> {
        let subject = self.overlay.label().to_owned();
        let no_rules = self.no_rules().map(|reason| NotRun { subject, reason });
        self.overlay.missing().or(no_rules)
    }

    /// The pods' MTU for overlays other than weft: that of the underlay minus VXLAN.
    fn kernel_mtu(&self) -> u16 {
        let overhead = if self.v6 {
            vxlan::OVERHEAD_IPV6
        } else {
            vxlan::OVERHEAD_IPV4
        };
        self.pod_mtu.unwrap_or(self.underlay_mtu - overhead)
    }

    /// The underlay address of a node. Only used inside the testbed's namespaces.
    const fn address(&self, number: u8) -> IpAddr {
        if self.v6 {
            IpAddr::V6(Ipv6Addr::new(0xfd98, 0, 0, 0, 0, 0, 0, number as u16))
        } else {
            IpAddr::V4(Ipv4Addr::new(10, 98, 0, number))
        }
    }
}

/// Two connected nodes. Removed when dropped.
#[derive(Debug)]
pub(crate) struct Testbed {
    pub(crate) setup: Setup,
    sides: Vec<Side>,
    /// The first node again, with its second pod.
    neighbour: Option<Side>,
    directory: TempDir,
    /// Files that daemons create elsewhere.
    files: Vec<PathBuf>,
}

#[derive(Debug)]
struct Side {
    /// Its number, starting at 1.
    number: u8,
    name: String,
    node: NetNs,
    pod: NetNs,
    address: IpAddr,
    daemons: Vec<Child>,
}

/// The number of [`Testbed::neighbour`].
const NEIGHBOUR: u8 = 3;

impl Side {
    /// The name of the node's end of the pod's veth, without weft.
    const fn port(&self) -> &'static str {
        if self.number == NEIGHBOUR {
            "pod1"
        } else {
            "pod0"
        }
    }
}

/// Counters of a router's data path, by name.
pub(crate) type Counters = BTreeMap<String, u64>;

/// Time limit for a daemon to become ready.
const READY: Duration = Duration::from_secs(20);
/// Time limit for pods' packets to take the wanted path. A router that gave a path up tries it again
/// after 30 s.
const SETTLED: Duration = Duration::from_secs(60);
/// Time limit for it to stop before it is killed.
const GRACE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);
/// Number of testbeds built by this process, for unique names.
static BUILT: AtomicU32 = AtomicU32::new(0);

impl Testbed {
    /// Builds a testbed.
    pub(crate) fn build(
        setup: Setup,
        binaries: &Binaries,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Self> {
        let directory = TempDir::with_prefix(pods::name("pair-")).context("make a directory")?;
        let mut testbed = Self {
            setup,
            sides: Vec::new(),
            neighbour: None,
            directory,
            files: Vec::new(),
        };
        let this = BUILT.fetch_add(1, Relaxed);
        for number in 1..=2u8 {
            let name = pods::name(&format!("{this}n{number}"));
            let node = NetNs::create(&name)?;
            let pod =
                NetNs::create(&format!("{name}p")).inspect_err(|_| drop(NetNs::remove(&name)))?;
            testbed.sides.push(Side {
                number,
                name,
                node,
                pod,
                address: IpAddr::from([10, 32, 0, number]),
                daemons: Vec::new(),
            });
        }
        if setup.neighbour {
            let name = pods::name(&format!("{this}n{NEIGHBOUR}"));
            testbed.neighbour = Some(Side {
                number: NEIGHBOUR,
                node: NetNs::open(&NetNs::path(&testbed.sides[0].name))?,
                pod: NetNs::create(&format!("{name}p"))?,
                name,
                address: IpAddr::from([10, 32, 0, NEIGHBOUR]),
                daemons: Vec::new(),
            });
        }
        testbed.connect()?;
        testbed.load_rules()?;
        match setup.overlay {
            Overlay::Nodes => testbed.nodes()?,
            Overlay::Routed => testbed.routed()?,
            Overlay::RoutedVxlan => {
                testbed.bridge_pods(setup.kernel_mtu())?;
                testbed.routed_vxlan()?;
            }
            Overlay::CalicoVxlan => {
                testbed.route_pods(setup.kernel_mtu())?;
                testbed.routed_vxlan()?;
            }
            Overlay::None | Overlay::Kernel | Overlay::KernelTracked => testbed.kernel()?,
            Overlay::Beside if setup.beside_encrypted => testbed.sealed(binaries, interrupt)?,
            Overlay::Weft | Overlay::Shortcut | Overlay::Beside => {
                testbed.weft(&[], binaries, interrupt)?
            }
            Overlay::NoShortcut => testbed.weft(&["--shortcut=off"], binaries, interrupt)?,
            Overlay::WeftDirect | Overlay::ShortcutDirect => {
                testbed.weft(&["--datapath=direct"], binaries, interrupt)?
            }
            Overlay::WeftUserspace => {
                testbed.weft(&["--datapath=userspace"], binaries, interrupt)?;
            }
            Overlay::WeftSealed | Overlay::ShortcutSealed => testbed.sealed(binaries, interrupt)?,
            Overlay::WeftPlain => {
                let plain = ["--datapath=userspace", "--offloads=off"];
                testbed.weft(&plain, binaries, interrupt)?;
            }
            Overlay::Peer(peer) => testbed
                .peer(peer, interrupt)
                .with_context(|| format!("start {}", peer.label()))?,
        }
        Ok(testbed)
    }

    /// From the first pod to the second. Without pods, from node to node.
    pub(crate) fn ends(&self) -> Ends<'_> {
        let [from, to] = self.pair().map(|side| match self.setup.overlay {
            Overlay::Nodes => &side.node,
            _ => &side.pod,
        });
        Ends {
            from,
            to,
            address: self.sides[1].address,
        }
    }

    /// From the first pod to the second pod of its node, if there is one.
    pub(crate) fn local_ends(&self) -> Option<Ends<'_>> {
        self.neighbour.as_ref().map(|neighbour| Ends {
            from: &self.sides[0].pod,
            to: &neighbour.pod,
            address: neighbour.address,
        })
    }

    /// All namespaces: both nodes, then both pods.
    pub(crate) fn namespaces(&self) -> [&NetNs; 4] {
        let [a, b] = self.pair();
        [&a.node, &b.node, &a.pod, &b.pod]
    }

    /// Memory of the largest daemon in bytes; `None` without daemons.
    pub(crate) fn resident(&self) -> Option<u64> {
        let daemons = self.sides.iter().flat_map(|side| &side.daemons);
        daemons.filter_map(|daemon| resident(daemon.id())).max()
    }

    /// CPU time of the daemons of both nodes, with their children.
    pub(crate) fn busy(&self) -> Duration {
        let daemons = self
            .sides
            .iter()
            .flat_map(|side| &side.daemons)
            .map(Child::id);
        daemons
            .clone()
            .flat_map(children)
            .chain(daemons)
            .filter_map(busy)
            .sum()
    }

    /// CPU time of each worker of the second node's router.
    pub(crate) fn receiving_workers(&self) -> Vec<Duration> {
        let daemons = self.sides[1].daemons.iter();
        daemons.flat_map(|daemon| workers(daemon.id())).collect()
    }

    /// The reason if a daemon has ended, so that no measurement is possible.
    pub(crate) fn ended(&mut self) -> Option<String> {
        let mut daemons = self.sides.iter_mut().flat_map(|side| &mut side.daemons);
        let status = daemons.find_map(|daemon| daemon.try_wait().ok().flatten())?;
        Some(format!("its daemon ended while it was measured: {status}"))
    }

    /// The MTU of the first pod.
    pub(crate) fn pod_mtu(&self) -> anyhow::Result<u32> {
        Ok(link(&self.sides[0].pod, "eth0")?.mtu)
    }

    fn pair(&self) -> [&Side; 2] {
        [&self.sides[0], &self.sides[1]]
    }

    /// The underlay: a veth between the nodes.
    fn connect(&self) -> anyhow::Result<()> {
        let [a, b] = self.pair();
        let mut netlink = Netlink::open_in(&a.node)?;
        netlink.add_veth(&VethRequest {
            peer_ns: Some(&b.node),
            ..VethRequest::new("eth0", "eth0", self.setup.underlay_mtu)
        })?;
        for side in &self.sides {
            let mut netlink = Netlink::open_in(&side.node)?;
            let eth0 = link(&side.node, "eth0")?.index;
            if self.setup.v6 {
                // Disables duplicate address detection, which would only cost time.
                let setting = sysctl::interface(sysctl::Family::V6, "eth0", "accept_dad");
                side.node.run(|| sysctl::write(&setting, "0"))??;
            }
            if self.setup.overlay != Overlay::None {
                let prefix = if self.setup.v6 { 64 } else { 24 };
                let address = IpNet::new(self.setup.address(side.number), prefix)?;
                netlink.add_address(eth0, address)?;
            }
            netlink.set_up(eth0)?;
            if self.setup.underlay != Underlay::Veth {
                // Trains of UDP datagrams have another offload than TCP. The limit would also keep
                // the node's own TCP from making GSO frames.
                if self.setup.overlay != Overlay::Nodes {
                    netlink.set_max_segments(eth0, 1)?;
                }
                // A veth joins only what comes from an interface without TSO.
                side.node
                    .run(|| ethtool::set("eth0", Feature::Tso, false))??;
            }
        }
        if self.setup.underlay != Underlay::Veth {
            self.join(self.setup.underlay == Underlay::Card)?;
        }
        Ok(())
    }

    /// Sets whether the nodes join segments from the underlay.
    pub(crate) fn join(&self, on: bool) -> anyhow::Result<()> {
        for side in &self.sides {
            side.node.run(|| ethtool::set("eth0", Feature::Gro, on))??;
        }
        Ok(())
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        let weft = !matches!(self.setup.overlay, Overlay::Peer(_));
        for side in &mut self.sides {
            for mut daemon in side.daemons.drain(..).rev() {
                // The end of its standard input stops a router.
                drop(daemon.stdin.take());
                let end = Instant::now() + GRACE;
                while weft && matches!(daemon.try_wait(), Ok(None)) && Instant::now() < end {
                    std::thread::sleep(Duration::from_millis(10));
                }
                // Neither affects a process that has already ended.
                let _ = daemon.kill();
                let _ = daemon.wait();
            }
        }
        let pods = self.sides.iter().chain(&self.neighbour);
        let pods = pods.map(|side| format!("{}p", side.name));
        for name in pods.chain(self.sides.iter().map(|side| side.name.clone())) {
            if let Err(error) = NetNs::remove(&name) {
                eprintln!("weft-bench: {error}");
            }
        }
        for file in &self.files {
            // Most daemons remove their own.
            let _ = std::fs::remove_file(file);
        }
    }
}

fn link(netns: &NetNs, name: &str) -> anyhow::Result<hostnet::Link> {
    Netlink::open_in(netns)?
        .link(name)?
        .with_context(|| format!("{name} is gone"))
}
