//! The machine has to forward packets that leave the overlay.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use hostnet::link::VethRequest;
use hostnet::netlink::Netlink;
use hostnet::netns::NetNs;
use hostnet::route::Route;
use hostnet::sysctl;
use lab::interrupt::Interrupt;
use lab::layout::{IFNAME, Layout};
use lab::probe::ping::Pinger;
use lab::progress::Progress;
use lab::world::{World, WorldOptions};
use nix::sys::signal::Signal;
use wire::Mac;
use wire::checksum::{self, PROTOCOL_ICMPV6};
use wire::ethernet::{self, ETHERTYPE_IPV6};

use crate::cluster::{
    Stranger, WEFT, cluster, counter, eventually, nft, packets, pings, sh, unique,
};
use crate::forbidden::Forbidden;
use crate::outside::delete_pod;

const V4: &str = "net/ipv4/ip_forward";
const V6: &str = "net/ipv6/conf/all/forwarding";

fn set(netns: &NetNs, name: &str, value: &str) {
    netns.run(|| sysctl::write(name, value)).unwrap().unwrap();
}

fn is(netns: &NetNs, name: &str, value: &str) -> bool {
    netns.run(|| sysctl::read(name)).unwrap().unwrap() == value
}

/// `sysctl --system` disables forwarding on some distributions. The default route from router
/// advertisements must survive when the router enables it again.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn forwarding_is_restored_with_the_default_route() {
    let mut world = cluster(1, 1, &["--range", "fd00:77::/64"]);
    let netns = NetNs::open(&NetNs::path(&world.nodes[0].layout.netns)).unwrap();
    let node = &netns;
    let accept_ra = sysctl::interface(sysctl::Family::V6, IFNAME, "accept_ra");
    let future = sysctl::interface(sysctl::Family::V6, "default", "accept_ra");
    set(node, &accept_ra, "1");
    set(node, &future, "1");
    set(node, V6, "0");
    let gateway = Stranger::join(&world, 100);
    packets(&gateway.netns, IFNAME)
        .send(&advertisement())
        .unwrap();
    let has_default = || {
        let routes = Netlink::open_in(node).unwrap().routes(None).unwrap();
        routes
            .iter()
            .any(|route| route.dst == "::/0".parse().unwrap())
    };
    eventually("the default route is learned", has_default);
    eventually("the machine forwards", || is(node, V6, "2"));
    assert!(has_default() && is(node, &accept_ra, "2"));
    // Also for interfaces that come later.
    sh(node, "ip link add late type veth");
    let late = sysctl::interface(sysctl::Family::V6, "late", "accept_ra");
    assert!(is(node, &late, "2"));

    // The host's settings are applied again. weft leaves alone what it has not made a router.
    sh(node, "ip link add own type veth peer name off");
    let of = |name, setting| sysctl::interface(sysctl::Family::V6, name, setting);
    let untouched = [("own", "1"), ("off", "0")].map(|(name, forwarding)| {
        set(node, &of(name, "forwarding"), forwarding);
        of(name, "accept_ra")
    });
    let restored = [&accept_ra, &late, &future];
    for setting in untouched.iter().chain(restored) {
        set(node, setting, "1");
    }
    eventually("advertisements are accepted again", || {
        restored.iter().all(|setting| is(node, setting, "2"))
    });
    assert!(untouched.iter().all(|setting| is(node, setting, "1")));
    sh(node, "ip -6 route flush default");
    packets(&gateway.netns, IFNAME)
        .send(&advertisement())
        .unwrap();
    eventually("the default route is learned again", has_default);

    delete_pod(&world, 0);
    world.end_router(0, Signal::SIGTERM).unwrap();
    assert!(is(node, V6, "0") && is(node, &accept_ra, "1") && has_default());
    assert!(is(node, &late, "1") && is(node, &future, "1"));
}

/// A router advertisement for a default route with a lifetime of half an hour (RFC 4861 §4.2).
fn advertisement() -> Vec<u8> {
    let from: Ipv6Addr = "fe80::1".parse().unwrap();
    let all: Ipv6Addr = "ff02::1".parse().unwrap();
    let mut icmp = [134, 0, 0, 0, 64, 0, 0x07, 0x08, 0, 0, 0, 0, 0, 0, 0, 0];
    let pseudo = checksum::pseudo_header_v6(from, all, PROTOCOL_ICMPV6, 16);
    let sum = !checksum::fold(checksum::sum(pseudo, &icmp));
    icmp[2..4].copy_from_slice(&sum.to_be_bytes());
    let to = Mac([0x33, 0x33, 0, 0, 0, 1]);
    [
        &ethernet::header(to, Mac([2, 0, 0, 0, 0, 1]), ETHERTYPE_IPV6)[..],
        &[0x60, 0, 0, 0, 0, 16, PROTOCOL_ICMPV6, 255],
        &from.octets(),
        &all.octets(),
        &icmp,
    ]
    .concat()
}

/// In most containers, `/proc/sys` is read-only.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn disabled_forwarding_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let weft = dir.path().join("weft");
    let script = format!(
        "#!/bin/sh\nexec unshare --mount sh -c 'mount --bind -o ro /proc/sys /proc/sys && exec {WEFT} \"$@\"' weft \"$@\"\n"
    );
    fs::write(&weft, script).unwrap();
    fs::set_permissions(&weft, Permissions::from_mode(0o755)).unwrap();
    let options = WorldOptions {
        layout: Layout {
            name: unique("wt"),
            nodes: 1,
            pods: 1,
            underlay_mtu: 1500,
            underlay: lab::layout::Families::Ipv4,
        },
        weft,
        cni: Some(WEFT.into()),
        detached: false,
        // The script needs the CAP_SYS_ADMIN of a supervisor.
        supervised: true,
        policies: None,
        encrypted: false,
        router_args: Vec::<OsString>::new(),
    };
    let world = World::build(&options, &Interrupt::default(), &mut Progress::silent()).unwrap();
    let told = || {
        let conditions = world.nodes[0].status().unwrap().conditions;
        let mut conditions = conditions.iter();
        conditions.any(|one| {
            let command = "run: sysctl -w net.ipv4.ip_forward=1";
            one.harm_to_pods().is_some() && one.message.contains(command)
        })
    };
    set(&world.nodes[0].netns, V4, "0");
    eventually("the status shows the command", told);
    set(&world.nodes[0].netns, V4, "1");
    eventually("it is over", || !told());
    // As systemd-networkd does.
    set(&world.nodes[0].netns, &of_interface(IFNAME), "0");
    eventually("the status names the setting", || {
        let conditions = world.nodes[0].status().unwrap().conditions;
        let mut messages = conditions.iter().map(|one| &one.message);
        messages.any(|text| text.contains("sysctl -w net.ipv4.conf.eth0.forwarding=1"))
    });
}

fn of_interface(name: &str) -> String {
    sysctl::interface(sysctl::Family::V4, name, "forwarding")
}

/// A host with two networks must not become a router between them, unless somebody else wants it.
#[test]
#[ignore = "needs namespaces: .ci/full"]
fn node_forwards_for_pods_only() {
    let mut world = cluster(1, 1, &[]);
    let left = Stranger::join(&world, 100);
    let right = Ipv4Addr::new(198, 51, 100, 7);
    let (name, far) = (unique("wr"), "198.51.100.7/24");
    let other = NetNs::create(&name).unwrap();
    let node = NetNs::open(&NetNs::path(&world.nodes[0].layout.netns)).unwrap();
    let request = VethRequest {
        host_up: true,
        peer_ns: Some(&other),
        ..VethRequest::new("eth1", "eth0", 1500)
    };
    Netlink::open_in(&node).unwrap().add_veth(&request).unwrap();
    for (netns, interface, address) in [(&node, "eth1", "198.51.100.1/24"), (&other, "eth0", far)] {
        let mut netlink = Netlink::open_in(netns).unwrap();
        let index = netlink.link(interface).unwrap().unwrap().index;
        netlink
            .add_address(index, address.parse().unwrap())
            .unwrap();
        netlink.set_up(index).unwrap();
    }
    for (netns, gateway) in [
        (&left.netns, world.nodes[0].layout.address),
        (&other, Ipv4Addr::new(198, 51, 100, 1)),
    ] {
        let mut netlink = Netlink::open_in(netns).unwrap();
        let eth0 = netlink.link(IFNAME).unwrap().unwrap().index;
        netlink
            .add_route(&Route::default_via(gateway.into(), eth0))
            .unwrap();
    }
    let dropped = |world: &World| {
        let status = world.nodes[0].status().unwrap();
        counter(&status, "drop_stranger_forwarded")
    };
    let forwards_for_pods = |world: &World| {
        eventually("pods reach both networks", || {
            let reaches = |to| pings(&world.pods[0].netns, to, 56);
            reaches(left.address) && reaches(right)
        });
        let before = dropped(world);
        let leaks = Forbidden::sources(&other, [left.address]);
        let mut stranger = Pinger::open(&left.netns, 78).unwrap();
        let answer = stranger.ping(right, 56, Duration::from_millis(100));
        assert!(!matches!(answer, Ok(Some(_))), "strangers are forwarded");
        eventually("the ping is dropped", || dropped(world) > before);
        leaks.assert_none();
        // Docker looks at it.
        assert!(is(&node, V4, "0"));
    };
    // It applies to all interfaces.
    set(&node, V4, "0");
    forwards_for_pods(&world);
    for interface in ["weft", "eth1"] {
        set(&node, &of_interface(interface), "0");
        forwards_for_pods(&world);
    }
    for names in [["eth1", "lan1"], ["lan1", "eth1"]] {
        let mut netlink = Netlink::open_in(&node).unwrap();
        let index = netlink.link(names[0]).unwrap().unwrap().index;
        netlink.set_down(index).unwrap();
        netlink.rename(index, names[1]).unwrap();
        netlink.set_up(index).unwrap();
        let before = dropped(&world);
        let mut stranger = Pinger::open(&left.netns, 79).unwrap();
        eventually("the rules have the new name", || {
            // Until then, it may be answered.
            let _ = stranger.ping(right, 56, Duration::from_millis(100));
            dropped(&world) > before
        });
        forwards_for_pods(&world);
    }
    world.end_router(0, Signal::SIGKILL).unwrap();
    world.start_router_again(0, &[]).unwrap();
    eventually("the router is back", || {
        world.nodes[0].status().is_ok_and(|s| s.ipam.ready)
    });
    forwards_for_pods(&world);

    // A redirected connection is wanted.
    let redirect = "table ip ports { chain in {
        type nat hook prerouting priority -100
        ip daddr 203.0.113.1 dnat to 198.51.100.7;
    }; }";
    nft(&node, redirect);
    assert!(pings(&left.netns, Ipv4Addr::new(203, 0, 113, 1), 56));

    set(&node, V4, "1");
    eventually("somebody else has enabled it", || {
        pings(&left.netns, right, 56)
    });
    set(&node, V4, "0");
    forwards_for_pods(&world);

    delete_pod(&world, 0);
    world.end_router(0, Signal::SIGTERM).unwrap();
    for interface in [IFNAME, "eth1"] {
        assert!(is(&node, &of_interface(interface), "0"), "{interface}");
    }
    NetNs::remove(&name).unwrap();
}
