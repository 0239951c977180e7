//! A node whose pods are interfaces without a kernel behind them: tests send and receive their
//! frames.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use control::AttachmentRef;
use hostnet::link::{BridgeOptions, VethRequest};
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use hostnet::packet::PacketSocket;
use hostnet::{affinity, sysctl};
use ipnet::IpNet;
use lab::probe::PATIENCE;
use policy::{Cluster, Connection};
use router::policies::keeper::PolicyKeeper;
use router::policies::rules::{Enforced, PolicyRules};
use router::rules::PodInterface;
use wire::Mac;

use crate::frames;

/// Frames between two markers. More would overflow a socket's buffer.
const BATCH: usize = 100;
pub(crate) const BRIDGE: &str = "weft";
/// The outside, with the default route.
const OUTSIDE: &str = "outside";

/// The addresses of the node.
struct Plan {
    overlay: &'static str,
    underlay: &'static str,
    gateway: &'static str,
    /// The Service of a pod with this number.
    service: fn(u8) -> IpAddr,
    /// The family for the program `nft`.
    family: &'static str,
    forwarding: &'static str,
}

const V4: Plan = Plan {
    overlay: "10.32.0.1/12",
    underlay: "192.0.2.10/24",
    gateway: "192.0.2.1",
    service: |number| IpAddr::from([10, 96, 0, number]),
    family: "ip",
    forwarding: "net/ipv4/ip_forward",
};

const V6: Plan = Plan {
    overlay: "fd00::1/64",
    underlay: "2001:db8::10/64",
    gateway: "2001:db8::1",
    service: |number| IpAddr::from([0xfd01, 0, 0, 0, 0, 0, 0, number.into()]),
    family: "ip6",
    forwarding: "net/ipv6/conf/all/forwarding",
};

/// The node. All pods of a cluster are on it.
pub(crate) struct Node {
    names: [String; 2],
    pub(crate) netns: NetNs,
    pods: BTreeMap<IpAddr, Pod>,
    outside: Port,
    pub(crate) interfaces: Vec<PodInterface>,
    pub(crate) keeper: PolicyKeeper,
    /// The name of the node in the cluster.
    name: String,
    next: u16,
    /// The forbidden packets that were sent, by ID.
    forbidden: BTreeMap<u16, Connection>,
}

struct Pod {
    port: Port,
    /// Its Service. Each pod has one.
    service: IpAddr,
}

/// The far end of a veth pair.
struct Port {
    mac: Mac,
    /// The MAC address that it sends to if the node has to route the packet.
    router: Mac,
    socket: PacketSocket,
}

/// How a client reaches its server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// At its own address.
    Pod,
    /// At the address of its Service.
    Service,
}

impl Node {
    /// A node with these pods, and no policies yet.
    pub(crate) fn new(cluster: &Cluster, name: &str) -> Self {
        static COUNTER: AtomicU32 = AtomicU32::new(0);
        let number = COUNTER.fetch_add(1, Ordering::Relaxed);
        let is_v4 = cluster.pods[0].addresses[0].is_ipv4();
        let plan = if is_v4 { &V4 } else { &V6 };
        let names = ["node", "pods"]
            .map(|what| format!("weft-policy-{}-{number}-{what}", std::process::id()));
        let [netns, far] = names.each_ref().map(|name| NetNs::create(name).unwrap());
        far.run(|| sysctl::write("net/ipv6/conf/default/disable_ipv6", "1").unwrap())
            .unwrap();
        netns
            .run(|| {
                sysctl::write(plan.forwarding, "1").unwrap();
                // Addresses must work at once.
                sysctl::write("net/ipv6/conf/default/accept_dad", "0").unwrap();
                // The frames have no checksums.
                sysctl::write("net/netfilter/nf_conntrack_checksum", "0").unwrap();
            })
            .unwrap();
        let mut netlink = Netlink::open_in(&netns).unwrap();
        let mut beyond = Netlink::open_in(&far).unwrap();
        let router = Mac([2, 0, 0, 0, 1, 0]);
        let options = BridgeOptions {
            mac: Some(router),
            mtu: 1500,
            alias: None,
        };
        let bridge = netlink.add_bridge(BRIDGE, &options).unwrap();
        netlink
            .add_address(bridge, plan.overlay.parse().unwrap())
            .unwrap();
        netlink.set_up(bridge).unwrap();
        let mut port = |netlink: &mut Netlink, host: &str, name: &str, mac, master| {
            let request = VethRequest {
                host,
                mtu: 1500,
                host_mac: None,
                master,
                hairpin: master.is_some(),
                host_up: true,
                peer_name: name,
                peer_ns: Some(&far),
                peer_mac: Some(mac),
                alias: None,
            };
            let pair = netlink.add_veth(&request).unwrap();
            beyond.set_up(pair.peer).unwrap();
            let socket = far.run(|| PacketSocket::bind(pair.peer)).unwrap().unwrap();
            let host = netlink.link_by_index(pair.host).unwrap().unwrap();
            let router = if master.is_some() { router } else { host.mac };
            (
                pair.host,
                Port {
                    mac,
                    router,
                    socket,
                },
            )
        };
        let (uplink, outside) = port(&mut netlink, "eth0", OUTSIDE, Mac([2, 0, 0, 0, 2, 0]), None);
        netlink
            .add_address(uplink, plan.underlay.parse().unwrap())
            .unwrap();
        let gateway = plan.gateway.parse().unwrap();
        netlink.add_neighbour(uplink, gateway, outside.mac).unwrap();
        netlink
            .add_route(&hostnet::Route::default_via(gateway, uplink))
            .unwrap();
        let (mut pods, mut interfaces) = (BTreeMap::new(), Vec::new());
        let mut services = String::new();
        for (number, pod) in (1u8..).zip(&cluster.pods) {
            let mac = Mac([2, 0, 0, 0, 0, number]);
            let address = pod.addresses[0];
            let attachment = AttachmentRef::new(format!("c{number}"), "eth0");
            let (_, port) = port(
                &mut netlink,
                &attachment.host_veth(),
                &format!("pod{number}"),
                mac,
                Some(bridge),
            );
            netlink.add_neighbour(bridge, address, mac).unwrap();
            interfaces.push(PodInterface::new(&attachment, mac, &[IpNet::from(address)]));
            let service = (plan.service)(number);
            services += &format!("{service} : {address}, ");
            pods.insert(address, Pod { port, service });
        }
        netns
            .run(|| {
                let rules = format!(
                "table {0} services {{ chain prerouting {{ type nat hook prerouting priority -100;
                     dnat to {0} daddr map {{ {services} }}; }}; }}",
                    plan.family
            );
                let output = Command::new("nft").arg(rules).output().unwrap();
                assert!(output.status.success(), "{output:?}");
            })
            .unwrap();
        let rules = PolicyRules {
            bridge: BRIDGE.to_owned(),
            marks: 0xff00_0000,
            log_group: 6784,
            crossing: Vec::new(),
        };
        let keeper = netns.run(|| PolicyKeeper::open(rules)).unwrap().unwrap();
        let mut node = Self {
            names,
            netns,
            pods,
            outside,
            interfaces,
            keeper,
            name: name.to_owned(),
            next: 0,
            forbidden: BTreeMap::new(),
        };
        node.introduce();
        node
    }

    /// Teaches the bridge where each pod is.
    fn introduce(&mut self) {
        for pod in self.pods.values() {
            pod.port
                .socket
                .send(&frames::marker(pod.port.mac, 0))
                .unwrap();
        }
        self.received();
    }

    /// Enforces the policies of the cluster.
    pub(crate) fn enforce(&mut self, cluster: &Cluster) {
        let verdicts = cluster.compile(&self.name);
        let pods = self.interfaces.clone();
        let enforced = Enforced {
            verdicts,
            pods,
            ..Enforced::default()
        };
        self.keeper.enforce(enforced).unwrap();
    }

    /// Sends one packet for each connection. Returns the allowed ones that are lost and the
    /// forbidden ones that arrive, including those of earlier calls.
    pub(crate) fn wrong(&mut self, verdicts: &[(Connection, bool)], way: Way) -> Vec<Connection> {
        stay_on_one_cpu();
        let mut wrong = Vec::new();
        for batch in verdicts.chunks(BATCH) {
            let mut missing = BTreeMap::new();
            for &(connection, is_allowed) in batch {
                let id = self.send(&connection, way);
                // IDs wrap around.
                self.forbidden.remove(&id);
                match is_allowed {
                    true => missing.insert(id, connection),
                    false => self.forbidden.insert(id, connection),
                };
            }
            let received = self.received();
            for id in received.iter().filter_map(|(_, frame)| frames::id(frame)) {
                missing.remove(&id);
                wrong.extend(self.forbidden.remove(&id));
            }
            wrong.extend(missing.into_values());
        }
        wrong
    }

    /// The MAC address of a pod.
    pub(crate) fn mac(&self, pod: IpAddr) -> Mac {
        self.pods[&pod].port.mac
    }

    /// Sends a frame from a pod.
    pub(crate) fn send_frame(&self, pod: IpAddr, frame: &[u8]) {
        self.pods[&pod].port.socket.send(frame).unwrap();
    }

    /// Sends a frame once. Returns whether it reaches the other pod.
    pub(crate) fn passes(&mut self, from: IpAddr, to: IpAddr, frame: &[u8]) -> bool {
        stay_on_one_cpu();
        self.send_frame(from, frame);
        let mut received = self.received().into_iter();
        received.any(|(port, bytes)| port == self.mac(to) && bytes.starts_with(frame))
    }

    /// Opens a connection. Returns its ID.
    fn send(&mut self, connection: &Connection, way: Way) -> u16 {
        // The node's IGMP and MLD reports have ID 0.
        self.next = self.next % 0x7000 + 1;
        let port = self
            .pods
            .get(&connection.client)
            .map_or(&self.outside, |pod| &pod.port);
        let server = self.pods.get(&connection.server);
        let is_client = self.pods.contains_key(&connection.client);
        let frame = match (server, way) {
            (Some(server), Way::Service) => {
                let connection = Connection {
                    server: server.service,
                    ..*connection
                };
                frames::opening(port.router, port.mac, &connection, self.next)
            }
            (Some(server), Way::Pod) if is_client => {
                frames::opening(server.port.mac, port.mac, connection, self.next)
            }
            _ => frames::opening(port.router, port.mac, connection, self.next),
        };
        port.socket.send(&frame).unwrap();
        self.next
    }

    /// Returns all frames up to a new marker, each with the MAC address of its receiver.
    fn received(&mut self) -> Vec<(Mac, Vec<u8>)> {
        let mut received = Vec::new();
        let sender = self.pods.values().next().unwrap().port.mac;
        let last = frames::marker(sender, 1);
        let first = self.pods.values().next().unwrap();
        first.port.socket.send(&last).unwrap();
        // The first pod does not get its own marker.
        let others = self.pods.values_mut().skip(1);
        for pod in others {
            loop {
                let packet = pod
                    .port
                    .socket
                    .recv(PATIENCE)
                    .unwrap()
                    .expect("a marker was lost");
                if packet.outgoing {
                    continue;
                }
                if packet.bytes.starts_with(&last) {
                    break;
                }
                received.push((pod.port.mac, packet.bytes.to_vec()));
            }
        }
        let first = &mut self.pods.values_mut().next().unwrap().port;
        for port in [first, &mut self.outside] {
            while let Some(packet) = port.socket.recv(Duration::ZERO).unwrap() {
                if !packet.outgoing {
                    received.push((port.mac, packet.bytes.to_vec()));
                }
            }
        }
        received
    }
}

/// A CPU delivers frames in order, so a marker cannot overtake a packet.
fn stay_on_one_cpu() {
    affinity::pin(affinity::allowed().unwrap()[0]).unwrap();
}

impl Drop for Node {
    fn drop(&mut self) {
        for name in &self.names {
            NetNs::remove(name).unwrap();
        }
    }
}
