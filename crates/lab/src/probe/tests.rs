//! Tests the probes between two namespaces connected by a veth.

use std::assert_matches;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use hostnet::link::VethRequest;
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use ipnet::IpNet;

use super::ping::{PAYLOAD, Pinger};
use super::{PATIENCE, eventually, port, throughput};
use crate::interrupt::Interrupt;

const LEFT: Ipv4Addr = Ipv4Addr::new(10, 98, 0, 1);
const RIGHT: Ipv4Addr = Ipv4Addr::new(10, 98, 0, 2);
const NOBODY: Ipv4Addr = Ipv4Addr::new(10, 98, 0, 3);
const IMPATIENCE: Duration = Duration::from_millis(100);

/// Two connected namespaces, which are removed when dropped.
struct Pair {
    names: [String; 2],
    left: NetNs,
    right: NetNs,
}

impl Pair {
    fn new(test: &str) -> Self {
        let names = ["left", "right"]
            .map(|side| format!("weft-probe-{test}-{side}-{}", std::process::id()));
        let left = NetNs::create(&names[0]).expect("needs root");
        let right = NetNs::create(&names[1]).unwrap();
        let mut netlink = Netlink::open_in(&left).unwrap();
        let veth = VethRequest {
            host: "eth0",
            mtu: 1500,
            host_mac: None,
            master: None,
            hairpin: false,
            host_up: true,
            peer_name: "eth0",
            peer_ns: Some(&right),
            peer_mac: None,
            alias: None,
        };
        netlink.add_veth(&veth).unwrap();
        for (ns, address) in [(&left, LEFT), (&right, RIGHT)] {
            let mut netlink = Netlink::open_in(ns).unwrap();
            let index = netlink.link("eth0").unwrap().unwrap().index;
            netlink
                .add_address(index, IpNet::new(IpAddr::V4(address), 24).unwrap())
                .unwrap();
            netlink.set_up(index).unwrap();
        }
        Self { names, left, right }
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        for name in &self.names {
            NetNs::remove(name).unwrap();
        }
    }
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn ping_detects_missing_answers() {
    let pair = Pair::new("ping");
    let mut pinger = Pinger::open(&pair.left, 7).unwrap();
    assert_eq!(pinger.reach(&[RIGHT.into()], 3, PATIENCE).unwrap(), [true]);
    let targets = [RIGHT, NOBODY, LEFT].map(Into::into);
    eventually("only existing addresses answer", || {
        pinger.reach(&targets, 1, IMPATIENCE).unwrap() == [true, false, true]
    });
    let rtt = pinger.ping(RIGHT, PAYLOAD, PATIENCE).unwrap().unwrap();
    assert!(!rtt.is_zero());
    assert!(
        pinger.ping(RIGHT, 1472, PATIENCE).unwrap().is_some(),
        "a packet of the full size"
    );
    // Either there is no answer in time, or the kernel already knows that the address is unused.
    assert_matches!(pinger.ping(NOBODY, PAYLOAD, IMPATIENCE), Ok(None) | Err(_));

    // Two pingers in one namespace ignore each other's answers.
    let mut other = Pinger::open(&pair.left, 8).unwrap();
    other.ping(RIGHT, PAYLOAD, PATIENCE).unwrap().unwrap();
    pinger.ping(RIGHT, PAYLOAD, PATIENCE).unwrap().unwrap();
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn tcp_measures_received_data() {
    let pair = Pair::new("tcp");
    let interrupt = Interrupt::default();
    let time = Duration::from_millis(200);
    let transfer =
        throughput::tcp(&pair.left, &pair.right, RIGHT.into(), time, &interrupt).unwrap();
    assert!(
        transfer.bytes > 0 && transfer.elapsed >= time,
        "{transfer:?}"
    );
    assert!(transfer.gbit_per_s() > 0.0, "{transfer:?}");
    let error =
        throughput::tcp(&pair.left, &pair.right, NOBODY.into(), time, &interrupt).unwrap_err();
    assert!(format!("{error:#}").contains("cannot listen"), "{error:#}");
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn an_error_names_the_port() {
    let pair = Pair::new("port");
    let error = port::tcp(&pair.left, (NOBODY, 80)).unwrap_err();
    assert_eq!(error.to_string(), "cannot listen on 10.98.0.3:80");
}
