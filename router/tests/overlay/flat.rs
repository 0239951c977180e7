//! Pods see one flat layer 2 network across all nodes.

use std::net::IpAddr;
use std::process::{Command, Stdio};

use control::PeerState;
use hostnet::netlink::Netlink;
use lab::probe::ping;
use nix::sys::signal::Signal;

use crate::cluster::{
    PATIENCE, assert_all_reach, cluster_on, counter, eventually, packets, pings, receive, switched,
    v4,
};
use crate::stream::{MB, assert_streams};

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn pods_of_all_nodes_share_one_flat_network() {
    let world = switched(3, 2, &[]);
    assert_all_reach(&world);
    let addresses: std::collections::BTreeSet<_> = world.pods.iter().map(v4).collect();
    assert_eq!(addresses.len(), 6, "an address is held twice");

    for pod in &world.pods {
        let mut netlink = Netlink::open_in(&pod.netns).unwrap();
        let link = netlink.link("eth0").unwrap().unwrap();
        assert!(link.up && link.running);
        assert_eq!(link.mtu, 1450);
        assert_eq!(link.mac, pod.mac);
        let addresses = netlink.addresses(link.index).unwrap();
        assert!(addresses.contains(&pod.address) && pod.address.prefix_len() == 12);
        // The range is on-link, and the default route leads to the bridge of the pod's node.
        let other = world
            .pods
            .iter()
            .find(|other| v4(other) != v4(pod))
            .unwrap();
        let on_link = netlink.route_to(v4(other).into()).unwrap().unwrap();
        assert_eq!((on_link.oif, on_link.gateway), (link.index, None));
        let beyond = netlink
            .route_to("192.0.2.1".parse().unwrap())
            .unwrap()
            .unwrap();
        let bridge = world
            .node_of(pod)
            .status()
            .unwrap()
            .overlay
            .bridge_addresses;
        assert!(
            bridge.iter().any(|b| Some(b.addr()) == beyond.gateway),
            "{bridge:?} {beyond:?}"
        );
        // Neighbour tables contain the pods' own MAC addresses, on any node.
        let neighbours = netlink.neighbours(link.index).unwrap();
        for other in world.pods.iter().filter(|other| v4(other) != v4(pod)) {
            let known = neighbours
                .iter()
                .find(|n| n.address == IpAddr::from(v4(other)));
            let mac = known.map(|n| n.mac);
            assert_eq!(
                mac,
                Some(other.mac),
                "{} in {}",
                other.layout.name,
                pod.layout.name
            );
        }
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn tcp_crosses_with_offloads_and_without() {
    for args in [&[][..], &["--offloads", "off"]] {
        let world = switched(2, 1, args);
        let (a, b) = (&world.pods[0], &world.pods[1]);
        for (from, to) in [(a, b), (b, a)] {
            assert_streams(&from.netns, &to.netns, to.address.addr(), 8 * MB);
        }
        // A packet of the pods' MTU, and one that IP has to fragment.
        for payload in [1450 - 28, 4000] {
            assert!(
                pings(&a.netns, v4(b), payload),
                "{args:?}: {payload} bytes of data"
            );
        }
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn mtu_of_pods_follows_the_underlay() {
    for underlay in [1280, 9000] {
        let world = cluster_on(2, 1, underlay, &[]);
        let (a, b) = (&world.pods[0], &world.pods[1]);
        let link = Netlink::open_in(&a.netns)
            .unwrap()
            .link("eth0")
            .unwrap()
            .unwrap();
        assert_eq!(link.mtu, u32::from(underlay) - 50);
        assert!(pings(&a.netns, v4(b), usize::from(underlay) - 50 - 28));
    }
}

/// If a link has a smaller MTU than the pods, the routers split their packets.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn streams_pass_a_link_with_a_smaller_mtu() {
    let mut world = switched(2, 1, &[]);
    assert_all_reach(&world);
    world.end_router(1, Signal::SIGKILL).unwrap();
    world.start_router_again(1, &["--mtu", "1300"]).unwrap();
    eventually("the new MTU is known", || {
        let status = world.nodes[0].status().unwrap();
        status
            .peers
            .iter()
            .any(|peer| peer.state == PeerState::Up && peer.mtu == 1300)
    });
    let (a, b) = (&world.pods[0], &world.pods[1]);
    for (from, to) in [(a, b), (b, a)] {
        assert_streams(&from.netns, &to.netns, to.address.addr(), 8 * MB);
    }
    assert!(counter(&world.nodes[0].status().unwrap(), "too_big_reports") > 0);
    // Those of the node itself too.
    assert!(pings(&world.nodes[0].netns, v4(b), 1400));
}

/// The encapsulation adds 14 + 20 + 8 + 8 bytes, and tcpdump recognises it as VXLAN.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn tcpdump_decodes_the_encapsulation() {
    let world = switched(2, 1, &[]);
    let (a, b) = (&world.pods[0], &world.pods[1]);
    assert!(pings(&a.netns, v4(b), ping::PAYLOAD));

    let node = world.node_of(a);
    let mut capture = packets(&node.netns, "eth0");
    // Probes and the routers' own checks use the same port. So match IPv4 inside VXLAN, the pod's
    // address, and the start of the ping's payload.
    let source = v4(a).to_bits();
    let filter = format!(
        "udp dst port 6784 and udp[28:2] = 0x0800 and udp[42:4] = {source} and udp[58:4] = 0x010203"
    );
    let tcpdump = node.netns.run(|| {
        Command::new("tcpdump")
            .args([
                "-n",
                "-e",
                "-i",
                "eth0",
                "-T",
                "vxlan",
                "-c",
                "1",
                "--immediate-mode",
            ])
            .arg(&filter)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
    });
    let mut tcpdump = tcpdump.unwrap().expect("tcpdump is installed");
    // It reports on standard error when it is ready.
    let mut listening = [0; 64];
    std::io::Read::read(tcpdump.stderr.as_mut().unwrap(), &mut listening).unwrap();
    assert!(pings(&a.netns, v4(b), ping::PAYLOAD));

    let payload: Vec<u8> = (0..).take(ping::PAYLOAD).collect();
    let frame = receive(&mut capture, PATIENCE, |frame| {
        frame.ends_with(&payload) && frame[36..38] == 6784u16.to_be_bytes()
    });
    assert_eq!(
        frame.expect("the answer is seen on the underlay").len(),
        148
    );

    let output = tcpdump.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    for part in [
        "length 148",
        "VXLAN, flags [I] (0x08), vni 1",
        "ICMP echo request",
    ] {
        assert!(text.contains(part), "no {part:?} in: {text}");
    }
}
