//! Frames between pods of different nodes that the kernel switches without the router.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use control::{KernelPathStatus, NextHop};
use hostnet::packet::PacketSocket;
use lab::layout::{Families, IFNAME};
use lab::probe::port::dropped_at_pods;
use lab::world::World;
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use wire::{Mac, Vni, ethernet, vxlan};

use crate::cluster::{
    PATIENCE, Stranger, assert_all_reach, cluster, cluster_over, counter, eventually, nft, packets,
    pings, pings_soon, receive, sh, v4,
};
use crate::datagrams::Datagrams;
use crate::encrypted::{MARK, Password, capture, holding, status};
use crate::flow::Flow;
use crate::stream::{MB, assert_streams};
use crate::verbs::try_weft;

pub(crate) const VXLAN: Option<NextHop> = Some(NextHop::Vxlan);
/// An ethertype for experiments (IEEE 802 §9.2) that weft does not use.
const EXPERIMENT: u16 = 0x88b7;
/// Wait for a frame that must not arrive.
const QUIET: Duration = Duration::from_millis(500);
const FDB: &str = "bridge fdb show dev weft-vx";

/// The path from one node to another.
pub(crate) fn path(world: &World, from: usize, to: usize) -> Option<KernelPathStatus> {
    let status = world.nodes[from].status().ok()?;
    let name = &world.nodes[to].layout.name;
    let peer = status.peers.into_iter().find(|peer| peer.name == *name)?;
    peer.kernel
}

/// Waits until pods' packets between the first two nodes take this next hop.
pub(crate) fn settle(world: &World, hop: Option<NextHop>) {
    let uses = |from, to| path(world, from, to).is_some_and(|path| path.next_hop == hop);
    eventually(&format!("the next hop is {hop:?}"), || {
        uses(0, 1) && uses(1, 0)
    });
}

/// Sends datagrams with a mark from the first pod to the last.
pub(crate) fn send_marks(world: &World) {
    let (from, to) = (&world.pods[0], world.pods.last().unwrap());
    let socket = from.netns.run(|| UdpSocket::bind((v4(from), 0)));
    let socket = socket.unwrap().unwrap();
    for _ in 0..20 {
        socket.send_to(MARK, (v4(to), 9)).unwrap();
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// The UDP ports of captured packets with the mark.
fn carriers(frames: &[Vec<u8>]) -> Vec<u16> {
    let marked = frames
        .iter()
        .filter(|frame| holding(&[(*frame).clone()], MARK) > 0);
    // Without a listener, the pod answers by ICMP.
    let marked = marked.filter(|frame| frame[23] == 17);
    let carriers = marked.map(|frame| u16::from_be_bytes([frame[36], frame[37]]));
    let mut carriers: Vec<_> = carriers.collect();
    carriers.dedup();
    carriers
}

/// Waits until all marks cross the underlay to this port. Returns captures of the first two TAPs
/// that begin before these marks.
pub(crate) fn await_carrier(world: &mut World, port: u16) -> [PacketSocket; 2] {
    let mut taps = None;
    eventually(&format!("the marks go to port {port}"), || {
        taps = Some([0, 1].map(|node| packets(&world.nodes[node].netns, "weft-tap")));
        let seen = carriers(&capture(world, 0, |world| send_marks(world)));
        println!("the marks go to {seen:?}: {:?}", path(world, 0, 1));
        seen == [port]
    });
    taps.unwrap()
}

fn reason(world: &World, from: usize, to: usize) -> String {
    let reason = path(world, from, to).and_then(|path| path.reason);
    reason.unwrap_or_default()
}

/// A frame that is no IP packet.
fn frame(to: Mac, from: Mac, number: u8) -> Vec<u8> {
    [&ethernet::header(to, from, EXPERIMENT)[..], &[number; 46]].concat()
}

fn is_experiment(frame: &[u8]) -> bool {
    frame.get(12..14) == Some(&EXPERIMENT.to_be_bytes())
}

/// Asserts that each other pod gets each of the first pod's floods once (I3).
#[track_caller]
fn assert_floods_once(world: &World, receivers: &[usize], destinations: &[Mac]) {
    let (from, sender) = (world.pods[0].mac, packets(&world.pods[0].netns, IFNAME));
    let open = |pod: &usize| packets(&world.pods[*pod].netns, IFNAME);
    let mut sockets: Vec<_> = receivers.iter().map(open).collect();
    for (number, to) in (0..6).zip(destinations.iter().cycle()) {
        sender.send(&frame(*to, from, number)).unwrap();
        for socket in &mut sockets {
            let arrived = receive(socket, PATIENCE, is_experiment);
            assert_eq!(arrived, Some(frame(*to, from, number)));
        }
        // Long enough for the rules to forget the last flood.
        let late = receive(&mut sockets[0], Duration::from_millis(100), is_experiment);
        assert_eq!(late, None);
    }
}

const GROUPS: [Mac; 2] = [Mac::BROADCAST, Mac([3, 0, 0, 0, 0, 7])];
const FLOODED: [Mac; 3] = [GROUPS[0], GROUPS[1], Mac([2, 0, 0, 0, 0, 7])];

#[test]
#[ignore = "needs namespaces: .ci/test"]
fn the_kernel_switches_any_unicast_frame_and_the_router_sees_none() {
    let mut world = cluster(2, 1, &[]);
    settle(&world, VXLAN);
    assert_all_reach(&world);
    let before = status(&world, 0);
    let mut taps = await_carrier(&mut world, 6786);
    let [from, to] = [0, 1].map(|pod| &world.pods[pod]);
    let (mut socket, sent) = (packets(&to.netns, IFNAME), frame(to.mac, from.mac, 1));
    packets(&from.netns, IFNAME).send(&sent).unwrap();
    assert_eq!(receive(&mut socket, PATIENCE, is_experiment), Some(sent));
    for tap in &mut taps {
        while let Some(packet) = tap.recv(Duration::ZERO).unwrap() {
            let is_marked = holding(&[packet.bytes.to_vec()], MARK) > 0;
            assert!(!is_marked && !is_experiment(packet.bytes));
        }
    }
    // The traffic of a link is that of all its paths, and status knows the kernel's addresses (I8).
    let sent = |status: &control::Status| status.peers[0].tx_frames;
    eventually("the frames are counted", || {
        sent(&status(&world, 0)) >= sent(&before) + 20
    });
    let mut macs = status(&world, 0).macs.into_iter();
    let learned = macs.find(|entry| entry.mac == to.mac).unwrap();
    assert_eq!(learned.port, world.nodes[1].layout.name);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i3_floods_arrive_once_with_and_without_routers() {
    let mut world = cluster(3, 1, &[]);
    world.end_router(2, Signal::SIGTERM).unwrap();
    world
        .start_router_again(2, &["--datapath", "userspace"])
        .unwrap();
    settle(&world, VXLAN);
    for (from, to, expected) in [
        (0, 2, "has --datapath userspace"),
        (2, 0, "--datapath is userspace"),
    ] {
        eventually(expected, || reason(&world, from, to).contains(expected));
    }
    assert_all_reach(&world);
    assert_floods_once(&world, &[1, 2], &FLOODED);
    for (signal, flooded) in [(Signal::SIGKILL, &GROUPS[..]), (Signal::SIGTERM, &FLOODED)] {
        world.end_router(0, signal).unwrap();
        eventually("the kernel floods", || {
            sh(&world.pods[0].netns, "ip neigh flush all");
            pings_soon(&world.pods[0].netns, v4(&world.pods[1]), 56)
        });
        assert_floods_once(&world, &[1], flooded);
        world.start_router_again(0, &[]).unwrap();
        settle(&world, VXLAN);
        assert_all_reach(&world);
        assert_floods_once(&world, &[1, 2], &FLOODED);
    }
}

fn nobody_notices_that_routers_restart(underlay: Families, args: &[&str]) {
    let mut world = cluster_over(
        underlay,
        (2, 3),
        1500,
        &[args, &["--range", "dual"]].concat(),
    );
    settle(&world, VXLAN);
    let flow = Flow::start(&world.pods[0], &world.pods[3]);
    for node in [0, 1] {
        world.end_router(node, Signal::SIGKILL).unwrap();
    }
    // These have never talked to each other.
    let (from, to) = (&world.pods[2], &world.pods[5]);
    for address in to.addresses() {
        let listener = to.netns.run(|| TcpListener::bind((address, 0)));
        let listener = listener.unwrap().unwrap();
        let connect = || TcpStream::connect_timeout(&listener.local_addr()?, PATIENCE);
        let connected = from.netns.run(connect).unwrap();
        connected.expect("a new connection without a router");
    }
    flow.assert_continues("without routers");
    for node in [0, 1] {
        world.start_router_again(node, &[]).unwrap();
    }
    settle(&world, VXLAN);
    for node in [0, 1] {
        // As an update does.
        world.end_router(node, Signal::SIGTERM).unwrap();
        world.start_router_again(node, &[]).unwrap();
        settle(&world, VXLAN);
    }
    // A router that gets no CPU.
    world.signal_router(1, Signal::SIGSTOP).unwrap();
    eventually("the link is down", || {
        !status(&world, 0).peers[0].state.is_open()
    });
    assert_eq!(path(&world, 0, 1).unwrap().next_hop, VXLAN);
    world.signal_router(1, Signal::SIGCONT).unwrap();
    eventually("the link is up", || {
        status(&world, 0).peers[0].state.is_open()
    });
    flow.end();
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i7_nobody_notices_that_routers_restart() {
    nobody_notices_that_routers_restart(Families::Ipv4, &[]);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i7_nobody_notices_a_restart_with_a_password_over_ipv6() {
    let password = Password::new("a long password for tests\n");
    let args = [&password.args()[..], &["--encryption", "off"]].concat();
    nobody_notices_that_routers_restart(Families::Ipv6, &args);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn the_router_carries_frames_while_the_devices_port_is_closed() {
    let world = cluster(2, 1, &[]);
    settle(&world, VXLAN);
    let flow = Flow::start(&world.pods[0], &world.pods[1]);
    let closed = "chain own { type filter hook input priority 0; udp dport 6786 drop; }";
    nft(
        &world.nodes[1].netns,
        &format!("table inet own {{ {closed}; }}"),
    );
    settle(&world, None);
    flow.assert_continues("by the router");
    assert!(reason(&world, 0, 1).contains("UDP 6786"));
    assert_floods_once(&world, &[1], &FLOODED);
    let datagrams = Datagrams::start(&world.pods[0], &world.pods[1], 0).unwrap();
    nft(&world.nodes[1].netns, "delete table inet own");
    settle(&world, VXLAN);
    datagrams.end(0).unwrap();
    flow.end();
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn the_status_names_a_port_that_is_in_use() {
    let mut world = cluster(2, 1, &[]);
    world.end_router(0, Signal::SIGTERM).unwrap();
    sh(&world.nodes[0].netns, "ip link delete weft-vx");
    let other = world.nodes[0].netns.run(|| UdpSocket::bind("0.0.0.0:6786"));
    let other = other.unwrap().unwrap();
    world.start_router_again(0, &[]).unwrap();
    let is_named = || {
        let reason = path(&world, 0, 1).and_then(|path| path.reason);
        reason.is_some_and(|reason| reason.contains("may use UDP port 6786"))
    };
    eventually("the reason names the port", is_named);
    for _ in 0..30 {
        assert!(is_named());
        assert_all_reach(&world);
        std::thread::sleep(Duration::from_millis(200));
    }
    drop(other);
    settle(&world, VXLAN);
}

/// As on a host that sends marked packets to a VPN.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn the_mark_of_a_packet_does_not_route_the_outer_one() {
    let world = cluster(2, 1, &[]);
    settle(&world, VXLAN);
    let node = &world.nodes[0].netns;
    let marking = "sysctl -qe net.bridge.bridge-nf-call-iptables=1
        ip rule add fwmark 7 ipproto udp dport 6786 prohibit
        nft 'table ip own { chain own { type filter hook postrouting priority 200
            oifname weft meta mark set 7; }; }'";
    sh(node, marking);
    for from in [&world.pods[0].netns, node] {
        assert!(pings(from, v4(&world.pods[1]), 56));
    }
    assert_eq!(path(&world, 0, 1).unwrap().next_hop, VXLAN);
}

/// The probes do not cross the bridge.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_firewall_on_the_bridge_that_knows_only_the_tap_ends_the_path() {
    let world = cluster(2, 1, &[]);
    settle(&world, VXLAN);
    let rules = "type filter hook forward priority 0; policy drop
        iifname \"weft-tap\" accept; iifname \"vw*\" accept";
    let node = &world.nodes[0].netns;
    nft(
        node,
        &format!("table bridge own {{ chain own {{ {rules}; }}; }}"),
    );
    settle(&world, None);
    assert_all_reach(&world);
    let reason = reason(&world, 0, 1);
    sh(node, reason.split_once("run: ").expect(&reason).1);
    settle(&world, VXLAN);
    assert_all_reach(&world);
}

/// A host may lack the module, and it ignores frames with a VLAN tag.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn gso_frames_arrive_without_br_netfilter() {
    let world = cluster(2, 1, &[]);
    settle(&world, VXLAN);
    assert_all_reach(&world);
    let (node, from, to) = (&world.nodes[1].netns, &world.pods[0], &world.pods[1]);
    // The router would restore the bridge's option.
    world.signal_router(1, Signal::SIGSTOP).unwrap();
    let without = "sysctl -qe net.bridge.bridge-nf-call-iptables=0
        ip link set weft type bridge nf_call_iptables 0";
    sh(node, without);
    let before = dropped_at_pods(node).unwrap();
    assert_streams(&from.netns, &to.netns, v4(to).into(), MB);
    world.signal_router(1, Signal::SIGCONT).unwrap();
    assert_eq!(dropped_at_pods(node).unwrap(), before);
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn a_damaged_device_is_repaired() {
    let world = cluster(2, 1, &[]);
    let node = &world.nodes[0].netns;
    let describe = "set +e
        ip -d link show weft-vx 2>&1 | grep -oE '(isolated|flood|learning) (on|off)|mtu [0-9]+|,UP|NOARP|nolearning'
        ethtool -k weft-vx 2>&1 | grep generic-receive
        ip -br address show weft-vx 2>&1 | grep -o '169.*'; bridge fdb show dev weft-vx 2>&1 | grep -c 'dst.*permanent'; true";
    settle(&world, VXLAN);
    let intact = sh(node, describe);
    for damage in [
        "ip link delete weft-vx",
        "ip link set weft-vx down",
        "ip link set weft-vx nomaster",
        "ip link set weft-vx down && ip link set weft-vx name other",
        "ip link set weft-vx mtu 1300",
        "ip link set weft-vx arp off",
        "ip link set weft-vx type vxlan nolearning",
        "ip address flush dev weft-vx",
        "ethtool -K weft-vx gro off",
        "bridge link set dev weft-vx isolated off flood on mcast_flood off learning off",
        "bridge fdb delete 00:00:00:00:00:00 dev weft-vx self",
    ] {
        sh(node, damage);
        eventually(damage, || sh(node, describe) == intact);
        settle(&world, VXLAN);
        assert_all_reach(&world);
        assert_floods_once(&world, &[1], &FLOODED);
    }
}

/// The device caches a route for each entry, and keeps it when the entry's remote changes.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn an_address_that_moves_to_another_next_hop_is_reached() {
    let mut world = cluster(3, 1, &[]);
    for other in &world.nodes[1..] {
        // Each node is its own gateway, and forwards nothing for the other one.
        let address = other.layout.address;
        sh(
            &world.nodes[0].netns,
            &format!("ip route add {address} via {address} dev eth0"),
        );
        let chain = "type filter hook forward priority 0; udp dport 6786 drop";
        nft(
            &other.netns,
            &format!("table ip own {{ chain own {{ {chain}; }}; }}"),
        );
    }
    let uses = |(from, to)| path(&world, from, to).is_some_and(|path| path.next_hop == VXLAN);
    eventually("the kernel switches", || {
        [(0, 1), (1, 0), (0, 2), (2, 0)].into_iter().all(uses)
    });
    let (moving, client) = (Mac([2, 0, 0, 0, 0, 9]), world.pods[0].mac);
    let mut sockets = [0, 1, 2].map(|pod| packets(&world.pods[pod].netns, IFNAME));
    // The cache is per CPU.
    let mut cpu = CpuSet::new();
    cpu.set(sched_getcpu().unwrap()).unwrap();
    sched_setaffinity(Pid::from_raw(0), &cpu).unwrap();
    for (round, (at, is_stopped)) in (0..).zip([(1, false), (2, false), (1, false), (2, true)]) {
        let mut arrives = |from: usize, to: usize, sent: Vec<u8>| {
            sockets[from].send(&sent).unwrap();
            receive(&mut sockets[to], QUIET, |frame| frame == sent).is_some()
        };
        if is_stopped {
            world.end_router(0, Signal::SIGKILL).unwrap();
        }
        eventually("the move is announced", || {
            arrives(at, 0, frame(Mac::BROADCAST, moving, round))
        });
        if is_stopped {
            world.start_router_again(0, &[]).unwrap();
        }
        eventually(
            &format!("the address is reached after move {round}"),
            || {
                (0..3).all(|_| {
                    arrives(at, 0, frame(client, moving, round))
                        && arrives(0, at, frame(moving, client, round))
                })
            },
        );
    }
}

/// The router has last seen the address on its own node.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn an_address_that_has_moved_is_reached_after_the_bridge_forgets_it() {
    let world = cluster(2, 2, &[]);
    settle(&world, VXLAN);
    let (moving, client) = (Mac([2, 0, 0, 0, 0, 9]), &world.pods[0]);
    let mut sockets = [0, 1, 2].map(|pod| packets(&world.pods[pod].netns, IFNAME));
    for round in 0..2 {
        for (from, to, destination) in [(1, 2, Mac::BROADCAST), (2, 0, client.mac)] {
            let sent = frame(destination, moving, round);
            sockets[from].send(&sent).unwrap();
            assert!(receive(&mut sockets[to], PATIENCE, |frame| frame == sent).is_some());
        }
        let forget = format!("bridge fdb delete {moving} dev weft-vx master");
        sh(&world.nodes[0].netns, &forget);
        let sent = frame(moving, client.mac, round);
        eventually("the frame arrives", || {
            sockets[0].send(&sent).unwrap();
            receive(&mut sockets[2], Duration::from_millis(200), |frame| {
                frame == sent
            })
            .is_some()
        });
    }
}

#[test]
#[ignore = "needs namespaces: .ci/full"]
fn i6_a_pod_that_invents_addresses_cuts_nobody_off() {
    const INVENTED: u32 = 70_000;
    let world = cluster(2, 2, &[]);
    settle(&world, VXLAN);
    assert!(pings(&world.pods[0].netns, v4(&world.pods[2]), 56));
    let (socket, to) = (packets(&world.pods[0].netns, IFNAME), world.pods[2].mac);
    for number in 0..INVENTED {
        let [a, b, c, d] = number.to_be_bytes();
        // The kernel's queues may drop some.
        let _ = socket.send(&frame(to, Mac([2, 0xee, a, b, c, d]), 0));
    }
    let limit = sh(&world.nodes[1].netns, "ip -d link show weft-vx");
    assert!(limit.contains("maxaddr 65536"), "{limit}");
    eventually("the router counts it", || {
        let status = status(&world, 1);
        counter(&status, "kernel_macs_refused") + counter(&status, "kernel_mac_overruns") > 0
    });
    assert_all_reach(&world);
}

#[test]
#[ignore = "needs namespaces: .ci/run"]
fn only_peers_may_send_to_the_device() {
    let mut world = cluster(2, 1, &[]);
    settle(&world, VXLAN);
    let stranger = Stranger::join(&world, 100);
    let device = SocketAddr::from((world.nodes[0].layout.address, 6786));
    let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0));
    let senders = [&stranger.netns, &world.pods[0].netns, &world.pods[1].netns];
    let senders = senders.map(|netns| netns.run(bind).unwrap().unwrap());
    let forged = frame(Mac::BROADCAST, Mac([2, 0, 0, 0, 0, 9]), 0);
    let forged = [&vxlan::header(Vni::DEFAULT)[..], &forged].concat();
    let mut pod = packets(&world.pods[0].netns, IFNAME);
    let mut arrives = |senders: &[UdpSocket], patience| {
        for sender in senders {
            sender.send_to(&forged, device).unwrap();
        }
        receive(&mut pod, patience, is_experiment).is_some()
    };
    assert!(!arrives(&senders, QUIET));
    world.end_router(0, Signal::SIGKILL).unwrap();
    assert!(!arrives(&senders, QUIET));
    // Without rules nothing stops it. The next router forgets what the device has learned.
    nft(&world.nodes[0].netns, "flush ruleset");
    assert!(arrives(&senders[..1], PATIENCE));
    let is_learned =
        |world: &World| sh(&world.nodes[0].netns, FDB).contains(&stranger.address.to_string());
    assert!(is_learned(&world));
    world.start_router_again(0, &[]).unwrap();
    settle(&world, VXLAN);
    assert!(!is_learned(&world) && !arrives(&senders, QUIET));
    assert_all_reach(&world);
}

/// Its kernel still answers.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn a_node_that_was_removed_is_no_longer_admitted() {
    for signal in [Signal::SIGKILL, Signal::SIGTERM] {
        removed_after(signal);
    }
}

/// The other router restarts in between. Its mesh then knows no node that has stopped in order.
fn removed_after(signal: Signal) {
    let mut world = cluster(2, 1, &[]);
    settle(&world, VXLAN);
    world.end_router(1, signal).unwrap();
    world.end_router(0, Signal::SIGTERM).unwrap();
    world.start_router_again(0, &[]).unwrap();
    assert_all_reach(&world);
    let name = world.nodes[1].layout.name.clone();
    eventually("the node is removed", || {
        try_weft(&world.nodes[0], &["rmpeer", &name])
            .status
            .success()
    });
    eventually("the device has no peer", || {
        !sh(&world.nodes[0].netns, FDB).contains("dst")
    });
    let mut pod = packets(&world.pods[0].netns, IFNAME);
    let sent = frame(Mac::BROADCAST, world.pods[1].mac, 0);
    packets(&world.pods[1].netns, IFNAME).send(&sent).unwrap();
    assert_eq!(receive(&mut pod, QUIET, is_experiment), None);
}

/// What an earlier run has left carries nothing in the clear.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn i4_with_a_password_nothing_takes_the_device() {
    let mut world = cluster(2, 1, &[]);
    settle(&world, VXLAN);
    assert_all_reach(&world);
    let password = Password::new("a long password for tests\n");
    for node in [0, 1] {
        world.end_router(node, Signal::SIGKILL).unwrap();
    }
    // The first one to start has to encrypt already, whatever the other does.
    world.start_router_again(0, &password.args()).unwrap();
    eventually("the first router runs", || world.nodes[0].status().is_ok());
    let frames = capture(&mut world, 0, |world| {
        send_marks(world);
        world.start_router_again(1, &password.args()).unwrap();
        eventually("pods reach each other", || {
            send_marks(world);
            pings_soon(&world.pods[0].netns, v4(&world.pods[1]), 56)
        });
    });
    assert_eq!(holding(&frames, MARK), 0);
    eventually("status has the reason", || {
        reason(&world, 0, 1) == "frames are encrypted"
    });
    assert_eq!(sh(&world.nodes[0].netns, "ip link show type vxlan"), "");
}

/// The router sees no answer on the kernel path, and floods a request that is repeated.
#[test]
#[ignore = "needs namespaces: .ci/run"]
fn checks_of_a_link_in_use_flood_no_request() {
    let world = cluster(2, 1, &["--datapath", "vxlan"]);
    settle(&world, VXLAN);
    let count = |name| counter(&world.nodes[0].status().unwrap(), name);
    let await_requests = |requests| {
        let before = count("asked_owner") + count("asked_all");
        eventually("the node checks its peer", || {
            assert!(pings_soon(&world.pods[0].netns, v4(&world.pods[1]), 56));
            count("asked_owner") + count("asked_all") >= before + requests
        });
    };
    // Until the link is in use, the node itself asks for each check too.
    for _ in 0..4 {
        await_requests(1);
    }
    let flooded = count("asked_all");
    await_requests(3);
    assert_eq!(count("asked_all"), flooded);
}
