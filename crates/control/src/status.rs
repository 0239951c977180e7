//! The status of a node, for `weft status` and the metrics.
//!
//! Counters are totals since the router's start. Sizes of address pools are capped at `u64::MAX`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use wire::{Encapsulation, Mac, NextHop, PeerId, PeerName};

use crate::{DenialCount, TargetStatus, TrackedConnections};

/// Container ID for the bridge's own address. Real container IDs have no colon.
pub const BRIDGE_HOLDER: &str = "weft:bridge";

/// Container ID for the addresses that Docker gives to its containers.
pub const DOCKER_HOLDER: &str = "weft:docker";

/// Whether the router itself holds the address of this container ID, as [`BRIDGE_HOLDER`] does.
pub fn is_of_router(container_id: &str) -> bool {
    container_id.contains(':')
}

/// Answer to `GET /v1/status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Version of the router's software.
    pub version: String,
    /// The node itself.
    pub node: NodeStatus,
    /// The overlay on this node.
    pub overlay: OverlayStatus,
    /// All known peers and VTEPs, by name.
    #[serde(default)]
    pub peers: Vec<PeerStatus>,
    /// The encrypted sessions, one per peer; empty without encryption.
    #[serde(default)]
    pub sessions: Vec<SessionStatus>,
    /// The addresses where this node looks for others.
    #[serde(default)]
    pub targets: Vec<TargetStatus>,
    /// The MAC table.
    #[serde(default)]
    pub macs: Vec<MacStatus>,
    /// The address pool.
    pub ipam: IpamStatus,
    /// How full the table of tracked connections is. `None` if the kernel tracks none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tracked: Option<TrackedConnections>,
    /// The pods' interfaces on the bridge, also those with addresses from another IPAM plugin.
    #[serde(default)]
    pub pods: Vec<PodStatus>,
    /// Counters of frames, bytes and drops.
    #[serde(default)]
    pub counters: BTreeMap<String, u64>,
    /// What network policies have denied.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub denials: Vec<DenialCount>,
    /// What has become of the connections that this node counts.
    #[serde(default)]
    pub connections: crate::ConnectionCounts,
    /// The cordoned nodes without pods that are out of reach. `peers` lacks them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drained: Vec<String>,
    /// The roaming hosts that are off, or have no link. `peers` lacks them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub off: Vec<PeerStatus>,
    /// The move from another pod network. `None` without `--migrate-from`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<crate::MigrationStatus>,
    /// Conditions that need an operator's attention.
    #[serde(default)]
    pub conditions: Vec<Condition>,
    /// Why `/readyz` answers 503; empty if the node is ready.
    #[serde(default)]
    pub not_ready: Vec<String>,
    /// The cause of each text in `not_ready`. Read it with [`Self::unready`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_ready_causes: Vec<NotReady>,
}

impl Status {
    /// Why the node is not ready: each cause with its text.
    pub fn unready(&self) -> impl Iterator<Item = (NotReady, &str)> {
        let causes = self.not_ready_causes.iter().cloned();
        causes.zip(self.not_ready.iter().map(String::as_str))
    }
}

/// Why a node is not ready.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum NotReady {
    /// A condition keeps pods from starting.
    Condition {
        /// Its name.
        condition: String,
    },
    /// No address can be allocated.
    NoAddress {
        /// The name of the condition that says why, if there is one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        condition: Option<String>,
    },
    /// Other nodes answer, but no link to them works.
    NoLink,
    /// Anything else, also a cause that this version does not know.
    #[serde(other)]
    Other,
}

impl NotReady {
    /// What the node cannot do, if the cause alone says that.
    pub const fn summary(&self) -> Option<&'static str> {
        match self {
            Self::NoAddress { .. } => Some("no address can be allocated"),
            Self::NoLink => Some("no link to another node works"),
            Self::Condition { .. } | Self::Other => None,
        }
    }
}

/// The node itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node's name from the settings, or the host name.
    pub name: PeerName,
    /// The node's ID, which is derived from its key.
    pub id: PeerId,
    /// Fingerprint of the node's key, as 64 hexadecimal digits.
    #[serde(default)]
    pub fingerprint: String,
    /// Start time of the router, in seconds since 1970-01-01 UTC.
    pub started_unix: u64,
    /// Addresses for frames from peers.
    #[serde(default)]
    pub underlay: Vec<SocketAddr>,
    /// Address for control connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control: Option<SocketAddr>,
    /// Whether the node has left the network (`weft leave`).
    #[serde(default)]
    pub left: bool,
    /// Whether it connects to nodes that it learns from others.
    #[serde(default)]
    pub discovery: bool,
    /// The pod of the router, once that has passed the trial of an update, or needs none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_pod: Option<String>,
    /// Whether it is often off (`--roaming`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub roaming: bool,
    /// Number of control connections.
    #[serde(default)]
    pub connections: u64,
    /// Limit on incoming control connections.
    #[serde(default)]
    pub conn_limit: u64,
    /// Number of pod interfaces on this node.
    #[serde(default)]
    pub pods: u64,
    /// Number of network policies that this node enforces; `None` if network policies are off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policies: Option<u64>,
    /// The directory of `--policies`, once it has been read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy_files: Option<PolicyFilesStatus>,
    /// The longest recent delay of the router in milliseconds, if it is late again and again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub late_ms: Option<u64>,
    /// Path of the API socket.
    pub socket: String,
    /// Directory for state that survives a restart.
    pub state_dir: String,
}

/// How far the router has followed its directory of policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyFilesStatus {
    /// The [version](crate::policy_files::version) of the files that it has read.
    pub version: String,
    /// Whether the kernel has the rules that follow from them. An invalid file counts with its last
    /// valid content, and has the condition `policy_files`.
    pub enforced: bool,
}

/// The overlay on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayStatus {
    /// Name of the bridge.
    pub bridge: String,
    /// The bridge's MAC address.
    pub bridge_mac: Mac,
    /// The bridge's addresses: the pods' gateways.
    #[serde(default)]
    pub bridge_addresses: Vec<IpNet>,
    /// Name of the TAP port.
    pub tap: String,
    /// Number of workers and their TAP queues, without the express worker.
    pub queues: usize,
    /// The pods' MTU, in bytes.
    pub mtu: u16,
    /// The underlay's MTU, in bytes.
    pub underlay_mtu: u16,
    /// VXLAN network identifier, 24 bits.
    pub vni: u32,
    /// UDP port of VXLAN.
    pub vxlan_port: u16,
    /// UDP port of sleeve.
    #[serde(default)]
    pub sleeve_port: u16,
    /// Kernel features in use (`gso`, `gro`, `tso4`, ..).
    #[serde(default)]
    pub offloads: Vec<String>,
    /// Whether nodes without the password are refused.
    #[serde(default)]
    pub password_required: bool,
    /// Whether pods' frames are encrypted between nodes.
    pub encrypted: bool,
    /// Whether they are at least between public addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypts_public: bool,
    /// Networks without encryption, if both sides list them.
    #[serde(default)]
    pub trusted_subnets: Vec<IpNet>,
    /// `None` with `--shortcut off`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortcut: Option<ShortcutStatus>,
}

/// The BPF program that forwards the packets of established connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShortcutStatus {
    /// Whether it runs.
    pub state: ShortcutState,
    /// Why it is unavailable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Why it leaves the tunnel's headers to the VXLAN devices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel_reason: Option<String>,
    /// Number of connections that may take it.
    pub connections: u64,
    /// Number of interfaces that have it.
    pub interfaces: u64,
    /// Number of new pods that get it when they have started.
    pub waiting: u64,
    /// For each interface that cannot have it, the name and the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<String>,
}

/// Whether the shortcut runs. Otherwise all packets take the kernel's usual path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShortcutState {
    /// The router is loading it.
    Starting,
    /// It runs.
    On,
    /// `weft capture` runs on the node.
    Paused,
    /// The kernel refuses it, or a rule of another program must see each packet.
    Unavailable,
}

/// A link to a peer or a VTEP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The peer's name. For a VTEP or while the name is unknown, the configured address.
    pub name: String,
    /// The peer's ID. `None` for a VTEP, or before the first contact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<PeerId>,
    /// Whether it runs weft or is a VTEP.
    pub kind: PeerKind,
    /// Destination of its frames: the peer or a relay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
    /// The relay of its frames; `None` if they go directly to the peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// Number of links that its frames cross. 1 is a direct link; `None` if no frames are sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hops: Option<u8>,
    /// Remote address of the control connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control: Option<SocketAddr>,
    /// The next node on the path of control messages; `None` if they go directly to the peer or do
    /// not reach it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_via: Option<String>,
    /// Number of control connections that messages to it cross; `None` if they do not reach it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_hops: Option<u32>,
    /// Its software version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Whether it is often off (`--roaming`). The faults of its link are then not this node's.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub roaming: bool,
    /// Whether frames are sent to it.
    pub state: PeerState,
    /// Why it is not up, or does not use the best path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Seconds in this state.
    pub since_secs: u64,
    /// The encapsulation of its frames.
    pub encapsulation: Encapsulation,
    /// The network in which its frames are not encrypted, because both sides trust it. `None` if
    /// [`OverlayStatus::encrypted`] applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plain: Option<IpNet>,
    /// Largest inner IP packet that fits the link, in bytes.
    pub mtu: u16,
    /// Shortest of the last round trips, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
    /// Lost probes, in percent of the last ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss_percent: Option<u8>,
    /// Loss that lasts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub steady_loss: Option<SteadyLoss>,
    /// How much longer round trips take than they once did, in microseconds, if that is much.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued_us: Option<u64>,
    /// The way of pods' IP packets. `None` for a VTEP, or if nothing is known yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<KernelPathStatus>,
    /// The way of pods' IPv6 packets, if pods have both families. `kernel` is that of IPv4 then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel_ipv6: Option<KernelPathStatus>,
    /// All known paths to the peer, including the one in use; empty for a VTEP.
    #[serde(default)]
    pub ways: Vec<PathStatus>,
    /// Frames sent.
    pub tx_frames: u64,
    /// Frames received.
    pub rx_frames: u64,
    /// Bytes of inner frames sent.
    pub tx_bytes: u64,
    /// Bytes of inner frames received.
    pub rx_bytes: u64,
}

/// Loss of a link that chance and a single interruption do not explain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SteadyLoss {
    /// Lost probes since it began, in percent. A probe is a round trip.
    pub percent: u8,
    /// Its duration in seconds.
    pub for_secs: u64,
}

/// Whether the kernel forwards pods' traffic for a peer without the router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelPathStatus {
    /// Where it sends them. `None`: to the router, which uses one of the peer's paths.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_hop: Option<NextHop>,
    /// The address and UDP port of the peer's VXLAN device, if that is the next hop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
    /// Why not to a better next hop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// That reason, for programs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<PathCause>,
    /// Seconds since the last change.
    pub since_secs: u64,
    /// Shortest of the last round trips, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
}

impl KernelPathStatus {
    /// The path's name for people.
    pub fn name(&self) -> &'static str {
        self.next_hop.map_or("router", NextHop::as_str)
    }
}

/// An encrypted session with a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionStatus {
    /// The peer's ID.
    pub peer: PeerId,
    /// The cipher, `aes-256-gcm` or `chacha20-poly1305`.
    pub cipher: String,
    /// Seconds since its handshake. A session is replaced after 120 s.
    pub age_secs: u64,
}

/// The type of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerKind {
    /// Another weft router.
    Peer,
    /// A VXLAN endpoint without weft, such as the Linux kernel (`--vtep`).
    Vtep,
}

/// The state of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerState {
    /// Not up yet.
    Connecting,
    /// Does not answer.
    Down,
    /// Works.
    Up,
    /// Works, but loses too many frames or only carries small ones.
    Degraded,
}

impl PeerState {
    /// All states, in the order of status and metrics.
    pub const ALL: [Self; 4] = [Self::Connecting, Self::Down, Self::Up, Self::Degraded];

    /// The word in status and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Connecting => "connecting",
            Self::Down => "down",
            Self::Up => "up",
            Self::Degraded => "degraded",
        }
    }

    /// Whether frames are sent.
    pub const fn is_open(self) -> bool {
        matches!(self, Self::Up | Self::Degraded)
    }
}

/// A path to a peer: an encapsulation, directly or through a relay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathStatus {
    /// The encapsulation.
    pub encapsulation: Encapsulation,
    /// The relay; `None` for a direct path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// Whether frames use it.
    #[serde(default)]
    pub in_use: bool,
    /// The network in which frames on this path are not encrypted, because both sides trust it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plain: Option<IpNet>,
    /// Destination of datagrams, once known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
    /// Its state according to probes.
    pub state: PeerState,
    /// Why it is not up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// That reason, for programs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<PathCause>,
    /// Seconds in this state.
    pub since_secs: u64,
    /// Largest inner IP packet that fits, in bytes; `None` if not measured yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Shortest of the last round trips, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
    /// Lost probes, in percent of the last ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss_percent: Option<u8>,
}

impl PathStatus {
    /// Whether its probes leave and get no answer.
    pub fn is_unanswered(&self) -> bool {
        self.cause == Some(PathCause::NoReply)
    }
}

/// Why a path is not up or not used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PathCause {
    /// Probes leave and get no answer, as behind a firewall.
    NoReply,
    /// Anything else, also a cause that this version does not know.
    #[serde(other)]
    Other,
}

/// One entry of the MAC table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MacStatus {
    /// The MAC address.
    pub mac: Mac,
    /// `local`, or the name of the peer that the address is behind.
    pub port: String,
    /// Seconds since the last frame from it.
    pub age_secs: u64,
}

/// The address pool on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpamStatus {
    /// The whole range of the overlay.
    pub range: IpNet,
    /// The network of the IPv6 addresses that new pods get besides one of `range`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_network: Option<IpNet>,
    /// Whether this node can allocate an address now.
    pub ready: bool,
    /// Why not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The name of the condition that is this reason, if it is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<String>,
    /// The node's first block, such as 10.45.3.0/24. Only this node uses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block: Option<String>,
    /// All blocks of the node, oldest first.
    #[serde(default)]
    pub blocks: Vec<String>,
    /// The addresses that Docker gives to its containers. Only those in use count as used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker: Option<IpNet>,
    /// The parts of the range that this node owns.
    #[serde(default)]
    pub owned: Vec<OwnedRange>,
    /// Used addresses in this node's part of the range.
    pub used: u64,
    /// Free addresses in this node's part of the range.
    pub free: u64,
    /// Used addresses with their holders.
    #[serde(default)]
    pub allocations: Vec<AllocationStatus>,
    /// All nodes with a part of the range.
    #[serde(default)]
    pub peers: Vec<IpamPeer>,
    /// Always empty.
    #[serde(default)]
    pub seeds: Vec<PeerName>,
    /// Number of addresses that this node took over and that other nodes have not confirmed yet.
    #[serde(default)]
    pub unconfirmed: u64,
    /// The nodes that have to confirm them.
    #[serde(default)]
    pub waiting: Vec<PeerName>,
    /// Addresses of this node that containers of other nodes still use. They are not allocated.
    #[serde(default)]
    pub blocked: Vec<BlockedRange>,
    /// Addresses of other nodes that containers of this node still use.
    #[serde(default, rename = "estranged")]
    pub owned_elsewhere: Vec<ForeignAddress>,
    /// Requests waiting for an address.
    #[serde(default)]
    pub pending: u64,
    /// Messages about addresses sent since the start. One to all nodes counts once.
    #[serde(default)]
    pub gossip_messages: u64,
    /// Their size in bytes.
    #[serde(default)]
    pub gossip_bytes: u64,
    /// Conditions for the operator. [`Status::conditions`] contains them too.
    #[serde(default)]
    pub conditions: Vec<Condition>,
}

impl IpamStatus {
    /// The networks from which new pods get addresses.
    pub fn networks(&self) -> impl Iterator<Item = IpNet> + use<> {
        [self.range].into_iter().chain(self.ipv6_network)
    }

    /// Ranges that have these networks.
    pub fn ranges(&self) -> crate::Ranges {
        crate::Ranges::of_networks(self.range, self.ipv6_network)
    }

    /// These networks, for people.
    pub fn networks_text(&self) -> String {
        let networks: Vec<_> = self.networks().map(|net| net.to_string()).collect();
        networks.join(" and ")
    }
}

/// A node in the address pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpamPeer {
    /// Its name.
    pub name: PeerName,
    /// Number of addresses that it owns.
    pub owned: u64,
    /// Size of its blocks, which it keeps when it is removed.
    #[serde(default)]
    pub reserved: u64,
    /// Number of addresses that it can give to other nodes, from its last message. `None` before
    /// the first one, and for this node while it may not allocate yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free: Option<u64>,
    /// Whether messages reach it.
    pub connected: bool,
    /// Whether it was removed and has not returned.
    pub gone: bool,
}

/// Addresses that containers of another node still use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedRange {
    /// First and last address.
    pub range: String,
    /// The node that uses them.
    pub node: PeerName,
}

/// An address of another node that a container of this node still uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignAddress {
    /// The address.
    pub address: IpAddr,
    /// The container and its interface.
    pub holder: String,
}

/// A part of the range that this node owns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedRange {
    /// First and last address (`10.32.0.0-10.37.85.84`).
    pub range: String,
    /// Number of addresses.
    pub size: u64,
}

/// An address in use on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocationStatus {
    /// The container ID. That of the router's own addresses contains a colon.
    pub container_id: String,
    /// Name of the interface in the container.
    pub ifname: String,
    /// The address, with the prefix length of the range.
    pub address: IpNet,
    /// The MAC address of the interface, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<Mac>,
}

/// An interface of a pod on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodStatus {
    /// The pod as `namespace/name`. Without Kubernetes, the name is the container ID.
    pub name: String,
    /// The container ID.
    pub container_id: String,
    /// Name of the interface in the container.
    pub ifname: String,
    /// Name of the node's end of the interface.
    pub node_interface: String,
    /// The addresses.
    pub addresses: Vec<IpAddr>,
    /// The MAC address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<Mac>,
}

/// A name of a container. `GET /v1/names` lists those of all nodes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NameStatus {
    /// The name, without a domain.
    pub name: String,
    /// The address.
    pub address: IpAddr,
    /// The container as `namespace/name`.
    pub pod: String,
    /// Its node.
    pub node: String,
}

/// A condition that needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The kind of condition. This name is stable.
    pub name: String,
    /// The peer, address or file that it is about; empty if that is the node. There is one
    /// condition for each name and subject.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// What is wrong and what to do.
    pub message: String,
    /// Why the node at the address `subject` refuses this one or is refused; otherwise empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Since when, in seconds since 1970-01-01 UTC.
    pub since: u64,
}
