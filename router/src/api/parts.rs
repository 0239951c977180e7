//! The running parts of the router. Each owns its state. Tasks and the API get handles of them.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use mesh::noise::Fingerprint;
use tokio::sync::watch;
use wire::{Mac, PeerId};

use crate::endpoints::Endpoints;
use crate::flows::reader::FlowReader;
use crate::forwarder::Forwarder;
use crate::host::{Host, Underlay};
use crate::http::health::Loops;
use crate::io::dns::Names;
use crate::io::driver::NodeHandle;
use crate::kernel_path;
use crate::packet_rules::PacketRules;
use crate::policies::enforcement::Enforcement;
use crate::questions::{SurveyQueue, TestQueue};
use crate::settings::Settings;
use crate::shared::Shared;
use crate::status::conditions::Conditions;
use crate::targets::Targets;

/// Handles of all parts.
#[derive(Debug, Clone)]
pub struct Parts {
    /// The settings.
    pub settings: Arc<Settings>,
    /// What does not change while the router runs.
    pub facts: Arc<Facts>,
    /// The conditions.
    pub conditions: Conditions,
    /// The loops that the health check watches.
    pub loops: Loops,
    /// The node: mesh, addresses and sessions.
    pub node: NodeHandle,
    /// The data path.
    pub forwarder: Forwarder,
    /// The bridge and other settings of the host.
    pub host: Shared<Host>,
    /// The underlay.
    pub underlay: watch::Receiver<Underlay>,
    /// The paths by which the kernel forwards pods' packets to other nodes.
    pub kernel_paths: watch::Receiver<Arc<kernel_path::Report>>,
    /// The packet rules.
    pub rules: PacketRules,
    /// The network policies.
    pub enforcement: Enforcement,
    /// Who talks to whom.
    pub flows: FlowReader,
    /// The names of containers.
    pub names: Names,
    /// Whether Docker runs and has yet to get its first network from this router.
    pub awaits_docker: Arc<AtomicBool>,
    /// The pods.
    pub endpoints: Arc<Endpoints>,
    /// Where the node looks for others.
    pub targets: Arc<Targets>,
    /// The task that takes part in `weft test`.
    pub tests: TestQueue,
    /// The task that asks all nodes what they see.
    pub surveys: SurveyQueue,
}

/// Facts about the node that are known once it has started.
#[derive(Debug)]
pub struct Facts {
    /// The node's ID.
    pub id: PeerId,
    /// Fingerprint of the node's public key, for operators to compare.
    pub fingerprint: Fingerprint,
    /// The bridge's MAC address.
    pub bridge_mac: Mac,
    /// The pods' MTU.
    pub mtu: u16,
    /// Whether this node has a password.
    pub has_password: bool,
    /// The address of the mesh port.
    pub control: SocketAddr,
    /// Peer addresses whose routes select the underlay interface.
    pub peer_addresses: Vec<IpAddr>,
    /// Time of the start, in seconds since 1970.
    pub started_unix: u64,
    /// Whether the machine was no node before this start.
    pub is_new: bool,
}
