//! The shortcut changes nothing but speed. The matrix test has it beside firewalls and events.

mod changes;
mod endings;
mod firewalls;
mod lifecycle;
mod order;
mod reports;
mod tunnel;

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use hostnet::Netlink;
use hostnet::netns::NetNs;
use lab::interrupt::Interrupt;
use lab::layout::Families;
use lab::probe::port::tracked_packets;
use lab::world::{Node, Pod, WARM_UP_PACKETS, World};
use serde_json::json;
use socket2::{Domain, Socket, Type};
use wire::NextHop;

use crate::cluster::{PATIENCE, cluster_over, eventually, nft, sh};
use crate::dual::settle;
use crate::encrypted::Password;
use crate::runtime::PodNs;

/// Wait for a packet that need not arrive.
const SOON: Duration = Duration::from_millis(200);
/// The port of all Services.
const SERVICE_PORT: u16 = 80;

/// A [`settled_cluster`] whose ports have the shortcut, by default.
fn auto_cluster(nodes: u16, datapath: &str) -> World {
    let world = settled_cluster(nodes, datapath, &[]);
    world.start_shortcut(&Interrupt::default()).unwrap();
    world
}

/// The same with `--shortcut on`.
pub(crate) fn fast_cluster(nodes: u16, datapath: &str, args: &[&str]) -> World {
    let world = settled_cluster(nodes, datapath, &[&["--shortcut", "on"], args].concat());
    world.start_shortcut(&Interrupt::default()).unwrap();
    world
}

/// A dual-stack cluster with two pods on each node, whose links use this path.
pub(crate) fn settled_cluster(nodes: u16, datapath: &str, args: &[&str]) -> World {
    let fixed = ["--range", "dual", "--datapath", datapath];
    let world = cluster_over(Families::Dual, (nodes, 2), 1500, &[&fixed, args].concat());
    let hop = match datapath {
        "vxlan" => Some(NextHop::Vxlan),
        "direct" => Some(NextHop::Direct),
        _ => None,
    };
    if hop.is_some() && nodes > 1 {
        settle(&world, [hop; 2]);
    }
    world
}

pub(crate) fn address(pod: &Pod, family: usize) -> IpAddr {
    pod.addresses().nth(family).unwrap()
}

/// How a client reaches its server.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Via<'a> {
    Address,
    /// This node translates the destination, as kube-proxy does.
    Service(&'a Node),
    /// It also translates the source.
    Masquerade(&'a Node),
}

/// Both ends of a TCP connection or a UDP flow.
#[derive(Debug)]
pub(crate) struct Talk {
    pub(crate) client: Socket,
    pub(crate) server: Socket,
    /// The server's.
    port: u16,
}

impl Talk {
    pub(crate) fn between(kind: Type, from: &Pod, to: &Pod) -> Self {
        Self::open(kind, &from.netns, (&to.netns, address(to, 0)), Via::Address)
    }

    pub(crate) fn open(
        kind: Type,
        from: &NetNs,
        (to, address): (&NetNs, IpAddr),
        via: Via<'_>,
    ) -> Self {
        let any_port = SocketAddr::new(address, 0);
        let [client, mut server] = [from, to].map(|netns| {
            let socket = netns.run(|| Socket::new(Domain::for_address(any_port), kind, None));
            let socket = socket.unwrap().unwrap();
            socket.set_read_timeout(Some(PATIENCE)).unwrap();
            socket.set_write_timeout(Some(PATIENCE)).unwrap();
            socket
        });
        server.bind(&any_port.into()).unwrap();
        let listens = server.local_addr().unwrap().as_socket().unwrap();
        let target = match via {
            Via::Address => listens,
            Via::Service(node) => service(node, listens, ""),
            Via::Masquerade(node) => service(node, listens, "masquerade random"),
        };
        if kind == Type::STREAM {
            server.listen(1).unwrap();
            client.connect(&target.into()).unwrap();
            server = server.accept().unwrap().0;
            for end in [&client, &server] {
                end.set_tcp_nodelay(true).unwrap();
            }
        } else {
            client.connect(&target.into()).unwrap();
            client.send(&[0]).unwrap();
            server.connect(&server.peek_sender().unwrap()).unwrap();
            (&server).read_exact(&mut [0]).unwrap();
        }
        Self {
            client,
            server,
            port: listens.port(),
        }
    }

    /// Sends the bytes there and back. Panics unless they arrive unchanged.
    pub(crate) fn round_trip(&self, bytes: &[u8]) {
        for (mut from, mut to) in [(&self.client, &self.server), (&self.server, &self.client)] {
            let mut received = vec![0; bytes.len()];
            from.write_all(bytes).unwrap();
            to.read_exact(&mut received).unwrap();
            assert!(received == bytes, "{} bytes are changed", bytes.len());
        }
    }

    /// Whether a node's conntrack misses most packets of some round trips.
    fn is_fast(&self, node: &Node) -> bool {
        let before = tracked_packets(&node.netns, self.port).unwrap();
        (0..WARM_UP_PACKETS).for_each(|_| self.round_trip(b"warm"));
        let after = tracked_packets(&node.netns, self.port).unwrap();
        before > 0 && after - before < 10
    }

    /// Waits until both directions take the shortcut on these nodes.
    pub(crate) fn speed_up(&self, nodes: &[Node]) {
        for node in nodes {
            let what = format!("{self:?} takes the shortcut on {}", node.layout.name);
            eventually(&what, || self.is_fast(node));
        }
    }

    /// Whether a node's VXLAN devices miss most frames of some round trips: sent and received ones.
    fn tunnelled(&self, node: &Node) -> [bool; 2] {
        let before = device_packets(node);
        (0..100).for_each(|_| self.round_trip(b"warm"));
        let after = device_packets(node);
        [0, 1].map(|way| after[way] - before[way] < 50)
    }

    /// Waits until the program adds and strips the headers on these nodes.
    fn await_tunnel(&self, nodes: &[Node]) {
        for node in nodes {
            let what = format!("{self:?} bypasses the devices of {}", node.layout.name);
            eventually(&what, || self.tunnelled(node) == [true; 2]);
        }
    }

    /// Whether the client's next packet reaches the server.
    fn arrives(&self) -> bool {
        self.client.send(&[0]).is_ok() && receives(&self.server)
    }
}

/// The frames that a node's VXLAN devices have sent and received.
fn device_packets(node: &Node) -> [u64; 2] {
    let mut links = Netlink::open_in(&node.netns).unwrap().links().unwrap();
    links.retain(|link| link.kind == Some(hostnet::LinkKind::Vxlan));
    let add = |[tx, rx]: [u64; 2], link: &hostnet::Link| {
        [tx + link.stats.tx_packets, rx + link.stats.rx_packets]
    };
    links.iter().fold([0; 2], add)
}

pub(crate) fn receives(mut socket: &Socket) -> bool {
    socket.set_read_timeout(Some(SOON)).unwrap();
    let has_received = socket.read(&mut [0; 64]).is_ok();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    has_received
}

/// Makes a Service for this server, with a statement for its source, and returns its address.
fn service(node: &Node, server: SocketAddr, source: &str) -> SocketAddr {
    let (port, [high, low]) = (server.port(), server.port().to_be_bytes());
    let (ip, address) = match server {
        SocketAddr::V4(_) => ("ip", format!("10.96.{high}.{low}")),
        SocketAddr::V6(_) => ("ip6", format!("fd96::{port:x}")),
    };
    let both = "meta l4proto { tcp, udp }";
    let rules = format!(
        "table {ip} proxy {{
            chain services {{
                type nat hook prerouting priority -100
                {ip} daddr {address} {both} dnat to {server}
            }}
            chain sources {{
                type nat hook postrouting priority 90
                {both} th dport {port} {source}
            }}
        }}"
    );
    nft(&node.netns, &rules);
    SocketAddr::new(address.parse().unwrap(), SERVICE_PORT)
}

/// Each kind of translation, with and without offloads. Without them, receivers verify checksums.
fn carries_everything(nodes: u16, datapath: &str, args: &[&str]) {
    let world = settled_cluster(nodes, datapath, args);
    world.start_shortcut(&Interrupt::default()).unwrap();
    let (server, is_direct) = (world.pods.last().unwrap(), datapath == "direct");
    let (client, node) = (&world.pods[0], &world.nodes[0]);
    let bytes: Vec<_> = (0..=250).cycle().take(30_000).collect();
    for offloads in ["on", "off"] {
        for pod in [client, server] {
            let set = format!("ethtool -K eth0 tx {offloads} rx {offloads} >/dev/null 2>&1");
            sh(&pod.netns, &set);
        }
        for via in [Via::Address, Via::Service(node), Via::Masquerade(node)] {
            for (kind, family) in [Type::STREAM, Type::DGRAM]
                .map(|k| [(k, 0), (k, 1)])
                .concat()
            {
                let to = (&server.netns, address(server, family));
                let talk = Talk::open(kind, &client.netns, to, via);
                // On a direct route, the server's node sees a connection from a node.
                let is_of_node = is_direct && matches!(via, Via::Masquerade(_));
                talk.speed_up(&world.nodes[..world.nodes.len() - usize::from(is_of_node)]);
                // The last datagrams are fragmented.
                for len in [1, 2, 17, 1200, 1200, 1201, 30_000, 30_000, 3] {
                    talk.round_trip(&bytes[..len]);
                }
            }
        }
        // A later server may get a port that these rules masquerade.
        nft(
            &node.netns,
            "flush chain ip proxy sources; flush chain ip6 proxy sources",
        );
    }
}

#[test]
#[ignore = "needs root: .ci/run"]
fn serves_pods_of_one_node() {
    carries_everything(1, "vxlan", &[]);
}

#[test]
#[ignore = "needs root: .ci/run"]
fn serves_vxlan() {
    carries_everything(2, "vxlan", &[]);
}

#[test]
#[ignore = "needs root: .ci/run"]
fn serves_direct_routes() {
    carries_everything(2, "direct", &[]);
}

#[test]
#[ignore = "needs root: .ci/full"]
fn serves_the_tap() {
    let password = Password::new("a long password for tests\n");
    carries_everything(2, "userspace", &password.args());
}

/// A limit for what a pod receives is a queue, which the shortcut uses. One for what it sends needs
/// the hook, so that pod does without the shortcut.
#[test]
#[ignore = "needs root: .ci/run"]
fn bandwidth_limits_hold() {
    const BYTES_PER_SEC: u32 = 1_000_000;
    const BURST: u32 = 100_000;
    let world = auto_cluster(1, "vxlan");
    let (node, free) = (&world.nodes[0], &world.pods[0]);
    for direction in ["ingress", "egress"] {
        let pod = PodNs::new();
        let weft = json!({ "type": "weft-cni", "socket": node.layout.socket });
        let added = pod.call(&node.netns, "ADD", &weft, None).expect_json();
        let shortcut = || node.status().unwrap().overlay.shortcut.unwrap();
        eventually("the router has seen the pod", || shortcut().waiting == 1);
        let limit = json!({
            "type": "bandwidth",
            format!("{direction}Rate"): 8 * BYTES_PER_SEC,
            format!("{direction}Burst"): 8 * BURST,
        });
        let limited = pod.call(&node.netns, "ADD", &limit, Some(&added));
        limited.expect_json();
        let to = (&free.netns, address(free, 0));
        let talk = Talk::open(Type::STREAM, &pod.netns, to, Via::Address);
        let (mut from, mut to) = (&talk.server, &talk.client);
        if direction == "ingress" {
            talk.speed_up(&world.nodes);
        } else {
            eventually("the status names the pod", || {
                !talk.is_fast(node) && shortcut().skipped.concat().contains("bandwidth limit")
            });
            (from, to) = (to, from);
        }
        let (started, mut bytes) = (Instant::now(), vec![0; 10_000]);
        for _ in 0..100 {
            from.write_all(&bytes).unwrap();
            to.read_exact(&mut bytes).unwrap();
        }
        let allowed = f64::from(BURST) + f64::from(BYTES_PER_SEC) * started.elapsed().as_secs_f64();
        assert!(allowed >= 1e6, "{direction}: {allowed} bytes were allowed");
    }
}
