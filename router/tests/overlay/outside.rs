//! Traffic between pods and the node, machines on the underlay, and Services as kube-proxy
//! implements them.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::process::Command;
use std::thread;

use hostnet::link::{BridgeOptions, VethRequest};
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use hostnet::packet::PacketSocket;
use hostnet::route::Route;
use hostnet::sysctl;
use lab::layout::IFNAME;
use lab::probe::port;
use lab::world::World;
use nix::sys::signal::Signal;
use wire::Mac;
use wire::ethernet::{self, ETHERTYPE_IPV4, ETHERTYPE_IPV6};

use crate::cluster::{
    PATIENCE, Stranger, WEFT, cluster, counter, eventually, nft, packets, pings, receive, udp, v4,
};
use crate::encrypted::{Password, capture, holding, is_up};
use crate::runtime::{Call, PodNs};
use crate::verbs::weft;

/// Packets that leave the range get the node's address. Packets between pods keep theirs.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn only_what_leaves_the_range_is_masqueraded() {
    let world = cluster(2, 1, &[]);
    let stranger = Stranger::join(&world, 100);
    let [one, two] = &world.pods[..] else {
        panic!("two pods")
    };
    let outside = udp(&stranger.netns, (stranger.address, 0));
    let sender = udp(&one.netns, (v4(one), 0));
    sender
        .send_to(b"out", outside.local_addr().unwrap())
        .unwrap();
    let from = source(&outside);
    assert_eq!(from, world.nodes[0].layout.address, "the node's address");

    let other = udp(&two.netns, (v4(two), 0));
    sender.send_to(b"in", other.local_addr().unwrap()).unwrap();
    assert_eq!(source(&other), v4(one), "the pod's own");
    // Answers come back.
    assert!(pings(&one.netns, stranger.address, 56));
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn the_node_and_its_pods_reach_each_other() {
    let world = cluster(2, 1, &[]);
    for (node, pod) in world.nodes.iter().zip(&world.pods) {
        assert!(pings(&node.netns, v4(pod), 56));
        assert!(pings(&pod.netns, node.layout.address, 56));
    }
    // This also works for pods on other nodes, whose address is kept.
    assert!(pings(&world.nodes[0].netns, v4(&world.pods[1]), 56));
    assert!(pings(
        &world.pods[1].netns,
        world.nodes[0].layout.address,
        56
    ));
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn flushed_rules_are_restored() {
    let world = cluster(1, 1, &[]);
    let stranger = Stranger::join(&world, 100);
    let (node, pod) = (&world.nodes[0], &world.pods[0]);
    // Sets and counters change by themselves.
    let rules = || {
        let all = ruleset(&node.netns);
        let chains = all.split("\n\t").filter(|line| line.starts_with("chain"));
        (
            chains.count(),
            all.matches("masquerade fully-random").count(),
        )
    };
    let before = rules();
    assert!(before.1 > 0, "{}", ruleset(&node.netns));
    nft(&node.netns, "flush ruleset");
    eventually("the rules are back", || rules() == before);
    assert!(pings(&pod.netns, stranger.address, 56));
}

/// Such a flow would keep the pod's address for as long as it sends, and get no answer.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn flows_that_began_without_rules_get_the_address_of_the_node() {
    let world = cluster(1, 1, &[]);
    let stranger = Stranger::join(&world, 100);
    let (node, pod) = (&world.nodes[0], &world.pods[0]);
    accept_any_source(&stranger.netns);
    let outside = udp(&stranger.netns, (stranger.address, 0));
    let target = outside.local_addr().unwrap();
    // Another program's rules track connections.
    let firewall = "flush ruleset
        table inet filter { chain forward {
            type filter hook forward priority 0
            ct state established,related accept;
        }; }";
    let sender = loop {
        let sender = udp(&pod.netns, (v4(pod), 0));
        nft(&node.netns, firewall);
        sender.send_to(b"early", target).unwrap();
        // weft may have been quicker.
        if source(&outside) == v4(pod) {
            break sender;
        }
    };
    eventually("the flow has the node's address", || {
        sender.send_to(b"later", target).unwrap();
        source(&outside) == node.layout.address
    });
    outside
        .send_to(
            b"answer",
            (node.layout.address, last_port(&sender, &outside)),
        )
        .unwrap();
    sender.recv(&mut [0; 16]).expect("the answer arrives");
}

/// Otherwise the kernel may drop packets itself, because it has no route back.
fn accept_any_source(netns: &NetNs) {
    for interface in ["all", IFNAME] {
        let setting = sysctl::interface(sysctl::Family::V4, interface, "rp_filter");
        netns.run(|| sysctl::write(&setting, "0")).unwrap().unwrap();
    }
}

/// The port from which the next packet of `sender` arrives.
fn last_port(sender: &UdpSocket, outside: &UdpSocket) -> u16 {
    sender
        .send_to(b"port", outside.local_addr().unwrap())
        .unwrap();
    loop {
        let mut text = [0; 16];
        let (length, from) = outside.recv_from(&mut text).unwrap();
        if text[..length] == *b"port" {
            return from.port();
        }
    }
}

/// Network policies go by the source address.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn machines_outside_cannot_send_from_addresses_of_pods() {
    for range in ["10.32.0.0/12", "fd00:77::/64"] {
        let world = cluster(1, 2, &["--range", range]);
        let stranger = Stranger::join(&world, 100);
        let node = &world.nodes[0].netns;
        let [web, db] = &world.pods[..] else {
            panic!("two pods")
        };
        let outside: IpAddr = match web.address.addr() {
            IpAddr::V4(_) => stranger.address.into(),
            IpAddr::V6(_) => "fd99::100".parse().unwrap(),
        };
        accept_any_source(node);
        let mut receiver = packets(&db.netns, "eth0");
        let mut first = |from: &mut PacketSocket, to: Mac| {
            let send = |source, text| from.send(&datagram(to, source, db.address.addr(), text));
            send(web.address.addr(), b"forged").unwrap();
            send(outside, b"honest").unwrap();
            let texts: [&[u8]; 2] = [b"forged", b"honest"];
            let found = receive(&mut receiver, PATIENCE, |frame| {
                texts.iter().any(|text| frame.ends_with(text))
            });
            found.expect("a datagram arrives").ends_with(b"forged")
        };
        let mut netlink = Netlink::open_in(node).unwrap();
        let eth0 = netlink.link(IFNAME).unwrap().unwrap();
        assert!(!first(&mut packets(&stranger.netns, IFNAME), eth0.mac));
        let status = world.nodes[0].status().unwrap();
        assert_eq!(counter(&status, "drop_outside_pod_address"), 1);

        // Another plugin has given this address to an interface of its own.
        let request = VethRequest {
            host_up: true,
            peer_ns: Some(&stranger.netns),
            ..VethRequest::new("other0", "other0", 1500)
        };
        netlink.add_veth(&request).unwrap();
        let mut inside = Netlink::open_in(&stranger.netns).unwrap();
        let peer = inside.link("other0").unwrap().unwrap();
        inside.set_up(peer.index).unwrap();
        let other = netlink.link("other0").unwrap().unwrap();
        let route = Route {
            dst: web.address.addr().into(),
            gateway: None,
            ..Route::default_via(outside, other.index)
        };
        netlink.add_route(&route).unwrap();
        let setting = sysctl::interface(sysctl::Family::V4, "other0", "forwarding");
        node.run(|| sysctl::write(&setting, "1")).unwrap().unwrap();
        assert!(first(&mut packets(&stranger.netns, "other0"), other.mac));
    }
}

/// `br_netfilter` shows the node's rules also what stays on another bridge: virtual machines, or
/// pods of another plugin that gets its addresses from weft.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn other_bridges_may_have_addresses_of_the_range() {
    let world = cluster(1, 0, &[]);
    let mut netlink = Netlink::open_in(&world.nodes[0].netns).unwrap();
    let options = BridgeOptions {
        mac: None,
        mtu: 1500,
        alias: None,
    };
    let bridge = netlink.add_bridge("other", &options).unwrap();
    netlink.set_up(bridge).unwrap();
    let machines = [100, 101].map(|number| {
        let machine = Stranger::join(&world, number);
        let port = format!("other{number}");
        let request = VethRequest {
            master: Some(bridge),
            host_up: true,
            peer_ns: Some(&machine.netns),
            ..VethRequest::new(&port, "other0", 1500)
        };
        let pair = netlink.add_veth(&request).unwrap();
        let mut inside = Netlink::open_in(&machine.netns).unwrap();
        let address = format!("10.35.0.{number}/24").parse().unwrap();
        inside.add_address(pair.peer, address).unwrap();
        inside.set_up(pair.peer).unwrap();
        machine
    });
    eventually("the machines reach each other", || {
        pings(&machines[0].netns, [10, 35, 0, 101], 56)
    });
}

/// A UDP datagram without a valid checksum.
fn datagram(to: Mac, source: IpAddr, destination: IpAddr, text: &[u8]) -> Vec<u8> {
    let length = u16::try_from(8 + text.len()).unwrap();
    let udp = [&[0, 9, 0, 9][..], &length.to_be_bytes(), &[0, 0], text].concat();
    let (ethertype, header) = match (source, destination) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            let mut header = [
                &[0x45, 0][..],
                &(20 + length).to_be_bytes(),
                &[0, 0, 0x40, 0, 64, 17, 0, 0],
                &source.octets(),
                &destination.octets(),
            ]
            .concat();
            let checksum = wire::checksum::checksum(&header);
            header[10..12].copy_from_slice(&checksum.to_be_bytes());
            (ETHERTYPE_IPV4, header)
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            let header = [
                &[0x60, 0, 0, 0][..],
                &length.to_be_bytes(),
                &[17, 64],
                &source.octets(),
                &destination.octets(),
            ];
            (ETHERTYPE_IPV6, header.concat())
        }
        mixed => panic!("{mixed:?}"),
    };
    let ethernet = ethernet::header(to, Mac([2, 0, 0, 0, 0, 7]), ethertype);
    [&ethernet[..], &header, &udp].concat()
}

/// The rules stay as long as there are pods, even without a router.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn rules_are_removed_with_the_last_pod_and_the_router() {
    let mut world = cluster(1, 1, &[]);
    let has_rules = |world: &World| ruleset(&world.nodes[0].netns).contains("table inet weft");
    assert!(has_rules(&world));
    world.end_router(0, Signal::SIGTERM).unwrap();
    assert!(has_rules(&world));
    world.start_router_again(0, &[]).unwrap();
    eventually("the router is back", || {
        world.nodes[0].status().is_ok_and(|s| s.ipam.ready)
    });
    delete_pod(&world, 0);
    world.end_router(0, Signal::SIGTERM).unwrap();
    assert!(!has_rules(&world), "{}", ruleset(&world.nodes[0].netns));
}

/// Detaches a pod.
pub(crate) fn delete_pod(world: &World, number: usize) {
    let node = &world.nodes[number / usize::from(world.layout().pods)];
    let call = Call {
        verb: "DEL",
        container_id: &world.pods[number].layout.container_id,
        config: serde_json::json!({
            "cniVersion": "1.0.0", "name": "weft", "type": "weft-cni",
            "socket": node.layout.socket,
        }),
    };
    PodNs::new().execute(&node.netns, &call).expect_ok();
}

/// For example, an API server calls a webhook. The kernel selects the source address of the
/// underlay before kube-proxy selects a pod on another node. The answer must still return through
/// the overlay.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pod_answers_another_node_through_the_overlay() {
    let password = Password::new("a long password for tests\n");
    let mut world = cluster(2, 1, &password.args());
    let rules = format!(
        "table ip kube-proxy {{
            chain services {{
                type nat hook output priority -100
                ip daddr 10.96.0.10 tcp dport 80 dnat to {}:80
            }}
        }}",
        v4(&world.pods[1])
    );
    nft(&world.nodes[0].netns, &rules);
    let mut netlink = Netlink::open_in(&world.nodes[0].netns).unwrap();
    let eth0 = netlink.link(IFNAME).unwrap().unwrap().index;
    let gateway = "10.99.0.250".parse().unwrap();
    netlink
        .add_route(&Route::default_via(gateway, eth0))
        .unwrap();
    let mut client = None;
    let frames = capture(&mut world, 1, |world| {
        let service = (Ipv4Addr::new(10, 96, 0, 10), 80);
        let (pod, node) = (&world.pods[1].netns, &world.nodes[0].netns);
        client = Some(IpAddr::from(answered(pod, node, service)));
    });
    assert_eq!(client, world.pods[0].gateway, "the node's overlay address");
    assert_eq!(holding(&frames, b"from the pod"), 0, "in the clear");
}

/// Without a router and pods, a node must not send packets for pods to its default gateway.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i4_nothing_is_sent_in_the_clear_without_a_router() {
    const SECRET: &[u8] = b"for a pod alone";
    let password = Password::new("a long password for tests\n");
    for encryption in ["--encryption=on", "--encryption=off"] {
        let mut world = cluster(2, 1, &[&password.args()[..], &[encryption]].concat());
        let gateway = Stranger::join(&world, 250);
        let mut netlink = Netlink::open_in(&world.nodes[0].netns).unwrap();
        let eth0 = netlink.link(IFNAME).unwrap().unwrap().index;
        netlink
            .add_route(&Route::default_via(gateway.address.into(), eth0))
            .unwrap();
        delete_pod(&world, 0);
        world.end_router(0, Signal::SIGTERM).unwrap();
        let mut frames = capture(&mut world, 0, |world| {
            let socket = udp(&world.nodes[0].netns, (Ipv4Addr::UNSPECIFIED, 0));
            // An error is as good: there is no way to the pod.
            let _ = socket.send_to(SECRET, (v4(&world.pods[1]), 9));
        });
        if encryption == "--encryption=off" {
            // The kernel path may be up already, and then carries the packet to the pod's node.
            let pod = v4(&world.pods[1]).octets();
            frames.retain(|frame| frame.get(30..34) == Some(&pod));
        }
        assert_eq!(holding(&frames, SECRET), 0, "in the clear, {encryption}");
        // It is adopted, and goes with the node.
        world.start_router_again(0, &[]).unwrap();
        eventually("the router is back", || {
            let node = &world.nodes[0];
            // The kernel path answers without a router.
            node.status().is_ok_and(|status| status.ipam.ready)
                && is_up(&world, 0, 1)
                && pings(&node.netns, v4(&world.pods[1]), 56)
        });
        weft(&world.nodes[0], &["leave"]);
        world.end_router(0, Signal::SIGTERM).unwrap();
        assert_eq!(netlink.link("weft").unwrap(), None);
    }
}

/// Because of the password, the bridge stayed. Uninstalling removes it.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn uninstalling_removes_an_unused_bridge() {
    let password = Password::new("a long password for tests\n");
    let mut world = cluster(1, 1, &password.args());
    let mut netlink = Netlink::open_in(&world.nodes[0].netns).unwrap();
    let mut has_bridge = || netlink.link("weft").unwrap().is_some();
    delete_pod(&world, 0);
    let said = uninstall(&world, &["--force"]);
    assert!(has_bridge() && said.contains("a router uses it"), "{said}");
    world.end_router(0, Signal::SIGTERM).unwrap();
    assert!(has_bridge());
    uninstall(&world, &[]);
    assert!(!has_bridge());
    assert!(!ruleset(&world.nodes[0].netns).contains("weft"));
}

/// Returns what it prints.
pub(crate) fn uninstall(world: &World, flags: &[&str]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(WEFT);
    command.arg("uninstall-cni").args(flags).env_clear();
    command.arg("--bin-dir").arg(dir.path());
    command.arg("--conf-dir").arg(dir.path());
    let run = world.nodes[0].netns.run(|| command.output());
    let output = run.unwrap().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Otherwise the machine would go on forwarding between its networks, without the rules against
/// that.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn uninstalling_puts_everything_back_in_spite_of_pods() {
    for is_deleted in [false, true] {
        let mut world = cluster(1, 1, &[]);
        let mut netlink = Netlink::open_in(&world.nodes[0].netns).unwrap();
        let setting = sysctl::interface(sysctl::Family::V4, IFNAME, "forwarding");
        let forwarding = |world: &World| {
            let read = || sysctl::read(&setting).unwrap();
            world.nodes[0].netns.run(read).unwrap()
        };
        let off = || sysctl::write(&setting, "0").unwrap();
        world.nodes[0].netns.run(off).unwrap();
        eventually("the machine forwards", || forwarding(&world) == "2");
        world.end_router(0, Signal::SIGTERM).unwrap();
        // As for a VPN with a route over the range.
        let range = "10.32.0.0/12".parse().unwrap();
        netlink.add_exception(range, 5269).unwrap();
        let bridge = netlink.link("weft").unwrap().unwrap();
        if is_deleted {
            netlink.delete_link(bridge.index).unwrap();
            uninstall(&world, &[]);
        } else {
            let said = uninstall(&world, &[]);
            assert!(said.contains("it has pods"), "{said}");
            assert_eq!(forwarding(&world), "2");
            uninstall(&world, &["--force"]);
        }
        assert_eq!(forwarding(&world), "0");
        assert!(!ruleset(&world.nodes[0].netns).contains("weft"));
        let links = netlink.links().unwrap();
        let left: Vec<_> = links.iter().filter(|link| link.alias.is_some()).collect();
        assert!(left.is_empty(), "{left:?}");
        let rules = netlink.all_rules().unwrap();
        assert!(!rules.iter().any(|any| any.is_exception(range)));
    }
}

/// Serves one connection on port 80 of a pod. Returns the client's address as the pod sees it.
fn answered(pod: &NetNs, client: &NetNs, target: (Ipv4Addr, u16)) -> Ipv4Addr {
    let listener = port::tcp(pod, (Ipv4Addr::UNSPECIFIED, 80)).unwrap();
    let server = thread::spawn(move || {
        let (mut stream, client) = listener.accept().unwrap();
        stream.write_all(b"from the pod").unwrap();
        client
    });
    let connect = || TcpStream::connect_timeout(&SocketAddr::from(target), PATIENCE);
    let mut stream = client.run(connect).unwrap().expect("the pod is reached");
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    assert_eq!(text, "from the pod");
    match server.join().unwrap() {
        SocketAddr::V4(client) => *client.ip(),
        SocketAddr::V6(client) => panic!("{client}"),
    }
}

fn source(socket: &UdpSocket) -> Ipv4Addr {
    match socket.recv_from(&mut [0; 16]).unwrap().1 {
        SocketAddr::V4(from) => *from.ip(),
        SocketAddr::V6(from) => panic!("{from}"),
    }
}

fn ruleset(netns: &NetNs) -> String {
    let run = || {
        Command::new("nft")
            .args(["list", "ruleset"])
            .output()
            .unwrap()
    };
    let output = netns.run(run).unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}
