//! Linux's own VXLAN device as a peer.

use std::net::{IpAddr, Ipv4Addr};

use hostnet::link::VxlanOptions;
use hostnet::netlink::Netlink;
use lab::router::Launch;
use wire::{Mac, Vni};

use crate::cluster::{PATIENCE, Stranger, WEFT, packets, pings, receive, switched, v4};
use crate::stream::{MB, assert_streams};

/// An address that no node allocates at first, because nodes start at the bottom of their part of
/// the range.
const POD: Ipv4Addr = Ipv4Addr::new(10, 47, 255, 77);

/// Ping, TCP in both directions, broadcast and frames of 1450 bytes, on the ports of weft and
/// Linux. With default offloads, inner checksums are partial, because veth does not complete them.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn linux_vxlan_device_is_a_peer() {
    for (port, offloads) in [(6784u16, "on"), (8472, "on"), (6784, "off")] {
        let port_text = port.to_string();
        let args = [
            "--vxlan-port",
            &port_text,
            "--vtep",
            "10.99.0.100",
            "--offloads",
            offloads,
        ];
        let world = switched(1, 1, &args);
        let stranger = Stranger::join(&world, 100);
        vxlan(&stranger, world.nodes[0].layout.address, port);
        let pod = &world.pods[0];

        for (from, to) in [(&pod.netns, POD), (&stranger.netns, v4(pod))] {
            for payload in [56, 1450 - 28] {
                assert!(
                    pings(from, to, payload),
                    "port {port}, offloads {offloads}: {payload} bytes to {to}"
                );
            }
        }
        let ends = [
            (&pod.netns, &stranger.netns, IpAddr::from(POD)),
            (&stranger.netns, &pod.netns, v4(pod).into()),
        ];
        for (from, to, address) in ends {
            println!("port {port}, offloads {offloads}, to {address}");
            assert_streams(from, to, address, MB);
        }

        let mut frame = wire::ethernet::header(Mac::BROADCAST, pod.mac, 0x88b5).to_vec();
        frame.extend(b"to all stations");
        frame.resize(60, 0);
        let mut seen = packets(&stranger.netns, "vx");
        packets(&pod.netns, "eth0").send(&frame).unwrap();
        let arrived = receive(&mut seen, PATIENCE, |bytes| bytes == frame);
        assert!(
            arrived.is_some(),
            "port {port}, offloads {offloads}: broadcast to the device"
        );

        let status = world.nodes[0].status().unwrap();
        let peer = &status.peers[0];
        let address = peer.address.map(|address| address.to_string());
        assert_eq!(address, Some(format!("10.99.0.100:{port}")));
        assert!(peer.tx_frames > 0 && peer.rx_frames > 0);
    }
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn port_used_by_a_kernel_device_is_named() {
    let world = switched(1, 1, &[]);
    let stranger = Stranger::join(&world, 100);
    vxlan(&stranger, world.nodes[0].layout.address, 6784);
    let dir = tempfile::tempdir().unwrap();
    let launch = Launch::new(WEFT, dir.path(), &["--name=late", "--ipam-init=seed=late"]);
    let (code, text) = launch.fail(&stranger.netns).unwrap();
    assert_eq!(code, Some(1), "{text}");
    assert!(
        text.contains("6784") && text.contains("--vxlan-port"),
        "{text}"
    );
    let left = Netlink::open_in(&stranger.netns).unwrap().links().unwrap();
    let names: Vec<_> = left.iter().map(|link| link.name.as_str()).collect();
    assert!(
        !names.contains(&"weft") && !names.contains(&"weft-tap"),
        "left behind: {names:?}"
    );
}

/// `ip link add vx type vxlan id 1 remote NODE dstport PORT`, with an address, up.
fn vxlan(stranger: &Stranger, node: Ipv4Addr, port: u16) {
    let mut netlink = Netlink::open_in(&stranger.netns).unwrap();
    let eth0 = netlink.link("eth0").unwrap().unwrap().index;
    let options = VxlanOptions {
        local: Some(stranger.address.into()),
        remote: Some(node.into()),
        dev: Some(eth0),
        mtu: 1450,
        ..VxlanOptions::new(Vni::DEFAULT, port)
    };
    let index = netlink.add_vxlan("vx", &options).unwrap();
    netlink
        .add_address(index, format!("{POD}/12").parse().unwrap())
        .unwrap();
    netlink.set_up(index).unwrap();
}
