//! Pods must not reach the ports between routers. Without a password, anybody who reaches them
//! could join the network.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use hostnet::netns::NetNs;
use lab::probe::port;
use nix::sys::signal::Signal;

use crate::cluster::{cluster, counter, eventually, pings, sh, udp, v4};
use crate::encrypted::{MARK, capture, holding};
use crate::forbidden::Forbidden;

const MESH: u16 = 6783;
const VXLAN: u16 = 6784;
const METRICS: u16 = 6782;

fn connects(from: &NetNs, to: IpAddr, port: u16) -> bool {
    let patience = Duration::from_secs(1);
    let connect = || TcpStream::connect_timeout(&SocketAddr::new(to, port), patience);
    from.run(connect).unwrap().is_ok()
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pods_only_reach_router_ports_of_other_pods() {
    let mut world = cluster(2, 1, &["--metrics-address=[::]:6782"]);
    let bridges = world.nodes.iter().map(|node| {
        let addresses = node.status().unwrap().overlay.bridge_addresses;
        addresses[0].addr()
    });
    let underlay = world.nodes.iter().map(|node| node.layout.address.into());
    let pod = &world.pods[0].netns;
    // Masquerading hides the pod's address, but not its TTL.
    sh(pod, "sysctl -q net.ipv4.ip_default_ttl=200");
    let of_pod = format!("ip ttl 190-200 tcp dport {MESH}");
    let leaks = [0, 1].map(|node| Forbidden::matching(&world.nodes[node].netns, [&of_pod]));
    for router in bridges.chain(underlay) {
        eventually(&format!("{router} is reached"), || {
            connects(pod, router, METRICS)
        });
        assert!(!connects(pod, router, MESH), "{router}");
    }

    // A VXLAN datagram with a frame for the other node, which would have this node's address.
    let frames = capture(&mut world, 1, |world| {
        for port in [MESH, VXLAN] {
            let target = (world.nodes[1].layout.address, port);
            let socket = udp(&world.pods[0].netns, (Ipv4Addr::UNSPECIFIED, 0));
            socket.send_to(MARK, target).unwrap();
        }
    });
    assert_eq!(holding(&frames, MARK), 0);
    leaks.into_iter().for_each(Forbidden::assert_none);
    let dropped = counter(&world.nodes[0].status().unwrap(), "drop_pod_router_port");
    assert!(dropped >= 4, "{dropped}");

    let (one, two) = (&world.pods[0], &world.pods[1]);
    let _listener = port::tcp(&two.netns, (Ipv4Addr::UNSPECIFIED, MESH)).unwrap();
    eventually("the pod is reached", || {
        connects(&one.netns, v4(two).into(), MESH)
    });
    for port in [MESH, VXLAN] {
        let [from, to] = [one, two].map(|pod| udp(&pod.netns, (Ipv4Addr::UNSPECIFIED, port)));
        from.send_to(MARK, (v4(two), port)).unwrap();
        let (_, source) = to.recv_from(&mut [0; 64]).unwrap();
        assert_eq!(source, SocketAddr::from((v4(one), port)));
    }
}

/// The bridges of other networks have such names, and do not reach the routers.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn the_underlay_may_be_named_like_a_network() {
    let mut world = cluster(2, 1, &[]);
    let rename = "ip link set eth0 down && ip link set eth0 name weft-lan up";
    world.end_router(0, Signal::SIGTERM).unwrap();
    sh(&world.nodes[0].netns, rename);
    world.start_router_again(0, &[]).unwrap();
    let (other, address) = (&world.nodes[1].netns, world.nodes[0].layout.address);
    eventually("the router is reached", || {
        connects(other, address.into(), MESH)
    });
    eventually("pods are reached", || {
        pings(&world.pods[1].netns, v4(&world.pods[0]), 56)
    });
}
