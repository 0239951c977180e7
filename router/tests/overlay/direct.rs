//! `--datapath direct`: packets between pods that the kernel routes without encapsulation.

use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use control::NextHop;
use hostnet::netlink::Netlink;
use lab::layout::IFNAME;
use lab::probe::port;
use lab::world::World;
use nix::sys::signal::Signal;
use wire::Mac;

use crate::cluster::{
    self, PATIENCE, Stranger, WEFT, assert_all_reach, counter, eventually, nft, packets, pings,
    pings_soon, sh, v4,
};
use crate::datagrams::Datagrams;
use crate::encrypted::{MARK, Password, capture, holding, status};
use crate::flow::Flow;
use crate::kernel_path::{VXLAN, await_carrier, path, send_marks, settle};

const DIRECT: Option<NextHop> = Some(NextHop::Direct);
/// Weft's routes on a node.
const ROUTES: &str = "ip route show proto 67";

fn cluster(nodes: u16, pods: u16) -> World {
    cluster::cluster(nodes, pods, &["--datapath", "direct"])
}

#[test]
#[ignore = "needs root: .ci/run"]
fn packets_go_directly_and_the_router_sees_none() {
    let mut world = cluster(2, 2);
    settle(&world, DIRECT);
    assert_all_reach(&world);
    let before = status(&world, 0);
    // The datagram itself, to its own port.
    let [mut tap, _] = await_carrier(&mut world, 9);
    let marked = |frame: &[u8]| holding(&[frame.to_vec()], MARK) > 0;
    while let Some(packet) = tap.recv(Duration::ZERO).unwrap() {
        assert!(!marked(packet.bytes), "the router saw a packet");
    }
    // The traffic of a link is that of all its paths (I8).
    let sent = |status: &control::Status| status.peers[0].tx_frames;
    eventually("the packets are counted", || {
        sent(&status(&world, 0)) >= sent(&before) + 20
    });
}

/// In a user namespace, newer kernels deny the rule that direct routes need.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn i8_packets_take_the_best_path_that_the_kernel_permits() {
    let mut world = cluster(2, 2);
    let rewrite = "nft --check 'table bridge t { chain c { ether daddr set 2:0:0:0:0:1; }; }'";
    if lab::inside::shell(&world.nodes[0].netns, rewrite).is_ok() {
        settle(&world, DIRECT);
        await_carrier(&mut world, 9);
    } else {
        eventually("the status has the reason", || {
            let reason = path(&world, 0, 1).and_then(|path| path.reason);
            reason.is_some_and(|reason| reason.contains("user namespace"))
        });
        settle(&world, VXLAN);
        await_carrier(&mut world, 6786);
    }
    let conditions = format!("{:?}", status(&world, 0).conditions);
    assert!(!conditions.contains("nftables"), "{conditions}");
}

#[test]
#[ignore = "needs root: .ci/run"]
fn the_kernel_encapsulates_where_the_network_drops_pods_addresses() {
    let mut world = cluster(2, 2);
    settle(&world, DIRECT);
    let flow = Flow::start(&world.pods[0], &world.pods[2]);
    for node in &world.nodes {
        nft(
            &node.netns,
            "table netdev filter { chain in {
                type filter hook ingress device eth0 priority 0
                ip saddr 10.32.0.0/12 drop
            }; }",
        );
    }
    settle(&world, VXLAN);
    flow.assert_continues("by VXLAN");
    // The node that notices it first has the reason, and the other may only refer to it.
    let reasons = [(0, 1), (1, 0)].map(|(from, to)| path(&world, from, to)?.reason);
    let is_named = |why: &String| why.contains("the network may filter them");
    assert!(reasons.iter().flatten().any(is_named), "{reasons:?}");
    await_carrier(&mut world, 6786);
    assert_all_reach(&world);
    // Nodes reach pods, too, whatever address they have.
    for pod in &world.pods {
        assert!(pings(&world.nodes[0].netns, v4(pod), 1400));
    }
    flow.end();
}

/// Each of them lets pings pass, and connections that exist.
#[test]
#[ignore = "needs root: .ci/full"]
fn routes_end_where_new_connections_are_dropped_or_translated() {
    let filter = |rule| format!("chain own {{ type filter hook forward priority 0; {rule}; }}");
    // Without kube-proxy's mark, weft would keep the source.
    let nat =
        "chain marks { type filter hook forward priority 0; oifname eth0 meta mark set 0x4000; }
        chain own { type nat hook postrouting priority 0; oifname eth0 masquerade; }";
    let blocked = "pings pass, but new connections do not";
    let cases = [
        (
            filter("iifname eth0 meta l4proto tcp ct state new drop"),
            blocked,
        ),
        (
            filter("oifname eth0 meta l4proto udp ct state new drop"),
            blocked,
        ),
        (
            nat.to_owned(),
            "pods' packets arrive with the source address 10.99.0.",
        ),
    ];
    std::thread::scope(|scope| {
        for (chain, expected) in &cases {
            scope.spawn(move || {
                let world = cluster(2, 1);
                settle(&world, DIRECT);
                let flow = Flow::start(&world.pods[0], &world.pods[1]);
                nft(
                    &world.nodes[0].netns,
                    &format!("table ip own {{ {chain}; }}"),
                );
                settle(&world, VXLAN);
                let reasons = [(0, 1), (1, 0)].map(|(from, to)| path(&world, from, to)?.reason);
                let is_named = reasons
                    .iter()
                    .flatten()
                    .any(|why| why.starts_with(expected));
                assert!(is_named, "{chain}: {reasons:?}");
                flow.assert_continues("by VXLAN");
                flow.end();
            });
        }
    });
}

#[test]
#[ignore = "needs root: .ci/run"]
fn i7_nobody_notices_that_routers_restart() {
    let mut world = cluster(2, 3);
    settle(&world, DIRECT);
    await_carrier(&mut world, 9);
    let flow = Flow::start(&world.pods[0], &world.pods[3]);
    for node in [0, 1] {
        world.end_router(node, Signal::SIGKILL).unwrap();
    }
    // These have never talked to each other.
    let (from, to) = (&world.pods[2], &world.pods[5]);
    let listener = to
        .netns
        .run(|| TcpListener::bind((v4(to), 0)))
        .unwrap()
        .unwrap();
    let target = listener.local_addr().unwrap();
    let connect = || TcpStream::connect_timeout(&target, PATIENCE);
    from.netns
        .run(connect)
        .unwrap()
        .expect("a new connection without a router");
    flow.assert_continues("without routers");
    for node in [0, 1] {
        world.start_router_again(node, &[]).unwrap();
    }
    settle(&world, DIRECT);
    for node in [0, 1] {
        // As an update does.
        world.end_router(node, Signal::SIGTERM).unwrap();
        world.start_router_again(node, &[]).unwrap();
    }
    settle(&world, DIRECT);
    flow.end();
}

#[test]
#[ignore = "needs root: .ci/full"]
fn a_deleted_route_loses_nothing_and_returns() {
    let world = cluster(2, 1);
    settle(&world, DIRECT);
    let datagrams = Datagrams::start(&world.pods[0], &world.pods[1], 0).unwrap();
    let node = &world.nodes[0].netns;
    for _ in 0..3 {
        sh(node, "ip route flush proto 67");
        eventually("the route is back", || !sh(node, ROUTES).is_empty());
    }
    datagrams.end(0).unwrap();
    // All routes of an interface go when it goes down.
    sh(node, "ip link set eth0 down && ip link set eth0 up");
    settle(&world, DIRECT);
    assert_all_reach(&world);
}

/// What an earlier run has left carries nothing in the clear.
#[test]
#[ignore = "needs root: .ci/run"]
fn i4_with_a_password_nothing_takes_the_kernels_routes() {
    let mut world = cluster(2, 1);
    settle(&world, DIRECT);
    let password = Password::new("a long password for tests\n");
    for node in [0, 1] {
        world.end_router(node, Signal::SIGKILL).unwrap();
    }
    // The first one to start has to encrypt already, whatever the other does.
    world.start_router_again(0, &password.args()).unwrap();
    eventually("the first router runs", || world.nodes[0].status().is_ok());
    let frames = capture(&mut world, 0, |world| {
        send_marks(world);
        world.start_router_again(1, &password.args()).unwrap();
        eventually("pods reach each other", || {
            send_marks(world);
            pings_soon(&world.pods[0].netns, v4(&world.pods[1]), 56)
        });
        // Somebody adds a route by hand.
        let block = ipnet::Ipv4Net::new_assert(v4(&world.pods[1]), 24).trunc();
        let peer = world.nodes[1].layout.address;
        let add = format!("ip route add {block} via {peer} proto 67");
        sh(&world.nodes[0].netns, &add);
        let node = &world.nodes[0].netns;
        let socket = node.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
        for _ in 0..20 {
            // The packet rules may refuse it.
            let _ = socket.send_to(MARK, (v4(&world.pods[1]), 9));
            send_marks(world);
        }
        eventually("it is deleted", || sh(node, ROUTES).is_empty());
    });
    assert_eq!(holding(&frames, MARK), 0);
    eventually("the reason is the encryption", || {
        let reason = path(&world, 0, 1).and_then(|path| path.reason);
        reason.as_deref() == Some("frames are encrypted")
    });
}

/// A machine beside the nodes cannot send under the address of a pod.
#[test]
#[ignore = "needs root: .ci/full"]
fn only_nodes_may_send_from_pods_addresses() {
    let world = cluster(2, 1);
    settle(&world, DIRECT);
    let [one, two] = &world.pods[..] else {
        panic!("two pods")
    };
    let stranger = Stranger::join(&world, 100);
    let outside = packets(&stranger.netns, IFNAME);
    let underlay = mac(&world, 0);
    let listener = port::udp(&one.netns, (v4(one), 9)).unwrap();
    listener
        .set_read_timeout(Some(Duration::from_millis(500)))
        .unwrap();
    let forged = datagram(Mac::local([9; 6]), underlay, v4(two), v4(one));
    let before = counter(&status(&world, 0), "drop_outside_pod_address");
    outside.send(&forged).unwrap();
    assert!(
        listener.recv(&mut [0; 16]).is_err(),
        "a forged packet arrived"
    );
    let after = counter(&status(&world, 0), "drop_outside_pod_address");
    assert!(after > before);

    // Nor can it make a node send the packet to another one, which would trust it.
    let node = &world.nodes[1].netns;
    sh(
        node,
        "sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=0",
    );
    let through = datagram(Mac::local([9; 6]), mac(&world, 1), v4(two), v4(one));
    outside.send(&through).unwrap();
    eventually("the packet is dropped", || {
        counter(&status(&world, 1), "drop_outside_pod_address") > 0
    });

    // A node gets a new network card, and the old address is worth nothing any more.
    let peer = &world.nodes[1].netns;
    let old = mac(&world, 1);
    sh(peer, "ip link set eth0 address 02:00:00:00:00:77");
    eventually("pods reach each other again", || {
        pings(&two.netns, v4(one), 56)
    });
    settle(&world, DIRECT);
    assert!(listener.recv(&mut [0; 16]).is_err(), "a node forwarded it");
    let is_dropped = || {
        let forged = datagram(old, underlay, v4(two), v4(one));
        outside.send(&forged).unwrap();
        listener.recv(&mut [0; 16]).is_err()
    };
    eventually("the old card is a stranger", is_dropped);
    assert!(is_dropped(), "the old card is trusted again");
}

fn mac(world: &World, node: usize) -> Mac {
    let mut netlink = Netlink::open_in(&world.nodes[node].netns).unwrap();
    netlink.link(IFNAME).unwrap().unwrap().mac
}

fn datagram(from: Mac, to: Mac, source: Ipv4Addr, destination: Ipv4Addr) -> Vec<u8> {
    let packet = etherparse::PacketBuilder::ethernet2(from.0, to.0)
        .ipv4(source.octets(), destination.octets(), 64)
        .udp(9, 9);
    let mut frame = Vec::new();
    packet.write(&mut frame, b"forged").unwrap();
    frame
}

/// Linux distributions differ in whether a packet needs a route back.
#[test]
#[ignore = "needs root: .ci/full"]
fn paths_work_with_any_reverse_path_filter() {
    for [one, two] in [["1", "1"], ["1", "0"], ["2", "1"]] {
        let world = cluster(2, 1);
        for (node, value) in world.nodes.iter().zip([one, two]) {
            let set = format!("sysctl -qw net.ipv4.conf.all.rp_filter={value}");
            sh(&node.netns, &set);
        }
        settle(&world, DIRECT);
        assert_all_reach(&world);
    }
}

/// Also the steps of an update from a release that routes by default.
#[test]
#[ignore = "needs root: .ci/run"]
fn routes_end_without_loss_when_a_node_no_longer_wants_them() {
    let mut world = cluster(2, 1);
    settle(&world, DIRECT);
    let datagrams = Datagrams::start(&world.pods[0], &world.pods[1], 0).unwrap();
    world.end_router(1, Signal::SIGTERM).unwrap();
    world.start_router_as(1, WEFT.as_ref(), Vec::new()).unwrap();
    settle(&world, VXLAN);
    for node in &world.nodes {
        eventually("the routes are gone", || sh(&node.netns, ROUTES).is_empty());
    }
    datagrams.end(0).unwrap();
}

/// An address of a block may be on another node than the block's owner, which then forwards.
#[test]
#[ignore = "needs root: .ci/run"]
fn an_address_of_a_block_may_be_on_another_node() {
    let world = cluster(3, 1);
    settle(&world, DIRECT);
    let [a, b, c, d] = v4(&world.pods[1]).octets();
    let target = Ipv4Addr::new(a, b, c, d ^ 0x80);
    let add = format!("ip address add {target}/12 dev eth0");
    sh(&world.pods[2].netns, &add);
    eventually("all reach it", || {
        let mut others = world.pods[..2].iter();
        others.all(|pod| pings(&pod.netns, target, 56))
    });
    // Nobody has this one. Its requests do not circulate.
    let unused = Ipv4Addr::new(a, b, c, d ^ 0x40);
    assert!(!pings_soon(&world.pods[0].netns, unused, 56));
    let stray = counter(&status(&world, 1), "drop_stale_route");
    assert_eq!(stray, 0);
}

/// Docker closes this chain. weft's exception holds for both interfaces of a route.
#[test]
#[ignore = "needs root: .ci/run"]
fn closed_forward_chains_let_paths_through() {
    let world = cluster(2, 1);
    for node in &world.nodes {
        sh(&node.netns, "iptables -P FORWARD DROP");
    }
    settle(&world, DIRECT);
    assert_all_reach(&world);
}

/// The server would otherwise answer past the node that has redirected the connection.
#[test]
#[ignore = "needs root: .ci/full"]
fn node_that_redirects_between_other_nodes_may_masquerade() {
    let world = cluster(3, 1);
    settle(&world, DIRECT);
    let (node, client, server) = (&world.nodes[0], &world.pods[1], &world.pods[2]);
    let gateway = node.status().unwrap().overlay.bridge_addresses[0].addr();
    let rules = format!(
        "table ip proxy {{
            chain in {{ type nat hook prerouting priority -100; udp dport 80 dnat to {}; }}
            chain out {{ type nat hook postrouting priority 100; udp dport 80 snat to {gateway}; }}
        }}",
        v4(server)
    );
    nft(&node.netns, &rules);
    let [sender, socket] = [client, server].map(|pod| cluster::udp(&pod.netns, (v4(pod), 80)));
    sender.send_to(b"?", (gateway, 80)).unwrap();
    assert_eq!(socket.recv_from(&mut [0]).unwrap().1.ip(), gateway);
}
