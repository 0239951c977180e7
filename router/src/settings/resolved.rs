//! The complete, validated settings.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use control::{Network, Ranges};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use mesh::noise::Fingerprint;
use wire::{NextHop, PeerName, Vni};

use super::Endpoint;

/// The settings of a router. All values are valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// This node's name.
    pub name: PeerName,
    /// The network's name.
    pub network: Network,
    /// Where Docker is.
    pub docker: DockerChoice,
    /// Directory for state that survives a restart.
    pub state_dir: PathBuf,
    /// Path of the API socket.
    pub socket: PathBuf,
    /// Name of the bridge.
    pub bridge: String,
    /// Name of the TAP device.
    pub tap: String,
    /// Other routers to connect to.
    pub peers: Vec<Endpoint>,
    /// VXLAN endpoints that do not run weft.
    pub vteps: Vec<Endpoint>,
    /// UDP port of VXLAN.
    pub vxlan_port: u16,
    /// UDP port of sleeve.
    pub sleeve_port: u16,
    /// VXLAN network identifier.
    pub vni: Vni,
    /// TCP port of the connections between routers.
    pub control_port: u16,
    /// The address to listen on; `None` for all.
    pub listen: Option<IpAddr>,
    /// Address for metrics and health; `None` if disabled.
    pub metrics_address: Option<SocketAddr>,
    /// Whether only loopback and the bridge lead there.
    pub is_metrics_local: bool,
    /// Address for health only; `None` if disabled.
    pub health_address: Option<SocketAddr>,
    /// The address ranges of the pods.
    pub ranges: Ranges,
    /// Whether the cluster may still replace `ranges`, which the settings do not name.
    pub is_range_open: bool,
    /// Whether an open range gets IPv6 even if the cluster has none.
    pub(super) is_dual: bool,
    /// Whether the IPv6 range was left out of `ranges`, because the kernel has no IPv6.
    pub lacks_ipv6: bool,
    /// Subnet of the ring for pods whose network has none; `None` for the whole range.
    pub default_subnet: Option<IpNet>,
    /// Nodes that may start the range; empty for the first node.
    pub seeds: Vec<PeerName>,
    /// Whether the cluster's record decides who starts the range.
    pub cluster_starts: bool,
    /// File with the password, if any.
    pub password_file: Option<PathBuf>,
    /// Whether that is the file of the host's default network.
    pub inherits_password: bool,
    /// Whether a new host may start without a password.
    pub allow_anyone: bool,
    /// Name of the cluster's Secret with the password, if any.
    pub password_secret: Option<String>,
    /// Whether nodes without a password are accepted although this one has one.
    pub password_transition: bool,
    /// Whether pods' frames are encrypted; `None` if that depends on the password.
    pub encryption: Option<bool>,
    /// Whether they are encrypted between public addresses, although `encryption` is off.
    pub encrypts_public: bool,
    /// The accepted nodes; empty for all that have the password.
    pub allow_identity: BTreeSet<Fingerprint>,
    /// Networks in which frames are not encrypted, if both sides agree.
    pub trusted_subnets: Vec<IpNet>,
    /// Whether unencrypted links may move from a tunnel or private address to a public one.
    pub public_failover: bool,
    /// Maximum lifetime of a session's keys.
    pub rekey_interval: Duration,
    /// How long a released address is not reused.
    pub ipam_hold_down: Duration,
    /// The pods' MTU; `None` to detect it.
    pub mtu: Option<u16>,
    /// Lifetime of silent MAC addresses.
    pub mac_age: Duration,
    /// The best path by which the kernel may forward pods' packets to other nodes. `None`: all take
    /// the router.
    pub datapath: Option<NextHop>,
    /// When packets take the shortcut. `None`: never.
    pub shortcut: Option<shortcut::Mode>,
    /// Number of TAP queues; `None` to use the number of CPUs.
    pub queues: Option<usize>,
    /// Whether segmentation offloads are used.
    pub offloads: bool,
    /// How long workers poll before they sleep; zero for not at all.
    pub spin: Duration,
    /// Nice value of the workers; `None` for that of the router.
    pub worker_nice: Option<i8>,
    /// Whether each worker is pinned to a CPU.
    pub pin_workers: bool,
    /// Whether the router raises the limits of the machine's neighbour tables.
    pub raise_neighbour_limits: bool,
    /// Whether packets that leave the range get the node's address.
    pub masquerade: bool,
    /// Networks towards which pods keep their addresses.
    pub masquerade_except: Vec<IpNet>,
    /// This node's addresses in these networks may be the source of Namespaces' traffic.
    pub egress_addresses: Vec<IpNet>,
    /// How pods reach other nodes' own addresses.
    pub pods_to_nodes: PodsToNodes,
    /// The bits of packets' marks that select the routes to gateways and nodes.
    pub egress_marks: u32,
    /// The ranges of the pod network that weft is replacing.
    pub migrate_from: Vec<IpNet>,
    /// The routing table with this node's addresses, if any.
    pub route_table: Option<u32>,
    /// Whether network policies are enforced.
    pub network_policy: bool,
    /// Directory with network policies, if the settings name one.
    pub policies: Option<PathBuf>,
    /// Whether they do, or the start has found policies elsewhere: see [`Self::use_policies`].
    pub has_policies: bool,
    /// Which of `network_policy` and `spoof_guard` depend on that, because they are not given.
    pub(super) follow_policies: Vec<&'static str>,
    /// Whether the admin's policies apply; `None` if [`Defaults`](crate::state::Defaults) decides.
    pub admin_policies: Option<bool>,
    /// Whether the network's other files in `/etc/weft` apply, because no `--config` names another
    /// place.
    pub has_host_files: bool,
    /// The resolvers whose answers count for policies; empty to find them.
    pub policy_resolvers: Vec<IpAddr>,
    /// The bits of connections' marks for [`PolicyRules`](crate::policies::rules::PolicyRules).
    pub policy_marks: u32,
    /// Whether pods can only send from their own addresses.
    pub spoof_guard: bool,
    /// Directories for the CNI plugin and its configuration; `None` to install neither.
    pub cni_dirs: Option<CniDirs>,
    /// Whether the peers are the nodes of a Kubernetes cluster.
    pub kubernetes: bool,
    /// Which address of a Kubernetes node to use; `None` for the internal one.
    pub node_address: Option<NodeAddressChoice>,
    /// Whether the node also connects to peers that it learns from others.
    pub discovery: bool,
    /// Whether the host is often off.
    pub roaming: bool,
    /// Limit on incoming control connections.
    pub conn_limit: usize,
    /// Whether the metrics name every peer of a large cluster.
    pub metrics_all_peers: bool,
    /// The clients and servers whose failures need no attention.
    pub mute: Vec<control::Mute>,
    /// Filter of the log.
    pub log_level: String,
    /// Why the given settings cannot be used, if these are those of the last start.
    pub refused: Option<String>,
    /// All settings as a configuration file.
    pub(super) file: String,
}

/// Which Docker gets the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DockerChoice {
    /// That of this machine, if it runs.
    Auto,
    /// None.
    Off,
    /// The one on this socket.
    Socket(PathBuf),
}

/// Selects an address of a Kubernetes node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeAddressChoice {
    /// The address in this network.
    Within(IpNet),
    /// The address in the network of this interface.
    Interface(String),
}

impl Display for NodeAddressChoice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Within(net) => net.fmt(f),
            Self::Interface(name) => name.fmt(f),
        }
    }
}

/// Directories of the container runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CniDirs {
    /// Plugins, usually `/opt/cni/bin`.
    pub bin: PathBuf,
    /// Configurations, usually `/etc/cni/net.d`.
    pub conf: PathBuf,
}

/// Where runtimes look by default.
impl Default for CniDirs {
    fn default() -> Self {
        Self {
            bin: "/opt/cni/bin".into(),
            conf: "/etc/cni/net.d".into(),
        }
    }
}

/// The UDP port of the kernel's VXLAN device, the same on all nodes with these settings. Usually the
/// port after next, because the next one belongs to the health check.
pub fn kernel_vxlan_port(vxlan_port: u16, sleeve_port: u16) -> u16 {
    let above = [2, 3].map(|n| vxlan_port.checked_add(n));
    let below = [2, 3].map(|n| vxlan_port.checked_sub(n));
    let mut free = above.into_iter().chain(below).flatten();
    free.find(|port| ![0, sleeve_port].contains(port))
        .unwrap_or_default()
}

/// How pods reach other nodes' own addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PodsToNodes {
    /// Over the overlay if the underlay misses the address.
    #[default]
    Auto,
    /// What the start makes of `Auto` with encryption: over the overlay, unless the address may be
    /// that of a machine near this one.
    Encrypted,
    /// Always over the overlay.
    Overlay,
    /// Like any other machine.
    Underlay,
}

impl Settings {
    /// Whether this is the pod network of a Kubernetes cluster.
    pub fn is_pod_network(&self) -> bool {
        self.kubernetes && self.network.is_default()
    }

    /// Whether this network is in a Kubernetes cluster that has another pod network.
    pub fn is_second_network(&self) -> bool {
        self.kubernetes && !self.network.is_default()
    }

    /// Replaces an open range by the cluster's.
    pub fn set_ranges(&mut self, ranges: Ranges) {
        let dual = Ranges::parse("dual", &ranges.to_string()).ok();
        self.ranges = dual.filter(|_| self.is_dual).unwrap_or(ranges);
        self.write("range", self.ranges.to_string());
    }

    /// Turns on what `--policies` turns on, for policies from elsewhere.
    pub fn use_policies(&mut self) {
        self.has_policies = true;
        for key in std::mem::take(&mut self.follow_policies) {
            self.network_policy |= key == "network_policy";
            self.spoof_guard |= key == "spoof_guard";
            self.write(key, "on");
        }
    }

    fn write(&mut self, key: &str, value: impl Into<toml::Value>) {
        let mut file: toml::Table = self.file.parse().unwrap_or_default();
        file.insert(key.to_owned(), value.into());
        self.file = file.to_string();
    }

    /// The directory of policies that counts if the settings name none. It need not exist.
    pub fn default_policies(&self) -> Option<PathBuf> {
        let counts = self.has_host_files && !self.kubernetes && self.policies.is_none();
        counts.then(|| super::beside_file(&self.network, "policies"))
    }

    /// The addresses of the ring that can move between nodes, if the range is large enough.
    pub fn fixed_subnet(&self) -> Option<IpNet> {
        ipam::fixed_subnet(self.default_subnet.unwrap_or(self.ranges.ring()))
    }

    /// Checks the settings that need a password, and those that exclude one.
    ///
    /// # Errors
    /// One of them contradicts `has_password`.
    pub fn check_password(&self, has_password: bool) -> anyhow::Result<()> {
        if let (true, Some(vtep)) = (has_password, self.vteps.first()) {
            anyhow::bail!(
                "--vtep {vtep} does not work with a password, because VXLAN is not encrypted: remove \
                 one of them"
            );
        }
        // During a transition the cluster still has the subnets.
        let plain = !has_password && !self.password_transition;
        if let (true, Some(subnet)) = (plain, self.trusted_subnets.first()) {
            anyhow::bail!(
                "--trusted-subnets {subnet} needs a password, because nothing is encrypted without \
                 one: set --password-file, or remove --trusted-subnets"
            );
        }
        if plain && self.encryption == Some(true) {
            anyhow::bail!("--encryption on needs a password: set --password-file");
        }
        Ok(())
    }

    /// Networks in which frames are not encrypted if the other side agrees. All networks, or all
    /// private ones, if encryption is off.
    pub fn plain_subnets(&self) -> Vec<IpNet> {
        match self.encryption {
            Some(false) if self.encrypts_public => mesh::links::PRIVATE.into(),
            Some(false) => vec![Ipv4Net::default().into(), Ipv6Net::default().into()],
            _ => self.trusted_subnets.clone(),
        }
    }

    /// Whether the settings let frames go to this address in the clear.
    pub fn allows_clear(&self, address: IpAddr, has_password: bool) -> bool {
        let mut plain = self.plain_subnets().into_iter();
        !has_password || self.password_transition || plain.any(|net| net.contains(&address))
    }

    /// Whether the kernel may forward frames to any peer.
    pub fn has_kernel_path(&self, has_password: bool) -> bool {
        let is_sealed = has_password && !self.password_transition;
        self.datapath.is_some() && !(is_sealed && self.plain_subnets().is_empty())
    }

    /// The UDP port of the kernel's VXLAN devices.
    pub fn kernel_vxlan_port(&self) -> u16 {
        kernel_vxlan_port(self.vxlan_port, self.sleeve_port)
    }

    /// The UDP port on which containers' names are answered: the first one after that of VXLAN that
    /// the router does not use otherwise.
    pub fn names_port(&self) -> u16 {
        let taken = [0, self.sleeve_port, self.kernel_vxlan_port()];
        let mut next = (1..=4).map(|step| self.vxlan_port.wrapping_add(step));
        next.find(|port| !taken.contains(port)).unwrap_or_default()
    }

    /// The settings as a complete configuration file. Loading it results in the same settings.
    pub fn to_toml(&self) -> &str {
        &self.file
    }
}
