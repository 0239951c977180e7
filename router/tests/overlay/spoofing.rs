//! Pods that send from forged addresses or pretend to be routers.

use std::net::{Ipv4Addr, Ipv6Addr};

use hostnet::netlink::Netlink;
use hostnet::packet::PacketSocket;
use lab::world::{Pod, World};
use wire::Mac;

use crate::cluster::{
    PATIENCE, assert_all_reach, cluster, counter, eventually, packets, receive, v4,
};

const MARK: &[u8] = b"are you sure that it was me?";
const NOBODY: Mac = Mac([2, 0, 0, 0, 0, 0x99]);

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn pods_cannot_use_forged_addresses() {
    let mut world = cluster(1, 2, &["--spoof-guard", "on"]);
    assert_all_reach(&world);
    try_everything(&world);
    // After a restart, the router applies the same rules (I7).
    world
        .end_router(0, nix::sys::signal::Signal::SIGKILL)
        .unwrap();
    world.start_router_again(0, &[]).unwrap();
    eventually("the router is back", || {
        world.nodes[0].status().is_ok_and(|s| s.ipam.ready)
    });
    assert_all_reach(&world);
    try_everything(&world);
}

fn try_everything(world: &World) {
    let [bad, good] = &world.pods[..] else {
        panic!("two pods")
    };
    let mut sender = packets(&bad.netns, "eth0");
    let mut receiver = packets(&good.netns, "eth0");
    let own = udp4(bad.mac, good.mac, v4(bad), v4(good));
    let target: Ipv6Addr = "fd00::1".parse().unwrap();
    let link_local: Ipv6Addr = "fe80::1".parse().unwrap();
    let cases = [
        ("pod_spoofed_mac", udp4(NOBODY, good.mac, v4(bad), v4(good))),
        ("pod_spoofed_mac", other(NOBODY, good.mac)),
        ("pod_spoofed_mac", arp(bad.mac, NOBODY, v4(bad), good)),
        ("pod_spoofed_address", arp(bad.mac, bad.mac, v4(good), good)),
        (
            "pod_spoofed_address",
            udp4(bad.mac, good.mac, Ipv4Addr::new(10, 40, 1, 2), v4(good)),
        ),
        (
            "pod_spoofed_address",
            icmp6(bad.mac, good.mac, target, 128, None),
        ),
        (
            "pod_spoofed_address",
            icmp6(bad.mac, good.mac, link_local, 136, Some(target)),
        ),
        (
            "pod_router_advertisement",
            icmp6(bad.mac, good.mac, link_local, 134, None),
        ),
    ];
    for (number, (reason, frame)) in cases.iter().enumerate() {
        let before = dropped(world, reason);
        sender.send(frame).unwrap();
        let arrived = arrives(&mut receiver, &mut sender, frame, &own);
        assert!(!arrived, "case {number}: {reason}");
        assert_eq!(
            dropped(world, reason),
            before + 1,
            "case {number}: {reason}"
        );
    }
    // Valid frames pass: from its own address, address probes, and frames that are not IP.
    for frame in [
        own.clone(),
        other(bad.mac, good.mac),
        arp(bad.mac, bad.mac, Ipv4Addr::UNSPECIFIED, good),
        icmp6(bad.mac, good.mac, link_local, 135, Some(target)),
        icmp6(
            bad.mac,
            good.mac,
            Ipv6Addr::UNSPECIFIED,
            135,
            Some(link_local),
        ),
    ] {
        sender.send(&frame).unwrap();
        let found = receive(&mut receiver, PATIENCE, |f| f == frame);
        assert!(found.is_some(), "{frame:02x?} did not arrive");
    }
}

/// All ways to claim an address, by ARP and by neighbour discovery. The link-local address that
/// follows from a MAC address belongs to the interface with that MAC address, also on other nodes.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn pods_cannot_claim_addresses_of_others() {
    let world = cluster(1, 2, &["--spoof-guard", "on"]);
    let [bad, good] = &world.pods[..] else {
        panic!("two pods")
    };
    let mut node = Netlink::open_in(&world.nodes[0].netns).unwrap();
    let bridge = node.link("weft").unwrap().unwrap().mac;
    // Reproducible MAC addresses of pods that are elsewhere.
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let elsewhere = std::iter::repeat_with(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        let [a, b, c, d, e, f, ..] = state.to_be_bytes();
        Mac::local([a, b, c, d, e, f])
    });
    let others: Vec<_> = [good.mac, bridge]
        .into_iter()
        .chain(elsewhere.take(10))
        .collect();
    let opaque: Ipv6Addr = "fe80::8c1f:4a5b:9d3e:771".parse().unwrap();
    let elsewhere = Ipv4Addr::new(10, 47, 200, 1);
    let forged = others
        .iter()
        .flat_map(|mac| claims_by_ndp(bad.mac, good.mac, link_local(*mac)))
        .chain(
            [v4(good), elsewhere]
                .map(|ip| claims_by_arp(bad.mac, good.mac, ip))
                .concat(),
        );
    let valid = [link_local(bad.mac), opaque]
        .into_iter()
        .flat_map(|ip| claims_by_ndp(bad.mac, good.mac, ip))
        .chain(claims_by_arp(bad.mac, good.mac, v4(bad)));
    let own = udp4(bad.mac, good.mac, v4(bad), v4(good));
    let mut sender = packets(&bad.netns, "eth0");
    let mut receiver = packets(&good.netns, "eth0");
    let before = dropped(&world, "pod_spoofed_address");
    let mut count = 0;
    for frame in forged {
        sender.send(&frame).unwrap();
        let arrived = arrives(&mut receiver, &mut sender, &frame, &own);
        assert!(!arrived, "{frame:02x?}");
        count += 1;
    }
    assert_eq!(dropped(&world, "pod_spoofed_address"), before + count);
    for frame in valid {
        sender.send(&frame).unwrap();
        let arrived = arrives(&mut receiver, &mut sender, &frame, &own);
        assert!(arrived, "{frame:02x?}");
        // The frame that `arrives` has sent.
        receive(&mut receiver, PATIENCE, |f| f == own).unwrap();
    }
}

/// An advertisement, a solicitation from the address, and a probe before taking it.
fn claims_by_ndp(source: Mac, destination: Mac, address: Ipv6Addr) -> [Vec<u8>; 3] {
    let sender = link_local(source);
    let target: Ipv6Addr = "fe80::1".parse().unwrap();
    [
        icmp6(source, destination, sender, 136, Some(address)),
        icmp6(source, destination, address, 135, Some(target)),
        icmp6(
            source,
            destination,
            Ipv6Addr::UNSPECIFIED,
            135,
            Some(address),
        ),
    ]
}

/// A request, an answer, and both as announcements to all.
fn claims_by_arp(source: Mac, destination: Mac, address: Ipv4Addr) -> Vec<Vec<u8>> {
    let operations = [1, 2].into_iter();
    let targets = [Ipv4Addr::new(10, 32, 0, 99), address];
    let claims = operations.flat_map(|operation| targets.map(|target| (operation, target)));
    claims
        .map(|(operation, target)| {
            [
                &ethernet(source, destination, 0x0806)[..],
                &[0, 1, 8, 0, 6, 4, 0, operation],
                &source.0,
                &address.octets(),
                &[0; 6],
                &target.octets(),
            ]
            .concat()
        })
        .collect()
}

/// The link-local address that follows from a MAC address (RFC 4291 appendix A).
fn link_local(Mac([a, b, c, d, e, f]): Mac) -> Ipv6Addr {
    let identifier = [a ^ 2, b, c, 0xff, 0xfe, d, e, f];
    let address = [[0xfe, 0x80, 0, 0, 0, 0, 0, 0], identifier].concat();
    Ipv6Addr::from(<[u8; 16]>::try_from(address).unwrap())
}

/// Without the guard, a pod may contain other machines, but must not announce routes.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn without_spoof_guard_only_router_advertisements_are_dropped() {
    let world = cluster(1, 2, &[]);
    let [bad, good] = &world.pods[..] else {
        panic!("two pods")
    };
    let mut sender = packets(&bad.netns, "eth0");
    let mut receiver = packets(&good.netns, "eth0");
    let passes = udp4(NOBODY, good.mac, Ipv4Addr::new(10, 40, 1, 2), v4(good));
    let advert = icmp6(bad.mac, good.mac, "fe80::1".parse().unwrap(), 134, None);
    sender.send(&advert).unwrap();
    assert!(!arrives(&mut receiver, &mut sender, &advert, &passes));
    assert_eq!(dropped(&world, "pod_router_advertisement"), 1);
}

/// Linux removes all tags with VLAN ID 0, so such tags could hide a forged packet.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn tags_with_vlan_id_0_hide_nothing() {
    for guard in ["on", "off"] {
        let world = cluster(1, 2, &["--spoof-guard", guard]);
        let [bad, good] = &world.pods[..] else {
            panic!("two pods")
        };
        let sender = packets(&bad.netns, "eth0");
        let mut receiver = packets(&good.netns, "eth0");
        let own = udp4(bad.mac, good.mac, v4(bad), v4(good));
        let lies = [
            icmp6(bad.mac, good.mac, "fe80::1".parse().unwrap(), 134, None),
            arp(bad.mac, bad.mac, v4(good), good),
            udp4(bad.mac, good.mac, Ipv4Addr::new(10, 40, 1, 2), v4(good)),
        ];
        for (lie, outer, tags) in lies.iter().flat_map(|lie| {
            let types = [0x8100, 0x88a8].into_iter();
            types.flat_map(move |outer| (1..=4).map(move |tags| (lie, outer, tags)))
        }) {
            // The priority is not part of the VLAN ID.
            let frame = tagged(
                lie,
                &[(outer, 0xe000), (0x8100, 0), (0x88a8, 0), (0x8100, 0)][..tags],
            );
            let before = dropped(&world, "pod_priority_tag");
            sender.send(&frame).unwrap();
            sender.send(&own).unwrap();
            // The receiving kernel removes tags before the test sees the frame.
            let first = receive(&mut receiver, PATIENCE, |f| {
                f.ends_with(&lie[14..]) || f == own
            });
            let what = format!("guard {guard}, {tags} tags, {outer:#x}: {frame:02x?}");
            assert_eq!(first.expect("the good frame arrives"), own, "{what}");
            assert_eq!(dropped(&world, "pod_priority_tag"), before + 1, "{what}");
        }
        // Pods may use other VLANs.
        let frame = tagged(&other(bad.mac, good.mac), &[(0x8100, 42), (0x8100, 0)]);
        sender.send(&frame).unwrap();
        let found = receive(&mut receiver, PATIENCE, |f| f.ends_with(MARK));
        assert!(found.is_some(), "VLAN 42 does not pass");
    }
}

/// Adds these tags to a frame, the outer one first, each with its type.
fn tagged(frame: &[u8], tags: &[(u16, u16)]) -> Vec<u8> {
    let tags = tags
        .iter()
        .flat_map(|(kind, control)| [kind.to_be_bytes(), control.to_be_bytes()].concat());
    [&frame[..12], &tags.collect::<Vec<_>>(), &frame[12..]].concat()
}

/// Whether a frame arrives before a valid one that is sent after it.
fn arrives(
    receiver: &mut PacketSocket,
    sender: &mut PacketSocket,
    frame: &[u8],
    good: &[u8],
) -> bool {
    sender.send(good).unwrap();
    let first = receive(receiver, PATIENCE, |f| f == frame || f == good);
    first.expect("the good frame arrives") == frame
}

fn dropped(world: &World, reason: &str) -> u64 {
    let status = world.nodes[0].status().unwrap();
    counter(&status, &format!("drop_{reason}"))
}

fn ethernet(source: Mac, destination: Mac, ethertype: u16) -> Vec<u8> {
    [&destination.0[..], &source.0, &ethertype.to_be_bytes()].concat()
}

/// A frame with an experimental EtherType (IEEE 802).
fn other(source: Mac, destination: Mac) -> Vec<u8> {
    [ethernet(source, destination, 0x88b5), MARK.to_vec()].concat()
}

fn udp4(source: Mac, destination: Mac, from: Ipv4Addr, to: Ipv4Addr) -> Vec<u8> {
    let length = u16::try_from(8 + MARK.len()).unwrap();
    let mut header = [
        &[0x45, 0][..],
        &(20 + length).to_be_bytes(),
        &[0, 0, 0x40, 0, 64, 17, 0, 0],
        &from.octets(),
        &to.octets(),
    ]
    .concat();
    let checksum = wire::checksum::checksum(&header);
    header[10..12].copy_from_slice(&checksum.to_be_bytes());
    // Without a UDP checksum.
    let udp = [&[0, 9, 0, 9][..], &length.to_be_bytes(), &[0, 0], MARK].concat();
    [ethernet(source, destination, 0x0800), header, udp].concat()
}

fn arp(source: Mac, sender: Mac, address: Ipv4Addr, to: &Pod) -> Vec<u8> {
    [
        &ethernet(source, to.mac, 0x0806)[..],
        &[0, 1, 8, 0, 6, 4, 0, 1],
        &sender.0,
        &address.octets(),
        &[0; 6],
        &v4(to).octets(),
    ]
    .concat()
}

/// An ICMPv6 message to all nodes. Its checksum is invalid, so that no kernel reacts to it.
fn icmp6(
    source: Mac,
    destination: Mac,
    from: Ipv6Addr,
    kind: u8,
    target: Option<Ipv6Addr>,
) -> Vec<u8> {
    let target = target.unwrap_or(Ipv6Addr::UNSPECIFIED);
    let body = [&[kind, 0, 0xba, 0xad, 0, 0, 0, 0][..], &target.octets()].concat();
    let all: Ipv6Addr = "ff02::1".parse().unwrap();
    let length = u16::try_from(body.len()).unwrap();
    [
        &ethernet(source, destination, 0x86dd)[..],
        &[0x60, 0, 0, 0],
        &length.to_be_bytes(),
        &[58, 255],
        &from.octets(),
        &all.octets(),
        &body,
    ]
    .concat()
}
