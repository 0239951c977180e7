//! Egress gateways. The outside counts each packet that arrives under a wrong address.
//!
//! Node 1 has pods only. Nodes 2 and 3 are the gateways of the Namespace `lab`, in this order.

mod nodes;

use std::cell::Cell;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, TcpStream, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use control::{Client, EgressRoute};
use hostnet::netns::NetNs;
use lab::layout::Families;
use lab::probe::port;
use lab::world::{Node, World, WorldOptions};
use nix::sys::signal::Signal;
use serde_json::json;
use wire::NextHop;

use crate::cluster::{PATIENCE, Stranger, WEFT, build, eventually, nft, options, seen_as, sh, udp};
use crate::forbidden::Forbidden;
use crate::network_policy::Policies;
use crate::runtime::{Call, PodNs};

/// A server beyond the nodes' default route, in both families.
const SERVER: [&str; 2] = ["198.51.100.9", "2001:db8:100::9"];
/// The hosts on the underlay whose addresses the gateways have.
const FIRST: u16 = 102;
const SECOND: u16 = 103;
const SOON: Duration = Duration::from_millis(200);

struct Site {
    world: World,
    outside: Stranger,
    policies: Policies,
}

fn server(family: usize) -> IpAddr {
    SERVER[family].parse().unwrap()
}

fn address(world: &World, host: u16, family: usize) -> IpAddr {
    world.layout().underlay_addresses(host)[family].addr()
}

fn weft(node: &Node, args: &[&str]) -> String {
    let mut command = Command::new(WEFT);
    let output = command.args(args).arg("--socket").arg(&node.layout.socket);
    String::from_utf8(output.output().unwrap().stdout).unwrap()
}

impl Site {
    /// The Namespace has no annotation yet.
    fn new(encrypted: bool, args: &[&str]) -> Self {
        let policies = Policies::new();
        let allowed = "--egress-addresses=10.99.0.96/28,::/0";
        let args = [&policies.args(), args, &["--range=dual", allowed]].concat();
        let world = build(&WorldOptions {
            encrypted,
            // Encrypted traffic needs a handover.
            supervised: encrypted,
            ..options(Families::Dual, (3, 1), 1500, &args)
        });
        let outside = Stranger::join(&world, 200);
        for family in 0..2 {
            let add = |netns, address: IpAddr| {
                let flags = if address.is_ipv6() { "nodad" } else { "" };
                sh(netns, &format!("ip address add {address} dev eth0 {flags}"));
            };
            add(&outside.netns, server(family));
            add(&world.nodes[1].netns, address(&world, FIRST, family));
            add(&world.nodes[2].netns, address(&world, SECOND, family));
            for node in &world.nodes {
                let via = address(&world, 200, family);
                let strict = "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter";
                sh(
                    &node.netns,
                    &format!("ip route replace default via {via}; {strict}"),
                );
            }
        }
        Self {
            world,
            outside,
            policies,
        }
    }

    /// All pods leave through the first gateway.
    fn bound(encrypted: bool, args: &[&str]) -> Self {
        let site = Self::new(encrypted, args);
        for gateway in &site.world.nodes[1..] {
            let router = Client::new(&gateway.layout.socket, PATIENCE);
            eventually("the gateway has its addresses", || {
                let offered = router.egress().unwrap().addresses;
                offered.keys().any(IpAddr::is_ipv4)
            });
        }
        // The second gateway would stay if it were known first.
        site.bind(&[FIRST], "");
        site.await_gateway(&[0, 1, 2], Some("node2"));
        site.bind(&[FIRST, SECOND], "");
        eventually("the standby is known", || {
            let routes = [0, 1, 2].map(|node| site.routes(node));
            routes.iter().flatten().all(|one| one.standby == ["node3"])
        });
        site
    }

    fn addresses(&self, hosts: &[u16]) -> Vec<IpAddr> {
        let both = |host: &u16| [0, 1].map(|family| address(&self.world, *host, family));
        hosts.iter().flat_map(both).collect()
    }

    fn bind(&self, hosts: &[u16], to: &str) {
        let list = Vec::from_iter(self.addresses(hosts).iter().map(IpAddr::to_string));
        self.annotate(&list.join(","), to);
    }

    fn annotate(&self, sources: &str, to: &str) {
        let annotations = json!({"weft/egress": sources, "weft/egress-to": to});
        let metadata = json!({"name": "lab", "annotations": annotations});
        let manifest = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
        std::fs::write(self.policies.file("lab"), manifest.to_string()).unwrap();
    }

    fn routes(&self, node: usize) -> Vec<EgressRoute> {
        let router = Client::new(&self.world.nodes[node].layout.socket, PATIENCE);
        router.egress().unwrap_or_default().namespaces
    }

    fn await_gateway(&self, nodes: &[usize], gateway: Option<&str>) {
        for &node in nodes {
            eventually(&format!("node {} has {gateway:?}", node + 1), || {
                let routes = self.routes(node);
                !routes.is_empty() && routes.iter().all(|one| one.gateway.as_deref() == gateway)
            });
        }
    }

    fn await_condition(&self, words: &str) {
        eventually(&format!("a condition says {words:?}"), || {
            let conditions = self.world.nodes[0].status().unwrap().conditions;
            let mut stopped = conditions.iter().filter(|one| one.name == "egress_stopped");
            stopped.any(|one| one.message.contains(words))
        });
    }

    /// Counts the packets to the server that are not from these hosts.
    fn only_from(&self, hosts: &[u16]) -> Forbidden {
        let rules = ["ip", "ip6"].into_iter().enumerate().map(|(family, ip)| {
            let allowed = hosts.iter().map(|host| address(&self.world, *host, family));
            let others: String = allowed.map(|one| format!("{ip} saddr != {one} ")).collect();
            format!("{ip} daddr {} {others}", server(family))
        });
        Forbidden::matching(&self.outside.netns, rules)
    }

    fn await_source(&self, from: &NetNs, host: u16) {
        for family in 0..2 {
            let source = address(&self.world, host, family);
            eventually(&format!("the server sees {source}"), || {
                seen_as(from, &self.outside.netns, server(family)) == Some(source)
            });
        }
    }

    /// A UDP flow in each family, from a pod to the server.
    fn flows(&self, pod: usize) -> [Flow; 2] {
        [0, 1].map(|family| Flow::new(&self.world.pods[pod].netns, &self.outside.netns, family))
    }

    fn await_flows(&self, flows: &[Flow; 2], host: u16) {
        for (family, flow) in flows.iter().enumerate() {
            let source = address(&self.world, host, family);
            eventually(&format!("the flow comes from {source}"), || {
                flow.exchange(100) == Some(source)
            });
        }
    }

    fn plug(&self, node: usize, state: &str) {
        let underlay = NetNs::open(&NetNs::path(&self.world.layout().underlay_netns())).unwrap();
        sh(&underlay, &format!("ip link set node{} {state}", node + 1));
    }
}

/// Two sockets that keep their ports, and so their conntrack entries.
struct Flow {
    client: UdpSocket,
    server: UdpSocket,
    /// The number of the last exchange, which fills its datagrams.
    number: Cell<u8>,
}

impl Flow {
    fn new(from: &NetNs, to: &NetNs, family: usize) -> Self {
        let any: IpAddr = ["0.0.0.0", "::"][family].parse().unwrap();
        let (client, server) = (udp(from, (any, 0)), udp(to, (server(family), 0)));
        for socket in [&client, &server] {
            socket.set_read_timeout(Some(SOON)).unwrap();
        }
        Self {
            client,
            server,
            number: Cell::new(0),
        }
    }

    /// The source that the server sees, if its answer arrives.
    fn exchange(&self, size: usize) -> Option<IpAddr> {
        self.number.update(|last| last.wrapping_add(1));
        let data = vec![self.number.get(); size];
        // A late datagram of an earlier exchange may come first.
        let receive = |socket: &UdpSocket| loop {
            let mut buffer = vec![0; size];
            let (length, source) = socket.recv_from(&mut buffer).ok()?;
            if buffer[..length] == data {
                return Some(source);
            }
        };
        self.client
            .send_to(&data, self.server.local_addr().unwrap())
            .ok()?;
        let source = receive(&self.server)?;
        self.server.send_to(&data, source).ok()?;
        receive(&self.client).map(|_| source.ip())
    }
}

/// Both ends of a TCP connection.
struct Connection([TcpStream; 2]);

impl Connection {
    fn open(from: &NetNs, to: &NetNs, address: IpAddr) -> Self {
        let listener = port::tcp(to, (address, 0)).unwrap();
        let server = listener.local_addr().unwrap();
        let client = from.run(|| TcpStream::connect_timeout(&server, PATIENCE));
        let ends = [client.unwrap().unwrap(), listener.accept().unwrap().0];
        for end in &ends {
            end.set_read_timeout(Some(PATIENCE)).unwrap();
            end.set_write_timeout(Some(PATIENCE)).unwrap();
        }
        Self(ends)
    }

    /// Sends a megabyte each way.
    fn assert_carries(&self) {
        let [client, server] = &self.0;
        for (mut from, mut to) in [(client, server), (server, client)] {
            std::thread::scope(|scope| {
                scope.spawn(move || from.write_all(&vec![7; 1 << 20]).unwrap());
                to.read_exact(&mut vec![0; 1 << 20]).unwrap();
            });
        }
    }
}

/// Pods on the gateway, on the standby and on a third node.
fn pods_leave_under_the_address(site: &Site) {
    let (world, outside) = (&site.world, &site.outside.netns);
    let (forbidden, pod) = (site.only_from(&[FIRST]), &world.pods[0]);
    for (number, pod) in world.pods.iter().enumerate() {
        site.await_source(&pod.netns, FIRST);
        for (family, flow) in site.flows(number).iter().enumerate() {
            Connection::open(&pod.netns, outside, server(family)).assert_carries();
            eventually("fragments pass", || flow.exchange(5000).is_some());
        }
    }
    // As kube-proxy does for a Service with an endpoint outside, and for a NodePort.
    let (own, target) = (address(world, 1, 0), pod.address.addr());
    let services = format!(
        "table ip services {{
            chain pre {{ type nat hook prerouting priority -100
                ip daddr 10.96.0.6 meta mark set 0x4000 dnat to {}
                ip daddr {own} udp dport 30080 dnat to {target}:80; }}
            chain post {{ type nat hook postrouting priority 100; meta mark & 0x4000 != 0 masquerade; }}
        }}",
        server(0)
    );
    nft(&world.nodes[0].netns, &services);
    let (client, service) = (udp(&pod.netns, (target, 80)), udp(outside, (server(0), 80)));
    client.send_to(b"?", "10.96.0.6:80").unwrap();
    let (_, source) = service.recv_from(&mut [0]).unwrap();
    service.send_to(b"!", source).unwrap();
    assert_eq!(
        client.recv_from(&mut [0]).unwrap().1.to_string(),
        "10.96.0.6:80"
    );
    forbidden.assert_none();

    service.send_to(b"?", (own, 30080)).unwrap();
    let (_, source) = client.recv_from(&mut [0]).unwrap();
    client.send_to(b"!", source).unwrap();
    assert_eq!(service.recv_from(&mut [0]).unwrap().1, (own, 30080).into());

    // The gateway as the destination, and another pod.
    for (family, other) in world.pods[1].addresses().enumerate() {
        for host in [2, FIRST] {
            let seen = seen_as(
                &pod.netns,
                &world.nodes[1].netns,
                address(world, host, family),
            );
            // With encryption, a node's own address is reached over the overlay.
            let is_tunnelled = seen == pod.addresses().nth(family);
            assert!(
                is_tunnelled || seen == Some(address(world, 1, family)),
                "{seen:?}"
            );
        }
        let seen = seen_as(&pod.netns, &world.pods[1].netns, other);
        assert_eq!(seen, pod.addresses().nth(family));
    }
    let shown = weft(&world.nodes[0], &["status", "egress"]);
    let row = "lab IPv4 1 10.99.0.102 node2 node3";
    let words = |line: &str| Vec::from_iter(line.split_whitespace()).join(" ");
    assert!(shown.lines().any(|line| words(line) == row), "{shown}");
}

fn await_next_hop(world: &World, hop: NextHop) {
    eventually("the kernel carries the packets", || {
        let mut peers = world
            .nodes
            .iter()
            .flat_map(|node| node.status().unwrap().peers);
        peers.all(|peer| {
            [peer.kernel, peer.kernel_ipv6]
                .iter()
                .all(|path| path.as_ref().is_some_and(|path| path.next_hop == Some(hop)))
        })
    });
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i4_pods_leave_under_the_address_and_the_hop_is_encrypted() {
    let site = Site::bound(true, &[]);
    let clear = "table netdev clear { counter seen { }
        chain in { type filter hook ingress device eth0 priority 0
            udp dport { 6784, 6786 } udp length > 1000 counter name seen
            ip saddr 10.32.0.0/12 counter name seen; }; }";
    nft(&site.world.nodes[1].netns, clear);
    pods_leave_under_the_address(&site);
    let counted = sh(
        &site.world.nodes[1].netns,
        "nft list counter netdev clear seen",
    );
    assert!(counted.contains("packets 0 "), "{counted}");
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn pods_leave_under_the_address_by_the_kernel_path() {
    let site = Site::bound(false, &[]);
    await_next_hop(&site.world, NextHop::Vxlan);
    pods_leave_under_the_address(&site);
}

#[test]
#[ignore = "needs root: .ci/run"]
fn pods_leave_under_the_address_with_direct_routes() {
    let site = Site::bound(false, &["--datapath=direct"]);
    await_next_hop(&site.world, NextHop::Direct);
    pods_leave_under_the_address(&site);
}

#[test]
#[ignore = "needs root: .ci/full"]
fn shortcut_follows_the_gateway() {
    let site = Site::bound(false, &["--shortcut=on"]);
    site.world.start_shortcut(&Default::default()).unwrap();
    pods_leave_under_the_address(&site);
    let (flows, forbidden) = (site.flows(0), site.only_from(&[FIRST, SECOND]));
    for _ in 0..1000 {
        site.await_flows(&flows, FIRST);
    }
    site.bind(&[SECOND], "");
    site.await_flows(&flows, SECOND);
    forbidden.assert_none();
}

/// Prints how long each change takes. `egress::tests` and `mesh` check the timers.
fn dead_gateway_is_replaced(site: &Site) {
    let (flows, forbidden) = (site.flows(0), site.only_from(&[FIRST, SECOND]));
    site.await_flows(&flows, FIRST);
    let cut = Instant::now();
    site.plug(1, "down");
    site.await_flows(&flows, SECOND);
    eprintln!("failover: {:?}", cut.elapsed());
    site.await_source(&site.world.pods[2].netns, SECOND);

    site.plug(1, "up");
    eventually("the first gateway is the standby", || {
        site.routes(0).iter().all(|one| one.standby == ["node2"])
    });
    site.await_source(&site.world.pods[0].netns, SECOND);
    for node in [1, 2] {
        site.plug(node, "down");
    }
    eventually("traffic stops", || {
        let is_silent = flows.iter().all(|flow| flow.exchange(100).is_none());
        is_silent && site.routes(0).iter().all(|one| one.gateway.is_none())
    });
    site.await_condition("node2 is unreachable, node3 is unreachable");
    assert!(flows.iter().all(|flow| flow.exchange(100).is_none()));
    site.plug(1, "up");
    site.await_flows(&flows, FIRST);
    forbidden.assert_none();
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn dead_gateway_is_replaced_and_does_not_take_over_again() {
    dead_gateway_is_replaced(&Site::bound(true, &[]));
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn dead_gateway_is_replaced_on_the_kernel_path() {
    let site = Site::bound(false, &[]);
    await_next_hop(&site.world, NextHop::Vxlan);
    dead_gateway_is_replaced(&site);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn gateway_without_uplink_or_address_is_replaced() {
    let site = Site::bound(false, &[]);
    let (flows, forbidden) = (site.flows(0), site.only_from(&[FIRST, SECOND]));
    let [first, second] = [1, 2].map(|node| &site.world.nodes[node].netns);
    site.await_flows(&flows, FIRST);
    sh(first, "ip route del default; ip -6 route del default");
    site.await_flows(&flows, SECOND);
    site.await_source(&site.world.pods[1].netns, SECOND);

    // As keepalived does.
    for own in site.addresses(&[SECOND]) {
        let net = ipnet::IpNet::from(own);
        sh(second, &format!("ip address del {net} dev eth0"));
    }
    site.await_condition("node2 has no working uplink");
    for own in site.addresses(&[SECOND]) {
        let flags = if own.is_ipv6() { "nodad" } else { "" };
        sh(
            &site.world.nodes[0].netns,
            &format!("ip address add {own} dev eth0 {flags}"),
        );
    }
    sh(&site.outside.netns, "ip neigh flush dev eth0");
    site.await_flows(&flows, SECOND);
    site.await_source(&site.world.pods[2].netns, SECOND);
    forbidden.assert_none();
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn no_packet_of_a_new_pod_leaves_under_another_address() {
    let site = Site::bound(false, &[]);
    let attach = |node: &Node, namespace: &str| {
        let pod = PodNs::new();
        let call = Call {
            verb: "ADD",
            container_id: &pod.name,
            config: json!({
                "cniVersion": "1.0.0", "name": "weft", "type": "weft-cni",
                "socket": node.layout.socket,
            }),
        };
        let args = format!("K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={}", pod.name);
        pod.execute_with(&node.netns, &call, &args).expect_ok();
        pod
    };
    let forbidden = site.only_from(&[FIRST]);
    for node in &site.world.nodes {
        site.await_source(&attach(node, "lab").netns, FIRST);
    }
    // This gateway cannot learn of the pod.
    site.world.signal_router(1, Signal::SIGSTOP).unwrap();
    let pod = attach(&site.world.nodes[0], "lab");
    let flow = Flow::new(&pod.netns, &site.outside.netns, 0);
    assert_eq!(flow.exchange(100), None);
    site.world.signal_router(1, Signal::SIGCONT).unwrap();
    forbidden.assert_none();

    for node in &site.world.nodes[..2] {
        let (other, own) = (attach(node, "other"), node.layout.address.into());
        eventually("other pods leave as before", || {
            seen_as(&other.netns, &site.outside.netns, server(0)) == Some(own)
        });
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn annotations_move_open_flows_and_a_mistake_stops_them() {
    let site = Site::new(false, &[]);
    let (flows, pod) = (site.flows(0), &site.world.pods[0].netns);
    site.await_flows(&flows, 1);
    site.bind(&[SECOND], "");
    site.await_flows(&flows, SECOND);
    for (sources, words) in [
        ("10.99.0.1O3", "invalid weft/egress \"10.99.0.1O3\""),
        // The node has this address, but does not allow it.
        ("10.99.0.2", "no node offers 10.99.0.2"),
    ] {
        site.annotate(sources, "");
        site.await_condition(words);
        let forbidden = site.only_from(&[]);
        assert!(flows.iter().all(|flow| flow.exchange(100).is_none()));
        forbidden.assert_none();
    }
    site.bind(&[FIRST], SERVER[0]);
    let sources = |flows: &[Flow; 2]| flows.each_ref().map(|flow| flow.exchange(100));
    let expected = [address(&site.world, FIRST, 0), address(&site.world, 1, 1)];
    eventually("only one server is steered", || {
        sources(&flows) == expected.map(Some)
    });
    let neighbour = seen_as(pod, &site.outside.netns, site.outside.address.into());
    assert_eq!(neighbour, Some(address(&site.world, 1, 0)));

    site.policies.delete("lab");
    site.await_flows(&flows, 1);
    for node in &site.world.nodes {
        eventually("no route is left", || {
            !sh(&node.netns, "ip rule; ip -6 rule").contains("fwmark")
        });
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn flow_that_its_server_revives_keeps_the_gateway() {
    let site = Site::bound(false, &[]);
    let (pod, forbidden) = (&site.world.pods[0].netns, site.only_from(&[FIRST]));
    site.await_source(pod, FIRST);
    for family in 0..2 {
        let (client, outside) = (
            udp(pod, ([0_u8; 16], 0)),
            udp(&site.outside.netns, (server(family), 0)),
        );
        let ask = || {
            client.send_to(b"?", outside.local_addr().unwrap()).unwrap();
            outside.recv_from(&mut [0]).unwrap().1
        };
        let source = ask();
        sh(&site.world.nodes[0].netns, "conntrack -F 2>&1");
        outside.send_to(b"!", source).unwrap();
        client.recv(&mut [0]).unwrap();
        assert_eq!(ask(), source);
    }
    forbidden.assert_none();
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn address_on_a_second_card_has_its_routes_and_fails_with_it() {
    let site = Site::bound(false, &[]);
    let (gateway, pod) = (&site.world.nodes[1].netns, &site.world.pods[0].netns);
    let [own, via] = [FIRST, 201].map(|host| address(&site.world, host, 0));
    sh(gateway, &format!(
        "ip link add eth1 up type veth peer name second netns {}
        ip address del {own}/32 dev eth0; ip address add {own} dev eth1
        echo 2 >/proc/sys/net/ipv4/conf/all/rp_filter
        ip route add default via {via} dev eth1 onlink table 100; ip rule add from {own} lookup 100",
        site.outside.name
    ));
    sh(
        &site.outside.netns,
        &format!(
            "ip link set second up; ip address add {via} dev second; ip route add {own} dev second"
        ),
    );
    site.bind(&[FIRST], "");
    eventually("the rule has its copy", || {
        sh(gateway, "ip rule").matches("lookup 100\n").count() == 2
    });
    let by_first_card = Forbidden::matching(
        &site.outside.netns,
        [format!("iifname eth0 ip saddr {own}")],
    );
    site.await_source(pod, FIRST);
    by_first_card.assert_none();

    site.bind(&[FIRST, SECOND], "");
    sh(gateway, "ip link set eth1 down");
    eventually("the standby takes over", || {
        seen_as(pod, &site.outside.netns, server(0)) == Some(address(&site.world, SECOND, 0))
    });
    site.bind(&[SECOND], "");
    eventually("the copy is gone", || {
        sh(gateway, "ip rule").matches("lookup 100\n").count() == 1
    });
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn gateway_without_the_manifest_or_with_a_closed_firewall_is_replaced() {
    let mut site = Site::bound(false, &[]);
    let empty = Policies::new();
    site.world.end_router(1, Signal::SIGTERM).unwrap();
    let args = [
        &empty.args()[..],
        &["--range=dual", "--egress-addresses=10.99.0.96/28,::/0"],
    ]
    .concat();
    let args = args.into_iter().map(Into::into).collect();
    site.world.start_router_as(1, WEFT.as_ref(), args).unwrap();
    site.await_source(&site.world.pods[0].netns, SECOND);
    let closed = "table inet closed { chain forward { type filter hook forward priority 0; policy drop; }; }";
    nft(&site.world.nodes[2].netns, closed);
    site.await_condition("node2 has no working uplink, or lacks the Namespace's manifest");
    site.await_gateway(&[0], None);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i7_restarts_and_other_programs_move_no_connection() {
    let mut site = Site::bound(false, &[]);
    // The standby is in use, so a router that forgets would return to the first gateway.
    site.bind(&[SECOND], "");
    site.await_gateway(&[0, 1, 2], Some("node3"));
    site.bind(&[FIRST, SECOND], "");
    eventually("the first gateway is the standby", || {
        site.routes(0).iter().all(|one| one.standby == ["node2"])
    });
    await_next_hop(&site.world, NextHop::Vxlan);
    let (flows, forbidden) = (site.flows(0), site.only_from(&[SECOND]));
    let open = Connection::open(&site.world.pods[0].netns, &site.outside.netns, server(0));
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        site.world.end_router(0, signal).unwrap();
        site.await_flows(&flows, SECOND);
        site.world.start_router_again(0, &[]).unwrap();
        eventually("the router is back", || {
            site.await_flows(&flows, SECOND);
            site.routes(0)
                .first()
                .is_some_and(|one| one.standby == ["node2"])
        });
        open.assert_carries();
    }
    // A standby would take over from a slow start.
    site.bind(&[SECOND], "");
    eventually("there is no standby", || {
        site.routes(0).iter().all(|one| one.standby.is_empty())
    });
    site.world.end_router(2, Signal::SIGTERM).unwrap();
    site.world.start_router_again(2, &[]).unwrap();
    site.await_gateway(&[0, 2], Some("node3"));
    open.assert_carries();
    let node = &site.world.nodes[0].netns;
    sh(
        node,
        "ip rule del from 10.32.0.0/12; ip route flush proto 67 table all",
    );
    site.await_flows(&flows, SECOND);
    // As wg-quick does, before the first rule.
    sh(
        node,
        "ip route add default via 10.99.0.200 table 9; ip rule add to 198.51.100.0/24 lookup 9",
    );
    site.await_flows(&flows, SECOND);
    open.assert_carries();
    forbidden.assert_none();

    sh(&site.world.pods[0].netns, "ip link delete eth0");
    site.world.end_router(0, Signal::SIGTERM).unwrap();
    let left = sh(
        &site.world.nodes[0].netns,
        "ip rule; ip -6 rule; nft list tables",
    );
    assert!(!left.contains("fwmark") && !left.contains("weft"), "{left}");
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pods_stay_inside_while_only_the_main_table_is_missing() {
    let site = Site::bound(false, &[]);
    await_next_hop(&site.world, NextHop::Vxlan);
    // The standby would take over.
    site.bind(&[FIRST], "");
    eventually("the standby is gone", || {
        site.routes(0).iter().all(|one| one.standby.is_empty())
    });
    let forbidden = site.only_from(&[FIRST]);
    // The pod's node, and then its gateway.
    for (node, verb) in [(0, "delete"), (1, "flush")] {
        site.await_flows(&site.flows(0), FIRST);
        site.world.signal_router(node, Signal::SIGSTOP).unwrap();
        let netns = &site.world.nodes[node].netns;
        nft(netns, &format!("{verb} table inet weft"));
        let flows = site.flows(0);
        assert!(flows.iter().all(|flow| flow.exchange(100).is_none()));
        site.world.signal_router(node, Signal::SIGCONT).unwrap();
    }
    site.await_flows(&site.flows(0), FIRST);
    forbidden.assert_none();
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn reloads_move_no_connection_and_flows_outlast_a_flush() {
    let site = Site::bound(true, &[]);
    let (flows, forbidden) = (site.flows(0), site.only_from(&[FIRST]));
    let open = Connection::open(&site.world.pods[0].netns, &site.outside.netns, server(0));
    for number in [1, 0, 2] {
        let node = &site.world.nodes[number];
        let before = node.supervised_pid();
        site.world.signal_router(number, Signal::SIGUSR2).unwrap();
        eventually("the next router has met the gateways", || {
            site.await_flows(&flows, FIRST);
            let is_next = node.supervised_pid().is_some_and(|now| Some(now) != before);
            is_next
                && site
                    .routes(number)
                    .first()
                    .is_some_and(|one| one.standby == ["node3"])
        });
        open.assert_carries();
    }
    forbidden.assert_none();
    for node in &site.world.nodes[..2] {
        nft(&node.netns, "flush ruleset");
        site.await_flows(&site.flows(0), FIRST);
        site.await_flows(&flows, FIRST);
    }
}
