//! The program wraps and unwraps frames exactly as the kernel's VXLAN device does.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::time::Duration;

use hostnet::{NetNs, PacketSocket};
use lab::interrupt::Interrupt;
use lab::layout::Families;
use lab::world::World;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use socket2::Type;
use wire::{NextHop, checksum};

use super::{SOON, Talk, Via, address, auto_cluster, device_packets, receives};
use crate::cluster::{PATIENCE, cluster_over, eventually, nft, packets, sh, udp};
use crate::dual::settle;

/// Longer than frames follow one that the kernel has dropped.
const HOLD: Duration = Duration::from_millis(21);
/// Ends each payload.
const MARK: &[u8] = b"tunnel";

/// A change of a wrapped frame.
#[derive(Debug, Clone)]
struct Change {
    /// Of the outer and the inner header.
    ecn: [u8; 2],
    /// A bit of the outer headers.
    flipped: Option<usize>,
    /// Bytes that are appended or cut.
    resized: isize,
    /// Whether the outer checksum of IP is right afterwards.
    is_summed: bool,
    /// The outer checksum of UDP: as it is, none, or right.
    udp: u8,
    is_corrupt: bool,
}

/// A flow between two nodes, whose pods and cards complete all checksums.
struct Tunnel {
    world: World,
    talk: Talk,
    /// The length of the outer IP header.
    ip_len: usize,
    family: usize,
}

fn change() -> impl Strategy<Value = Change> {
    let ecn = prop_oneof![2 => Just([0; 2]), 1 => [0..4_u8, 0..4_u8]];
    let flipped = proptest::option::weighted(0.7, 0..8 * 70_usize);
    let resized = prop_oneof![8 => Just(0), 1 => -3..4_isize];
    let (often, rarely) = (
        proptest::bool::weighted(0.7),
        proptest::bool::weighted(0.05),
    );
    let parts = (ecn, flipped, resized, often, 0..3_u8, rarely);
    parts.prop_map(
        |(ecn, flipped, resized, is_summed, udp, is_corrupt)| Change {
            ecn,
            flipped,
            resized,
            is_summed,
            udp,
            is_corrupt,
        },
    )
}

/// Sets ECN in the IP header that the bytes begin with.
fn set_ecn(ip: &mut [u8], ecn: u8) {
    match ip[0] >> 4 {
        4 => ip[1] |= ecn,
        _ => ip[1] |= ecn << 4,
    }
}

fn sum_header(ip: &mut [u8]) {
    if ip[0] >> 4 == 4 {
        ip[10..12].fill(0);
        let sum = checksum::checksum(&ip[..20]);
        ip[10..12].copy_from_slice(&sum.to_be_bytes());
    }
}

/// A payload whose checksum is the same for all numbers.
fn payload(number: u16) -> Vec<u8> {
    [&number.to_be_bytes(), &(!number).to_be_bytes(), MARK].concat()
}

/// The frames with [`MARK`] that an interface has sent or received.
fn marked(socket: &mut PacketSocket, is_outgoing: bool) -> Vec<Vec<u8>> {
    let mut frames = Vec::new();
    while let Some(packet) = socket.recv(SOON).unwrap() {
        if packet.outgoing == is_outgoing && packet.bytes.ends_with(MARK) {
            frames.push(packet.bytes.to_vec());
        }
    }
    frames
}

impl Tunnel {
    fn new(underlay: Families, family: usize) -> Self {
        let world = cluster_over(underlay, (2, 1), 1500, &["--range", "dual"]);
        settle(&world, [Some(NextHop::Vxlan); 2]);
        for netns in [&world.pods[0].netns, &world.nodes[0].netns] {
            sh(netns, "ethtool -K eth0 tx off >/dev/null 2>&1");
        }
        world.start_shortcut(&Interrupt::default()).unwrap();
        let to = (&world.pods[1].netns, address(&world.pods[1], family));
        let talk = Talk::open(Type::DGRAM, &world.pods[0].netns, to, Via::Address);
        hostnet::buffers::set_receive(&talk.server, 16 << 20).unwrap();
        talk.speed_up(&world.nodes);
        let ip_len = if underlay == Families::Ipv6 { 40 } else { 20 };
        Self {
            world,
            talk,
            ip_len,
            family,
        }
    }

    /// Leaves all frames to the devices.
    fn obstruct(&self) {
        for node in &self.world.nodes {
            sh(&node.netns, "ip xfrm policy add dst 192.0.2.1 dir out");
            eventually("the device has all frames", || {
                self.talk.tunnelled(node) == [false; 2]
            });
        }
    }

    /// The frames of datagrams with each ECN and several lengths, without the outer identification.
    fn sent(&self) -> Vec<Vec<u8>> {
        let mut card = packets(&self.world.nodes[0].netns, "eth0");
        for ecn in (0..4).rev() {
            match self.family {
                0 => self.talk.client.set_tos_v4(ecn).unwrap(),
                _ => self.talk.client.set_tclass_v6(ecn).unwrap(),
            }
            for len in [1300, 1299, 64, 1, 0] {
                self.talk.round_trip(&[&vec![0xab; len], MARK].concat());
            }
        }
        let mut frames = marked(&mut card, true);
        for frame in &mut frames {
            for at in [14, 14 + self.ip_len + 30] {
                if frame[at] >> 4 == 4 {
                    assert_eq!(checksum::checksum(&frame[at..at + 20]), 0);
                    frame[at + 4..at + 6].fill(0);
                    sum_header(&mut frame[at..]);
                }
            }
        }
        frames
    }

    fn changed(&self, frame: &[u8], number: u16, change: &Change) -> Vec<u8> {
        let (udp, payload) = (14 + self.ip_len, payload(number));
        let mut frame = [&frame[..frame.len() - payload.len()], &payload].concat();
        for (at, ecn) in [14, udp + 30].into_iter().zip(change.ecn) {
            set_ecn(&mut frame[at..], ecn);
            sum_header(&mut frame[at..]);
        }
        if let Some(bit) = change.flipped {
            frame[bit / 8 % (udp + 16)] ^= 1 << (bit % 8);
        }
        if change.is_summed {
            sum_header(&mut frame[14..]);
        }
        if change.udp > 0 {
            frame[udp + 6..udp + 8].fill(0);
        }
        if change.udp > 1 {
            let addresses = &frame[udp - if self.ip_len == 40 { 32 } else { 8 }..udp];
            let covered = [addresses, &[0, 17], &frame[udp + 4..udp + 6], &frame[udp..]].concat();
            frame[udp + 6..udp + 8].copy_from_slice(&checksum::checksum(&covered).to_be_bytes());
        }
        *frame.last_mut().unwrap() ^= u8::from(change.is_corrupt);
        frame.resize(frame.len().saturating_add_signed(change.resized), 0);
        frame
    }

    /// Sends each changed frame after a valid one. Returns the frames that the server's socket has
    /// accepted, by their number.
    fn accepted(&self, valid: &[u8], changes: &[Change]) -> BTreeMap<u16, Vec<u8>> {
        let card = packets(&self.world.nodes[0].netns, "eth0");
        let mut pod = packets(&self.world.pods[1].netns, "eth0");
        for (number, change) in (1..).zip(changes) {
            card.send(valid).unwrap();
            self.talk.server.peek_sender().unwrap();
            card.send(&self.changed(valid, number, change)).unwrap();
            std::thread::sleep(HOLD);
        }
        let number = |bytes: &[u8]| {
            let payload = &bytes[bytes.len() - payload(0).len()..];
            u16::from_be_bytes([payload[0], payload[1]])
        };
        let frames = marked(&mut pod, false).into_iter();
        let frames: BTreeMap<_, _> = frames.map(|frame| (number(&frame), frame)).collect();
        let (mut accepted, mut datagram) = (BTreeMap::new(), [0; 64]);
        self.talk.server.set_read_timeout(Some(SOON)).unwrap();
        while let Ok(len) = (&self.talk.server).read(&mut datagram) {
            let number = number(&datagram[..len]);
            accepted.insert(number, frames[&number].clone());
        }
        self.talk.server.set_read_timeout(Some(PATIENCE)).unwrap();
        accepted
    }
}

fn works_like_the_device(underlay: Families, family: usize) {
    let tunnel = Tunnel::new(underlay, family);
    let [sender, receiver] = [0, 1].map(|node| &tunnel.world.nodes[node]);
    tunnel.talk.await_tunnel(&tunnel.world.nodes);
    let mut card = packets(&sender.netns, "eth0");
    tunnel.talk.round_trip(&payload(0));
    let valid = marked(&mut card, true).remove(0);
    let mut runner = TestRunner::deterministic();
    let changes = proptest::collection::vec(change(), 300).new_tree(&mut runner);
    let changes = changes.unwrap().current();

    let mut sent = Vec::new();
    eventually("the program wraps most frames", || {
        let before = device_packets(sender)[0];
        sent = tunnel.sent();
        device_packets(sender)[0] - before < 10
    });
    let before = device_packets(receiver)[1];
    let accepted = tunnel.accepted(&valid, &changes);
    let by_device = device_packets(receiver)[1] - before;
    assert!(
        by_device < (changes.len() + accepted.len()) as u64 - 100,
        "{by_device}"
    );
    assert!((50..250).contains(&accepted.len()), "{}", accepted.len());

    tunnel.obstruct();
    assert_eq!(sent.len(), 20);
    assert_eq!(sent, tunnel.sent());
    let expected = tunnel.accepted(&valid, &changes);
    for (number, change) in (1..).zip(&changes) {
        assert_eq!(accepted.get(&number), expected.get(&number), "{change:?}");
    }
}

#[test]
#[ignore = "needs root: .ci/run"]
fn works_like_the_device_over_ipv4() {
    works_like_the_device(Families::Ipv4, 0);
}

#[test]
#[ignore = "needs root: .ci/run"]
fn works_like_the_device_over_ipv6() {
    works_like_the_device(Families::Ipv6, 1);
}

#[test]
#[ignore = "needs root: .ci/full"]
fn works_like_the_device_across_families() {
    works_like_the_device(Families::Ipv4, 1);
    works_like_the_device(Families::Ipv6, 0);
}

/// The node's rule refuses the outer packet, and its mark decides about the inner one.
#[test]
#[ignore = "needs root: .ci/run"]
fn steady_rules_for_the_outer_packet_hold() {
    let world = auto_cluster(2, "vxlan");
    let (node, talk) = (
        &world.nodes[1],
        Talk::between(Type::DGRAM, &world.pods[0], &world.pods[2]),
    );
    let chain =
        |hook, rule| format!("chain {hook} {{ type filter hook {hook} priority 0; {rule}; }}");
    let marks = chain("input", "udp dport 6786 meta mark set 4");
    let checks = chain("forward", "udp sport 9 meta mark != 4 drop");
    nft(
        &node.netns,
        &format!("table inet t {{ {marks}; {checks}; }}"),
    );
    let unanswered = udp(&world.pods[0].netns, ([0; 4], 9));
    let server = udp(&world.pods[2].netns, ([0; 4], 9)).into();
    let to = (address(&world.pods[2], 0), 9);
    eventually("unwrapped frames have the mark", || {
        let before = device_packets(node)[1];
        let arrives = |_| unanswered.send_to(&[], to).is_ok() && receives(&server);
        (0..40).all(arrives) && device_packets(node)[1] - before < 20
    });
    nft(&node.netns, "add rule inet t input udp dport 6786 drop");
    eventually("the flow ends", || !talk.arrives());
}

/// The underlay passes only what the first node's kernel has wrapped. Its rule tells them apart,
/// and `auto` would not bypass it.
#[test]
#[ignore = "needs root: .ci/run"]
fn node_on_which_it_fails_falls_back() {
    let world = super::fast_cluster(2, "vxlan", &[]);
    let talk = Talk::between(Type::STREAM, &world.pods[0], &world.pods[2]);
    talk.await_tunnel(&world.nodes);
    let node = &world.nodes[0];
    let marks = "chain c { type filter hook output priority 0; udp dport 6786 ip id set 0; }";
    nft(&node.netns, &format!("table ip t {{ {marks}; }}"));
    let underlay = NetNs::open(&NetNs::path(&world.layout().underlay_netns())).unwrap();
    let rule = format!(
        "ip saddr {} udp dport 6786 ip id != 0 drop",
        node.layout.address
    );
    let drops = format!("chain c {{ type filter hook forward priority 0; {rule}; }}");
    nft(&underlay, &format!("table bridge t {{ {drops}; }}"));
    eventually("the node gives the tunnel up", || {
        let shortcut = node.status().unwrap().overlay.shortcut.unwrap();
        shortcut
            .tunnel_reason
            .is_some_and(|reason| reason.contains("only without it"))
    });
    talk.speed_up(&world.nodes);
    assert_eq!(talk.tunnelled(node), [false; 2]);
    settle(&world, [Some(NextHop::Vxlan); 2]);
}
