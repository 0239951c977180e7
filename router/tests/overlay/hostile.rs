//! Pods and machines on the underlay that try to disrupt others. Related tests: `spoofing` for
//! forged addresses, `router_ports` for blocked ports, and `impostor` for hostile members.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use hostnet::netns::NetNs;
use lab::inside::get;
use nix::sys::signal::Signal;

use crate::cluster::{Stranger, assert_all_reach, cluster, counter, eventually, sh, udp};
use crate::encrypted::{Password, status};
use crate::forbidden::Forbidden;

/// Connections of a flood: more than any port accepts at once, but fewer than this process may
/// open.
const HELD: usize = 300;

/// Continuously opens idle connections.
struct Flood<'a> {
    from: &'a NetNs,
    to: Vec<SocketAddr>,
}

impl Flood<'_> {
    /// Runs `during` once the flood has reached its number of connections.
    fn run(&self, during: impl FnOnce()) {
        let (stop, opened) = (AtomicBool::new(false), AtomicU64::new(0));
        let flood = || {
            let mut held = VecDeque::new();
            for to in self.to.iter().cycle() {
                if stop.load(Relaxed) {
                    return;
                }
                if let Ok(stream) = TcpStream::connect_timeout(to, Duration::from_millis(100)) {
                    held.push_back(stream);
                    opened.fetch_add(1, Relaxed);
                }
                if held.len() > HELD {
                    held.pop_front();
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(|| self.from.run(flood).unwrap());
            let stop = StopOnDrop(&stop);
            eventually("there is a flood", || opened.load(Relaxed) >= HELD as u64);
            during();
            drop(stop);
        });
    }
}

/// Also ends the flood if the test fails.
pub(crate) struct StopOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Asserts that `/healthz` reports a healthy router.
fn assert_healthy(from: &NetNs, at: (&str, u16)) {
    let (code, body) = get(from, at, "/healthz").unwrap();
    assert_eq!(code, 200, "{at:?}: {body}");
}

/// kubelet restarts a router whose probes take more than 5 s. So a new connection replaces an idle
/// one instead of waiting for it.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i6_probes_work_during_a_flood_of_the_metrics_port() {
    let world = cluster(1, 1, &[]);
    let (node, pod) = (&world.nodes[0], &world.pods[0]);
    let flood = Flood {
        from: &pod.netns,
        to: vec![(node.layout.address, 6782).into()],
    };
    flood.run(|| {
        for at in [("127.0.0.1", 6785), ("127.0.0.1", 6782)] {
            for _ in 0..5 {
                assert_healthy(&node.netns, at);
            }
        }
    });
    assert!(counter(&node.status().unwrap(), "http_connections_dropped") > 0);
}

/// A machine on the underlay floods the mesh ports of all nodes, while a node restarts.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i6_restarted_node_joins_during_a_flood() {
    let password = Password::new("a long password for tests\n");
    for args in [&[][..], &password.args()] {
        let mut world = cluster(2, 1, args);
        let stranger = Stranger::join(&world, 100);
        let nodes = world.nodes.iter();
        let to = nodes.map(|node| (node.layout.address, 6783).into());
        let flood = Flood {
            from: &stranger.netns,
            to: to.collect(),
        };
        flood.run(|| {
            world.end_router(1, Signal::SIGTERM).unwrap();
            world.start_router_again(1, &[]).unwrap();
            // The second node has not connected to any other since its start.
            eventually("a control connection is open", || {
                let status = world.nodes[1].status();
                status.is_ok_and(|status| counter(&status, "mesh_established") > 0)
            });
            assert_all_reach(&world);
        });
        assert!(counter(&status(&world, 0), "mesh_unproven_dropped") > 0);
    }
}

/// kube-proxy sets `route_localnet`, so that a node accepts packets for 127.0.0.1 from the network.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pods_cannot_reach_loopback_ports_of_their_node() {
    let world = cluster(1, 1, &[]);
    let (node, pod) = (&world.nodes[0], &world.pods[0]);
    let write = || std::fs::write("/proc/sys/net/ipv4/conf/all/route_localnet", "1");
    node.netns.run(write).unwrap().unwrap();
    pod.netns.run(write).unwrap().unwrap();
    let IpAddr::V4(gateway) = pod.gateway.unwrap() else {
        panic!("the gateway has an IPv4 address")
    };
    // Removes the pod's own 127.0.0.1.
    let script = format!(
        "ip address del 127.0.0.1/8 dev lo
         ip route add 127.0.0.1 via {gateway} dev eth0 src {}",
        pod.address.addr()
    );
    sh(&pod.netns, &script);
    let health = SocketAddr::from(([127, 0, 0, 1], 6785));
    let connect = || TcpStream::connect_timeout(&health, Duration::from_secs(1));
    let leaks = Forbidden::sources(&node.netns, pod.addresses());
    assert!(pod.netns.run(connect).unwrap().is_err());
    leaks.assert_none();
    assert!(counter(&node.status().unwrap(), "drop_pod_loopback") > 0);
}

/// The test of [`Forbidden`]. Nobody answers the datagram.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn one_forbidden_packet_is_noticed() {
    let world = cluster(1, 2, &["--range", "dual"]);
    let (from, to) = (&world.pods[0], &world.pods[1]);
    for (source, target) in from.addresses().zip(to.addresses()) {
        let leaks = Forbidden::sources(&to.netns, [source]);
        let (sender, receiver) = (udp(&from.netns, (source, 0)), udp(&to.netns, (target, 9)));
        sender.send_to(&[0], (target, 9)).unwrap();
        receiver.recv(&mut [0]).unwrap();
        let check = std::thread::spawn(|| leaks.assert_none());
        assert!(check.join().is_err(), "{source}");
    }
}
