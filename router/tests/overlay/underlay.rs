//! Changes of the underlay's MTU under traffic, on the path or on the interfaces.

use std::time::{Duration, Instant};

use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use lab::layout::IFNAME;
use lab::world::World;
use nix::sys::signal::Signal;

use crate::cluster::{cluster, eventually, pings, v4};
use crate::flow::Flow;
use crate::relay::peer;
use crate::verbs::{try_weft, weft};

/// Longer than the discovery of a larger MTU, which is probed every 15 s under traffic.
const UPWARDS: Duration = Duration::from_secs(60);

fn set_mtu(netns: &NetNs, interface: &str, mtu: u16) {
    let mut netlink = Netlink::open_in(netns).unwrap();
    let link = netlink.link(interface).unwrap().unwrap();
    netlink.set_mtu(link.index, mtu).unwrap();
}

/// Waits until both nodes show this MTU for their link.
fn until_mtu(world: &World, mtu: u16) {
    let end = Instant::now() + UPWARDS;
    let shown =
        || [(0, "node2"), (1, "node1")].map(|(at, of)| peer(&world.nodes[at], of).unwrap().mtu);
    while shown() != [mtu; 2] {
        if Instant::now() > end {
            let links = weft(&world.nodes[0], &["status", "links"]);
            let links = String::from_utf8_lossy(&links.stdout).into_owned();
            panic!("{:?} instead of {mtu}\n{links}", shown());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The path's MTU becomes smaller without ICMP errors, and later larger again. The nodes detect
/// both.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn mtu_changes_of_the_path_are_detected() {
    let world = cluster(2, 1, &[]);
    let flow = Flow::start(&world.pods[0], &world.pods[1]);
    flow.assert_continues("at first");
    until_mtu(&world, 1450);
    let underlay = NetNs::open(&NetNs::path(&world.layout().underlay_netns())).unwrap();
    // A bridge drops frames that exceed the MTU of the outgoing port.
    for port in ["node1", "node2"] {
        set_mtu(&underlay, port, 1300);
    }
    until_mtu(&world, 1250);
    flow.assert_continues("on a narrow path");
    let links = weft(&world.nodes[0], &["status", "links"]);
    let links = String::from_utf8(links.stdout).unwrap();
    assert!(
        links
            .lines()
            .any(|line| line.contains("vxlan") && line.contains("1250")),
        "{links}"
    );
    // Full-size packets of pods are split, and not lost.
    assert!(pings(&world.pods[0].netns, v4(&world.pods[1]), 1450 - 28));
    for port in ["node1", "node2"] {
        set_mtu(&underlay, port, 1500);
    }
    until_mtu(&world, 1450);
    flow.assert_continues("on a wide path again");
    flow.end();
}

/// The MTU of the nodes' interfaces changes. Frames become smaller at once, and a condition is
/// raised until the MTU is restored.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn mtu_changes_of_interfaces_are_detected() {
    let world = cluster(2, 1, &[]);
    let flow = Flow::start(&world.pods[0], &world.pods[1]);
    flow.assert_continues("at first");
    for node in &world.nodes {
        set_mtu(&node.netns, IFNAME, 1400);
    }
    until_mtu(&world, 1350);
    flow.assert_continues("with small interfaces");
    let told = |wanted: bool| {
        world.nodes.iter().all(|node| {
            let status = node.status().unwrap();
            let told = status.conditions.iter().any(|c| c.name == "mtu_too_large");
            told == wanted && (status.overlay.underlay_mtu == 1400) == wanted
        })
    };
    eventually("the operator is told", || told(true));
    assert!(pings(&world.pods[0].netns, v4(&world.pods[1]), 1450 - 28));
    for node in &world.nodes {
        set_mtu(&node.netns, IFNAME, 1500);
    }
    until_mtu(&world, 1450);
    eventually("it is over", || told(false));
    flow.assert_continues("with large interfaces again");
    flow.end();
}

/// So a rolling update with a wrong value stops at the first node.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn node_with_a_wrong_mtu_is_not_ready() {
    let mut world = cluster(1, 1, &[]);
    world.end_router(0, Signal::SIGTERM).unwrap();
    world.start_router_again(0, &["--mtu=9000"]).unwrap();
    eventually("the router has noticed", || {
        let status = world.nodes[0].status();
        status.is_ok_and(|status| status.ipam.ready && !status.conditions.is_empty())
    });
    let wait = try_weft(&world.nodes[0], &["status", "--wait=2s"]);
    let said = String::from_utf8_lossy(&wait.stderr);
    assert!(
        !wait.status.success() && said.contains("set --mtu to 1450 or less"),
        "{said}"
    );
}
