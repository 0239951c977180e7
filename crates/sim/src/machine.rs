//! A machine and its router.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use ipam::Agent;
use mesh::links::LinkChange;
use mesh::noise::Fingerprint;
use mesh::{ConditionChange, ConnId, Hello, KnownNode, Members, Mesh, Target};
use node::{Answer, Input, Node, RequestError, Ticket};
use wire::{Link, PeerId, PeerName, Vni};

use crate::announcements::Announced;
use crate::data::{Crossed, Datagram};
use crate::disk::Disk;
use crate::kernel::Kernel;
use crate::keys::{Keys, signer};
use crate::network::Side;
use crate::tasks::Tasks;
use crate::traffic::Traffic;
use crate::underlay::{SLEEVE_PORT, VXLAN_PORT};

/// TCP port of the simulated control connections.
const CONTROL_PORT: u16 = 6783;
/// MTU of all pods.
pub(crate) const POD_MTU: u16 = 1450;

/// A machine.
#[derive(Debug)]
pub struct Machine {
    /// The router's Hello. `run` changes with each start.
    pub hello: Hello,
    /// Targets from the operator.
    pub targets: Vec<Target>,
    /// Addresses known before the last restart.
    pub remembered: Vec<SocketAddr>,
    /// The node's decisions, if the router is running.
    pub router: Option<Node>,
    /// Peers reported as reachable, with a hash of their names.
    pub reachable: BTreeMap<PeerId, u64>,
    /// All link changes since the start of the simulation.
    pub changes: Vec<(Duration, LinkChange)>,
    /// Changes of conditions.
    pub conditions: Vec<ConditionChange>,
    /// What peers announce. It survives a restart, like the router's saved policies.
    pub announced: BTreeMap<PeerId, Announced>,
    /// Received gossip: sender, channel and payload.
    pub gossip: Vec<(PeerName, u8, Vec<u8>)>,
    /// Answers of the address pool to [`Cluster::request`](crate::Cluster::request).
    pub answers: BTreeMap<Ticket, Result<Answer, RequestError>>,
    /// Traffic sent by the router.
    pub traffic: Traffic,
    pub(crate) address: Ipv4Addr,
    /// Clock at the start of the simulation, in milliseconds.
    pub(crate) clock: u64,
    /// Whether the machine is on. It refuses connections if no router is running.
    pub(crate) powered: bool,
    /// Whether the process is stopped. Its inputs wait.
    pub(crate) stopped: bool,
    /// Inputs that wait.
    pub(crate) inbox: VecDeque<Input>,
    pub(crate) disk: Disk,
    /// Datagrams that wait.
    pub(crate) buffer: VecDeque<Datagram>,
    /// Limit for reading each connection, in bytes per second.
    pub(crate) reads: Option<u32>,
    /// Whether it probes its links. Other nodes only answer probes, and `links` is empty.
    pub(crate) probes_links: bool,
    pub(crate) conns: BTreeMap<ConnId, (u64, Side)>,
    pub(crate) accepted: u64,
    /// Time of the next scheduled timer event.
    pub(crate) wake: Option<Duration>,
    /// Frames sent to and received from each peer since the last report.
    pub(crate) crossed: BTreeMap<PeerId, Crossed>,
    /// Whether a report is scheduled.
    pub(crate) reports: bool,
    /// The number of its key pair.
    pub(crate) key: u64,
    /// The keys of its data path, if it encrypts.
    pub(crate) keys: Option<Keys>,
    /// When the router started.
    pub(crate) started: Duration,
    /// The nodes that the last router has stored.
    pub(crate) known: Vec<KnownNode>,
    /// The members that its router has stored.
    pub members: Members,
    /// Whether its settings say that the network has a member list.
    pub needs_list: bool,
    /// The admin's policies, as stored.
    pub policies: Option<std::sync::Arc<mesh::Statement>>,
    /// The removed nodes that earlier routers have known. Their blocks stay free in the stored pool.
    pub(crate) removed: BTreeSet<PeerId>,
    /// Whether the supervisor holds the sockets, links and keys for the next router.
    pub(crate) awaits_successor: bool,
    /// The last router's links that no new one has replaced.
    pub(crate) inherited: BTreeMap<PeerId, Link>,
    pub(crate) kernel: Kernel,
    pub(crate) tasks: Tasks,
}

impl Machine {
    pub(crate) fn new(number: usize, hello: Hello) -> Self {
        Self {
            hello,
            targets: Vec::new(),
            remembered: Vec::new(),
            router: None,
            reachable: BTreeMap::new(),
            changes: Vec::new(),
            conditions: Vec::new(),
            announced: BTreeMap::new(),
            gossip: Vec::new(),
            answers: BTreeMap::new(),
            traffic: Traffic::default(),
            address: address(number),
            clock: 1_000_000,
            powered: true,
            stopped: false,
            inbox: VecDeque::new(),
            disk: Disk::default(),
            buffer: VecDeque::new(),
            reads: None,
            probes_links: true,
            conns: BTreeMap::new(),
            accepted: 0,
            wake: None,
            crossed: BTreeMap::new(),
            reports: false,
            key: 0,
            keys: None,
            started: Duration::ZERO,
            known: Vec::new(),
            members: Members::default(),
            needs_list: false,
            policies: None,
            removed: BTreeSet::new(),
            awaits_successor: false,
            inherited: BTreeMap::new(),
            kernel: Kernel::default(),
            tasks: Tasks::default(),
        }
    }

    /// Address for control connections.
    pub fn control(&self) -> SocketAddr {
        SocketAddr::from((self.address, CONTROL_PORT))
    }

    /// Number of connections of the router.
    pub fn connections(&self) -> usize {
        self.conns.len()
    }

    /// The router's mesh, if it is running.
    pub fn mesh(&self) -> Option<&Mesh> {
        self.router.as_ref().map(Node::mesh)
    }

    /// The agent of the router's address pool, if it is running and has one.
    pub fn agent(&self) -> Option<&Agent> {
        Some(self.router.as_ref()?.addresses()?.agent())
    }

    /// Whether a router is running and part of the network.
    pub fn is_in(&self) -> bool {
        self.mesh().is_some_and(|mesh| !mesh.has_left())
    }

    /// The links of the data path, with the peers' names.
    pub fn links(&self) -> &BTreeMap<PeerId, (PeerName, Link)> {
        static NONE: BTreeMap<PeerId, (PeerName, Link)> = BTreeMap::new();
        self.router
            .as_ref()
            .map_or(&NONE, |router| router.links().peers())
    }

    /// The link on which the router sends frames to a peer.
    pub(crate) fn link(&self, id: PeerId) -> Option<&Link> {
        let chosen = self.links().get(&id).map(|(_, link)| link);
        chosen.or_else(|| self.inherited.get(&id))
    }

    /// Whether the data path knows a peer, by any kind of link.
    pub(crate) fn has_link(&self, id: PeerId) -> bool {
        self.link(id).is_some() || self.kernel.members.used.contains(&id)
    }

    /// Whether the data path exchanges VXLAN, which is unencrypted, with a peer at this address.
    pub(crate) fn allows_vxlan(&self, id: PeerId, address: IpAddr) -> bool {
        let is_trusted = |link: &Link| link.protection.allows_clear(address);
        self.keys.is_none()
            || self.kernel.device_of(id) == Some(address)
            || self.link(id).is_some_and(is_trusted)
    }
}

/// The Hello of machine `number` with the key `key`.
pub fn hello(number: usize, key: u64) -> Hello {
    let public_key = signer(key, 0).public_key();
    Hello {
        id: Fingerprint::of(&public_key).id(),
        name: format!("node-{number}")
            .parse()
            .expect("letters, digits and a hyphen"),
        public_key,
        run: 0,
        control_port: CONTROL_PORT,
        vxlan_port: VXLAN_PORT,
        vni: Vni::DEFAULT,
        mtu: POD_MTU,
        version: "sim".to_owned(),
        sleeve_port: SLEEVE_PORT,
        seen: None,
        is_target: false,
    }
}

/// The machine's address in 10.0.0.0/8.
pub(crate) fn address(number: usize) -> Ipv4Addr {
    let number = u32::try_from(number).expect("fewer nodes than addresses");
    Ipv4Addr::from_bits((10 << 24) + 1 + number)
}

/// The machine with an address.
pub(crate) fn machine_at(ip: IpAddr) -> Option<usize> {
    let IpAddr::V4(ip) = ip else { return None };
    let number = ip.to_bits().checked_sub((10 << 24) + 1)?;
    usize::try_from(number)
        .ok()
        .filter(|number| *number < 1 << 24)
}
