//! The overlay on an IPv6-only underlay.

use std::net::{IpAddr, Ipv6Addr};

use control::PeerState;
use hostnet::link::VethRequest;
use hostnet::netlink::Netlink;
use lab::inside::get;
use lab::router::{Launch, Router, SOCKET, client};
use serde_json::json;
use tempfile::TempDir;

use crate::cluster::{WEFT, eventually, pings};
use crate::runtime::PodNs;
use crate::stream::{MB, assert_streams};

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn two_nodes_on_an_ipv6_underlay() {
    let [a, b] = [Side::new(), Side::new()];
    let mut netlink = Netlink::open_in(&a.node.netns).unwrap();
    let request = VethRequest {
        host_up: true,
        peer_ns: Some(&b.node.netns),
        ..VethRequest::new("eth0", "eth0", 1500)
    };
    netlink.add_veth(&request).unwrap();
    for (side, address) in [(&a, address(1)), (&b, address(2))] {
        let mut netlink = Netlink::open_in(&side.node.netns).unwrap();
        let eth0 = netlink.link("eth0").unwrap().unwrap().index;
        netlink
            .add_address(eth0, format!("{address}/64").parse().unwrap())
            .unwrap();
        netlink.set_up(eth0).unwrap();
    }
    // An address without a port, and one with a port.
    let _routers = [
        a.start("a", &address(2).to_string()),
        b.start("b", &format!("[{}]:6783", address(1))),
    ];
    for side in [&a, &b] {
        eventually("the peer is up over IPv6", || {
            let status = client(side.dir.path()).status();
            status.is_ok_and(|status| {
                let up = |peer: &control::PeerStatus| {
                    peer.state == PeerState::Up && peer.address.is_some_and(|a| a.is_ipv6())
                };
                status.ipam.ready && status.peers.iter().any(up)
            })
        });
    }
    // kubelet's probes do the same.
    let health = (address(1), 6782);
    assert_eq!(get(&b.node.netns, health, "/healthz").unwrap().0, 200);
    let [on_a, on_b] = [&a, &b].map(Side::attach);
    // 1500 - 40 - 8 - 8 - 14.
    let link = Netlink::open_in(&a.pod.netns)
        .unwrap()
        .link("eth0")
        .unwrap()
        .unwrap();
    assert_eq!(link.mtu, 1430);
    for (from, to) in [(&a, on_b), (&b, on_a)] {
        let IpAddr::V4(v4) = to else {
            panic!("{to} is not IPv4")
        };
        for payload in [56, 1430 - 28] {
            assert!(
                pings(&from.pod.netns, v4, payload),
                "{payload} bytes to {v4}"
            );
        }
    }
    assert_streams(&a.pod.netns, &b.pod.netns, on_b, MB);
}

fn address(number: u16) -> Ipv6Addr {
    Ipv6Addr::new(0xfd98, 0, 0, 0, 0, 0, 0, number)
}

/// A node and its pod.
struct Side {
    node: PodNs,
    pod: PodNs,
    dir: TempDir,
}

impl Side {
    fn new() -> Self {
        Self {
            node: PodNs::new(),
            pod: PodNs::new(),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    fn start(&self, name: &str, peer: &str) -> Router {
        let args = [
            "--name",
            name,
            "--ipam-init=seed=a,b",
            "--peer",
            peer,
            "--metrics-address=[::]:6782",
        ];
        let launch = Launch::new(WEFT, self.dir.path(), &args);
        launch.start(&self.node.netns, |_| true).unwrap()
    }

    /// Attaches the pod and returns its address.
    fn attach(&self) -> IpAddr {
        let config = json!({ "type": "weft-cni", "socket": self.dir.path().join(SOCKET) });
        let added = self.pod.call(&self.node.netns, "ADD", &config, None);
        let result = added.expect_json();
        let address = result["ips"][0]["address"].as_str().unwrap();
        address.parse::<ipnet::IpNet>().unwrap().addr()
    }
}
