//! Multicast is only sent to nodes whose pods have joined the group.

use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use hostnet::netlink::Netlink;
use hostnet::packet::PacketSocket;
use lab::layout::IFNAME;
use lab::probe::port;
use lab::world::Pod;
use wire::Mac;
use wire::ethernet::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, header};
use wire::membership::group_mac;

use crate::cluster::{PATIENCE, cluster, counter, eventually, packets, receive, v4};
use crate::encrypted::Password;

const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
const GROUP6: Ipv6Addr = Ipv6Addr::new(0xff15, 0, 0, 0, 0, 0, 0x1234, 0x5678);
/// Groups without members.
const NOBODYS: Ipv4Addr = Ipv4Addr::new(239, 9, 9, 9);
const NOBODYS6: Ipv6Addr = Ipv6Addr::new(0xff15, 0, 0, 0, 0, 0, 0x9999, 0x9999);

const QUIET: Duration = Duration::from_millis(300);

/// A packet to a group, with an experimental protocol (RFC 3692) and a mark.
fn to_v4(group: Ipv4Addr, from: &Pod, mark: u8) -> Vec<u8> {
    let mut ip = [
        0x45, 0, 0, 46, 0, 0, 0, 0, 8, 253, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
    ];
    ip[12..16].copy_from_slice(&v4(from).octets());
    ip[16..20].copy_from_slice(&group.octets());
    let sum = wire::checksum::checksum(&ip);
    ip[10..12].copy_from_slice(&sum.to_be_bytes());
    let mac = group_mac(group.into()).unwrap();
    [&header(mac, from.mac, ETHERTYPE_IPV4)[..], &ip, &[mark; 26]].concat()
}

fn to_v6(group: Ipv6Addr, from: &Pod, mark: u8) -> Vec<u8> {
    let mut ip = [0; 40];
    (ip[0], ip[5], ip[6], ip[7]) = (0x60, 26, 253, 8);
    ip[8..24].copy_from_slice(&Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 7).octets());
    ip[24..40].copy_from_slice(&group.octets());
    let mac = group_mac(group.into()).unwrap();
    [&header(mac, from.mac, ETHERTYPE_IPV6)[..], &ip, &[mark; 26]].concat()
}

/// Joins both groups in a pod.
fn join(pod: &Pod) -> [UdpSocket; 2] {
    let mut netlink = Netlink::open_in(&pod.netns).unwrap();
    let eth0 = netlink.link(IFNAME).unwrap().unwrap().index;
    let address = v4(pod);
    let four = port::udp(&pod.netns, (Ipv4Addr::UNSPECIFIED, 5000)).unwrap();
    four.join_multicast_v4(&GROUP, &address).unwrap();
    let six = port::udp(&pod.netns, (Ipv6Addr::UNSPECIFIED, 5001)).unwrap();
    six.join_multicast_v6(&GROUP6, eth0).unwrap();
    [four, six]
}

/// Sends from the first pod to a group, and checks at which other pods the packet arrives.
struct Bench<'a> {
    from: &'a Pod,
    pod: PacketSocket,
    others: [PacketSocket; 2],
    mark: u8,
}

impl<'a> Bench<'a> {
    fn new(pods: &'a [Pod]) -> Self {
        let socket = |pod: &Pod| packets(&pod.netns, IFNAME);
        Self {
            from: &pods[0],
            pod: socket(&pods[0]),
            others: [socket(&pods[1]), socket(&pods[2])],
            mark: 0,
        }
    }

    /// Gives the third pod little time, so only an arrival there is certain.
    fn arrives(&mut self, frame: fn(&Pod, u8) -> Vec<u8>) -> [bool; 2] {
        self.arrives_within(frame, QUIET)
    }

    fn arrives_within(&mut self, frame: fn(&Pod, u8) -> Vec<u8>, patience: Duration) -> [bool; 2] {
        self.mark = self.mark.wrapping_add(1);
        let frame = frame(self.from, self.mark);
        self.pod.send(&frame).unwrap();
        let [second, third] = &mut self.others;
        // Both other pods receive it at the same time, if at all.
        let same = |seen: &[u8]| seen == frame;
        let at_second = receive(second, PATIENCE, same).is_some();
        let at_third = receive(third, patience, same).is_some();
        [at_second, at_third]
    }
}

/// Waits until the first of three nodes knows the groups of the third. Before that, it sends all
/// multicast there, reports included.
pub(crate) fn wait_for_groups(pods: &[Pod]) {
    let (_member, mut bench) = (join(&pods[1]), Bench::new(pods));
    eventually("the third node's groups are known", || {
        bench.arrives(|pod, mark| to_v6(GROUP6, pod, mark)) == [true, false]
    });
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn multicast_only_reaches_members() {
    joined_and_no_others(&[]);
}

/// Each copy is encrypted for its node.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn encrypted_multicast_only_reaches_members() {
    let password = Password::new("a long password for tests\n");
    joined_and_no_others(&password.args());
}

fn joined_and_no_others(args: &[&str]) {
    let world = cluster(3, 1, args);
    let mut bench = Bench::new(&world.pods);
    let group: [fn(&Pod, u8) -> Vec<u8>; 2] = [
        |pod, mark| to_v4(GROUP, pod, mark),
        |pod, mark| to_v6(GROUP6, pod, mark),
    ];
    let nobodys: [fn(&Pod, u8) -> Vec<u8>; 2] = [
        |pod, mark| to_v4(NOBODYS, pod, mark),
        |pod, mark| to_v6(NOBODYS6, pod, mark),
    ];
    for frame in group {
        assert_eq!(
            bench.arrives_within(frame, PATIENCE),
            [true; 2],
            "nobody has joined yet"
        );
    }
    let _second = join(&world.pods[1]);
    for frame in group {
        eventually("it reaches the second node alone", || {
            let [second, third] = bench.arrives(frame);
            assert!(second, "the one who joined");
            !third
        });
    }
    // All omitted copies are counted.
    assert!(counter(&world.nodes[0].status().unwrap(), "multicast_selected") > 0);

    let third = join(&world.pods[2]);
    for frame in group {
        eventually("it reaches both", || bench.arrives(frame) == [true; 2]);
    }
    drop(third);
    for frame in group {
        eventually("it reaches the second node alone again", || {
            let [second, third] = bench.arrives(frame);
            assert!(second, "the one who stayed");
            !third
        });
    }
    for frame in nobodys {
        assert_eq!(
            bench.arrives_within(frame, PATIENCE),
            [true; 2],
            "a group without listeners"
        );
    }
}

/// The node of a querier gets all groups and reports.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn multicast_router_gets_all_groups() {
    let world = cluster(3, 1, &[]);
    let mut bench = Bench::new(&world.pods);
    let _second = join(&world.pods[1]);
    let frame: fn(&Pod, u8) -> Vec<u8> = |pod, mark| to_v4(GROUP, pod, mark);
    eventually("it reaches the second node alone", || {
        bench.arrives(frame) == [true, false]
    });
    let router = packets(&world.pods[2].netns, IFNAME);
    let mac: Mac = world.pods[2].mac;
    router
        .send(&wire::membership::igmp_general_query(mac, 10, 125))
        .unwrap();
    eventually("it reaches the router, too", || {
        bench.arrives(frame) == [true, true]
    });
}
