//! One set of scenarios for pods with IPv4, with IPv6, and with both.

use std::net::{IpAddr, Ipv6Addr, Shutdown, SocketAddr, TcpStream};

use control::{Client, FlowQuery, Ranges, SurveyRequest, TestRequest};
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use lab::layout::Families;
use lab::probe::port;
use lab::world::{Pod, World};
use nix::sys::signal::Signal;

use crate::cluster::{
    PATIENCE, Stranger, assert_all_reach, cluster_over, eventually, nft, pings, sh,
};
use crate::forbidden::Forbidden;
use crate::kernel_path;
use crate::network_policy::{Policies, answers, await_rules, connect, echo, establish, why};
use crate::outside::delete_pod;
use crate::verbs::weft;

macro_rules! for_each_family {
    ($($scenario:ident),* $(,)?) => {$(
        mod $scenario {
            #[test]
            #[ignore = "needs namespaces: .ci/run"]
            fn ipv4() {
                super::$scenario("10.32.0.0/12");
            }

            #[test]
            #[ignore = "needs namespaces: .ci/run"]
            fn ipv6() {
                super::$scenario("fd00:77::/64");
            }

            #[test]
            #[ignore = "needs namespaces: .ci/run"]
            fn dual() {
                super::$scenario("fd32::/48,10.32.0.0/12");
            }
        }
    )*};
}

for_each_family!(
    pods_have_their_addresses,
    services_work,
    policies_hold,
    i7_pods_survive_a_killed_router,
    removal_leaves_nothing,
);

fn cluster(range: &str, size: (u16, u16), args: &[&str]) -> World {
    let args = [&["--range", range], args].concat();
    cluster_over(Families::Dual, size, 1500, &args)
}

/// The one of these addresses that has the family of `like`.
pub(crate) fn like(addresses: impl IntoIterator<Item = IpAddr>, like: IpAddr) -> IpAddr {
    let mut addresses = addresses.into_iter();
    let found = addresses.find(|address| address.is_ipv4() == like.is_ipv4());
    found.unwrap()
}

/// The address on the underlay of the machine with this number.
pub(crate) fn machine(world: &World, number: u16, family: IpAddr) -> IpAddr {
    let addresses = world.layout().underlay_addresses(number);
    like(addresses.iter().map(|net| net.addr()), family)
}

/// Connects to port 80 of a server by way of `target`. Returns the client's address as the server
/// sees it.
pub(crate) fn seen_as(client: &NetNs, target: (IpAddr, u16), server: &NetNs) -> IpAddr {
    let listener = port::tcp(server, (Ipv6Addr::UNSPECIFIED, 80)).unwrap();
    let target = SocketAddr::from(target);
    let connect = || TcpStream::connect_timeout(&target, PATIENCE);
    let connected = client.run(connect).unwrap();
    let _stream = connected.unwrap_or_else(|error| panic!("{target}: {error}"));
    let (_, source) = listener.accept().unwrap();
    // Frees the port, even if a child that another test has just forked still has the socket.
    socket2::SockRef::from(&listener)
        .shutdown(Shutdown::Read)
        .unwrap();
    source.ip().to_canonical()
}

/// The output of `weft ps` on the first node.
fn ps(world: &World) -> String {
    String::from_utf8(weft(&world.nodes[0], &["ps"]).stdout).unwrap()
}

fn pods_have_their_addresses(range: &str) {
    let world = cluster(range, (2, 1), &[]);
    let stranger = Stranger::join(&world, 100);
    let ranges: Ranges = range.parse().unwrap();
    let (node, [here, there]) = (&world.nodes[0], [&world.pods[0], &world.pods[1]]);
    for pod in &world.pods {
        let ring = ranges.ring_address(pod.address.addr()).unwrap();
        let expected = ranges.counterparts(ring.into()).map(|net| net.addr());
        assert!(pod.addresses().eq(expected), "{pod:?}");
    }
    assert_all_reach(&world);
    let listed = ps(&world);
    for own in here.addresses() {
        assert!(listed.contains(&format!(" {own}/")), "{listed}");
        let other = like(there.addresses(), own);
        assert_eq!(seen_as(&here.netns, (other, 80), &there.netns), own);
        assert!(pings(&node.netns, own, 56) && pings(&node.netns, other, 56));
        let outside = (machine(&world, 100, own), 80);
        let masqueraded = seen_as(&here.netns, outside, &stranger.netns);
        assert_eq!(masqueraded, machine(&world, 1, own));
    }

    let client = Client::new(&node.layout.socket, PATIENCE);
    let report = client.test(&TestRequest::default()).unwrap();
    assert!(report.passed, "{report:?}");
    for own in here.addresses() {
        let results = report.results.iter();
        // Each node checks its bridge, and makes five checks of the other one.
        assert_eq!(results.filter(|one| one.ipv6 == own.is_ipv6()).count(), 12);
    }

    echo(&there.netns);
    for address in there.addresses() {
        let flows = Some(FlowQuery {
            to: Some(address.to_string()),
            ..FlowQuery::default()
        });
        let request = SurveyRequest {
            flows,
            ..SurveyRequest::default()
        };
        eventually("the connection is a flow to the pod", || {
            connect(&here.netns, address).map(|mut stream| answers(&mut stream));
            let rows = client.survey(&request).unwrap().flows.rows;
            rows.iter().any(|row| row.to.name.contains("node2"))
        });
    }
    assert_eq!(node.status().unwrap().conditions, []);
}

/// With rules like those of kube-proxy. It sends a pod's connection to another node or back to the
/// pod itself, and keeps the client's address for `externalTrafficPolicy: Local`.
fn services_work(range: &str) {
    let world = cluster(range, (2, 1), &[]);
    let stranger = Stranger::join(&world, 100);
    let (node, [here, there]) = (&world.nodes[0], [&world.pods[0], &world.pods[1]]);
    // Some distributions set this.
    let off = "echo 0 | tee /proc/sys/net/bridge/bridge-nf-call-ip*tables";
    sh(&node.netns, off);
    let gateways = node.status().unwrap().overlay.bridge_addresses;
    for own in here.addresses() {
        let (ip, service) = match own {
            IpAddr::V4(_) => ("ip", "10.96.0.10"),
            IpAddr::V6(_) => ("ip6", "fd96::10"),
        };
        let [near, far] = [here, there].map(|pod| SocketAddr::new(like(pod.addresses(), own), 80));
        let rules = format!(
            "table {ip} kube-proxy {{
                chain services {{
                    type nat hook prerouting priority -100
                    {ip} daddr {service} tcp dport 1 dnat to {far}
                    {ip} daddr {service} tcp dport 2 dnat to {near}
                    tcp dport 30080 dnat to {near}
                    tcp dport 30081 meta mark set 0x4000 dnat to {far}
                }}
                chain masquerading {{
                    type nat hook postrouting priority 100
                    {ip} saddr {own} {ip} daddr {own} masquerade
                    meta mark 0x4000 masquerade
                }}
            }}"
        );
        nft(&node.netns, &rules);
        let (service, port) = (service.parse().unwrap(), machine(&world, 1, own));
        assert_eq!(seen_as(&here.netns, (service, 1), &there.netns), own);
        let gateway = like(gateways.iter().map(|net| net.addr()), own);
        assert_eq!(seen_as(&here.netns, (service, 2), &here.netns), gateway);
        let client = seen_as(&stranger.netns, (port, 30080), &here.netns);
        assert_eq!(client, machine(&world, 100, own));
        let client = seen_as(&stranger.netns, (port, 30081), &there.netns);
        assert!([gateway, port].contains(&client), "{client}");
    }
}

/// The server is on the first node. One client on each node is allowed, and one is not.
fn policies_hold(range: &str) {
    let policies = Policies::new();
    let world = cluster(range, (2, 3), &policies.args());
    let server = &world.pods[0];
    echo(&server.netns);
    let connections = |numbers: [usize; 2]| -> Vec<(&Pod, IpAddr)> {
        let clients = numbers.map(|number| &world.pods[number]);
        let all = clients.map(|client| server.addresses().map(move |to| (client, to)));
        all.into_iter().flatten().collect()
    };
    let open = |(client, to): &(&Pod, IpAddr)| establish(&client.netns, *to);
    let (allowed, forbidden) = (connections([1, 4]), connections([2, 5]));
    let mut good: Vec<_> = allowed.iter().map(open).collect();
    let mut bad: Vec<_> = forbidden.iter().map(open).collect();

    policies.apply(
        "server",
        "{podSelector: {matchLabels: {name: node1-pod1}}, ingress: [{from: [{podSelector: \
         {matchExpressions: [{key: name, operator: In, values: [node1-pod2, node2-pod2]}]}}]}]}",
    );
    let is_closed = |(client, to): &(&Pod, IpAddr)| connect(&client.netns, *to).is_none();
    let watch = |connections: &[(&Pod, IpAddr)]| {
        let sources = connections
            .iter()
            .map(|(client, to)| like(client.addresses(), *to));
        Forbidden::sources(&server.netns, sources)
    };
    await_rules(&world.nodes[0].netns);
    let [leaks, later_leaks] = [&forbidden, &forbidden[..forbidden.len() - 1]].map(watch);
    assert!(!why(&world.nodes[0], forbidden[0].0, server).allowed);
    assert!(forbidden.iter().all(is_closed));
    assert!(!bad.iter_mut().any(answers), "a forbidden one goes on");
    eventually("allowed connections go on", || good.iter_mut().all(answers));
    allowed.iter().for_each(|one| drop(open(one)));
    leaks.assert_none();

    // A block of addresses is of one family.
    let (client, to) = forbidden[forbidden.len() - 1];
    let block = ipnet::IpNet::from(like(client.addresses(), to));
    let spec =
        format!("{{podSelector: {{}}, ingress: [{{from: [{{ipBlock: {{cidr: '{block}'}}}}]}}]}}");
    policies.apply("block", &spec);
    open(&(client, to));
    assert!(forbidden[..forbidden.len() - 1].iter().all(is_closed));
    later_leaks.assert_none();
    let answer = why(&world.nodes[0], client, server);
    assert_eq!(
        answer.other_family.is_some(),
        client.second_address.is_some()
    );
}

fn i7_pods_survive_a_killed_router(range: &str) {
    let mut world = cluster(range, (2, 2), &[]);
    assert_all_reach(&world);
    let state = |world: &World| {
        let status = world.nodes[0].status().ok()?;
        let is_linked = status.peers.iter().any(|peer| peer.state.is_open());
        let bridge = (status.overlay.bridge_addresses, status.overlay.bridge_mac);
        (status.ipam.ready && is_linked).then_some((status.node.id, bridge, status.pods))
    };
    let before = state(&world).unwrap();
    // The second time, the kernel is the only record of the pods.
    for lost in [None, Some("attachments.json")] {
        world.end_router(0, Signal::SIGKILL).unwrap();
        if let Some(file) = lost {
            std::fs::remove_file(world.nodes[0].layout.state_dir.join(file)).unwrap();
        }
        // Pods on the same node need no router.
        for address in world.pods[1].addresses() {
            assert!(pings(&world.pods[0].netns, address, 56));
        }
        world.start_router_again(0, &[]).unwrap();
        let addresses = |pods: &[control::PodStatus]| -> Vec<_> {
            pods.iter().map(|pod| pod.addresses.clone()).collect()
        };
        eventually("the router is back as it was", || {
            state(&world).is_some_and(|(id, bridge, pods)| {
                (id, &bridge, addresses(&pods)) == (before.0, &before.1, addresses(&before.2))
            })
        });
        assert_all_reach(&world);
    }
}

fn removal_leaves_nothing(range: &str) {
    let mut world = cluster(range, (2, 1), &["--spoof-guard", "on"]);
    let look = "nft list ruleset";
    let node = NetNs::open(&NetNs::path(&world.nodes[0].layout.netns)).unwrap();
    kernel_path::settle(&world, kernel_path::VXLAN);
    let has = |address: IpAddr| {
        let all = sh(&node, look) + &ps(&world);
        let mut words = all.split([' ', ',', '/', '\n']);
        words.any(|word| word == address.to_string())
    };
    assert!(world.pods[0].addresses().all(has));
    delete_pod(&world, 0);
    assert!(!world.pods[0].addresses().any(has));

    world.end_router(0, Signal::SIGTERM).unwrap();
    assert_eq!(sh(&node, look), "");
    let links = Netlink::open_in(&node).unwrap().links().unwrap();
    assert!(links.iter().all(|link| !link.name.starts_with("weft")));
    let forwarding = sh(&node, "cat /proc/sys/net/ipv?/conf/*/forwarding");
    assert!(!forwarding.contains(['2', '3']), "{forwarding}");
}
