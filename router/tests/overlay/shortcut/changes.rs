//! What the kernel would do differently now, the shortcut does not repeat.

use std::time::{Duration, Instant};

use lab::probe::port::tracked_packets;
use socket2::Type;

use super::{SOON, Talk, Via, address, fast_cluster, receives};
use crate::cluster::{PATIENCE, eventually, nft, packets, receive, sh, udp};
use crate::network_policy::Policies;
use crate::outside::delete_pod;

/// A pod sends exact copies of the frames of its neighbour, and the neighbour changes its address.
#[test]
#[ignore = "needs root: .ci/full"]
fn spoof_guard_holds() {
    for datapath in ["vxlan", "direct"] {
        let world = fast_cluster(2, datapath, &["--spoof-guard", "on"]);
        let (client, neighbour) = (&world.pods[0], &world.pods[1]);
        let talk = Talk::between(Type::DGRAM, client, &world.pods[2]);
        talk.speed_up(&world.nodes);
        let mut own = packets(&client.netns, "eth0");
        talk.round_trip(b"original");
        let frame = loop {
            let packet = own.recv(PATIENCE).unwrap().unwrap();
            if packet.outgoing && packet.bytes.ends_with(b"original") {
                break packet.bytes.to_vec();
            }
        };
        let with_mac = |mac: wire::Mac| [&frame[..6], &mac.0, &frame[12..]].concat();
        let (mut seen, other) = (
            packets(&world.pods[2].netns, "eth0"),
            packets(&neighbour.netns, "eth0"),
        );
        let is_copy = |frame: &[u8]| frame.ends_with(b"original");
        for (from, mac) in [
            (&other, client.mac),
            (&other, neighbour.mac),
            (&own, neighbour.mac),
        ] {
            talk.speed_up(&world.nodes);
            from.send(&with_mac(mac)).unwrap();
            assert_eq!(receive(&mut seen, SOON, is_copy), None, "{datapath}, {mac}");
        }
        own.send(&frame).unwrap();
        assert!(receive(&mut seen, PATIENCE, is_copy).is_some());
    }
}

/// A policy stops a flow that has taken the shortcut.
#[test]
#[ignore = "needs root: .ci/run"]
fn new_policy_ends_a_flow() {
    let policies = Policies::new();
    let world = fast_cluster(2, "vxlan", &policies.args());
    let (client, server) = (&world.pods[0], &world.pods[2]);
    for (pod, direction) in [("node2-pod1", "Ingress"), ("node1-pod1", "Egress")] {
        let fast = Talk::between(Type::DGRAM, client, server);
        fast.speed_up(&world.nodes);
        let deny = format!(
            "{{podSelector: {{matchLabels: {{name: {pod}}}}}, policyTypes: [{direction}]}}"
        );
        policies.apply("deny", &deny);
        // A port drops frames for a moment when it first gets the stamp's filter.
        let has_ended = || (0..4).all(|_| !fast.arrives());
        eventually(&format!("{direction}: the flow ends"), has_ended);
        assert!(!fast.arrives(), "{direction}: the flow goes on");
        policies.delete("deny");
        eventually("the policy is gone", || fast.arrives());
    }
}

/// Recordings also expire each second, so the end of a flow does not show that the router has seen
/// a change. Here conntrack sees more packets than their expiry explains.
#[test]
#[ignore = "needs root: .ci/run"]
fn notifications_void_the_recordings() {
    let world = fast_cluster(1, "vxlan", &[]);
    let node = &world.nodes[0].netns;
    let talk = Talk::between(Type::DGRAM, &world.pods[0], &world.pods[1]);
    for change in [
        "ip route $verb blackhole 192.0.2.1",
        "ip neigh $verb 10.32.0.9 lladdr 02:00:00:00:00:09 dev weft",
        "bridge fdb $verb 02:00:00:00:00:09 dev weft-tap master static",
        "ip link $verb other type bridge",
    ] {
        talk.speed_up(&world.nodes);
        let (started, before) = (Instant::now(), tracked_packets(node, talk.port).unwrap());
        eventually(change, || {
            for verb in ["add", "delete"] {
                sh(node, &change.replace("$verb", verb));
                talk.round_trip(b"next");
            }
            let each_way = (tracked_packets(node, talk.port).unwrap() - before) / 2;
            each_way > 2 * started.elapsed().as_secs() + 10
        });
    }
}

/// The pod's successor has its addresses, and gets its packets.
#[test]
#[ignore = "needs root: .ci/run"]
fn deleted_pod_ends_a_flow() {
    let world = fast_cluster(2, "vxlan", &["--spoof-guard", "off"]);
    let [client, _, server, successor] = &world.pods[..] else {
        panic!("{} pods", world.pods.len());
    };
    let talk = Talk::between(Type::DGRAM, client, server);
    talk.speed_up(&world.nodes);
    delete_pod(&world, 2);
    let take = format!(
        "ip link set eth0 address {}; ip address add {} dev eth0",
        server.mac,
        address(server, 0)
    );
    sh(&successor.netns, &take);
    let socket = udp(&successor.netns, (address(server, 0), talk.port)).into();
    eventually("the successor gets a packet", || {
        talk.client.send(&[0]).is_ok() && receives(&socket)
    });
}

/// An address moves to another pod, with and without its MAC address. Nothing goes to the old one.
#[test]
#[ignore = "needs root: .ci/full"]
fn moved_address_ends_a_flow() {
    for (datapath, with_mac) in [("vxlan", true), ("direct", true), ("direct", false)] {
        let world = fast_cluster(2, datapath, &["--spoof-guard", "off"]);
        let [client, _, old, new] = &world.pods[..] else {
            panic!("{} pods", world.pods.len());
        };
        let talk = Talk::between(Type::DGRAM, client, old);
        // Setting the MAC address makes the kernel announce all addresses.
        let take = format!(
            "sysctl -q net.ipv4.conf.eth0.arp_notify=1; ip address add {} dev eth0
            ip link set eth0 address {}",
            address(old, 0),
            if with_mac { old.mac } else { new.mac }
        );
        let moved = udp(&new.netns, ([0; 4], talk.port)).into();
        talk.speed_up(&world.nodes);
        // Any frame of the old pod would take the address back.
        sh(&old.netns, "tc qdisc replace dev eth0 root bfifo limit 1");
        sh(&new.netns, &take);
        eventually(
            &format!("{datapath}: only the new pod gets a packet"),
            || !talk.arrives() && receives(&moved),
        );
        assert!(!talk.arrives(), "{datapath}: the old pod gets a packet");
    }
}

#[test]
#[ignore = "needs root: .ci/run"]
fn changed_path_ends_a_flow() {
    let world = fast_cluster(2, "direct", &[]);
    let (node, server) = (&world.nodes[0].netns, &world.pods[2]);
    for family in 0..2 {
        let to = address(server, family);
        let talk = Talk::open(
            Type::DGRAM,
            &world.pods[0].netns,
            (&server.netns, to),
            Via::Address,
        );
        talk.speed_up(&world.nodes);
        eventually("the flow ends", || {
            // The router deletes such routes every few seconds.
            sh(node, &format!("ip route replace blackhole {to}"));
            !talk.arrives()
        });
        sh(node, &format!("ip route delete blackhole {to} || true"));
        talk.speed_up(&world.nodes);
    }

    // The underlay drops routed packets, and then those of the VXLAN device.
    let talk = Talk::between(Type::DGRAM, &world.pods[0], server);
    let underlay = hostnet::netns::NetNs::path(&world.layout().underlay_netns());
    let underlay = hostnet::netns::NetNs::open(&underlay).unwrap();
    for (dropped, next) in [
        ("ip daddr 10.32.0.0/12", Some(wire::NextHop::Vxlan)),
        ("udp dport 6786", None),
    ] {
        talk.speed_up(&world.nodes);
        let chain =
            format!("chain broken {{ type filter hook forward priority 0; {dropped} drop; }}");
        nft(&underlay, &format!("table bridge broken {{ {chain}; }}"));
        eventually("both nodes take the next path", || {
            talk.arrives();
            world.nodes.iter().all(|node| {
                let kernel = node.status().unwrap().peers.remove(0).kernel;
                kernel.unwrap().next_hop == next
            })
        });
        while receives(&talk.server) {}
    }
    talk.speed_up(&world.nodes);
}

/// Rules that the router does not notice, as those of iptables-legacy, see a packet each second.
#[test]
#[ignore = "needs root: .ci/run"]
fn other_programs_rules_end_a_flow() {
    let world = fast_cluster(1, "vxlan", &[]);
    let talk = Talk::between(Type::DGRAM, &world.pods[0], &world.pods[1]);
    talk.speed_up(&world.nodes);
    world
        .signal_router(0, nix::sys::signal::Signal::SIGSTOP)
        .unwrap();
    let chain = "chain closed { type filter hook forward priority 0; meta l4proto udp drop; }";
    nft(
        &world.nodes[0].netns,
        &format!("table bridge other {{ {chain}; }}"),
    );
    std::thread::sleep(Duration::from_secs(1) + SOON);
    let arrives = talk.arrives();
    world
        .signal_router(0, nix::sys::signal::Signal::SIGCONT)
        .unwrap();
    assert!(!arrives);
}
