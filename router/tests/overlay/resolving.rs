//! Address resolution: a request only reaches the node that owns the address, and all others if
//! that does not answer.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use hostnet::netlink::Netlink;
use lab::layout::IFNAME;
use lab::world::{Node, Pod};
use wire::arp::{self, Arp};
use wire::{Mac, ndp};

use crate::cluster::{PATIENCE, counter, eventually, packets, pings, receive, switched, v4};
use crate::encrypted::Password;
use crate::stream::{MB, assert_streams};

const QUIET: Duration = Duration::from_millis(500);

/// An ARP or neighbour request from a pod.
fn question(pod: &Pod, target: IpAddr) -> Vec<u8> {
    match (pod.address.addr(), target) {
        (IpAddr::V4(source), IpAddr::V4(target)) => Arp::request(pod.mac, source, target)
            .frame(Mac::BROADCAST)
            .to_vec(),
        (IpAddr::V6(source), IpAddr::V6(target)) => solicitation(pod.mac, source, target),
        mixed => panic!("{mixed:?} are of two families"),
    }
}

/// Converts an advertisement to a solicitation (RFC 4861 §4.3).
fn solicitation(mac: Mac, source: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let [.., a, b, c] = target.octets();
    let group: Ipv6Addr = {
        let [high, low] = [u16::from_be_bytes([0xff, a]), u16::from_be_bytes([b, c])];
        Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, high, low)
    };
    let mut frame = ndp::unsolicited_na(mac, source).to_vec();
    frame[..6].copy_from_slice(&[0x33, 0x33, 0xff, a, b, c]);
    frame[38..54].copy_from_slice(&group.octets());
    let icmp = &mut frame[54..];
    icmp[..8].copy_from_slice(&[135, 0, 0, 0, 0, 0, 0, 0]);
    icmp[8..24].copy_from_slice(&target.octets());
    // The source's link-layer address.
    icmp[24] = 1;
    let pseudo = wire::checksum::pseudo_header_v6(source, group, 58, 32);
    let sum = !wire::checksum::fold(wire::checksum::sum(pseudo, icmp));
    icmp[2..4].copy_from_slice(&sum.to_be_bytes());
    frame
}

/// Whether a frame contains this pod's address.
fn answers(frame: &[u8], pod: &Pod) -> bool {
    let told = match arp::parse(frame) {
        Ok(told) if told.operation == arp::Operation::Reply => Some(IpAddr::from(told.sender_ip)),
        Ok(_) => None,
        Err(_) => ndp::advertisement(frame).map(IpAddr::from),
    };
    told == Some(pod.address.addr())
}

fn count(node: &Node, name: &str) -> u64 {
    counter(&node.status().unwrap(), name)
}

/// A free address of a node.
fn unused(node: &Node) -> Ipv4Addr {
    let owned = node.status().unwrap().ipam.owned;
    let (_, last) = owned.last().unwrap().range.split_once('-').unwrap();
    let last: Ipv4Addr = last.parse().unwrap();
    Ipv4Addr::from_bits(last.to_bits() - 5)
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn requests_only_reach_the_owner_of_an_address() {
    let password = Password::new("a long password for tests\n");
    for (range, sealed) in [
        ("10.32.0.0/12", false),
        ("fd00:77::/64", false),
        ("10.32.0.0/12", true),
    ] {
        let mut args = vec!["--range", range];
        if sealed {
            args.extend(password.args());
        }
        let world = switched(3, 1, &args);
        let [asker, asked, _] = &world.pods[..] else {
            panic!("three pods were asked for")
        };
        let mut pod = packets(&asker.netns, IFNAME);
        let asks = question(asker, asked.address.addr());
        // Padded, so that a late copy differs from the requests below.
        let early = [&asks[..], &[0]].concat();
        eventually("the plan is known and the asker too", || {
            pod.send(&early).unwrap();
            receive(&mut pod, QUIET, |frame| answers(frame, asked)).is_some()
                && count(&world.nodes[0], "asked_owner") > 0
        });
        let mut taps = [1, 2].map(|n: usize| packets(&world.nodes[n].netns, "weft-tap"));
        let mut pod = packets(&asker.netns, IFNAME);
        for _ in 0..3 {
            let before = count(&world.nodes[0], "asked_all");
            pod.send(&asks).unwrap();
            assert!(
                receive(&mut taps[0], PATIENCE, |frame| frame == asks).is_some(),
                "{range}: the owner does not hear it"
            );
            assert!(
                receive(&mut pod, PATIENCE, |frame| answers(frame, asked)).is_some(),
                "{range}: no answer"
            );
            assert!(
                receive(&mut taps[1], QUIET, |frame| frame == asks).is_none(),
                "{range}: another node hears it"
            );
            assert_eq!(count(&world.nodes[0], "asked_all"), before);
        }
        // A request for the pod's gateway stays on its node.
        let before = count(&world.nodes[0], "asked_here");
        let asks = question(asker, asker.gateway.unwrap());
        pod.send(&asks).unwrap();
        eventually("it was noticed", || {
            count(&world.nodes[0], "asked_here") > before
        });
        for tap in &mut taps {
            assert!(receive(tap, QUIET, |frame| frame == asks).is_none());
        }
    }
}

/// A pod on the third node uses an address that the second node owns.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn address_on_another_node_is_found() {
    let world = switched(3, 1, &[]);
    let target = unused(&world.nodes[1]);
    let mut third = Netlink::open_in(&world.pods[2].netns).unwrap();
    let eth0 = third.link(IFNAME).unwrap().unwrap().index;
    let address = format!("{target}/12").parse().unwrap();
    third.add_address(eth0, address).unwrap();
    // Requests are sent by hand, because a pod that got an early answer does not repeat its own.
    let pod = packets(&world.pods[0].netns, IFNAME);
    let asks = question(&world.pods[0], world.pods[1].address.addr());
    eventually("the first node asks the second", || {
        pod.send(&asks).unwrap();
        count(&world.nodes[0], "asked_owner") > 0
    });
    assert!(pings(&world.pods[0].netns, target, 56));
    assert!(count(&world.nodes[0], "asked_all") > 0);
    // The node that owns the address finds it too.
    assert!(pings(&world.pods[1].netns, target, 56));
}

/// Other nodes do not receive unicast between two pods.
#[test]
#[ignore = "needs namespaces: .ci/test"]
fn known_unicast_is_never_flooded() {
    let world = switched(3, 1, &[]);
    let (a, b) = (&world.pods[0], &world.pods[1]);
    assert!(pings(&a.netns, v4(b), 56));
    let mut tap = packets(&world.nodes[2].netns, "weft-tap");
    assert_streams(&a.netns, &b.netns, b.address.addr(), 8 * MB);
    let between = |frame: &[u8]| {
        let pair = [a.mac.0, b.mac.0];
        frame.len() > 12
            && pair
                .iter()
                .all(|mac| frame[..12].chunks(6).any(|at| at == mac))
    };
    assert!(receive(&mut tap, QUIET, between).is_none());
}
