//! `hostPort` without the plugin `portmap`.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use hostnet::netns::NetNs;
use ipnet::IpNet;
use lab::layout::Families;
use lab::probe::port;
use lab::world::{Node, World};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use socket2::{Domain, SockRef, Socket, Type};
use wire::Trouble;

use crate::cluster::{PATIENCE, Stranger, cluster, cluster_over, eventually, nft, sh, udp};
use crate::forbidden::Forbidden;
use crate::in_cluster::Kubernetes;
use crate::network_policy::{Policies, await_rules};
use crate::runtime::{Call, PodNs};

const HOST_PORT: u16 = 8080;
const ANY: Ipv6Addr = Ipv6Addr::UNSPECIFIED;

/// A pod that listens on port 80.
struct Server {
    ns: PodNs,
    result: Value,
    tcp: TcpListener,
    udp: UdpSocket,
}

fn mappings(host_ip: &str) -> Value {
    let one = |protocol| json!({"hostPort": HOST_PORT, "containerPort": 80, "protocol": protocol, "hostIP": host_ip});
    json!(["tcp", "udp", "sctp"].map(one))
}

fn config(socket: &std::path::Path, ports: &Value) -> Value {
    json!({
        "cniVersion": "1.1.0", "name": "weft", "type": "weft-cni", "socket": socket,
        "runtimeConfig": {"portMappings": ports}, "cni.dev/valid-attachments": [],
    })
}

fn call(ns: &PodNs, node: &NetNs, verb: &str, config: Value) -> crate::runtime::Outcome {
    let args = format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={}", ns.name);
    ns.execute_with(
        node,
        &Call {
            verb,
            container_id: &ns.name,
            config,
        },
        &args,
    )
}

impl Server {
    fn on(node: &Node, host_ip: &str) -> Self {
        Self::add(&node.netns, config(&node.layout.socket, &mappings(host_ip)))
    }

    fn add(node: &NetNs, config: Value) -> Self {
        let ns = PodNs::new();
        let result = call(&ns, node, "ADD", config).expect_json();
        let (tcp, udp) = (
            port::tcp(&ns.netns, (ANY, 80)).unwrap(),
            udp(&ns.netns, (ANY, 80)),
        );
        SockRef::from(&tcp)
            .set_read_timeout(Some(PATIENCE))
            .unwrap();
        Self {
            ns,
            result,
            tcp,
            udp,
        }
    }

    fn end(&self, node: &Node, verb: &str) {
        call(
            &self.ns,
            &node.netns,
            verb,
            config(&node.layout.socket, &Value::Null),
        )
        .expect_ok();
    }

    fn address(&self) -> IpAddr {
        let text = self.result["ips"][0]["address"].as_str().unwrap();
        text.parse::<IpNet>().unwrap().addr()
    }

    /// Exchanges TCP and UDP with a client. Returns the source that the pod sees.
    #[track_caller]
    fn serves(&self, from: &NetNs, at: IpAddr) -> IpAddr {
        let mut stream = connect(from, at, PATIENCE).unwrap();
        let (mut accepted, source) = self.tcp.accept().unwrap();
        accepted.write_all(b"!").unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.read_exact(&mut [0]).unwrap();
        exchange(&client(from, at), &self.udp);
        source.ip().to_canonical()
    }
}

fn connect(from: &NetNs, to: IpAddr, limit: Duration) -> std::io::Result<TcpStream> {
    from.run(|| TcpStream::connect_timeout(&(to, HOST_PORT).into(), limit))
        .map_err(std::io::Error::other)?
}

fn client(from: &NetNs, to: IpAddr) -> UdpSocket {
    let socket = udp(from, (ANY, 0));
    socket.connect((to, HOST_PORT)).unwrap();
    socket
}

#[track_caller]
fn exchange(client: &UdpSocket, server: &UdpSocket) {
    client.send(b"?").unwrap();
    let (_, source) = server.recv_from(&mut [0]).unwrap();
    server.send_to(b"!", source).unwrap();
    client.recv(&mut [0]).unwrap();
}

fn dual(nodes: u16) -> World {
    cluster_over(Families::Dual, (nodes, 1), 1500, &["--range", "dual"])
}

/// The IPv4 and IPv6 address of a machine.
fn addresses(machine: &NetNs) -> [IpAddr; 2] {
    let listed = sh(machine, "ip -brief address show dev eth0 scope global");
    let nets = listed
        .split_whitespace()
        .filter_map(|word| word.parse::<IpNet>().ok());
    Vec::from_iter(nets.map(|net| net.addr()))
        .try_into()
        .unwrap()
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn every_client_reaches_a_host_port() {
    let world = dual(2);
    let (node, outside) = (&world.nodes[0], Stranger::join(&world, 100));
    let server = Server::on(node, "");
    let neighbour = &world.pods[0];
    for filters in [0, 1] {
        let set = |name| format!("sysctl -q net.bridge.bridge-nf-call-{name}={filters}");
        sh(&node.netns, &["iptables", "ip6tables"].map(set).join("\n"));
        for (at, source) in addresses(&node.netns)
            .into_iter()
            .zip(addresses(&outside.netns))
        {
            assert_eq!(server.serves(&outside.netns, at), source);
            server.serves(&node.netns, at);
            server.serves(&server.ns.netns, at);
            server.serves(&neighbour.netns, at);
            server.serves(&world.pods[1].netns, at);
        }
        server.serves(&node.netns, [127, 0, 0, 1].into());
    }

    // A Service keeps its clients' addresses, and outranks the port on an address of the node.
    let (at, pod) = (addresses(&node.netns)[0], server.address());
    nft(
        &node.netns,
        &format!(
            "table ip proxy {{ chain services {{ type nat hook prerouting priority -100
            ip daddr {{ 10.96.0.1, {at} }} meta l4proto {{ tcp, udp }} dnat to {pod}:80; }}; }}"
        ),
    );
    for service in [[10, 96, 0, 1].into(), at] {
        assert_eq!(
            server.serves(&neighbour.netns, service),
            neighbour.address.addr()
        );
    }
}

/// Raw sockets need no module for SCTP.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn sctp_reaches_a_host_port() {
    let world = cluster(1, 1, &[]);
    let (node, outside) = (&world.nodes[0], Stranger::join(&world, 100));
    let server = Server::on(node, "");
    sh(
        &node.netns,
        "sysctl -q net.netfilter.nf_conntrack_checksum=0",
    );
    let open = || {
        Socket::new(
            Domain::IPV4,
            Type::from(nix::libc::SOCK_RAW),
            Some(132.into()),
        )
        .unwrap()
    };
    let [near, mut far] = [&outside.netns, &server.ns.netns].map(|ns| ns.run(open).unwrap());
    // The common header and an INIT chunk (RFC 9260, section 3).
    let init = [
        &[9, 9][..],
        &HOST_PORT.to_be_bytes(),
        &[0; 8],
        &[1, 0, 0, 20],
        &[1; 16],
    ]
    .concat();
    near.send_to(&init, &SocketAddr::from((node.layout.address, 0)).into())
        .unwrap();
    far.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut headers = [0; 24];
    far.read_exact(&mut headers).unwrap();
    assert_eq!(headers[20..], [9, 9, 0, 80]);
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn host_ip_selects_the_addresses_and_the_newest_pod_has_the_port() {
    let world = dual(1);
    let node = &world.nodes[0];
    let [v4, v6] = addresses(&node.netns);
    let local = IpAddr::from([127, 0, 0, 1]);
    for (host_ip, open) in [
        (v4, vec![v4]),
        (v6, vec![v6]),
        (local, vec![local]),
        ([0; 4].into(), vec![v4, local]),
        (ANY.into(), vec![v6]),
    ] {
        let _without_del = Server::on(node, "");
        let server = Server::on(node, &host_ip.to_string());
        for at in [v4, v6, local] {
            if open.contains(&at) {
                server.serves(&node.netns, at);
            } else {
                let error = connect(&node.netns, at, PATIENCE).unwrap_err();
                assert_eq!(
                    error.kind(),
                    std::io::ErrorKind::ConnectionRefused,
                    "{host_ip} at {at}"
                );
            }
        }
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn running_udp_flow_follows_its_host_port() {
    let mut world = dual(1);
    let outside = Stranger::join(&world, 100);
    let own = addresses(&world.nodes[0].netns);
    let of_node = own.map(|at| udp(&world.nodes[0].netns, (at, HOST_PORT)));
    let reach_node = |flows: &[UdpSocket; 2]| {
        flows
            .iter()
            .zip(&of_node)
            .for_each(|(flow, to)| exchange(flow, to))
    };
    let reach = |flows: &[UdpSocket; 2], pod: &Server| {
        flows.iter().for_each(|flow| exchange(flow, &pod.udp))
    };
    let flows = own.map(|at| client(&outside.netns, at));
    reach_node(&flows);
    for verb in ["DEL", "GC"] {
        let node = &world.nodes[0];
        let first = Server::on(node, "");
        reach(&flows, &first);
        let second = Server::on(node, "");
        reach(&flows, &second);
        first.end(node, "DEL");
        reach(&flows, &second);
        second.end(node, verb);
        reach_node(&flows);
    }

    let server = Server::on(&world.nodes[0], "");
    world.end_router(0, Signal::SIGTERM).unwrap();
    server.serves(&outside.netns, own[0]);
    let firewall = "flush ruleset
        table inet host { chain input { type filter hook input priority 0; ct state new accept; }; }";
    nft(&world.nodes[0].netns, firewall);
    let flows = own.map(|at| client(&outside.netns, at));
    reach_node(&flows);
    world.start_router_again(0, &[]).unwrap();
    let node = &world.nodes[0];
    eventually("the router is ready", || {
        node.status()
            .is_ok_and(|status| status.not_ready.is_empty())
    });
    reach(&flows, &server);

    nft(&node.netns, firewall);
    await_ports(&node.netns);
    server.serves(&outside.netns, own[1]);
}

fn await_ports(node: &NetNs) {
    eventually("weft has rules for the port", || {
        sh(node, "nft list ruleset inet").contains("dport 8080")
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn policies_judge_the_client_of_a_host_port() {
    let policies = Policies::new();
    let allowed = "{from: [{ipBlock: {cidr: 10.99.0.100/32}}], ports: [{port: 80}, {port: 80, protocol: UDP}]}";
    policies.apply_in(
        "shop",
        "one",
        &format!("{{podSelector: {{}}, ingress: [{allowed}]}}"),
    );
    let world = cluster(1, 1, &policies.args());
    let [friend, other] = [100, 101].map(|host| Stranger::join(&world, host));
    let node = &world.nodes[0];
    let (server, at) = (
        Server::on(node, ""),
        SocketAddr::from((node.layout.address, 0)).ip(),
    );
    await_rules(&node.netns);
    let leaks = Forbidden::matching(&server.ns.netns, ["ip saddr != 10.99.0.100 th dport 80"]);
    for denied in [&other.netns, &world.pods[0].netns] {
        client(denied, at).send(b"?").unwrap();
        assert!(connect(denied, at, Duration::from_millis(300)).is_err());
    }
    server.serves(&friend.netns, at);
    leaks.assert_none();
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn host_port_works_while_portmap_comes_and_goes() {
    let world = cluster(1, 1, &[]);
    let (node, outside) = (&world.nodes[0], Stranger::join(&world, 100));
    let ports = &mappings("").as_array().unwrap()[..2].to_vec();
    let portmap = json!({"type": "portmap", "runtimeConfig": {"portMappings": ports}});
    let at = SocketAddr::from((node.layout.address, 0)).ip();
    let steady = client(&outside.netns, at);
    for has_portmap in [false, true, true, false] {
        let own = if has_portmap {
            Value::Null
        } else {
            json!(ports)
        };
        let server = Server::add(&node.netns, config(&node.layout.socket, &own));
        if has_portmap {
            let mut result = server.result.clone();
            result["cniVersion"] = json!("1.0.0");
            server
                .ns
                .call(&node.netns, "ADD", &portmap, Some(&result))
                .expect_ok();
        }
        server.serves(&outside.netns, at);
        exchange(&steady, &server.udp);
        server.end(node, "DEL");
        assert!(!sh(&node.netns, "iptables-save -t nat").contains("--to-destination"));
    }
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn server_of_the_node_behind_a_host_port_is_reported() {
    let kube = Kubernetes::start();
    let node = kube.start_on("n1", kube.machine("n1", 111), "");
    node.until(|status| status.not_ready.is_empty());
    let (netns, socket) = (&node.machine.netns, node.dir.path().join("weft.sock"));
    let pod = Server::add(netns, config(&socket, &mappings("")));
    describe(&kube, &pod, "containerd");
    let _unaffected = [
        udp(netns, (ANY, HOST_PORT + 1)),
        udp(netns, (Ipv6Addr::LOCALHOST, HOST_PORT)),
    ];
    let await_report = |is_due| {
        node.until(|status| has(status, Trouble::HostDisplaced) == is_due);
    };
    let tcp = port::tcp(netns, (ANY, HOST_PORT)).unwrap();
    await_report(true);
    drop(tcp);
    await_report(false);
    let _resolver = udp(netns, ([127, 0, 0, 53], HOST_PORT));
    await_report(true);
    describe(&kube, &pod, "cri-o");
    await_report(false);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn host_port_without_ip_forwarding_is_reported() {
    let world = cluster(1, 1, &["--masquerade", "off"]);
    let node = &world.nodes[0];
    let _pod = Server::on(node, "");
    for forwards in [0, 1] {
        sh(
            &node.netns,
            &format!("sysctl -q net.ipv4.ip_forward={forwards}"),
        );
        eventually("the condition follows", || {
            has(&node.status().unwrap(), Trouble::HostPorts) == (forwards == 0)
        });
    }
}

/// Gives the API server a pod with host ports, which this container runtime has started.
fn describe(kube: &Kubernetes, pod: &Server, runtime: &str) {
    let object = json!({
        "metadata": {"name": pod.ns.name, "namespace": "shop"},
        "spec": {"nodeName": "n1", "containers": [{"name": "web", "ports": mappings("")}]},
        "status": {"containerStatuses": [{"name": "web", "containerID": format!("{runtime}://1")}]},
    });
    kube.server.set("pods", object);
}

fn has(status: &control::Status, kind: Trouble) -> bool {
    status.conditions.iter().any(|one| one.name == kind.name())
}

/// As for a pod that has started with `portmap`.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn running_pod_gets_its_host_port() {
    let kube = Kubernetes::start();
    let node = kube.start_on("n1", kube.machine("n1", 111), "");
    node.until(|status| status.not_ready.is_empty());
    let (netns, socket) = (&node.machine.netns, node.dir.path().join("weft.sock"));
    let server = Server::add(netns, config(&socket, &Value::Null));
    describe(&kube, &server, "containerd");
    await_ports(netns);
    server.serves(&kube.machine("n2", 112).netns, node.machine.address.into());
}
