//! These tests run in their own network namespaces.

use std::sync::atomic::{AtomicU32, Ordering};

use clap::{Args as _, FromArgMatches as _};
use hostnet::link::{BridgeOptions, VethRequest};
use hostnet::netns::NetNs;
use hostnet::tap::{Offloads, Tap, TapOptions};

use super::*;
use crate::rules::firewall::dropped_by_legacy;
use crate::settings::{Options, load};

pub(crate) mod machine;
mod repair;
mod rules;
pub(crate) mod shortcuts;

const ID: PeerId = PeerId([0x10, 2, 3, 4, 5, 6, 7, 8]);

pub(crate) fn settings(line: &[&str]) -> Settings {
    let command = Options::augment_args(clap::Command::new("weft").no_binary_name(true));
    let matches = command.try_get_matches_from(line).unwrap();
    let options = Options::from_arg_matches(&matches).unwrap();
    load(options, Some(std::path::Path::new("/dev/null")), "host-1").unwrap()
}

/// Runs a test in a new network namespace and removes it afterwards.
pub(crate) fn in_namespace(name: &str, test: impl FnOnce() + Send) {
    struct Remove(String);
    impl Drop for Remove {
        fn drop(&mut self) {
            let _ = NetNs::remove(&self.0);
        }
    }
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    let name = format!("weft-host-{name}-{}-{count}", std::process::id());
    let namespace =
        NetNs::create(&name).expect("the test needs root to create a network namespace");
    let _remove = Remove(name);
    namespace.run(test).unwrap();
}

pub(crate) fn shell(command: &str) -> String {
    let output = std::process::Command::new("sh")
        .args(["-c", command])
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command}: {error}");
    String::from_utf8(output.stdout).unwrap()
}

fn open() -> Host {
    Host::open(&settings(&["--bridge=br", "--tap=tap"]), ID).unwrap()
}

fn tap() -> Tap {
    Tap::open(&TapOptions {
        name: "tap",
        queues: 1,
        vnet_hdr: true,
        offloads: Offloads::NONE,
    })
    .unwrap()
}

fn address() -> Vec<IpNet> {
    vec!["10.32.0.1/12".parse().unwrap()]
}

/// Creates a veth with one end on the bridge, like that of a pod.
fn attach_pod() {
    let mut netlink = Netlink::open().unwrap();
    let bridge = netlink.link("br").unwrap().unwrap().index;
    netlink
        .add_veth(&VethRequest {
            host: "vw1",
            mtu: 1450,
            host_mac: None,
            master: Some(bridge),
            hairpin: false,
            host_up: true,
            peer_name: "eth0",
            peer_ns: None,
            peer_mac: None,
            alias: None,
        })
        .unwrap();
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn bridge_is_created_and_removed() {
    in_namespace("made", || {
        let mut host = open();
        host.raise_bridge(1450, Vec::new()).unwrap();
        let tap = tap();
        host.join_tap().unwrap();
        host.set_addresses(address()).unwrap();
        assert_eq!(host.bridge_mac().unwrap(), Mac([0x12, 2, 3, 4, 5, 6]));
        let mut netlink = Netlink::open().unwrap();
        let bridge = netlink.link("br").unwrap().unwrap();
        let port = netlink.link("tap").unwrap().unwrap();
        assert_eq!((bridge.up, bridge.mtu), (true, 1450));
        assert_eq!(
            (port.up, port.mtu, port.master),
            (true, 1450, Some(bridge.index))
        );
        assert!(
            netlink
                .addresses(bridge.index)
                .unwrap()
                .contains(&address()[0])
        );
        assert_eq!(sysctl::read("net/ipv6/conf/br/accept_ra").unwrap(), "0");

        drop(tap);
        assert!(host.lower_bridge().unwrap());
        assert_eq!(netlink.link("br").unwrap(), None);
        assert!(host.lower_bridge().unwrap(), "a second call succeeds");
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn i7_bridge_with_pods_is_adopted() {
    in_namespace("adopted", || {
        let mut first = open();
        first.raise_bridge(1450, address()).unwrap();
        attach_pod();
        assert!(!first.lower_bridge().unwrap());
        let mut netlink = Netlink::open().unwrap();
        let before = netlink.link("br").unwrap().unwrap();

        open().raise_bridge(1400, address()).unwrap();
        let after = netlink.link("br").unwrap().unwrap();
        assert_eq!(
            (after.index, after.mac, after.mtu),
            (before.index, before.mac, 1450)
        );
        assert!(
            netlink
                .addresses(after.index)
                .unwrap()
                .contains(&address()[0])
        );
        assert_eq!(
            netlink.link("vw1").unwrap().unwrap().master,
            Some(after.index)
        );
    });
}

/// Releases until December 2026 refuse a bridge with another alias.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn blocks_are_stored_in_alternative_names() {
    in_namespace("block", || {
        let mut host = open();
        host.raise_bridge(1450, Vec::new()).unwrap();
        let mut netlink = Netlink::open().unwrap();
        for numbers in [&[1][..], &[1, 3], &[5]] {
            let block = |number: &u32| {
                let range = format!("10.45.{number}.0/24");
                let range = Range::of(range.parse().unwrap());
                let number = *number;
                NodeBlock { range, number }
            };
            let blocks: Vec<_> = numbers.iter().map(block).collect();
            host.note_blocks(&blocks, "10.32.0.0/12".parse().unwrap())
                .unwrap();
            assert_eq!(open().blocks().unwrap(), blocks);
            let bridge = netlink.link("br").unwrap().unwrap();
            assert_eq!(bridge.alias.as_deref(), Some("weft:host-1"));
            let name = |number| format!("br-block-10.45.{number}.0-24-{number}");
            let names: Vec<_> = numbers.iter().map(name).collect();
            assert_eq!(bridge.alt_names, names);
        }
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn bridge_with_pods_keeps_its_mac_address() {
    in_namespace("keeps", || {
        let mut first = open();
        first.raise_bridge(1450, address()).unwrap();
        let before = first.bridge_mac().unwrap();
        let settings = settings(&["--bridge=br", "--tap=tap"]);
        let mut other = Host::open(&settings, PeerId([7; 8])).unwrap();
        attach_pod();
        other.raise_bridge(1450, address()).unwrap();
        assert_eq!(other.bridge_mac().unwrap(), before);
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn foreign_bridge_is_refused_and_unchanged() {
    in_namespace("foreign", || {
        let mut netlink = Netlink::open().unwrap();
        netlink
            .add_bridge(
                "br",
                &BridgeOptions {
                    mtu: 1500,
                    ..BridgeOptions::default()
                },
            )
            .unwrap();
        let before = netlink.link("br").unwrap();
        let mut host = open();
        let error = format!("{:#}", host.raise_bridge(1450, address()).unwrap_err());
        assert!(
            error.contains("br") && error.contains("--bridge"),
            "{error}"
        );
        assert!(!host.lower_bridge().unwrap());
        assert_eq!(netlink.link("br").unwrap(), before);
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn underlay_follows_the_routes_to_the_peers() {
    in_namespace("underlay", || {
        let mut netlink = Netlink::open().unwrap();
        for (name, peer, mtu, address) in [
            ("eth0", "p0", 1500, "192.0.2.1/24"),
            ("eth1", "p1", 9000, "198.18.0.1/24"),
        ] {
            let pair = netlink
                .add_veth(&VethRequest {
                    host: name,
                    mtu,
                    host_mac: None,
                    master: None,
                    hairpin: false,
                    host_up: true,
                    peer_name: peer,
                    peer_ns: None,
                    peer_mac: None,
                    alias: None,
                })
                .unwrap();
            netlink.set_up(pair.peer).unwrap();
            netlink
                .add_address(pair.host, address.parse().unwrap())
                .unwrap();
        }
        let mut host = open();
        host.raise_bridge(1450, address()).unwrap();
        assert_eq!(host.underlay(&[]).unwrap().mtu, 1500);
        let found = host.underlay(&["198.18.0.2".parse().unwrap()]).unwrap();
        assert_eq!((found.mtu, found.overlay_mtu()), (9000, 8950));
        let eth0 = netlink.link("eth0").unwrap().unwrap().index;
        netlink.set_mtu(eth0, 1400).unwrap();
        let own = host.underlay(&["192.0.2.1".parse().unwrap()]).unwrap();
        assert_eq!(own.mtu, 1400, "the node's own address is ignored");
        let own = host.own_addresses().unwrap();
        for address in ["127.0.0.1", "192.0.2.1", "198.18.0.1", "10.32.0.1"] {
            assert!(own.contains(&address.parse().unwrap()), "{address}");
        }
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn handover_leaves_a_quiet_queue_alone_and_has_no_qdisc_to_resize() {
    in_namespace("quiet", || {
        let (mut host, _tap) = (open(), tap());
        host.raise_bridge(1450, Vec::new()).unwrap();
        host.join_tap().unwrap();
        let before = queue_length(&mut host);
        host.lengthen_queue().unwrap();
        assert_eq!(queue_length(&mut host), before);
        let shown = shell("ip link show dev tap");
        assert!(shown.contains("qdisc noqueue"), "{shown}");
    });
}

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn frames_of_a_busy_tap_wait_for_the_next_router() {
    const FRAMES: usize = 10_000;
    in_namespace("busy", || {
        let (mut host, queues) = (open(), tap().take_queues());
        host.raise_bridge(1450, address()).unwrap();
        host.join_tap().unwrap();
        let socket = std::net::UdpSocket::bind("10.32.0.1:0").unwrap();
        socket.set_broadcast(true).unwrap();
        let send = |payload: &[u8]| socket.send_to(payload, "10.47.255.255:9").unwrap();
        let drain = || {
            let (mut frame, mut waiting) = ([0; 2000], 0);
            while let Ok(len) = queues[0].read(&mut frame) {
                waiting += usize::from(frame[..len].ends_with(b"waiting"));
            }
            waiting
        };

        let before = queue_length(&mut host);
        std::thread::scope(|scope| {
            // The TAP is quiet in a sample during which the sender gets no CPU.
            let handover = scope.spawn(move || {
                (0..300).any(|_| {
                    host.lengthen_queue().unwrap();
                    queue_length(&mut host) != before
                })
            });
            while !handover.is_finished() {
                send(b"forwarded");
                drain();
            }
            assert!(handover.join().unwrap(), "the queue keeps its length");
        });
        for _ in 0..FRAMES {
            send(b"waiting");
        }
        let (mut next, started) = (open(), Instant::now());
        next.raise_bridge(1450, address()).unwrap();
        next.join_tap().unwrap();
        next.shorten_queue(started).unwrap();
        assert_eq!(drain(), FRAMES);

        next.shorten_queue(Instant::now() + tap_queue::DRAIN_TIME)
            .unwrap();
        assert_eq!(next.restore_bridge().unwrap(), [""; 0]);
        assert_eq!(queue_length(&mut next), before);
    });
}

fn queue_length(host: &mut Host) -> u32 {
    host.netlink.link("tap").unwrap().unwrap().tx_queue_len
}

#[test]
#[ignore = "needs root: .ci/run"]
fn every_chain_of_legacy_iptables_is_found_and_opened() {
    let chains = [
        ("raw", "PREROUTING"),
        ("mangle", "FORWARD"),
        ("mangle", "POSTROUTING"),
        ("filter", "INPUT"),
        ("filter", "OUTPUT"),
    ];
    in_namespace("legacy", || {
        for (program, range) in [("iptables", "10.32.0.0/12"), ("ip6tables", "fd32::/48")] {
            let range = range.parse().unwrap();
            for (table, chain) in chains {
                let find = || hostnet::iptables::dropping(&[chain], "br", range).unwrap();
                let side = if chain == "OUTPUT" { "-d" } else { "-s" };
                shell(&format!(
                    "{program}-legacy -w -t {table} -A {chain} {side} {range} -j DROP"
                ));
                shell(&dropped_by_legacy(&find().unwrap(), "br", Some(range)).command);
                assert_eq!(find(), None, "{table} {chain}");
            }
        }
    });
}
